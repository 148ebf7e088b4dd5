//! State of the tunnels of a node, and the commands for their task.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use http::{Request, Response, StatusCode};
use tokio::sync::{mpsc, oneshot};

use super::Shared;
use crate::error::ConnectError;
use crate::id::NodeName;
use crate::session::traffic::TunnelStats;
use crate::transport::tunnel::listener::{Upgrade, respond, text_response};
use crate::transport::tunnel::routes::Routes;
use crate::transport::{Connection, Incoming};
use crate::util::sync::lock;
use crate::wire::Purpose;

#[derive(Debug)]
pub(crate) enum TunnelCommand {
    /// Dials a member of a tunnelled node, on the way that works.
    Dial { member: NodeName, purpose: Purpose, done: oneshot::Sender<Result<Connection, ConnectError>> },
    /// Asks a tunnelled node for the name of its server.
    Identify { done: oneshot::Sender<Result<NodeName, ConnectError>> },
    /// Moves the tunnel of a guest to a gate that is less impaired than its present one.
    #[cfg(feature = "guests")]
    Move { done: oneshot::Sender<Result<NodeName, ConnectError>> },
    /// Starts a tunnel on a server.
    Serve(Upgrade),
    /// A handshake has arrived on the control channel of a tunnel.
    Handshake(Box<Incoming>),
}

#[derive(Debug)]
pub(crate) struct Tunnels {
    pub(crate) listener_address: Option<SocketAddr>,
    pub(crate) commands: mpsc::UnboundedSender<TunnelCommand>,
    pub(crate) routes: Arc<Routes>,
    /// Server of the current or last tunnel of this node.
    pub(crate) server: Mutex<Option<NodeName>>,
    /// The routes count the dropped packets.
    pub(crate) stats: Mutex<TunnelStats>,
}

impl Tunnels {
    pub(crate) fn command(&self, command: TunnelCommand) {
        // Fails only after the node has stopped.
        let _ = self.commands.send(command);
    }

    /// Sends a command, and waits for its result.
    pub(crate) async fn query<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<Result<T, ConnectError>>) -> TunnelCommand,
    ) -> Result<T, ConnectError> {
        let (done, result) = oneshot::channel();
        self.command(command(done));
        result.await.unwrap_or(Err(ConnectError::Shutdown))
    }

    /// Counts a tunnel as open until the result is dropped.
    pub(crate) fn count_open(&self) -> OpenTunnel<'_> {
        let mut stats = lock(&self.stats);
        stats.open += 1;
        stats.opened += 1;
        OpenTunnel(self)
    }

    pub(crate) fn stats(&self) -> TunnelStats {
        TunnelStats { packets_dropped: self.routes.packets_dropped(), ..*lock(&self.stats) }
    }
}

pub(crate) struct OpenTunnel<'a>(&'a Tunnels);

impl Drop for OpenTunnel<'_> {
    fn drop(&mut self) {
        lock(&self.0.stats).open -= 1;
    }
}

impl Shared {
    /// Responds to an HTTP request for a tunnel.
    pub(crate) fn serve_tunnel(&self, request: Request<()>) -> Response<String> {
        if self.flags.not_dialable {
            return text_response(StatusCode::NOT_IMPLEMENTED, "an outbound-only node serves no tunnels");
        }
        if self.is_closing() {
            return text_response(StatusCode::SERVICE_UNAVAILABLE, "the node is shutting down");
        }
        respond(request, |upgrade| self.tunnels.command(TunnelCommand::Serve(upgrade)))
    }
}
