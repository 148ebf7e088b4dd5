//! Limits for the memory of queued call frames.

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::config::Config;
use crate::proto::flow::is_large;
use crate::session::traffic::BlockedMeter;

/// Approximate size of a frame without its body, in bytes.
const HEAD_COST: usize = 16;

/// Send buffer of a frame. A large frame has a stream of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Size {
    Small,
    Large,
}

/// Buffer space for one frame. It must be returned to [`CallBuffers::release`].
#[derive(Debug)]
pub(crate) struct Reservation {
    pub(super) size: Size,
    pub(super) cost: u64,
}

/// The two send buffers of a session's calls. A frame that is larger than its buffer takes all of it.
#[derive(Debug)]
pub(crate) struct CallBuffers {
    /// Free bytes and capacity, by [`Size`].
    buffers: [(Semaphore, usize); 2],
    large_from: usize,
    blocked_meter: Arc<BlockedMeter>,
}

impl CallBuffers {
    pub(super) fn new(config: &Config, blocked_meter: &Arc<BlockedMeter>) -> Self {
        let flow = &config.flow_control;
        let buffers = [flow.send_buffer_size, flow.large_send_buffer_size].map(|bytes| (Semaphore::new(bytes), bytes));
        Self { buffers, large_from: flow.large_message_size, blocked_meter: blocked_meter.clone() }
    }

    pub(super) fn size_of(&self, body: usize) -> Size {
        if is_large(body, self.large_from) { Size::Large } else { Size::Small }
    }

    pub(super) fn capacity(&self, size: Size) -> usize {
        self.buffers[size as usize].1
    }

    /// Returns the number of bytes in use.
    pub(crate) fn used(&self) -> u64 {
        self.buffers.iter().map(|(free, capacity)| capacity.saturating_sub(free.available_permits()) as u64).sum()
    }

    fn need(&self, body: usize) -> (&Semaphore, Reservation) {
        let size = self.size_of(body);
        let (free, capacity) = &self.buffers[size as usize];
        (free, Reservation { size, cost: (body + HEAD_COST).min(*capacity) as u64 })
    }

    /// Reserves space for a frame with a body of this size.
    pub(crate) fn try_reserve(&self, body: usize) -> Option<Reservation> {
        let (free, reservation) = self.need(body);
        free.try_acquire_many(reservation.cost as u32).ok()?.forget();
        Some(reservation)
    }

    /// Waits for space for a frame with a body of this size. Returns `None` if the session ends.
    pub(crate) async fn reserve(&self, body: usize) -> Option<Reservation> {
        if let Some(reservation) = self.try_reserve(body) {
            return Some(reservation);
        }
        let (free, reservation) = self.need(body);
        let _blocked = self.blocked_meter.enter();
        free.acquire_many(reservation.cost as u32).await.ok()?.forget();
        Some(reservation)
    }

    pub(crate) fn release(&self, size: Size, cost: u64) {
        self.buffers[size as usize].0.add_permits(cost as usize);
    }

    pub(super) fn close(&self) {
        self.buffers.iter().for_each(|(free, _)| free.close());
    }
}
