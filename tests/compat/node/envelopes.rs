//! Envelopes with a shape, in both libraries.

use distribute::Message;
use distribute::error::CodecError;
use distribute::message::Envelope;

/// The previous release has an inherent function of this name, which takes precedence.
#[allow(dead_code)]
pub(crate) trait WithShape {
    fn with_shape<M: Message>(message: &M) -> Result<Envelope, CodecError> {
        Envelope::new(message)
    }
}

impl WithShape for Envelope {}
