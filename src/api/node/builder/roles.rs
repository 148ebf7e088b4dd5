//! The nodes of gates and guests, and their default settings.

use std::sync::Arc;
use std::time::Duration;

use super::NodeBuilder;
use super::credentials::NodeCredentials;
use crate::config::Config;
use crate::id::{DEFAULT_PORT, IntoNodeName};
use crate::shared::Shared;
use crate::shared::guests::GateState;
use crate::transport::Network;
use crate::transport::tls::guest::GuestKeys;
use crate::wire::Purpose;

const MIB: usize = 1 << 20;

fn guest_config() -> Config {
    let mut config = Config::wan();
    config.connection.ping_interval = Duration::from_secs(10);
    config.connection.liveness_timeout = Duration::from_secs(20);
    config
}

fn gate_config() -> Config {
    let mut config = guest_config();
    // Longer than the times of a guest, whose next ping shows a new address of its NAT.
    config.connection.ping_interval = Duration::from_secs(15);
    config.connection.keep_alive_interval = Duration::from_secs(25);
    config.connection.liveness_timeout = Duration::from_secs(25);
    config.connection.generation_check_timeout = Duration::from_secs(2);
    // The largest value of a feed or queue, with its shape.
    config.max_message_size = MIB + (64 << 10);
    config.rpc.max_handlers_per_peer = 16;
    config.rpc.max_streams_per_peer = Some(16);
    config.rpc.max_request_bytes = 256 * MIB;
    config.rpc.max_request_bytes_per_peer = 4 * MIB;
    config.flow_control.window_budget_per_peer = 4 * MIB;
    config.flow_control.large_message_budget_per_peer = 4 * MIB;
    config.quic.send_window = 4 * MIB as u32;
    config
}

impl NodeBuilder {
    pub(crate) fn of_guest(keys: Arc<GuestKeys>) -> Self {
        let mut name = keys.grant.name.clone();
        if keys.grant.only_inspects() {
            let port = fastrand::Rng::with_seed(Network::system().new_seed()).u16(DEFAULT_PORT + 1..);
            name = name.with_port(port).expect("the name of a guest is short");
        }
        let builder = Self::new(name).hidden().config(guest_config());
        Self { cluster: Ok(keys.grant.cluster.clone()), identity: Some(NodeCredentials::Guest(keys)), ..builder }
    }

    pub(crate) fn of_gate(name: impl IntoNodeName, member: &Shared) -> Self {
        Self { cluster: Ok(member.cluster.clone()), purpose: Purpose::Hidden, config: gate_config(), ..Self::new(name) }
    }

    pub(crate) fn with_gate(self, state: Arc<GateState>, network: Network) -> Self {
        Self { identity: Some(NodeCredentials::Gate(state)), network, ..self }
    }
}
