//! The start of a gate.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use super::gate::Gate;
use super::list_file::ListFile;
use super::stop::stop_with_member;
use super::{presence, reach, stats};
use crate::api::inspect;
use crate::api::node::builder::NodeBuilder;
use crate::api::node::handle::Node;
use crate::config::Config;
use crate::error::{IdentityError, StartError};
use crate::id::IntoNodeName;
use crate::identity::Cookie;
use crate::proto::guest::quotas::Rate;
use crate::shared::guests::{GateState, Opening};
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::util::tasks::spawn_boxed;

/// Time for which a gate with a file waits for the methods of a guest.
const METHODS_WAIT: Duration = Duration::from_secs(10);

impl Node {
    /// Returns a builder for a [`Gate`] of this member. Needs the feature `guests`.
    ///
    /// The name has the address to bind, as in [`builder`](Self::builder), with a port of its own. Guests may reach the gate at
    /// any other address. The cookie must be the generated one with which their credentials are issued. Prefer another cookie
    /// than the cluster's, so that either can be replaced alone.
    pub fn gate(&self, name: impl IntoNodeName, cookie: Cookie) -> GateBuilder {
        GateBuilder {
            node: NodeBuilder::of_gate(name, self.shared()),
            member: self.clone(),
            cookie,
            revocation_file: None,
            has_inspection: false,
            is_closed: false,
            rate: Rate { messages: 100, bytes: 256 << 10 },
        }
    }
}

/// Configures and starts a gate. Created by [`Node::gate`]. The gate has the cluster name, the network and the `strict_names` of
/// its member.
#[derive(Debug)]
#[must_use = "a gate is started by `start`"]
pub struct GateBuilder {
    node: NodeBuilder,
    member: Node,
    cookie: Cookie,
    revocation_file: Option<PathBuf>,
    has_inspection: bool,
    is_closed: bool,
    rate: Rate,
}

impl GateBuilder {
    /// Reads the [`Revocations`](crate::guest::Revocations) from a file, at the start and then every second.
    ///
    /// A missing or damaged file fails the start. Later, the gate keeps the last list, and the health of its node is `Degraded`.
    /// In a container, mount the directory of the file, because a mount of the file itself keeps its old content.
    pub fn revocation_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.revocation_file = Some(path.into());
        self
    }

    /// Refuses all guests until [`Gate::open`], so that no call arrives before its method.
    ///
    /// Otherwise a gate opens with [`Gate::set_revocations`]. With a file, it also admits a guest once it serves a method
    /// that the guest may call, or after 10 s.
    pub fn closed(mut self) -> Self {
        self.is_closed = true;
        self
    }

    /// Serves the [inspection](crate::inspect) of the member for guests that may inspect. It is off by default.
    pub fn inspection(mut self) -> Self {
        self.has_inspection = true;
        self
    }

    /// Sets the messages and bytes per second that each guest may pass to each feed and each queue. The defaults are 100
    /// and 256 KiB, and 0 counts as 1. A guest may use the amount of 10 s at once. Other calls are not counted.
    pub fn max_rate(mut self, messages: u32, bytes: u32) -> Self {
        self.rate = Rate { messages: messages.max(1), bytes: bytes.max(1) };
        self
    }

    /// Changes settings of the gate's node. By default, each guest may run 16 calls and 16 streams, with bodies of up to
    /// 1,088 KiB. `docs/reference/guests.md` lists all defaults.
    pub fn configure(mut self, change: impl FnOnce(&mut Config)) -> Self {
        self.node = self.node.configure(change);
        self
    }

    /// Like [`NodeBuilder::bind`].
    pub fn bind(mut self, address: SocketAddr) -> Self {
        self.node = self.node.bind(address);
        self
    }

    /// Like [`NodeBuilder::listen_for_tunnels`]. These tunnels lead only to the gate.
    #[cfg(feature = "tunnel")]
    pub fn listen_for_tunnels(mut self, address: SocketAddr) -> Self {
        self.node = self.node.listen_for_tunnels(address);
        self
    }

    /// Starts the gate.
    ///
    /// # Errors
    /// As for [`NodeBuilder::start`]. [`StartError::Identity`] if the cookie is a passphrase, if the revocations cannot be read, or
    /// if the member is stopping or is itself a gate or a guest.
    ///
    /// # Cancel safety
    /// If the future is dropped, the gate stops.
    pub async fn start(self) -> Result<Gate, StartError> {
        self.start_boxed().await
    }

    /// Keeps the code [in the library](crate::api::outline).
    fn start_boxed(self) -> Pin<Box<dyn Future<Output = Result<Gate, StartError>> + Send>> {
        Box::pin(self.run())
    }

    async fn run(self) -> Result<Gate, StartError> {
        let member = self.member;
        if member.config().role.is_restricted() {
            return Err(IdentityError::InvalidGuest { reason: "only a member can have a gate".to_owned() }.into());
        }
        let network = member.shared().endpoint().ok_or(IdentityError::Shutdown)?.network().clone();
        let state = Arc::new(GateState::new(self.cookie, network.clone(), self.rate));
        let mut file = self.revocation_file.map(|path| ListFile::new(path, state.clone()));
        if let Some(file) = &mut file {
            file.read(member.shared()).await?;
        }
        if self.is_closed {
            *lock(&state.opening) = Opening::Closed;
        } else if file.is_some() {
            *lock(&state.opening) = Opening::WithMethods { latest: now() + METHODS_WAIT };
        }
        let node = self.node.with_gate(state, network).start().await?;
        stop_with_member(&node, &member)?;
        if self.has_inspection {
            inspect::serve(&member, &node).await;
        }
        reach::watch(&node, &member);
        stats::register(&node, &member);
        spawn_boxed(presence::run(node.shared().clone(), member.groups(), member.mailbox()));
        if let Some(file) = file {
            spawn_boxed(file.follow(node.shared().clone()));
        }
        Ok(Gate { node, member })
    }
}
