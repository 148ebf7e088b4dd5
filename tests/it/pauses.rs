//! A caller in a process of its own, which is stopped as in a debugger.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::{Cookie, Group, Method, Node, NodeName, ReplyTo};
use futures_util::future::join_all;
use kit::process::Process;
use kit::{secs, until, within};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::mpsc;
use tokio::task::block_in_place;
use tokio::time::sleep;

/// Variable with the cookie and the server of the child, one in each line.
const OPTIONS: &str = "PAUSES_TEST_CALLER";

const KINDS: [&str; 5] = ["direct", "group", "stream", "cast", "mailbox"];

const NOTE: Method<String, ()> = Method::new("note");
const LIST: Method<String, ()> = Method::new("list");
const REPORT: Method<Result<(), String>, ()> = Method::new("report");
const SERVERS: Group<()> = Group::new("servers");
const MAILBOXES: Group<(String, ReplyTo<()>)> = Group::new("mailboxes");

async fn call(node: &Node, server: &NodeName, kind: &str) -> Result<(), distribute::Error> {
    let request = kind.to_owned();
    let limit = secs(60);
    match kind {
        "direct" => node.call(server, NOTE, request).timeout(limit).await?,
        "group" => node.call(SERVERS, NOTE, request).timeout(limit).await?,
        "stream" => node.call_stream(server, LIST, request).timeout(limit).await?.next().await.unwrap()?,
        "cast" => match node.call(server, NOTE, request.clone()).timeout(limit).cast().await {
            // This concerns the cast before the pause.
            Err(distribute::error::SendError::SessionEnded(_)) => {
                node.call(server, NOTE, request).timeout(limit).cast().await?
            }
            sent => sent?,
        },
        _ => node.groups().members(MAILBOXES)[0].call(|reply_to| (request, reply_to)).timeout(limit).await?,
    }
    Ok(())
}

/// Entry point of the child process, not a test of its own. Each line of its input is the kind of a call.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn child() {
    let Ok(options) = std::env::var(OPTIONS) else { return };
    let (cookie, server) = options.split_once('\n').unwrap();
    let server: NodeName = server.parse().unwrap();
    let node = Node::member("caller@127.0.0.1:0", Cookie::load(cookie).unwrap()).join(&server).start().await.unwrap();
    node.ready().await.unwrap();
    println!("\nnode {}", node.name());
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(kind) = lines.next_line().await.unwrap() {
        let result = call(&node, &server, &kind).await.map_err(|error| format!("{kind}: {error:?}"));
        node.call(&server, REPORT, result).retry(distribute::Retry::new().attempts(20)).idempotent().await.unwrap();
    }
}

/// The request is in the pipe before the process continues, so the call competes with the tasks of the node.
async fn first_call_after(pause: Duration, kind: &str, clock: Option<&Path>) {
    let directory = tempfile::tempdir().unwrap();
    let cookie = directory.path().join("cookie");
    let server = Node::member("server@127.0.0.1:0", Cookie::load_or_generate(&cookie).unwrap()).start().await.unwrap();
    let runs = Arc::new(Mutex::new(0));
    let count = {
        let runs = runs.clone();
        move || *runs.lock().unwrap() += 1
    };
    let note = count.clone();
    server.handle_inline(NOTE, move |_| note()).unwrap().join(SERVERS).unwrap();
    let note = count.clone();
    server
        .handle_stream(LIST, move |_, mut items| {
            note();
            async move {
                _ = items.send(()).await;
                Ok(())
            }
        })
        .unwrap();
    let mut mailbox = server.mailbox::<(String, ReplyTo<()>)>();
    server.groups().join(MAILBOXES, &mailbox).unwrap();
    tokio::spawn(async move {
        while let Some((_, reply_to)) = mailbox.recv().await {
            count();
            let _ = reply_to.reply(()).await;
        }
    });
    let (sender, mut reports) = mpsc::unbounded_channel();
    server.handle_inline(REPORT, move |result| sender.send(result).unwrap()).unwrap();

    let options = format!("{}\n{}", cookie.display(), server.name());
    let slept = directory.path().join("slept");
    std::fs::write(&slept, [0]).unwrap();
    let mut variables = vec![(OPTIONS, options.as_ref()), ("SLEPT_FILE", slept.as_os_str())];
    variables.extend(clock.map(|clock| ("LD_PRELOAD", clock.as_os_str())));
    let caller = block_in_place(|| Process::start_with("pauses::child", &variables));
    let request = || writeln!(caller.child.stdin.as_ref().unwrap(), "{kind}").unwrap();
    request();
    assert_eq!(within(secs(120), reports.recv()).await, Some(Ok(())));
    block_in_place(|| caller.stop());
    request();
    sleep(pause).await;
    File::options().write(true).open(&slept).unwrap().write_all(&[pause.as_secs() as u8]).unwrap();
    caller.resume();
    assert_eq!(within(secs(120), reports.recv()).await, Some(Ok(())), "{pause:?}");
    until("both calls have run", || *runs.lock().unwrap() >= 2).await;
    assert_eq!(*runs.lock().unwrap(), 2, "{kind}, {pause:?}");
}

async fn check(pauses: &[u64]) {
    join_all(pauses.iter().flat_map(|pause| KINDS.map(|kind| first_call_after(secs(*pause), kind, None)))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn first_call_after_a_pause_runs_once() {
    check(&[3, 12, 12]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn first_call_after_a_long_pause_runs_once() {
    check(&[6, 9, 20, 60]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg(all(target_os = "linux", target_env = "gnu", target_arch = "x86_64"))]
async fn first_call_after_a_sleep_of_the_machine_runs_once() {
    let directory = tempfile::tempdir().unwrap();
    let clock = directory.path().join("clock.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/sleeping_clock.c");
    let mut compiler = std::process::Command::new("cc");
    assert!(
        block_in_place(|| compiler.args(["-shared", "-fPIC", source, "-o"]).arg(&clock).status()).unwrap().success()
    );
    join_all(KINDS.map(|kind| first_call_after(secs(12), kind, Some(&clock)))).await;
}
