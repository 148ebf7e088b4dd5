//! Directory frames that are not written yet.

use super::Outbox;
use crate::session::budgets::BUDGET_STEP;
use crate::session::lane::{BUFFER_KEPT, Lane, move_frames};
use crate::wire::directory::monitor::{DeliveryPoint, MAX_DELIVERY_POINTS};
use crate::wire::directory::{DirectoryFrame, MonitorFrame, put_numbered};

/// Limit on queued directory frames, in bytes. One more frame may exceed it. A peer that requests more responses than it
/// reads ends its session.
const MAX_DIRECTORY: usize = 16 * 1024 * 1024;

/// Frames of [`Lane::Directory`].
#[derive(Debug, Default)]
pub(super) struct DirectoryBuffer {
    pub(super) bytes: Vec<u8>,
    /// Number of frames in `bytes` that are not background frames.
    pub(super) cost: u64,
    /// Number of frames queued in this session.
    count: u64,
    /// Size of the frames that a connection is writing, in bytes.
    writing: usize,
}

impl DirectoryBuffer {
    /// Returns the number of bytes that need the budget of the node.
    fn metered(&self) -> usize {
        (self.bytes.len() / BUDGET_STEP + self.writing / BUDGET_STEP) * BUDGET_STEP
    }
}

impl Outbox {
    /// Queues a directory frame. Returns false if the peer has left too many frames unread.
    ///
    /// The delivery points of a `Down` frame are filled in here, because messages get their numbers here. A frame with
    /// too many delivery points is split.
    pub(crate) fn push_directory_frame(&mut self, frame: DirectoryFrame) -> bool {
        if self.has_ended {
            return true;
        }
        let buffer = &mut self.directory;
        let bytes = buffer.bytes.len();
        if bytes >= MAX_DIRECTORY || !self.directory_memory.try_resize(buffer.metered()) {
            return false;
        }
        let mut put = |frame: &DirectoryFrame| {
            buffer.cost += u64::from(!frame.is_background());
            put_numbered(&mut buffer.bytes, buffer.count, frame);
            buffer.count += 1;
        };
        match frame {
            DirectoryFrame::Monitor(MonitorFrame::Down { serial, gone, delivery_points })
                if !delivery_points.is_empty() =>
            {
                for points in delivery_points.chunks(MAX_DELIVERY_POINTS) {
                    let points = points.iter().map(|DeliveryPoint { mailbox, .. }| {
                        let promised = self.flows.waiting(*mailbox).take_while(|(_, it)| it.is_promised()).count();
                        DeliveryPoint { mailbox: *mailbox, number: self.flows.next_number(*mailbox) + promised as u64 }
                    });
                    put(&DirectoryFrame::Monitor(MonitorFrame::Down {
                        serial,
                        gone,
                        delivery_points: points.collect(),
                    }));
                }
            }
            frame => put(&frame),
        }
        if bytes == 0 {
            self.woken.push(Lane::Directory);
        }
        true
    }

    /// Moves the directory frames into `bytes`. Returns the number of them that are not background frames.
    pub(crate) fn take_directory(&mut self, bytes: &mut Vec<u8>) -> Option<u64> {
        let buffer = &mut self.directory;
        if buffer.bytes.is_empty() {
            debug_assert_eq!(buffer.cost, 0, "only queued frames are counted");
            buffer.bytes.shrink_to(BUFFER_KEPT);
            return None;
        }
        buffer.writing = buffer.bytes.len();
        move_frames(&mut buffer.bytes, bytes);
        Some(std::mem::take(&mut buffer.cost))
    }

    /// Records that directory frames have been passed to QUIC.
    pub(crate) fn directory_written(&mut self) {
        self.directory.writing = 0;
        self.directory_memory.shrink_to(self.directory.metered());
    }
}
