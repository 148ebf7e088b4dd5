//! Tunnels, for networks without UDP.

use std::io;
use std::net::SocketAddr;

use crate::api::discovery::{Discovery, Seed};
use crate::api::node::handle::Node;
use crate::connection::tunnel::TunnelRole;
use crate::error::StartError;
use crate::transport::Network;
use crate::transport::tunnel::listener::Listener;
use crate::transport::tunnel::url::TunnelUrl;
use crate::wire::NodeFlags;

/// The settings of a builder for tunnels.
#[derive(Default)]
pub(super) struct TunnelOptions {
    pub(super) urls: Vec<String>,
    pub(super) listener: Option<SocketAddr>,
}

impl TunnelOptions {
    /// Checks the settings, and binds the listener.
    pub(super) fn role(&self, network: &Network, flags: NodeFlags) -> Result<TunnelRole, StartError> {
        match self.listener {
            Some(_) if flags.not_dialable => Err(StartError::InvalidTunnel {
                reason: "an outbound-only, hidden or tunnelled node cannot listen for tunnels".to_owned(),
            }),
            Some(address) => match Listener::bind(network, address) {
                Ok(listener) => Ok(TunnelRole::Server(Some(listener))),
                Err(source) => Err(StartError::ListenForTunnels { address, source }),
            },
            None if self.urls.is_empty() => Ok(TunnelRole::Server(None)),
            None => {
                let mut urls = Vec::new();
                for (number, url) in (1..).zip(&self.urls) {
                    let invalid =
                        |rule| StartError::InvalidTunnel { reason: format!("URL {number} cannot be used: {rule}") };
                    urls.push(TunnelUrl::parse(url).map_err(invalid)?);
                }
                Ok(TunnelRole::Client(urls))
            }
        }
    }
}

/// The server of the tunnel as a seed.
pub(super) struct TunnelSeed;

impl Discovery for TunnelSeed {
    async fn seeds(&self) -> io::Result<Vec<Seed>> {
        Ok(vec![Seed::Tunnel])
    }
}

impl Node {
    /// Returns the TCP address of [`listen_for_tunnels`](crate::node::NodeBuilder::listen_for_tunnels), with the actual
    /// port. `None` if the node has no listener.
    ///
    /// Requires the feature `tunnel`.
    pub fn tunnel_addr(&self) -> Option<SocketAddr> {
        self.shared().tunnels.listener_address
    }

    /// Responds to the HTTP request of a [tunnel](crate::node::NodeBuilder::tunnel), so that tunnels can share the port of
    /// your HTTP server. The server must be built on hyper 1 with upgrades, such as axum.
    ///
    /// Requires the feature `tunnel`.
    ///
    /// After the response, the node owns the connection until the tunnel ends or the node stops. It authenticates the peer
    /// itself, with the limits of [`listen_for_tunnels`](crate::node::NodeBuilder::listen_for_tunnels). Set `TCP_NODELAY`
    /// on the connections of the server, or calls can take 40 ms longer.
    ///
    /// ```no_run
    /// use axum::extract::{Request, State};
    /// use axum::response::IntoResponse;
    /// use axum::serve::ListenerExt;
    /// use axum::{Router, routing};
    /// use distribute::{Cookie, Node};
    ///
    /// async fn tunnel(State(node): State<Node>, request: Request) -> impl IntoResponse {
    ///     node.serve_tunnel(request)
    /// }
    ///
    /// #[tokio::main]
    /// async fn main() -> Result<(), Box<dyn std::error::Error>> {
    ///     let node = Node::member("shop@127.0.0.1", Cookie::load("cluster.cookie")?).start().await?;
    ///     let router = Router::new().route("/cluster", routing::get(tunnel)).with_state(node);
    ///     let listener = tokio::net::TcpListener::bind("0.0.0.0:8080").await?;
    ///     // Without this option, small packets wait for each other.
    ///     let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
    ///     axum::serve(listener, router).await?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// The response has one of these statuses:
    ///
    /// | status | meaning |
    /// |---|---|
    /// | 101 | The tunnel starts. |
    /// | 200 | The request is for no WebSocket, like a health check. |
    /// | 400 | The request is for a WebSocket of another protocol. |
    /// | 426 | The connection cannot be upgraded, for example because a proxy has removed headers. |
    /// | 501 | This node is outbound-only. |
    /// | 503 | This node is shutting down. |
    pub fn serve_tunnel<B>(&self, request: http::Request<B>) -> http::Response<String> {
        self.shared().serve_tunnel(request.map(drop))
    }
}
