//! Tokens of bincode's standard format. A call of bincode for each one would take most of the time of a decoder.

use super::stop::Stop;
use super::token::{Scalar, Token};

/// Lowest first byte of an integer with more bytes. It and the next three announce 2, 4, 8 and 16 bytes.
const WIDE: u8 = 251;

/// The unread bytes of a body.
#[derive(Clone, Copy, Debug)]
pub(super) struct Input<'a>(pub(super) &'a [u8]);

#[cold]
pub(super) fn malformed() -> Stop {
    Stop::malformed("body does not have the shape that its sender declared")
}

impl<'a> Input<'a> {
    fn bytes(&mut self, len: usize) -> Result<&'a [u8], Stop> {
        self.0.split_off(..len).ok_or_else(malformed)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Stop> {
        self.bytes(N)?.try_into().map_err(|_| malformed())
    }

    fn byte(&mut self) -> Result<u8, Stop> {
        self.0.split_off_first().copied().ok_or_else(malformed)
    }

    /// Reads an integer of more than one byte, without its sign.
    fn integer(&mut self) -> Result<u128, Stop> {
        match self.byte()? {
            small @ ..WIDE => Ok(small.into()),
            u8::MAX => Err(malformed()),
            width => {
                let bytes = self.bytes(2 << (width - WIDE))?;
                Ok(bytes.iter().rev().fold(0, |high, low| high << 8 | u128::from(*low)))
            }
        }
    }

    /// Reads a length, or the number of a variant.
    pub(super) fn count(&mut self) -> Result<usize, Stop> {
        let count = u64::try_from(self.integer()?).map_err(|_| malformed())?;
        // The caller rejects this, with the same error as on 64 bits.
        Ok(count.try_into().unwrap_or(usize::MAX))
    }

    /// Reads a `bool`, or whether an option has content.
    pub(super) fn flag(&mut self) -> Result<bool, Stop> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(malformed()),
        }
    }

    pub(super) fn scalar(&mut self, scalar: Scalar) -> Result<Token<'a>, Stop> {
        let text = |bytes| str::from_utf8(bytes).map(Token::Text).map_err(|_| malformed());
        Ok(match scalar {
            Scalar::Unit => Token::Null,
            Scalar::Bool => Token::Bool(self.flag()?),
            Scalar::U8 => Token::Unsigned(self.byte()?.into()),
            Scalar::I8 => Token::signed(self.byte()?.cast_signed().into()),
            Scalar::U16 | Scalar::U32 | Scalar::U64 | Scalar::U128 => Token::Unsigned(self.integer()?),
            // Twice the distance from 0 or -1, with the sign as the lowest bit.
            Scalar::I16 | Scalar::I32 | Scalar::I64 | Scalar::I128 => match self.integer()? {
                zigzag if zigzag & 1 == 0 => Token::Unsigned(zigzag >> 1),
                zigzag => Token::Negative(!(zigzag >> 1).cast_signed()),
            },
            Scalar::F32 => Token::F32(f32::from_le_bytes(self.array()?)),
            Scalar::F64 => Token::F64(f64::from_le_bytes(self.array()?)),
            Scalar::Char => {
                let len = self.0.first().map_or(1, |first| first.leading_ones().max(1));
                text(self.bytes(len as usize)?)?
            }
            Scalar::String | Scalar::Bytes => {
                let len = self.count()?;
                let bytes = self.bytes(len)?;
                if scalar == Scalar::String { text(bytes)? } else { Token::Bytes(bytes) }
            }
        })
    }
}
