//! Large call frames by size class. Each class has spare space beside the send buffer, so that its frames do not wait
//! for those of other sizes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::{Semaphore, oneshot};

use crate::proto::flow::SizeClass;
use crate::util::sync::lock;

#[derive(Debug, Default)]
pub(crate) struct Classes(Mutex<BTreeMap<SizeClass, Arc<Class>>>);

/// Has one more reference for each [`Member`].
#[derive(Debug)]
struct Class {
    spare: Semaphore,
    /// Size of the spare space, in bytes.
    spare_size: usize,
    flows: AtomicUsize,
}

/// A frame that waits for the buffer, or that QUIC has not accepted yet.
#[derive(Debug)]
pub(crate) struct Member {
    class: Arc<Class>,
    /// Bytes that it needs of the spare space.
    cost: u32,
    /// Whether other classes had frames when this one arrived.
    has_rivals: bool,
    has_spare: bool,
    is_flow: bool,
    on_drop: Option<oneshot::Sender<()>>,
}

impl Classes {
    /// Adds a frame with a body of this size. `capacity` is that of the send buffer.
    pub(super) fn join(&self, body: usize, capacity: usize) -> Box<Member> {
        let spare_size = capacity.div_ceil(SizeClass::SPARE_DIVISOR as usize);
        let mut classes = lock(&self.0);
        classes.retain(|_, class| Arc::strong_count(class) > 1);
        let new = || Arc::new(Class { spare: Semaphore::new(spare_size), spare_size, flows: 0.into() });
        let class = classes.entry(SizeClass::of(body as u64)).or_insert_with(new).clone();
        class.flows.fetch_add(1, Ordering::Relaxed);
        let cost = body.min(spare_size) as u32;
        Box::new(Member { class, cost, has_rivals: classes.len() > 1, has_spare: false, is_flow: true, on_drop: None })
    }

    /// Returns the number of calls that have a frame in a class.
    pub(crate) fn flows(&self, class: SizeClass) -> usize {
        lock(&self.0).get(&class).map_or(0, |class| class.flows.load(Ordering::Relaxed))
    }

    /// Returns the number of bytes in the spare spaces.
    pub(super) fn used(&self) -> usize {
        lock(&self.0).values().map(|class| class.spare_size - class.spare.available_permits()).sum()
    }
}

impl Member {
    /// Waits for spare space. A frame without rivals never gets it. Cancel safe.
    pub(super) async fn take_spare(&mut self) {
        if !self.has_rivals {
            return std::future::pending().await;
        }
        self.class.spare.acquire_many(self.cost).await.expect("it is never closed").forget();
        self.has_spare = true;
    }

    /// Returns a receiver that closes when QUIC has accepted the frame, or when the frame is discarded.
    pub(super) fn dropped(&mut self) -> oneshot::Receiver<()> {
        let (on_drop, dropped) = oneshot::channel();
        self.on_drop = Some(on_drop);
        dropped
    }

    /// Stops counting this frame as a flow.
    pub(super) fn end_flow(&mut self) {
        if std::mem::take(&mut self.is_flow) {
            let before = self.class.flows.fetch_sub(1, Ordering::Relaxed);
            debug_assert!(before > 0, "a flow ends once");
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.end_flow();
        if self.has_spare {
            self.class.spare.add_permits(self.cost as usize);
        }
    }
}
