//! Errors of starting a node.

use std::io;
use std::net::SocketAddr;

use crate::error::{ConfigError, ElectionError, IdentityError, ParseError};
use crate::id::NodeName;

/// The node did not start. All resources are released, so the effect is always
/// [`Effect::NotDone`](crate::Effect::NotDone).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The name of the node, the cluster, a seed, a scope or a zone is invalid.
    #[error("invalid name {name:?}")]
    InvalidName {
        /// The invalid name.
        name: String,
        /// The rule that the name breaks.
        source: ParseError,
    },
    /// The node was configured with too many scopes or allowed nodes.
    #[error("at most {max} {what} are allowed")]
    LimitReached {
        /// Kind of the limited items, for example `scopes`.
        what: &'static str,
        /// Maximum number.
        max: usize,
    },
    /// A message type of this program has a version that a reader could [mistake](crate::Message#nested-versions) for an
    /// earlier one.
    #[error("{reason}")]
    AmbiguousVersion {
        /// The type, and the remedy.
        reason: String,
    },
    /// The configuration is invalid.
    #[error("invalid configuration")]
    Config(#[from] ConfigError),
    /// The host in the node's name does not resolve to an address, and no address to bind was configured.
    #[error("host of {0} has no address")]
    NoAddress(NodeName),
    /// The host of a name, or an advertised address, cannot be dialled: it is unspecified (`0.0.0.0`, `[::]`),
    /// multicast, broadcast, link-local IPv6, or has no port.
    #[error(
        "nodes cannot dial {0}: name the node by an address or DNS name at which the others reach it; \
         `NodeBuilder::bind` sets the address to bind, such as 0.0.0.0:4370, and `NodeBuilder::advertise` adds \
         addresses to dial"
    )]
    InvalidAddress(SocketAddr),
    /// The socket cannot be bound.
    #[error("cannot bind {address}{}", bind_hint(.source))]
    Bind {
        /// The address to bind.
        address: SocketAddr,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The identity of the node cannot be used.
    #[error("invalid identity")]
    Identity(#[from] IdentityError),
    /// The directory for votes cannot be used.
    #[error("cannot use the vote directory")]
    VoteDir(#[from] ElectionError),
    /// The URL of a tunnel is invalid, or the node cannot serve tunnels.
    #[error("invalid tunnel: {reason}")]
    #[non_exhaustive]
    InvalidTunnel {
        /// The rule that the settings break.
        reason: String,
    },
    /// The TCP port for tunnels cannot be bound.
    #[error("cannot listen for tunnels on TCP {address}")]
    #[non_exhaustive]
    ListenForTunnels {
        /// The address to bind.
        address: SocketAddr,
        /// The error of the operating system.
        source: io::Error,
    },
}

retryable!(StartError { permanent: _ });

fn bind_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable => {
            ", which is not an address of this machine; behind a NAT or a published port, set a local address with \
             `NodeBuilder::bind` or DISTRIBUTE_BIND"
        }
        _ => "",
    }
}
