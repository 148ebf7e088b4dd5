//! Requests to the owner of a name: release, update and confirmation.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{AfterWrite, ClaimResult, Output, Registry, RequestId, RequestPurpose, Timer};
use crate::error::RegistryError;
use crate::id::{MailboxId, NodeId, NodeName};
use crate::wire::directory::Text;
use crate::wire::directory::registry::{RegistryRequest, RegistryResponse};
use crate::wire::directory::replication::{Binding, EndReason, EntryState};

/// Origin of a request to an owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Requester {
    /// A handle on this node.
    Own(RequestId),
    Peer {
        peer: NodeId,
        number: u64,
    },
}

/// A request from a handle to an owner.
#[derive(Clone, Debug)]
pub(super) struct OwnerRequest {
    owner: NodeId,
    request: RegistryRequest,
    /// Whether the request waits for a session with the owner.
    is_waiting: bool,
    /// Whether the owner may have applied the request in a session that has ended.
    is_in_doubt: bool,
    pub(super) timeout: Duration,
    deadline: Instant,
}

impl Registry {
    /// Sends a handle's request to the owner of a name, which may be on this node.
    pub(super) fn request_owner(
        &mut self,
        id: RequestId,
        owner: &NodeId,
        request: RegistryRequest,
        timeout: Duration,
        now: Instant,
    ) {
        if !self.scopes.contains_key(request.scope()) {
            return self.complete(id, Err(RegistryError::NotInScope(request.scope().to_string())));
        }
        if *owner == self.id {
            return self.handle_owner_request(Requester::Own(id), request);
        }
        let deadline = now + timeout;
        self.timers.insert((deadline, Timer::Deadline(id)));
        let has_session = self.peers.contains(owner);
        let pending = OwnerRequest {
            owner: owner.clone(),
            request: request.clone(),
            is_waiting: !has_session,
            is_in_doubt: false,
            timeout,
            deadline,
        };
        self.owner_requests.insert(id, pending);
        if has_session {
            self.send_request(owner, RequestPurpose::Owner(id), request, timeout, now);
        } else {
            self.outputs.push_back(Output::Dial { peer: owner.name().clone() });
            self.timers.insert((now + self.params.arbiter_timeout, Timer::OwnerDial(id)));
        }
    }

    /// Handles a request without a response. Before its deadline, the session has ended, and the next one repeats it.
    pub(super) fn on_owner_response_lost(&mut self, id: RequestId, now: Instant) {
        let Some(pending) = self.owner_requests.get_mut(&id) else { return };
        if pending.deadline <= now {
            return self.fail_with_timeout(id, now);
        }
        pending.is_waiting = true;
        pending.is_in_doubt = true;
        self.timers.insert((now + self.params.arbiter_timeout, Timer::OwnerDial(id)));
    }

    /// Dials a live owner while a request waits for it. In a large cluster, no probe would start a session.
    pub(super) fn redial_owner(&mut self, id: RequestId, now: Instant) {
        let Some(pending) = self.owner_requests.get(&id).filter(|pending| pending.is_waiting) else { return };
        if self.live.contains(&pending.owner) {
            self.outputs.push_back(Output::Dial { peer: pending.owner.name().clone() });
        }
        self.timers.insert((now + self.params.arbiter_timeout, Timer::OwnerDial(id)));
    }

    /// Sends the waiting requests after a session with the owner started.
    pub(super) fn send_owner_requests(&mut self, owner: &NodeId, now: Instant) {
        let mut waiting = Vec::new();
        for (id, pending) in &mut self.owner_requests {
            if pending.owner == *owner && pending.is_waiting {
                pending.is_waiting = false;
                waiting.push((*id, pending.request.clone(), pending.deadline));
            }
        }
        for (id, request, deadline) in waiting {
            self.send_request(owner, RequestPurpose::Owner(id), request, deadline.saturating_duration_since(now), now);
        }
    }

    /// Handles a failed dial. Requests to a live owner keep waiting, because it may become reachable or dial this
    /// node.
    pub(super) fn on_owner_unreachable(&mut self, owner: &NodeName) {
        let owners = self.owner_requests.values().map(|pending| &pending.owner).filter(|node| node.name() == owner);
        let gone: Vec<NodeId> = owners.filter(|node| !self.live.contains(node)).cloned().collect();
        for node in &gone {
            self.on_owner_gone(node, false);
        }
    }

    /// Fails the requests that were not sent yet: the names of a dead owner are no longer registered.
    ///
    /// A dead owner may return with the effect of a request that it has received. Such a request fails only if the
    /// generation has ended for good.
    pub(super) fn on_owner_gone(&mut self, owner: &NodeId, is_final: bool) {
        let is_void = |pending: &OwnerRequest| if pending.is_in_doubt { is_final } else { pending.is_waiting };
        let waiting = self.owner_requests.iter().filter(|(_, pending)| pending.owner == *owner && is_void(pending));
        let waiting: Vec<RequestId> = waiting.map(|(id, _)| *id).collect();
        for id in waiting {
            self.forget_owner_request(id);
            self.complete(id, Err(RegistryError::NotOwner { owner: None }));
        }
    }

    pub(super) fn forget_owner_request(&mut self, id: RequestId) -> bool {
        let Some(pending) = self.owner_requests.remove(&id) else { return false };
        self.timers.remove(&(pending.deadline, Timer::Deadline(id)));
        true
    }

    /// Completes a request. If the response does not show its effect, the request ends at its deadline.
    pub(super) fn on_owner_response(&mut self, id: RequestId, response: RegistryResponse) {
        let Some(result) = Self::owner_result(response) else {
            self.counters.malformed += 1;
            return;
        };
        let Some(pending) = self.owner_requests.get(&id) else { return };
        // The owner rejects a repetition if it has applied the first request. The caller must not update twice.
        let is_applied = matches!(result, Ok(ClaimResult::Unregistered | ClaimResult::Updated));
        if is_applied || !pending.is_in_doubt {
            self.forget_owner_request(id);
            self.complete(id, result);
        }
    }

    /// Converts the response of an owner. Returns `None` if it does not fit the request.
    fn owner_result(response: RegistryResponse) -> Option<Result<ClaimResult, RegistryError>> {
        Some(match response {
            RegistryResponse::Released { .. } => Ok(ClaimResult::Unregistered),
            RegistryResponse::Updated { .. } => Ok(ClaimResult::Updated),
            RegistryResponse::Stale { version, metadata } => Ok(ClaimResult::VersionMismatch { version, metadata }),
            RegistryResponse::NotOwner { owner } => Err(RegistryError::NotOwner { owner }),
            RegistryResponse::NotInScope => Err(RegistryError::NotOwner { owner: None }),
            _ => return None,
        })
    }

    pub(super) fn respond_to(&mut self, requester: Requester, response: RegistryResponse) {
        match requester {
            Requester::Peer { peer, number } => self.respond(peer, number, response),
            Requester::Own(id) => {
                if let Some(result) = Self::owner_result(response) {
                    self.complete(id, result);
                }
            }
        }
    }

    /// Handles a request to release or update a name of this node.
    pub(super) fn handle_owner_request(&mut self, requester: Requester, request: RegistryRequest) {
        match request {
            RegistryRequest::Release { scope, name, serial, successor } => {
                let own = MailboxId::new(self.id.clone(), serial);
                let by = successor.as_ref().map(MailboxId::node);
                if let Some((version, claimed_at)) = by.and_then(|by| self.transfer_to(&scope, &name, &own, by)) {
                    // The name was already released, and the response arrived too late.
                    return self.respond_to(requester, RegistryResponse::Released { version, claimed_at });
                }
                let Some(own) = self.own_binding(&scope, &name).filter(|own| own.binding.serial == serial) else {
                    return self.respond_not_owner(requester, &scope, &name);
                };
                let claimed_at = own.binding.claimed_at;
                let ended = match &successor {
                    Some(by) => EndReason::Replaced { by: by.node().clone(), old: own.binding },
                    None => EndReason::Unregistered,
                };
                self.write(
                    &scope,
                    &name,
                    EntryState::Gone(ended),
                    AfterWrite::Released { requester, claimed_at, successor },
                );
            }
            RegistryRequest::Update { scope, name, serial, version, metadata } => {
                let Some(own) = self.own_binding(&scope, &name).filter(|own| own.binding.serial == serial) else {
                    return self.respond_not_owner(requester, &scope, &name);
                };
                if own.version != version {
                    let metadata = own.binding.metadata.clone();
                    return self.respond_to(requester, RegistryResponse::Stale { version: own.version, metadata });
                }
                if own.binding.metadata == metadata {
                    return self.respond_to(requester, RegistryResponse::Updated { version });
                }
                let binding = Binding { metadata, ..Binding::clone(&own.binding) };
                self.write(&scope, &name, EntryState::Bound(Arc::new(binding)), AfterWrite::Updated { requester });
            }
            _ => {}
        }
    }

    fn respond_not_owner(&mut self, requester: Requester, scope: &Text, name: &Text) {
        let owner = self.owner(scope, name);
        self.respond_to(requester, RegistryResponse::NotOwner { owner });
    }

    /// Returns the owner of a name. For a name that this node has just transferred, this is the successor.
    pub(super) fn owner(&self, scope: &Text, name: &Text) -> Option<MailboxId> {
        let visible_owner = self.visible_owner(scope, name)?;
        if *visible_owner.node() != self.id || self.own_binding(scope, name).is_some() {
            return Some(visible_owner);
        }
        let transfer = self.transfers.get(&(scope.clone(), name.clone()));
        Some(transfer.map_or(visible_owner, |transfer| transfer.successor.clone()))
    }

    /// Reports whether the mailbox owns the name.
    pub(super) fn confirm(&self, scope: &Text, name: &Text, serial: u64) -> RegistryResponse {
        let Some(scope_state) = self.scopes.get(scope) else { return RegistryResponse::NotInScope };
        if self.own_binding(scope, name).is_some_and(|own| own.binding.serial == serial) {
            return RegistryResponse::Owns;
        }
        if self.claims_name(scope, name, serial) || self.is_writing(scope, name) {
            return RegistryResponse::Claiming;
        }
        // A later binding of the name gets a higher version.
        let next = self.own_binding(scope, name).map(|own| own.version - 1);
        RegistryResponse::Free { version: next.unwrap_or(scope_state.own_version) }
    }

    /// Hides the names that a closed mailbox had transferred to another node.
    pub(super) fn end_transfers_of(&mut self, serial: u64) {
        for (scope, name) in self.transfers_of(serial) {
            self.write(&scope, &name, EntryState::Gone(EndReason::Closed), AfterWrite::Nothing);
        }
    }

    /// Ends a transfer. By now all nodes have the successor's binding, or there is none, so new nodes must not wait for
    /// it.
    pub(super) fn on_transfer_end(&mut self, scope: &Text, name: &Text, version: u64) {
        let transfer = self.transfers.get(&(scope.clone(), name.clone()));
        if transfer.is_some_and(|transfer| transfer.version == version) {
            self.write(scope, name, EntryState::Gone(EndReason::Unregistered), AfterWrite::Nothing);
        }
    }
}
