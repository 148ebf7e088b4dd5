//! Services that change their groups, and calls that select their servers.

use std::assert_matches;
use std::collections::BTreeSet;

use distribute::error::{RegistryError, SendError};
use distribute::rpc::{ServiceHandle, StreamResult, StreamSender};
use distribute::{Group, Node, NodeName, ReplyTo, Retry};
use kit::{World, until};

const SMALL: Group<()> = Group::new("small");
const BIG: Group<()> = Group::new("big");

#[distribute::service]
trait Model {
    async fn server(&self) -> NodeName;
    async fn tokens(&self, tokens: StreamSender<NodeName>) -> StreamResult;
}

struct Server(NodeName);

impl Model for Server {
    async fn server(&self) -> NodeName {
        self.0.clone()
    }

    async fn tokens(&self, mut tokens: StreamSender<NodeName>) -> StreamResult {
        while tokens.send(self.0.clone()).await.is_ok() {
            tokio::time::sleep(kit::secs(1)).await;
        }
        Ok(())
    }
}

async fn serve(node: &Node) -> ServiceHandle {
    node.serve(ModelServer::new(Server(node.name().clone()))).in_group(SMALL).in_group(BIG).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn running_service_changes_its_groups() {
    let node = World::new(1).node("a", 1).await;
    let counts = || [SMALL, BIG].map(|group| node.groups().count(group));
    let service = serve(&node).await;
    assert_eq!(counts(), [1, 1]);
    let mut tokens = ModelClient::new(&node, SMALL).tokens().await.unwrap();
    tokens.next().await.unwrap().unwrap();
    service.leave(SMALL).unwrap();
    assert_eq!(counts(), [0, 1]);
    assert_matches!(service.leave(SMALL), Err(RegistryError::NotJoined(_)));
    tokens.next().await.unwrap().unwrap();
    service.stop();

    let without_groups = node.serve(ModelServer::new(Server(node.name().clone()))).await.unwrap();
    without_groups.join(SMALL).unwrap();
    ModelClient::new(&node, SMALL).server().await.unwrap();
    without_groups.stop();
    until("both have left", || counts() == [0, 0]).await;
}

async fn servers_of_keys(caller: &Node) -> Vec<NodeName> {
    let model = ModelClient::new(caller, SMALL);
    futures_util::future::try_join_all((0..30).map(|key| model.server().key(key).into_future())).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn callers_in_all_zones_agree_on_the_server_of_a_key_and_on_the_next_one() {
    let world = World::new(1);
    let nodes = kit::start_cluster((1..=3).map(|host| world.builder("n", host).zone(format!("zone-{host}")))).await;
    let mut services = Vec::new();
    for node in &nodes {
        services.push(serve(node).await);
    }
    until("all know the servers", || nodes.iter().all(|node| node.groups().count(SMALL) == 3)).await;
    let before = servers_of_keys(&nodes[0]).await;
    assert_eq!(BTreeSet::from_iter(&before).len(), 3);
    assert_eq!(servers_of_keys(&nodes[1]).await, before);
    for (key, server) in before.iter().enumerate().take(5) {
        let mut tokens = ModelClient::new(&nodes[2], SMALL).tokens().key(key).await.unwrap();
        assert_eq!(tokens.next().await.unwrap().as_ref(), Ok(server));
    }

    // The first caller fails over, because it has not seen the change.
    services.pop().unwrap().stop();
    let after = servers_of_keys(&nodes[0]).await;
    assert!(before.iter().zip(&after).all(|(before, after)| (before == after) != (before == nodes[2].name())));
    until("the server has left", || nodes[1].groups().count(SMALL) == 2).await;
    assert_eq!(servers_of_keys(&nodes[1]).await, after);
}

#[tokio::test(start_paused = true)]
async fn timeouts_of_one_key_move_no_other_key() {
    const WORK: distribute::Method<bool, NodeName> = distribute::Method::new("work");
    let nodes = World::new(1).cluster(3).await;
    for node in &nodes {
        let name = node.name().clone();
        let handler = move |hangs| {
            let name = name.clone();
            async move { if hangs { std::future::pending().await } else { name } }
        };
        node.handle(WORK, handler).unwrap().join(SMALL).unwrap();
    }
    until("the caller knows the servers", || nodes[0].groups().count(SMALL) == 3).await;
    let call = |key: u32, hangs| nodes[0].call(SMALL, WORK, hangs).key(key).timeout(kit::millis(100)).into_future();
    let servers = || futures_util::future::try_join_all((0..30).map(|key| call(key, false)));
    let before = servers().await.unwrap();
    for _ in 0..5 {
        call(0, true).await.unwrap_err();
    }
    assert_eq!(servers().await.unwrap(), before);
}

#[tokio::test(start_paused = true)]
async fn key_selects_one_mailbox_and_passes_the_pool_of_a_dead_node() {
    const POOL: Group<ReplyTo<(usize, u8)>> = Group::new("pool");
    let world = World::new(1);
    let nodes = world.cluster(2).await;
    for (at, node) in nodes.iter().enumerate() {
        for index in 0..30 {
            let mut mailbox = node.mailbox();
            node.groups().join(POOL, &mailbox).unwrap();
            tokio::spawn(async move {
                while let Some(to) = mailbox.recv().await {
                    let _ = to.reply((at, index)).await;
                }
            });
        }
    }
    until("all know the pool", || nodes.iter().all(|node| node.groups().count(POOL) == 60)).await;
    let members = async |caller: &Node| {
        let calls = (0..20).map(|key| caller.groups().call(POOL, |to| to).key(key).idempotent().into_future());
        futures_util::future::try_join_all(calls).await.unwrap()
    };
    let before = members(&nodes[0]).await;
    assert!(BTreeSet::from_iter(&before).len() > 10);
    assert_eq!(members(&nodes[1]).await, before);
    world.network.kill(kit::ip(2));
    let after = kit::within(kit::secs(1), members(&nodes[0])).await;
    assert!(before.iter().zip(after).all(|(before, after)| *before == after || before.0 == 1));
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn rolling_restart_fails_no_call_with_a_key_and_returns_all_keys() {
    let world = World::new(1);
    let mut servers = kit::start_cluster((1..=4).map(|host| world.builder("n", host))).await;
    let caller = servers.remove(0);
    for server in &servers {
        serve(server).await;
    }
    let complete = || until("the caller knows the servers", || caller.groups().count(SMALL) == 3);
    complete().await;
    let before = servers_of_keys(&caller).await;
    let restarts = async {
        for (host, server) in (2..).zip(&mut servers) {
            server.shutdown().await;
            *server = world.builder("n", host).join(caller.name()).start().await.unwrap();
            serve(server).await;
            complete().await;
        }
    };
    let load = async {
        loop {
            servers_of_keys(&caller).await;
        }
    };
    tokio::select! {
        biased;
        () = restarts => {}
        () = load => {}
    }
    assert_eq!(servers_of_keys(&caller).await, before);
}

#[tokio::test(start_paused = true)]
async fn gather_returns_the_result_of_each_server() {
    let world = World::new(1);
    let nodes = world.cluster(3).await;
    let model = ModelClient::new(&nodes[0], BIG);
    assert_eq!(model.server().gather().await, Err(SendError::NotFound("big".to_owned()).into()));
    let (patient, _) = tokio::join!(biased; model.server().retry(Retry::new()).gather(), serve(&nodes[0]));
    assert_eq!(patient.unwrap().len(), 1);
    for node in &nodes[1..] {
        serve(node).await;
    }
    until("the caller knows the servers", || nodes[0].groups().count(BIG) == 3).await;
    world.network.kill(kit::ip(3));
    let results = tokio::spawn(model.server().timeout(kit::millis(100)).gather()).await.unwrap().unwrap();
    assert!(results.iter().map(|(node, _)| node).eq(nodes.iter().map(Node::name)));
    assert_eq!(Vec::from_iter(results.iter().map(|(node, result)| result.as_ref() == Ok(node))), [true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn gather_with_retries_leaves_a_handler_time_for_its_response() {
    const COUNT: distribute::Method<(), usize> = distribute::Method::new("count");
    let world = World::new(1);
    let nodes = world.cluster(2).await;
    for node in &nodes {
        serve(node).await;
    }
    until("the caller knows the servers", || nodes[0].groups().count(BIG) == 2).await;
    let model = ModelClient::new(&nodes[0], BIG);
    let count = move |()| {
        let results = model.server().idempotent().retry(Retry::new()).gather();
        async move { results.await.unwrap().iter().filter(|(_, result)| result.is_ok()).count() }
    };
    nodes[0].handle(COUNT, count).unwrap();
    world.network.kill(kit::ip(2));
    assert_eq!(nodes[0].call(nodes[0].name(), COUNT, ()).timeout(kit::secs(1)).await, Ok(1));
}

#[tokio::test(start_paused = true)]
async fn stream_is_retried_until_a_handler_starts() {
    let nodes = World::new(1).cluster(2).await;
    let first_token = async |model: ModelClient, total| {
        let mut tokens = model.tokens().retry(Retry::new()).total_timeout(kit::millis(total)).await?;
        tokens.next().await.unwrap()
    };
    let of_group = first_token(ModelClient::new(&nodes[0], SMALL), 5000);
    let of_node = first_token(ModelClient::new(&nodes[0], nodes[1].name()), 5000);
    let impatient = async {
        let failed = kit::within(kit::millis(300), first_token(ModelClient::new(&nodes[0], SMALL), 300)).await;
        serve(&nodes[1]).await;
        failed
    };
    let (of_group, of_node, failed) = tokio::join!(biased; of_group, of_node, impatient);
    assert_eq!([&of_group.unwrap(), &of_node.unwrap()], [nodes[1].name(); 2]);
    assert_eq!(failed.unwrap_err().effect(), distribute::Effect::NotDone);
}

#[tokio::test(start_paused = true)]
async fn stream_whose_handler_has_started_is_retried_only_if_it_is_idempotent() {
    const FAIL: distribute::Method<(), ()> = distribute::Method::new("fail");
    let node = World::new(1).node("a", 1).await;
    let (starts, started) = tokio::sync::mpsc::unbounded_channel();
    let handler = move |(), _| {
        starts.send(()).unwrap();
        std::future::pending()
    };
    node.handle_stream(FAIL, handler).unwrap();
    for (method, total) in [(FAIL, 1), (FAIL.idempotent(), 4)] {
        let call = node.call_stream(node.name(), method, ()).timeout(kit::millis(10)).retry(Retry::new().attempts(3));
        call.await.unwrap().next().await.unwrap().unwrap_err();
        assert_eq!(started.len(), total);
    }
}
