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
use crate::event_log::target;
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
    /// Returns a builder for a [`Gate`] of this member.
    ///
    /// Requires the feature `guests`.
    ///
    /// The name has the address to bind, as in [`member`](Self::member), with a port of its own. Guests may reach the
    /// gate at any other address.
    ///
    /// # The cookie of the gates
    /// Pass the cookie with which the credentials of the guests are issued. Each holder of it can issue any credential,
    /// so keep it only on the gates and with the issuer. It must be a generated cookie, because a guest could guess a
    /// passphrase offline.
    ///
    /// Prefer another cookie than the cluster's, so that either can be replaced alone. Even with the same cookie,
    /// members of all versions reject the credential of a guest, and a guest cannot pose as a gate.
    ///
    /// To replace the cookie, start a second gate with the new cookie on another port. Give each guest a new credential
    /// and the new address, and then stop the old gate.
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

/// Configures and starts a gate. Created by [`Node::gate`]. The gate has the cluster name and the network of its member.
///
/// Requires the feature `guests`.
///
/// # Limits
/// A gate starts from [`Config::wan`], and limits each guest as follows. [`configure`](Self::configure) changes these
/// fields of the [`Config`]:
///
/// | limit for each guest | default | field |
/// |---|---|---|
/// | running calls | 16 | `rpc.max_handlers_per_peer` |
/// | open streams | 16 | `rpc.max_streams_per_peer` |
/// | size of a request or response | 1,088 KiB | `max_message_size` |
/// | memory for requests | 4 MiB | `rpc.max_request_bytes_per_peer` |
/// | memory for streams | 4 MiB | `flow_control.window_budget_per_peer` |
/// | memory for large messages | 4 MiB | `flow_control.large_message_budget_per_peer` |
/// | memory for unacknowledged data | 4 MiB | `quic.send_window` |
///
/// Each publisher and each subscription of a feed takes one of the streams. The requests of all guests together may use
/// 256 MiB, which is `rpc.max_request_bytes`. The gate pings a guest after 15 s without traffic, and closes the
/// connection if the guest does not respond for 25 s.
///
/// A guest may have 16 connections to a gate. It may open 10 at once, and then one per second. These numbers are fixed.
///
/// [`max_rate`](Self::max_rate) limits the input to feeds and queues. To limit the rate of your own methods, add a
/// layer of `tower` to their service.
///
/// Many guests together can still exhaust the limits of a gate. The member has limits of its own, but it shares the
/// processor and the memory of the process with the gate.
///
/// # Shared addresses
/// Many guests may reach a gate from one IP address, for example through a NAT. The gate therefore does not ignore an
/// address from which handshakes keep failing, but only limits the rate of its handshakes. This rate does not apply to
/// a guest whose credential was issued with the cookie of the gate, so devices with an old cookie do not keep the
/// others out.
///
/// An attacker can also avoid this rate, with any credential for the gate or with the recorded first packet of a guest.
/// The limits of concurrent handshakes in `Config::admission` still apply then.
///
/// A load balancer that replaces source addresses puts all guests behind a few addresses. On Kubernetes, you can avoid
/// that with `externalTrafficPolicy: Local`.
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
    /// If the file is missing or damaged, the start fails. If that happens later, the gate keeps its last list, and
    /// [reports that it may be outdated](Gate#outdated-lists). The gate applies each valid file, so an older copy
    /// admits revoked guests again.
    ///
    /// In a container, mount the directory of the file. A mount of the file itself, as with `docker -v FILE` or a
    /// `subPath` in Kubernetes, keeps the old content when the file is replaced. On Linux, the gate warns of such a
    /// mount at its start. Kubernetes updates the other mounts of a ConfigMap with a delay, and limits a ConfigMap to
    /// 1 MiB.
    ///
    /// ```rust
    /// use distribute::guest::Gate;
    /// use distribute::{Cookie, Node};
    ///
    /// /// The caller adds its services, feeds and queues, and then calls `gate.open()`.
    /// async fn start_gate(member: &Node) -> Result<Gate, distribute::Error> {
    ///     let builder = member.gate("gate@10.0.0.2:4371", Cookie::load("guests.cookie")?);
    ///     Ok(builder.revocation_file("revoked.txt").closed().start().await?)
    /// }
    /// ```
    ///
    /// A gate has one such file, so a second call replaces it and logs a warning.
    pub fn revocation_file(mut self, path: impl Into<PathBuf>) -> Self {
        if self.revocation_file.replace(path.into()).is_some() {
            tracing::warn!(target: target::TRUST, "second revocation file replaces the first one");
        }
        self
    }

    /// Rejects all guests until [`Gate::open`], so that no call arrives before its method.
    ///
    /// Otherwise a gate opens with [`Gate::set_revocations`]. With a file, it also admits a guest once it serves a method
    /// that the guest may call, or after 10 s.
    pub fn closed(mut self) -> Self {
        self.is_closed = true;
        self
    }

    /// Serves the [inspection](crate::inspect) of the member for guests that may inspect. It is off by default.
    ///
    /// A guest that inspects can read the names of all nodes, guests, mailboxes, groups and methods, with their
    /// addresses, types and statistics. It can also read recent errors, which may contain keys. It cannot read
    /// messages, values or stored state, and it cannot change the cluster.
    pub fn inspection(mut self) -> Self {
        self.has_inspection = true;
        self
    }

    /// Sets the messages and bytes per second that each guest may pass to each feed and each queue. The defaults are
    /// 100 messages and 256 KiB, and 0 counts as 1.
    ///
    /// A guest may use the amount of 10 s at once. A new subscription counts as 10 messages, and calls to your own
    /// methods are not counted. Input above the rate has to wait. The gate rejects a message for a queue if it would
    /// wait for more than 5 s.
    pub fn max_rate(mut self, messages: u32, bytes: u32) -> Self {
        self.rate = Rate { messages: messages.max(1), bytes: bytes.max(1) };
        self
    }

    /// Changes settings of the gate's node, such as the [limits for each guest](GateBuilder#limits).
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
    ///
    /// Requires the feature `tunnel`.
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
        let state =
            Arc::new(GateState::new(self.cookie, network.clone(), self.rate, member.shared().type_faults.clone()));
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
