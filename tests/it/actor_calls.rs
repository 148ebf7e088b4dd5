//! Calls to mailboxes and actors that receive no reply: dropped, undecodable, unread and late ones.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use distribute::error::{CallError, SendError};
use distribute::message::Envelope;
use distribute::sim::Conditions;
use distribute::{Bytes, Config, Effect, Group, Mailbox, Message, Node, ReplyTo, Restart};
use kit::{World, millis, print_measurement, retype, secs, within};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// Limit for a failure that is reported at once. Calls time out after five seconds.
const AT_ONCE: Duration = millis(100);

pub(crate) const WORKERS: Group<WorkerMessage> = Group::new("workers");

/// Counts the calls that it has handled.
#[derive(Clone, Default)]
pub(crate) struct Worker(pub(crate) Arc<AtomicU64>);

#[distribute::actor]
impl Worker {
    /// Returns the number of calls so far.
    pub(crate) async fn work(&self, time: Duration, _payload: Bytes) -> u64 {
        sleep(time).await;
        self.0.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    fn panic(&self) {
        // Panics without printing a message.
        std::panic::resume_unwind(Box::new("deliberate panic"));
    }

    fn bytes(&self, size: usize) -> Bytes {
        vec![0; size].into()
    }
}

impl Worker {
    pub(crate) fn handled(&self) -> u64 {
        self.count()
    }
}

impl WorkerClient {
    /// Starts a call that takes this time.
    pub(crate) fn start(&self, time: Duration) -> tokio::task::JoinHandle<Result<u64, CallError>> {
        tokio::spawn(self.work(time, Bytes::new()).into_future())
    }
}

/// Starts two nodes of one cluster, with a round-trip time of 10 ms.
pub(crate) async fn two_nodes(seed: u64) -> (World, Node, Node) {
    let world = World::new(seed);
    world.network.set_conditions(Conditions::default().latency(millis(5)));
    let a = world.node("a", 1).await;
    let b = world.builder("b", 2).join(a.name()).start().await.unwrap();
    b.ready().await.unwrap();
    (world, a, b)
}

pub(crate) async fn see_workers(node: &Node, count: usize) {
    let mut changes = node.groups().subscribe(WORKERS);
    while node.groups().count(WORKERS) != count {
        within(secs(60), changes.next()).await.unwrap();
    }
}

/// Calls a mailbox, and returns the running call and the `ReplyTo` that has arrived.
async fn start_call(
    caller: &Node,
    mailbox: &mut Mailbox<ReplyTo<u64>>,
) -> (tokio::task::JoinHandle<Result<u64, CallError>>, ReplyTo<u64>) {
    let call = tokio::spawn(mailbox.address().bind(caller).call(|reply_to| reply_to).into_future());
    (call, mailbox.recv().await.unwrap())
}

#[tokio::test(start_paused = true)]
async fn call_fails_when_the_last_clone_of_its_reply_to_is_dropped() {
    let (world, a, b) = two_nodes(3201).await;
    let mut config = Config::default();
    config.encode_local = true;
    let encoding = world.builder("c", 3).config(config).start().await.unwrap();
    for (caller, callee) in [(&a, &b), (&a, &a), (&encoding, &encoding)] {
        let (call, reply_to) = start_call(caller, &mut callee.mailbox()).await;
        let closed = within(AT_ONCE, call).await.unwrap();
        assert_matches!(closed, Err(CallError::MailboxClosed(_)), "{closed:?} while {reply_to:?} exists");

        let mut mailbox = callee.mailbox();
        let (call, reply_to) = start_call(caller, &mut mailbox).await;
        let clone = reply_to.clone().bind(callee);
        drop(reply_to);
        sleep(secs(1)).await;
        assert!(!call.is_finished(), "the clone may reply");
        drop(clone);
        let error = within(AT_ONCE, call).await.unwrap().unwrap_err();
        assert_eq!((error.effect(), error), (Effect::Unknown, CallError::NoReply));
    }
}

#[tokio::test(start_paused = true)]
async fn drop_is_not_reported_while_a_copy_may_reply() {
    let (world, a, b) = two_nodes(3202).await;
    let c = world.node("c", 3).await;
    for caller in [&a, &b] {
        for case in ["stored", "forwarded", "bound"] {
            let (mut mailbox, mut next) = (b.mailbox(), c.mailbox());
            let (call, reply_to) = start_call(caller, &mut mailbox).await;
            let copy = match case {
                "stored" => Envelope::new(&reply_to).unwrap().decode::<ReplyTo<u64>>().unwrap().bind(&b),
                "bound" => reply_to.bind(&c),
                _ => {
                    next.address().bind(&b).send(reply_to.clone()).await.unwrap();
                    // The third node drops one copy too.
                    next.address().bind(&b).send(reply_to.clone()).await.unwrap();
                    drop(next.recv().await);
                    next.recv().await.unwrap()
                }
            };
            drop(reply_to);
            sleep(secs(1)).await;
            copy.reply(7).await.unwrap();
            assert_eq!(call.await.unwrap(), Ok(7), "{case}");
        }

        // The caller keeps a clone.
        let (mut mailbox, (keep, kept)) = (b.mailbox(), tokio::sync::oneshot::channel());
        let call = mailbox.address().bind(caller).call(|reply_to: ReplyTo<u64>| {
            keep.send(Envelope::new(&reply_to).unwrap()).unwrap();
            reply_to
        });
        let call = tokio::spawn(call.into_future());
        drop(mailbox.recv().await);
        sleep(secs(1)).await;
        kept.await.unwrap().decode::<ReplyTo<u64>>().unwrap().bind(caller).reply(8).await.unwrap();
        assert_eq!(call.await.unwrap(), Ok(8));

        // The message contains the `ReplyTo` as bytes.
        let mut mailbox = b.mailbox::<Envelope>();
        let call = mailbox.address().bind(caller).call(|reply_to: ReplyTo<u64>| Envelope::new(&reply_to).unwrap());
        let call = tokio::spawn(call.into_future());
        let envelope = mailbox.recv().await.unwrap();
        sleep(secs(1)).await;
        envelope.decode::<ReplyTo<u64>>().unwrap().bind(&b).reply(9).await.unwrap();
        assert_eq!(call.await.unwrap(), Ok(9));
    }
}

#[tokio::test(start_paused = true)]
async fn call_with_a_stored_reply_to_ends_with_its_mailbox() {
    let (_world, a, b) = two_nodes(3203).await;
    for caller in [&a, &b] {
        let mut mailbox = b.mailbox();
        let (call, reply_to) = start_call(caller, &mut mailbox).await;
        Envelope::new(&reply_to).unwrap();
        drop(reply_to);
        sleep(secs(1)).await;
        let id = mailbox.id();
        drop(mailbox);
        assert_eq!(within(AT_ONCE, call).await.unwrap(), Err(CallError::MailboxClosed(id)));
    }
}

#[tokio::test(start_paused = true)]
async fn panic_of_a_restarting_actor_fails_only_its_call() {
    let (_world, a, b) = two_nodes(3204).await;
    let actor = b.spawn(Worker::default()).restart(Restart::on_panic(), Worker::default).await.unwrap();
    for caller in [&a, &b] {
        let client = WorkerClient::new(caller, &actor);
        let (panicked, next) = tokio::join!(within(AT_ONCE, client.panic()), client.count().into_future());
        assert_eq!((panicked, next), (Err(CallError::Panicked), Ok(0)));
    }
}

#[tokio::test(start_paused = true)]
async fn reply_that_is_too_large_fails_its_call() {
    let (_world, a, b) = two_nodes(3205).await;
    let actor = b.spawn(Worker::default()).await.unwrap();
    for caller in [&a, &b] {
        let call = WorkerClient::new(caller, &actor).bytes(Config::default().max_message_size + 1);
        assert_eq!(within(AT_ONCE, call).await, Err(CallError::ResponseTooLarge));
    }
}

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "order")]
struct Order(ReplyTo<u64>, bool);

/// Has the tag and version of an order. Its `ReplyTo` is decoded before the error.
#[derive(Serialize, Deserialize, Message)]
#[message(tag = "order", shape = false)]
struct BadOrder(ReplyTo<u64>, u8);

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "order", version = 2)]
struct OrderV2(String, ReplyTo<u64>);

#[tokio::test(start_paused = true)]
async fn undecodable_call_fails_as_not_done() {
    let (_world, a, b) = two_nodes(3206).await;
    let mut orders = b.mailbox::<Order>();
    let address = orders.address().bind(&a);
    tokio::spawn(async move {
        while let Some(Order(reply_to, _)) = orders.recv().await {
            reply_to.reply(1).await.unwrap();
        }
    });
    let mismatch = |method: &str, expected: &str, found: &str| {
        Err(CallError::TypeMismatch { method: method.into(), expected: expected.into(), found: found.into() })
    };
    let malformed = retype(&address, &a).call(|reply_to| BadOrder(reply_to, 7));
    assert_eq!(within(AT_ONCE, malformed).await, Err(CallError::BadRequest));
    let newer = retype(&address, &a).call(|reply_to| OrderV2(String::new(), reply_to));
    assert_eq!(within(AT_ONCE, newer).await, mismatch("order", "order version 2", "order version 1"));
    let other = retype(&address, &a).call(|reply_to: ReplyTo<u64>| reply_to);
    assert_eq!(within(AT_ONCE, other).await, mismatch("reply-to<u64>", "reply-to<u64>", "order"));
    assert_eq!(address.call(|reply_to| Order(reply_to, true)).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn calls_in_the_mailbox_of_a_stopped_actor_fail_as_not_done() {
    let (_world, a, b) = two_nodes(3207).await;
    for caller in [&a, &b] {
        let worker = Worker::default();
        let actor = b.spawn(worker.clone()).await.unwrap();
        let client = WorkerClient::new(caller, &actor);
        let [running, queued] = [secs(1); 2].map(|time| client.start(time));
        sleep(millis(500)).await;
        actor.stop().await;
        let in_flight = client.start(secs(1));
        assert_eq!(running.await.unwrap(), Ok(1));
        for call in [queued, in_flight] {
            let closed = SendError::MailboxClosed(actor.id().clone());
            assert_eq!(within(AT_ONCE, call).await.unwrap(), Err(closed.into()));
        }
        assert_eq!(worker.handled(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn draining_actor_replies_to_its_queued_calls() {
    let (_world, a, b) = two_nodes(3208).await;
    for caller in [&a, &b] {
        let actor = b.spawn(Worker::default()).await.unwrap();
        let client = WorkerClient::new(caller, &actor);
        let calls = [secs(1); 3].map(|time| client.start(time));
        sleep(millis(500)).await;
        actor.drain().await;
        for (call, number) in calls.into_iter().zip(1..) {
            assert_eq!(call.await.unwrap(), Ok(number));
        }
    }
}

/// The message is a value for a member on the caller's node, and bytes for another one.
#[tokio::test(start_paused = true)]
async fn queued_call_to_a_group_goes_on_to_another_member() {
    let (_world, a, b) = two_nodes(3209).await;
    for (first, second) in [(&a, &a), (&a, &b), (&b, &a), (&b, &b)] {
        let workers = [Worker::default(), Worker::default()];
        let mut actors = Vec::new();
        for (node, worker) in [first, second].into_iter().zip(&workers) {
            actors.push(node.spawn(worker.clone()).in_group(WORKERS).await.unwrap());
        }
        see_workers(&a, 2).await;
        WorkerClient::new(&a, &actors[0]).work(secs(100), Bytes::new()).cast().await.unwrap();
        let client = WorkerClient::new(&a, WORKERS);
        let calls: Vec<_> = (0..20).map(|_| client.start(millis(1))).collect();
        sleep(secs(1)).await;
        assert!(workers[1].handled() < 20, "some calls wait for the first member");
        actors[0].kill();
        for call in calls {
            call.await.unwrap().unwrap();
        }
        assert_eq!(workers.each_ref().map(Worker::handled), [0, 20]);
        actors[1].stop().await;
        see_workers(&a, 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn generated_actor_skips_only_expired_calls() {
    let (_world, a, b) = two_nodes(3210).await;
    for caller in [&a, &b] {
        let worker = Worker::default();
        let client = WorkerClient::new(caller, b.spawn(worker).await.unwrap());
        let work = |time, timeout| client.work(time, Bytes::new()).timeout(timeout);
        let (slow, expired, (), patient) = tokio::join!(
            biased;
            work(secs(3), secs(5)).into_future(),
            work(secs(1), secs(1)).into_future(),
            async { work(millis(1), secs(1)).cast().await.unwrap() },
            work(millis(1), millis(3100)).into_future(),
        );
        assert_eq!((slow, expired, patient), (Ok(1), Err(CallError::Timeout(secs(1))), Ok(3)));
    }
}

/// The last call waits for 98 % of its timeout.
#[tokio::test(start_paused = true)]
async fn burst_that_fits_its_timeout_is_not_skipped() {
    let (_world, a, b) = two_nodes(3211).await;
    let client = WorkerClient::new(&a, b.spawn(Worker::default()).await.unwrap());
    for call in (0..98).map(|_| client.start(millis(50))).collect::<Vec<_>>() {
        call.await.unwrap().unwrap();
    }
}

/// Calls an actor at twice its capacity for 20 s. Returns the replies as a fraction of the capacity.
async fn goodput(client: &WorkerClient, mean: Duration, is_random: bool, timeout: Duration, size: usize) -> f64 {
    let (mut calls, mut random) = (JoinSet::new(), fastrand::Rng::with_seed(1));
    let (payload, end) = (Bytes::from(vec![0; size]), Instant::now() + secs(20));
    let mut ticks = tokio::time::interval(mean / 2);
    while ticks.tick().await < end {
        let time = if is_random { millis(random.u64(1..2 * mean.as_millis() as u64)) } else { mean };
        calls.spawn(client.work(time, payload.clone()).timeout(timeout).into_future());
    }
    let replies = calls.join_all().await.iter().filter(|result| result.is_ok()).count();
    replies as f64 * mean.as_secs_f64() / (secs(20) + timeout).as_secs_f64()
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn actor_does_useful_work_at_twice_its_capacity() {
    let (_world, a, b) = two_nodes(3212).await;
    let cases = [
        ("remote", &a, millis(10), false, millis(500), 0),
        ("local", &b, millis(10), false, millis(500), 0),
        ("random durations", &a, millis(10), true, millis(500), 0),
        ("slow handler", &a, millis(100), false, millis(250), 0),
        ("calls wait for credit", &a, millis(40), false, secs(2), 20_000),
    ];
    for (case, caller, mean, is_random, timeout, size) in cases {
        let client = WorkerClient::new(caller, b.spawn(Worker::default()).await.unwrap());
        let goodput = goodput(&client, mean, is_random, timeout, size).await;
        print_measurement(format_args!("goodput at twice the capacity, {case}: {:.0} %", 100.0 * goodput));
        assert!(goodput > 0.9, "{case}: {goodput}");
        assert!(client.count().await.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn idempotent_call_goes_on_after_a_panic() {
    struct Flaky(bool);

    #[distribute::actor]
    impl Flaky {
        #[idempotent]
        fn get(&self) -> u64 {
            if self.0 {
                std::panic::resume_unwind(Box::new("deliberate panic"));
            }
            7
        }
    }

    const FLAKY: Group<FlakyMessage> = Group::new("flaky");
    let (_world, a, _b) = two_nodes(3213).await;
    let broken = a.spawn(Flaky(true)).in_group(FLAKY).restart(Restart::on_panic(), || Flaky(true)).await.unwrap();
    a.spawn(Flaky(false)).in_group(FLAKY).await.unwrap();
    let client = FlakyClient::new(&a, FLAKY);
    while broken.panics() == 0 {
        assert_eq!(within(AT_ONCE, client.get()).await, Ok(7));
        sleep(secs(1)).await;
    }
}

/// The members of a group receive a call one after the other. All but the last one close their mailbox.
#[tokio::test(start_paused = true)]
async fn dropped_reply_to_is_reported_after_rejections_by_other_members() {
    const MEMBERS: Group<ReplyTo<u64>> = Group::new("members");
    for (is_first_remote, encode_local) in [(true, false), (false, false), (false, true)] {
        let (world, a, _b) = two_nodes(3214).await;
        let mut config = Config::default();
        config.encode_local = encode_local;
        let caller = world.builder("caller", 3).config(config).join(a.name()).start().await.unwrap();
        let join = |node: &Node| {
            let mailbox = node.mailbox();
            node.groups().join(MEMBERS, &mailbox).unwrap();
            mailbox
        };
        let mut changes = caller.groups().subscribe(MEMBERS);
        let mut member = join(if is_first_remote { &a } else { &caller });
        while caller.groups().count(MEMBERS) == 0 {
            within(secs(60), changes.next()).await;
        }
        let call = tokio::spawn(caller.groups().call(MEMBERS, |reply_to| reply_to).into_future());
        for _ in 0..2 {
            sleep(AT_ONCE).await;
            member = join(&caller);
        }
        drop(within(AT_ONCE, member.recv()).await);
        assert_eq!(within(AT_ONCE, call).await.unwrap(), Err(CallError::NoReply), "{is_first_remote}, {encode_local}");
    }
}

/// Both members are on one node, so the reply does not show which of them has sent it.
#[tokio::test(start_paused = true)]
async fn reply_to_a_repeated_call_is_no_success_of_the_silent_member() {
    const MEMBERS: Group<ReplyTo<u64>> = Group::new("members");
    let (_world, a, b) = two_nodes(3215).await;
    let (mut silent, mut healthy) = (b.mailbox(), b.mailbox());
    let mut changes = a.groups().subscribe(MEMBERS);
    b.groups().join(MEMBERS, &silent).unwrap();
    b.groups().join(MEMBERS, &healthy).unwrap();
    while a.groups().count(MEMBERS) < 2 {
        within(secs(60), changes.next()).await;
    }
    let call = || a.groups().call(MEMBERS, |reply_to| reply_to).idempotent().timeout(millis(200));
    // Only retries get a reply at once, so both members seem to take about 100 ms.
    let mut lost = Vec::new();
    let serve = async {
        while let Some(reply_to) = healthy.recv().await {
            match silent.try_recv() {
                Ok(first_attempt) => lost.push(first_attempt),
                Err(_) => sleep(millis(80)).await,
            }
            reply_to.reply(1).await.unwrap();
        }
    };
    let calls = async {
        for _ in 0..100 {
            assert_eq!(call().await, Ok(1));
        }
    };
    tokio::select! {
        () = serve => unreachable!("the mailbox stays open"),
        () = calls => {}
    }
    print_measurement(format!("calls to the silent member: {} of 100", lost.len()));
    assert!((1..=10).contains(&lost.len()), "{}", lost.len());
}
