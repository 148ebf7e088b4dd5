//! A source that reads a body, and can say where it has failed.

use super::plan::Fields;
use crate::codec::cold::Source;
use crate::codec::path::Step;
use crate::codec::stop::Stop;

pub(super) trait Body<'a>: Source<'a> {
    /// Ends the whole value, and returns the number of unread bytes.
    fn finish(&mut self) -> Result<usize, Stop>;

    /// Returns the place of the last token.
    fn place(&self) -> Place<'a>;
}

#[derive(Default)]
pub(super) struct Place<'a> {
    /// From the whole value inwards.
    pub(super) steps: Vec<Step<'a>>,
    /// The operation of the innermost open value, if that is a struct.
    pub(super) fields: Option<&'a Fields>,
    /// The plan's explanation of a mismatch here.
    pub(super) reason: Option<&'a str>,
}
