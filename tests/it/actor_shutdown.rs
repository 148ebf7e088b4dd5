//! Actors while their node drains or shuts down.

use std::time::Duration;

use distribute::actor::{Exit, from_fn};
use distribute::error::{CallError, SendError};
use distribute::sim::Conditions;
use distribute::{ActorContext, ActorRef, Bytes, Config, Group, Method, Node, ReplyTo};
use kit::{World, millis, secs, within};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::actor_calls::{WORKERS, Worker, WorkerClient, see_workers, two_nodes};

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_queued_calls_and_rejects_later_ones() {
    let (_world, a, b) = two_nodes(3221).await;
    let worker = Worker::default();
    let client = WorkerClient::new(&a, b.spawn(worker.clone()).await.unwrap());
    let calls = [secs(1); 3].map(|time| client.start(time));
    sleep(millis(100)).await;
    client.work(secs(1), Bytes::new()).cast().await.unwrap();
    sleep(millis(100)).await;
    let shutdown = tokio::spawn(b.shutdown().into_future());
    sleep(millis(100)).await;
    assert_eq!(within(millis(100), client.start(secs(1))).await.unwrap(), Err(CallError::ShuttingDown));
    shutdown.await.unwrap();
    assert_eq!(worker.handled(), 4);
    for (call, number) in calls.into_iter().zip(1..) {
        assert_eq!(call.await.unwrap(), Ok(number));
    }
}

#[tokio::test(start_paused = true)]
async fn calls_that_are_unread_at_the_shutdown_timeout_are_not_done() {
    let (_world, a, b) = two_nodes(3222).await;
    let worker = Worker::default();
    let actor = b.spawn(worker.clone()).await.unwrap();
    let client = WorkerClient::new(&a, &actor);
    let [running, queued] = [secs(3), millis(1)].map(|time| client.start(time));
    sleep(millis(100)).await;
    assert_eq!(b.drain().timeout(millis(100)).await, 1);
    within(secs(2), b.shutdown().timeout(millis(100))).await;
    assert_eq!(running.await.unwrap(), Err(CallError::Disconnected(b.id())));
    assert_eq!(queued.await.unwrap(), Err(CallError::ShuttingDown));
    actor.wait().await;
    assert_eq!(worker.handled(), 1);
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_actors_which_still_accept_calls() {
    let (_world, a, b) = two_nodes(3223).await;
    let worker = Worker::default();
    let client = WorkerClient::new(&a, b.spawn(worker.clone()).await.unwrap());
    let _calls = [secs(1); 2].map(|time| client.start(time));
    sleep(millis(100)).await;
    assert_eq!((b.drain().await, worker.handled()), (0, 2));
    assert_eq!(client.start(secs(1)).await.unwrap(), Ok(3));
}

#[tokio::test(start_paused = true)]
async fn handler_calls_a_local_actor_during_the_shutdown() {
    const SLOW: Method<(), Option<u64>> = Method::new("slow");
    let (_world, a, b) = two_nodes(3224).await;
    let client = WorkerClient::new(&b, b.spawn(Worker::default()).await.unwrap());
    b.handle(SLOW, move |()| {
        let client = client.clone();
        async move {
            sleep(secs(1)).await;
            client.work(secs(1), Bytes::new()).await.ok()
        }
    })
    .unwrap();
    let call = tokio::spawn(a.call(b.name(), SLOW, ()).into_future());
    sleep(millis(100)).await;
    b.shutdown().await;
    assert_eq!(call.await.unwrap(), Ok(Some(1)));
}

#[tokio::test(start_paused = true)]
async fn shutdown_waits_for_deferred_replies_until_their_deadline() {
    let (_world, a, b) = two_nodes(3225).await;
    type Request = (Duration, ReplyTo<u64>);
    let defer = from_fn((), async |(): &mut (), (time, reply_to): Request, _: &ActorContext<Request>| {
        tokio::spawn(async move {
            sleep(time).await;
            reply_to.reply(1).await
        });
    });
    let address = b.spawn(defer).await.unwrap().address().bind(&a);
    let call = |time| tokio::spawn(address.call(move |reply_to| (time, reply_to)).timeout(secs(2)).into_future());
    let (replied, forgotten) = (call(secs(1)), call(secs(100)));
    sleep(millis(100)).await;
    within(secs(3), b.shutdown()).await;
    assert_eq!((replied.await.unwrap(), forgotten.await.unwrap()), (Ok(1), Err(CallError::Timeout(secs(2)))));
}

#[tokio::test(start_paused = true)]
async fn actor_that_is_never_idle_does_not_delay_the_shutdown() {
    let (_world, _a, b) = two_nodes(3226).await;
    let ticker = from_fn((), async |(): &mut (), (): (), context: &ActorContext<()>| {
        let _ = context.address().try_send(());
        sleep(millis(100)).await;
    });
    b.spawn(ticker).await.unwrap().address().send(()).await.unwrap();
    sleep(secs(1)).await;
    assert_eq!(within(secs(1), b.drain()).await, 0);
    within(secs(2), b.shutdown()).await;
}

#[tokio::test(start_paused = true)]
async fn actors_that_shut_their_node_down_do_not_wait_for_each_other() {
    const STOPPERS: Group<()> = Group::new("stoppers");
    let (_world, _a, b) = two_nodes(3227).await;
    let stopper = |_| {
        from_fn((), async |(): &mut (), (): (), context: &ActorContext<()>| {
            context.node().unwrap().shutdown().await;
        })
    };
    let pool = b.spawn_pool(STOPPERS, 2, stopper).await.unwrap();
    b.groups().broadcast(STOPPERS, &()).await.unwrap();
    within(secs(2), pool.wait()).await;
}

/// Whether an actor shuts its node down or only drains it, and the reply when that has ended.
type Stop = (bool, ReplyTo<u64>);

/// Starts a node with an actor that stops it 100 ms after a request.
async fn node_with_stopper() -> (Node, ActorRef<Stop>) {
    let mut config = Config::default();
    config.mailbox_capacity = 2;
    let node = World::new(3228).builder("a", 1).config(config).start().await.unwrap();
    let stopper = from_fn((), async |(): &mut (), (is_shutdown, reply_to): Stop, context: &ActorContext<Stop>| {
        sleep(millis(100)).await;
        let node = context.node().unwrap();
        if is_shutdown {
            node.shutdown().await
        } else {
            assert_eq!(node.drain().await, 0)
        }
        let _ = reply_to.reply(1).await;
    });
    let stopper = node.spawn(stopper).await.unwrap();
    (node, stopper)
}

fn stop(stopper: &ActorRef<Stop>, is_shutdown: bool) -> impl Future<Output = Result<u64, CallError>> + use<> {
    stopper.address().call(move |reply_to| (is_shutdown, reply_to)).into_future()
}

#[tokio::test(start_paused = true)]
async fn handlers_stop_waiting_for_an_actor_that_stops_their_node() {
    const STOP: Method<bool, ()> = Method::new("stop");
    for is_shutdown in [true, false] {
        let (node, stopper) = node_with_stopper().await;
        let actor = stopper.clone();
        let (results, mut received) = tokio::sync::mpsc::unbounded_channel();
        let handler = move |is_shutdown| {
            let (call, results) = (stop(&actor, is_shutdown), results.clone());
            async move { results.send(call.await).unwrap() }
        };
        node.handle(STOP, handler).unwrap();
        // One call is handled, two are in the mailbox, and one waits for space.
        let calls: JoinSet<_> = (0..4).map(|_| node.call(node.name(), STOP, is_shutdown).into_future()).collect();
        assert!(within(secs(1), calls.join_all()).await.iter().all(Result::is_ok));
        let results: Vec<_> = std::iter::from_fn(|| received.try_recv().ok()).collect();
        let count = |error: CallError| results.iter().filter(|result| **result == Err(error.clone())).count();
        let errors = [
            CallError::NoReply,
            SendError::Shutdown.into(),
            SendError::Deadlock(stopper.address().id().clone()).into(),
        ];
        assert_eq!(errors.map(count), [1, 2, 1], "{results:?}");
        // The actor would need 100 ms for each of the failed calls.
        assert_eq!(within(millis(50), stopper.drain()).await, Exit::Stopped);
    }
}

#[tokio::test(start_paused = true)]
async fn hook_stops_waiting_for_the_actor_that_started_it_but_other_tasks_wait() {
    let (node, stopper) = node_with_stopper().await;
    let (done, results) = tokio::sync::oneshot::channel();
    let actor = stopper.clone();
    node.before_drain(move |_| async move { done.send((stop(&actor, false).await, actor.wait().await)).unwrap() })
        .unwrap();
    assert_eq!(
        within(secs(1), async { tokio::join!(stop(&stopper, false), stop(&stopper, false)) }).await,
        (Ok(1), Ok(1))
    );
    assert_eq!(
        results.await.unwrap(),
        (Err(SendError::Deadlock(stopper.address().id().clone()).into()), Exit::Running)
    );
}

#[tokio::test(start_paused = true)]
async fn handler_receives_a_deferred_reply_of_an_actor_that_drains_its_node() {
    const ASK: Method<(), Option<u64>> = Method::new("ask");
    let node = World::new(3229).node("a", 1).await;
    let actor =
        from_fn((), async |(): &mut (), reply_to: Option<ReplyTo<u64>>, context: &ActorContext<_>| match reply_to {
            Some(reply_to) => {
                context.address().send(None).await.unwrap();
                tokio::spawn(async move {
                    sleep(millis(50)).await;
                    reply_to.reply(7).await
                });
            }
            None => assert_eq!(context.node().unwrap().drain().await, 0),
        });
    let address = node.spawn(actor).await.unwrap().address().clone();
    node.handle(ASK, move |()| {
        let call = address.call(Some);
        async { call.await.ok() }
    })
    .unwrap();
    assert_eq!(node.call(node.name(), ASK, ()).await, Ok(Some(7)));
}

#[tokio::test(start_paused = true)]
async fn drain_does_not_wait_for_an_actor_that_gathers_from_the_actor_that_drains() {
    const STOPPERS: Group<Stop> = Group::new("stoppers");
    let node = World::new(3230).node("a", 1).await;
    let drain = async |(): &mut (), (_, reply_to): Stop, context: &ActorContext<Stop>| {
        reply_to.reply(context.node().unwrap().drain().await as u64).await.unwrap();
    };
    let gather = async |(): &mut (), (_, reply_to): Stop, context: &ActorContext<Stop>| {
        let mut results = context.node().unwrap().groups().gather(STOPPERS, |reply_to| (false, reply_to)).await;
        reply_to.reply(results.remove(0).1.unwrap()).await.unwrap();
    };
    let _stopper = node.spawn(from_fn((), drain)).in_group(STOPPERS).await.unwrap();
    let gatherer = node.spawn(from_fn((), gather)).await.unwrap();
    assert_eq!(within(secs(1), stop(&gatherer, false)).await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn drain_does_not_wait_for_actors_that_wait_for_the_actor_that_drains() {
    let (node, mut next) = node_with_stopper().await;
    for _ in 0..2 {
        let forward = async |next: &mut ActorRef<Stop>, (is_shutdown, reply_to): Stop, _: &ActorContext<Stop>| {
            let _ = reply_to.reply(stop(next, is_shutdown).await.unwrap() + 1).await;
        };
        next = node.spawn(from_fn(next, forward)).await.unwrap();
    }
    assert_eq!(within(secs(1), stop(&next, false)).await, Ok(3));
}

#[tokio::test(start_paused = true)]
async fn actor_waits_for_the_end_of_the_actor_that_shuts_their_node_down() {
    let (node, stopper) = node_with_stopper().await;
    let supervise = async |stopper: &mut ActorRef<Stop>, (): (), _: &ActorContext<()>| {
        assert_eq!(stopper.wait().await, Exit::Stopped);
    };
    let supervisor = node.spawn(from_fn(stopper.clone(), supervise)).await.unwrap();
    supervisor.address().send(()).await.unwrap();
    tokio::spawn(stop(&stopper, true));
    assert_eq!(within(secs(1), supervisor.wait()).await, Exit::Stopped);
}

#[derive(Clone, Copy, Debug)]
enum Restarted {
    Node,
    StoppedActor,
    DrainedActor,
}

/// Makes 2,500 calls in five seconds to three replicas, each of which is replaced meanwhile.
async fn rolling_restart(seed: u64, restarted: Restarted, conditions: Conditions, time: Duration) {
    let world = World::new(seed);
    world.network.set_conditions(conditions);
    let (caller, worker) = (world.node("caller", 9).await, Worker::default());
    let start = async |host: u8| {
        let node = world.builder("replica", host).join(caller.name()).start().await.unwrap();
        node.ready().await.unwrap();
        (node.spawn(worker.clone()).in_group(WORKERS).await.unwrap(), node)
    };
    let replicas = [start(1).await, start(2).await, start(3).await];
    see_workers(&caller, 3).await;
    let client = WorkerClient::new(&caller, WORKERS);
    let calling = async {
        let (mut calls, mut ticks) = (JoinSet::new(), tokio::time::interval(millis(2)));
        for _ in 0..2500 {
            ticks.tick().await;
            calls.spawn(client.work(time, Bytes::new()).into_future());
        }
        calls.join_all().await
    };
    let restarting = async {
        let (mut replaced, begin) = (Vec::new(), Instant::now());
        for ((actor, node), host) in replicas.iter().zip(1..) {
            sleep(millis(500)).await;
            match restarted {
                Restarted::Node => node.shutdown().await,
                Restarted::StoppedActor => drop(actor.stop().await),
                Restarted::DrainedActor => drop(actor.drain().await),
            }
            match restarted {
                Restarted::Node => replaced.push(start(host).await),
                _ => drop(node.spawn(worker.clone()).in_group(WORKERS).await.unwrap()),
            }
        }
        (replaced, begin.elapsed())
    };
    let (results, (_replaced, elapsed)) = tokio::join!(calling, restarting);
    let case = format!("seed {seed}, {restarted:?}, {time:?} per call, restarts took {elapsed:?}");
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    assert_eq!(errors, [], "{case}");
    assert_eq!(worker.handled(), 2500, "each call runs once: {case}");
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn rolling_restart_of_nodes_with_actors_fails_no_call() {
    let lan = || Conditions::default().latency(millis(1));
    rolling_restart(3231, Restarted::Node, lan(), millis(3)).await;
    rolling_restart(3232, Restarted::Node, Conditions::default().latency(millis(20)), Duration::ZERO).await;
    rolling_restart(3233, Restarted::Node, lan().jitter(millis(4)).loss(0.01), millis(3)).await;
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn rolling_restart_of_actors_fails_no_call() {
    let conditions = || Conditions::default().latency(millis(5)).jitter(millis(4)).loss(0.01);
    rolling_restart(3234, Restarted::StoppedActor, conditions(), millis(3)).await;
    rolling_restart(3235, Restarted::DrainedActor, conditions(), millis(3)).await;
}
