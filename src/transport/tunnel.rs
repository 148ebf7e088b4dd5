//! The packets of tunnels. [`connection::tunnel`](crate::connection::tunnel) decides where they may go.
//!
//! ```text
//!  tunnelled node                               tunnel server
//!  quinn ─ routes ─┬─ channels ══ WebSocket ══ channels ─┬─ routes ─ quinn
//!                  │                                     └─ exit ── UDP ──┐
//!                  └──────────────────── UDP ───────────────────────── member
//! ```
//!
//! On a tunnelled node, quinn has one virtual address for each member, and does not see which way the packets take. A
//! member sees a change of the way as a new address of its peer, as behind a NAT (RFC 9000, section 9).

pub(crate) mod channels;
pub(crate) mod delay;
pub(crate) mod dial;
mod exchange;
pub(crate) mod exit;
pub(crate) mod listener;
mod proxy;
pub(crate) mod routes;
mod tcp;
mod trust;
mod upgrade;
pub(crate) mod url;
pub(crate) mod websocket;
