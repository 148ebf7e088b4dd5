//! Operations of a client on poor links. Where a plain call succeeds, each of them must succeed.

use std::time::Duration;

use distribute::rpc::StreamSender;
use distribute::sim::{Conditions, Nat};
use distribute::{Bytes, Config, Group, Message, Name, Node, ReplyTo, Topic};
use distribute_entities::store::Store;
use distribute_entities::{Entities, MemoryStore, RemoteStore};
use kit::{World, ip, millis, secs, start_cluster};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::cluster::{KIND, eager};
use crate::log::Log;

const GENEROUS: Duration = secs(60);

/// Hosts of the servers, and of the client.
const SERVERS: [u8; 3] = [1, 2, 3];
const SHOP: u8 = 100;

const TILLS: Group<()> = Group::new("tills");
const DESKS: Group<Question> = Group::new("desks");

type Outcome = Result<(), Box<dyn std::error::Error>>;

#[derive(Serialize, Deserialize, Message)]
struct Question(ReplyTo<u8>);

#[distribute::service]
trait Till {
    async fn double(&self, number: u64) -> u64;
    async fn count(&self, numbers: StreamSender<u64>);
}

struct Server;

impl Till for Server {
    async fn double(&self, number: u64) -> u64 {
        2 * number
    }

    async fn count(&self, mut numbers: StreamSender<u64>) {
        for number in 0..3 {
            numbers.send(number).await.unwrap();
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Link {
    LongRoundTrip,
    /// An upload fills 256 kbit/s.
    FullLine,
    HardNat,
    Tunnel,
    StartDuringOutage,
}

impl Link {
    fn config(self) -> Config {
        let mut config = Config::default();
        // This limit does not follow the path.
        if matches!(self, Self::LongRoundTrip | Self::FullLine) {
            config.registry.arbiter_timeout = secs(8);
        }
        config
    }
}

struct Chain {
    servers: Vec<Node>,
    shop: Node,
}

async fn start_servers(world: &World, link: Link) -> Vec<Node> {
    let builders = SERVERS.map(|host| world.builder("server", host).listen_for_tunnels(([0, 0, 0, 0], 80).into()));
    let servers = start_cluster(builders.map(|builder| builder.config(link.config()))).await;
    let store = MemoryStore::new();
    RemoteStore::serve(&servers[0], store.connect()).await.unwrap();
    for server in &servers {
        server.serve(TillServer::new(Server)).in_group(TILLS).await.unwrap();
        eager(Entities::<Log>::new(server).host(store.connect())).await.unwrap();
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

impl Chain {
    async fn start(link: Link) -> Self {
        let world = World::new(1);
        let network = &world.network;
        let servers = start_servers(&world, link).await;
        let path = match link {
            Link::LongRoundTrip => Conditions::default().latency(millis(600)),
            Link::FullLine => Conditions::default().latency(millis(40)).bandwidth(32_000).queue(64_000),
            _ => Conditions::default().latency(millis(40)),
        };
        for server in SERVERS {
            network.set_conditions_between(ip(SHOP), ip(server), path.clone());
            network.set_conditions_between(ip(server), ip(SHOP), path.clone());
        }
        let mut shop = world.builder("shop", SHOP);
        match link {
            Link::HardNat => {
                shop = world.builder_on(&network.nat(ip(SHOP), Nat::hard()).host([192, 168, 0, 2]), "shop")
            }
            Link::Tunnel => {
                network.block_udp(ip(SHOP), true);
                shop = shop.tunnel(format!("ws://{}", ip(SERVERS[0])));
            }
            Link::StartDuringOutage => network.partition(&[ip(SHOP)], &SERVERS.map(ip)),
            Link::LongRoundTrip | Link::FullLine => {}
        }
        let shop = shop.config(link.config()).client().outbound_only().join(servers[0].name()).start().await.unwrap();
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
        Self { servers, shop }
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
            assert_eq!(monitor.await.reason, distribute::monitor::DownReason::Closed);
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

    async fn watches(&self) -> Outcome {
        let mut watch = Entities::<Log>::new(&self.shop).get("watched").numbers().timeout(GENEROUS).watch();
        assert_eq!(watch.next().await.transpose()?, Some(vec![]));
        Entities::<Log>::new(&self.servers[0]).get("watched").append(1).await?;
        assert_eq!(watch.next().await.transpose()?, Some(vec![1]));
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
        ($($row:ident),*) => {$(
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
        served_store
    );
    assert_eq!(failures, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn operations_succeed_at_a_round_trip_of_1200_ms() {
    check(Link::LongRoundTrip).await;
}

#[tokio::test(start_paused = true)]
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
async fn operations_succeed_after_a_start_during_an_outage() {
    check(Link::StartDuringOutage).await;
}
