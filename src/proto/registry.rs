//! Registry of names: one owner per name in the cluster.
//!
//! Each node writes the bindings of its own mailboxes to its own log. Every node derives the owner of a name from all
//! bindings of that name, with the same deterministic rule. To prevent two owners at the same time, a claim needs the
//! votes of a majority of three arbiters. Rendezvous hashing selects the arbiters from the nodes that are ready,
//! or in a large cluster from a few of them.

mod arbiters;
pub(crate) mod bindings;
pub(crate) mod claimant;
mod claims;
mod conflicts;
pub(crate) mod coordinator;
mod delays;
pub(crate) mod owner;
mod selection;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;

use self::arbiters::Arbiters;
use self::bindings::NameRecord;
pub(crate) use self::claimant::ClaimRequest;
use self::claimant::PendingClaim;
use self::claims::{Claimant, ReceivedClaim, RoundId};
use self::coordinator::ClaimRound;
use self::delays::Delays;
pub(crate) use self::selection::ArbiterCounts;
use self::selection::Selection;
use crate::error::RegistryError;
use crate::id::{MailboxId, NodeId, NodeName, max_generation};
use crate::names::ByName;
use crate::util::trees::IntoTree;
use crate::wire::directory::Text;
use crate::wire::directory::registry::{ClaimId, RegistryFrame as Frame, RegistryRequest, RegistryResponse};
use crate::wire::directory::replication::EntryState;

/// Number of arbiters per name, if enough nodes are ready.
pub(crate) const ARBITERS: usize = 3;

/// Maximum number of members that are dialled at the same time to find out whether they are arbiters.
const MAX_DIALS: usize = 32;

/// Rule that selects the winner of two bindings of one name. It must be the same on every node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum ClaimOrder {
    /// The older claim wins. If both are equally old, the claim of the lower node id wins.
    #[default]
    Oldest,
    Newest,
    /// The claim of the node that is earlier in the list wins. If neither node is in the list, the older claim wins.
    Priority(Vec<NodeName>),
    /// The application decides, on the node of the older claim. Until it decides, and if it does not, the older claim
    /// wins.
    Resolver,
}

/// Configuration of the registry.
#[derive(Clone, Debug)]
pub(crate) struct Params {
    pub(crate) rule: ClaimOrder,
    /// Rules for single names and name families, which override `rule`.
    pub(crate) rules: ByName<ClaimOrder>,
    /// Time limit for the response of a coordinator, an arbiter or an owner.
    pub(crate) arbiter_timeout: Duration,
    /// Time that a new arbiter waits until the other nodes use the same set of arbiters.
    pub(crate) handover_timeout: Duration,
    /// Time for which a granted claim that is not bound yet reserves its name.
    pub(crate) grant_timeout: Duration,
    /// Maximum number of names that this node owns, in all scopes.
    pub(crate) max_names: usize,
    /// Maximum number of claims of other nodes that wait for this arbiter or have its vote.
    pub(crate) max_claims: usize,
    /// Whether this node is a client, which is never an arbiter.
    pub(crate) is_client: bool,
    pub(crate) counts: ArbiterCounts,
}

/// Owner of a name, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NameOwner {
    pub(crate) mailbox_id: MailboxId,
    /// Changes whenever the metadata changes.
    pub(crate) version: u64,
    pub(crate) claimed_at: u64,
    pub(crate) tag: Text,
    pub(crate) metadata: Bytes,
}

/// Reason for a change of a name's owner or metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum NameChangeReason {
    /// A mailbox registered the name.
    Registered,
    /// Another mailbox replaced the owner with [`Register::replace`](crate::registry::Register::replace).
    Replaced,
    /// The metadata was updated.
    Updated,
    /// The name was unregistered.
    Unregistered,
    /// The mailbox that owned the name closed.
    MailboxClosed,
    /// The node of the mailbox is leaving or has left the cluster.
    NodeLeft,
    /// The node of the mailbox was declared dead.
    NodeDead,
    /// Two mailboxes owned the name, for example after a partition, and the other one won the conflict.
    Conflict,
    /// The change is older, and this node received it only now, for example because a partition healed.
    Synced,
}

/// Number of a request from a handle on this node. Numbers are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct RequestId(pub(crate) u64);

/// The two claims between which a resolver decides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConflictRequest {
    pub(crate) scope: Text,
    pub(crate) name: Text,
    pub(crate) older: NameOwner,
    pub(crate) newer: NameOwner,
}

/// Decision about two conflicting claims of one name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Resolution {
    /// The older claim wins.
    KeepOlder,
    /// The newer claim wins.
    KeepNewer,
    /// Both mailboxes lose the name.
    KeepNeither,
}

/// Number of a conflict that waits for the resolver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ConflictId(pub(crate) u64);

/// Counters of the registry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    pub(crate) claims: u64,
    pub(crate) granted: u64,
    pub(crate) challenges: u64,
    pub(crate) lost: u64,
    pub(crate) malformed: u64,
}

#[derive(Clone, Debug)]
pub(crate) enum Input {
    /// The visible state of an owner's binding has changed. `None` means that it is hidden or void.
    Changed {
        scope: Text,
        name: Text,
        owner: NodeId,
        version: u64,
        state: Option<EntryState>,
        cause: ChangeCause,
    },
    /// A state from [`Output::Write`] was written to this node's log.
    Written {
        scope: Text,
        name: Text,
        version: u64,
        state: EntryState,
    },
    /// A node, possibly this one, announced whether it is an arbiter in the scope.
    Arbiter {
        scope: Text,
        node: NodeId,
        is_arbiter: bool,
    },
    /// The log of another node says whether it is an arbiter in the scope.
    Listing {
        scope: Text,
        node: NodeId,
        listing: Listing,
    },
    /// A session with the peer started.
    SessionUp {
        peer: NodeId,
    },
    /// A peer with a session has a new connection.
    Connected {
        peer: NodeId,
        round_trip: Duration,
    },
    SessionDown {
        peer: NodeId,
    },
    DialFailed {
        peer: NodeName,
    },
    /// A member is alive.
    Live {
        node: NodeId,
        /// Whether the node can be dialled and is not a client, so that it may be an arbiter.
        may_be_arbiter: bool,
    },
    Gone {
        node: NodeId,
        /// Whether this generation of the node is gone for good.
        is_final: bool,
    },
    Frame {
        from: NodeId,
        frame: Frame,
    },
    /// A peer sent a request for a scope to which this node does not belong.
    RequestOutOfScope {
        from: NodeId,
        number: u64,
    },
    /// This node is ready: it may claim names, and it decides on claims.
    Ready {
        is_founder: bool,
    },
    // Requests of handles. Each results in one [`Event::Done`], unless it is cancelled.
    Register {
        id: RequestId,
        request: ClaimRequest,
    },
    /// Takes the name from this mailbox, on any node.
    Unregister {
        id: RequestId,
        scope: Text,
        name: Text,
        owner: MailboxId,
        timeout: Duration,
    },
    /// Sets the metadata if the binding still has this version.
    Update {
        id: RequestId,
        scope: Text,
        name: Text,
        owner: MailboxId,
        version: u64,
        metadata: Bytes,
        timeout: Duration,
    },
    /// The caller no longer waits for the result.
    Cancel {
        id: RequestId,
    },

    /// A mailbox of this node closed.
    Closed {
        serial: u64,
    },
    /// Decision about an [`Event::Conflict`].
    Resolved {
        id: ConflictId,
        resolution: Resolution,
    },
    /// The node is leaving: it releases its names and makes no more claims.
    Withdraw,
}

/// Role of a node according to its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listing {
    Listed,
    Unlisted,
    StandingBy,
    /// The node leaves, and does not wait until its votes are handed over.
    Leaving,
}

/// Reason why a state became visible or hidden.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChangeCause {
    Written,
    Synced,
    Left,
    Died,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Output {
    /// Send a frame to a peer with a session.
    Send {
        to: NodeId,
        frame: Frame,
    },
    /// Open a session with this node.
    Dial {
        peer: NodeName,
    },
    /// Send the role of this node to a peer with a session.
    SendRole {
        scope: Text,
        peer: NodeId,
    },
    /// Write a state to this node's log. [`Input::Written`] must follow for each write, in the same order.
    Write {
        scope: Text,
        name: Text,
        state: EntryState,
    },
    /// The mailbox now owns a name: report [`Input::Closed`] when it closes.
    Track {
        serial: u64,
    },
    Event(Event),
    /// The peer violated the protocol.
    Violation {
        peer: NodeId,
    },
}

/// Event for the handles and views of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Done {
        id: RequestId,
        result: Result<ClaimResult, RegistryError>,
    },
    /// The visible owner of a name changed.
    NameChanged {
        scope: Text,
        name: Text,
        owner: Option<NameOwner>,
        reason: NameChangeReason,
    },
    /// A mailbox of this node lost the name to another claim.
    Lost {
        scope: Text,
        name: Text,
        serial: u64,
        winner: MailboxId,
    },
    /// A mailbox of this node lost the name for a reason other than a conflict.
    RegistrationEnded {
        scope: Text,
        name: Text,
        serial: u64,
    },
    /// The resolver must decide. [`Input::Resolved`] follows.
    Conflict {
        id: ConflictId,
        conflict: ConflictRequest,
    },
}

/// Result of a request that did not fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClaimResult {
    /// The name is bound by the entry with this version in the log of this node.
    Bound {
        version: u64,
    },
    Unregistered,
    Updated,
    /// The metadata has changed. Update this version instead.
    VersionMismatch {
        version: u64,
        metadata: Bytes,
    },
    /// Every live member has the log up to the requested version.
    Replicated,
}

/// State machine of the registry: the names in the scopes of one node, and its work as an arbiter.
#[derive(Debug)]
pub(crate) struct Registry {
    id: NodeId,
    params: Params,
    rng: fastrand::Rng,
    scopes: BTreeMap<Text, ScopeState>,
    /// Lamport time (1978): at least the highest accepted timestamp.
    clock: u64,
    /// Start of this node, whose time of day is in its id.
    started: Instant,
    /// Difference between the fastest known clock and the clock of this node, in microseconds.
    clock_offset: u64,
    is_ready: bool,
    is_founder: bool,
    is_leaving: bool,
    peers: BTreeSet<NodeId>,
    live: BTreeSet<NodeId>,
    /// Other live members that can be dialled and are not clients.
    candidates: BTreeSet<NodeId>,
    is_outbound_only: bool,
    is_large: bool,
    has_standbys: bool,
    /// Live members that were dialled because they are or may be arbiters, and whether the dial is still pending.
    dialled: BTreeMap<NodeId, bool>,
    /// Other nodes that are in `live`, but neither in `peers` nor in `dialled`.
    uncontacted: BTreeSet<NodeId>,
    /// Names that this node owns, by the serial number of the mailbox.
    own_names: BTreeMap<u64, BTreeSet<(Text, Text)>>,
    own_count: usize,
    claims: BTreeMap<RequestId, PendingClaim>,
    /// The same, by the serial of their mailbox and by their name.
    claims_by_mailbox: BTreeSet<(u64, Text, RequestId)>,
    last_claim: u64,
    rounds: BTreeMap<RoundId, ClaimRound>,
    /// The same, by scope and name.
    round_of_name: BTreeMap<(Text, Text), RoundId>,
    last_round: u64,
    /// Claims that waited for another claim and can now continue.
    resumed: VecDeque<ReceivedClaim>,
    is_resuming: bool,
    /// Names that this node recently transferred to another node.
    transfers: BTreeMap<(Text, Text), OwnTransfer>,
    /// Pending writes and the steps that follow them, in the order of the writes.
    writes: VecDeque<(Text, Text, AfterWrite)>,
    /// Requests from handles that wait for an owner's response, or for a session with the owner.
    owner_requests: BTreeMap<RequestId, owner::OwnerRequest>,
    /// Pending requests to other nodes, by number.
    requests: BTreeMap<u64, PendingRequest>,
    /// The challenges among them: scope, name and number.
    sent_challenges: BTreeSet<(Text, Text, u64)>,
    last_request: u64,
    delays: Delays,
    /// Pending requests from nodes without a session, by node and number, and the third nodes that forward the
    /// responses.
    routes: BTreeMap<(NodeId, u64), NodeId>,
    /// Start of the current interval, and the number of frames forwarded for other nodes in it.
    forwards: (Option<Instant>, usize),
    /// Number of valid votes of this node, in all scopes.
    vote_count: usize,
    quotas: arbiters::Quotas,
    /// Names of this node for which the conflicting owner is challenged again later.
    challenges: BTreeSet<(Text, Text)>,
    conflicts: BTreeMap<ConflictId, conflicts::PendingConflict>,
    /// Nodes with older claims that are being dialled, and the names in conflict.
    rivals_dialled: BTreeSet<(NodeId, Text, Text)>,
    last_conflict: u64,
    timers: BTreeSet<(Instant, Timer)>,
    outputs: VecDeque<Output>,
    counters: Counters,
}

/// The names of one scope.
#[derive(Debug, Default)]
struct ScopeState {
    names: HashMap<Text, NameRecord>,
    arbiters: Arbiters,
    selection: Selection,
    /// Log version of the last name that this node wrote.
    own_version: u64,
    /// Names whose release is remembered, oldest first.
    released: VecDeque<Text>,
    /// Names for which this node holds votes.
    voted: BTreeSet<Text>,
    /// Names that are being transferred from one owner to the next.
    in_transfer: BTreeSet<Text>,
}

/// A name that this node transferred to another node.
#[derive(Debug)]
struct OwnTransfer {
    /// Version of the release in the log.
    version: u64,
    successor: MailboxId,
}

/// A pending request to another node.
#[derive(Clone, Debug)]
struct PendingRequest {
    to: NodeId,
    /// Third node that forwards the request if there is no session.
    via: Option<NodeId>,
    purpose: RequestPurpose,
    sent: Instant,
    due: Instant,
}

/// Purpose of a request, which determines how its response is handled.
#[derive(Clone, Debug, PartialEq, Eq)]
enum RequestPurpose {
    Claim(RequestId),
    Vote(RoundId),
    Confirm(RoundId),
    Release(RoundId),
    /// Request from a handle to the owner.
    Owner(RequestId),
    /// Challenge to the mailbox with the older claim.
    Challenge {
        scope: Text,
        name: Text,
        serial: u64,
    },
    PendingGrants {
        scope: Text,
        epoch: u64,
    },
}

/// Step that follows a write.
#[derive(Clone, Debug, PartialEq, Eq)]
enum AfterWrite {
    Nothing,
    /// A claim succeeded.
    Bound {
        id: RequestId,
        serial: u64,
    },
    /// An owner released its name.
    Released {
        requester: owner::Requester,
        claimed_at: u64,
        successor: Option<MailboxId>,
    },
    /// An owner changed the metadata of its name.
    Updated {
        requester: owner::Requester,
    },
    /// This node released its own binding for a claim that it coordinates.
    Transferred {
        round: RoundId,
        claimed_at: u64,
        successor: MailboxId,
    },
    /// This node released its own, older claim after a challenge.
    Yielded {
        peer: NodeId,
        number: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// A request received no response in time.
    ResponseTimeout(u64),
    /// Retry of a claim that found no coordinator.
    Retry(RequestId),
    Deadline(RequestId),
    /// Next dial for a request that waits for a session with the owner.
    OwnerDial(RequestId),
    /// Expiry of a vote.
    Vote {
        scope: Text,
        name: Text,
        claim_id: ClaimId,
        by: NodeId,
    },
    Handover {
        scope: Text,
        epoch: u64,
    },
    /// Repeated request to an arbiter that used a different set of arbiters.
    PendingGrants {
        scope: Text,
        epoch: u64,
        node: NodeId,
    },
    /// Search for listed nodes that have not declared themselves.
    Introduction {
        scope: Text,
    },
    Round(RoundId),
    Challenge {
        scope: Text,
        name: Text,
    },
    /// End of the time for which a transferred name is remembered.
    Transfer {
        scope: Text,
        name: Text,
        version: u64,
    },
    /// End of the time for which the visible owner stays although another binding would win.
    Rival {
        scope: Text,
        name: Text,
    },
    /// End of the time for which the loser of a conflict stays visible.
    Winner {
        scope: Text,
        name: Text,
        version: u64,
    },
}

/// Maximum number of remembered releases per scope. A claim that follows a release carries it.
const MAX_RELEASES: usize = 4096;

/// Maximum number of names per scope that are remembered during their transfer between other nodes. Beyond it, such a
/// name has no owner until the next owner has bound it.
const MAX_TRANSFERS: usize = 4096;

impl Registry {
    pub(crate) fn new(id: NodeId, scopes: &[Text], params: Params, seed: u64, now: Instant) -> Self {
        Self {
            id,
            delays: Delays::new(params.arbiter_timeout, params.grant_timeout),
            params,
            rng: fastrand::Rng::with_seed(seed),
            scopes: scopes.iter().map(|scope| (scope.clone(), ScopeState::default())).into_tree(),
            clock: 0,
            started: now,
            clock_offset: 0,
            is_ready: false,
            is_founder: false,
            is_leaving: false,
            peers: BTreeSet::new(),
            live: BTreeSet::new(),
            candidates: BTreeSet::new(),
            is_outbound_only: false,
            is_large: false,
            has_standbys: false,
            dialled: BTreeMap::new(),
            uncontacted: BTreeSet::new(),
            own_names: BTreeMap::new(),
            own_count: 0,
            claims: BTreeMap::new(),
            claims_by_mailbox: BTreeSet::new(),
            last_claim: 0,
            rounds: BTreeMap::new(),
            round_of_name: BTreeMap::new(),
            last_round: 0,
            resumed: VecDeque::new(),
            is_resuming: false,
            transfers: BTreeMap::new(),
            writes: VecDeque::new(),
            owner_requests: BTreeMap::new(),
            requests: BTreeMap::new(),
            sent_challenges: BTreeSet::new(),
            last_request: 0,
            routes: BTreeMap::new(),
            forwards: (None, 0),
            vote_count: 0,
            quotas: arbiters::Quotas::default(),
            challenges: BTreeSet::new(),
            conflicts: BTreeMap::new(),
            rivals_dialled: BTreeSet::new(),
            last_conflict: 0,
            timers: BTreeSet::new(),
            outputs: VecDeque::new(),
            counters: Counters::default(),
        }
    }

    pub(crate) fn with_outbound_only(self, is_outbound_only: bool) -> Self {
        Self { is_outbound_only, ..self }
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.timers.first().map(|(due, _)| *due)
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.counters
    }

    pub(crate) fn handle(&mut self, input: Input, now: Instant) {
        match input {
            Input::Changed { scope, name, owner, version, state, cause } => {
                self.on_change(&scope, &name, owner, version, state, cause, now);
            }
            Input::Written { scope, name, version, state } => {
                self.transfers.remove(&(scope.clone(), name.clone()));
                let then = self.writes.front().map(|(_, _, then)| then);
                if let Some(
                    AfterWrite::Released { successor: Some(successor), .. } | AfterWrite::Transferred { successor, .. },
                ) = then
                {
                    let transfer = OwnTransfer { version, successor: successor.clone() };
                    self.transfers.insert((scope.clone(), name.clone()), transfer);
                    let due = now + self.params.grant_timeout;
                    self.timers.insert((due, Timer::Transfer { scope: scope.clone(), name: name.clone(), version }));
                }
                self.on_change(&scope, &name, self.id.clone(), version, Some(state), ChangeCause::Written, now);
                let then = self.writes.pop_front().map_or(AfterWrite::Nothing, |(_, _, then)| then);
                self.on_written(then, version, now);
            }
            Input::Arbiter { scope, node, is_arbiter } => self.on_declaration(&scope, &node, is_arbiter, now),
            Input::Listing { scope, node, listing } => {
                self.has_standbys |= listing == Listing::StandingBy;
                if listing == Listing::Leaving {
                    self.on_arbiter_lost(&scope, &node, now);
                }
                self.on_listing(&scope, &node, listing == Listing::Listed, now);
            }
            Input::SessionUp { peer } => self.on_session_start(peer, now),
            Input::Connected { peer, round_trip } => self.delays.on_connection(&peer, round_trip),
            Input::SessionDown { peer } => self.on_session_end(&peer, now),
            Input::DialFailed { peer } => self.on_dial_failed(&peer, now),
            Input::Live { node, may_be_arbiter } => {
                self.live.insert(node.clone());
                if !may_be_arbiter {
                    self.dialled.insert(node.clone(), false);
                } else if node != self.id {
                    self.candidates.insert(node.clone());
                    self.update_size();
                }
                self.update_uncontacted(&node);
                self.on_arbiter_alive(&node, now);
            }
            Input::Gone { node, is_final } => self.on_member_gone(&node, is_final, now),
            Input::Frame { from, frame } => self.on_frame(from, frame, now),
            Input::RequestOutOfScope { from, number } => self.respond(from, number, RegistryResponse::NotInScope),
            Input::Ready { is_founder } => {
                self.is_ready = true;
                self.is_founder = is_founder;
            }
            Input::Register { id, request } => {
                self.last_claim += 1;
                self.register(id, PendingClaim::new(self.last_claim, request, now), now);
            }
            Input::Unregister { id, scope, name, owner, timeout } => {
                let request = RegistryRequest::Release { scope, name, serial: owner.serial(), successor: None };
                self.request_owner(id, owner.node(), request, timeout, now);
            }
            Input::Update { id, scope, name, owner, version, metadata, timeout } => {
                let request = RegistryRequest::Update { scope, name, serial: owner.serial(), version, metadata };
                self.request_owner(id, owner.node(), request, timeout, now);
            }
            Input::Cancel { id } => self.cancel(id, now),
            Input::Closed { serial } => self.on_mailbox_closed(serial, now),
            Input::Resolved { id, resolution } => self.on_resolution(id, resolution),
            Input::Withdraw => self.withdraw(now),
        }
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        while self.timers.first().is_some_and(|(due, _)| *due <= now) {
            let Some((_, timer)) = self.timers.pop_first() else { return };
            match timer {
                Timer::ResponseTimeout(number) => self.on_request_timeout(number, now),
                Timer::Retry(id) => self.retry(id, now),
                Timer::OwnerDial(id) => self.redial_owner(id, now),
                Timer::Deadline(id) => self.fail_with_timeout(id, now),
                Timer::Vote { scope, name, claim_id, by } => {
                    self.forget_votes(&scope, &name, |vote| vote.claim_id == claim_id && vote.by == by);
                }
                Timer::Handover { scope, epoch } => self.on_handover_timeout(&scope, epoch, now),
                Timer::PendingGrants { scope, epoch, node } => self.on_pending_grants_timer(&scope, epoch, &node, now),
                Timer::Introduction { scope } => self.introduce(&scope, now),
                Timer::Round(round) => self.on_round_timeout(round, now),
                Timer::Challenge { scope, name } => {
                    self.challenges.remove(&(scope.clone(), name.clone()));
                    self.check_for_older_claim(&scope, &name, now);
                }
                Timer::Transfer { scope, name, version } => self.on_transfer_end(&scope, &name, version),
                Timer::Rival { scope, name } => self.on_rival_timeout(&scope, &name),
                Timer::Winner { scope, name, version } => self.on_winner_timeout(&scope, &name, version),
            }
        }
    }

    fn on_session_start(&mut self, peer: NodeId, now: Instant) {
        self.peers.insert(peer.clone());
        self.uncontacted.remove(&peer);
        if let Some(is_pending) = self.dialled.get_mut(&peer) {
            *is_pending = false;
        }
        // Repeat forwarded requests within the session.
        self.time_out_requests(|request| request.to == peer, now);
        self.resume_for_peer(&peer, now);
        self.challenge_older_claims(&peer, now);
    }

    fn on_session_end(&mut self, peer: &NodeId, now: Instant) {
        self.peers.remove(peer);
        self.delays.on_session_end(peer);
        self.update_uncontacted(peer);
        self.time_out_requests(|request| request.to == *peer || request.via.as_ref() == Some(peer), now);
        self.forget_requests_of(peer, now);
        if !self.live.contains(peer) {
            // The peer is not a member, so membership never reports its end.
            self.forget_arbiter(peer, now);
        }
    }

    fn time_out_requests(&mut self, is_lost: impl Fn(&PendingRequest) -> bool, now: Instant) {
        let lost: Vec<u64> =
            self.requests.iter().filter(|(_, request)| is_lost(request)).map(|(number, _)| *number).collect();
        for number in lost {
            self.on_request_timeout(number, now);
        }
    }

    fn on_dial_failed(&mut self, peer: &NodeName, now: Instant) {
        let waiting = self.claims.iter().filter(|(_, claim)| claim.waits_for(peer)).map(|(id, _)| *id);
        let waiting: Vec<RequestId> = waiting.collect();
        for id in waiting {
            self.next_coordinator(id, None, now);
        }
        self.on_owner_unreachable(peer);
        let generations = self.dialled.range_mut(NodeId::new(peer.clone(), 0)..);
        generations.take_while(|(node, _)| node.name() == peer).for_each(|(_, is_pending)| *is_pending = false);
        self.dial_for_handover(1);
        self.on_witness_unreachable(peer, now);
    }

    fn on_member_gone(&mut self, node: &NodeId, is_final: bool, now: Instant) {
        self.live.remove(node);
        self.candidates.remove(node);
        self.update_size();
        self.dialled.remove(node);
        self.uncontacted.remove(node);
        self.rivals_dialled.retain(|(rival, _, _)| rival != node);
        self.on_owner_gone(node, is_final);
        let scopes: Vec<Text> = self.scopes.keys().cloned().collect();
        for scope in scopes {
            self.on_arbiter_lost(&scope, node, now);
            self.forget_listed(&scope, node);
            self.set_arbiter(&scope, node, false, now);
            self.forget_votes_for(&scope, node);
            self.cancel_transfers(&scope, node);
        }
        if is_final {
            self.forget_arbiter(node, now);
        }
    }

    fn on_frame(&mut self, from: NodeId, frame: Frame, now: Instant) {
        match frame {
            Frame::Request { number, clock, request } => {
                self.advance_clock(clock, now);
                self.handle_request(from, number, request, now);
            }
            Frame::Response { number, clock, response } => {
                self.advance_clock(clock, now);
                if self.requests.get(&number).is_some_and(|request| request.to != from) {
                    self.counters.malformed += 1;
                    return self.outputs.push_back(Output::Violation { peer: from });
                }
                let Some(request) = self.take_request(number) else {
                    return self.delays.on_late_response(&from, number, now);
                };
                // A request for votes may wait for a handover.
                if self.peers.contains(&from) && !matches!(request.purpose, RequestPurpose::PendingGrants { .. }) {
                    self.delays.on_response(&from, request.sent, now);
                }
                self.handle_response(request, response, clock, now);
            }
            Frame::Withdraw { scope, name, claim_id, clock } => {
                self.advance_clock(clock, now);
                self.on_withdrawal(&from, &scope, &name, &claim_id, now);
            }
            Frame::Role { scope, is_arbiter, others } => self.on_role(&from, &scope, is_arbiter, &others, now),
            Frame::Forward { from: origin, to, frame } => self.on_forwarded(from, origin, to, *frame, now),
        }
    }

    fn handle_request(&mut self, from: NodeId, number: u64, request: RegistryRequest, now: Instant) {
        let requester = owner::Requester::Peer { peer: from.clone(), number };
        let response = match request {
            RegistryRequest::Claim(claim) => {
                let claimant = Claimant::Peer { peer: from.clone(), number };
                return self.coordinate(ReceivedClaim::new(claimant, from, claim), now);
            }
            RegistryRequest::Vote { .. } => return self.on_vote_request(from, number, request, now),
            RegistryRequest::Confirm { scope, name, serial } => self.confirm(&scope, &name, serial),
            RegistryRequest::Challenge { scope, name, serial, challenger, claimed_at } => {
                match self.on_challenge(&from, number, &scope, &name, serial, &challenger, claimed_at) {
                    Some(response) => response,
                    None => return,
                }
            }
            RegistryRequest::Release { .. } | RegistryRequest::Update { .. } => {
                return self.handle_owner_request(requester, request);
            }
            RegistryRequest::PendingGrants { scope } => return self.on_pending_grants_request(from, number, &scope),
        };
        self.respond(from, number, response);
    }

    fn handle_response(&mut self, request: PendingRequest, response: RegistryResponse, clock: u64, now: Instant) {
        match request.purpose {
            RequestPurpose::Claim(id) => self.on_claim_response(id, &request.to, response, now),
            RequestPurpose::Vote(round) => self.on_vote_response(round, request.to, Some(response), now),
            RequestPurpose::Confirm(round) => self.on_confirm_response(round, &request.to, Some(response), clock, now),
            RequestPurpose::Release(round) => self.on_release_response(round, &request.to, Some(response), now),
            RequestPurpose::Owner(id) => self.on_owner_response(id, response),
            RequestPurpose::Challenge { scope, name, serial } => {
                let rival = MailboxId::new(request.to, serial);
                self.on_challenge_response(&scope, &name, rival, response, now);
            }
            RequestPurpose::PendingGrants { scope, epoch } => {
                self.on_pending_grants(&scope, epoch, &request.to, Some(response), now)
            }
        }
    }

    /// Handles a request without a response: the timeout expired or the session ended.
    fn on_request_timeout(&mut self, number: u64, now: Instant) {
        let Some(PendingRequest { to, purpose, sent, .. }) = self.take_request(number) else { return };
        if self.peers.contains(&to) {
            self.delays.on_timeout(&to, number, sent);
        }
        match purpose {
            RequestPurpose::Claim(id) => self.next_coordinator(id, Some(to), now),
            RequestPurpose::Vote(round) => self.on_vote_response(round, to, None, now),
            RequestPurpose::Confirm(round) => self.on_confirm_response(round, &to, None, 0, now),
            RequestPurpose::Release(round) => self.on_release_response(round, &to, None, now),
            RequestPurpose::Owner(id) => self.on_owner_response_lost(id, now),
            RequestPurpose::Challenge { scope, name, .. } => self.check_for_older_claim(&scope, &name, now),
            RequestPurpose::PendingGrants { scope, epoch } => self.on_pending_grants(&scope, epoch, &to, None, now),
        }
    }

    /// Returns the conflict rule of a name.
    fn policy_of(&self, name: &str) -> &ClaimOrder {
        self.params.rules.of(name).unwrap_or(&self.params.rule)
    }

    fn write(&mut self, scope: &Text, name: &Text, state: EntryState, then: AfterWrite) {
        self.writes.push_back((scope.clone(), name.clone(), then));
        self.outputs.push_back(Output::Write { scope: scope.clone(), name: name.clone(), state });
    }

    /// Whether a write of this name is pending, so that this node's binding is about to change.
    fn is_writing(&self, scope: &Text, name: &Text) -> bool {
        self.writes.iter().any(|(write_scope, write_name, _)| write_scope == scope && write_name == name)
    }

    fn on_written(&mut self, then: AfterWrite, version: u64, now: Instant) {
        match then {
            AfterWrite::Nothing => {}
            AfterWrite::Bound { id, serial } => {
                self.outputs.push_back(Output::Track { serial });
                self.complete(id, Ok(ClaimResult::Bound { version }));
            }
            AfterWrite::Released { requester, claimed_at, .. } => {
                self.respond_to(requester, RegistryResponse::Released { version, claimed_at })
            }
            AfterWrite::Updated { requester } => self.respond_to(requester, RegistryResponse::Updated { version }),
            AfterWrite::Transferred { round, claimed_at, .. } => {
                let response = RegistryResponse::Released { version, claimed_at };
                self.on_release_response(round, &self.id.clone(), Some(response), now);
            }
            AfterWrite::Yielded { peer, number } => {
                self.respond(peer, number, RegistryResponse::GivesUpName { version })
            }
        }
    }

    /// Sends a request, and returns its number. A slow peer gets more time than `timeout`.
    fn send_request(
        &mut self,
        to: &NodeId,
        purpose: RequestPurpose,
        request: RegistryRequest,
        timeout: Duration,
        now: Instant,
    ) -> u64 {
        let due = now + timeout + self.delays.allowance(to, now);
        self.last_request += 1;
        let number = self.last_request;
        let via = if self.peers.contains(to) { None } else { self.pick_forwarder(to) };
        let frame = Frame::Request { number, clock: self.clock, request };
        self.send(to, via.as_ref(), frame);
        if let RequestPurpose::Challenge { scope, name, .. } = &purpose {
            self.sent_challenges.insert((scope.clone(), name.clone(), number));
        }
        self.requests.insert(number, PendingRequest { to: to.clone(), via, purpose, sent: now, due });
        self.timers.insert((due, Timer::ResponseTimeout(number)));
        number
    }

    /// Forgets a pending request, so that a later response is ignored.
    fn take_request(&mut self, number: u64) -> Option<PendingRequest> {
        let request = self.requests.remove(&number)?;
        self.timers.remove(&(request.due, Timer::ResponseTimeout(number)));
        if let RequestPurpose::Challenge { scope, name, .. } = &request.purpose {
            self.sent_challenges.remove(&(scope.clone(), name.clone(), number));
        }
        Some(request)
    }

    fn respond(&mut self, to: NodeId, number: u64, response: RegistryResponse) {
        let frame = Frame::Response { number, clock: self.clock, response };
        let route_key = (to, number);
        let via = self.routes.remove(&route_key);
        self.send(&route_key.0, via.as_ref(), frame);
    }

    /// Sends a frame to a peer. Without a session, a third node forwards frames about conflicts.
    fn send(&mut self, to: &NodeId, via: Option<&NodeId>, frame: Frame) {
        if self.peers.contains(to) {
            self.outputs.push_back(Output::Send { to: to.clone(), frame });
        } else if let Some(via) = via.filter(|via| self.peers.contains(via) && frame.is_challenge()) {
            let frame = Frame::Forward { from: self.id.clone(), to: to.clone(), frame: Box::new(frame) };
            self.outputs.push_back(Output::Send { to: via.clone(), frame });
        }
    }

    fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    fn complete(&mut self, id: RequestId, result: Result<ClaimResult, RegistryError>) {
        self.emit(Event::Done { id, result });
    }

    /// Number of pending claims, requests, votes and conflicts.
    #[cfg(test)]
    pub(crate) fn pending(&self) -> usize {
        let requests = self.claims.len() + self.rounds.len() + self.requests.len() + self.owner_requests.len();
        let deferred: usize =
            self.scopes.values().map(|scope| scope.arbiters.pending() + scope.in_transfer.len()).sum();
        requests
            + self.claims_by_mailbox.len()
            + self.round_of_name.len()
            + self.transfers.len()
            + self.vote_count
            + self.quotas.len()
            + self.conflicts.len()
            + self.sent_challenges.len()
            + self.writes.len()
            + deferred
    }

    /// Time of day by the clock of this node: its start time plus the elapsed time, in microseconds.
    fn time_of_day(&self, now: Instant) -> u64 {
        let elapsed = now.saturating_duration_since(self.started);
        self.id.born().saturating_add(elapsed.as_micros() as u64)
    }

    /// Adopts the clock of a peer if it is ahead. Implausibly high clocks are ignored.
    ///
    /// The adopted clock advances with time, so later claims are still ordered by time.
    fn advance_clock(&mut self, clock: u64, now: Instant) {
        let time = self.time_of_day(now);
        if clock > max_generation(time) {
            self.counters.malformed += 1;
            return;
        }
        self.clock_offset = self.clock_offset.max(clock.saturating_sub(time));
        self.clock = self.clock.max(time.saturating_add(self.clock_offset));
    }

    /// Returns the timestamp of a new claim: later than every timestamp that this node knows, and not before the time
    /// of day.
    ///
    /// This is a hybrid logical clock (Kulkarni 2014). It orders independent claims by time, for example claims from
    /// two sides of a partition.
    fn tick(&mut self, now: Instant) -> u64 {
        let time = self.time_of_day(now).saturating_add(self.clock_offset);
        self.clock = self.clock.saturating_add(1).max(time);
        self.clock
    }
}

#[cfg(test)]
mod tests;
