//! A stopped node holds no store, handler or state of the user, and no file or port.

use std::net::UdpSocket;
use std::path::Path;
use std::sync::Arc;

use distribute::actor::{Strategy, from_fn};
use distribute::guest::Revocations;
use distribute::registry::{Conflict, ConflictPolicy, ConflictResolver, Resolution};
use distribute::rpc::StreamSender;
use distribute::{ActorContext, Cookie, Method, Node};
use distribute_entities::store::Store;
use distribute_entities::{Entities, LocalOutbox, MemoryStore, Queue, Queues, RemoteStore, SqliteStore};
use distribute_feeds::Feed;
use kit::{World, secs, until, within};

use crate::cluster::KIND;
use crate::log::{Log, Probe};

const JOBS: Queue<u64> = Queue::new("jobs");
const STREAM: Method<(), ()> = Method::new("stream");
const METHOD: Method<(), ()> = Method::new("method");

/// A value of the user.
#[derive(Clone)]
struct Token(Arc<str>);

impl Token {
    fn touch(&self) {}
}

impl ConflictResolver for Token {
    async fn resolve(&self, _: Conflict) -> Resolution {
        Resolution::KeepOlder
    }
}

#[derive(Default)]
struct Tokens(Vec<Token>);

impl Tokens {
    fn add(&mut self, name: &'static str) -> Token {
        let token = Token(name.into());
        self.0.push(token.clone());
        token
    }

    fn store(&mut self, name: &'static str) -> MemoryStore {
        let store = MemoryStore::new();
        let token = self.add(name);
        store.set_faults(move |_| {
            token.touch();
            None
        });
        store
    }

    fn keys(&mut self, name: &'static str) -> impl Fn(&distribute::guest::GuestName) -> [String; 1] + use<> {
        let token = self.add(name);
        move |_| [token.0.to_string()]
    }

    fn held(&self) -> Vec<&str> {
        self.0.iter().filter(|token| Arc::strong_count(&token.0) > 1).map(|token| &*token.0).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn each_feature_drops_the_values_of_the_user() {
    for is_graceful in [true, false] {
        let mut tokens = Tokens::default();
        let token = tokens.add("undecodable");
        let builder = World::new(1).builder("a", 1).on_undecodable(move |_| token.touch());
        let node = builder.conflict_policy(ConflictPolicy::custom(tokens.add("resolver"))).start().await.unwrap();

        let token = tokens.add("handler");
        node.handle_inline(METHOD, move |()| token.touch()).unwrap();
        let token = tokens.add("stream");
        let endless = move |(), items: StreamSender<()>| {
            let state = (token.clone(), items);
            async move {
                let _state = state;
                std::future::pending().await
            }
        };
        node.handle_stream(STREAM, endless).unwrap();
        let _stream = node.call_stream(node.name(), STREAM, ()).idle_timeout(None).await.unwrap();
        let token = tokens.add("hook");
        node.before_drain(async move |_| token.touch()).unwrap();
        let actor = |token| from_fn(token, async |_: &mut Token, (): (), _: &ActorContext<()>| {});
        let _actor = node.spawn(actor(tokens.add("actor"))).await.unwrap();
        let root = node.supervisor(Strategy::OneForOne);
        node.spawn(actor(tokens.add("child"))).under(&root).await.unwrap();

        let probe = Probe::default();
        let logs = Entities::<Log>::new(&node);
        logs.host(tokens.store("entities")).shared(tokens.add("shared")).shared(probe.clone()).await.unwrap();
        let mut watch = logs.get("k").numbers().watch();
        watch.next().await.unwrap().unwrap();
        let _served = RemoteStore::serve(&node, tokens.store("served")).await.unwrap();
        let queues = Queues::new(&node);
        queues.host(tokens.store("queues")).manage_dead_letters().await.unwrap();
        let token = tokens.add("worker");
        tokio::spawn(queues.consumer(JOBS, "a").run(async move |_| Err(token.0.to_string())));
        let outbox = LocalOutbox::open(&node, tokens.store("outbox")).await.unwrap();
        outbox.send(JOBS, "k", &1).await.unwrap();
        outbox.flush().await.unwrap();
        drop(outbox);

        let gate = node.gate("gate@10.0.0.1:4371", Cookie::generate()).start().await.unwrap();
        JOBS.allow_sending(&gate, tokens.keys("sending")).unwrap();
        Feed::<u8>::new("a").allow_publishing(&gate, tokens.keys("publishing")).unwrap();
        Feed::<u8>::new("a").allow_subscribing(&gate, tokens.keys("subscribing")).unwrap();

        if is_graceful {
            node.shutdown().await;
        } else {
            drop((node, gate));
            let _ = tokio::time::timeout(secs(10), until("all is dropped", || tokens.held().is_empty())).await;
        }
        assert_eq!(tokens.held(), [""; 0], "graceful: {is_graceful}");
        assert!(probe.seen().activations.open.is_empty());
        assert_eq!(logs.stats().unwrap().shards, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_gate_stops_although_handlers_have_weak_handles() {
    let mut site = kit::gates::Site::start(1, 1).await;
    let guest = site.guest(kit::gates::credential("pump@site")).await;
    let gate = site.gates.remove(0);
    for node in [gate.node(), gate.member()] {
        let weak = gate.downgrade();
        node.handle_inline(METHOD, move |()| weak.upgrade().unwrap().set_revocations(Revocations::default())).unwrap();
    }
    gate.member().call(gate.member().name(), METHOD, ()).await.unwrap();
    let weak = gate.downgrade();
    drop(gate);
    within(secs(2), until("the guest is disconnected", || !guest.is_ready())).await;
    assert!(weak.upgrade().is_none());
}

/// Returns the number of states or records in a copy of the main file.
async fn entries_in_copy(path: &Path, user: &str) -> usize {
    let copy = path.with_extension("copy");
    std::fs::copy(path, &copy).unwrap();
    let store = SqliteStore::open_existing(copy).await.unwrap();
    let kind = match user {
        "queues" => distribute_entities::queue::KIND,
        "outbox" => "distribute.outbox",
        _ => return store.load(KIND, &["k".into()]).await.unwrap().iter().flatten().count(),
    };
    crate::queues::records(&store, kind, "").await.len()
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_completes_the_main_file_and_closes_files_and_ports() {
    for user in ["entities", "served", "queues", "outbox"] {
        for has_clone in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("store.db");
            let store = SqliteStore::open(&path).await.unwrap();
            let _clone = has_clone.then(|| store.clone());
            let node = Node::member(kit::ports::reserve_name("a"), Cookie::generate()).start().await.unwrap();
            let gate = node.gate(kit::ports::reserve_name("gate"), Cookie::generate()).start().await.unwrap();
            let logs = Entities::<Log>::new(&node);
            match user {
                "entities" => logs.host(store).await.unwrap(),
                "served" => {
                    RemoteStore::serve(&node, store).await.unwrap();
                    logs.host(RemoteStore::new(&node, node.name())).await.unwrap();
                }
                "queues" => {
                    Queues::new(&node).host(store).await.unwrap();
                    Queues::new(&node).send(JOBS, "k", &1).await.unwrap();
                }
                _ => LocalOutbox::open(&node, store).await.unwrap().send(JOBS, "k", &1).await.unwrap(),
            }
            if logs.stats().is_some() {
                logs.get("k").append(1).timeout(secs(60)).await.unwrap();
            }
            node.shutdown().await;
            // SQLite removes the log when its last connection closes.
            assert_eq!(directory.path().join("store.db-wal").exists(), has_clone, "{user}");
            assert_ne!(entries_in_copy(&path, user).await, 0, "{user}, clone: {has_clone}");
            UdpSocket::bind(node.local_addr()).unwrap();
            UdpSocket::bind(gate.node().local_addr()).unwrap();
        }
    }
}

#[test]
fn end_of_the_runtime_closes_the_store() {
    let directory = tempfile::tempdir().unwrap();
    let _node = tokio::runtime::Runtime::new().unwrap().block_on(async {
        let node = Node::member("a@127.0.0.1:0", Cookie::generate()).start().await.unwrap();
        let store = SqliteStore::open(directory.path().join("store.db")).await.unwrap();
        Entities::<Log>::new(&node).host(store.clone()).await.unwrap();
        Queues::new(&node).host(store).await.unwrap();
        Queues::new(&node).send(JOBS, "k", &1).await.unwrap();
        node
    });
    assert!(!directory.path().join("store.db-wal").exists());
}
