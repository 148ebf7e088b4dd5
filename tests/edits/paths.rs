//! Sends the values of one build to the other on each path. A reader gets what serde_json gives it, after the declared
//! conversions, or an error. A gate or a host confirms a value only if it keeps all its fields.

extern crate strict_tokio as tokio;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use distribute::guest::{GATE, GuestCredential, Revocations};
use distribute::message::Envelope;
use distribute::rpc::StreamSender;
use distribute::{Cookie, Effect, Message, Method, Node, Topic};
use distribute_entities::{Entities, Job, MemoryStore, Queue, Queues};
use distribute_feeds::Feed;
use kit::{World, ip, retype, secs, within};
use serde_json::Value;

#[allow(dead_code, missing_debug_implementations, unnameable_types, unreachable_pub, clippy::all)]
mod builds {
    include!(concat!(env!("OUT_DIR"), "/builds.rs"));
}

struct Sample {
    json: &'static str,
    price: Price,
    has_rename: bool,
}

/// The edit of the type `Price` around a sample.
#[derive(Clone, Copy, PartialEq)]
#[allow(dead_code, reason = "a seed may lack one")]
enum Price {
    Unchanged,
    NewName,
    SameName,
}

/// The JSON of a value that was read, or the text of an error.
type Outcome = Result<Value, String>;

fn outcome(read: Result<impl Message, impl ToString>) -> Outcome {
    read.map(|value| serde_json::to_value(value).unwrap()).map_err(|error| error.to_string())
}

trait Build {
    type Root: Message + Clone + Sync;
    const IS_NEW: bool;
    const SAMPLES: &[Sample];
    const REMOVED: &[&str];

    async fn host(node: &Node, store: &MemoryStore);

    /// Reads the state of an entity. With `change`, the call also saves it, after replacing it by the given value.
    async fn state(node: &Node, key: usize, change: Option<Option<String>>) -> Outcome;
}

macro_rules! build {
    ($build:ident, $client:ident, $module:ident, $is_new:literal) => {
        #[derive(Default, serde::Serialize, serde::Deserialize, Message)]
        #[message(tag = "holder")]
        struct $build {
            root: Option<builds::$module::Root>,
            saves: u32,
        }

        #[distribute_entities::entity]
        impl $build {
            fn get(&self) -> String {
                serde_json::to_string(&self.root).unwrap()
            }

            fn save(&mut self, json: Option<String>) -> String {
                self.root = json.map(|json| serde_json::from_str(&json).unwrap()).or_else(|| self.root.take());
                self.saves += 1;
                self.get()
            }
        }

        impl Build for $build {
            type Root = builds::$module::Root;
            const IS_NEW: bool = $is_new;
            const SAMPLES: &[Sample] = builds::$module::SAMPLES;
            const REMOVED: &[&str] = builds::$module::REMOVED;

            async fn host(node: &Node, store: &MemoryStore) {
                Entities::<Self>::new(node).host(store.clone()).await.unwrap();
            }

            async fn state(node: &Node, key: usize, change: Option<Option<String>>) -> Outcome {
                let entity: $client = Entities::<Self>::new(node).get(key.to_string());
                let call = change.map_or_else(|| entity.get(), |json| entity.save(json));
                let json =
                    call.timeout(secs(60)).await.inspect_err(|error| assert_eq!(error.effect(), Effect::NotDone));
                json.map(|json| serde_json::from_str(&json).unwrap()).map_err(|error| error.to_string())
            }
        }
    };
}

build!(Old, OldClient, old, false);
build!(New, NewClient, new, true);

/// Changes or removes each entry of all objects.
fn map_entries(value: Value, change: &dyn Fn(String, Value) -> Option<(String, Value)>) -> Value {
    match value {
        Value::Array(all) => all.into_iter().map(|element| map_entries(element, change)).collect(),
        Value::Object(all) => {
            all.into_iter().filter_map(|(key, value)| change(key, map_entries(value, change))).collect()
        }
        scalar => scalar,
    }
}

/// Returns the names of the generated fields and variants in a value, without the marks of aliases.
fn names(value: &Value) -> BTreeSet<String> {
    let json = value.to_string().replace("_alias", "");
    let is_name = |text: &&str| text.strip_prefix(['f', 'V']).is_some_and(|number| number.parse::<u32>().is_ok());
    json.split('"').filter(is_name).map(str::to_owned).collect()
}

/// A value with the results that the rules allow.
struct Expected<W> {
    value: W,
    written: Value,
    results: Vec<Value>,
    /// The names that a reader must keep if it passes the value on.
    names: BTreeSet<String>,
    has_rename: bool,
}

fn expected<W: Build, R: Build>(sample: &Sample) -> Expected<W::Root> {
    let value: W::Root = serde_json::from_str(sample.json).unwrap();
    let written = serde_json::to_value(&value).unwrap();
    let converted = map_entries(written.clone(), &|key, value| match (&key[..], sample.price) {
        ("amount", Price::SameName) if W::IS_NEW => Some(("cents".to_owned(), value)),
        ("amount", Price::SameName) => Some((key, (100 * value.as_u64().unwrap()).into())),
        ("amount", Price::NewName) => Some(("cents".to_owned(), (100 * value.as_u64().unwrap()).into())),
        _ => Some((key, value)),
    });
    // The aliases of the writer count too, where a shape shows them.
    let unaliased = map_entries(converted.clone(), &|key, value| Some((key.replace("_alias", ""), value)));
    let results = [converted, unaliased].map(|json| outcome(serde_json::from_value::<R::Root>(json)));
    let is_removed = |key: &str| R::REMOVED.iter().any(|path| path.ends_with(&format!(".{key}")));
    let names = names(&map_entries(written.clone(), &|key, value| (!is_removed(&key)).then_some((key, value))));
    Expected { value, written, results: results.into_iter().flatten().collect(), names, has_rename: sample.has_rename }
}

type Outcomes = BTreeMap<&'static str, Vec<Outcome>>;

async fn between_members<W: Message + Clone + Sync, R: Message>(values: &[W], a: &Node, b: &Node, out: &mut Outcomes) {
    let mut add = |path, outcome| out.entry(path).or_default().push(outcome);
    let all = values.to_vec();
    a.handle_inline(Method::new("give"), move |at: usize| all[at].clone()).unwrap();
    let all = values.to_vec();
    let stream = move |at: usize, mut items: StreamSender<W>| {
        let value = all[at].clone();
        async move { Ok(items.send(value).await?) }
    };
    a.handle_stream(Method::new("stream"), stream).unwrap();
    b.handle_inline(Method::new("take"), |value: R| serde_json::to_string(&value).unwrap()).unwrap();
    let mut mailbox = b.mailbox::<R>();
    let mut topic = b.gossip().subscribe(Topic::<Option<R>>::new("topic"));
    let publisher = Feed::<W>::new("feed").publisher(a).unwrap();
    let mut feed = Feed::<R>::new("feed").subscribe(b, "**").replay().await.unwrap().values();
    for (at, value) in values.iter().enumerate() {
        let taken: Result<String, _> = a.call(b.name(), Method::new("take"), value.clone()).await;
        add("request", taken.map(|json| serde_json::from_str(&json).unwrap()).map_err(|error| error.to_string()));
        add("response", outcome(b.call(a.name(), Method::<_, R>::new("give"), at).await));
        let mut items = b.call_stream(a.name(), Method::<_, R>::new("stream"), at).await.unwrap();
        add("stream", outcome(items.next().await.unwrap()));

        retype::<_, W>(&mailbox.address(), a).send(value.clone()).await.unwrap();
        let received = outcome(mailbox.recv_result().await.unwrap().map(|it| it.message).map_err(|it| it.error));
        assert_eq!(mailbox.take_missed(), u64::from(received.is_err()));
        add("message", received);

        a.gossip().publish(Topic::new("topic"), &Some(value.clone())).await.unwrap();
        let published = tokio::time::timeout(secs(2), topic.next()).await;
        add("topic", outcome(published.map(|publication| publication.unwrap().value)));

        publisher.publish("key", value).unwrap();
        add("feed", outcome(feed.next().await.unwrap().map(|(_, value)| value)));
    }
}

/// Returns the outcome of each message of a queue, whose keys are their positions.
async fn jobs<R: Message + Sync>(node: &Node, queue: &'static str, count: usize) -> BTreeMap<usize, Outcome> {
    let consumer = Queues::new(node).consumer(Queue::<R>::new(queue), "reader").attempts(1);
    let (results, mut handled) = tokio::sync::mpsc::unbounded_channel();
    let worker = tokio::spawn(consumer.run(async move |job: Job<R>| {
        results.send((job.key.parse().unwrap(), outcome(Ok::<_, Infallible>(job.value)))).map_err(|_| "closed")
    }));
    let mut outcomes = BTreeMap::new();
    while outcomes.len() < count
        && let Ok(Some((at, outcome))) = tokio::time::timeout(secs(30), handled.recv()).await
    {
        outcomes.insert(at, outcome);
    }
    worker.abort();
    outcomes
}

async fn through_a_queue<W: Message + Sync, R: Message + Sync>(values: &[W], a: &Node, b: &Node) -> Vec<Outcome> {
    Queues::new(b).consumer(Queue::<R>::new("queue"), "reader").create().await.unwrap();
    for (at, value) in values.iter().enumerate() {
        Queues::new(a).send(Queue::new("queue"), at, value).await.unwrap();
    }
    let mut handled = jobs::<R>(b, "queue", values.len()).await;
    (0..values.len()).map(|at| handled.remove(&at).unwrap_or_else(|| Err("not handled".to_owned()))).collect()
}

async fn from_a_guest<W: Message + Clone + Sync, R: Message + Sync>(
    values: &[W],
    world: &World,
    b: &Node,
    out: &mut Outcomes,
) {
    let cookie = Cookie::generate();
    let credential = GuestCredential::builder("guest@site", secs(86_400)).call("take");
    let credential = credential.call("feed.uplink.publish").call("queue.uplink.send").issue(&cookie).unwrap();
    let gate = b.gate("gate@10.0.0.2:4371", cookie).start().await.unwrap();
    gate.set_revocations(Revocations::default());
    gate.node().handle_inline(Method::new("take"), |value: R| serde_json::to_string(&value).unwrap()).unwrap();
    Feed::<R>::new("uplink").allow_publishing(&gate, |_| ["**"]).unwrap();
    Queue::<R>::new("uplink").allow_sending(&gate, |_| ["**"]).unwrap();
    Queues::new(b).consumer(Queue::<R>::new("uplink"), "reader").create().await.unwrap();
    let guest = Node::guest(credential).network(&world.network.host(ip(9))).join(gate.node().name());
    let guest = guest.start().await.unwrap();
    guest.ready().await.unwrap();
    let publisher = Feed::<W>::new("uplink").publisher(&guest).unwrap();
    let mut feed = Feed::<R>::new("uplink").subscribe(b, "**").replay().await.unwrap().values();
    let mut sent = Vec::new();
    for (at, value) in values.iter().enumerate() {
        let mut add = |path, outcome| out.entry(path).or_default().push(outcome);
        let taken: Result<String, _> = guest.call(GATE, Method::new("take"), value.clone()).await;
        add("guest", taken.map(|json| serde_json::from_str(&json).unwrap()).map_err(|error| error.to_string()));
        publisher.publish(at.to_string(), value).unwrap();
        let published = match publisher.flush().await {
            Ok(()) => loop {
                // A gap stands for each refused value.
                if let Ok((key, value)) = within(secs(5), feed.next()).await.unwrap() {
                    assert_eq!(key, at.to_string());
                    break Ok(value);
                }
            },
            Err(error) => Err(error),
        };
        add("kept: feed of a guest", outcome(published));
        sent.push(Queues::new(&guest).send(Queue::new("uplink"), at, value).await);
    }
    let mut handled = jobs::<R>(b, "uplink", sent.iter().flatten().count()).await;
    let queued = sent.into_iter().enumerate().map(|(at, sent)| match sent {
        Ok(()) => Ok(handled.remove(&at).expect("the gate has confirmed it").unwrap()),
        Err(error) => Err(error.to_string()),
    });
    out.insert("kept: queue of a guest", queued.collect());
}

async fn as_state<W: Build, R: Build>(values: &[Expected<W::Root>], a: &Node, b: &Node, out: &mut Outcomes) {
    let store = MemoryStore::new();
    W::host(a, &store).await;
    for (key, value) in values.iter().enumerate() {
        W::state(a, key, Some(Some(value.written.to_string()))).await.unwrap();
    }
    a.shutdown().await;
    R::host(b, &store).await;
    for key in 0..values.len() {
        out.entry("kept: state").or_default().push(R::state(b, key, Some(None)).await);
        out.entry("state").or_default().push(R::state(b, key, None).await);
    }
}

async fn check<W: Build, R: Build>() {
    let samples: Vec<_> = W::SAMPLES.iter().map(expected::<W, R>).collect();
    let values: Vec<_> = samples.iter().map(|sample| sample.value.clone()).collect();
    let stored = |value| Envelope::from_bytes(Envelope::new(value).unwrap().to_bytes()).unwrap();
    let envelopes: Vec<_> = values.iter().map(|value| outcome(stored(value).decode::<R::Root>())).collect();
    let world = World::new(1);
    let [a, b] = world.cluster(2).await.try_into().unwrap();
    Queues::new(&b).host(MemoryStore::new()).await.unwrap();
    let mut paths = Outcomes::new();
    between_members::<W::Root, R::Root>(&values, &a, &b, &mut paths).await;
    paths.insert("queue", through_a_queue::<W::Root, R::Root>(&values, &a, &b).await);
    from_a_guest::<W::Root, R::Root>(&values, &world, &b, &mut paths).await;
    as_state::<W, R>(&samples, &a, &b, &mut paths).await;

    let mut faults = Vec::new();
    let mut counts = BTreeMap::<_, usize>::new();
    for (at, (sample, read)) in samples.iter().zip(&envelopes).enumerate() {
        let Expected { written, results, .. } = sample;
        let is_whole = read.as_ref().is_ok_and(|read| sample.names.is_subset(&names(read)));
        let verdict = match read {
            Ok(read) if !results.contains(read) => {
                faults.push(format!("{written} is read as {read}, and not as {results:?}"));
                continue;
            }
            Ok(_) if is_whole => "read whole",
            Ok(_) => "read in part",
            Err(_) if results.is_empty() => "refused, as by serde_json",
            Err(_) => "refused",
        };
        *counts.entry(verdict).or_default() += 1;
        for (path, outcomes) in &paths {
            let is_kept = path.starts_with("kept");
            let expected = read.as_ref().ok().filter(|_| is_whole || !is_kept);
            // The names do not show whether the value of a renamed field has arrived.
            let may_refuse = is_kept && sample.has_rename && outcomes[at].is_err();
            if outcomes[at].as_ref().ok() != expected && !may_refuse {
                faults.push(format!("{path}: {written} gives {:?}, and an envelope {read:?}", outcomes[at]));
            }
        }
    }
    println!("{counts:?}");
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
    // The seed decides how many samples no reader may accept.
    let readable = samples.iter().filter(|sample| !sample.results.is_empty()).count();
    assert!(4 * counts["read whole"] > readable, "a host that refuses everything would pass: {counts:?}");
    assert!(4 * counts.get("refused").unwrap_or(&0) < readable, "too many needless refusals: {counts:?}");
}

#[tokio::test(start_paused = true)]
async fn new_build_reads_the_old_one_rightly_or_not_at_all() {
    check::<Old, New>().await;
}

#[tokio::test(start_paused = true)]
async fn old_build_reads_the_new_one_rightly_or_not_at_all() {
    check::<New, Old>().await;
}
