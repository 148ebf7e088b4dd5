//! The methods of a node with a file.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use distribute::__companion::serve_until_drained;
use distribute::error::RegistryError;
use distribute::rpc::ServiceHandle;
use distribute::{CallContext, Node};
use tokio::sync::Notify;

use super::client::Client;
use super::download;
use super::format::{Members, StoreId, Vote};
use super::protocol::{EXECUTE, PART, RAFT, Recipient, Rejection, SNAPSHOT, SNAPSHOT_OFFSET};
use super::voter::Voter;
use crate::error::StoreError;
use crate::store::voters::backup::BACKUP;
use crate::store::voters::status::{Content, Leader, Report, STALL_TIME, STATUS, Status, VoterStatus};
use crate::{TARGET, lock};

pub(super) struct Server {
    pub(super) client: Arc<Client>,
    pub(super) path: PathBuf,
    pub(super) may_create: bool,
    /// Only the driver changes it, except for the invitation.
    state: Mutex<ServerState>,
    pub(super) invited: Notify,
}

pub(super) struct ServerState {
    pub(super) content: Content,
    pub(super) voter: Option<Arc<Voter>>,
    pub(super) failure: Option<StoreError>,
    /// The store that has sent the first request to the blank file.
    pub(super) invitation: Option<StoreId>,
    pub(super) is_stopping: bool,
    /// The result of `open`, if the driver has ended before the file had a store.
    pub(super) refusal: Option<StoreError>,
}

impl Server {
    pub(super) fn new(client: Arc<Client>, path: PathBuf, may_create: bool, content: Content) -> Self {
        let state =
            ServerState { content, voter: None, failure: None, invitation: None, is_stopping: false, refusal: None };
        Self { client, path, may_create, state: Mutex::new(state), invited: Notify::new() }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, ServerState> {
        lock(&self.state)
    }

    pub(super) fn voter(&self) -> Option<Arc<Voter>> {
        self.state().voter.clone()
    }

    pub(super) fn serve(self: &Arc<Self>, node: &Node) -> Result<Vec<ServiceHandle>, RegistryError> {
        let server = self.clone();
        let status = node.handle_inline(STATUS, move |()| server.status())?;
        let server = self.clone();
        let execute = node.handle(EXECUTE, move |request| {
            let voter = server.voter().filter(|voter| voter.store == request.store);
            async move { voter.ok_or(Rejection::NoVoter)?.execute(request.operation).await }
        })?;
        let server = self.clone();
        let raft = node.handle(RAFT, move |request| {
            let voter = server.recipient(request.recipient);
            async move { voter?.on_raft_call(request.vote, request.call).await }
        })?;
        let server = self.clone();
        let snapshot = node.handle_client_stream(SNAPSHOT, move |request, chunks| {
            let voter = server.recipient(request.recipient);
            async move { voter?.on_snapshot(request, chunks).await }
        })?;
        let server = self.clone();
        let snapshot_offset = node.handle_inline(SNAPSHOT_OFFSET, move |request| {
            server.recipient(request.recipient).ok()?.snapshot_offset(&request)
        })?;
        let server = self.clone();
        let part = node.handle(PART, move |request| {
            let voter = server.recipient(request.recipient);
            async move { voter?.on_part(request).await }
        })?;
        let mut handles = vec![status, execute, raft, snapshot, snapshot_offset, part];
        handles.iter().for_each(serve_until_drained);
        if node.config().management {
            let server = self.clone();
            let serve = move |(), items| download::serve(server.client.clone(), server.voter(), items);
            handles.push(node.handle_stream(BACKUP, serve)?);
        }
        Ok(handles)
    }

    /// Returns the voter for a request of Raft. A blank file joins the store first, and the leader then repeats its request.
    fn recipient(&self, Recipient { store, voter }: Recipient) -> Result<Arc<Voter>, Rejection> {
        let mut state = self.state();
        if state.content == Content::Joined(voter, store) {
            return state.voter.clone().ok_or(Rejection::NoVoter);
        }
        let is_acceptable =
            state.content == Content::Blank(voter) && self.client.store().is_none_or(|own| own == store);
        if is_acceptable && state.invitation.is_none() {
            let leader = CallContext::current().map(|call| call.caller().to_string());
            tracing::debug!(target: TARGET, leader, "blank file is invited to a store");
            state.invitation = Some(store);
            self.invited.notify_one();
        }
        Err(Rejection::NoVoter)
    }

    pub(super) fn status(&self) -> Status {
        let state = self.state();
        let report =
            Report { list: self.client.survey.list.clone(), may_create: self.may_create, content: state.content };
        let voter = state.voter.as_ref().map(|voter| voter_status(voter, state.is_stopping));
        Status { report, failure: state.failure.clone(), voter }
    }
}

fn voter_status(voter: &Voter, is_stopping: bool) -> VoterStatus {
    let metrics = voter.metrics();
    let members = Members::of(metrics.membership_config.membership());
    let vote = Vote::of(&metrics.vote);
    let node = members.nodes.get(&vote.candidate).filter(|_| vote.is_committed);
    let leader = node.map(|node| Leader { term: vote.term, node: node.clone() });
    let applied = voter.state.applied();
    let space = voter.disk.space();
    let is_stalled = voter.disk.busy_time().is_some_and(|time| time >= STALL_TIME);
    let is_fit = !is_stopping && !is_stalled && !space.is_full();
    VoterStatus {
        leader,
        members,
        applied: applied.last,
        is_adopted: applied.is_adopted,
        space,
        sync_time: voter.disk.sync_time(),
        is_stalled,
        snapshot_failure: lock(&voter.transfers.failure).clone(),
        is_fit,
        appended: voter.log.last_index(),
        run: Some(voter.disk.run()),
        reverted: lock(&voter.witness).reverted.clone(),
        is_stopping,
        sizes: Some(voter.sizes()),
    }
}
