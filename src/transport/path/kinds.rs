//! QUIC's settings for each kind of path.

use std::sync::Arc;
use std::time::Duration;

use quinn::{AckFrequencyConfig, TransportConfig, VarInt};

use super::acks::{AckRate, SPARSE_ACK_PACKETS, SPARSE_WINDOW_PACKETS};
use super::congestion::{Algorithm, Congestion};
use super::mtu::MtuSearch;
use crate::config::{Config, CongestionControl};
use crate::transport::connection::HANDSHAKE_WINDOW;
use crate::transport::{MAX_RELAYED_PACKET, RELAY_BUFFER};

/// Number of later packets after whose acknowledgement a packet counts as lost. quinn drops a packet that more than 128
/// others have overtaken, so waiting longer would gain nothing.
const REORDERED_PACKETS: u32 = 129;

/// Number of round trips after which an overtaken packet counts as lost. It tolerates a jitter of a quarter of the round
/// trip. A higher value delays the repetition of lost packets.
const REORDERED_ROUND_TRIPS: f32 = 1.375;

/// Kind of the path of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathKind {
    Direct,
    /// To a peer on this machine.
    Local,
    /// Through a NAT, which may drop the first packets. They are repeated according to this round-trip time.
    Punched(Duration),
    /// Through relays.
    Relayed,
    /// Between a node and a relay, for the packets of relayed connections.
    Relay,
}

impl PathKind {
    /// Returns the settings for one connection, and the state of its congestion control. `rtt` is an estimate from
    /// an earlier connection.
    ///
    /// They differ from quinn's defaults to limit the resources that unauthenticated peers and large numbers of
    /// connections can use.
    pub(crate) fn settings(
        self,
        config: &Config,
        search: MtuSearch,
        rtt: Option<Duration>,
        acks: AckRate,
    ) -> (TransportConfig, Arc<Congestion>) {
        let algorithm = match self {
            Self::Local => Algorithm::Local,
            _ => Algorithm::Remote(config.quic.congestion_control),
        };
        // Sparse acknowledgements need a larger minimum window than plain CUBIC has, and a send buffer beyond that.
        let is_sparse = acks == AckRate::Sparse
            && config.quic.congestion_control != CongestionControl::Cubic
            && config.quic.send_window >= 2 * SPARSE_WINDOW_PACKETS * u32::from(search.max_mtu);
        let acks = if is_sparse { AckRate::Sparse } else { AckRate::Standard };
        let congestion = Congestion::new(algorithm, acks, search.recorder);
        let idle = VarInt::try_from(config.quic_idle_timeout().as_millis() as u64).unwrap_or(VarInt::MAX);
        let mut transport = TransportConfig::default();
        transport
            .max_idle_timeout(Some(idle.into()))
            .keep_alive_interval(None)
            // Until the HELLO exchange is complete, the peer may only open its stream and send as much as it needs.
            .max_concurrent_bidi_streams(VarInt::from_u32(1))
            .max_concurrent_uni_streams(VarInt::from_u32(0))
            .receive_window(VarInt::from_u32(HANDSHAKE_WINDOW))
            .stream_receive_window(VarInt::from_u32(config.quic.stream_window))
            .send_window(config.quic.send_window.into())
            .datagram_receive_buffer_size(Some(config.quic.datagram_buffer_size))
            // Space for one datagram of full size. Others wait in this crate, which knows their priorities.
            .datagram_send_buffer_size(search.max_mtu.into())
            .allow_spin(false)
            .congestion_controller_factory(congestion.clone())
            .mtu_discovery_config(Some(search.discovery));
        if config.role.is_restricted() {
            transport.datagram_receive_buffer_size(None);
        }
        if let Some(rtt) = rtt {
            transport.initial_rtt(rtt);
        }
        if is_sparse {
            let mut frequency = AckFrequencyConfig::default();
            frequency
                .ack_eliciting_threshold((SPARSE_ACK_PACKETS - 1).into())
                .reordering_threshold(VarInt::from_u32(1));
            transport.ack_frequency_config(Some(frequency));
        }
        if self != Self::Local {
            transport.packet_threshold(REORDERED_PACKETS).time_threshold(REORDERED_ROUND_TRIPS);
        }
        match self {
            Self::Direct | Self::Local => &mut transport,
            Self::Punched(rtt) => transport.initial_rtt(rtt),
            // Larger packets are split, so every path supports this size.
            Self::Relayed => transport
                .initial_mtu(MAX_RELAYED_PACKET)
                .mtu_discovery_config(None)
                .datagram_send_buffer_size(MAX_RELAYED_PACKET.into()),
            Self::Relay => transport
                .datagram_send_buffer_size(RELAY_BUFFER)
                .keep_alive_interval(Some(config.connection.keep_alive_interval)),
        };
        (transport, congestion)
    }
}

#[cfg(test)]
mod tests {
    use quinn::congestion::ControllerFactory;

    use super::*;

    #[test]
    fn acknowledgements_are_sparse_only_if_the_settings_leave_space_for_them() {
        for (acks, send_window, control, is_sparse) in [
            (AckRate::Sparse, 34 * 1400, CongestionControl::LossTolerant, true),
            (AckRate::Sparse, 34 * 1400 - 1, CongestionControl::LossTolerant, false),
            (AckRate::Sparse, 34 * 1400, CongestionControl::Cubic, false),
            (AckRate::Standard, 34 * 1400, CongestionControl::LossTolerant, false),
        ] {
            let mut config = Config::default();
            config.quic.send_window = send_window;
            config.quic.congestion_control = control;
            let (transport, congestion) =
                PathKind::Direct.settings(&config, MtuSearch::ethernet(1400, Some(1400)), None, acks);
            assert_eq!(format!("{transport:?}").contains("ack_eliciting_threshold"), is_sparse);
            assert_eq!(congestion.build(crate::util::clock::now(), 1400).window() > 16 * 1400, is_sparse);
        }
    }
}
