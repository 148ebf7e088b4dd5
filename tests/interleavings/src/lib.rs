//! Runs the library's own synchronization under random schedules of threads. A lost wake-up appears as a deadlock.
//!
//! `build.rs` supplies the source files. Each scenario must pass with the real code, and fail with a deliberate bug.
//! shuttle treats all atomics as `SeqCst`, so it does not find an ordering that is too weak.

#![cfg(test)]

/// Defines a module with a copy from `build.rs`.
macro_rules! copy {
    ($module:ident = $name:ident) => {
        #[allow(dead_code, reason = "the scenarios use only a part of each file")]
        mod $module {
            include!(concat!(env!("OUT_DIR"), "/", stringify!($name), ".rs"));
        }
    };
}

/// Defines a test for each scenario of a file, which finds the copy in `super::code`.
macro_rules! check {
    ($name:ident, $file:literal: $($(#[$expectation:meta])? $scenario:ident),+) => {
        mod $name {
            copy!(code = $name);

            #[allow(dead_code, reason = "a bug needs only one scenario")]
            mod scenarios {
                include!($file);
            }

            $(
                #[test]
                $(#[$expectation])?
                fn $scenario() {
                    shuttle::check_random(scenarios::$scenario, crate::SCHEDULES);
                }
            )+
        }
    };
}

macro_rules! check_bug {
    ($name:ident, $file:literal: $scenario:ident) => {
        check!($name, $file: #[should_panic(expected = "deadlock")] $scenario);
    };
}

mod doubles;
copy!(schedule = real_schedule);

/// Number of schedules for each scenario.
const SCHEDULES: usize = 20_000;

check!(real_handoff, "handoff.rs": two_tasks_wake_a_third, tasks_wake_each_other, blocking_code_runs_in_its_own_task);
check_bug!(concurrent_poll_is_forgotten, "handoff.rs": two_tasks_wake_a_third);
check_bug!(finished_task_is_not_woken, "handoff.rs": two_tasks_wake_a_third);

check!(real_lazy_notify, "lazy_notify.rs": all_waiters_see_the_last_change);
check_bug!(waiter_registers_after_its_check, "lazy_notify.rs": all_waiters_see_the_last_change);

check!(real_send_window, "writers.rs": all_writers_get_space, blocked_stream_stops_no_other, cancelled_write_stops_no_other);
check_bug!(leaving_writer_wakes_no_other, "writers.rs": cancelled_write_stops_no_other);
check_bug!(parked_writer_wakes_no_other, "writers.rs": blocked_stream_stops_no_other);
check_bug!(early_space_is_forgotten, "writers.rs": all_writers_get_space);

check!(real_standby, "standby.rs": all_handlers_end, idle_tasks_end_with_their_reader);
check_bug!(early_wake_up_is_forgotten, "standby.rs": all_handlers_end);
check_bug!(woken_task_outlives_its_reader, "standby.rs": idle_tasks_end_with_their_reader);
