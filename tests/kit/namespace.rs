//! Tests in a network namespace of their own, which has only a loopback interface.

use std::process::Command;

/// Set in the process that runs in the namespace.
const INSIDE: &str = "DISTRIBUTE_TEST_IN_NAMESPACE";

/// Returns `true` in the namespace. Otherwise runs the test with this path there, if the machine allows it.
pub fn enter(test: &str) -> bool {
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }
    let unshare = || {
        let setup = "PATH=$PATH:/usr/sbin && ip link set lo up && exec \"$@\"";
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--net", "sh", "-c", setup, "sh"]).env(INSIDE, "1");
        command
    };
    if !unshare().arg("true").output().is_ok_and(|output| output.status.success()) {
        crate::print_measurement(format_args!("skipped {test}: this machine allows no network namespaces"));
        return false;
    }
    let output =
        unshare().arg(std::env::current_exe().unwrap()).args(["--exact", test, "--include-ignored"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("test result: ok. 1 passed"), "{text}");
    false
}

/// Runs the program `ip` in the namespace.
pub fn configure(arguments: &str) {
    assert!(std::env::var_os(INSIDE).is_some());
    assert!(Command::new("ip").args(arguments.split(' ')).status().unwrap().success(), "{arguments}");
}
