//! The message types of the program that have a later version or removed fields.
//!
//! Tracing sees types but not their traits. It finds these types through this list, wherever they are nested.

use std::any::TypeId;
use std::collections::HashMap;
use std::sync::LazyLock;

use super::{Describe, Layout, MessageLayout};

/// Entry of the list, which the derive adds.
#[doc(hidden)]
#[derive(Debug)]
pub struct Definition(pub Describe);

inventory::collect!(Definition);

static DEFINITIONS: LazyLock<HashMap<TypeId, MessageLayout>> = LazyLock::new(|| {
    let layouts = inventory::iter::<Definition>().map(|Definition(layout)| layout());
    layouts.filter_map(|layout| if let Layout::Message(it) = layout { Some((it.id, *it)) } else { None }).collect()
});

pub(super) fn definition_of(id: TypeId) -> Option<&'static MessageLayout> {
    DEFINITIONS.get(&id)
}

pub(crate) fn definitions() -> Vec<&'static MessageLayout> {
    DEFINITIONS.values().collect()
}
