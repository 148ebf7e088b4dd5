//! Runs features at a usual size and at ten times that, on three nodes over loopback. A factor near 10 means that the cost of one
//! operation stays the same. Arguments select the rows that contain them.
//!
//! ```text
//! cargo bench --package distribute-cli --bench scaling [--profile dev] [-- TEXT..]
//! ```

use std::alloc::System;
use std::any::Any;
use std::fmt::Debug;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use cap::Cap;
use distribute::election::Voters;
use distribute::groups::Pick;
use distribute::registry::NameFamily;
use distribute::{Cookie, Group, Mailbox, Message, Method, Name, Node, ReplyTo, Topic};
use distribute_entities::{Entities, EntityContext, Job, MemoryStore, Queue, Queues, SqliteStore, entity};
use distribute_feeds::Feed;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

#[global_allocator]
static HEAP: Cap<System> = Cap::new(System, usize::MAX);

const RUNS: usize = 5;
const PATIENCE: Duration = Duration::from_secs(600);

const ECHO: Method<u64, u64> = Method::new("echo");
const GROUP: Group<u64> = Group::new("group");
const JOBS: Queue<u64> = Queue::new("jobs");
const VALUES: Feed<u64> = Feed::new("values").keep_latest();

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "counter")]
struct Counter(u64);

#[entity]
impl Counter {
    fn add(&mut self) {
        self.0 += 1;
    }

    #[idempotent]
    fn sum(&self) -> u64 {
        self.0
    }
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "alarm")]
struct Alarm {
    at: Option<SystemTime>,
}

#[entity]
impl Alarm {
    fn set(&mut self, context: &EntityContext) {
        self.at = Some(context.now() + Duration::from_millis(1));
    }

    #[timer(at = self.at)]
    fn ring(&mut self, context: &EntityContext) {
        self.at = None;
        context.send(JOBS, context.key(), &0);
    }
}

struct Echo;

#[distribute::actor]
impl Echo {
    fn echo(&self, number: u64) -> u64 {
        number
    }
}

#[derive(Serialize, Deserialize, Message)]
struct Question(ReplyTo<()>);

/// Awaits the operations, with this many at a time.
async fn all<T, E: Debug>(
    at_once: usize,
    operations: impl Iterator<Item: IntoFuture<Output = Result<T, E>>>,
) -> Vec<T> {
    stream::iter(operations).map(IntoFuture::into_future).buffer_unordered(at_once).try_collect().await.unwrap()
}

/// Waits until a worker has handled this many jobs.
async fn work(queues: &Queues, count: u64) {
    let (done, mut jobs) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(queues.consumer(JOBS, "worker").concurrency(32).run(async move |job: Job<u64>| done.send(job.value)));
    for _ in 0..count {
        jobs.recv().await.unwrap();
    }
}

/// The nodes of one run, and its measurement.
struct Run {
    nodes: Vec<Node>,
    directory: TempDir,
    size: u64,
    start: (Instant, usize),
    /// The time, and the bytes that the work has left on the heap.
    cost: (Duration, usize),
}

impl Run {
    async fn new(size: u64) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let cookie = Cookie::load_or_generate(directory.path().join("cluster.cookie")).unwrap();
        let builder = |name| {
            let votes = directory.path().join(name);
            std::fs::create_dir(&votes).unwrap();
            Node::member(format!("{name}@127.0.0.1:0"), cookie.clone()).vote_dir(votes)
        };
        let mut nodes = vec![builder("a").start().await.unwrap()];
        for name in ["b", "c"] {
            nodes.push(builder(name).join(nodes[0].name()).start().await.unwrap());
        }
        for node in &nodes {
            node.ready().await.unwrap();
            node.membership().wait_for_alive(3).await.unwrap();
        }
        Self { nodes, directory, size, start: (Instant::now(), HEAP.allocated()), cost: Default::default() }
    }

    /// Leaves the preparation so far out of the measurement.
    fn begin(&mut self) {
        self.start = (Instant::now(), HEAP.allocated());
    }

    /// Ends the measurement. The time includes dropping the results.
    fn end(&mut self, results: impl Any) {
        let bytes = HEAP.allocated().saturating_sub(self.start.1);
        drop(results);
        self.cost = (self.start.0.elapsed(), bytes);
    }

    fn each<T>(&self, work: impl FnMut(u64) -> T) -> Vec<T> {
        (0..self.size).map(work).collect()
    }

    fn mailboxes(&self) -> Vec<Mailbox<u64>> {
        self.each(|_| self.nodes[0].mailbox())
    }

    async fn register(&self, at_once: usize) -> Vec<Mailbox<u64>> {
        let mailboxes = self.mailboxes();
        let registry = self.nodes[0].registry();
        let name = |number: usize| Name::parse(format!("{number}/name")).unwrap();
        all(at_once, mailboxes.iter().enumerate().map(|(number, mailbox)| registry.register(name(number), mailbox)))
            .await;
        mailboxes
    }

    /// Hosts the queues in a file, and creates the consumer `worker`.
    async fn queues(&self) -> Queues {
        let queues = Queues::new(&self.nodes[0]);
        queues.host(self.file().await).await.unwrap();
        queues.consumer(JOBS, "worker").create().await.unwrap();
        queues
    }

    async fn file(&self) -> SqliteStore {
        SqliteStore::open(self.directory.path().join("store.db")).await.unwrap()
    }

    async fn tool(&mut self, arguments: Vec<String>) {
        let mut command = Command::new(Path::new(env!("CARGO_BIN_EXE_distribute")));
        command
            .current_dir(&self.directory)
            .args(["--node", self.nodes[0].name().as_str()])
            .args(arguments)
            .stdout(Stdio::null());
        self.begin();
        assert!(tokio::task::spawn_blocking(move || command.status()).await.unwrap().unwrap().success());
        self.end(());
    }
}

async fn row(name: &str, size: u64, work: impl AsyncFn(&mut Run)) {
    let selected: Vec<_> = std::env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    if !selected.is_empty() && !selected.iter().any(|part| name.contains(part)) {
        return;
    }
    let mut medians = Vec::new();
    for size in [size, 10 * size] {
        let mut costs = Vec::new();
        for _ in 0..RUNS {
            let mut run = Run::new(size).await;
            work(&mut run).await;
            costs.push(run.cost);
            join_all(run.nodes.iter().map(|node| node.shutdown().into_future())).await;
        }
        costs.sort_unstable();
        medians.push(costs[RUNS / 2]);
    }
    let each =
        |(time, bytes): (Duration, usize), size: u64| format!("{:.1?}, {} B", time / size as u32, bytes as u64 / size);
    let factor = medians[1].0.div_duration_f64(medians[0].0);
    println!("| {name} | {size} | {} | {} | {factor:.0} |", each(medians[0], size), each(medians[1], 10 * size));
}

#[tokio::main]
async fn main() {
    println!("| work | usual size | each operation | at ten times the size | factor |\n|---|--:|--:|--:|--:|");
    directory().await;
    subscriptions().await;
    traffic().await;
    groups_and_actors().await;
    entities().await;
    queues().await;
    tool().await;
}

async fn directory() {
    for (name, size, at_once) in [("register, one at a time", 300, 1), ("register, all at once", 2500, usize::MAX)] {
        row(name, size, async |run| {
            let mailboxes = run.register(at_once).await;
            run.end(mailboxes);
        })
        .await;
    }
    for (name, picks) in [("join", false), ("join, and then pick", true)] {
        row(name, 500, async |run| {
            let (mailboxes, groups) = (run.mailboxes(), run.nodes[0].groups());
            for mailbox in &mailboxes {
                groups.join(GROUP, mailbox).unwrap();
                assert!(!picks || groups.pick(GROUP, Pick::Random).is_some());
            }
            run.end(mailboxes);
        })
        .await;
    }
    row("monitor, until all have ended", 1000, async |run| {
        let mailboxes = run.mailboxes();
        let monitors = Vec::from_iter(mailboxes.iter().map(|mailbox| run.nodes[1].monitor(&mailbox.address())));
        drop(mailboxes);
        run.end(join_all(monitors).await);
    })
    .await;
}

async fn subscriptions() {
    row("subscribe to one name", 2000, async |run| {
        run.end(run.each(|_| run.nodes[0].registry().subscribe(Name::<u64>::new("name"))));
    })
    .await;
    row("subscribe to one group", 2000, async |run| run.end(run.each(|_| run.nodes[0].groups().subscribe(GROUP))))
        .await;
    row("subscribe to families", 1000, async |run| {
        let _mailboxes = run.register(500).await;
        run.begin();
        let family = |number| NameFamily::<u64>::parse(format!("{number}/")).unwrap();
        run.end(run.each(|number| run.nodes[0].registry().subscribe(family(number))));
    })
    .await;
    row("subscribe to topics", 1000, async |run| {
        run.end(run.each(|number| run.nodes[0].gossip().subscribe(Topic::<u64>::parse(number.to_string()).unwrap())));
    })
    .await;
}

async fn traffic() {
    for (name, at_once) in [("call, one at a time", 1), ("call, all at once", usize::MAX)] {
        row(name, 1000, async |run| {
            run.nodes[1].handle_inline(ECHO, |number| number).unwrap();
            let call = |number| run.nodes[0].call(run.nodes[1].name(), ECHO, number).timeout(PATIENCE);
            all(at_once, (0..run.size).map(call)).await;
            run.end(());
        })
        .await;
    }
    for (name, at_once) in [("stream, one at a time", 1), ("stream, all at once", usize::MAX)] {
        row(name, 300, async |run| {
            run.nodes[1].handle_stream(ECHO, |number, mut items| async move { Ok(items.send(number).await?) }).unwrap();
            let read = async |number| {
                let call = run.nodes[0].call_stream(run.nodes[1].name(), ECHO, number).timeout(PATIENCE);
                call.await?.try_collect::<Vec<_>>().await
            };
            all(at_once, (0..run.size).map(read)).await;
            run.end(());
        })
        .await;
    }
    row("send to each mailbox of another node", 2000, async |run| {
        let mut mailboxes = run.mailboxes();
        for mailbox in &mailboxes {
            mailbox.address().bind(&run.nodes[1]).send(0).await.unwrap();
        }
        join_all(mailboxes.iter_mut().map(Mailbox::recv)).await;
        run.end(mailboxes);
    })
    .await;
    row("subscribe to keys of a feed", 300, async |run| {
        let publisher = VALUES.publisher(&run.nodes[0]).unwrap();
        run.each(|number| publisher.publish(number.to_string(), &number).unwrap());
        let feed = VALUES;
        let mut keys = all(100, (0..run.size).map(|number| feed.latest(&run.nodes[1], number.to_string()))).await;
        for key in &mut keys {
            key.next().await.unwrap();
        }
        run.end((publisher, keys));
    })
    .await;
    row("publish keys of a feed", 2000, async |run| {
        let publisher = VALUES.publisher(&run.nodes[0]).unwrap();
        run.each(|number| publisher.publish(format!("key/{number}"), &number).unwrap());
        let mut latest = VALUES.latest(&run.nodes[1], "**").await.unwrap();
        for _ in 0..run.size {
            latest.next().await.unwrap();
        }
        run.end((publisher, latest));
    })
    .await;
}

async fn groups_and_actors() {
    row("gather from the members of a group", 300, async |run| {
        let group = Group::<Question>::new("questions");
        for _ in 0..run.size {
            let mut mailbox = run.nodes[0].mailbox();
            run.nodes[0].groups().join(group.clone(), &mailbox).unwrap();
            tokio::spawn(async move { mailbox.recv().await.unwrap().0.reply(()).await });
        }
        run.begin();
        let replies = run.nodes[0].groups().gather(group, Question).await;
        assert_eq!(replies.iter().filter(|(_, reply)| reply.is_ok()).count() as u64, run.size);
        run.end(replies);
    })
    .await;
    row("spawn and call actors", 1000, async |run| {
        let actors = all(100, (0..run.size).map(|_| run.nodes[0].spawn(Echo))).await;
        all(100, actors.iter().map(|actor| EchoClient::new(&run.nodes[0], actor.address()).echo(0))).await;
        run.end(actors);
    })
    .await;
    row("shut down a node with actors", 1000, async |run| {
        let actors = all(100, (0..run.size).map(|_| run.nodes[2].spawn(Echo))).await;
        run.begin();
        run.nodes[2].shutdown().await;
        run.end(actors);
    })
    .await;
    row("win elections", 6, async |run| {
        let voters = Voters::new(1, run.nodes.iter().map(|node| node.name().clone()));
        let win = async |number: u64| {
            let elections =
                all(1, run.nodes.iter().map(|node| node.election(number.to_string(), voters.clone()))).await;
            elections[0].campaign().await
        };
        run.end(all(usize::MAX, (0..run.size).map(win)).await);
    })
    .await;
}

async fn entities() {
    row("call entities, 100 at a time", 1000, async |run| {
        let counters = Entities::<Counter>::new(&run.nodes[0]);
        counters.host(MemoryStore::new()).await.unwrap();
        run.begin();
        all(100, (0..run.size).map(|key| counters.get(key).add().timeout(PATIENCE))).await;
        run.end(());
    })
    .await;
    row("watch entities", 200, async |run| {
        Entities::<Counter>::new(&run.nodes[0]).host(MemoryStore::new()).await.unwrap();
        let counters = Entities::<Counter>::new(&run.nodes[1]);
        run.begin();
        let mut watches = run.each(|key| counters.get(key).sum().watch());
        all(100, watches.iter_mut().map(async |watch| watch.next().await.unwrap())).await;
        run.end(watches);
    })
    .await;
    row("run timers that send to a queue", 500, async |run| {
        let queues = run.queues().await;
        let alarms = Entities::<Alarm>::new(&run.nodes[0]);
        alarms.host(MemoryStore::new()).await.unwrap();
        run.begin();
        all(100, (0..run.size).map(|key| alarms.get(key).set().timeout(PATIENCE))).await;
        work(&queues, run.size).await;
        run.end(());
    })
    .await;
}

async fn queues() {
    row("fill and drain a backlog of keys", 3000, async |run| {
        let queues = run.queues().await;
        run.begin();
        all(100, (0..run.size).map(|key| queues.send(JOBS, key, &key))).await;
        work(&queues, run.size).await;
        run.end(());
    })
    .await;
    row("send with an id", 2000, async |run| {
        let queues = run.queues().await;
        run.begin();
        all(100, (0..run.size).map(|key| queues.send(JOBS, key, &key).id(key))).await;
        run.end(());
    })
    .await;
    row("cancel every 100th delayed message", 5000, async |run| {
        let queues = run.queues().await;
        all(500, (0..run.size).map(|key| queues.send(JOBS, key, &key).delay(PATIENCE))).await;
        let consumer = queues.consumer(JOBS, "worker");
        run.begin();
        let counts = all(1, (0..run.size).step_by(100).map(|key| consumer.cancel(key))).await;
        assert!(counts.iter().all(|count| *count == 1));
        run.end(());
    })
    .await;
}

async fn tool() {
    row("distribute names", 5000, async |run| {
        let _mailboxes = run.register(500).await;
        run.tool(vec!["names".into()]).await;
    })
    .await;
    for command in ["groups", "mailboxes"] {
        row(&format!("distribute {command}"), 5000, async |run| {
            let mailboxes = run.mailboxes();
            for (number, mailbox) in mailboxes.iter().enumerate().filter(|_| command == "groups") {
                run.nodes[0].groups().join(Group::parse(number.to_string()).unwrap(), mailbox).unwrap();
            }
            run.tool(vec![command.into()]).await;
        })
        .await;
    }
    row("distribute keys", 2000, async |run| {
        let counters = Entities::<Counter>::new(&run.nodes[0]);
        counters.host(run.file().await).show_state().await.unwrap();
        all(500, (0..run.size).map(|key| counters.get(key).add().timeout(PATIENCE))).await;
        run.tool(vec!["keys".into(), "counter".into()]).await;
    })
    .await;
    for command in ["services", "describe"] {
        row(&format!("distribute {command}"), 300, async |run| {
            run.each(|number| {
                run.nodes[0].handle_inline(Method::parse(number.to_string()).unwrap(), |n: u64| n).unwrap()
            });
            run.tool(vec![command.into()]).await;
        })
        .await;
    }
    row("distribute guest revoke", 200, async |run| {
        let command = ["guest", "revoke", "--list", "revoked", "--create"].map(str::to_owned);
        run.tool(command.into_iter().chain(run.each(|number| format!("guest{number}@site"))).collect()).await;
    })
    .await;
}
