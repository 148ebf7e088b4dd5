//! Tests of an accepted member that acts without authority: in scopes of other nodes, or in the name of another node.

use bytes::Bytes;

use super::fake::{Fake, Frames, Joined, call, message_frame, number_schema, schema_frame, service_frame};
use super::*;
use crate::api::monitor::MonitorTarget;
use crate::api::registry::Registry;
use crate::id::MailboxId;
use crate::names::{Group, Name};
use crate::proto::monitor::DownReason;
use crate::transport::connection::Sender;
use crate::wire::StreamKind;
use crate::wire::services::monitor::MailboxEnd;
use crate::wire::services::registry::{Claim, ClaimId, RegistryRequest, RegistryResponse};
use crate::wire::services::replication::{
    Binding, Entries, Entry, EntryKey, EntryState, GroupMembership as Membership, OwnLogSummary,
};
use crate::wire::services::{
    MAX_NUMBERED, MonitorFrame, RegistryFrame as Claims, ReplicationFrame, ServiceFrame, Text, numbered,
};

const DESK: Name<u64> = Name::new("desk");
const FAR: Name<u64> = Name::new("far");
const ROOM: Group<u64> = Group::new("room");

/// A and B belong to the scopes x and y; the peer belongs to x only.
struct Scoped {
    a: Node,
    b: Node,
    /// Mailboxes of A and B. Each has a name and a group membership in both scopes.
    desks: [Mailbox<u64>; 2],
    network: Network,
    cookie: Cookie,
}

/// The service stream between the peer and A.
struct Talk {
    fake: Fake,
    /// Keeps the connection open.
    _joined: Joined,
    said: u64,
    stream: Sender,
    heard: Frames,
}

impl Scoped {
    async fn new() -> Self {
        let (network, cookie) = (Network::new(184), Cookie::generate());
        let builder = |host: u8| {
            Node::builder(format!("n@10.0.0.{host}").as_str())
                .cookie(cookie.clone())
                .network(&network.host([10, 0, 0, host]))
                .config(without_probes(Config::default()))
                .scope("x")
                .scope("y")
        };
        let a = builder(1).start().await.unwrap();
        let b = builder(2).join(a.name()).start().await.unwrap();
        b.ready().await.unwrap();
        let desks = [a.mailbox(), b.mailbox()];
        for scope in ["x", "y"] {
            for ((node, desk), name) in [&a, &b].into_iter().zip(&desks).zip([DESK, FAR]) {
                let registry = node.registry().in_scope(scope).unwrap();
                registry.register(name, desk).metadata("as it was").everywhere().await.unwrap();
                node.groups().in_scope(scope).unwrap().join(ROOM, desk).unwrap();
            }
        }
        Self { a, b, desks, network, cookie }
    }

    fn registry(&self, scope: &str) -> Registry {
        self.a.registry().in_scope(scope).unwrap()
    }

    /// Connects a peer that has announced the default scope and x, and has received the scopes of A.
    async fn peer(&self, host: u8) -> Talk {
        let fake = Fake::new(&self.network, &self.cookie, "default", &format!("x@10.0.0.{host}:4370"));
        let joined = fake.join(&self.a).await;
        let stream = joined.open(&[StreamKind::Services.to_byte()]).await;
        let heard = loop {
            let mut heard = Frames::new(joined.connection.accept().await.unwrap(), MAX_NUMBERED);
            heard.read_kind().await.unwrap();
            if heard.kind() == Some(StreamKind::Services) {
                break heard;
            }
        };
        let mut talk = Talk { fake, _joined: joined, said: 0, stream, heard };
        let mine = |scope: &str| OwnLogSummary { scope: scope.into(), version: 0, digest: 0 };
        talk.say(ServiceFrame::Replication(ReplicationFrame::Status { scopes: vec![mine(""), mine("x")] })).await;
        talk
    }

    /// Checks that nothing has changed in this scope and that A and B still agree.
    async fn is_untouched(&self, scope: &str) {
        let expected = [(DESK, &self.desks[0]), (FAR, &self.desks[1])];
        // After one round of sync.
        sleep(secs(3)).await;
        for node in [&self.a, &self.b] {
            let registry = node.registry().in_scope(scope).unwrap();
            let entries = registry.entries().into_iter().map(|entry| (entry.name, entry.owner, entry.metadata));
            let expected = expected.clone().map(|(name, desk)| (name.name().into(), desk.id(), "as it was".into()));
            assert_eq!(entries.collect::<Vec<(Arc<str>, MailboxId, Bytes)>>(), expected, "{scope} at {node:?}");
            let members = node.groups().in_scope(scope).unwrap().entries(ROOM);
            let members: Vec<_> = members.into_iter().map(|member| (member.mailbox, member.count)).collect();
            assert_eq!(members, [(self.desks[0].id(), 1), (self.desks[1].id(), 1)], "{scope} at {node:?}");
        }
    }
}

impl Talk {
    async fn say(&mut self, service: ServiceFrame) {
        self.stream.write(&service_frame(self.said, &service)).await.unwrap();
        self.said += 1;
    }

    async fn next(&mut self) -> Option<ServiceFrame> {
        let frame = self.heard.next().await?;
        let (_, frame) = numbered(frame).unwrap().unwrap();
        ServiceFrame::decode(frame).unwrap()
    }

    /// Returns the response of A to a request about names.
    async fn ask(&mut self, request: RegistryRequest) -> RegistryResponse {
        let number = 1_000 + self.said;
        self.say(ServiceFrame::Registry(Claims::Request { number, clock: 1, request })).await;
        loop {
            let service = timeout(secs(30), self.next()).await.expect("an response").expect("an response");
            match service {
                ServiceFrame::Registry(Claims::Response { number: of, response, .. }) if of == number => {
                    return response;
                }
                _ => {}
            }
        }
    }

    /// Checks that the session was ended because of the violation.
    async fn ends(self, mut events: Sessions) {
        let end = down(&self.fake.id, DisconnectReason::Disconnected);
        let ended = async { while events.next().await.unwrap() != end {} };
        timeout(secs(60), ended).await.expect("its end is told");
    }

    /// Sends entries of the peer's own log, or of another node's.
    async fn write(&mut self, scope: &str, owner: Option<NodeId>, entries: Vec<Entry>) {
        let upto = entries.iter().map(|entry| entry.version).max().unwrap_or_default();
        let scope = scope.into();
        let frame =
            ReplicationFrame::Entries(Entries { scope, owner, since: 0, upto, is_reset: false, digest: None, entries });
        self.say(ServiceFrame::Replication(frame)).await;
    }

    /// The acknowledgement with which A confirms the entries of a log.
    async fn has(&mut self, owner: Option<NodeId>) -> u64 {
        loop {
            match timeout(secs(30), self.next()).await.expect("an response").expect("an response") {
                ServiceFrame::Replication(ReplicationFrame::Ack { owner: of, version, .. }) if of == owner => {
                    return version;
                }
                _ => {}
            }
        }
    }
}

fn bound(version: u64, name: &str, serial: u64) -> Entry {
    let binding = Binding { serial, claimed_at: 1, after: None, tag: "u64".into(), metadata: Bytes::new() };
    Entry { version, key: EntryKey::Name(name.into()), state: EntryState::Bound(Arc::new(binding)) }
}

fn joined(version: u64, serial: u64) -> Entry {
    let (group, tag) = ("room".into(), "u64".into());
    Entry { version, key: EntryKey::Member { group, serial }, state: EntryState::Joined(Membership { count: 1, tag }) }
}

/// A node outside a scope receives none of its names and cannot decide on them. The same requests succeed in a scope
/// that it belongs to.
#[tokio::test(start_paused = true)]
async fn peer_cannot_change_names_of_other_scopes() {
    let world = Scoped::new().await;
    let mut peer = world.peer(9).await;
    let (own, serial) = (peer.fake.id.clone(), world.desks[0].id().serial());
    let requests = |scope: &str, name: &str| {
        let (scope, name): (Text, Text) = (scope.into(), name.into());
        let at = || (scope.clone(), name.clone());
        let vote = |node: &NodeId| {
            let ((scope, name), claim_id) = (at(), ClaimId { node: node.clone(), number: 5 });
            RegistryRequest::Vote {
                scope,
                name,
                claim_id,
                serial: 7,
                claimed_at: 1,
                replacing: None,
                released: None,
                spent: None,
            }
        };
        let ((scope, name), contender) = (at(), MailboxId::new(own.clone(), 7));
        let contend = RegistryRequest::Challenge { scope, name, serial, contender, claimed_at: u64::MAX >> 4 };
        let ((scope, name), replacing) = (at(), Some(world.desks[0].id()));
        let replace = RegistryRequest::Claim(Claim { scope, name, number: 6, serial: 7, replacing, has_voted: false });
        let (scope, name) = at();
        let claim =
            RegistryRequest::Claim(Claim { scope, name, number: 5, serial: 7, replacing: None, has_voted: false });
        let (scope, name) = at();
        let confirm = RegistryRequest::Confirm { scope, name, serial };
        let (scope, name) = at();
        let update = RegistryRequest::Update { scope, name, serial, version: 1, metadata: "stolen".into() };
        let (scope, name) = at();
        let release = RegistryRequest::Release { scope, name, serial, successor: None };
        let ((scope, name), successor) = (at(), Some(MailboxId::new(own.clone(), 7)));
        let hand_over = RegistryRequest::Release { scope, name, serial, successor };
        let hold = RegistryRequest::PendingGrants { scope: at().0 };
        [claim, replace, vote(&own), vote(&world.b.id()), contend, confirm, update, release, hand_over, hold]
    };
    for name in ["desk", "free"] {
        for request in requests("y", name) {
            assert_eq!(peer.ask(request.clone()).await, RegistryResponse::NotInScope, "{request:?}");
        }
    }
    world.is_untouched("y").await;
    for request in requests("x", "free") {
        assert_ne!(peer.ask(request.clone()).await, RegistryResponse::NotInScope, "{request:?}");
    }
    world.is_untouched("x").await;
    // It may send the requests about owners in its own scope that every node may send.
    let (scope, name): (Text, Text) = ("x".into(), "desk".into());
    let release = RegistryRequest::Release { scope, name, serial, successor: None };
    assert!(matches!(peer.ask(release).await, RegistryResponse::Released { .. }));
    assert_eq!(world.registry("x").entry(DESK), None);
    world.is_untouched("y").await;
}

/// Entries for a scope that the peer does not belong to end its session, in its own log or in another node's.
#[tokio::test(start_paused = true)]
async fn log_entries_for_other_scope_end_session() {
    let world = Scoped::new().await;
    let serial = world.desks[0].id().serial();
    for (host, entry, of_b) in
        [(7, bound(1, "desk", 7), false), (8, joined(1, 7), false), (9, bound(1, "far", 7), true)]
    {
        let mut peer = world.peer(host).await;
        let events = Sessions::of(&world.a);
        let owner = of_b.then(|| world.b.id());
        peer.write("y", owner, vec![entry]).await;
        peer.ends(events).await;
        world.is_untouched("y").await;
    }
    assert!(world.a.shared().mailboxes.inbox(serial).is_some());
}

/// A log belongs to its owner. It cannot bind or join a mailbox of another node, even with the same serial. Unrequested
/// entries of another node's log are ignored, and so are entries of this node's own log.
#[tokio::test(start_paused = true)]
async fn peer_can_write_only_its_own_log() {
    let world = Scoped::new().await;
    let mut peer = world.peer(9).await;
    let (here, there) = (world.desks[0].id().serial(), world.desks[1].id().serial());
    for owner in [world.b.id(), world.a.id()] {
        let stolen = vec![bound(1_000, "stolen", there), joined(1_001, there + 1), bound(1_002, "desk", here + 1)];
        peer.write("x", Some(owner.clone()), stolen).await;
        assert!(peer.has(Some(owner)).await < 1_000, "it is not taken");
    }
    world.is_untouched("x").await;
    assert!(world.a.stats().registry.entries_contradicted > 0);
    peer.write("x", None, vec![bound(1, "mine", there), joined(2, here)]).await;
    while peer.has(None).await < 2 {}
    let mine = world.registry("x").entry(Name::<u64>::new("mine")).map(|entry| entry.owner);
    assert_eq!(mine, Some(MailboxId::new(peer.fake.id.clone(), there)));
    let members = world.a.groups().in_scope("x").unwrap().entries(ROOM);
    let of = |mailbox_id: &MailboxId| {
        members.iter().filter(|member| member.mailbox == *mailbox_id).map(|member| member.count).sum::<u32>()
    };
    assert_eq!(of(&MailboxId::new(peer.fake.id.clone(), here)), 1);
    assert_eq!([of(&world.desks[0].id()), of(&world.desks[1].id())], [1, 1]);
}

/// A challenge or a response in the name of another node ends the session and has no effect.
#[tokio::test(start_paused = true)]
async fn forged_challenge_or_response_ends_session() {
    let world = Scoped::new().await;
    let mut peer = world.peer(9).await;
    let (scope, name): (Text, Text) = ("x".into(), "desk".into());
    let (serial, contender) = (world.desks[0].id().serial(), world.desks[1].id());
    let contend = RegistryRequest::Challenge { scope, name, serial, contender, claimed_at: 0 };
    let events = Sessions::of(&world.a);
    peer.say(ServiceFrame::Registry(Claims::Request { number: 1, clock: 1, request: contend })).await;
    peer.ends(events).await;
    world.is_untouched("x").await;

    // B is asked to release a name and is frozen. The peer responds in its place, with every possible request number.
    let mut peer = world.peer(8).await;
    world.network.freeze(world.b.local_addr().ip());
    let (registry, far) = (world.registry("x"), world.desks[1].id());
    let asking = tokio::spawn(async move { registry.unregister(FAR, far).await });
    sleep(secs(1)).await;
    let events = Sessions::of(&world.a);
    for number in 0..100 {
        let response = RegistryResponse::Released { version: 1, claimed_at: 1 };
        let frame = ServiceFrame::Registry(Claims::Response { number, clock: 1, response });
        let _ = peer.stream.write(&service_frame(peer.said, &frame)).await;
        peer.said += 1;
    }
    sleep(secs(1)).await;
    assert!(!asking.is_finished(), "whoever asked waits for the owner");
    world.network.thaw(world.b.local_addr().ip());
    assert_eq!(timeout(secs(30), asking).await.unwrap().unwrap(), Ok(()));
    peer.ends(events).await;
    assert_eq!(world.registry("x").entry(FAR), None);
}

/// Only B can report that a mailbox of B has closed, or that B no longer monitors one of A.
#[tokio::test(start_paused = true)]
async fn peer_cannot_end_monitors_of_other_nodes() {
    let Scoped { a, b, desks: [here, there], network, cookie } = Scoped::new().await;
    let mut inbox = a.mailbox::<u64>();
    inbox.monitor(&there, |_| 1000);
    let (mut of_there, mut of_here) = (a.monitor(&there), b.monitor(&here));
    let mut own = a.monitor(&here);
    let world = Scoped { a, b, desks: [here, there], network, cookie };
    let mut peer = world.peer(9).await;
    let serials = world.desks.each_ref().map(|desk| desk.id().serial());
    for serial in serials {
        for mailbox in [None, Some(inbox.id().serial())] {
            peer.say(ServiceFrame::Monitor(MonitorFrame::Unwatch { serial, mailbox })).await;
        }
        let delivery_points =
            vec![crate::wire::services::monitor::DeliveryPoint { mailbox: inbox.id().serial(), number: 0 }];
        peer.say(ServiceFrame::Monitor(MonitorFrame::Down { serial, gone: MailboxEnd::Closed, delivery_points })).await;
    }
    for monitor in [&mut of_there, &mut of_here, &mut own] {
        assert!(timeout(secs(5), monitor).await.is_err(), "nobody is told");
    }
    assert_eq!(inbox.try_recv(), Err(TryRecvError::Empty));
    let targets = world.desks.each_ref().map(MonitorTarget::from);
    drop(world.desks);
    for (monitor, target) in [(of_there, &targets[1]), (of_here, &targets[0]), (own, &targets[0])] {
        let notice = timeout(secs(5), monitor).await.expect("the true end is told");
        assert_eq!((notice.reason, &notice.target), (DownReason::Closed, target));
    }
    assert_eq!(within(secs(5), inbox.recv()).await, Some(1000));
}

/// The sender of a message or call is the peer of the session. Its content cannot change that.
#[tokio::test(start_paused = true)]
async fn sender_is_identified_by_session() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    let lane =
        [&schema_frame(0, &number_schema())[..], &message_frame(world.victim.id().serial(), 0, 0, &[7])].concat();
    let _lane = joined.open(&[&[StreamKind::Messages.to_byte()], &lane[..]].concat()).await;
    let received = world.victim.recv_from().await.unwrap();
    assert_eq!((received.message, received.from), (7, fake.id.clone()));
    assert_eq!(world.attacker_calls.load(Ordering::Relaxed), 0);
    let _calls = joined.open(&[&[StreamKind::Calls.to_byte()], &call(1, "double", 1_000)[..]].concat()).await;
    world.wait_for_traffic().await;
    assert_eq!(world.attacker_calls.load(Ordering::Relaxed), 1, "it is served as another than B");
}
