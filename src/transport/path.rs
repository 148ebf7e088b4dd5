//! Properties of the path to a peer: its capacity, delay and packet size.

pub(crate) mod acks;
pub(super) mod congestion;
pub(crate) mod faults;
pub(crate) mod grade;
pub(super) mod kinds;
mod losses;
pub(super) mod mtu;
pub(super) mod round_trips;
pub(crate) mod route;
