//! Waiting for a signal, and for the end of a node.

use std::assert_matches;

use distribute::error::StopError;
use distribute::node::NodeBuilder;
use distribute::{Cookie, Node};
use kit::World;
use kit::{secs, within};

#[tokio::test(start_paused = true)]
async fn node_that_its_program_stops_has_no_error() {
    let world = World::new(1);
    let node = world.builder("a", 1).start().await.unwrap();
    node.drain().await;
    assert!(tokio::time::timeout(secs(60), node.stopped()).await.is_err());
    node.shutdown().await;
    node.stopped().await.unwrap();

    let stopped = world.builder("a", 1).start().await.unwrap().stopped();
    within(secs(10), stopped).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn superseded_node_names_its_successor() {
    supersede(|builder| builder).await;
    supersede(NodeBuilder::outbound_only).await;
}

async fn supersede(with_role: fn(NodeBuilder) -> NodeBuilder) {
    let world = World::new(1);
    let seed = world.builder("seed", 1).start().await.unwrap();
    let twin = |host| {
        world.network.set_dns("pod", &[kit::ip(host)]);
        with_role(world.builder_named("twin@pod", kit::ip(host)).join(seed.name()))
    };
    let old = twin(2).start().await.unwrap();
    old.ready().await.unwrap();
    world.network.freeze(kit::ip(2));
    let new = twin(3).start().await.unwrap();
    within(secs(120), new.ready()).await.unwrap();
    world.network.thaw(kit::ip(2));
    let result = within(secs(120), old.stopped()).await;
    assert_matches!(&result, Err(StopError::Superseded(by)) if *by == new.id());
}

#[test]
fn node_whose_runtime_ends_is_aborted() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let node = runtime().block_on(Node::member("a@127.0.0.1:0", Cookie::generate()).start()).unwrap();
    assert_matches!(runtime().block_on(node.stopped()), Err(StopError::Aborted));
}

#[cfg(unix)]
mod processes {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use distribute::Method;
    use distribute::membership::{Member, MemberState};
    use kit::process::{Process, run_child};
    use rustix::process::{Pid, Signal, kill_process};

    use super::*;

    /// Variable with the behaviour of the child and its cookie.
    const CHILD: &str = "DISTRIBUTE_TEST_SIGNALS";

    const IS_DRAINING: Method<(), bool> = Method::new("is-draining");

    /// Exit status of a child whose wait has failed with `Interrupted`.
    const INTERRUPTED: i32 = 7;

    /// Entry point of the child process, not a test of its own.
    #[tokio::test]
    async fn child() {
        let Ok(options) = std::env::var(CHILD) else { return };
        let (behaviour, cookie) = options.split_once(' ').unwrap();
        let settings = [("DISTRIBUTE_NODE_NAME", "child@127.0.0.1:0"), ("DISTRIBUTE_COOKIE", cookie)];
        let builder = Node::from_settings(settings).unwrap().configure(|config| config.shutdown_timeout = secs(600));
        let node = builder.start().await.unwrap();
        if behaviour == "plain" {
            return run_child(node).await;
        }
        if behaviour == "stuck" {
            let (draining, is_draining) = tokio::sync::watch::channel(false);
            node.handle_inline(IS_DRAINING, move |()| *is_draining.borrow()).unwrap();
            let hook = async move |_| {
                draining.send_replace(true);
                std::future::pending().await
            };
            node.before_drain(hook).unwrap();
        }
        if behaviour == "late" {
            let signal = distribute::node::stop_signal().unwrap();
            println!("\nnode {}", node.name());
            signal.await;
            return node.run_until_signal().await.unwrap();
        }
        if behaviour == "working" {
            let (drains, mut jobs) = tokio::sync::mpsc::channel::<tokio::sync::oneshot::Sender<()>>(1);
            let hook = async move |_| {
                let (done, is_done) = tokio::sync::oneshot::channel();
                drains.send(done).await.unwrap();
                is_done.await.unwrap();
            };
            node.before_drain(hook).unwrap();
            let running = node.run(async {
                jobs.recv().await.unwrap().send(()).unwrap();
                Err::<(), Box<dyn std::error::Error>>("the shutdown has ended the work".into())
            });
            println!("\nnode {}", node.name());
            return running.await.unwrap();
        }
        let running = node.run_until_signal();
        println!("\nnode {}", node.name());
        match running.await {
            Err(StopError::Interrupted) => std::process::exit(INTERRUPTED),
            result => result.unwrap(),
        }
    }

    async fn start(behaviour: &str) -> (Process, Node) {
        let cookie = Cookie::generate();
        let child = Process::start("signals::processes::child", CHILD, format!("{behaviour} {}", cookie.reveal()));
        let peer = Node::member("peer@127.0.0.1:0", cookie).join(&child.name).start().await.unwrap();
        within(secs(60), peer.ready()).await.unwrap();
        (child, peer)
    }

    fn send(process: &Process, signal: Signal) {
        kill_process(Pid::from_child(&process.child), signal).unwrap();
    }

    async fn exit_status(mut process: Process) -> ExitStatus {
        // `wait` would close the input, which ends a plain child.
        let _input = process.child.stdin.take();
        within(secs(60), tokio::task::spawn_blocking(move || process.child.wait())).await.unwrap().unwrap()
    }

    #[tokio::test]
    async fn signal_lets_the_node_leave_its_cluster() {
        let cases =
            [("waiting", Signal::TERM), ("waiting", Signal::INT), ("late", Signal::TERM), ("working", Signal::TERM)];
        for (behaviour, signal) in cases {
            let (child, peer) = start(behaviour).await;
            let name = child.name.clone();
            send(&child, signal);
            assert!(exit_status(child).await.success());
            let has_left = |member: Member| member.state == MemberState::Left;
            kit::until("the child has left", || peer.membership().member(&name).is_some_and(has_left)).await;
        }
    }

    #[tokio::test]
    async fn second_signal_ends_the_wait() {
        let (child, peer) = start("stuck").await;
        send(&child, Signal::TERM);
        while !peer.call(&child.name, IS_DRAINING, ()).timeout(secs(60)).await.unwrap() {}
        // A signal right after the first one counts as its echo.
        let pid = Pid::from_child(&child.child);
        let mut repeats = tokio::time::interval(kit::millis(100));
        let mut exit = std::pin::pin!(exit_status(child));
        let status = loop {
            tokio::select! {
                biased;
                status = &mut exit => break status,
                _ = repeats.tick() => drop(kill_process(pid, Signal::INT)),
            }
        };
        assert_eq!(status.code(), Some(INTERRUPTED));
    }

    #[tokio::test]
    async fn node_installs_no_handler_by_itself() {
        let (child, _peer) = start("plain").await;
        send(&child, Signal::TERM);
        assert_eq!(exit_status(child).await.signal(), Some(Signal::TERM.as_raw()));
    }
}
