//! Values whose bincode differs from their JSON, for a reader that expects the JSON.

use std::net::{IpAddr, SocketAddr};

use data_encoding::HEXLOWER;

use super::View;
use crate::codec::cold::Arena;
use crate::codec::compact::malformed;
use crate::codec::decode;
use crate::codec::shape::PartId;
use crate::codec::shape::notes::CompactForm;
use crate::codec::stop::Stop;

const UNKNOWN_TEXT: &str = "expected a value as JSON has it, found the compact form of a type that only it can read; \
                            give the field that type, outside of `flatten`, `tag` and `untagged`";

impl<'a> View<'a> {
    /// Takes a part of the writer if it is a compact form.
    pub(super) fn text_of_compact_form(&mut self, part: PartId) -> Result<Option<&'a str>, Stop> {
        let text = match self.plan.writer.compact_form(part) {
            None => return Ok(None),
            Some(CompactForm::Other) if self.plan.is_for_display => return Ok(None),
            Some(CompactForm::Other) => return Err(self.refuse(Some(part), UNKNOWN_TEXT.to_owned())),
            Some(CompactForm::IpAddr) => decode::<IpAddr>(self.cursor.skip(part)?, true)?.to_string(),
            Some(CompactForm::SocketAddr) => decode::<SocketAddr>(self.cursor.skip(part)?, true)?.to_string(),
            Some(CompactForm::Uuid) => {
                let Some((16, bytes)) = self.cursor.skip(part)?.split_first().filter(|(_, bytes)| bytes.len() == 16)
                else {
                    return Err(malformed());
                };
                [0..4, 4..6, 6..8, 8..10, 10..16].map(|group| HEXLOWER.encode(&bytes[group])).join("-")
            }
        };
        let kept = Arena::keep(self.arena.as_mut().ok_or_else(malformed)?, text.into_bytes());
        Ok(Some(str::from_utf8(kept).expect("it was a string")))
    }
}
