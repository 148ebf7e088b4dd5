//! Memory use of unread mailboxes and of many mailboxes, and their effect on other traffic.
//!
//! Each test runs in a process of its own, because other tests also allocate memory. All nodes of a test are in that
//! process, so the measurement includes both sides.

use std::assert_matches;

use bytes::Bytes;

use super::flood::resident_kib;
use super::*;
use crate::api::message::mailbox::Address;
use crate::error::SendError;
use crate::proto::hello::{Handshake, Input, LocalHello, Output, TlsContext};
use crate::proto::peer::{SessionCounters, VerifiedPeer};
use crate::proto::sessions::SessionId;
use crate::wire::directory::DirectoryFrame;
use crate::wire::directory::replication::{LogSummary, ReplicationFrame};
use crate::wire::{FrameReader, MAX_HELLO, Mode};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

const MEASURE: Method<Bytes, u64> = Method::new("measure");

/// Set in the processes that [`run_in_child`] starts.
const ALONE: &str = "DISTRIBUTE_TEST_ALONE";

fn run_in_child(test: &str) {
    run_alone(&format!("peer_tests::memory::{test}"), |command| command.env(ALONE, "1"));
}

fn is_child() -> bool {
    std::env::var_os(ALONE).is_some()
}

/// Returns a peer that has the settings of `node`, as the handshake reports it. All of them are on one host.
fn peer(node: &Node, n: u64) -> VerifiedPeer {
    let tls = || TlsContext {
        exporter: [0; 32],
        own_spki: [0; 32],
        peer_spki: [0; 32],
        peer_id: [0; 32],
        peer_certificate: [0; 32],
        peer_address: ([10, 0, 0, 1], 4370).into(),
        mode: Mode::Pki,
        own_key: None,
        peer_keys: vec![],
        check_name: Box::new(|_| Ok(())),
    };
    let id = NodeId::new(NodeName::parse(&format!("n{n}@10.0.0.1")).unwrap(), 1);
    let local = LocalHello { id, ..node.shared().local() };
    let (_, Output::Send(hello)) = Handshake::identify(local, tls(), SessionCounters::default()) else {
        panic!("the dialler sends no HELLO")
    };
    let mut reader = FrameReader::new(MAX_HELLO);
    reader.push(hello);
    let frame = reader.next_frame().map(Option::unwrap);
    match Handshake::respond(node.shared().local(), tls()).handle(Input::Frame(frame)).pop() {
        Some(Output::Decide(peer)) => *peer,
        other => panic!("{other:?}"),
    }
}

async fn nodes(count: usize) -> Vec<Node> {
    nodes_with(count, Config::default()).await
}

async fn nodes_with(count: usize, config: Config) -> Vec<Node> {
    let (network, cookie) = (Network::new(7), Cookie::generate());
    let mut nodes = Vec::new();
    for n in 1..=count {
        nodes.push(node(&network, &cookie, &format!("n{n}@10.0.0.{n}:4370"), config.clone()).await);
    }
    let _ = nodes[0].handle(MEASURE, |bytes| async move { bytes.len() as u64 });
    for node in &nodes[1..] {
        node.connect(nodes[0].name()).await.unwrap();
    }
    nodes
}

/// Sends a message repeatedly, up to a total size in bytes, and returns the number of accepted messages.
async fn offer(remote: &Address<Bytes>, body: &Bytes, total: u64) -> usize {
    let mut accepted = 0;
    for n in 0..total / body.len() as u64 {
        match remote.try_send(body.clone()) {
            Ok(()) => accepted += 1,
            Err(rejected) => assert_eq!(rejected.error, SendError::Full),
        }
        if n % 500 == 0 {
            sleep(Duration::from_millis(1)).await;
        }
    }
    // The last accepted messages must be in the mailbox before the memory is measured.
    sleep(secs(1)).await;
    accepted
}

/// Measures the duration of small messages, large messages and calls from a peer to a mailbox of its own.
async fn time_traffic(from: &Node, to: &Node) -> Duration {
    let started = tokio::time::Instant::now();
    let mut inbox = to.mailbox::<Bytes>();
    let remote = inbox.address().bind(from);
    let sending = async {
        for n in 0..1000usize {
            remote.send(vec![n as u8; if n % 250 == 0 { MIB } else { 1000 }].into()).await.unwrap();
        }
    };
    let reading = async {
        for n in 0..1000usize {
            let body = within(secs(60), inbox.recv()).await.unwrap();
            assert_eq!((body[0], body[body.len() - 1]), (n as u8, n as u8));
        }
    };
    let calling = async {
        for n in 0..200 {
            assert_eq!(from.call(to.name(), MEASURE, vec![0; n].into()).await, Ok(n as u64));
        }
    };
    tokio::join!(sending, reading, calling);
    started.elapsed()
}

/// Ten gigabytes are offered to unread mailboxes, followed by a thousand blocked sends. Only messages within the limits
/// are accepted, memory stays constant, and cancelled sends leave no state. A late reader receives the accepted
/// messages, then the remaining traffic.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads the memory use from /proc")]
#[cfg_attr(target_os = "linux", ignore = "slow")]
fn memory_of_an_unread_mailbox_is_bounded() {
    run_in_child("unread_mailboxes");
}

#[tokio::test(start_paused = true)]
async fn unread_mailboxes() {
    if !is_child() {
        return;
    }
    let nodes = nodes(2).await;
    let [b, a] = &nodes[..] else { unreachable!() };
    let config = &b.shared().config;
    let before = resident_kib();
    for (size, total) in [(MIB, 5_000_000_000), (64 * KIB, 5_000_000_000), (1000, 100_000_000)] {
        let mut inbox = b.mailbox::<Bytes>();
        let remote = inbox.address().bind(a);
        let body = Bytes::from(vec![7; size]);
        let mut accepted = 0;
        for _ in 0..2 {
            accepted += offer(&remote, &body, total / 20).await;
            sleep(secs(1)).await;
        }
        let early = resident_kib();
        accepted += offer(&remote, &body, total - total / 10).await;
        let late = resident_kib();
        println!(
            "{total} bytes offered in messages of {size}: {accepted} accepted; resident {before} KiB before, {early} KiB \
             after a tenth, {late} KiB after all"
        );
        // The sender holds as many again, until it learns that the mailbox is full.
        let capacity = config.mailbox_capacity.min(config.flow_control.mailbox_capacity_bytes / size);
        assert!((capacity..=2 * capacity).contains(&accepted), "{accepted}");
        assert!(late < early + 2 * 1024, "memory grows with the rejected messages");
        assert!(late < before + (32 + 16) * 1024, "more than the accepted messages is buffered");

        let waiting = Bytes::from(vec![8; size]);
        let mut sends = tokio::task::JoinSet::new();
        for _ in 0..1000 {
            let (remote, waiting) = (remote.clone(), waiting.clone());
            sends.spawn(async move { remote.send(waiting).await });
        }
        sleep(secs(20)).await;
        assert!(sends.try_join_next().is_none(), "the sends wait");
        let blocked = resident_kib();
        sends.shutdown().await;
        println!("resident {blocked} KiB with 1,000 blocked sends, {} KiB after they were cancelled", resident_kib());
        assert!(blocked < late + 6 * 1024, "a blocked send takes more than 6 KiB");
        assert!(waiting.is_unique(), "cancelled sends release their messages");

        for _ in 0..accepted {
            assert_eq!(within(secs(5), inbox.recv()).await.as_ref(), Some(&body));
        }
        assert_eq!(inbox.try_recv(), Err(TryRecvError::Empty));
        let sending = async {
            for _ in 0..100 {
                remote.send(waiting.clone()).await.unwrap();
            }
        };
        let reading = async {
            for _ in 0..100 {
                assert_eq!(within(secs(5), inbox.recv()).await.as_ref(), Some(&waiting));
            }
        };
        tokio::join!(sending, reading);
    }
    let end = resident_kib();
    println!("resident at the end: {end} KiB");
}

/// Three peers fill a thousand unread mailboxes. These use little more than their windows, however long it continues, and
/// traffic to other mailboxes is as fast as before.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads the memory use from /proc")]
#[cfg_attr(target_os = "linux", ignore = "slow")]
fn thousand_unread_mailboxes_are_bounded_and_delay_no_other() {
    run_in_child("full_mailboxes");
}

#[tokio::test(start_paused = true)]
async fn full_mailboxes() {
    if !is_child() {
        return;
    }
    const MAILBOXES: usize = 1000;
    const BUDGET: usize = 32 * MIB;
    let config = Config::with(|config| {
        config.flow_control.window_budget_per_peer = BUDGET;
        config.flow_control.send_buffer_size = 1000 * KIB;
    });
    let nodes = nodes_with(4, config).await;
    let [target, peers @ ..] = &nodes[..] else { unreachable!() };
    // The first exchange warms up one-time allocations.
    time_traffic(&peers[0], target).await;
    let idle = time_traffic(&peers[0], target).await;
    let before = resident_kib();
    let inboxes: Vec<_> = (0..MAILBOXES).map(|_| target.mailbox::<Bytes>()).collect();
    let flows: Vec<Address<Bytes>> =
        peers.iter().flat_map(|peer| inboxes.iter().map(|inbox| inbox.address().bind(peer))).collect();
    let body = Bytes::from(vec![7; 1000]);
    let mut accepted = 0;
    let mut per_mailbox = [0; MAILBOXES];
    let mut fill = async || {
        let mut more = 0;
        for (at, remote) in flows.iter().enumerate() {
            while remote.try_send(body.clone()).is_ok() {
                per_mailbox[at % MAILBOXES] += 1;
                more += 1;
            }
        }
        sleep(secs(1)).await;
        more
    };
    loop {
        let more = fill().await;
        accepted += more;
        if more == 0 {
            break;
        }
    }
    sleep(secs(1)).await;
    let filled = resident_kib();
    for _ in 0..20 {
        assert_eq!(fill().await, 0);
    }
    let late = resident_kib();
    let bound = (peers.len() * BUDGET / KIB) as u64;
    println!(
        "{} flows accepted {accepted} messages of {} bytes; resident {before} KiB before, {filled} KiB when full, \
         {late} KiB after as many offers again; the budgets are {bound} KiB",
        flows.len(),
        body.len()
    );
    let config = &target.shared().config.flow_control;
    let in_budgets = peers.len() * BUDGET / (body.len() + 128);
    // Each peer also holds some messages itself.
    let promised = 2 * config.send_buffer_size;
    assert!((in_budgets..=in_budgets + peers.len() * promised / body.len()).contains(&accepted));
    assert!(filled < before + bound + bound / 4, "the flows hold more than their budgets");
    assert!(late < filled + 2 * 1024, "memory grows with the rejected messages");

    for peer in peers {
        let busy = time_traffic(peer, target).await;
        println!("the traffic took {idle:?} before and {busy:?} beside full mailboxes");
        assert!(busy <= idle + idle / 2, "{idle:?} became {busy:?}");
    }
    for (mut inbox, accepted) in inboxes.into_iter().zip(per_mailbox) {
        for _ in 0..accepted {
            assert_eq!(within(secs(5), inbox.recv()).await.as_ref(), Some(&body));
        }
    }
}

/// Fifty thousand mailboxes are opened, used and closed, many more than a peer may use at one time. No state
/// remains, and sends to them fail as closed.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads the memory use from /proc")]
#[cfg_attr(target_os = "linux", ignore = "slow")]
fn closed_mailboxes_leave_no_state() {
    run_in_child("many_mailboxes");
}

#[tokio::test(start_paused = true)]
async fn many_mailboxes() {
    if !is_child() {
        return;
    }
    const BATCHES: usize = 50;
    const BATCH: usize = 1000;
    let nodes = nodes(2).await;
    let [b, a] = &nodes[..] else { unreachable!() };
    let mut resident = Vec::new();
    let mut first_address = None;
    for batch in 0..BATCHES {
        let mut inboxes: Vec<_> = (0..BATCH).map(|_| b.mailbox::<u64>()).collect();
        let addresses: Vec<_> = inboxes.iter().map(|inbox| inbox.address().bind(a)).collect();
        for (n, to) in addresses.iter().enumerate() {
            for _ in 0..=n % 2 {
                to.send(n as u64).await.unwrap();
            }
        }
        for (n, inbox) in inboxes.iter_mut().enumerate() {
            for _ in 0..=n % 2 {
                assert_eq!(within(secs(5), inbox.recv()).await, Some(n as u64));
            }
        }
        drop(inboxes);
        for to in addresses.iter().step_by(10) {
            expect_closed(to).await;
        }
        first_address.get_or_insert_with(|| addresses[0].clone());
        if batch % 10 == 9 {
            resident.push(resident_kib());
        }
    }
    println!("resident after each {} mailboxes: {resident:?} KiB", 10 * BATCH);
    let (first, last) = (resident[0], resident[resident.len() - 1]);
    assert!(last < first + 2 * 1024, "memory grows with the number of mailboxes");
    // The record of the closed mailbox has been dropped, so the peer reports it again.
    expect_closed(&first_address.unwrap()).await;
    time_traffic(a, b).await;
}

/// Checks that sends fail as closed, at the latest when the peer has reported the close.
async fn expect_closed(remote: &Address<u64>) {
    let sending = async {
        loop {
            match remote.send(0).await {
                Ok(()) => sleep(Duration::from_millis(1)).await,
                Err(error) => return error,
            }
        }
    };
    let error = timeout(secs(1), sending).await.expect("the send fails");
    assert_eq!(error, SendError::MailboxClosed(remote.id().clone()));
}

/// Five thousand small messages arrive intact and in order during large messages to another mailbox, and memory stays
/// constant.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads the memory use from /proc")]
#[cfg_attr(target_os = "linux", ignore = "slow")]
fn small_messages_arrive_during_large_messages() {
    run_in_child("small_and_large_messages");
}

#[tokio::test(start_paused = true)]
async fn small_and_large_messages() {
    if !is_child() {
        return;
    }
    const SMALL: u64 = 5000;
    let nodes = nodes(2).await;
    let [b, a] = &nodes[..] else { unreachable!() };
    let (mut small, mut bulk) = (b.mailbox::<(u64, Vec<u64>)>(), b.mailbox::<Bytes>());
    let (to_small, to_bulk) = (small.address().bind(a), bulk.address().bind(a));
    let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let stopped = stop.clone();
    let sending_bulk = tokio::spawn(async move {
        let body = Bytes::from((0..MIB).map(|n| n as u8).collect::<Vec<_>>());
        let mut sent = 0;
        while !stopped.load(Ordering::Relaxed) {
            to_bulk.send(body.clone()).await.unwrap();
            sent += 1;
        }
        sent
    });
    let reading_bulk = tokio::spawn(async move {
        let mut read = 0;
        while let Ok(Some(body)) = timeout(secs(5), bulk.recv()).await {
            assert!(
                body.len() == MIB && body.iter().step_by(997).enumerate().all(|(n, byte)| *byte == (997 * n) as u8)
            );
            read += 1;
        }
        read
    });
    let sending = tokio::spawn(async move {
        for n in 0..SMALL {
            to_small.send((n, vec![n; n as usize % 50])).await.unwrap();
            if n % 10 == 0 {
                sleep(Duration::from_millis(1)).await;
            }
        }
    });
    let mut resident = Vec::new();
    for n in 0..SMALL {
        assert_eq!(within(secs(5), small.recv()).await, Some((n, vec![n; n as usize % 50])));
        if n % (SMALL / 10) == SMALL / 10 - 1 {
            resident.push(resident_kib());
        }
    }
    stop.store(true, Ordering::Relaxed);
    sending.await.unwrap();
    let (sent, read) = (sending_bulk.await.unwrap(), reading_bulk.await.unwrap());
    println!("{SMALL} small messages beside {sent} MiB in bulk; resident on the way: {resident:?} KiB");
    assert_eq!(sent, read);
    assert!(sent > 50, "only {sent} MiB passed");
    let (first, last) = (resident[1], resident[resident.len() - 1]);
    assert!(last < first + 8 * 1024, "memory grows with the transferred bytes");
}

/// Opens as many sessions as there may be members. Most of them have no connection at any time.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads the memory use from /proc")]
#[cfg_attr(target_os = "linux", ignore = "slow")]
fn idle_sessions_take_little_memory() {
    run_in_child("idle_sessions");
}

#[tokio::test(start_paused = true)]
async fn idle_sessions() {
    if !is_child() {
        return;
    }
    const SESSIONS: u64 = 16 * 1024;
    let nodes = nodes(2).await;
    let [b, a] = &nodes[..] else { unreachable!() };
    time_traffic(a, b).await;
    sleep(secs(120)).await;
    // The first probe and sync are sent at a random time, and may have used the connection.
    if a.shared().is_connected(b.name()) || b.shared().is_connected(a.name()) {
        sleep(secs(120)).await;
    }
    for (node, peer) in [(a, b), (b, a)] {
        let session = node.shared().session(peer.name()).unwrap();
        assert!(session.connection().is_none(), "the idle connection is closed");
        assert_eq!(session.buffer_capacity(), 0);
    }
    let before = resident_kib();
    let sessions: Vec<_> = (0..SESSIONS).map(|n| a.shared().new_session(SessionId(n), &peer(a, n))).collect();
    let each = KIB as u64 * (resident_kib() - before) / SESSIONS;
    println!("an idle session takes {each} bytes");
    assert!(each < 4096, "{each}");
    drop(sessions);
}

/// Of two idle sessions, the one without unread messages is ended, regardless of their idle times.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn session_with_unread_messages_is_kept_at_the_limit() {
    for sender in 0..2 {
        let (network, cookie) = (Network::new(7), Cookie::generate());
        let a = node(&network, &cookie, "a@10.0.0.1:4370", Config::with(|config| config.max_sessions = 2)).await;
        let mut inbox = a.mailbox::<u64>();
        let mut peers = Vec::new();
        for n in 2..4 {
            let peer = node(&network, &cookie, &format!("n{n}@10.0.0.{n}:4370"), Config::default()).await;
            peer.connect(a.name()).await.unwrap();
            peers.push(peer);
        }
        inbox.address().bind(&peers[sender]).send(7).await.unwrap();
        sleep(secs(120)).await;
        let newcomer = node(&network, &cookie, "n4@10.0.0.4:4370", Config::default()).await;
        assert_eq!(newcomer.connect(a.name()).await, Ok(a.id()));
        // Wait until this side also has the session.
        assert_eq!(a.connect(newcomer.name()).await, Ok(newcomer.id()));
        assert_eq!(a.sessions(), [peers[sender].id(), newcomer.id()]);
        assert_eq!(inbox.try_recv(), Ok(7));
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn session_with_a_call_to_a_mailbox_is_kept_at_the_limit() {
    for callee in 0..2 {
        let (network, cookie) = (Network::new(7), Cookie::generate());
        let a = node(&network, &cookie, "a@10.0.0.1:4370", Config::with(|config| config.max_sessions = 2)).await;
        let mut peers = Vec::new();
        for n in 2..4 {
            let peer = node(&network, &cookie, &format!("n{n}@10.0.0.{n}:4370"), Config::default()).await;
            peer.connect(a.name()).await.unwrap();
            peers.push(peer);
        }
        let mut inbox = peers[callee].mailbox::<crate::ReplyTo<u64>>();
        let address = inbox.address().bind(&a);
        let call = tokio::spawn(async move { address.call(|reply_to| reply_to).timeout(secs(600)).await });
        let reply_to = inbox.recv().await.unwrap();
        sleep(secs(120)).await;
        let newcomer = node(&network, &cookie, "n4@10.0.0.4:4370", Config::default()).await;
        assert_eq!(newcomer.connect(a.name()).await, Ok(a.id()));
        reply_to.reply(7).await.unwrap();
        assert_eq!(call.await.unwrap(), Ok(7));
    }
}

/// The smaller frame fits the buffer, and the larger one waits.
#[tokio::test(start_paused = true)]
async fn large_calls_complete_with_small_budget() {
    let (network, cookie) = (Network::new(7), Cookie::generate());
    let config = Config::with(|config| {
        config.max_message_size = MIB;
        config.flow_control.large_message_budget_per_peer = 2 * MIB;
        config.flow_control.large_message_budget = 2 * MIB;
        config.quic.stream_window = 128 << 10;
    });
    let a = node(&network, &cookie, "a@10.0.0.1:4370", config).await;
    let b = node(&network, &cookie, "b@10.0.0.2:4370", Config::default()).await;
    let _ = a.handle(MEASURE, |bytes| async move { bytes.len() as u64 });
    let call = |size: usize| b.call(a.name(), MEASURE, vec![0; size].into()).timeout(secs(20)).into_future();
    for _ in 0..3 {
        let (small, large) = tokio::join!(call(300_000), call(MIB - 1000));
        assert_eq!((small, large), (Ok(300_000), Ok(MIB as u64 - 1000)));
    }
}

/// A mailbox closes while the session of a peer that never sent to it is blocked.
#[tokio::test(start_paused = true)]
async fn closing_unused_mailbox_does_not_wait_for_session() {
    let (network, cookie) = (Network::new(7), Cookie::generate());
    let a = node(&network, &cookie, "a@10.0.0.1:4370", Config::default()).await;
    let b = node(&network, &cookie, "b@10.0.0.2:4370", Config::default()).await;
    let (mut used, unused) = (a.mailbox::<u64>(), a.mailbox::<u64>());
    let address = used.address().bind(&b);
    address.send(1).await.unwrap();
    assert_eq!(used.recv().await, Some(1));
    let session = a.shared().session(b.name()).unwrap();
    let busy = lock(&session.inbox);
    let (closed, done) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        drop(unused);
        closed.send(()).unwrap();
    });
    done.recv_timeout(secs(60)).expect("the mailbox waits for the session");
    drop(busy);
    drop(used);
    sleep(secs(1)).await;
    assert_matches!(address.send(2).await, Err(SendError::MailboxClosed(_)));
}

/// Several peers on one host read no directory frames.
#[tokio::test(start_paused = true)]
async fn unread_directory_frames_of_one_host_are_bounded() {
    const SESSIONS: usize = 6;
    let (network, cookie) = (Network::new(7), Cookie::generate());
    let config = Config::with(|config| config.flow_control.large_message_budget = 32 * MIB);
    let a = node(&network, &cookie, "a@10.0.0.1:4370", config).await;
    let summary = LogSummary { owner: a.id(), version: 1, digest: 1 };
    let logs = vec![summary; 1000];
    let bytes = logs.len() * logs[0].size_bound();
    let frame = || {
        DirectoryFrame::Replication(ReplicationFrame::LogVector {
            scope: "".into(),
            logs: logs.clone(),
            is_request: false,
        })
    };
    let queue = |n: usize| {
        let session = a.shared().new_session(SessionId(n as u64), &peer(&a, n as u64));
        let frames = (0..).take_while(|_| session.push_directory_frame(frame())).count();
        (session, frames * bytes)
    };
    let queued: Vec<_> = (0..SESSIONS).map(queue).collect();
    let sum: usize = queued.iter().map(|(_, bytes)| bytes).sum();
    assert!((16 * MIB..(17 + 2 * SESSIONS) * MIB).contains(&sum), "{sum}");
}
