//! Time until a killed process is dead, with the default settings. Loopback reports the closed port.

use std::time::Instant;

use distribute::monitor::DownReason;
use distribute::{Cookie, Method, Name, Node, NodeName};
use kit::process::{Process, run_child};
use kit::{print_measurement, secs, within};

const OWNER: Name<u64> = Name::new("owner");
/// Responds when the node is ready, and sees this number of members.
const WAIT: Method<usize, ()> = Method::new("wait");
/// Registers [`OWNER`].
const REGISTER: Method<(), ()> = Method::new("register");
/// Responds with the down notification of a node: whether it is dead.
const MONITOR: Method<NodeName, bool> = Method::new("monitor");

const CHILD: &str = "DISTRIBUTE_TEST_DEATHS";

/// Entry point of the child processes, not a test of its own. Runs until its standard input is closed.
#[tokio::test]
async fn child() {
    let Ok(arguments) = std::env::var(CHILD) else { return };
    let [cookie, name, seed] = arguments.split('|').collect::<Vec<_>>()[..] else { panic!("three arguments") };
    let node = Node::member(name, Cookie::load(cookie).unwrap()).join(seed).start().await.unwrap();
    let (registry, mailbox, watcher) = (node.registry(), node.mailbox(), node.clone());
    let joining = node.clone();
    node.handle(WAIT, move |size| {
        let node = joining.clone();
        async move {
            node.ready().await.unwrap();
            node.membership().wait_for_alive(size).await.unwrap();
        }
    })
    .unwrap();
    node.handle(REGISTER, move |()| {
        let registered = registry.register(OWNER, &mailbox).everywhere().timeout(secs(60));
        async move { drop(registered.await.unwrap()) }
    })
    .unwrap();
    node.handle(MONITOR, move |name| {
        let monitor = watcher.monitor(&name);
        async move { monitor.await.reason == DownReason::NodeDead }
    })
    .unwrap();
    run_child(node).await;
}

/// Without the report, the suspicion alone takes 4 s after a failed probe of 1 s. The start of a child blocks its
/// thread, which must not pause the node.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[cfg_attr(not(target_os = "linux"), ignore = "only Linux passes on the reports of closed ports")]
async fn killed_process_is_dead_on_all_members_before_a_suspicion_could_end() {
    for size in [3, 13] {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("cookie");
        let cookie = Cookie::load_or_generate(&file).unwrap();
        let node = Node::member("parent@127.0.0.1:0", cookie).start().await.unwrap();
        let arguments = |n| format!("{}|child{n}@127.0.0.1:0|{}", file.display(), node.name());
        let mut children: Vec<_> = (1..size).map(|n| Process::start("deaths::child", CHILD, arguments(n))).collect();
        for child in &children {
            node.call(&child.name, WAIT, size).timeout(secs(60)).await.unwrap();
        }
        let mut victim = children.pop().unwrap();
        let monitor = |child: &Process| node.call(&child.name, MONITOR, victim.name.clone()).timeout(secs(120));
        let monitors: Vec<_> = children.iter().map(|child| tokio::spawn(monitor(child).into_future())).collect();
        let own_monitor = node.monitor(&victim.name);
        node.call(&victim.name, REGISTER, ()).timeout(secs(60)).await.unwrap();
        // No event shows that the cluster is idle, and that each member is connected to its successor.
        tokio::time::sleep(secs(2)).await;

        let killed = Instant::now();
        victim.kill();
        assert_eq!(within(secs(60), own_monitor).await.reason, DownReason::NodeDead);
        for monitor in monitors {
            assert_eq!(monitor.await.unwrap(), Ok(true));
        }
        let dead = killed.elapsed();
        node.registry().register(OWNER, &node.mailbox()).timeout(secs(60)).await.unwrap();
        let free = killed.elapsed();
        print_measurement(format!("{size} processes: all monitors after {dead:.2?}, name taken over after {free:.2?}"));
        assert!(dead < secs(4), "{dead:?}");
    }
}
