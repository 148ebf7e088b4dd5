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

use self::credential::GuestCredential;
use crate::api::node::builder::NodeBuilder;
use crate::api::node::handle::Node;
use crate::error::IdentityError;
use crate::names::Group;
use crate::shared::guests::UplinkStatus;

/// The destination for the calls of a guest. Every other group or name also leads to its gate.
pub const GATE: Group<()> = Group::new("distribute.gate");

impl Node {
    /// Returns a builder for a [guest](crate::guest). Name its gates with [`join`](NodeBuilder::join),
    /// [`discover`](NodeBuilder::discover) or `tunnel`. Needs the feature `guests`.
    ///
    /// The name and the cluster come from the credential. The node starts without a reachable gate, and keeps one connection
    /// to a random one. It is [ready](Self::ready) while it has that; otherwise [`health`](Self::health) has the cause. It
    /// never stops trying, and uses a tunnel only if its other seeds do not respond.
    ///
    /// The default settings are [`Config::wan`](crate::Config::wan), with a `ping_interval` of 10 s and a
    /// `liveness_timeout` of 20 s. Change them with [`configure`](NodeBuilder::configure).
    ///
    /// Also call [`strict_names`](NodeBuilder::strict_names). Otherwise another build may read a value into the wrong field.
    pub fn guest(credential: GuestCredential) -> NodeBuilder {
        NodeBuilder::of_guest(credential.0)
    }

    /// Replaces the credential of a running guest. Unless it is the same, the session and its calls end, and the guest connects
    /// again at once. Needs the feature `guests`.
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
