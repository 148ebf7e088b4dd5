//! The protocol. Both programs are built from it, so their types agree. If the programs have different releases, the
//! tag and version of the message reveal a mismatch.

use distribute::{Message, Name, ReplyTo};
use serde::{Deserialize, Serialize};

/// Name of the calculator, on whichever node it runs.
pub const CALCULATOR: Name<Add> = Name::new("calculator");

/// Adds a number to the running sum, and replies with the sum.
#[derive(Debug, Serialize, Deserialize, Message)]
#[message(tag = "calculator.add")]
pub struct Add {
    pub number: i64,
    pub reply_to: ReplyTo<i64>,
}
