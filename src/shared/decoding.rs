//! The node in which a value is being decoded.
//!
//! serde passes no context to `Deserialize`, but three kinds of values depend on their receiver:
//!
//! | value | needs | hidden state |
//! |---|---|---|
//! | `Address`, `ReplyTo` | the node through which it sends | the thread-locals of this file |
//! | `ReplyTo` | the call that fails when it is dropped | `DECODING` in `api/message/reply_guard.rs` |
//! | [`NodeId`] | the raise of its generation | [`RAISE_DECODED`](crate::id::RAISE_DECODED), which points to [`raise_decoded`] |
//!
//! Through that pointer the lowest layer calls this one, which the check of the layers does not see.
//!
//! Decoders do not await, so thread-locals are enough. They can nest, so each one restores the enclosing state.

use std::cell::{Cell, RefCell};
use std::sync::{Arc, Weak};

use super::Shared;
use crate::codec::shape::is_tracing;
use crate::config::Role;
use crate::id::NodeId;

thread_local! {
    /// The node in which this thread decoded last. It stays here, because threads would compete for a reference count
    /// that changes with each value.
    static LAST_NODE: RefCell<Weak<Shared>> = const { RefCell::new(Weak::new()) };
    /// Whether a value is being decoded in `LAST_NODE`.
    static IS_DECODING: Cell<bool> = const { Cell::new(false) };
}

/// Runs a decoder, and binds decoded addresses to this node.
#[inline]
pub(crate) fn with_decoding_node<T>(shared: &Arc<Shared>, decode: impl FnOnce() -> T) -> T {
    /// Restores the state of an enclosing decoder, even if this one panics.
    struct Restore {
        was_decoding: bool,
        replaced: Option<Weak<Shared>>,
    }
    impl Drop for Restore {
        #[inline]
        fn drop(&mut self) {
            IS_DECODING.set(self.was_decoding);
            if self.was_decoding
                && let Some(node) = self.replaced.take()
            {
                LAST_NODE.set(node);
            }
        }
    }
    let replaced = LAST_NODE.with_borrow_mut(|last| {
        (last.as_ptr() != Arc::as_ptr(shared)).then(|| std::mem::replace(last, Arc::downgrade(shared)))
    });
    let _restore = Restore { was_decoding: IS_DECODING.replace(true), replaced };
    decode()
}

/// Returns the node in which a value is being decoded, if any.
pub(crate) fn decoding_node() -> Option<Arc<Shared>> {
    IS_DECODING.get().then(|| LAST_NODE.with_borrow(Weak::upgrade))?
}

/// Returns the node through which a decoded address sends. Fails on a gate, or a guest could aim a member at any mailbox.
#[inline]
pub(crate) fn sending_node() -> Result<Option<Arc<Shared>>, &'static str> {
    match decoding_node() {
        Some(node) if node.config.role == Role::Gate && !is_tracing() => {
            Err("a guest cannot send an `Address` or a `ReplyTo`")
        }
        node => Ok(node),
    }
}

/// Raises an id as far as the node knows in which it is being decoded. See [`RAISE_DECODED`](crate::id::RAISE_DECODED).
pub(crate) fn raise_decoded(id: NodeId) -> NodeId {
    match crate::views::members::has_raised_members().then(decoding_node).flatten() {
        Some(shared) => shared.members.raise(id),
        None => id,
    }
}
