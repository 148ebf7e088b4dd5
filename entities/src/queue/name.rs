//! Names of queues, consumers and sections.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;

use distribute::error::ParseError;
use distribute::message::Shapes;
use distribute::{Message, Method};

use crate::key::Key;

/// Maximum length of the name of a queue or a consumer, in bytes.
const MAX_NAME_LEN: usize = 128;

/// Number of sections of each queue. Stored messages depend on it.
pub(super) const SECTIONS: u16 = 16;

/// Name of a queue, with the type of its messages. A queue need not be created.
#[doc(alias = "jobs", alias = "jetstream")]
pub struct Queue<T> {
    name: Cow<'static, str>,
    message: PhantomData<fn() -> T>,
}

impl<T> Queue<T> {
    /// Declares a queue. Its name has 1 to 128 visible ASCII characters.
    ///
    /// # Panics
    /// Panics if the name is invalid. In a constant, this is a compile error.
    pub const fn new(name: &'static str) -> Self {
        assert!(check_name(name).is_ok(), "the name of a queue has 1 to 128 visible ASCII characters");
        Self { name: Cow::Borrowed(name), message: PhantomData }
    }

    /// Like [`new`](Self::new), for a name that is built at run time.
    ///
    /// # Errors
    /// [`ParseError`] if the name is invalid.
    pub fn parse(name: impl Into<String>) -> Result<Self, ParseError> {
        let name = name.into();
        check_name(&name)?;
        Ok(Self { name: Cow::Owned(name), message: PhantomData })
    }

    /// Returns the name.
    pub fn name(&self) -> &str {
        &self.name
    }
}

impl<T> Clone for Queue<T> {
    fn clone(&self) -> Self {
        Self { name: self.name.clone(), message: PhantomData }
    }
}

impl<T> fmt::Debug for Queue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Queue").field(&self.name).finish()
    }
}

/// Adds queues to [`Shapes`].
///
/// Messages are stored with the shape of their type, so a later build reads them by the names of their fields. Add each
/// queue to the test that checks your types, as in `Shapes::new().queue(ORDERS)`.
pub trait QueueShapes {
    /// Adds a queue, whose type counts as [stored](Shapes::stored). The check also finds another type or a new name.
    #[must_use]
    fn queue<T: Message>(self, queue: Queue<T>) -> Self;
}

impl QueueShapes for Shapes {
    fn queue<T: Message>(self, queue: Queue<T>) -> Self {
        let method = Method::<T, ()>::parse(format!("queue.{}", queue.name));
        self.stored::<T>().method(method.expect("the name of a queue is valid and short"))
    }
}

pub(super) const fn check_name(name: &str) -> Result<(), ParseError> {
    let name = name.as_bytes();
    if name.is_empty() {
        return Err(ParseError::Empty);
    }
    if name.len() > MAX_NAME_LEN {
        return Err(ParseError::TooLong { len: name.len(), max: MAX_NAME_LEN });
    }
    let mut at = 0;
    while at < name.len() {
        if !name[at].is_ascii_graphic() {
            return Err(ParseError::InvalidCharacter { at });
        }
        at += 1;
    }
    Ok(())
}

/// Key of the state of a section: the name of its queue, `/` and a hexadecimal digit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SectionKey(Key);

impl SectionKey {
    fn new(queue: &str, index: u16) -> Self {
        Self(Key::format(&format_args!("{queue}/{index:x}")))
    }

    /// Returns the section that has the messages of a key.
    pub(super) fn of(queue: &str, key: &Key) -> Self {
        Self::new(queue, key.shard() % SECTIONS)
    }

    pub(super) fn all(queue: &str) -> impl Iterator<Item = Self> {
        (0..SECTIONS).map(|index| Self::new(queue, index))
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let (queue, index) = text.rsplit_once('/')?;
        let is_valid = check_name(queue).is_ok() && matches!(index.as_bytes(), [b'0'..=b'9' | b'a'..=b'f']);
        is_valid.then(|| Self(text.into()))
    }

    pub(super) fn queue(&self) -> &str {
        &self.0[..self.0.len() - "/0".len()]
    }

    pub(super) fn key(&self) -> &Key {
        &self.0
    }
}

impl fmt::Display for SectionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
