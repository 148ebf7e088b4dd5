//! Passes a value that describes itself to an encoder.

use super::source::type_of;
use super::{Cold, Want};
use crate::codec::sink::{Event, Sink};
use crate::codec::stop::Stop;
use crate::codec::token::{Scalar, Token};

impl Cold<'_, '_> {
    /// Copies a whole value. The sink limits its depth.
    pub(in crate::codec) fn copy_to(&mut self, out: &mut dyn Sink) -> Result<(), Stop> {
        self.start_whole(type_of::<()>)?;
        self.copy_part(out)
    }

    fn copy_part(&mut self, out: &mut dyn Sink) -> Result<(), Stop> {
        match self.enter(&Want::Any.into())? {
            Token::Some => return out.put(Event::Some).and_then(|()| self.copy_part(out)),
            Token::List => {
                out.put(Event::List)?;
                while self.next_element(type_of::<()>)? {
                    self.copy_part(out)?;
                }
            }
            Token::Map => {
                out.put(Event::Map)?;
                while self.next_key(type_of::<()>)? {
                    self.copy_part(out)?;
                    self.after_key(type_of::<()>)?;
                    self.copy_part(out)?;
                }
            }
            token @ Token::Variant(_) => return Err(self.unexpected(Want::Any, token)),
            // A named body does not record the type of a scalar.
            token => return out.put(Event::Scalar(Scalar::Unit, token)),
        }
        out.put(Event::End)?;
        self.close(None)
    }
}
