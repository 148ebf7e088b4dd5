//! The features of the crate `distribute`, and feeds.

use distribute::election::Voters;
use distribute::groups::Pick;
use distribute::registry::NameFamily;
use distribute::{Group, Mailbox, Message, Method, Name, ReplyTo, Topic};
use distribute_feeds::Feed;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::run::{PATIENCE, all, name, row};

pub(crate) const ECHO: Method<u64, u64> = Method::new("echo");
const GROUP: Group<u64> = Group::new("group");
const VALUES: Feed<u64> = Feed::new("values").keep_latest();

struct Echo;

#[distribute::actor]
impl Echo {
    fn echo(&self, number: u64) -> u64 {
        number
    }
}

#[derive(Serialize, Deserialize, Message)]
struct Question(ReplyTo<()>);

pub(crate) async fn directory() {
    for (name, size, at_once) in [("register, one at a time", 300, 1), ("register, all at once", 2500, usize::MAX)] {
        row(name, size, async |run| {
            let mailboxes = run.register(at_once).await;
            run.end(mailboxes);
        })
        .await;
    }
    row("register everywhere, all at once", 1000, async |run| {
        let (mailboxes, registry) = (run.mailboxes(), run.nodes[0].registry());
        all(usize::MAX, (0..).zip(&mailboxes).map(|(n, mailbox)| registry.register(name(n), mailbox).everywhere()))
            .await;
        run.end(mailboxes);
    })
    .await;
    for change in ["replace", "update", "unregister"] {
        row(&format!("{change} the names of another node, all at once"), 1000, async |run| {
            let (owners, registry) = (run.register(500).await, run.nodes[1].registry());
            let successors = run.each(|_| run.nodes[1].mailbox::<u64>());
            all(1, (0..run.size).map(|n| registry.wait_for(name(n)))).await;
            run.begin();
            let apply = async |(n, (owner, successor)): (u64, (&Mailbox<u64>, _))| match change {
                "replace" => registry.register(name(n), successor).replace(owner.id().clone()).await.map(drop),
                "update" => registry.update(name(n), |_| Some("new".into())).await.map(drop),
                _ => registry.unregister(name(n), owner.id().clone()).await.map(drop),
            };
            all(usize::MAX, (0..).zip(owners.iter().zip(&successors)).map(apply)).await;
            run.end((owners, successors));
        })
        .await;
    }
    for (name, picks) in [("join", false), ("join, and then pick", true)] {
        row(name, 500, async |run| {
            let (mailboxes, groups) = (run.mailboxes(), run.nodes[0].groups());
            for mailbox in &mailboxes {
                groups.join(GROUP, mailbox).unwrap();
                assert!(!picks || groups.pick(GROUP, Pick::Random).is_some());
            }
            run.end(mailboxes);
        })
        .await;
    }
    row("monitor, until all have ended", 1000, async |run| {
        let mailboxes = run.mailboxes();
        let monitors = Vec::from_iter(mailboxes.iter().map(|mailbox| run.nodes[1].monitor(&mailbox.address())));
        drop(mailboxes);
        run.end(join_all(monitors).await);
    })
    .await;
}

pub(crate) async fn subscriptions() {
    row("subscribe to one name", 2000, async |run| {
        run.end(run.each(|_| run.nodes[0].registry().subscribe(Name::<u64>::new("name"))));
    })
    .await;
    row("subscribe to one group", 2000, async |run| run.end(run.each(|_| run.nodes[0].groups().subscribe(GROUP))))
        .await;
    row("subscribe to families", 1000, async |run| {
        let _mailboxes = run.register(500).await;
        run.begin();
        let family = |number| NameFamily::<u64>::parse(format!("{number}/")).unwrap();
        run.end(run.each(|number| run.nodes[0].registry().subscribe(family(number))));
    })
    .await;
    row("subscribe to topics", 1000, async |run| {
        run.end(run.each(|number| run.nodes[0].gossip().subscribe(Topic::<u64>::parse(number.to_string()).unwrap())));
    })
    .await;
}

pub(crate) async fn traffic() {
    for (name, at_once) in [("call, one at a time", 1), ("call, all at once", usize::MAX)] {
        row(name, 1000, async |run| {
            run.nodes[1].handle_inline(ECHO, |number| number).unwrap();
            let call = |number| run.nodes[0].call(run.nodes[1].name(), ECHO, number).timeout(PATIENCE);
            all(at_once, (0..run.size).map(call)).await;
            run.end(());
        })
        .await;
    }
    for (name, at_once) in [("stream, one at a time", 1), ("stream, all at once", usize::MAX)] {
        row(name, 300, async |run| {
            run.nodes[1].handle_stream(ECHO, |number, mut items| async move { Ok(items.send(number).await?) }).unwrap();
            let read = async |number| {
                let call = run.nodes[0].call_stream(run.nodes[1].name(), ECHO, number).timeout(PATIENCE);
                call.await?.try_collect::<Vec<_>>().await
            };
            all(at_once, (0..run.size).map(read)).await;
            run.end(());
        })
        .await;
    }
    row("send to each mailbox of another node", 2000, async |run| {
        let mut mailboxes = run.mailboxes();
        for mailbox in &mailboxes {
            mailbox.address().bind(&run.nodes[1]).send(0).await.unwrap();
        }
        join_all(mailboxes.iter_mut().map(Mailbox::recv)).await;
        run.end(mailboxes);
    })
    .await;
    row("subscribe to keys of a feed", 300, async |run| {
        let publisher = VALUES.publisher(&run.nodes[0]).unwrap();
        run.each(|number| publisher.publish(number.to_string(), &number).unwrap());
        let feed = VALUES;
        let mut keys = all(100, (0..run.size).map(|number| feed.latest(&run.nodes[1], number.to_string()))).await;
        for key in &mut keys {
            key.next().await.unwrap();
        }
        run.end((publisher, keys));
    })
    .await;
    row("publish keys of a feed", 2000, async |run| {
        let publisher = VALUES.publisher(&run.nodes[0]).unwrap();
        run.each(|number| publisher.publish(format!("key/{number}"), &number).unwrap());
        let mut latest = VALUES.latest(&run.nodes[1], "**").await.unwrap();
        for _ in 0..run.size {
            latest.next().await.unwrap();
        }
        run.end((publisher, latest));
    })
    .await;
}

pub(crate) async fn groups_and_actors() {
    row("gather from the members of a group", 300, async |run| {
        let group = Group::<Question>::new("questions");
        for _ in 0..run.size {
            let mut mailbox = run.nodes[0].mailbox();
            run.nodes[0].groups().join(group.clone(), &mailbox).unwrap();
            tokio::spawn(async move { mailbox.recv().await.unwrap().0.reply(()).await });
        }
        run.begin();
        let replies = run.nodes[0].groups().gather(group, Question).await;
        assert_eq!(replies.iter().filter(|(_, reply)| reply.is_ok()).count() as u64, run.size);
        run.end(replies);
    })
    .await;
    row("spawn and call actors", 1000, async |run| {
        let actors = all(100, (0..run.size).map(|_| run.nodes[0].spawn(Echo))).await;
        all(100, actors.iter().map(|actor| EchoClient::new(&run.nodes[0], actor.address()).echo(0))).await;
        run.end(actors);
    })
    .await;
    row("shut down a node with actors", 1000, async |run| {
        let actors = all(100, (0..run.size).map(|_| run.nodes[2].spawn(Echo))).await;
        run.begin();
        run.nodes[2].shutdown().await;
        run.end(actors);
    })
    .await;
    row("win elections", 6, async |run| {
        let voters = Voters::new(1, run.nodes.iter().map(|node| node.name().clone()));
        let win = async |number: u64| {
            let elections =
                all(1, run.nodes.iter().map(|node| node.election(number.to_string(), voters.clone()))).await;
            elections[0].campaign().await
        };
        run.end(all(usize::MAX, (0..run.size).map(win)).await);
    })
    .await;
}
