//! The move of a guest's tunnel. It leads to only one gate, so the guest asks the others through temporary tunnels.

use std::sync::Arc;

use super::{Client, LINGER_TIME};
use crate::connection::establish::dial_tunnel;
use crate::connection::tunnel::control::{linger, while_open};
use crate::error::{ConnectError, TunnelStep};
use crate::id::NodeName;
use crate::transport::tunnel::dial::{Turn, failure};
use crate::util::sync::lock;
use crate::wire::CloseCode;
use crate::wire::tunnel::CONTROL_CHANNEL;

impl Client {
    /// Returns the name of the new server. The tunnel stays if no gate is better.
    pub(super) async fn move_to_better_gate(self: Arc<Self>) -> Result<NodeName, ConnectError> {
        // The number also selects one of the addresses of a host.
        let first = usize::from(self.shared.choices.fork().u16(..));
        let mut error = ConnectError::ConnectionLost;
        for number in first..first + self.dialler.url_count().max(2) {
            if let Err(refusal) = self.ask_gate(Turn { number, is_race: false }).await {
                error = refusal;
                continue;
            }
            *lock(&self.better_turn) = Some(number);
            self.leave.notify_waiters();
            let _ = self.status.subscribe().wait_for(|status| !matches!(status, Some(Ok(_)))).await;
            return self.server().await;
        }
        Err(error)
    }

    async fn ask_gate(&self, turn: Turn) -> Result<(), ConnectError> {
        let impairment = self.shared.local().gate_impairment;
        let routes = &self.shared.tunnels.routes;
        let (url, socket) = self.dialler.dial(turn).await?;
        let channels = routes.new_channels();
        let route = routes.add(routes.new_ip(), &channels, CONTROL_CHANNEL);
        channels.set_open(CONTROL_CHANNEL, true);
        let mut carrier = socket.start(channels, routes.clone(), self.shared.config.role);
        let handshake = while_open(&mut carrier, dial_tunnel(&self.shared, route.address(), impairment)).await;
        let handshake = handshake.map_err(|reason| failure(url, TunnelStep::WebSocket, reason))?;
        let established = handshake.map_err(|rejection| rejection.error)?;
        established.connection.close(CloseCode::NORMAL, b"");
        linger(carrier, LINGER_TIME).await;
        Ok(())
    }
}
