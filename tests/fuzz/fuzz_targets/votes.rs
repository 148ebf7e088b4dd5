#![cfg_attr(fuzzing, no_main)]

use distribute_fuzz::votes::{check, seeds};

distribute_fuzz::target!(check, seeds);
