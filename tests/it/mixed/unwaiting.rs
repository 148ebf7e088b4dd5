//! Broadcasts and `try_send`, which do not wait for a full mailbox, at a window that has not grown yet.

use distribute::error::SendError;
use distribute::groups::Delivery;
use distribute::{Bytes, Config, Group, Mailbox, Node};
use kit::{millis, secs, until, within};
use tokio::time::{Instant, sleep};

use super::flows::{Kind, Plan, Traffic};

const ROOM: Group<Bytes> = Group::new("room");

async fn traffic() -> Traffic {
    traffic_with_capacity(Config::default().mailbox_capacity).await
}

async fn traffic_with_capacity(messages: usize) -> Traffic {
    let mut config = Config::default();
    config.mailbox_capacity = messages;
    Traffic::new(1, 100, millis(20), &[config.clone(), config]).await
}

/// Returns the sender, and members on the other node.
async fn room(traffic: &Traffic, members: usize) -> (&Node, Vec<Mailbox<Bytes>>) {
    let (from, to) = (&traffic.nodes[0], &traffic.nodes[1]);
    let mailboxes: Vec<_> = (0..members).map(|_| to.mailbox()).collect();
    for mailbox in &mailboxes {
        to.groups().join(ROOM, mailbox).unwrap();
    }
    until("the members are known", || from.groups().count(ROOM) == members).await;
    (from, mailboxes)
}

fn value(number: usize, size: usize) -> Bytes {
    vec![number as u8; size].into()
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn empty_mailbox_accepts_a_message_of_any_size() {
    let mut traffic = traffic().await;
    for kind in [Kind::Broadcast, Kind::TrySend] {
        for size in [20_000, 32_640, 32_641, 33_000, 65_536, 2_200_000] {
            let flow = traffic.start(Plan { values: 4, ..Plan::endless(kind, size) });
            within(secs(5), flow.has_read(4)).await;
        }
    }
    traffic.stop().await;
}

#[tokio::test(start_paused = true)]
async fn burst_keeps_its_order() {
    let traffic = traffic().await;
    let (from, mut members) = room(&traffic, 1).await;
    let address = members[0].address().bind(from);
    let reading = async {
        for number in 0..300 {
            assert_eq!(within(secs(1), members[0].recv()).await, Some(value(number, 1000)));
        }
    };
    let sending = async {
        for number in 0..300 {
            if number % 3 == 0 {
                address.try_send(value(number, 1000)).unwrap();
            } else {
                let report = from.groups().broadcast(ROOM, &value(number, 1000)).timeout(secs(0)).await.unwrap();
                assert_eq!(report.count(Delivery::Full), 0);
            }
        }
    };
    tokio::join!(sending, reading);
}

#[tokio::test(start_paused = true)]
async fn burst_of_try_send_fills_a_remote_mailbox_like_a_local_one() {
    let traffic = traffic().await;
    let (from, mut members) = room(&traffic, 1).await;
    let address = members[0].address().bind(from);
    let capacity = Config::default().mailbox_capacity;
    let accepted = (0..).take_while(|number| address.try_send(value(*number, 2000)).is_ok()).count();
    assert!((capacity..capacity + 100).contains(&accepted), "{accepted}");
    for number in 0..accepted {
        assert_eq!(within(secs(1), members[0].recv()).await, Some(value(number, 2000)));
    }
}

#[tokio::test(start_paused = true)]
async fn members_that_wait_for_credit_share_the_body() {
    let traffic = traffic().await;
    let (from, _members) = room(&traffic, 200).await;
    assert_eq!(from.groups().broadcast(ROOM, &value(0, 33_000)).await.unwrap().delivered(), 200);
    let sent = from.stats().peers.remove(0).connection.unwrap().bytes_sent;
    assert!(sent < 5 * 33_000, "{sent}");
}

#[tokio::test(start_paused = true)]
async fn mailbox_is_full_from_a_long_pause_of_its_reader_until_it_has_caught_up() {
    for (pause, expected) in [(millis(40), Delivery::Delivered), (millis(150), Delivery::Full)] {
        let traffic = traffic_with_capacity(1).await;
        let (from, mut members) = room(&traffic, 1).await;
        let id = members[0].id();
        let broadcast = async |size| from.groups().broadcast(ROOM, &value(0, size)).await.unwrap().get(&id).unwrap();
        assert_eq!(broadcast(20_000).await, Delivery::Delivered);
        let reading = async {
            sleep(pause).await;
            members[0].recv().await
        };
        assert_eq!(tokio::join!(broadcast(20_000), reading).0, expected);
        assert_eq!(members[0].try_recv().is_ok(), expected == Delivery::Delivered);
        sleep(millis(20)).await;
        assert_eq!(broadcast(500_000).await, Delivery::Delivered);
    }
}

#[tokio::test(start_paused = true)]
async fn full_mailbox_delays_only_one_broadcast() {
    let traffic = traffic_with_capacity(8).await;
    let (from, members) = room(&traffic, 1).await;
    let message = value(0, 33_000);
    while from.groups().broadcast(ROOM, &message).await.unwrap().is_complete() {}
    let start = Instant::now();
    assert_eq!(from.groups().broadcast(ROOM, &message).await.unwrap().count(Delivery::Full), 1);
    assert_eq!(members[0].address().bind(from).try_send(message).unwrap_err().error, SendError::Full);
    assert_eq!(start.elapsed(), secs(0));
}

#[tokio::test(start_paused = true)]
async fn accepted_messages_reach_an_unread_mailbox_before_their_session_closes() {
    for (size, expected, is_shutdown) in [(1000, 649, true), (1000, 649, false), (100_000, 8, true)] {
        let traffic = traffic_with_capacity(1).await;
        let (from, mut members) = room(&traffic, 1).await;
        let address = members[0].address().bind(from);
        let accepted = (0..).take_while(|number| address.try_send(value(*number, size)).is_ok()).count();
        assert_eq!(accepted, expected, "a third of twice the send buffer, and the window");
        if is_shutdown {
            within(secs(1), from.shutdown()).await;
        } else {
            within(secs(1), from.disconnect(traffic.nodes[1].name())).await;
        }
        for number in 0..accepted {
            assert_eq!(within(secs(1), members[0].recv()).await, Some(value(number, size)));
        }
    }
}
