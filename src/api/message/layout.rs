//! Layouts of types that implement [`Message`], as the default implementation and the macros describe them.

use std::any::TypeId;

use super::coder::Nested;
use super::reply_guard::ReplyGuard;
use super::types::{Message, has_default_decoder};
use crate::codec::shape::{Describe, Layout, MessageLayout, Migration, Trace};
use crate::codec::{self, Cold, Stop};

impl Layout {
    /// Returns the layout of a type that implements `Message` by hand, so it may override `migrate`.
    pub(super) fn manual<M: Message>() -> Self {
        let migration =
            if const { M::VERSION > 1 } { Some(Migration { convert: convert::<M>, previous: None }) } else { None };
        let has_shape = M::HAS_SHAPE && has_default_decoder::<M>();
        Self::Message(Box::new(MessageLayout { migration, has_shape, ..message::<M>(Some(Trace::of::<M>())) }))
    }

    /// Returns the layout of a type with a derived implementation.
    pub fn derived<M: Message>() -> Self {
        Self::of_message(message::<M>(if const { M::HAS_SHAPE } { Some(Trace::of::<M>()) } else { None }))
    }

    fn of_message(layout: MessageLayout) -> Self {
        Self::Message(Box::new(layout))
    }

    /// Adds the type of the previous version of `M`.
    pub fn with_previous<M: Message>(self, previous: Describe) -> Self {
        let migration = Some(Migration { convert: convert::<M>, previous: Some(previous) });
        self.changed(&|layout| layout.migration = migration)
    }

    /// Adds the type parameters of a generic type. `version` is that of the type itself.
    pub fn with_parameters(self, version: u32, parameters: &[Describe]) -> Self {
        self.changed(&|layout| {
            (layout.version, layout.readable_since, layout.parameters) = (version, version, parameters.into())
        })
    }

    /// Adds the messages that may occur in the fields.
    pub fn with_nested(self, nested: Nested) -> Self {
        self.changed(&|layout| layout.nested = nested().into_iter().flatten().collect())
    }

    /// Adds for each field that is read whether it has `#[serde(default)]`.
    pub fn with_defaults(self, defaults: &'static [bool]) -> Self {
        self.changed(&|layout| layout.defaults = defaults)
    }

    /// Adds the paths of the fields and variants that the type no longer has.
    pub fn with_removed(self, paths: &'static [&'static str]) -> Self {
        self.changed(&|layout| layout.removed = paths)
    }

    /// States whether a reader may mistake this version for an earlier one.
    pub fn with_same_fields(self, has_same_fields: bool) -> Self {
        self.changed(&|layout| layout.has_same_fields = has_same_fields)
    }

    pub(super) fn has_shape(&self) -> bool {
        !matches!(self, Self::Message(layout) if !layout.has_shape)
    }

    fn changed(mut self, change: &dyn Fn(&mut MessageLayout)) -> Self {
        if let Self::Message(layout) = &mut self {
            change(layout);
        }
        self
    }
}

fn message<M: Message>(trace: Option<Trace>) -> MessageLayout {
    MessageLayout {
        tag: M::TAG,
        has_shape: M::HAS_SHAPE,
        version: M::VERSION,
        combined_version: M::VERSION,
        readable_since: M::READABLE_SINCE,
        ..MessageLayout::new(TypeId::of::<M>(), trace)
    }
}

fn convert<M: Message>(cold: &mut Cold<'_, '_>, version: u32) -> Result<(), Stop> {
    let converted = M::from_cold(cold, version)?;
    let mut body = Vec::new();
    let format = ReplyGuard::without_escape(&mut || codec::encode_any(&converted, &mut body, codec::encode))?;
    codec::shape::replace(cold, format, body)
}
