//! Messages to an actor that is about to end.

use std::assert_matches;
use std::sync::{Arc, Mutex};

use distribute::actor::{Exit, Strategy};
use distribute::error::{RegistryError, SendError};
use distribute::{Actor, ActorContext, ActorRef, Address, Effect, Message, Name, ReplyTo, Restart};
use kit::{World, ip, millis, secs, within};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

const ROOM: Name<Order> = Name::new("room");

#[derive(Serialize, Deserialize, Message)]
enum Order {
    Say(u32),
    Ask(ReplyTo<()>),
    Idle,
    Stop,
    Fail,
    Hang,
}

/// Saves its lines when it stops, which takes 100 ms. Before that it says 0 to its neighbour.
#[derive(Clone, Default)]
struct Room {
    lines: Vec<u32>,
    saved: Arc<Mutex<Vec<Vec<u32>>>>,
    neighbour: Option<Address<Order>>,
}

impl Actor for Room {
    type Message = Order;

    async fn handle(&mut self, order: Order, context: &ActorContext<Order>) {
        match order {
            Order::Say(line) => self.lines.push(line),
            Order::Ask(reply_to) => _ = reply_to.reply(()).await,
            Order::Idle => context.stop_after(millis(1)),
            Order::Stop => context.stop(),
            Order::Fail => context.fail("deliberate failure"),
            Order::Hang => std::future::pending().await,
        }
    }

    async fn stopping(&mut self, _: &ActorContext<Order>) {
        if let Some(neighbour) = &self.neighbour {
            neighbour.call(Order::Ask).await.unwrap();
            neighbour.send(Order::Say(0)).await.unwrap();
        }
        sleep(millis(100)).await;
        self.saved.lock().unwrap().push(self.lines.clone());
    }
}

#[tokio::test(start_paused = true)]
async fn last_hook_refuses_work_and_keeps_the_name() {
    let world = World::new(1);
    let nodes = world.cluster(2).await;
    let supervisor = nodes[0].supervisor(Strategy::OneForOne);
    let at_limit = Restart::on_failure().limit(0, secs(60));
    for (end, policy, is_supervised) in [
        (Order::Idle, Restart::always(), false),
        (Order::Idle, Restart::always(), true),
        (Order::Stop, Restart::on_failure(), true),
        (Order::Fail, Restart::never(), false),
        (Order::Fail, at_limit, false),
    ] {
        let spawn = nodes[0].spawn(Room::default()).named(ROOM).restart(policy, Room::default);
        let room = if is_supervised { spawn.under(&supervisor) } else { spawn }.await.unwrap();
        let [kept, new] = [(); 2].map(|()| room.address().bind(&nodes[1]));
        kept.call(Order::Ask).await.unwrap();
        room.address().send(end).await.unwrap();
        sleep(millis(20)).await;
        for address in [room.address(), &kept] {
            assert_matches!(address.send(Order::Say(1)).await, Err(SendError::MailboxClosed(_)));
        }
        for address in [room.address(), &kept, &new] {
            assert_eq!(address.call(Order::Ask).await.unwrap_err().effect(), Effect::NotDone);
        }
        assert_matches!(nodes[0].spawn(Room::default()).named(ROOM).await, Err(RegistryError::Taken { .. }));
        assert_eq!(room.exit(), None);
        within(secs(1), room.wait()).await;
        sleep(secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn hook_before_a_restart_keeps_messages() {
    let node = World::new(2).node("n", 1).await;
    let room = node.spawn(Room::default()).restart(Restart::on_failure(), Room::default).await.unwrap();
    room.address().send(Order::Fail).await.unwrap();
    sleep(millis(20)).await;
    room.address().call(Order::Ask).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn hooks_of_a_shutdown_reach_earlier_actors_and_run_together() {
    for [is_room_supervised, is_visitor_supervised] in [[false, false], [true, false], [false, true]] {
        let node = World::new(3).node("n", 1).await;
        let supervisor = node.supervisor(Strategy::OneForOne).concurrent();
        let spawn = async |room: Room, is_supervised| -> ActorRef<Order> {
            if is_supervised { node.spawn(room).under(&supervisor) } else { node.spawn(room) }.await.unwrap()
        };
        let (room, visitor) = (Room::default(), Room::default());
        let neighbour = Some(spawn(room.clone(), is_room_supervised).await.address().clone());
        for _ in 0..1000 {
            spawn(Room { neighbour: neighbour.clone(), ..visitor.clone() }, is_visitor_supervised).await;
        }
        sleep(secs(1)).await;
        let start = Instant::now();
        node.shutdown().await;
        assert!(start.elapsed() < secs(1), "{:?}", start.elapsed());
        assert_eq!(*room.saved.lock().unwrap(), [[0; 1000]]);
        assert_eq!(visitor.saved.lock().unwrap().len(), 1000);
    }
}

#[tokio::test(start_paused = true)]
async fn stuck_actor_does_not_keep_earlier_ones_from_their_hooks() {
    let node = World::new(4).node("n", 1).await;
    let room = Room::default();
    let neighbour = Some(node.spawn(room.clone()).await.unwrap().address().clone());
    node.spawn(Room { neighbour, ..Room::default() }).await.unwrap();
    node.spawn(Room::default()).await.unwrap().address().send(Order::Hang).await.unwrap();
    node.shutdown().await;
    assert_eq!(*room.saved.lock().unwrap(), [[0]]);
}

#[tokio::test(start_paused = true)]
async fn actor_stops_when_it_loses_its_name() {
    let world = World::new(5);
    let nodes = world.cluster(3).await;
    let first = nodes[2].spawn(Room::default()).named(ROOM).await.unwrap();
    world.network.freeze(ip(3));
    sleep(secs(20)).await;
    let successor = nodes[0].spawn(Room::default()).named(ROOM).await.unwrap();
    world.network.thaw(ip(3));
    assert_eq!(within(secs(60), successor.wait()).await, Exit::Stopped);
    assert_eq!(first.exit(), None);
}
