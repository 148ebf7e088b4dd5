//! Calls to groups from nodes with zones.

#[cfg(feature = "full")]
mod small;

use std::assert_matches;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::error::StartError;
use distribute::groups::Pick;
use distribute::inspect::{InspectionClient, PageRequest};
use distribute::sim::Conditions;
use distribute::{Event, Group, Mailbox, Message, Method, Node, ReplyTo};
use kit::{World, ip, millis, print_measurement, secs, start_cluster, within};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const SERVERS: Group<()> = Group::new("servers");

/// Returns the zone of the server.
const WORK: Method<(), Result<u8, ()>> = Method::new("work");

/// Three zones with three servers each, on the hosts from 1, and a caller in zone 0. A round trip takes 2 ms.
struct Cluster {
    world: World,
    servers: Vec<Node>,
    caller: Node,
    members: Vec<Mailbox<()>>,
}

/// Number of successful calls to each zone, and of failed calls.
#[derive(Debug, Default)]
struct Counts {
    zones: [u32; 3],
    failed: u32,
}

impl Counts {
    fn succeeded(&self) -> f64 {
        self.zones.iter().sum::<u32>().into()
    }

    fn percent_local(&self) -> f64 {
        100.0 * f64::from(self.zones[0]) / self.succeeded()
    }
}

impl Cluster {
    async fn start(caller_zone: Option<&str>) -> Self {
        let world = World::new(1);
        world.network.set_conditions(Conditions::default().latency(millis(1)));
        let builders = (0..9).map(|number| world.builder("server", number + 1).zone((number / 3).to_string()));
        let mut caller = world.builder("caller", 101);
        if let Some(zone) = caller_zone {
            caller = caller.zone(zone);
        }
        let mut servers = start_cluster(builders.chain([caller])).await;
        let caller = servers.pop().unwrap();
        let members: Vec<_> = servers.iter().map(Node::mailbox).collect();
        for (server, member) in servers.iter().zip(&members) {
            server.groups().join(SERVERS, member).unwrap();
        }
        wait_for_count(&caller, SERVERS, 9).await;
        Self { world, servers, caller, members }
    }

    fn servers_with_zones(&self) -> impl Iterator<Item = (u8, &Node)> {
        (0..).map(|number| number / 3).zip(&self.servers)
    }

    /// Gives each server two workers. `work` gets the zone, and returns the duration of a call, or `None` for an error.
    fn serve(&self, work: impl FnMut(u8) -> Option<Duration> + Send + 'static) {
        let work = Arc::new(Mutex::new(work));
        for (zone, server) in self.servers_with_zones() {
            let work = work.clone();
            let workers = Arc::new(Semaphore::new(2));
            let handler = move |()| {
                let time = work.lock().unwrap()(zone);
                let worker = workers.clone().acquire_owned();
                async move {
                    let _worker = worker.await;
                    sleep(time.ok_or(())?).await;
                    Ok(zone)
                }
            };
            server.handle(WORK, handler).unwrap();
        }
    }

    /// Runs tasks that each make one call after the other.
    async fn load(&self, tasks: usize, time: Duration) -> Counts {
        let end = Instant::now() + time;
        let mut running = JoinSet::new();
        let mut counts = Counts::default();
        while Instant::now() < end {
            while running.len() < tasks {
                running.spawn(self.caller.call(SERVERS, WORK.idempotent(), ()).into_future());
            }
            match running.join_next().await.unwrap().unwrap() {
                Ok(Ok(zone)) => counts.zones[usize::from(zone)] += 1,
                _ => counts.failed += 1,
            }
        }
        running.join_all().await;
        counts
    }
}

async fn wait_for_count<M: Message>(node: &Node, group: Group<M>, count: usize) {
    let mut changes = node.groups().subscribe(group.clone());
    while node.groups().count(group.clone()) != count {
        within(secs(60), changes.next()).await;
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn calls_stay_in_one_of_three_equal_zones() {
    for (work, tasks) in [(20..=20, 1), (20..=20, 4), (0..=40, 1), (0..=40, 4)] {
        let cluster = Cluster::start(Some("0")).await;
        let mut random = fastrand::Rng::with_seed(1);
        let case = format!("equal zones, handlers of {work:?} ms, {tasks} tasks");
        cluster.serve(move |_| Some(millis(random.u64(work.clone()))));
        let local = cluster.load(tasks, secs(10)).await.percent_local();
        print_measurement(format!("{case}: {local:.0} % local"));
        assert!(local >= 90.0, "{case}");
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn caller_without_members_in_its_zone_uses_all() {
    for zone in [None, Some("elsewhere")] {
        let cluster = Cluster::start(zone).await;
        cluster.serve(|_| Some(millis(20)));
        let counts = cluster.load(4, secs(2)).await;
        assert!(counts.zones.iter().all(|calls| f64::from(*calls) > counts.succeeded() / 4.0), "{counts:?}");
    }
}

/// The zone has 6 of the 18 workers, and all of the callers.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn overloaded_zone_spills_over() {
    for tasks in [12, 18, 72] {
        let throughput = async |zone| {
            let cluster = Cluster::start(zone).await;
            cluster.serve(|_| Some(millis(20)));
            cluster.load(tasks, secs(2)).await;
            let counts = cluster.load(tasks, secs(2)).await;
            assert_eq!(counts.failed, 0);
            counts.succeeded()
        };
        let percent = 100.0 * throughput(Some("0")).await / throughput(None).await;
        print_measurement(format!("overloaded zone, {tasks} tasks: {percent:.0} % of the throughput without zones"));
        assert!(percent >= 90.0, "{tasks} tasks");
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn calls_leave_slow_or_failing_zone_and_return() {
    for (fault, is_left) in [(Some(millis(38)), false), (Some(millis(50)), true), (None, true)] {
        let cluster = Cluster::start(Some("0")).await;
        let repaired = Instant::now() + secs(15);
        cluster.serve(move |zone| if zone == 0 && Instant::now() < repaired { fault } else { Some(millis(20)) });
        cluster.load(2, secs(10)).await;
        let during = cluster.load(2, secs(4)).await;
        let local = during.zones[0] + during.failed;
        assert_eq!(local < during.zones[1] + during.zones[2], is_left, "{fault:?}: {during:?}");
        cluster.load(2, secs(6)).await;
        let after = cluster.load(2, secs(2)).await;
        assert!(after.percent_local() >= 90.0, "{fault:?}: {after:?}");
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn calls_stay_until_the_last_member_of_the_zone_is_lost() {
    let mut cluster = Cluster::start(Some("0")).await;
    cluster.serve(|_| Some(millis(20)));
    cluster.load(2, secs(1)).await;
    cluster.members.remove(0);
    cluster.world.network.freeze(ip(2));
    let one_left = cluster.load(2, secs(3)).await;
    assert!(one_left.failed == 0 && one_left.percent_local() >= 90.0, "{one_left:?}");
    cluster.world.network.freeze(ip(3));
    let none_left = cluster.load(2, secs(3)).await;
    assert!(none_left.failed == 0 && none_left.succeeded() > 200.0, "{none_left:?}");

    wait_for_count(&cluster.caller, SERVERS, 6).await;
    cluster.world.network.thaw(ip(3));
    wait_for_count(&cluster.caller, SERVERS, 7).await;
    cluster.load(2, secs(3)).await;
    let returned = cluster.load(2, secs(3)).await;
    assert!(returned.percent_local() >= 90.0, "{returned:?}");
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn casts_and_streams_stay_in_the_zone() {
    const FOLLOW: Method<(), u8> = Method::new("follow");
    let cluster = Cluster::start(Some("0")).await;
    let (handled, mut casts) = mpsc::unbounded_channel();
    cluster.serve(move |zone| handled.send(zone).ok().map(|()| millis(1)));
    for (zone, server) in cluster.servers_with_zones() {
        server
            .handle_stream(FOLLOW, move |(), mut zones| async move {
                zones.send(zone).await.unwrap();
                Ok(())
            })
            .unwrap();
    }
    for _ in 0..100 {
        cluster.caller.call(SERVERS, WORK, ()).cast().await.unwrap();
        assert_eq!(casts.recv().await, Some(0));
        let mut stream = cluster.caller.call_stream(SERVERS, FOLLOW, ()).await.unwrap();
        assert_eq!(stream.next().await, Some(Ok(0)));
    }
}

#[tokio::test(start_paused = true)]
async fn mailbox_calls_stay_in_the_zone_in_any_scope() {
    const ASKED: Group<ReplyTo<u8>> = Group::new("asked");
    let world = World::new(1);
    let zones = [0, 0, 1, 1, 2, 2];
    let builders = (1..).zip(zones).map(|(host, zone): (_, u8)| world.builder("n", host).zone(zone.to_string()));
    let nodes = start_cluster(builders.map(|builder| builder.scope("shop"))).await;
    for (node, zone) in nodes.iter().zip(zones) {
        let mut mailbox = node.mailbox();
        node.groups().in_scope("shop").unwrap().join(ASKED, &mailbox).unwrap();
        node.groups().join(ASKED, &mailbox).unwrap();
        tokio::spawn(async move {
            while let Some(reply_to) = mailbox.recv().await {
                reply_to.reply(zone).await.unwrap();
            }
        });
    }
    wait_for_count(&nodes[0], ASKED, 6).await;
    for groups in [nodes[0].groups(), nodes[0].groups().in_scope("shop").unwrap()] {
        let mut counts = Counts::default();
        for _ in 0..200 {
            let picked = groups.pick(ASKED, Pick::LeastLoaded).unwrap();
            assert!(groups.members(ASKED)[..2].contains(&picked));
            counts.zones[usize::from(groups.call(ASKED, |reply_to| reply_to).await.unwrap())] += 1;
        }
        assert!(counts.percent_local() >= 90.0, "{counts:?}");
        assert_eq!(groups.gather(ASKED, |reply_to| reply_to).await.len(), 6);
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn zones_are_not_listed_as_groups() {
    const LOOKALIKE: Group<()> = Group::new("distribute.zone/0");
    let cluster = Cluster::start(Some("0")).await;
    let caller = &cluster.caller;
    assert_eq!(caller.groups().names(), ["servers".into()]);
    let snapshot = caller.groups().subscribe_all().next().await;
    assert_eq!(snapshot, Some(Event::Snapshot(caller.groups().entries(SERVERS))));
    let inspection = InspectionClient::new(caller, caller.name());
    assert_eq!(inspection.groups(PageRequest::default()).await.unwrap().items.len(), 9);
    assert!(inspection.mailboxes(PageRequest::default()).await.unwrap().items.is_empty());

    cluster.servers[8].groups().join(LOOKALIKE, &cluster.members[8]).unwrap();
    wait_for_count(caller, LOOKALIKE, 1).await;
}

#[tokio::test(start_paused = true)]
async fn zone_has_1_to_64_bytes_without_control_characters() {
    let world = World::new(1);
    for zone in ["", "a\n", " a", "a\u{a0}", "\"a\"", &"a".repeat(65)] {
        let started = world.builder("n", 1).zone(zone).start().await;
        assert_matches!(started, Err(StartError::InvalidName { .. }), "{zone:?}");
    }
    world.builder("n", 1).zone("a".repeat(64)).start().await.unwrap();
}
