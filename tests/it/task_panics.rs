//! The panic of a task fails its test, through `strict_tokio`.

use strict_tokio::expect_panics;

#[tokio::test]
#[should_panic(expected = "in a task")]
async fn panic_of_a_task_fails_its_test() {
    let _ = tokio::spawn(async { panic!("in a task") }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[should_panic(expected = "on another thread")]
async fn panic_on_another_thread_fails_its_test() {
    let _ = tokio::task::spawn_blocking(|| panic!("on another thread")).await;
}

#[tokio::test]
#[should_panic(expected = "in a destructor")]
async fn panic_at_the_end_of_the_runtime_fails_its_test() {
    struct Faulty;

    impl Drop for Faulty {
        fn drop(&mut self) {
            panic!("in a destructor");
        }
    }

    let faulty = Faulty;
    tokio::spawn(async move {
        let _faulty = faulty;
        std::future::pending::<()>().await;
    });
}

#[tokio::test]
#[should_panic(expected = "tasks had 1 unexpected panics")]
async fn only_the_expected_panic_is_allowed() {
    expect_panics("planned");
    let _ = tokio::spawn(async { panic!("planned") }).await;
    let _ = tokio::spawn(async { panic!("other") }).await;
}

/// The second capture and the global subscriber of `World` both see spans that began in the first capture.
#[tokio::test(start_paused = true)]
async fn tasks_outlive_the_capture_of_their_logs() {
    let (_, capture) = kit::log::Log::capture(tracing::Level::DEBUG);
    let world = kit::World::new(1);
    let (a, b) = world.pair().await;
    drop(capture);
    let (log, _capture) = kit::log::Log::capture(tracing::Level::DEBUG);
    a.ping(b.name()).await.unwrap();
    a.shutdown().await;
    assert!(!log.lines().is_empty());
}
