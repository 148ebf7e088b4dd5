//! Counts of the instructions outside the kernel. Needs `valgrind` and a C compiler.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// A program under callgrind. Each of its processes writes a profile whenever it prints a line.
///
/// If the variable `KEEP_PROFILES` is set, the profiles stay in their directory, for `callgrind_annotate`.
pub struct Callgrind(TempDir);

impl Callgrind {
    pub fn new(program: &Path) -> Self {
        Command::new("valgrind").arg("--version").output().expect("valgrind is missing");
        let mut directory = TempDir::with_prefix("profiles-").unwrap();
        if std::env::var_os("KEEP_PROFILES").is_some() {
            directory.disable_cleanup(true);
            eprintln!("profiles are in {}", directory.path().display());
        }
        let path = directory.path();
        fs::write(path.join("clock.c"), include_str!("slow_clock.c")).unwrap();
        let compiled = Command::new("cc")
            .args(["-O2", "-shared", "-fPIC", "-o", "clock.so", "clock.c"])
            .current_dir(path)
            .status();
        assert!(compiled.unwrap().success());
        let script = format!(
            "#!/bin/sh\nLD_PRELOAD={path:?}/clock.so exec valgrind --quiet --tool=callgrind \
             --dump-before=std::io::stdio::_print --callgrind-out-file={path:?}/%p {program:?} \"$@\"\n"
        );
        let callgrind = Self(directory);
        fs::write(callgrind.program(), script).unwrap();
        fs::set_permissions(callgrind.program(), Permissions::from_mode(0o700)).unwrap();
        callgrind
    }

    /// Returns the program to start in place of the original one.
    pub fn program(&self) -> PathBuf {
        self.0.path().join("run")
    }

    /// Returns the instructions of these processes per operation. `work` returns its number of operations. Each process
    /// must print a line before and after its part.
    pub fn count(&self, processes: &[u32], work: impl FnOnce() -> f64) -> f64 {
        let total = || processes.iter().map(|process| self.total_of(*process)).sum::<u64>();
        let before = total();
        let operations = work();
        let instructions = total() - before;
        assert!(instructions > 0, "callgrind has written no profile");
        instructions as f64 / operations
    }

    fn total_of(&self, process: u32) -> u64 {
        let profiles = (1..).map_while(|part| fs::read_to_string(self.0.path().join(format!("{process}.{part}"))).ok());
        profiles.map(|profile| profile.rsplit_once("totals:").unwrap().1.trim().parse::<u64>().unwrap()).sum()
    }
}
