#![cfg_attr(fuzzing, no_main)]

use distribute::internals::fuzz::hello::{check, seeds};

distribute_fuzz::target!(check, seeds);
