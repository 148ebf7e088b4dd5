//! Signals of the writers of one connection. The writer of a lane starts when the lane is first signalled.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use tokio::sync::Notify;

use crate::config::QuicConfig;
use crate::proto::flow::SizeClass;
use crate::session::lane::{Lane, Large};
use crate::transport::connection::Share;
use crate::util::sync::lock;
use crate::wire::StreamKind;

pub(super) fn stream_kind(lane: Lane) -> StreamKind {
    match lane {
        Lane::Control => StreamKind::Control,
        Lane::Messages(_) => StreamKind::Messages,
        Lane::Calls(_) => StreamKind::Calls,
        Lane::Directory => StreamKind::Directory,
        Lane::Large(Large::Message) => StreamKind::LargeMessage,
        Lane::Large(Large::Call) => StreamKind::LargeCall,
        Lane::Items => StreamKind::Items,
        Lane::Packets => StreamKind::Membership,
    }
}

#[derive(Debug, Default)]
pub(super) struct Lanes {
    messages: Box<[Signal]>,
    calls: Box<[Signal]>,
    control: Signal,
    directory: Signal,
    large_messages: Signal,
    large_calls: Signal,
    items: Signal,
    packets: Signal,
    /// Turns of the large frames.
    pub(super) large_shares: Mutex<BTreeMap<(Large, SizeClass), Arc<Share>>>,
    pub(super) writers: Mutex<Writers>,
    /// Notified when `writers` has new lanes, or must finish.
    pub(super) changed: Notify,
}

#[derive(Debug, Default)]
struct Signal {
    has_writer: AtomicBool,
    has_frames: Notify,
    share: OnceLock<Arc<Share>>,
}

/// Writers of a connection, without that of [`Lane::Control`].
#[derive(Debug, Default)]
pub(super) struct Writers {
    /// Lanes whose writers have not started.
    pub(super) new: Vec<Lane>,
    pub(super) running: usize,
    /// Number of streams that they have opened.
    pub(super) opened: u64,
    pub(super) phase: Phase,
}

/// Progress of the graceful close.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Open,
    /// The writers for accepted frames must still start.
    Requested,
    /// No other writer starts.
    Finishing,
}

impl Lanes {
    pub(super) fn new(config: &QuicConfig) -> Self {
        let signals = |count| (0..count).map(|_| Signal::default()).collect();
        let control = Signal { has_writer: true.into(), ..Signal::default() };
        Self {
            messages: signals(config.message_streams),
            calls: signals(config.call_streams + 1),
            control,
            ..Self::default()
        }
    }

    fn of(&self, lane: Lane) -> &Signal {
        match lane {
            Lane::Control => &self.control,
            Lane::Messages(lane) => &self.messages[lane],
            Lane::Calls(lane) => &self.calls[lane],
            Lane::Directory => &self.directory,
            Lane::Large(Large::Message) => &self.large_messages,
            Lane::Large(Large::Call) => &self.large_calls,
            Lane::Items => &self.items,
            Lane::Packets => &self.packets,
        }
    }

    /// Returns the turns of a lane. All lanes of small messages have the same ones, because they share a buffer.
    pub(super) fn share(&self, lane: Lane) -> &Arc<Share> {
        let lane = if matches!(lane, Lane::Messages(_)) { Lane::Messages(0) } else { lane };
        self.of(lane).share.get_or_init(Arc::default)
    }

    pub(super) fn signal(&self, lane: Lane) {
        let signal = self.of(lane);
        if !signal.has_writer.load(Ordering::Acquire) {
            // Under the lock, so that a graceful close that follows this signal finds the lane.
            let mut writers = lock(&self.writers);
            if !signal.has_writer.swap(true, Ordering::AcqRel) {
                writers.new.push(lane);
                self.changed.notify_one();
            }
        }
        signal.has_frames.notify_one();
    }

    /// Wakes the writers that have started.
    pub(super) fn signal_all(&self) {
        let single =
            [&self.control, &self.directory, &self.large_messages, &self.large_calls, &self.items, &self.packets];
        self.messages.iter().chain(&self.calls).chain(single).for_each(|signal| signal.has_frames.notify_one());
    }

    pub(super) async fn notified(&self, lane: Lane) {
        self.of(lane).has_frames.notified().await;
    }
}
