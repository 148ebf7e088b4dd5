//! The handle of a gate.

use std::fmt::Display;
use std::time::Duration;

use super::credential::Renewal;
use super::stats::{self, GateStats, GuestInfo};
use crate::api::node::handle::{Node, WeakNode};
use crate::api::rpc::{Serve, Service};
use crate::error::IdentityError;
use crate::id::NodeId;
use crate::identity::guest::{Grant, Revocations};
use crate::shared::guests::{GateState, ListSource, Opening};
use crate::util::sync::lock;

/// A second node beside a member, which accepts guests. Created by [`Node::gate`]. Cheap to clone.
///
/// It has its own port, methods and limits. It stops when its member drains or shuts down, when its [`node`](Self::node) is shut
/// down, or when all handles to it are dropped. Its guests then move to other gates. A handler that stores a
/// `Gate` keeps it running, so store a [`WeakGate`].
#[derive(Clone, Debug)]
#[must_use = "a gate stops when it is dropped"]
pub struct Gate {
    pub(super) node: Node,
    pub(super) member: Node,
}

impl Gate {
    /// Returns the node of the gate, which serves methods for guests, and calls the guests that are connected to it.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the member, through which the handlers of the gate use the cluster.
    pub fn member(&self) -> &Node {
        &self.member
    }

    /// Returns a handle that keeps neither the gate nor its member running. Use it in their handlers.
    pub fn downgrade(&self) -> WeakGate {
        WeakGate { node: self.node.downgrade(), member: self.member.downgrade() }
    }

    /// Serves a service for the guests whose credentials list it. In its handlers,
    /// [`CallContext::caller`](crate::CallContext::caller) has the proven name of the guest.
    pub fn serve<S: Service>(&self, service: S) -> Serve {
        self.node.serve(service)
    }

    /// Opens a [closed](crate::guest::GateBuilder::closed) gate. Call it after the last `serve` or `allow_*`. The gate also needs
    /// its list of revocations.
    pub fn open(&self) {
        *lock(&self.state().opening) = Opening::Open;
    }

    /// Replaces the list of the previous call, and ends the sessions of revoked guests. The entries of a
    /// [file](crate::guest::GateBuilder::revocation_file) apply in addition.
    ///
    /// Without a file, the gate refuses all guests before the first call. With a file it does not wait, so put each
    /// revocation into the file that must apply right after a restart. The gate does not store the list.
    ///
    /// If the gate loses an entry, or gets an earlier time for one, it logs that and is `Degraded` for ten minutes.
    pub fn set_revocations(&self, revocations: Revocations) {
        self.state().set_list(ListSource::Application, revocations);
        lock(&self.state().list_faults).set_error(ListSource::Application, None);
        let mut opening = lock(&self.state().opening);
        if let Opening::WithMethods { .. } = *opening {
            *opening = Opening::Open;
        }
    }

    /// Reports that the source of [`set_revocations`](Self::set_revocations) cannot be read. The gate keeps its last list, and is
    /// `Degraded` until the next one. `distribute doctor` shows the cause. It is ignored during a shutdown, which ends each watch.
    pub fn set_revocations_error(&self, cause: impl Display) {
        if self.member().shared().is_stopping() {
            return;
        }
        let error = format!("the gate is cut off from its list: {cause}");
        lock(&self.state().list_faults).set_error(ListSource::Application, Some(error));
    }

    /// Lets the credential of a connected guest expire after `lifetime` from now, or never with `None`. Return the result to the
    /// guest, from a method of your own.
    ///
    /// The key, the permissions and the time of issue stay, so a renewal escapes no revocation.
    ///
    /// # Errors
    /// [`IdentityError::InvalidGuest`] if the guest is not connected to this gate, or has expired or is revoked.
    pub fn renew(&self, guest: &NodeId, lifetime: impl Into<Option<Duration>>) -> Result<Renewal, IdentityError> {
        let failed =
            |reason: &str| IdentityError::InvalidGuest { reason: format!("cannot renew {}: {reason}", guest.name()) };
        let shared = self.node.shared();
        let session = shared.session(guest.name()).filter(|session| session.peer == *guest);
        let certificate = session.and_then(|session| session.connection()?.transport().peer(&shared.tls).ok());
        let certificate = certificate.ok_or_else(|| failed("it is not connected to this gate"))?;
        let grant = certificate.grant().expect("the gate has admitted this certificate");
        let state = self.state();
        state.check(&grant).map_err(|refusal| failed(&refusal.to_string()))?;
        let expires = lifetime.into().map(|lifetime| state.now().after(lifetime));
        Ok(Renewal { certificate: certificate.renew(&state.cookie, &Grant { expires, ..grant })?.into() })
    }

    /// Returns the connected guests, in the order in which they have connected.
    pub fn guests(&self) -> Vec<GuestInfo> {
        stats::guests(self.node.shared())
    }

    /// Returns the numbers of guests and refusals. [`Node::stats`] of its node has the traffic.
    pub fn stats(&self) -> GateStats {
        stats::of_gate(self.node.shared())
    }

    fn state(&self) -> &GateState {
        self.node.shared().gate().expect("this node is a gate")
    }
}

/// Handle that does not keep its gate running. Created by [`Gate::downgrade`].
#[derive(Clone, Debug)]
pub struct WeakGate {
    node: WeakNode,
    member: WeakNode,
}

impl WeakGate {
    /// Returns the gate, or `None` after all handles to it or to its member were dropped.
    pub fn upgrade(&self) -> Option<Gate> {
        Some(Gate { node: self.node.upgrade()?, member: self.member.upgrade()? })
    }
}
