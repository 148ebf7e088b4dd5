//! Buffers that live as long as a body, because visitors may borrow from them.

use std::cell::OnceCell;

/// A list that grows through a shared reference to its end.
#[derive(Default)]
pub(in crate::codec) struct Arena(OnceCell<Box<(Vec<u8>, Self)>>);

impl Arena {
    /// Appends a buffer, and moves `end` behind it.
    pub(in crate::codec) fn keep<'a>(end: &mut &'a Self, bytes: Vec<u8>) -> &'a [u8] {
        assert!(end.0.get().is_none(), "only the end of an arena grows");
        let (kept, next) = &**end.0.get_or_init(|| Box::new((bytes, Self::default())));
        *end = next;
        kept
    }
}

impl Drop for Arena {
    /// Avoids one frame of the stack for each buffer.
    fn drop(&mut self) {
        let mut next = self.0.take();
        while let Some(mut entry) = next {
            next = entry.1.0.take();
        }
    }
}
