//! The UDP socket, and the packets that are handled before or beside QUIC.

pub(super) mod batches;
pub(super) mod first_packet;
pub(crate) mod notices;
pub(crate) mod ports;
pub(super) mod resets;
pub(super) mod roaming;
#[cfg(target_os = "linux")]
pub(super) mod udp;
