#![cfg_attr(fuzzing, no_main)]

use distribute_fuzz::shapes::{check, seeds};

distribute_fuzz::target!(check, seeds, 16);
