//! Operations that return a partial result within a handler.

use distribute::error::CallError;
use distribute::groups::Delivery;
use distribute::sim::Conditions;
use distribute::{ActorContext, Group, Method, Node, ReplyTo};
use kit::{World, ip, millis, secs};
use tokio::time::{Instant, sleep};

const MEMBERS: Group<Option<ReplyTo<u64>>> = Group::new("members");
const ECHO: Method<u64, u64> = Method::new("echo");
const COLLECT: Method<String, (u64, u64)> = Method::new("collect");

/// Runs an operation, and returns the numbers of its successes and timeouts.
async fn collect(node: &Node, operation: &str) -> (u64, u64) {
    let count = |results: Vec<Result<u64, CallError>>| {
        let timeouts = results.iter().filter(|result| matches!(result, Err(CallError::Timeout(_)))).count();
        (results.iter().flatten().count(), timeouts)
    };
    let (successes, timeouts) = match operation {
        "gather" => count(node.groups().gather(MEMBERS, Some).await.into_iter().map(|(_, result)| result).collect()),
        "multicall" => {
            let members = node.groups().members(MEMBERS);
            count(node.multicall(members.iter().map(|member| member.node().clone()), ECHO, 1).await)
        }
        "broadcast" => {
            let report = node.groups().broadcast(MEMBERS, &None).await.unwrap();
            (report.delivered(), report.count(Delivery::Unconfirmed))
        }
        "ping_all" => {
            let results = node.membership().ping_all().await;
            let successes = results.iter().filter(|(_, result)| result.is_ok()).count();
            (successes, results.len() - successes)
        }
        _ => {
            let report = node.join_report().await;
            (report.connected().count(), 1 - report.failed().count())
        }
    };
    (successes as u64, timeouts as u64)
}

struct Collector;

#[distribute::actor]
impl Collector {
    async fn collect(&self, context: &ActorContext<CollectorMessage>, operation: String) -> (u64, u64) {
        collect(&context.node().unwrap(), &operation).await
    }
}

/// Returns a caller, a node that serves [`COLLECT`], and a frozen node. The first and the last are in [`MEMBERS`].
async fn cluster(world: &World) -> [Node; 3] {
    let caller = world.node_without_probes("caller", 1).await;
    let join = |name, host| world.builder(name, host).config(kit::config_without_probes()).join(caller.name());
    let frozen = join("frozen", 3).start().await.unwrap();
    frozen.ready().await.unwrap();
    for node in [&caller, &frozen] {
        node.handle(ECHO, |n| async move { n }).unwrap();
        let mut mailbox = node.mailbox();
        node.groups().join(MEMBERS, &mailbox).unwrap();
        tokio::spawn(async move {
            while let Some(request) = mailbox.recv().await {
                request.inspect(|reply_to| reply_to.try_reply(1).unwrap());
            }
        });
    }
    let server = join("server", 2).start().await.unwrap();
    let mut changes = server.groups().subscribe(MEMBERS);
    while server.groups().count(MEMBERS) < 2 {
        changes.next().await;
    }
    serve(&server);
    assert_eq!(collect(&server, "gather").await, (2, 0));
    world.network.freeze(ip(3));
    [caller, server, frozen]
}

fn serve(node: &Node) {
    let weak = node.downgrade();
    node.handle(COLLECT, move |operation| {
        let node = weak.upgrade().unwrap();
        async move { collect(&node, &operation).await }
    })
    .unwrap();
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn handler_responds_with_a_partial_result() {
    for (latency, timeout) in [(millis(0), millis(50)), (millis(1), secs(5)), (millis(100), secs(1))] {
        for operation in ["gather", "multicall", "broadcast", "ping_all"] {
            // A call to an actor does not shorten its broadcasts.
            for is_actor in [false, true].into_iter().filter(|is_actor| !is_actor || operation != "broadcast") {
                let world = World::new(3251);
                world.network.set_conditions(Conditions::default().latency(latency));
                let [caller, server, _frozen] = cluster(&world).await;
                let (actor, start) = (server.spawn(Collector).await.unwrap(), Instant::now());
                let result = match is_actor {
                    true => CollectorClient::new(&caller, actor).collect(operation.into()).timeout(timeout).await,
                    false => caller.call(server.name(), COLLECT, operation.into()).timeout(timeout).await,
                };
                let case = format!("{operation} within {timeout:?}, actor: {is_actor}");
                assert_eq!(result, Ok((1, 1)), "{case}");
                assert!(start.elapsed() > timeout * 3 / 4, "{case}: most of the time is used");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn handler_responds_with_a_partial_join_report() {
    let world = World::new(3252);
    let seed = world.node("seed", 1).await;
    world.network.cut(ip(2), ip(3));
    let node = world.builder("node", 2).join(seed.name()).join("absent@10.0.0.3").start().await.unwrap();
    serve(&node);
    sleep(millis(100)).await;
    assert_eq!(seed.call(node.name(), COLLECT, "join_report".into()).timeout(secs(1)).await, Ok((1, 1)));
}
