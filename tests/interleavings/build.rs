//! Copies files of the library with other imports, and makes a faulty copy for each deliberate bug.

use std::path::Path;
use std::{env, fs};

const HANDOFF: &str = "src/util/handoff.rs";
const LAZY_NOTIFY: &str = "src/util/sync/lazy_notify.rs";
const STANDBY: &str = "src/connection/standby.rs";
const SEND_WINDOW: &str = "src/transport/window/send.rs";
const SCHEDULE: &str = "src/transport/window/schedule.rs";

/// Paths in the library, with their replacements.
const IMPORTS: &[(&str, &str)] = &[
    ("std::sync::", "crate::doubles::"),
    ("tokio::sync::", "crate::doubles::"),
    ("tokio::time::", "crate::doubles::"),
    ("tokio::spawn", "crate::doubles::spawn"),
    ("quinn::", "crate::doubles::"),
    ("crate::util::sync::", "crate::doubles::"),
    ("crate::util::budget::", "crate::doubles::"),
    ("crate::shared::methods::", "crate::doubles::"),
    ("crate::wire::", "crate::doubles::"),
    ("crate::transport::path::congestion::", "crate::doubles::"),
    ("super::log_change", "crate::doubles::log_change"),
    ("super::schedule::", "crate::schedule::"),
    ("thread_local!", "use crate::doubles::{LocalCell, LocalRefCell};\nshuttle::thread_local!"),
];

/// Name of the copy, its file, the correct code, and the code that loses a wake-up.
const BUGS: &[(&str, &str, &str, &str)] = &[
    ("concurrent_poll_is_forgotten", HANDOFF, "self.needs_poll.swap(true, Ordering::AcqRel);", ""),
    ("finished_task_is_not_woken", HANDOFF, "task.schedule();", ""),
    (
        "waiter_registers_after_its_check",
        LAZY_NOTIFY,
        "notified.await;",
        "drop(notified); self.notify.notified().await;",
    ),
    ("leaving_writer_wakes_no_other", SEND_WINDOW, "let next = schedule.next_waker();", "let next = None::<Waker>;"),
    ("parked_writer_wakes_no_other", SEND_WINDOW, "schedule.next() != before", "before.is_none()"),
    ("early_space_is_forgotten", SEND_WINDOW, "self.has_space.notify_one();", "self.has_space.notify_waiters();"),
    ("early_wake_up_is_forgotten", STANDBY, "*state = State::Woken;", "*state = State::Waiting;"),
    ("woken_task_outlives_its_reader", STANDBY, "(*state, State::Waiting | State::Woken)", "(*state, State::Waiting)"),
];

fn main() {
    write("real_handoff", &read(HANDOFF));
    write("real_lazy_notify", &read(LAZY_NOTIFY));
    write("real_send_window", &read(SEND_WINDOW));
    write("real_schedule", &read(SCHEDULE));
    write("real_standby", &read(STANDBY));
    for (name, file, correct, faulty) in BUGS {
        let code = read(file);
        assert_eq!(code.matches(correct).count(), 1, "{file} must contain `{correct}` once; update BUGS");
        write(name, &code.replace(correct, faulty));
    }
}

/// Returns a file without its unit tests, and without the comment of its module, which `include!` rejects.
fn read(file: &str) -> String {
    let path = format!("../../{file}");
    println!("cargo::rerun-if-changed={path}");
    let source = fs::read_to_string(path).expect(file);
    let lines = source.lines().skip_while(|line| line.starts_with("//!")).take_while(|line| *line != "#[cfg(test)]");
    let mut code = lines.collect::<Vec<_>>().join("\n");
    for (real, double) in IMPORTS {
        code = code.replace(real, double);
    }
    code
}

fn write(name: &str, code: &str) {
    let directory = env::var_os("OUT_DIR").unwrap();
    fs::write(Path::new(&directory).join(format!("{name}.rs")), code).unwrap();
}
