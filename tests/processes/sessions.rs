//! Nodes in separate processes over loopback: effects of SIGKILL, SIGSTOP and SIGCONT.

use std::assert_matches;
use std::path::{Path, PathBuf};
use std::time::Instant;

use distribute::error::CallError;
use distribute::node::{DisconnectReason, SessionChange};
use distribute::{Address, Config, Cookie, Effect, Method, Node};
use kit::process::{Process, run_child};
use kit::{Sessions, config_without_probes, millis, next, no_event_within, secs};

const ECHO: Method<u64, u64> = Method::new("echo");
const SLEEP: Method<(), ()> = Method::new("sleep");
const COUNTER: Method<(), Address<u64>> = Method::new("counter");
const SUM: Method<(), u64> = Method::new("sum");

const COOKIE_FILE: &str = "DISTRIBUTE_TEST_COOKIE_FILE";

/// Configuration that detects a dead process after 4 s. Without probes, only the liveness timeout ends a session.
fn config() -> Config {
    let mut config = config_without_probes();
    config.connection.ping_interval = millis(600);
    config.connection.liveness_timeout = secs(4);
    config
}

async fn node(name: &str, cookie: Cookie) -> Node {
    Node::member(format!("{name}@127.0.0.1:0"), cookie).config(config()).start().await.unwrap()
}

/// Entry point of the child process, not a test of its own. Runs until its standard input is closed.
#[tokio::test]
async fn child() {
    let Ok(file) = std::env::var(COOKIE_FILE) else { return };
    let node = node("child", Cookie::load(file).unwrap()).await;
    let mut numbers = node.mailbox::<u64>();
    let address = numbers.address();
    let (sum, seen) = tokio::sync::watch::channel(0);
    tokio::spawn(async move {
        while let Some(n) = numbers.recv().await {
            sum.send_modify(|sum| *sum += n);
        }
    });
    node.handle(ECHO, |n| async move { n }).unwrap();
    node.handle(SLEEP, |()| std::future::pending()).unwrap();
    node.handle(COUNTER, move |()| std::future::ready(address.clone())).unwrap();
    node.handle(SUM, move |()| std::future::ready(*seen.borrow())).unwrap();
    run_child(node).await;
}

fn start(cookie_file: &Path) -> Process {
    Process::start("sessions::child", COOKIE_FILE, cookie_file)
}

async fn parent() -> (Node, tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("cookie");
    let cookie = Cookie::load_or_generate(&file).unwrap();
    (node("parent", cookie).await, directory, file)
}

/// Messages and calls between two processes, and a graceful leave.
#[tokio::test]
async fn messages_and_calls_work_between_processes() {
    let (node, _directory, file) = parent().await;
    let mut other = start(&file);
    let mut events = Sessions::of(&node);
    let numbers = node.call(&other.name, COUNTER, ()).await.unwrap();
    assert_matches!(next(&mut events).await, SessionChange::Up(_));
    for n in 1..=10_000 {
        numbers.send(n).await.unwrap();
    }
    let deadline = Instant::now() + secs(120);
    while node.call(&other.name, SUM, ()).await != Ok(50_005_000) {
        assert!(Instant::now() < deadline, "messages are missing");
    }
    drop(other.child.stdin.take());
    assert_matches!(next(&mut events).await, SessionChange::Down { reason: DisconnectReason::Left, .. });
    assert!(other.child.wait().unwrap().success());
}

/// When a process is killed, pending calls to it fail after the liveness timeout.
#[tokio::test]
async fn pending_call_to_killed_process_fails() {
    let (node, _directory, file) = parent().await;
    let mut other = start(&file);
    let mut events = Sessions::of(&node);
    assert_eq!(node.call(&other.name, ECHO, 1).await, Ok(1));
    assert_matches!(next(&mut events).await, SessionChange::Up(_));
    let waiting = tokio::spawn(node.call(&other.name, SLEEP, ()).timeout(secs(60)).into_future());
    node.ping(&other.name).timeout(secs(5)).await.unwrap();
    other.kill();
    let killed = Instant::now();
    let error = waiting.await.unwrap().unwrap_err();
    println!("a killed process was noticed after {:?}", killed.elapsed());
    assert_matches!(error, CallError::Disconnected(_));
    assert_eq!(error.effect(), Effect::Unknown);
    let change = next(&mut events).await;
    assert_matches!(change, SessionChange::Down { reason: DisconnectReason::ConnectionLost, .. });
}

/// A process that is stopped for less than the liveness timeout keeps its session. One that is stopped for longer
/// loses it, and is reachable again once it continues.
#[tokio::test]
#[cfg_attr(not(unix), ignore = "needs SIGSTOP")]
async fn stopped_process_loses_session_and_reconnects() {
    let (node, _directory, file) = parent().await;
    let other = start(&file);
    let mut events = Sessions::of(&node);
    assert_eq!(node.call(&other.name, ECHO, 1).await, Ok(1));
    assert_matches!(next(&mut events).await, SessionChange::Up(_));

    other.stop();
    let slow = tokio::spawn(node.call(&other.name, ECHO, 2).timeout(secs(60)).into_future());
    assert!(no_event_within(&mut events, secs(1)).await);
    other.resume();
    assert_eq!(slow.await.unwrap(), Ok(2));

    other.stop();
    let stuck = tokio::spawn(node.call(&other.name, ECHO, 3).timeout(secs(60)).into_future());
    let change = next(&mut events).await;
    assert_matches!(change, SessionChange::Down { reason: DisconnectReason::ConnectionLost, .. });
    let result = stuck.await.unwrap();
    assert_matches!(result, Err(CallError::Disconnected(_)));
    other.resume();
    let deadline = Instant::now() + secs(120);
    while node.call(&other.name, ECHO, 4).await != Ok(4) {
        assert!(Instant::now() < deadline, "the process does not reconnect");
    }
    assert_matches!(next(&mut events).await, SessionChange::Up(_));
}
