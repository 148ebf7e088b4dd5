//! Guests and gates.

pub(crate) mod builder;
pub(crate) mod credential;
pub(crate) mod extension;
pub(crate) mod gate;
mod list_file;
pub(crate) mod presence;
pub(crate) mod reach;
pub(crate) mod stats;
mod stop;
pub(crate) mod subscriptions;

use self::credential::GuestCredential;
use crate::api::node::builder::NodeBuilder;
use crate::api::node::handle::Node;
use crate::error::IdentityError;
use crate::names::Group;
use crate::shared::guests::UplinkStatus;

/// The destination for the calls of a guest. Every other group or name also leads to its gate.
///
/// Requires the feature `guests`.
pub const GATE: Group<()> = Group::new("distribute.gate");

impl Node {
    /// Returns a builder for a [guest](crate::guest). Name its gates with [`join`](NodeBuilder::join),
    /// [`discover`](NodeBuilder::discover) or `tunnel`.
    ///
    /// Requires the feature `guests`.
    ///
    /// The name and the cluster come from the credential. The node starts even if no gate is reachable, and then keeps
    /// one connection to a random gate. It is [ready](Self::ready) while it has that connection. Otherwise
    /// [`health`](Self::health) reports the cause. The guest never stops trying, and uses a tunnel only if its other
    /// seeds do not respond.
    ///
    /// You can also give the guest one DNS name with the addresses of all gates, as in `.join("gates.example.com:4371")`.
    ///
    /// The default settings are [`Config::wan`](crate::Config::wan), with a `ping_interval` of 10 s and a
    /// `liveness_timeout` of 20 s. Change them with [`configure`](NodeBuilder::configure), because
    /// [`config`](NodeBuilder::config) would replace all of them.
    ///
    /// # What a guest can use
    /// A guest and its gate can call each other, also with streams, as far as the credential allows. Calls to other
    /// methods fail with [`PermissionDenied`](crate::error::CallError::PermissionDenied). Mailboxes, actors and
    /// supervisors work within the guest. It cannot reach other guests, or the names, groups, topics and entities of
    /// the cluster.
    ///
    /// Without a connection, a call waits for one until its timeout. It fails at once if the guest was rejected for a
    /// reason that waiting does not change, such as an expired credential. [`ready`](Self::ready) has no time limit,
    /// and keeps waiting in that case too, because the guest may get a [new credential](Self::set_credential).
    ///
    /// # Connections
    /// An idle guest pings its gate every 10 s, which keeps the path through a NAT open. If the gate does not respond
    /// for 20 s, the guest moves to another one. It also moves away from a gate that is
    /// [cut off](crate::guest::Gate#gates-that-are-cut-off) from its cluster. Otherwise it stays where it is, so a new
    /// gate gets only the guests that connect later.
    ///
    /// A guest with several addresses first probes them with small packets, which takes one more round trip. It then
    /// dials one gate at a time, so that the handshakes do not compete for a slow network.
    ///
    /// When a session ends, its calls are cancelled. The gate gives running casts 3 s more, so that a guest can cast
    /// and then stop. It cancels them at once if the credential has expired or is revoked.
    ///
    /// # Failed attempts
    /// The guest repeats a failed attempt after a delay that grows from 0.5 s to 15 s. If its credential has expired or
    /// is revoked, it waits about a minute instead. [`GuestRefusal`](crate::error::GuestRefusal) lists the reasons for
    /// which a gate rejects a guest.
    ///
    /// A handshake costs as much traffic as many minutes of an idle session. The gates that have rejected a guest for
    /// 20 minutes, for any reason, therefore share one attempt every 10 minutes. The guest still probes its other gates
    /// about once a minute, and it tries a new credential at once.
    pub fn guest(credential: GuestCredential) -> NodeBuilder {
        NodeBuilder::of_guest(credential.0)
    }

    /// Replaces the credential of a running guest. Unless it is the same credential, the session and its calls end, and
    /// the guest connects again at once.
    ///
    /// Requires the feature `guests`.
    ///
    /// # Errors
    /// [`IdentityError::InvalidGuest`] if this node is no guest, or has another name or cluster than the credential.
    pub fn set_credential(&self, credential: &GuestCredential) -> Result<(), IdentityError> {
        let shared = self.shared();
        let grant = &credential.0.grant;
        let Some(uplink) = shared.uplink().filter(|_| grant.is_for(self.name()) && grant.cluster == shared.cluster)
        else {
            let reason =
                format!("this node was not started as the guest {} of the cluster {}", grant.name, grant.cluster);
            return Err(IdentityError::InvalidGuest { reason });
        };
        if shared.tls.set_guest(&credential.0)? {
            uplink.status.send_replace(UplinkStatus::default());
            uplink.credential_changed.notify_one();
        }
        Ok(())
    }
}
