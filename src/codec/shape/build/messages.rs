//! Notes on the facts that messages declare, and that tracing does not find.

use std::collections::HashSet;

use super::{Builder, Layout, MessageLayout};
use crate::codec::shape::Part;
use crate::codec::shape::notes::{Note, Unseen};

impl Builder {
    /// Notes the versions of the nested messages that have no part, because they are transparent or in a buffer of serde.
    pub(super) fn note_unseen(&mut self) {
        for (part, message) in &self.messages {
            let Part::Message { content, .. } = self.shape.parts[*part] else { continue };
            for MessageLayout { tag, version, readable_since, .. } in self.unseen_in(message, content) {
                let unseen = Unseen { tag: tag.to_owned(), version, readable_since };
                self.shape.notes.insert((*part, Note::Unseen(unseen)));
            }
        }
    }

    pub(super) fn note_removed(&mut self) {
        let buffers: Vec<_> = (0..self.shape.parts.len()).filter(|part| self.shape.has(*part, Note::Any)).collect();
        for (part, message) in &self.messages {
            for path in message.removed {
                self.shape.note_removal(*part, path);
            }
            let content = if let Part::Message { content, .. } = self.shape.parts[*part] { content } else { *part };
            for path in self.unseen_in(message, content).iter().flat_map(|unseen| unseen.removed) {
                buffers.iter().for_each(|buffer| self.shape.note_removal(*buffer, path));
            }
        }
    }

    fn unseen_in(&self, message: &MessageLayout, content: usize) -> Vec<MessageLayout> {
        let is_buffer = self.shape.has(content, Note::Any);
        let mut visited = HashSet::from([message.id]);
        let mut open = if message.trace.is_some() { message.nested.clone() } else { Vec::new() };
        let mut unseen = Vec::new();
        while let Some(layout) = open.pop() {
            match layout() {
                Layout::Message(nested) => {
                    let has_part = self.nested.get(&nested.id).is_some_and(|nested| nested.part.is_some());
                    if (is_buffer || !has_part) && visited.insert(nested.id) {
                        open.extend(&nested.nested);
                        unseen.push(*nested);
                    }
                }
                container => open.extend(container.children()),
            }
        }
        unseen
    }
}
