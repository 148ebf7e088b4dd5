//! Operations of a client on poor links. Where a plain call succeeds, each of them must succeed.

use std::time::Duration;

use distribute::election::Voters;
use distribute::inspect::InspectionClient;
use distribute::monitor::DownReason;
use distribute::node::NodeBuilder;
use distribute::rpc::{RequestStream, StreamResult, StreamSender};
use distribute::sim::{Conditions, Nat};
use distribute::{Bytes, Config, Group, Message, Method, Name, Node, ReplyTo, Topic};
use distribute_entities::store::Store;
use distribute_entities::{Entities, HostError, LocalOutbox, MemoryStore, Queue, Queues, RemoteStore};
use distribute_feeds::Feed;
use kit::{World, ip, millis, secs, start_cluster};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::cluster::{KIND, eager};
use crate::log::Log;
use crate::queues::Inbox;

const GENEROUS: Duration = secs(60);

/// Hosts of the servers, and of the clients.
pub(crate) const SERVERS: [u8; 3] = [1, 2, 3];
pub(crate) const SHOP: u8 = 100;
pub(crate) const NEIGHBOUR: u8 = 101;
const TWIN: u8 = 102;

pub(crate) const TILLS: Group<()> = Group::new("tills");
const DESKS: Group<Question> = Group::new("desks");

type Outcome = Result<(), Box<dyn std::error::Error>>;

#[derive(Serialize, Deserialize, Message)]
struct Question(ReplyTo<u8>);

#[distribute::service]
trait Till {
    async fn double(&self, number: u64) -> u64;
    async fn count(&self, numbers: StreamSender<u64>) -> StreamResult;
    async fn echo(&self, requests: RequestStream<Bytes>, responses: StreamSender<Bytes>) -> StreamResult;
}

struct Server;

impl Till for Server {
    async fn echo(&self, mut requests: RequestStream<Bytes>, mut responses: StreamSender<Bytes>) -> StreamResult {
        while let Some(Ok(bytes)) = requests.next().await {
            responses.send(bytes).await.unwrap();
        }
        Ok(())
    }

    async fn double(&self, number: u64) -> u64 {
        2 * number
    }

    async fn count(&self, mut numbers: StreamSender<u64>) -> StreamResult {
        for number in 0..3 {
            numbers.send(number).await.unwrap();
        }
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Link {
    LongRoundTrip,
    /// Also between the servers.
    LongRoundTrips,
    /// An upload fills 256 kbit/s.
    FullLine,
    HardNat,
    Tunnel,
    LongTunnel,
    StartDuringOutage,
    /// A firewall lets the shop reach only one server.
    OneServer,
}

struct Chain {
    world: World,
    link: Link,
    servers: Vec<Node>,
    shop: Node,
}

async fn start_servers(world: &World) -> Vec<Node> {
    let builders = SERVERS.map(|host| world.builder("server", host).listen_for_tunnels(([0, 0, 0, 0], 80).into()));
    let servers = start_cluster(builders).await;
    let store = MemoryStore::new();
    RemoteStore::serve(&servers[0], store.connect()).await.unwrap();
    for server in &servers {
        server.serve(TillServer::new(Server)).in_group(TILLS).await.unwrap();
        eager(Entities::<Log>::new(server).host(store.connect())).await.unwrap();
        Queues::new(server).host(store.connect()).balance_delay(Duration::ZERO).max_moves(1024).await.unwrap();
        let mut desk = server.mailbox();
        server.groups().join(DESKS, &desk).unwrap();
        tokio::spawn(async move {
            while let Some(Question(reply_to)) = desk.recv().await {
                let _ = reply_to.reply(7).await;
            }
        });
    }
    servers
}

/// Connects a host by a link, and returns the builder of its node.
pub(crate) fn client(world: &World, link: Link, name: &str, host: u8) -> NodeBuilder {
    let network = &world.network;
    let path = match link {
        Link::LongRoundTrip | Link::LongRoundTrips | Link::LongTunnel => Conditions::default().latency(millis(600)),
        Link::FullLine => Conditions::default().latency(millis(40)).bandwidth(32_000).queue(64_000),
        _ => Conditions::default().latency(millis(40)),
    };
    for other in SERVERS.into_iter().chain([SHOP]) {
        network.set_conditions_between(ip(host), ip(other), path.clone());
        network.set_conditions_between(ip(other), ip(host), path.clone());
    }
    let builder = match link {
        Link::HardNat => world.builder_on(&network.nat(ip(host), Nat::hard()).host([192, 168, 0, 2]), name),
        Link::Tunnel | Link::LongTunnel => {
            network.block_udp(ip(host), true);
            world.builder(name, host).tunnel(format!("ws://{}", ip(SERVERS[0])))
        }
        _ => world.builder(name, host),
    };
    builder.client().outbound_only().join(format!("server@{}", ip(SERVERS[0])))
}

impl Chain {
    async fn start(link: Link) -> Self {
        let world = World::with_fallback(kit::test_env::seeds(1..2).start);
        let network = &world.network;
        match link {
            Link::LongRoundTrips => network.set_conditions(Conditions::default().latency(millis(600))),
            Link::OneServer => network.partition(&[ip(SHOP)], &[ip(SERVERS[1]), ip(SERVERS[2])]),
            Link::StartDuringOutage => network.partition(&[ip(SHOP)], &SERVERS.map(ip)),
            _ => {}
        }
        let servers = start_servers(&world).await;
        let shop = client(&world, link, "shop", SHOP).start().await.unwrap();
        if link == Link::StartDuringOutage {
            sleep(secs(120)).await;
            network.heal_all();
        }
        kit::within(GENEROUS, shop.ready()).await.unwrap();
        if link == Link::FullLine {
            for server in &servers {
                let mut inbox = server.mailbox::<Bytes>();
                let address = inbox.address().bind(&shop);
                tokio::spawn(async move { while inbox.recv().await.is_some() {} });
                tokio::spawn(async move { while address.send(vec![0; 100_000].into()).await.is_ok() {} });
            }
            sleep(secs(20)).await;
        }
        Self { world, link, servers, shop }
    }

    async fn plain_calls(&self) -> Outcome {
        for server in &self.servers {
            assert_eq!(TillClient::new(&self.shop, server.name()).double(1).timeout(GENEROUS).await?, 2);
        }
        Ok(())
    }

    async fn services(&self) -> Outcome {
        let tills = TillClient::new(&self.shop, TILLS);
        assert_eq!(tills.double(2).timeout(GENEROUS).await?, 4);
        let mut numbers = tills.count().timeout(GENEROUS).await?;
        for expected in [Some(0), Some(1), Some(2), None] {
            assert_eq!(numbers.next().await.transpose()?, expected);
        }
        Ok(())
    }

    async fn calls_to_mailboxes(&self) -> Outcome {
        assert_eq!(self.shop.groups().call(DESKS, Question).timeout(GENEROUS).await?, 7);
        let answers = self.shop.groups().gather(DESKS, Question).timeout(GENEROUS).await;
        assert_eq!(answers.into_iter().map(|(_, answer)| answer).collect::<Result<Vec<_>, _>>()?, [7; 3]);
        Ok(())
    }

    async fn messages_and_monitors(&self) -> Outcome {
        for (from, to) in [(&self.shop, &self.servers[1]), (&self.servers[2], &self.shop)] {
            let group = Group::<u64>::parse(to.name().local())?;
            let mut changes = from.groups().subscribe(group.clone());
            let mut inbox = to.mailbox();
            let monitor = from.monitor(&inbox);
            to.groups().join(group.clone(), &inbox)?;
            while from.groups().count(group.clone()) == 0 {
                changes.next().await;
            }
            inbox.address().bind(from).send(0).await?;
            assert_eq!(from.groups().send_all(group.clone(), &1).await?.accepted(), 1);
            assert_eq!(from.groups().broadcast(group, &2).timeout(GENEROUS).await?.delivered(), 1);
            for number in 0..3 {
                assert_eq!(inbox.recv().await, Some(number));
            }
            drop(inbox);
            assert_eq!(monitor.await.reason, DownReason::Closed);
        }
        Ok(())
    }

    async fn names(&self) -> Outcome {
        const NAME: Name<u64> = Name::new("name");
        let [near, far] = [self.servers[1].mailbox(), self.shop.mailbox()];
        let registration = self.shop.registry().register(NAME, &far).everywhere().timeout(GENEROUS).await?;
        assert_eq!(self.servers[1].registry().lookup(NAME)?.id(), &far.id());
        registration.update(|_| Some("open".into())).timeout(GENEROUS).await?;
        self.servers[1].registry().register(NAME, &near).replace(&far).timeout(GENEROUS).await?;
        registration.lost().await;
        Ok(self.shop.registry().unregister(NAME, &near).timeout(GENEROUS).await?)
    }

    async fn membership_and_topics(&self) -> Outcome {
        const NEWS: Topic<u64> = Topic::new("news");
        for (_, result) in self.shop.membership().ping_all().timeout(GENEROUS).await {
            result?;
        }
        let mut news = self.servers[2].gossip().subscribe(NEWS);
        self.shop.gossip().publish(NEWS, &1).await?;
        assert_eq!(news.next().await.map(|publication| publication.value), Some(1));
        Ok(())
    }

    async fn entities(&self) -> Outcome {
        for key in ["a", "b", "c", "d"] {
            assert_eq!(Entities::<Log>::new(&self.shop).get(key).append(1).timeout(GENEROUS).await?, 1);
        }
        Ok(())
    }

    async fn feeds_to_and_from_the_shop(&self) -> Outcome {
        for (name, from, to) in [("prices", &self.servers[1], &self.shop), ("sales", &self.shop, &self.servers[1])] {
            let feed = Feed::new(name).keep_latest();
            let publisher = feed.publisher(from)?;
            publisher.publish("first", &Bytes::from(vec![0; 30_000]))?;
            let mut values = feed.subscribe(to, "*").await?.values();
            assert_eq!(values.next().await.unwrap()?.0, "first");
            publisher.publish("second", &Bytes::new())?;
            publisher.flush().timeout(GENEROUS).await?;
            assert_eq!(values.next().await.unwrap()?.0, "second");
            let mut latest = feed.latest(to, "*").await?;
            assert_eq!(latest.to_map().len(), 2);
            drop(publisher);
            while !latest.to_map().is_empty() {
                latest.next().await;
            }
            assert!(timeout(secs(1), values.next()).await.is_err(), "the end is no gap");
        }
        Ok(())
    }

    async fn queues_to_and_from_the_shop(&self) -> Outcome {
        for (name, from, to) in [("prints", &self.servers[1], &self.shop), ("orders", &self.shop, &self.servers[1])] {
            let mut inbox = Inbox::<Bytes>::of(&Queues::new(to).consumer(Queue::new(name), "a"));
            for size in [30_000, 1, 2] {
                Queues::new(from).send(Queue::new(name), size, &Bytes::from(vec![0; size])).timeout(GENEROUS).await?;
                assert_eq!(inbox.next().await.value.len(), size);
            }
        }
        Ok(())
    }

    async fn dead_letters(&self) -> Outcome {
        const FAULTY: Queue<u8> = Queue::new("faulty");
        let queues = Queues::new(&self.shop);
        queues.set_retention(FAULTY, GENEROUS).await?;
        queues.send(FAULTY, "k", &1).await?;
        let consumer = queues.consumer(FAULTY, "a").attempts(1);
        tokio::select! {
            ended = consumer.run(async |_| Err("planned")) => ended?,
            () = crate::queues::drained(&consumer) => {}
        }
        let letter = consumer.dead_letters().next().await.ok_or("no dead letter")??;
        consumer.delete(&letter).await?;
        Ok(consumer.remove().await?)
    }

    async fn local_outbox(&self) -> Outcome {
        const SALES: Queue<Bytes> = Queue::new("sales");
        let outbox = LocalOutbox::open(&self.shop, MemoryStore::new()).await?;
        for key in 0..100 {
            outbox.send(SALES, key, &vec![0; if key == 0 { 300_000 } else { 5000 }].into()).await?;
        }
        outbox.flush().await?;
        assert_eq!(Queues::new(&self.shop).stats(SALES).await?.retained, 100);
        Ok(())
    }

    async fn watches(&self) -> Outcome {
        let mut watch = Entities::<Log>::new(&self.shop).get("watched").numbers().timeout(GENEROUS).watch();
        assert_eq!(watch.next().await.transpose()?, Some(vec![]));
        Entities::<Log>::new(&self.servers[0]).get("watched").append(1).await?;
        assert_eq!(watch.next().await.transpose()?, Some(vec![1]));
        Ok(())
    }

    async fn streams_in_both_directions(&self) -> Outcome {
        let bytes = Bytes::from(vec![1; 100_000]);
        let (mut requests, mut responses) = TillClient::new(&self.shop, TILLS).echo().idle_timeout(GENEROUS).await?;
        requests.send(bytes.clone()).await?;
        requests.finish()?;
        assert_eq!(responses.next().await.transpose()?, Some(bytes));
        assert_eq!(responses.next().await.transpose()?, None);
        Ok(())
    }

    async fn casts_and_multicalls(&self) -> Outcome {
        const NOTE: Method<u8, ()> = Method::new("note");
        let (notes, mut noted) = tokio::sync::mpsc::unbounded_channel();
        let server = self.servers[1].name();
        self.servers[1].handle_inline(NOTE, move |note| notes.send(note).unwrap())?;
        self.shop.call(server, NOTE, 1).timeout(GENEROUS).cast().await?;
        assert_eq!(noted.recv().await, Some(1));
        for result in self.shop.multicall([server.clone()], NOTE, 2).timeout(GENEROUS).await {
            result?;
        }
        assert_eq!(noted.recv().await, Some(2));
        Ok(())
    }

    async fn inspection(&self) -> Outcome {
        let inspection = InspectionClient::new(&self.shop, self.servers[2].name());
        inspection.ping(self.shop.name().to_string()).timeout(GENEROUS).await??;
        Ok(())
    }

    async fn elections(&self) -> Outcome {
        const BILLING: Name<()> = Name::new("billing");
        // The lease is too short for voters that are far from each other.
        let voting = if self.link == Link::LongRoundTrips { &self.servers[..1] } else { &self.servers[..] };
        let voters = Voters::new(1, voting.iter().map(Node::name)).in_memory(1);
        for server in voting {
            let election = server.election("billing", voters.clone()).await?;
            tokio::spawn(
                async move { election.singleton(BILLING, |_, mut inbox| async move { inbox.recv().await }).await },
            );
        }
        let election = self.shop.election("billing", voters).await?;
        election.wait_for_leader().timeout(GENEROUS).await.ok_or("no leader")?;
        election.find_singleton(BILLING).timeout(GENEROUS).await?;
        Ok(())
    }

    async fn other_store_is_noticed(&self) -> Outcome {
        match Entities::<Log>::new(&self.shop).host(MemoryStore::new()).await {
            Err(HostError::OtherStore(_)) => Ok(()),
            other => Err(format!("{other:?}").into()),
        }
    }

    async fn call_and_departure_of_a_neighbour(&self) -> Outcome {
        self.shop.serve(TillServer::new(Server)).await?;
        // The first dial through a relay takes at least ten round trips to it.
        let mut config = Config::wan();
        config.connect_timeout = secs(20);
        let neighbour = client(&self.world, self.link, "neighbour", NEIGHBOUR).config(config).start().await?;
        neighbour.ready().await?;
        // Its name is lower than that of its seed, so it would found a cluster after too short a wait.
        assert_eq!(neighbour.groups().count(TILLS), SERVERS.len());
        assert_eq!(TillClient::new(&neighbour, self.shop.name()).double(1).timeout(GENEROUS).await?, 2);
        let mut inbox = self.servers[0].mailbox();
        let monitor = self.servers[0].monitor_until_dead(neighbour.id());
        inbox.address().bind(&neighbour).send(1_u8).await?;
        neighbour.shutdown().await;
        assert_eq!(inbox.recv().await, Some(1));
        assert_eq!(monitor.await.reason, DownReason::NodeLeft);
        Ok(())
    }

    async fn name_of_the_node_is_defended(&self) -> Outcome {
        let twin = self.world.builder_named(self.shop.name().as_str(), ip(TWIN)).bind((ip(TWIN), 4370).into());
        let twin = twin.client().outbound_only().start().await?;
        twin.connect(self.servers[0].name()).timeout(GENEROUS).await.err().ok_or("the twin has the name")?;
        self.plain_calls().await
    }

    #[cfg(feature = "replicated")]
    async fn replicated_store(&self) -> Outcome {
        use distribute_entities::ReplicatedStore;
        use distribute_entities::store::Change;

        // Voters need fast paths to each other.
        let voting = if self.link == Link::LongRoundTrips { &self.servers[..1] } else { &self.servers[..] };
        let directory = tempfile::tempdir()?;
        let open = |node| {
            ReplicatedStore::open(node, directory.path().join(Node::name(node).host()), voting.iter().map(Node::name))
        };
        futures_util::future::try_join_all(voting.iter().map(open)).await?;
        let store = open(&self.shop).await?;
        let change = Change { name: "a".to_owned(), version: 0, value: Some(vec![0; 3000].into()) };
        assert_eq!(store.swap(KIND, &[change]).await?, [true]);
        assert_eq!(store.rows(KIND, "a").await?.len(), 1);
        Ok(())
    }

    async fn served_store(&self) -> Outcome {
        assert_eq!(RemoteStore::new(&self.shop, self.servers[0].name()).rows(KIND, "shard/").await?.len(), 1024);
        Ok(())
    }
}

async fn check(link: Link) {
    let chain = Chain::start(link).await;
    chain.plain_calls().await.expect("the oracle succeeds");
    let mut failures = Vec::new();
    macro_rules! rows {
        ($($(#[$condition:meta])? $row:ident),*) => {$(
            $(#[$condition])?
            match timeout(5 * GENEROUS, chain.$row()).await {
                Ok(Ok(())) => {}
                failure => failures.push(format!("{}: {failure:?}", stringify!($row))),
            }
        )*};
    }
    rows!(
        services,
        calls_to_mailboxes,
        messages_and_monitors,
        names,
        membership_and_topics,
        entities,
        watches,
        feeds_to_and_from_the_shop,
        queues_to_and_from_the_shop,
        dead_letters,
        local_outbox,
        served_store,
        streams_in_both_directions,
        casts_and_multicalls,
        inspection,
        elections,
        other_store_is_noticed,
        call_and_departure_of_a_neighbour,
        name_of_the_node_is_defended,
        #[cfg(feature = "replicated")]
        replicated_store
    );
    assert_eq!(failures, [""; 0]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn operations_succeed_at_a_round_trip_of_1200_ms() {
    check(Link::LongRoundTrip).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn operations_succeed_on_a_line_that_uploads_fill() {
    check(Link::FullLine).await;
}

#[tokio::test(start_paused = true)]
async fn operations_succeed_behind_a_hard_nat() {
    check(Link::HardNat).await;
}

#[tokio::test(start_paused = true)]
async fn operations_succeed_through_a_tunnel() {
    check(Link::Tunnel).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn operations_succeed_after_a_start_during_an_outage() {
    check(Link::StartDuringOutage).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn operations_succeed_if_the_servers_are_also_far_from_each_other() {
    check(Link::LongRoundTrips).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn operations_succeed_through_a_tunnel_with_a_round_trip_of_1200_ms() {
    check(Link::LongTunnel).await;
}

#[tokio::test(start_paused = true)]
async fn operations_succeed_with_a_path_to_only_one_server() {
    check(Link::OneServer).await;
}
