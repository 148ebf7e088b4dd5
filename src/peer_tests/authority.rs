//! Tests of an accepted member that acts without authority: in scopes of other nodes, or in the name of another node.

use std::assert_matches;

use bytes::Bytes;

use super::fake::{Fake, Frames, Joined, call, directory_frame, message_frame, number_schema, schema_frame};
use super::*;
use crate::api::monitor::MonitorTarget;
use crate::api::registry::Registry;
use crate::id::MailboxId;
use crate::names::{Group, Name};
use crate::proto::monitor::DownReason;
use crate::transport::connection::Sender;
use crate::wire::StreamKind;
use crate::wire::directory::monitor::MailboxEnd;
use crate::wire::directory::registry::{Claim, ClaimId, RegistryRequest, RegistryResponse};
use crate::wire::directory::replication::{
    Binding, Entries, Entry, EntryKey, EntryState, GroupMembership, LogSummary, OwnLogSummary,
};
use crate::wire::directory::{
    DirectoryFrame, MAX_NUMBERED, MonitorFrame, RegistryFrame, ReplicationFrame, Text, numbered,
};

const NAME_A: Name<u64> = Name::new("name-a");
const NAME_B: Name<u64> = Name::new("name-b");
const GROUP: Group<u64> = Group::new("group");

/// A and B belong to the scopes x and y; the peer belongs to x only.
struct Scoped {
    a: Node,
    b: Node,
    /// Mailboxes of A and B. Each has a name and a group membership in both scopes.
    mailboxes: [Mailbox<u64>; 2],
    network: Network,
    cookie: Cookie,
}

/// A peer with its directory streams to and from A.
struct DirectoryPeer {
    fake: Fake,
    /// Keeps the connection open.
    _joined: Joined,
    next_number: u64,
    stream: Sender,
    frames: Frames,
}

impl Scoped {
    async fn new() -> Self {
        let (network, cookie) = (Network::new(184), Cookie::generate());
        let builder = |host: u8| {
            Node::member(format!("n@10.0.0.{host}").as_str(), cookie.clone())
                .network(&network.host([10, 0, 0, host]))
                .config(without_probes(Config::default()))
                .scope("x")
                .scope("y")
        };
        let a = builder(1).start().await.unwrap();
        let b = builder(2).join(a.name()).start().await.unwrap();
        b.ready().await.unwrap();
        let mailboxes = [a.mailbox(), b.mailbox()];
        for scope in ["x", "y"] {
            for ((node, mailbox), name) in [&a, &b].into_iter().zip(&mailboxes).zip([NAME_A, NAME_B]) {
                let registry = node.registry().in_scope(scope).unwrap();
                registry.register(name, mailbox).metadata("original").everywhere().await.unwrap();
                node.groups().in_scope(scope).unwrap().join(GROUP, mailbox).unwrap();
            }
        }
        Self { a, b, mailboxes, network, cookie }
    }

    fn registry(&self, scope: &str) -> Registry {
        self.a.registry().in_scope(scope).unwrap()
    }

    /// Connects a peer that has announced the default scope and x, and has received the scopes of A.
    async fn peer(&self, host: u8) -> DirectoryPeer {
        let fake = Fake::new(&self.network, &self.cookie, "default", &format!("x@10.0.0.{host}:4370"));
        let joined = fake.join(&self.a).await;
        let stream = joined.open(&[StreamKind::Directory.to_byte()]).await;
        let frames = loop {
            let mut frames = Frames::new(joined.connection.accept().await.unwrap(), MAX_NUMBERED);
            frames.read_kind().await.unwrap();
            if frames.kind() == Some(StreamKind::Directory) {
                break frames;
            }
        };
        let mut directory_peer = DirectoryPeer { fake, _joined: joined, next_number: 0, stream, frames };
        let summary = |scope: &str| OwnLogSummary { scope: scope.into(), version: 0, digest: 0 };
        directory_peer
            .send(DirectoryFrame::Replication(ReplicationFrame::Status { scopes: vec![summary(""), summary("x")] }))
            .await;
        directory_peer
    }

    /// Checks that nothing has changed in this scope and that A and B still agree.
    async fn assert_unchanged(&self, scope: &str) {
        let expected = [(NAME_A, &self.mailboxes[0]), (NAME_B, &self.mailboxes[1])];
        // After one round of sync.
        sleep(secs(3)).await;
        for node in [&self.a, &self.b] {
            let registry = node.registry().in_scope(scope).unwrap();
            let entries = registry.entries().into_iter().map(|entry| (entry.name, entry.owner, entry.metadata));
            let expected =
                expected.clone().map(|(name, mailbox)| (name.name().into(), mailbox.id(), "original".into()));
            assert_eq!(entries.collect::<Vec<(Arc<str>, MailboxId, Bytes)>>(), expected, "{scope} at {node:?}");
            let members = node.groups().in_scope(scope).unwrap().entries(GROUP);
            let members: Vec<_> = members.into_iter().map(|member| (member.mailbox, member.count)).collect();
            assert_eq!(members, [(self.mailboxes[0].id(), 1), (self.mailboxes[1].id(), 1)], "{scope} at {node:?}");
        }
    }
}

impl DirectoryPeer {
    async fn send(&mut self, directory: DirectoryFrame) {
        self.stream.write(&directory_frame(self.next_number, &directory)).await.unwrap();
        self.next_number += 1;
    }

    async fn next(&mut self) -> Option<DirectoryFrame> {
        let frame = self.frames.next().await?;
        let (_, frame) = numbered(frame).unwrap().unwrap();
        DirectoryFrame::decode(frame).unwrap()
    }

    /// Returns the response of A to a request about names.
    async fn request(&mut self, request: RegistryRequest) -> RegistryResponse {
        let number = 1_000 + self.next_number;
        self.send(DirectoryFrame::Registry(RegistryFrame::Request { number, clock: 1, request })).await;
        loop {
            let directory = timeout(secs(30), self.next()).await.expect("a response").expect("a response");
            match directory {
                DirectoryFrame::Registry(RegistryFrame::Response { number: id, response, .. }) if id == number => {
                    return response;
                }
                _ => {}
            }
        }
    }

    /// Checks that the session was ended because of the violation.
    async fn expect_session_end(self, mut events: Sessions) {
        let end = down(&self.fake.id, DisconnectReason::Disconnected);
        let ended = async { while events.next().await.unwrap() != end {} };
        timeout(secs(60), ended).await.expect("the session ends");
    }

    /// Sends entries of the peer's own log, or of another node's.
    async fn send_entries(&mut self, scope: &str, owner: Option<NodeId>, entries: Vec<Entry>) {
        let upto = entries.iter().map(|entry| entry.version).max().unwrap_or_default();
        let scope = scope.into();
        let frame =
            ReplicationFrame::Entries(Entries { scope, owner, since: 0, upto, is_reset: false, digest: None, entries });
        self.send(DirectoryFrame::Replication(frame)).await;
    }

    /// Waits for A's next ack of a log, and returns the acknowledged version.
    async fn acked_version(&mut self, owner: Option<NodeId>) -> u64 {
        loop {
            match timeout(secs(30), self.next()).await.expect("a response").expect("a response") {
                DirectoryFrame::Replication(ReplicationFrame::Ack { owner: acked, version, .. }) if acked == owner => {
                    return version;
                }
                _ => {}
            }
        }
    }
}

fn binding_entry(version: u64, name: &str, serial: u64) -> Entry {
    let binding = Binding { serial, claimed_at: 1, after: None, tag: "u64".into(), metadata: Bytes::new() };
    Entry { version, key: EntryKey::Name(name.into()), state: EntryState::Bound(Arc::new(binding)) }
}

fn membership_entry(version: u64, serial: u64) -> Entry {
    let (group, tag) = ("group".into(), "u64".into());
    Entry {
        version,
        key: EntryKey::Member { group, serial },
        state: EntryState::Joined(GroupMembership { count: 1, tag }),
    }
}

/// A node outside a scope receives none of its names and cannot decide on them. The same requests succeed in a scope
/// that it belongs to.
#[tokio::test(start_paused = true)]
async fn peer_cannot_change_names_of_other_scopes() {
    let world = Scoped::new().await;
    let mut peer = world.peer(9).await;
    let (own, serial) = (peer.fake.id.clone(), world.mailboxes[0].id().serial());
    let requests = |scope: &str, name: &str| {
        let (scope, name): (Text, Text) = (scope.into(), name.into());
        let key = || (scope.clone(), name.clone());
        let vote = |node: &NodeId| {
            let ((scope, name), claim_id) = (key(), ClaimId { node: node.clone(), number: 5 });
            RegistryRequest::Vote {
                scope,
                name,
                claim_id,
                serial: 7,
                claimed_at: 1,
                replacing: None,
                released: None,
                expired: None,
            }
        };
        let ((scope, name), challenger) = (key(), MailboxId::new(own.clone(), 7));
        let challenge = RegistryRequest::Challenge { scope, name, serial, challenger, claimed_at: u64::MAX >> 4 };
        let ((scope, name), replacing) = (key(), Some(world.mailboxes[0].id()));
        let replace = RegistryRequest::Claim(Claim { scope, name, number: 6, serial: 7, replacing, has_voted: false });
        let (scope, name) = key();
        let claim =
            RegistryRequest::Claim(Claim { scope, name, number: 5, serial: 7, replacing: None, has_voted: false });
        let (scope, name) = key();
        let confirm = RegistryRequest::Confirm { scope, name, serial };
        let (scope, name) = key();
        let update = RegistryRequest::Update { scope, name, serial, version: 1, metadata: "stolen".into() };
        let (scope, name) = key();
        let release = RegistryRequest::Release { scope, name, serial, successor: None };
        let ((scope, name), successor) = (key(), Some(MailboxId::new(own.clone(), 7)));
        let hand_over = RegistryRequest::Release { scope, name, serial, successor };
        let pending_grants = RegistryRequest::PendingGrants { scope: key().0 };
        [
            claim,
            replace,
            vote(&own),
            vote(&world.b.id()),
            challenge,
            confirm,
            update,
            release,
            hand_over,
            pending_grants,
        ]
    };
    for name in ["name-a", "free"] {
        for request in requests("y", name) {
            assert_eq!(peer.request(request.clone()).await, RegistryResponse::NotInScope, "{request:?}");
        }
    }
    world.assert_unchanged("y").await;
    for request in requests("x", "free") {
        assert_ne!(peer.request(request.clone()).await, RegistryResponse::NotInScope, "{request:?}");
    }
    world.assert_unchanged("x").await;
    // In its own scope, the peer may release a name like any other node.
    let (scope, name): (Text, Text) = ("x".into(), "name-a".into());
    let release = RegistryRequest::Release { scope, name, serial, successor: None };
    assert_matches!(peer.request(release).await, RegistryResponse::Released { .. });
    assert_eq!(world.registry("x").entry(NAME_A), None);
    world.assert_unchanged("y").await;
}

/// Entries for a scope that the peer does not belong to end its session, in its own log or in another node's.
#[tokio::test(start_paused = true)]
async fn log_entries_for_other_scope_end_session() {
    let world = Scoped::new().await;
    let serial = world.mailboxes[0].id().serial();
    for (host, entry, is_log_of_b) in [
        (7, binding_entry(1, "name-a", 7), false),
        (8, membership_entry(1, 7), false),
        (9, binding_entry(1, "name-b", 7), true),
    ] {
        let mut peer = world.peer(host).await;
        let events = Sessions::of(&world.a);
        let owner = is_log_of_b.then(|| world.b.id());
        peer.send_entries("y", owner, vec![entry]).await;
        peer.expect_session_end(events).await;
        world.assert_unchanged("y").await;
    }
    assert!(world.a.shared().mailboxes.inbox(serial).is_some());
}

/// The node neither fetches a log that the peer announces in such a scope, nor tells it the logs that exist there.
#[tokio::test(start_paused = true)]
async fn announcements_and_buckets_for_other_scope_are_ignored() {
    let world = Scoped::new().await;
    let mut peer = world.peer(9).await;
    let logs = vec![LogSummary { owner: world.b.id(), version: 1_000, digest: 1 }];
    peer.send(DirectoryFrame::Replication(ReplicationFrame::Announcement { scope: "y".into(), logs })).await;
    for scope in ["y", "x"] {
        let buckets = ReplicationFrame::Buckets { scope: scope.into(), is_request: true, digests: vec![] };
        peer.send(DirectoryFrame::Replication(buckets)).await;
    }
    loop {
        let DirectoryFrame::Replication(frame) = within(secs(30), peer.next()).await.unwrap() else { continue };
        if let ReplicationFrame::Announcement { scope, .. }
        | ReplicationFrame::LogRequest { scope, .. }
        | ReplicationFrame::Buckets { scope, .. } = &frame
        {
            assert_ne!(&**scope, "y", "{frame:?}");
        }
        if matches!(frame, ReplicationFrame::Buckets { is_request: false, .. }) {
            break;
        }
    }
    world.assert_unchanged("y").await;
}

/// A log belongs to its owner. It cannot bind or join a mailbox of another node, even with the same serial. Unrequested
/// entries of another node's log are ignored, and so are entries of this node's own log.
#[tokio::test(start_paused = true)]
async fn peer_can_write_only_its_own_log() {
    let world = Scoped::new().await;
    let mut peer = world.peer(9).await;
    let (serial_a, serial_b) = (world.mailboxes[0].id().serial(), world.mailboxes[1].id().serial());
    for owner in [world.b.id(), world.a.id()] {
        let stolen = vec![
            binding_entry(1_000, "stolen", serial_b),
            membership_entry(1_001, serial_b + 1),
            binding_entry(1_002, "name-a", serial_a + 1),
        ];
        peer.send_entries("x", Some(owner.clone()), stolen).await;
        assert!(peer.acked_version(Some(owner)).await < 1_000, "the entries are ignored");
    }
    world.assert_unchanged("x").await;
    assert!(world.a.stats().registry.entries_contradicted > 0);
    peer.send_entries("x", None, vec![binding_entry(1, "mine", serial_b), membership_entry(2, serial_a)]).await;
    while peer.acked_version(None).await < 2 {}
    let mine = world.registry("x").entry(Name::<u64>::new("mine")).map(|entry| entry.owner);
    assert_eq!(mine, Some(MailboxId::new(peer.fake.id.clone(), serial_b)));
    let members = world.a.groups().in_scope("x").unwrap().entries(GROUP);
    let count_of = |mailbox_id: &MailboxId| {
        members.iter().filter(|member| member.mailbox == *mailbox_id).map(|member| member.count).sum::<u32>()
    };
    assert_eq!(count_of(&MailboxId::new(peer.fake.id.clone(), serial_a)), 1);
    assert_eq!([count_of(&world.mailboxes[0].id()), count_of(&world.mailboxes[1].id())], [1, 1]);
}

/// A challenge or a response in the name of another node ends the session and has no effect.
#[tokio::test(start_paused = true)]
async fn forged_challenge_or_response_ends_session() {
    let world = Scoped::new().await;
    let mut peer = world.peer(9).await;
    let (scope, name): (Text, Text) = ("x".into(), "name-a".into());
    let (serial, challenger) = (world.mailboxes[0].id().serial(), world.mailboxes[1].id());
    let challenge = RegistryRequest::Challenge { scope, name, serial, challenger, claimed_at: 0 };
    let events = Sessions::of(&world.a);
    peer.send(DirectoryFrame::Registry(RegistryFrame::Request { number: 1, clock: 1, request: challenge })).await;
    peer.expect_session_end(events).await;
    world.assert_unchanged("x").await;

    // B is asked to release a name and is frozen. The peer responds in its place, with every possible request number.
    let mut peer = world.peer(8).await;
    world.network.freeze(world.b.local_addr().ip());
    let (registry, owner) = (world.registry("x"), world.mailboxes[1].id());
    let unregistering = tokio::spawn(async move { registry.unregister(NAME_B, owner).await });
    sleep(secs(1)).await;
    let events = Sessions::of(&world.a);
    for number in 0..100 {
        let response = RegistryResponse::Released { version: 1, claimed_at: 1 };
        let frame = DirectoryFrame::Registry(RegistryFrame::Response { number, clock: 1, response });
        let _ = peer.stream.write(&directory_frame(peer.next_number, &frame)).await;
        peer.next_number += 1;
    }
    sleep(secs(1)).await;
    assert!(!unregistering.is_finished(), "the request still waits for the owner");
    world.network.thaw(world.b.local_addr().ip());
    assert_eq!(timeout(secs(30), unregistering).await.unwrap().unwrap(), Ok(()));
    peer.expect_session_end(events).await;
    assert_eq!(world.registry("x").entry(NAME_B), None);
}

/// Only B can report that a mailbox of B has closed, or that B no longer monitors one of A.
#[tokio::test(start_paused = true)]
async fn peer_cannot_end_monitors_of_other_nodes() {
    let Scoped { a, b, mailboxes: [mailbox_a, mailbox_b], network, cookie } = Scoped::new().await;
    let mut inbox = a.mailbox::<u64>();
    inbox.monitor(&mailbox_b, |_| 1000);
    let (mut a_monitors_b, mut b_monitors_a) = (a.monitor(&mailbox_b), b.monitor(&mailbox_a));
    let mut own = a.monitor(&mailbox_a);
    let world = Scoped { a, b, mailboxes: [mailbox_a, mailbox_b], network, cookie };
    let mut peer = world.peer(9).await;
    let serials = world.mailboxes.each_ref().map(|owner| owner.id().serial());
    for serial in serials {
        for mailbox in [None, Some(inbox.id().serial())] {
            peer.send(DirectoryFrame::Monitor(MonitorFrame::Stop { serial, mailbox })).await;
        }
        let delivery_points =
            vec![crate::wire::directory::monitor::DeliveryPoint { mailbox: inbox.id().serial(), number: 0 }];
        peer.send(DirectoryFrame::Monitor(MonitorFrame::Down { serial, gone: MailboxEnd::Closed, delivery_points }))
            .await;
    }
    for monitor in [&mut a_monitors_b, &mut b_monitors_a, &mut own] {
        assert!(timeout(secs(5), monitor).await.is_err(), "no monitor fires");
    }
    assert_eq!(inbox.try_recv(), Err(TryRecvError::Empty));
    let targets = world.mailboxes.each_ref().map(MonitorTarget::from);
    drop(world.mailboxes);
    for (monitor, target) in [(a_monitors_b, &targets[1]), (b_monitors_a, &targets[0]), (own, &targets[0])] {
        let down = timeout(secs(5), monitor).await.expect("the monitor fires when the mailbox closes");
        assert_eq!((down.reason, &down.target), (DownReason::Closed, target));
    }
    assert_eq!(within(secs(5), inbox.recv()).await, Some(1000));
}

/// The sender of a message or call is the peer of the session. Its content cannot change that.
#[tokio::test(start_paused = true)]
async fn sender_is_identified_by_session() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let joined = fake.join(&world.a).await;
    let frames =
        [&schema_frame(0, &number_schema())[..], &message_frame(world.victim.id().serial(), 0, 0, &[7])].concat();
    let _stream = joined.open(&[&[StreamKind::Messages.to_byte()], &frames[..]].concat()).await;
    let received = world.victim.recv_from().await.unwrap();
    assert_eq!((received.message, received.from), (7, fake.id.clone()));
    assert_eq!(world.attacker_calls.load(Ordering::Relaxed), 0);
    let _calls = joined.open(&[&[StreamKind::Calls.to_byte()], &call(1, "double", 1_000)[..]].concat()).await;
    world.wait_for_traffic().await;
    assert_eq!(world.attacker_calls.load(Ordering::Relaxed), 1, "the caller is not B");
}
