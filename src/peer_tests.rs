//! Tests of a node under attack: a misbehaving peer connects to a real node, with QUIC in memory and a paused clock.
//!
//! In each test, the honest nodes A and B exchange messages and calls all the time. The attacker sends raw frames. It
//! may lose its own session, but must never reach a mailbox or handler, or disturb A and B.

mod authority;
mod calls;
#[allow(dead_code, reason = "each test uses a part")]
#[allow(unreachable_pub, reason = "a module of the test kit")]
#[path = "../tests/kit/log.rs"]
mod captured;
mod clocks;
mod closing;
mod credit;
mod dials;
mod directory;
mod elections;
mod fake;
mod flood;
mod generations;
mod grants;
mod groups;
#[cfg(feature = "guests")]
mod guests;
mod hello;
mod hosts;
mod log;
mod membership;
mod memory;
mod monitors;
mod newer;
mod numbers;
mod ports;
mod relay;
mod restarts;
#[cfg(target_os = "linux")]
mod secrets;
mod streams;
mod trust;
mod unauthenticated;

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use self::fake::Fake;
use crate::api::message::mailbox::Mailbox;
use crate::api::node::handle::Node;
use crate::api::rpc::{CallContext, Method};
use crate::config::Config;
use crate::connection::ConnectionDriver;
use crate::error::{ConnectError, DisconnectReason, TryRecvError};
use crate::id::{NodeId, NodeName};
use crate::identity::Cookie;
use crate::session::Session;
use crate::shared::ResourceCount;
use crate::sim::Network;
use crate::util::sync::lock;
use crate::views::sessions::{SessionChange, SessionEvent};
use crate::views::subscription::{Event, Subscription};

const DOUBLE: Method<u64, u64> = Method::new("double");
/// Never responds.
const NEVER: Method<u64, u64> = Method::new("never");

/// Returns the connection on which a session sends.
fn driver(session: &Session) -> Arc<ConnectionDriver> {
    let connection: Arc<dyn Any + Send + Sync> = session.connection().unwrap();
    connection.downcast().unwrap()
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Disables probes and sync between members, because the attacker does not respond to them.
fn without_probes(config: Config) -> Config {
    let day = secs(24 * 60 * 60);
    let mut config = config;
    (config.membership.probe_interval, config.membership.sync_interval) = (day, day);
    config.membership.dead_retention = 200 * day;
    config
}

/// The end of a session, as an event.
pub(crate) fn down(node: &NodeId, reason: DisconnectReason) -> SessionChange {
    SessionChange::Down { node: node.clone(), reason }
}

/// Session changes of a node. Sessions that exist at the start are reported as `Up`.
#[derive(Debug)]
pub(crate) struct Sessions {
    events: Subscription<SessionEvent>,
    up: VecDeque<NodeId>,
}

impl Sessions {
    pub(crate) fn of(node: &Node) -> Self {
        Self { events: node.subscribe(), up: VecDeque::new() }
    }

    pub(crate) async fn next(&mut self) -> Option<SessionChange> {
        loop {
            if let Some(node) = self.up.pop_front() {
                return Some(SessionChange::Up(node));
            }
            match self.events.next().await? {
                Event::Snapshot(nodes) => self.up.extend(nodes),
                Event::Change(change) => return Some(change),
                Event::Lagged => {}
            }
        }
    }
}

/// The honest nodes, and the attacker's targets.
struct World {
    network: Network,
    cookie: Cookie,
    a: Node,
    b: Node,
    events: Sessions,
    /// A mailbox of A whose address only the attacker has.
    victim: Mailbox<u64>,
    /// Number of handlers of A that ran for nodes other than B.
    attacker_calls: Arc<AtomicUsize>,
    traffic: JoinHandle<()>,
    /// Number of completed rounds of messages and calls between A and B.
    rounds: Arc<AtomicUsize>,
    /// Resources of A before the attack.
    initial_resources: ResourceCount,
}

impl World {
    async fn new() -> Self {
        Self::with(Config::default()).await
    }

    async fn with(config: Config) -> Self {
        let network = Network::new(7);
        let cookie = Cookie::generate();
        let a = node(&network, &cookie, "a@10.0.0.1:4370", config).await;
        let b = node(&network, &cookie, "b@10.0.0.2:4370", Config::default()).await;
        let attacker_calls = Arc::new(AtomicUsize::new(0));
        let (counter, honest) = (attacker_calls.clone(), b.id());
        let _ = a.handle(DOUBLE, move |n| {
            let call = CallContext::current().unwrap();
            counter.fetch_add(usize::from(*call.caller() != honest), Ordering::Relaxed);
            async move { n.wrapping_mul(2) }
        });
        let (counter, honest) = (attacker_calls.clone(), b.id());
        let _ = a.handle(NEVER, move |_| {
            let call = CallContext::current().unwrap();
            counter.fetch_add(usize::from(*call.caller() != honest), Ordering::Relaxed);
            std::future::pending()
        });
        b.connect(a.name()).await.unwrap();
        let rounds = Arc::new(AtomicUsize::new(0));
        let traffic = tokio::spawn(exchange_traffic(a.clone(), b.clone(), rounds.clone()));
        let victim = a.mailbox();
        let mut world = Self {
            events: Sessions::of(&a),
            network,
            cookie,
            a,
            b,
            victim,
            attacker_calls,
            traffic,
            rounds,
            initial_resources: ResourceCount::default(),
        };
        assert_eq!(world.next_event().await, SessionChange::Up(world.b.id()));
        world.wait_for_traffic().await;
        world.initial_resources = lock(&world.a.shared().resources).to_owned();
        world
    }

    /// Creates an attacker that has the cookie.
    fn member(&self, name: &str) -> Fake {
        Fake::new(&self.network, &self.cookie, "default", name)
    }

    async fn connect(&self, name: &NodeName) -> Result<NodeId, ConnectError> {
        self.a.connect(name).await
    }

    async fn next_event(&mut self) -> SessionChange {
        timeout(secs(120), self.events.next()).await.expect("an event").unwrap()
    }

    /// Checks that the next two events are the start and the end of the attacker's session.
    async fn expect_up_then_down(&mut self, attacker: &NodeId, reason: DisconnectReason, case: &str) {
        assert_eq!(self.next_event().await, SessionChange::Up(attacker.clone()), "{case}");
        assert_eq!(self.next_event().await, SessionChange::Down { node: attacker.clone(), reason }, "{case}");
    }

    /// Waits until A and B have exchanged more messages.
    async fn wait_for_traffic(&self) {
        let target = self.rounds.load(Ordering::Relaxed) + 3;
        let progress = async {
            while self.rounds.load(Ordering::Relaxed) < target {
                assert!(!self.traffic.is_finished(), "a message or call between A and B failed");
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(secs(5), progress).await.expect("the traffic between A and B stalled");
    }

    /// Checks after the attack that nothing was delivered and that no state remains.
    async fn assert_unharmed(&mut self) {
        self.wait_for_traffic().await;
        assert_eq!(self.a.sessions(), [self.b.id()]);
        assert_eq!(self.b.sessions(), [self.a.id()]);
        assert_eq!(self.victim.try_recv(), Err(TryRecvError::Empty));
        assert_eq!(self.victim.undecodable(), 0);
        assert_eq!(self.attacker_calls.load(Ordering::Relaxed), 0, "a handler ran for the attacker");
        self.assert_no_event().await;
        self.assert_no_leak().await;
    }

    async fn assert_no_event(&mut self) {
        let event = timeout(Duration::from_millis(1), self.events.next()).await;
        assert!(event.is_err(), "{event:?}");
    }

    async fn assert_no_leak(&self) {
        let mut current = ResourceCount::default();
        for _ in 0..100 {
            current = ResourceCount { handshakes_most: self.initial_resources.handshakes_most, ..self.resources() };
            if current == self.initial_resources {
                return;
            }
            sleep(Duration::from_millis(100)).await;
        }
        panic!("resources leaked: {current:?}, expected {:?}", self.initial_resources);
    }

    fn resources(&self) -> ResourceCount {
        *lock(&self.a.shared().resources)
    }

    /// Connects an honest node to A and shuts it down.
    async fn assert_accepts_node(&mut self, name: &str) {
        let c = node(&self.network, &self.cookie, name, Config::default()).await;
        assert_eq!(c.connect(self.a.name()).await, Ok(self.a.id()));
        assert_eq!(self.next_event().await, SessionChange::Up(c.id()));
        c.shutdown().await;
        assert_eq!(self.next_event().await, down(&c.id(), DisconnectReason::Left));
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.traffic.abort();
    }
}

async fn node(network: &Network, cookie: &Cookie, name: &str, config: Config) -> Node {
    let name = NodeName::parse(name).unwrap();
    let crate::id::HostName::Ip(ip) = name.host_name() else { panic!("{name} has no address") };
    Node::member(name.as_str(), cookie.clone())
        .network(&network.host(ip))
        .config(without_probes(config))
        .start()
        .await
        .unwrap()
}

/// Panics if the future does not complete in time.
async fn within<T>(time: Duration, future: impl Future<Output = T>) -> T {
    timeout(time, future).await.expect("timed out")
}

/// Exchanges messages and calls in both directions. Panics if one fails, is late or arrives out of order.
async fn exchange_traffic(a: Node, b: Node, rounds: Arc<AtomicUsize>) {
    let _ = b.handle(DOUBLE, |n| async move { n.wrapping_mul(2) });
    let (mut mailbox_a, mut mailbox_b) = (a.mailbox::<u64>(), b.mailbox::<u64>());
    let (to_a, to_b) = (mailbox_a.address().bind(&b), mailbox_b.address().bind(&a));
    let limit = secs(1);
    for n in 0.. {
        to_a.send(n).await.unwrap();
        to_b.send(n).await.unwrap();
        assert_eq!(within(limit, mailbox_a.recv()).await, Some(n));
        assert_eq!(within(limit, mailbox_b.recv()).await, Some(n));
        assert_eq!(a.call(b.name(), DOUBLE, n).timeout(limit).await, Ok(2 * n));
        assert_eq!(b.call(a.name(), DOUBLE, n).timeout(limit).await, Ok(2 * n));
        rounds.fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_millis(200)).await;
    }
}

/// Runs one test in a process of its own, because other tests of this process use memory too.
fn run_alone(test: &str, configure: impl FnOnce(&mut std::process::Command) -> &mut std::process::Command) {
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    let output = configure(command.args(["--exact", test, "--include-ignored", "--nocapture"])).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("test result: ok. 1 passed"), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
}
