//! Notes on the facts that messages declare, and that tracing does not find.

use std::collections::HashSet;

use super::{Builder, Layout, MessageLayout, Upgrades};
use crate::codec::cold::Want;
use crate::codec::shape::notes::{Note, Unseen};
use crate::codec::shape::{Part, PartId};

impl Builder {
    /// Notes the versions of the nested messages that have no part, because they are transparent or in a buffer of serde.
    pub(super) fn note_unseen(&mut self) {
        for (part, message) in &self.messages {
            let Part::Message { content, .. } = self.shape.parts[*part] else { continue };
            let unseen = self.unseen_versions(message, content);
            self.shape.notes.extend(unseen.into_iter().map(|unseen| (*part, Note::Unseen(unseen))));
        }
    }

    pub(super) fn unseen_versions(&self, message: &MessageLayout, content: PartId) -> Vec<Unseen> {
        let unseen = |MessageLayout { tag, version, readable_since, .. }| Unseen {
            tag: tag.to_owned(),
            version,
            readable_since,
        };
        self.unseen_in(message, content).into_iter().map(unseen).collect()
    }

    pub(super) fn note_removed(&mut self, upgrades: &Upgrades) {
        let buffers: Vec<_> = (0..self.shape.parts.len()).filter(|part| self.shape.has(*part, Note::Any)).collect();
        for (part, message) in &self.messages {
            for path in message.removed {
                self.shape.note_removal(*part, path, upgrades);
            }
            let content = if let Part::Message { content, .. } = self.shape.parts[*part] { content } else { *part };
            for path in self.unseen_in(message, content).iter().flat_map(|unseen| unseen.removed) {
                buffers.iter().for_each(|buffer| self.shape.note_removal(*buffer, path, upgrades));
            }
        }
    }

    fn unseen_in(&self, message: &MessageLayout, content: PartId) -> Vec<MessageLayout> {
        let fields = if message.trace.is_some() { &message.nested[..] } else { &[] };
        // Each layout with whether it is within a buffer.
        let mut open: Vec<_> = fields.iter().map(|field| (*field, self.shape.has(content, Note::Any))).collect();
        let mut visited = HashSet::from([message.id]);
        let mut unseen = Vec::new();
        while let Some((layout, is_buffered)) = open.pop() {
            match layout() {
                Layout::Message(nested) => {
                    let has_part = self.nested.get(&nested.id).is_some_and(|nested| nested.part.is_some());
                    let request = nested.trace.and_then(|trace| trace.probe(&[], self.samples, None).request);
                    let is_tagged = request.is_some_and(|request| request.want == Want::Any);
                    // Such a type may have a part in one field, and none in another.
                    let is_unseen = is_buffered || !has_part || is_tagged && self.has_unnamed_buffer(content);
                    if is_unseen && visited.insert(nested.id) {
                        open.extend(nested.nested.iter().map(|field| (*field, is_buffered || is_tagged)));
                        unseen.push(*nested);
                    }
                }
                container => open.extend(container.children().into_iter().map(|part| (part, is_buffered))),
            }
        }
        unseen
    }

    /// Returns whether a part has a buffer of serde that is not within a message.
    fn has_unnamed_buffer(&self, part: PartId) -> bool {
        let mut visited = HashSet::new();
        let mut open = vec![part];
        while let Some(part) = open.pop() {
            if !matches!(self.shape.parts[part], Part::Message { .. }) && visited.insert(part) {
                open.extend(self.shape.parts[part].children());
            }
        }
        visited.into_iter().any(|part| self.shape.has(part, Note::Any))
    }
}
