#![cfg_attr(fuzzing, no_main)]

use distribute_fuzz::cookies::{check, seeds};

distribute_fuzz::target!(check, seeds);
