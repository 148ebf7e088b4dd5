//! Pages of long lists.

use std::borrow::{Borrow, Cow};
use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::api::message::envelope::{Envelope, bare_envelope};
use crate::api::message::types::Message;
use crate::codec;
use crate::error::CodecError;
use crate::id::NodeName;

/// Maximum number of items of a page.
pub const MAX_PAGE_LEN: usize = 1000;

/// Selects the items of a page. The default selects the first [`MAX_PAGE_LEN`] items of the default scope.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, distribute_macros::Message)]
#[message(crate = crate, tag = "distribute.inspection.request")]
#[non_exhaustive]
pub struct PageRequest {
    /// Position after which the page begins: [`Page::next`] of the previous page, or `None` for the first page.
    pub after: Option<String>,
    /// Maximum number of items. 0, and more than [`MAX_PAGE_LEN`], stand for [`MAX_PAGE_LEN`].
    pub limit: u32,
    /// Scope of the names or groups. Empty for the default scope. Other lists ignore it.
    pub scope: String,
    /// First characters of the selected names, groups, elections, methods or nodes. Mailboxes and events ignore it.
    pub prefix: String,
    /// Node that owns the selected names, or `None` for all nodes. Other lists ignore it.
    pub owner: Option<NodeName>,
}

impl PageRequest {
    pub(crate) fn limit(&self) -> usize {
        match self.limit as usize {
            0 => MAX_PAGE_LEN,
            limit => limit.min(MAX_PAGE_LEN),
        }
    }
}

/// A part of a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Page<T> {
    /// The items, in order.
    pub items: Vec<T>,
    /// Position of the next page, for [`PageRequest::after`]. `None` if this page is the last one.
    pub next: Option<String>,
}

/// Each item is sent in an envelope with its own version, so a new field of an item does not change the others.
impl<T: Message> Message for Page<T> {
    const TAG: &'static str = "distribute.inspection.page";
    const VERSION: u32 = 1;
    const HAS_SHAPE: bool = false;

    // The default contains the Rust name of `T`, which may differ between versions. The envelopes identify the items.
    fn tag() -> Cow<'static, str> {
        Self::TAG.into()
    }

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        let items = self.items.iter().map(bare_envelope).collect::<Result<Vec<_>, _>>()?;
        codec::encode(&(items, self.next.clone()), out)
    }

    fn decode(body: &Bytes, version: u32) -> Result<Self, CodecError> {
        let (items, next): (Vec<Envelope>, _) = codec::decode(body, version == Self::VERSION)?;
        Ok(Self { items: items.iter().map(Envelope::decode).collect::<Result<_, _>>()?, next })
    }
}

/// Collects the items of a page from a list in any order. Its memory is bounded by the size of the page.
pub(crate) struct Selection<K, T> {
    after: Option<K>,
    limit: usize,
    /// Indexes into `items`. A B-tree of the items would compile 20 kB of code for each of their types.
    indexes: BTreeMap<K, usize>,
    items: Vec<Option<T>>,
    has_more: bool,
}

impl<K: Ord, T> Selection<K, T> {
    pub(crate) fn new(request: &PageRequest, after: Option<K>) -> Self {
        Self { after, limit: request.limit(), indexes: BTreeMap::new(), items: Vec::new(), has_more: false }
    }

    /// Returns whether the page is full and others follow it.
    pub(crate) fn has_more(&self) -> bool {
        self.has_more
    }

    /// Adds an item, unless it belongs to another page. It replaces an item with the same key.
    pub(crate) fn add<Q: Ord + ToOwned<Owned = K> + ?Sized>(&mut self, key: &Q, item: impl FnOnce() -> T)
    where
        K: Borrow<Q>,
    {
        if self.after.as_ref().is_some_and(|after| key <= after.borrow()) {
            return;
        }
        if let Some(index) = self.indexes.get(key).copied().or_else(|| self.make_room(key)) {
            self.indexes.insert(key.to_owned(), index);
            self.items[index] = Some(item());
        }
    }

    /// Returns the index for a new key, or `None` if the page is full of earlier ones.
    fn make_room<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<usize>
    where
        K: Borrow<Q>,
    {
        if self.items.len() < self.limit {
            self.items.push(None);
            return Some(self.items.len() - 1);
        }
        self.has_more = true;
        let last = self.indexes.last_entry().filter(|last| key < last.key().borrow())?;
        Some(last.remove())
    }

    /// Returns the page. `position` converts the key of an item into a position.
    pub(crate) fn into_page(mut self, position: impl FnOnce(&K) -> String) -> Page<T> {
        let last = self.indexes.last_key_value().filter(|_| self.has_more);
        let next = last.map(|(key, _)| position(key));
        let items = self.indexes.values().map(|index| self.items[*index].take().expect("each key has its own item"));
        Page { items: items.collect(), next }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_contain_each_item_once_and_in_order() {
        let items = [5, 3, 9, 1, 1, 7, 2, 2, 8];
        let mut request = PageRequest { limit: 3, ..PageRequest::default() };
        let mut pages = Vec::new();
        loop {
            let after = request.after.as_deref().map(|after| after.parse::<u64>().unwrap());
            let mut selection = Selection::new(&request, after);
            items.iter().for_each(|item| selection.add(item, || *item));
            let page = selection.into_page(u64::to_string);
            pages.push(page.items);
            match page.next {
                Some(next) => request.after = Some(next),
                None => break,
            }
        }
        assert_eq!(pages, [vec![1, 2, 3], vec![5, 7, 8], vec![9]]);
    }

    /// An older node reads the items of a newer one, whose type has another field.
    #[test]
    fn page_with_newer_items_is_readable() {
        #[derive(Debug, PartialEq, Serialize, Deserialize, distribute_macros::Message)]
        #[message(crate = crate, tag = "test.item")]
        struct Old {
            name: String,
        }

        #[derive(Serialize, Deserialize, distribute_macros::Message)]
        #[message(crate = crate, tag = "test.item", version = 2, readable_since = 1)]
        struct New {
            name: String,
            size: u64,
        }

        let new = |name: &str| New { name: name.into(), size: 7 };
        let page = Page { items: vec![new("a"), new("b")], next: Some("b".into()) };
        let read: Page<Old> = Envelope::new(&page).unwrap().decode().unwrap();
        assert_eq!((&*read.items[0].name, &*read.items[1].name, read.next.as_deref()), ("a", "b", Some("b")));
    }
}
