//! The channels of one end of a tunnel, with their outgoing messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::Bytes;
use quinn::AsyncUdpSocket;
use tokio::sync::Notify;

use crate::util::budget::MemoryShare;
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::wire::tunnel::{CONTROL_CHANNEL, ChannelId, MAX_PACKET, Packets};

/// Maximum memory for the queue of one channel, in bytes.
const MAX_QUEUE_SIZE: usize = 1024 * 1024;

/// Memory that a tunnel may use without the budget of its node, in bytes. Thus stalled tunnels cannot stop the others.
const UNMETERED_SIZE: usize = 128 * 1024;

/// Memory of a message beside its content, in bytes.
const MESSAGE_OVERHEAD: usize = 64;

/// Receiver of the packets that arrive on a channel.
#[derive(Clone, Debug)]
pub(crate) enum Target {
    /// This node. The packets have this virtual address as their source.
    Endpoint(SocketAddr),
    /// Another member.
    Member(Arc<dyn AsyncUdpSocket>, SocketAddr),
}

/// The channels take turns. On a tunnelled node they outlive each WebSocket.
#[derive(Debug)]
pub(crate) struct Channels {
    state: Mutex<State>,
    /// Notified when a message can be sent.
    pub(super) filled: Notify,
    started: Instant,
    /// Counter of the node.
    packets_dropped: Arc<AtomicU64>,
}

#[derive(Debug)]
struct State {
    channels: BTreeMap<ChannelId, Channel>,
    /// The open channels that have messages.
    ready: BTreeSet<ChannelId>,
    last_turn: ChannelId,
    /// Sum of the sizes of the channels.
    size: usize,
    memory: MemoryShare,
}

#[derive(Debug)]
struct Channel {
    target: Target,
    is_open: bool,
    queue: VecDeque<Bytes>,
    /// Memory of the queue in bytes.
    size: usize,
}

impl State {
    /// Returns false if there is no room.
    fn push(&mut self, id: ChannelId, message: Bytes) -> bool {
        let Some(channel) = self.channels.get_mut(&id) else { return false };
        let size = message.len() + MESSAGE_OVERHEAD;
        let metered = (self.size + size).saturating_sub(UNMETERED_SIZE);
        if channel.size + size > MAX_QUEUE_SIZE || !self.memory.try_resize(metered) {
            return false;
        }
        self.size += size;
        channel.size += size;
        channel.queue.push_back(message);
        if channel.is_open {
            self.ready.insert(id);
        }
        true
    }

    fn release(&mut self, size: usize) {
        self.size -= size;
        self.memory.shrink_to(self.size.saturating_sub(UNMETERED_SIZE));
    }

    fn remove(&mut self, id: ChannelId) {
        self.ready.remove(&id);
        if let Some(channel) = self.channels.remove(&id) {
            self.release(channel.size);
        }
    }
}

impl Channels {
    pub(super) fn new(memory: MemoryShare, packets_dropped: Arc<AtomicU64>) -> Arc<Self> {
        let state = State { channels: BTreeMap::new(), ready: BTreeSet::new(), last_turn: 0, size: 0, memory };
        Arc::new(Self { state: Mutex::new(state), filled: Notify::new(), started: now(), packets_dropped })
    }

    /// Adds or replaces a channel. Its messages wait until it is opened.
    pub(super) fn insert(&self, id: ChannelId, target: Target) {
        let mut state = lock(&self.state);
        state.remove(id);
        state.channels.insert(id, Channel { target, is_open: false, queue: VecDeque::new(), size: 0 });
    }

    pub(super) fn remove(&self, id: ChannelId) {
        lock(&self.state).remove(id);
    }

    pub(crate) fn set_open(&self, id: ChannelId, is_open: bool) {
        let mut state = lock(&self.state);
        let Some(channel) = state.channels.get_mut(&id) else { return };
        channel.is_open = is_open;
        if is_open && !channel.queue.is_empty() {
            state.ready.insert(id);
            self.filled.notify_one();
        } else {
            state.ready.remove(&id);
        }
    }

    pub(super) fn is_open(&self, id: ChannelId) -> bool {
        lock(&self.state).channels.get(&id).is_some_and(|channel| channel.is_open)
    }

    pub(super) fn target(&self, id: ChannelId) -> Option<Target> {
        lock(&self.state).channels.get(&id).map(|channel| channel.target.clone())
    }

    /// Returns the time for [`Packets::time`].
    pub(super) fn time(&self) -> u32 {
        now().saturating_duration_since(self.started).as_millis() as u32
    }

    /// Queues packets of `size` bytes each. Drops them if the queue is full, as a router would.
    pub(super) fn push(&self, id: ChannelId, size: usize, packets: &[u8]) {
        let Ok(size @ 1..=MAX_PACKET) = u16::try_from(size) else { return };
        for packets in packets.chunks(Packets::capacity(size)) {
            let message = Packets::encode(id, self.time(), size, packets);
            if !lock(&self.state).push(id, message) {
                self.count_dropped(packets.len().div_ceil(size.into()));
            }
        }
        self.filled.notify_one();
    }

    pub(super) fn push_heartbeat(&self) {
        let heartbeat = Packets::encode(CONTROL_CHANNEL, self.time(), 1, &[]);
        lock(&self.state).push(CONTROL_CHANNEL, heartbeat);
        self.filled.notify_one();
    }

    pub(super) fn count_dropped(&self, packets: usize) {
        self.packets_dropped.fetch_add(packets as u64, Ordering::Relaxed);
    }

    /// Takes the next message to send.
    pub(super) fn pop(&self) -> Option<Bytes> {
        let state = &mut *lock(&self.state);
        let later = state.ready.range((Bound::Excluded(state.last_turn), Bound::Unbounded));
        let id = *later.chain(&state.ready).next()?;
        state.last_turn = id;
        let channel = state.channels.get_mut(&id).expect("a ready channel exists");
        let message = channel.queue.pop_front().expect("a ready channel has a message");
        let size = message.len() + MESSAGE_OVERHEAD;
        channel.size -= size;
        if channel.queue.is_empty() {
            debug_assert_eq!(channel.size, 0);
            channel.queue.shrink_to(8);
            state.ready.remove(&id);
        }
        state.release(size);
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::budget::MemoryBudget;

    fn tunnel(budget: &Arc<MemoryBudget>, number: u8) -> Arc<Channels> {
        let address = SocketAddr::from(([0, 0, 0, number], 1));
        let channels = Channels::new(budget.empty_share(address.ip().into()), Arc::default());
        for id in 1..=3 {
            channels.insert(id, Target::Endpoint(address));
            channels.set_open(id, true);
        }
        channels
    }

    fn drain(channels: &Channels) -> Vec<ChannelId> {
        std::iter::from_fn(|| channels.pop()).map(|message| Packets::decode(message).unwrap().channel).collect()
    }

    /// Queues messages that take 1 KiB each.
    fn fill(channels: &Channels, id: ChannelId, count: usize) {
        for _ in 0..count {
            channels.push(id, 950, &[0; 950]);
        }
    }

    #[test]
    fn open_channels_take_turns_and_closed_ones_keep_their_messages() {
        let channels = tunnel(&MemoryBudget::new(0, 0), 1);
        for id in [1, 1, 1, 2, 3, 3] {
            fill(&channels, id, 1);
        }
        channels.set_open(2, false);
        assert_eq!(drain(&channels), [1, 3, 1, 3, 1]);
        channels.set_open(2, true);
        assert_eq!(drain(&channels), [2]);
    }

    #[test]
    fn full_channel_drops_and_counts_packets() {
        let budget = MemoryBudget::new(8 << 20, 0);
        let channels = tunnel(&budget, 1);
        fill(&channels, 1, 1025);
        fill(&channels, 2, 1);
        assert_eq!(channels.packets_dropped.load(Ordering::Relaxed), 1);
        assert_eq!(drain(&channels).len(), 1025);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn tunnels_that_are_not_read_leave_room_for_another_one() {
        let budget = MemoryBudget::new(1 << 20, 0);
        let tunnels: Vec<_> = (1..=20).map(|number| tunnel(&budget, number)).collect();
        for channels in &tunnels {
            fill(channels, 1, 1000);
        }
        assert_eq!(drain(&tunnels[19]).len(), 128);
        for channels in &tunnels {
            channels.remove(1);
        }
        assert_eq!(budget.used(), 0);
    }
}
