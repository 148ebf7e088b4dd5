//! Tests of the delivery of down notifications.

use super::*;
use crate::api::monitor::{Down, MonitorHandle, MonitorTarget};
use crate::id::MailboxId;
use crate::proto::monitor::{DownReason, MonitorId};

/// A mailbox of A that monitors one of B. The notification is the number 1000.
struct MonitoredPair {
    world: World,
    inbox: Mailbox<u64>,
    target: Mailbox<u64>,
    handle: MonitorHandle,
}

impl MonitoredPair {
    async fn new() -> Self {
        let world = World::new().await;
        let (inbox, target) = (world.a.mailbox(), world.b.mailbox());
        let handle = inbox.monitor(&target, number_of);
        Self { world, inbox, target, handle }
    }

    /// Sends these numbers from B to the mailbox.
    async fn send(&self, messages: std::ops::Range<u64>) {
        let address = self.inbox.address().bind(&self.world.b);
        for message in messages {
            address.send(message).await.unwrap();
        }
    }

    /// Ends the monitor, after the messages of B below that number.
    fn end(&self, number: Option<u64>) {
        self.end_monitor(self.handle.id(), number);
    }

    fn end_monitor(&self, monitor: MonitorId, number: Option<u64>) {
        let delivery_point = number.map(|number| (self.world.b.id(), number));
        self.world.a.shared().on_down(monitor, DownReason::Closed, delivery_point);
    }

    fn deferred(&self) -> usize {
        lock(&self.world.a.shared().session(self.world.b.name()).unwrap().inbox).deferred_downs()
    }

    fn entries(&self) -> usize {
        self.world.a.shared().monitors.held()
    }

    async fn expect_messages(&mut self, messages: impl IntoIterator<Item = u64>) {
        for message in messages {
            assert_eq!(within(secs(5), self.inbox.recv()).await, Some(message));
        }
    }

    fn is_empty(&mut self) -> bool {
        self.inbox.try_recv() == Err(TryRecvError::Empty)
    }
}

fn number_of(down: Down) -> u64 {
    assert_eq!(down.reason, DownReason::Closed);
    1000
}

/// A notification that arrives before its preceding messages waits for the last of them.
#[tokio::test(start_paused = true)]
async fn down_notification_waits_for_preceding_messages() {
    let mut pair = MonitoredPair::new().await;
    pair.end(Some(3));
    assert!(pair.is_empty());
    pair.send(0..2).await;
    pair.expect_messages(0..2).await;
    assert!(pair.is_empty());
    assert_eq!(pair.deferred(), 1);
    pair.send(2..3).await;
    pair.expect_messages([2, 1000]).await;
    assert_eq!((pair.deferred(), pair.entries()), (0, 0));
    pair.end(Some(0));
    assert!(pair.is_empty(), "the monitor fires once");
    pair.world.assert_unharmed().await;
}

/// A notification that arrives after its preceding messages is delivered at once, and so is one without a number.
#[tokio::test(start_paused = true)]
async fn late_down_notification_is_delivered_at_once() {
    for number in [Some(0), Some(2), Some(3), None] {
        let mut pair = MonitoredPair::new().await;
        pair.send(0..3).await;
        pair.expect_messages(0..3).await;
        pair.end(number);
        assert_eq!(pair.inbox.try_recv(), Ok(1000), "{number:?}");
        assert_eq!((pair.deferred(), pair.entries()), (0, 0));
    }
}

/// The notification follows the messages that the session has delivered, and does not wait for lost ones.
#[tokio::test(start_paused = true)]
async fn down_notification_does_not_wait_for_lost_messages() {
    let mut pair = MonitoredPair::new().await;
    pair.send(0..2).await;
    pair.expect_messages(0..1).await;
    pair.end(Some(9));
    pair.world.a.disconnect(pair.world.b.name()).await;
    pair.expect_messages([1, 1000]).await;
    assert_eq!(pair.entries(), 0);
    // That session no longer exists, and the next one has its own numbers.
    let second = pair.inbox.monitor(&pair.target, number_of);
    pair.end_monitor(second.id(), Some(9));
    pair.expect_messages([1000]).await;
}

/// A notification is dropped in every state if it is cancelled or its mailbox is closed.
#[tokio::test(start_paused = true)]
async fn cancelled_down_notification_is_dropped() {
    let mut pair = MonitoredPair::new().await;
    // Before the end.
    pair.handle.cancel();
    pair.end(None);
    assert!(pair.is_empty());
    // While it waits.
    pair.handle = pair.inbox.monitor(&pair.target, number_of);
    pair.end(Some(1));
    let other = pair.inbox.monitor(&pair.target, number_of);
    pair.end_monitor(other.id(), Some(1));
    assert_eq!(pair.deferred(), 2);
    pair.handle.cancel();
    pair.handle.cancel();
    assert_eq!(pair.deferred(), 1);
    pair.send(0..1).await;
    pair.expect_messages([0, 1000]).await;
    other.cancel();
    // In the queue.
    pair.handle = pair.inbox.monitor(&pair.target, number_of);
    pair.end(None);
    pair.handle.cancel();
    assert!(pair.is_empty());
    assert_eq!((pair.deferred(), pair.entries()), (0, 0));
    // With its mailbox.
    let handle = [pair.inbox.monitor(&pair.target, number_of), pair.inbox.monitor(&pair.target, number_of)];
    pair.end_monitor(handle[0].id(), Some(9));
    assert_eq!((pair.deferred(), pair.entries()), (1, 3));
    pair.inbox = pair.world.a.mailbox();
    assert_eq!((pair.deferred(), pair.entries()), (0, 0));
    pair.world.assert_unharmed().await;
}

/// A future is notified once, and leaves no state when it is dropped. All are notified when the node stops.
#[tokio::test(start_paused = true)]
async fn stopping_node_resolves_all_monitors() {
    let mut pair = MonitoredPair::new().await;
    let a = pair.world.a.clone();
    let target_id = pair.target.id();
    let mut monitors: Vec<_> = (0..3).map(|_| a.monitor(&target_id)).collect();
    drop(monitors.pop());
    assert_eq!(pair.entries(), 4, "three monitors and one monitoring mailbox");
    let expected = Down { target: MonitorTarget::Mailbox(target_id.clone()), reason: DownReason::Disconnected };
    pair.handle = pair.inbox.monitor(&pair.target, |down| {
        assert_eq!(down.reason, DownReason::Disconnected);
        2000
    });
    let first = pair.inbox.monitor(&pair.target, |_| 0);
    first.cancel();
    pair.world.traffic.abort();
    a.shutdown().await;
    for monitor in monitors {
        assert_eq!(monitor.await, expected);
    }
    assert_eq!(pair.entries(), 0);
    assert_eq!(a.monitor(&target_id).await, expected, "a monitor created after the shutdown fires too");
    let never = a.monitor(MonitorTarget::Name { scope: String::new(), name: "nobody".into() });
    assert_eq!(never.await.reason, DownReason::NotFound);
}

/// Monitors of many dead generations leave no state in a node.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn monitors_of_ended_generations_leave_no_state() {
    let world = World::new().await;
    let live = world.b.id();
    for n in 1..=20_000 {
        let old = NodeId::new(live.name().clone(), live.generation() - n);
        let down = timeout(secs(5), world.a.monitor(MailboxId::new(old, n))).await;
        assert_eq!(down.expect("a down notification").reason, DownReason::Superseded);
    }
    assert_eq!(world.a.shared().monitors.held(), 0);
}
