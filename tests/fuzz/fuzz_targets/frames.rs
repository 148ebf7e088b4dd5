#![cfg_attr(fuzzing, no_main)]

use distribute::internals::fuzz::frames::{check, seeds};

distribute_fuzz::target!(check, seeds);
