#![cfg_attr(fuzzing, no_main)]

use distribute_fuzz::named::{check, seeds};

distribute_fuzz::target!(check, seeds);
