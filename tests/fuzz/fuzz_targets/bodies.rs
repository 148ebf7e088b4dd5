#![cfg_attr(fuzzing, no_main)]

use distribute_fuzz::bodies::{check, seeds};

distribute_fuzz::target!(check, seeds, 192);
