//! Harness of the fuzz targets, and the checks that need only the public API. See `README.md`.

pub mod bodies;
pub mod cookies;
pub mod named;
pub mod shapes;

use std::alloc::System;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{env, fs};

use cap::Cap;

#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, usize::MAX);

/// Defines a target from its check, its seeds, and optionally the memory of [`run`] in MiB. Without `cargo fuzz`,
/// the program checks the seeds and the files that its arguments name.
#[macro_export]
macro_rules! target {
    ($check:path, $seeds:path) => {
        $crate::target!($check, $seeds, 4);
    };
    ($check:path, $seeds:path, $mebibytes:literal) => {
        libfuzzer_sys::fuzz_target!(init: $crate::write_seeds(env!("CARGO_BIN_NAME"), $seeds()), |input: &[u8]| {
            $crate::run($check, $mebibytes, input)
        });

        #[cfg(not(fuzzing))]
        fn main() {
            $crate::replay($check, $mebibytes, $seeds());
        }
    };
}

/// Checks an input with this much memory, and 2 KiB more for each of its bytes.
pub fn run(check: fn(&[u8]), mebibytes: usize, input: &[u8]) {
    with_memory((mebibytes << 20) + 2048 * input.len(), || check(input));
}

/// Aborts the process if `work` holds more than `size` additional bytes at any time.
fn with_memory<T>(size: usize, work: impl FnOnce() -> T) -> T {
    let before = ALLOCATOR.limit();
    ALLOCATOR.set_limit(before.min(ALLOCATOR.allocated() + size)).expect("the limit is above the allocated size");
    let result = work();
    ALLOCATOR.set_limit(before).expect("the limit does not fall");
    result
}

/// Adds the seeds to the default corpus of a target, before libFuzzer reads it.
pub fn write_seeds(target: &str, seeds: Vec<Vec<u8>>) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
    fs::create_dir_all(&corpus).expect("a writable corpus");
    for (number, seed) in seeds.iter().enumerate() {
        fs::write(corpus.join(format!("seed-{number}")), seed).expect("a writable corpus");
    }
}

/// Checks the seeds, and the files that the arguments of the program name.
pub fn replay(check: fn(&[u8]), mebibytes: usize, seeds: Vec<Vec<u8>>) {
    let files = env::args_os().skip(1).map(|path| fs::read(path).expect("a readable input"));
    let checked = seeds.into_iter().chain(files).inspect(|input| run(check, mebibytes, input)).count();
    println!("{checked} inputs passed");
}

/// Returns a temporary directory of this process.
fn directory() -> &'static Path {
    static DIRECTORY: LazyLock<PathBuf> =
        LazyLock::new(|| tempfile::TempDir::with_prefix("distribute-fuzz-").expect("a temporary directory").keep());
    &DIRECTORY
}

/// Vote files.
pub mod votes {
    use std::sync::LazyLock;

    use distribute::internals::fuzz::votes::Votes;

    static VOTES: LazyLock<Votes> = LazyLock::new(|| Votes::open(super::directory()));

    pub fn check(input: &[u8]) {
        VOTES.check(input);
    }

    pub fn seeds() -> Vec<Vec<u8>> {
        VOTES.seeds()
    }
}
