//! The inspection service, which each node serves.

pub(crate) mod issues;
pub(crate) mod page;
pub(crate) mod types;
pub(crate) mod untyped;

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use self::issues::IssueInfo;
use self::page::{Page, PageRequest, Selection};
use self::types::{Activity, ElectionInfo, GroupInfo, LimitUsage, MailboxInfo, NameInfo, NodeInfo, SessionInfo};
use self::untyped::Signature;
use crate::api::membership::health::health;
use crate::api::message::coder::Coder;
use crate::api::message::envelope::{Envelope, bare_envelope};
use crate::api::message::types::Message;
use crate::api::node::handle::{Node, WeakNode};
use crate::api::rpc::client::forward;
use crate::api::rpc::{Call, Method};
use crate::api::stats::{self, NodeStats};
use crate::error::CallError;
use crate::event_log::RecentEvent;
use crate::id::{MailboxId, NodeId, NodeName};
use crate::names::Label;
use crate::proto::membership::Member;
use crate::session::Session;
use crate::session::calls::EncodedValue;
use crate::session::handlers::Class;
use crate::shared::Shared;
use crate::shared::method_stats::MethodStats;
use crate::util::sync::lock;
use crate::util::text::explain;
use crate::util::trees::IntoTree;
use crate::views::names::NameEntry;
use crate::wire::directory::Text;

/// Inspection of a node: its state, and its view of the cluster. Each node serves it, unless
/// [`Config::inspection`](crate::Config::inspection) is false.
///
/// The methods read local memory, except [`ping`](Self::ping) and [`forward`](Self::forward). Lists are divided into
/// [pages](Page). Each node has its own view: during a partition, the answers of two nodes differ.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::inspect::{InspectionClient, PageRequest};
/// use distribute::{Cookie, Name, Node};
///
/// const ORDERS: Name<u64> = Name::new("orders");
///
/// let cookie = Cookie::generate();
/// let shop = Node::member("shop@127.0.0.1:0", cookie.clone()).start().await?;
/// let orders = shop.mailbox();
/// shop.registry().register(ORDERS, &orders).await?;
///
/// let desk = Node::member("desk@127.0.0.1:0", cookie).start().await?;
/// let inspection = InspectionClient::new(&desk, shop.name());
/// let mut request = PageRequest::default();
/// loop {
///     let page = inspection.names(request.clone()).await?;
///     for name in page.items {
///         assert_eq!((&*name.name, name.owner), ("orders", orders.id()));
///     }
///     let Some(next) = page.next else { break };
///     request.after = Some(next);
/// }
/// # desk.shutdown().await;
/// # shop.shutdown().await;
/// # Ok(()) }
/// ```
///
/// # Versions
/// Nodes with different versions of this library understand each other. A newer node may send more fields, which an
/// older one ignores. A call of a method that a node does not have fails with
/// [`CallError::NoSuchMethod`], also if its inspection is off.
///
/// # Visible data
/// Every holder of the cookie can use this service. It shows the names, types and metadata that all members receive
/// anyway. It also shows the types and queue lengths of mailboxes, the addresses of peers, the types of methods, the
/// keys of entities, and errors.
///
/// It never shows secrets or the bodies of messages in mailboxes. Other data is visible only if you enable it: the
/// state of entities with `show_state`, the keys and values of a feed with `show_values`, the dead letters of a
/// queue with `manage_dead_letters`, and their content with `show_dead_letters`.
///
/// A member [forwards](Self::forward) queries to other members on request, because a tool cannot dial outbound-only
/// nodes. An allow list therefore excludes a tool only if all members have that list.
#[distribute_macros::service(name = "distribute.inspection", crate = crate)]
pub trait Inspection {
    /// Returns the version, the clock, the health and the limits of the node.
    async fn node(&self) -> NodeInfo;

    /// Returns the counters and gauges of the node, by the names that [`NodeStats`] lists.
    async fn metrics(&self) -> BTreeMap<String, f64>;

    /// Returns a summary of the metrics, for tools that ask many nodes often.
    async fn activity(&self) -> Activity;

    /// Returns the members that the node knows, ordered by name, as
    /// [`Membership::members`](crate::membership::Membership::members) does.
    async fn members(&self, request: PageRequest) -> Page<Member>;

    /// Returns the sessions of the node, ordered by the name of the peer.
    async fn sessions(&self, request: PageRequest) -> Page<SessionInfo>;

    /// Returns the names of mailboxes in a scope, in ascending order.
    async fn names(&self, request: PageRequest) -> Page<NameInfo>;

    /// Returns the groups in a scope, ordered by name, with an item for each node that has members.
    async fn groups(&self, request: PageRequest) -> Page<GroupInfo>;

    /// Returns the open mailboxes of the node, including the mailboxes of actors, oldest first.
    async fn mailboxes(&self, request: PageRequest) -> Page<MailboxInfo>;

    /// Returns the elections that are open on the node, ordered by name.
    async fn elections(&self, request: PageRequest) -> Page<ElectionInfo>;

    /// Returns the latest events, oldest first. The node remembers 512 events.
    ///
    /// [`Page::next`] is always set: request the page after it to receive later events.
    async fn events(&self, request: PageRequest) -> Page<RecentEvent>;

    /// Lets the node ping a member, and returns the round-trip time or the error. The node connects first if there is
    /// no connection. Names of other nodes are rejected.
    async fn ping(&self, member: String) -> Result<Duration, String>;

    /// Lets the node call a method of this service on a member, and returns the response or the text of the error. This
    /// is how a hidden node inspects an outbound-only member, which it cannot dial.
    ///
    /// `method` is the name of a method such as [`InspectionClient::SESSIONS`], or of the statistics of guests, entities,
    /// feeds, queues or voters. `forward` itself, all other methods, and nodes that are no members are rejected.
    async fn forward(&self, member: NodeName, method: String, request: Envelope) -> Result<Envelope, String>;
}

// Not in the trait, because programs may implement it.
impl InspectionClient {
    const SIGNATURES: Method<PageRequest, Page<Signature>> = Signature::LIST;

    /// The method `distribute.inspection.methods`. A node serves it beside [`Inspection`].
    pub const METHODS: Method<PageRequest, Page<MethodStats>> = Method::new("distribute.inspection.methods");

    /// The method `distribute.inspection.scopes`. A node serves it beside [`Inspection`].
    pub const SCOPES: Method<(), Vec<String>> = Method::new("distribute.inspection.scopes");

    /// Returns the methods that the node serves, ordered by name, without inspection and management.
    pub fn methods(&self, request: PageRequest) -> Call<PageRequest, Page<MethodStats>> {
        self.0.call_with(Self::METHODS.coders(), Self::METHODS, request)
    }

    /// Returns the scopes of the node in ascending order, for [`PageRequest::scope`]. The first one is the default
    /// scope, whose name is empty.
    pub fn scopes(&self) -> Call<(), Vec<String>> {
        self.0.call_with(Self::SCOPES.coders(), Self::SCOPES, ())
    }
}

/// Returns the reason why a platform should not count the node as working.
pub const READINESS: Method<(), Option<String>> = Method::new("distribute.inspection.readiness");

/// Serves the inspection of a member, on the member itself or on its gate.
pub(crate) async fn serve(member: &Node, node: &Node) {
    let is_on_gate = node.config().role.is_restricted();
    let inspector = Arc::new(Inspector {
        node: member.downgrade(),
        shared: Arc::downgrade(member.shared()),
        member_of_gate: is_on_gate.then(|| member.shared().clone()),
        calls: member.extension(OwnCalls::default),
    });
    // Fails only if the methods are already served, and a new node serves none.
    let _ = node.serve(InspectionServer::from_arc(inspector.clone())).await;
    let other = inspector.clone();
    let _ = node.handle(Signature::LIST, move |request| ready(other.signatures(&request)));
    let other = inspector.clone();
    let asked = inspector.clone();
    let _ = node.handle(READINESS, move |()| ready(asked.obstacle().map(str::to_owned)));
    let _ = node.handle(InspectionClient::METHODS, move |request| ready(inspector.methods(&request)));
    let _ = node.handle(InspectionClient::SCOPES, move |()| ready(other.begin_call().names.scopes()));
}

/// Has weak references, because the node keeps its handlers.
struct Inspector {
    node: WeakNode,
    shared: Weak<Shared>,
    /// Keeps the state of the member while the handlers of another node read it.
    member_of_gate: Option<Arc<Shared>>,
    calls: Arc<OwnCalls>,
}

/// Calls that a member has handled and made for its inspection. [`Activity`] excludes them.
#[derive(Default)]
struct OwnCalls {
    handled: AtomicU64,
    forwarded: AtomicU64,
    /// Forwarded calls that have failed.
    failed: AtomicU64,
}

impl Inspector {
    /// Counts a call, and returns the state of the node. Each method calls this once.
    fn begin_call(&self) -> Arc<Shared> {
        self.calls.handled.fetch_add(self.member_of_gate.is_none().into(), Ordering::Relaxed);
        self.shared.upgrade().expect("a running handler keeps the state of its node")
    }

    fn obstacle(&self) -> Option<&'static str> {
        let shared = self.begin_call();
        let Some(node) = self.node.upgrade() else { return Some("is stopping") };
        if !node.is_ready() {
            Some("waits for its cluster")
        } else if !shared.has_program_started.load(Ordering::Relaxed) {
            Some("is starting: its program awaits neither `Node::stopped` nor `Node::run_until_signal` yet")
        } else if !node.is_serving() {
            Some("is stopping, or its replicated store does not work")
        } else {
            None
        }
    }

    async fn count_forwarded<R>(&self, call: impl IntoFuture<Output = Result<R, CallError>>) -> Result<R, String> {
        self.calls.forwarded.fetch_add(1, Ordering::Relaxed);
        let response = call.await;
        self.calls.failed.fetch_add(response.is_err().into(), Ordering::Relaxed);
        response.map_err(describe)
    }

    fn signatures(&self, request: &PageRequest) -> Page<Signature> {
        let mut signatures = Selection::new(request, request.after.clone());
        for (name, kind, types) in self.begin_call().methods.signatures() {
            if name.starts_with(&request.prefix) && !name.starts_with("distribute.") {
                signatures.add(&name, || Signature::new(name.clone(), kind, types));
            }
        }
        signatures.into_page(String::clone)
    }

    fn methods(&self, request: &PageRequest) -> Page<MethodStats> {
        let mut methods = Selection::new(request, request.after.clone());
        for method in self.begin_call().methods.stats() {
            let name = method.name.clone();
            let is_own = ["distribute.inspection.", "distribute.management."].iter().any(|own| name.starts_with(own));
            if !is_own && name.starts_with(&request.prefix) {
                methods.add(&name, || method);
            }
        }
        methods.into_page(String::clone)
    }
}

impl Inspection for Inspector {
    async fn node(&self) -> NodeInfo {
        let shared = self.begin_call();
        let stats = stats::node_stats(&shared);
        let health = health(&shared);
        NodeInfo {
            id: shared.id(),
            cluster: shared.cluster.as_str().to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            time: SystemTime::now(),
            uptime: stats.uptime,
            ready: shared.names.is_ready(),
            issues: health.issues().iter().map(ToString::to_string).collect(),
            limits: limits(&shared, &stats),
            issue_details: health.issues().iter().map(IssueInfo::of).collect(),
        }
    }

    async fn metrics(&self) -> BTreeMap<String, f64> {
        let stats = stats::node_stats(&self.begin_call());
        stats.metrics().map(|(name, value)| (name.to_owned(), value)).into_tree()
    }

    async fn activity(&self) -> Activity {
        let NodeStats { traffic, calls, events, unread_messages, peers, .. } = stats::node_stats(&self.begin_call());
        let failed_calls = (calls.failed + calls.timed_out).saturating_sub(self.calls.failed.load(Ordering::Relaxed))
            + calls.overloaded;
        let dropped_messages = events.undecodable_messages + traffic.undeliverable;
        Activity {
            messages_sent: traffic.sent.messages + traffic.sent.broadcasts,
            messages_received: traffic.received.messages + traffic.received.broadcasts,
            calls_made: calls.made.saturating_sub(self.calls.forwarded.load(Ordering::Relaxed)),
            calls_handled: calls.handled.saturating_sub(self.calls.handled.load(Ordering::Relaxed)),
            errors: failed_calls
                + dropped_messages
                + events.handler_panics
                + events.actor_panics
                + events.sessions_lost,
            unread_messages,
            blocked: peers.iter().map(|peer| peer.queues.blocked).sum(),
        }
    }

    async fn members(&self, request: PageRequest) -> Page<Member> {
        let mut members = Selection::new(&request, request.after.clone());
        for member in self.begin_call().members.snapshot() {
            let name = member.id.name().clone();
            if name.as_str().starts_with(&request.prefix) {
                members.add(name.as_str(), || member);
            }
        }
        members.into_page(String::clone)
    }

    async fn sessions(&self, request: PageRequest) -> Page<SessionInfo> {
        let shared = self.begin_call();
        let mut sessions = Selection::new(&request, request.after.clone());
        for session in shared.sessions() {
            let name = session.peer.name().clone();
            if name.as_str().starts_with(&request.prefix) {
                sessions.add(name.as_str(), || session);
            }
        }
        let sessions = sessions.into_page(String::clone);
        let info = |session: Arc<Session>| stats::peer_stats(&shared, &session, session.traffic()).into();
        Page { items: sessions.items.into_iter().map(info).collect(), next: sessions.next }
    }

    async fn names(&self, request: PageRequest) -> Page<NameInfo> {
        let shared = self.begin_call();
        let mut names = Selection::new(&request, request.after.clone());
        let mut after = request.after.as_deref().map(Text::from);
        while let Some(table) = shared.names.table(&request.scope) {
            let (entries, next) = table.page(&request.prefix, after.as_deref(), request.limit() + 1);
            for entry in entries {
                if request.owner.as_ref().is_none_or(|node| node == entry.owner.node().name()) {
                    let NameEntry { name, owner, tag, metadata } = entry;
                    names.add(&*name, || NameInfo { name: name.to_string(), owner, tag: tag.to_string(), metadata });
                }
            }
            after = next;
            if after.is_none() || names.has_more() {
                break;
            }
            // A cluster can have a million names, so other tasks run in between.
            tokio::task::yield_now().await;
        }
        names.into_page(String::clone)
    }

    async fn groups(&self, request: PageRequest) -> Page<GroupInfo> {
        let shared = self.begin_call();
        let after = request.after.as_deref().and_then(group_position);
        let first = after.as_ref().map_or("", |(name, _)| name).max(&request.prefix).to_owned();
        let mut groups = Selection::new(&request, after);
        // Each group has an item, but the items of the first group may be on the previous page.
        for name in shared.groups.names_from(&request.scope, &first, request.limit() + 2) {
            let group = shared.groups.view(&request.scope, &name).filter(|_| name.starts_with(&request.prefix));
            for (node, members) in group.iter().flat_map(|group| &group.nodes) {
                groups.add(&(name.clone(), node.clone()), || GroupInfo {
                    name: name.to_string(),
                    node: node.clone(),
                    members: members.len() as u64,
                });
            }
        }
        groups.into_page(|(name, node)| format!("{name}\0{}\0{}", node.born(), node.name()))
    }

    async fn mailboxes(&self, request: PageRequest) -> Page<MailboxInfo> {
        let shared = self.begin_call();
        let mut mailboxes = Selection::new(&request, number(&request));
        shared.mailboxes.visit(number(&request), request.limit() + 1, |serial, mailbox, actor| {
            mailboxes.add(&serial, || MailboxInfo {
                id: MailboxId::new(shared.id(), serial),
                tag: mailbox.tag(),
                unread: mailbox.counts().0,
                actor: actor.map(str::to_owned),
            });
        });
        mailboxes.into_page(u64::to_string)
    }

    async fn elections(&self, request: PageRequest) -> Page<ElectionInfo> {
        let mut elections = Selection::new(&request, request.after.clone());
        for election in self.begin_call().leaders.elections() {
            if election.name.starts_with(&request.prefix) {
                elections.add(&*election.name, || {
                    let leader = election.leader();
                    ElectionInfo {
                        name: election.name.to_string(),
                        voters: election.voters.names().to_vec(),
                        voter: election.is_voter,
                        token: leader.as_ref().map(|leader| leader.token),
                        leader: leader.map(|leader| leader.node),
                    }
                });
            }
        }
        elections.into_page(String::clone)
    }

    async fn events(&self, request: PageRequest) -> Page<RecentEvent> {
        let shared = self.begin_call();
        // The position contains the generation, because a restarted node counts from 1 again.
        let generation = shared.id().born();
        let position = request.after.as_deref().and_then(|after| after.split_once('.'));
        let position = position.filter(|(of, _)| of.parse() == Ok(generation));
        let after = position.and_then(|(_, number)| number.parse().ok()).unwrap_or_default();
        let items = shared.event_log.recent(after, request.limit());
        let last = items.last().map_or(after, |event| event.number);
        Page { items, next: Some(format!("{generation}.{last}")) }
    }

    async fn ping(&self, member: String) -> Result<Duration, String> {
        let shared = self.begin_call();
        let member = NodeName::parse(&member).map_err(|error| error.to_string())?;
        check_member(&shared, &member)?;
        shared.ping(&member, shared.config.connect_timeout).await.map_err(|error| error.to_string())
    }

    async fn forward(&self, member: NodeName, method: String, request: Envelope) -> Result<Envelope, String> {
        check_member(&self.begin_call(), &member)?;
        let node = self.node.upgrade().ok_or("node is shutting down")?;
        macro_rules! forward {
            ($($name:ident),*) => {$(
                if method == InspectionClient::$name.name() {
                    let request = request.decode().map_err(|error| error.to_string())?;
                    let call = node.call(&member, InspectionClient::$name, request).timeout(FORWARD_TIMEOUT);
                    return bare_envelope(&self.count_forwarded(call).await?).map_err(|error| error.to_string());
                }
            )*};
        }
        forward!(NODE, METRICS, ACTIVITY, MEMBERS, SESSIONS, NAMES, GROUPS, MAILBOXES, ELECTIONS, EVENTS, PING);
        forward!(METHODS, SCOPES, SIGNATURES);
        let request = request_for_statistics(&method, &request)?;
        let method = Label::parse(method).map_err(|error| error.to_string())?;
        self.count_forwarded(forward::call(node.shared(), &member, method, request, FORWARD_TIMEOUT)).await
    }
}

/// Encodes the request of a method that returns statistics and no values. This node may lack the type of its response.
fn request_for_statistics(method: &str, request: &Envelope) -> Result<EncodedValue, String> {
    fn convert<Q: Message>(request: &Envelope) -> Result<EncodedValue, String> {
        request.decode::<Q>().and_then(|request| Coder::of().encode(request)).map_err(|error| error.to_string())
    }
    match method {
        "distribute.inspection.gates" | "distribute.queues.stats" | "distribute.store.status" => convert::<()>(request),
        "distribute.inspection.guests" => convert::<PageRequest>(request),
        "distribute.feeds.stats" => convert::<String>(request),
        _ if method.starts_with("distribute.entities/") && method.ends_with("/stats") => convert::<()>(request),
        _ => Err("method cannot be forwarded".to_owned()),
    }
}

/// Time limit for a forwarded call. The deadline of the original call also applies.
pub(super) const FORWARD_TIMEOUT: Duration = Duration::from_secs(60);

/// Rejects nodes that are no members, so that a caller cannot make this node dial arbitrary addresses.
pub(super) fn check_member(shared: &Shared, name: &NodeName) -> Result<(), String> {
    shared.members.member(name).map(drop).ok_or_else(|| "not a member in the view of this node".to_owned())
}

/// Returns the text of a failed call with its causes.
pub(super) fn describe(error: CallError) -> String {
    explain(&error)
}

/// Parses a position that is a number.
fn number(request: &PageRequest) -> Option<u64> {
    request.after.as_deref().and_then(|after| after.parse().ok())
}

/// Parses a position in the list of groups.
fn group_position(after: &str) -> Option<(Text, NodeId)> {
    let mut parts = after.splitn(3, '\0');
    let group = parts.next()?;
    let generation = parts.next()?;
    let node = parts.next()?;
    Some((group.into(), NodeId::new(NodeName::parse(node).ok()?, generation.parse().ok()?)))
}

/// Returns the limits of a node that are counted, with their usage.
fn limits(shared: &Shared, stats: &NodeStats) -> Vec<LimitUsage> {
    let config = &shared.config;
    let limit = |setting: &str, used: usize, max: usize, exceeded: u64| LimitUsage {
        setting: setting.to_owned(),
        used: used as u64,
        max: max as u64,
        exceeded,
    };
    let admission = &stats.admission;
    let names = shared.names.table("").map_or(0, |table| table.len());
    let (handlers, bytes) = shared.methods.load.load_of(Class::Unary);
    let (streams, bytes_of_streams) = shared.methods.load.load_of(Class::Streaming);
    let (library_streams, _) = shared.methods.load.load_of(Class::LibraryStreaming);
    vec![
        limit("max_sessions", stats.peers.len(), config.max_sessions, 0),
        limit("max_handlers", handlers, config.max_handlers, stats.calls.overloaded),
        limit("rpc.max_request_bytes", bytes.max(bytes_of_streams), config.rpc.max_request_bytes, 0),
        limit("rpc.max_streams", streams, shared.limits.calls.streams, 0),
        limit("admission.max_handshakes", 0, config.admission.max_handshakes, admission.rejected + admission.ignored),
        limit(
            "membership.max_members",
            shared.members.snapshot().len(),
            config.membership.max_members,
            stats.membership.members_dropped,
        ),
        limit(
            "membership.max_publications",
            0,
            config.membership.max_publications,
            stats.membership.publications_dropped,
        ),
        limit("registry.max_entries", names, config.registry.max_entries, stats.registry.entries_dropped),
        limit("election.max_elections", lock(&shared.leaders.elections).len(), config.election.max_elections, 0),
        limit("rpc.max_streams (library)", library_streams, shared.limits.calls.library_streams, 0),
    ]
}
