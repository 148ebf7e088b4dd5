//! Elections of one node, as the node task runs them: their state machines, timers, vote files and packets.
//!
//! Election messages are sent like membership packets: as datagrams, before gossip and all streams, so that neither
//! large messages nor names delay them. The next heartbeat makes up for a lost message. Messages that are sent only
//! once also use a stream. Each packet holds all messages for one peer that result from one step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::oneshot;

use super::NodeTask;
use crate::event_log::target;
use crate::id::{NodeId, NodeName};
use crate::proto::election::{Election as Machine, Input, Output, Vote};
use crate::proto::membership::MemberChange;
use crate::proto::node;
use crate::shared::commands::ElectionCommand;
use crate::util::clock::{Clock, now};
use crate::views::elections::{ElectionState, ElectionView};
use crate::wire::directory::{DirectoryFrame, Text, elections};
use crate::wire::election::{ElectionFrame as Frame, ElectionMessage};

/// The elections of one node.
#[derive(Debug, Default)]
pub(crate) struct Elections {
    running: BTreeMap<Text, RunningElection>,
    /// Time of the latest dial of each peer.
    dialled: BTreeMap<NodeName, Duration>,
    outgoing: BTreeMap<NodeName, Vec<Frame>>,
}

#[derive(Debug)]
struct RunningElection {
    machine: Machine,
    state: Arc<ElectionState>,
    campaign: Option<u64>,
    is_writing: bool,
    /// Whether the latest write of the vote failed.
    has_failed: bool,
    closing: Option<oneshot::Sender<()>>,
}

/// Datagram payload in bytes that fits every path.
const MAX_PACKET_SIZE: usize = 1100;

/// Maximum number of peers whose latest dial is remembered.
const MAX_DIALLED: usize = 1024;

impl Elections {
    /// Returns the time of the next timeout.
    pub(crate) fn poll_timeout(&self, leaders: &ElectionView) -> Option<Instant> {
        let due = self.running.values().filter_map(|running| running.machine.poll_timeout()).min()?;
        Some(now() + due.saturating_sub(leaders.clock.now()))
    }
}

impl NodeTask {
    pub(crate) fn on_election_command(&mut self, command: ElectionCommand) {
        let time = self.shared.leaders.clock.now();
        let name = match command {
            ElectionCommand::Open { state, machine } => {
                let name = state.name.clone();
                let running = RunningElection {
                    machine: *machine,
                    state,
                    campaign: None,
                    is_writing: false,
                    has_failed: false,
                    closing: None,
                };
                self.elections.running.insert(name.clone(), running);
                name
            }
            ElectionCommand::Close { name, done } => {
                let Some(running) = self.elections.running.get_mut(&name) else {
                    let _ = done.send(());
                    return;
                };
                running.campaign = None;
                running.closing = Some(done);
                running.machine.handle(Input::Resign, time);
                name
            }
            ElectionCommand::Stand { name, campaign } => {
                let Some(running) = self.elections.running.get_mut(&name) else { return };
                if running.closing.is_none() && !self.leaving.has_started() {
                    running.campaign = Some(campaign);
                    running.machine.handle(Input::Campaign, time);
                }
                name
            }
            ElectionCommand::Yield { name, campaign, to } => {
                let Some(running) = self.elections.running.get_mut(&name) else { return };
                if running.campaign != Some(campaign) {
                    return;
                }
                running.campaign = None;
                if let Some(to) = to {
                    running.machine.handle(Input::Transfer { to }, time);
                }
                running.machine.handle(Input::Resign, time);
                name
            }
            ElectionCommand::Written { name, is_written } => {
                let Some(running) = self.elections.running.get_mut(&name) else { return };
                running.is_writing = false;
                running.has_failed = !is_written;
                running.machine.handle(Input::Persisted { is_written }, time);
                name
            }
        };
        self.drain_election(&name);
        self.send_election_frames();
    }

    /// Handles the timeouts that are due.
    pub(crate) fn handle_election_timeouts(&mut self) {
        let time = self.shared.leaders.clock.now();
        self.for_each_election(|machine| {
            if machine.poll_timeout().is_some_and(|due| due <= time) {
                machine.handle_timeout(time);
            }
        });
    }

    pub(crate) fn on_election_packet(&mut self, from: &NodeId, packet: Bytes) {
        let Ok(frames) = elections(packet) else {
            tracing::debug!(target: target::ELECTION, peer = %from, "malformed election packet");
            return self.shared.leaders.count_rejected(0, 1);
        };
        // The membership knows whether the sender has raised its generation.
        let member = self.node.membership().member(from.name()).map(|member| member.id);
        let from = member.as_ref().filter(|member| *member == from).unwrap_or(from);
        let time = self.shared.leaders.clock.now();
        for frame in frames {
            let name = frame.name.clone();
            let Some(running) = self.elections.running.get_mut(&name) else {
                self.shared.leaders.count_rejected(1, 0);
                continue;
            };
            running.machine.handle(Input::Frame { from: from.clone(), frame }, time);
            self.drain_election(&name);
        }
        self.send_election_frames();
    }

    /// Reports a dead or departed member. This is only a hint that shortens the wait for a new leader, and never counts
    /// as a vote.
    pub(crate) fn notify_elections(&mut self, event: &MemberChange) {
        let gone = match event {
            MemberChange::Died { member, .. } | MemberChange::Left(member) => member.id.name(),
            MemberChange::Superseded { old, .. } => old.name(),
            _ => return,
        };
        let time = self.shared.leaders.clock.now();
        let name = gone.clone();
        self.for_each_election(|machine| machine.handle(Input::MemberRemoved { name: name.clone() }, time));
    }

    pub(crate) fn set_election_id(&mut self, id: &NodeId) {
        self.for_each_election(|machine| machine.set_own_id(id.clone()));
    }

    /// Resigns all leaderships because the node leaves, so that the next leader need not wait.
    pub(crate) fn resign_elections(&mut self) {
        self.shared.leaders.stop_leading();
        let time = self.shared.leaders.clock.now();
        for running in self.elections.running.values_mut() {
            running.campaign = None;
        }
        self.for_each_election(|machine| machine.handle(Input::Resign, time));
    }

    fn for_each_election(&mut self, mut apply: impl FnMut(&mut Machine)) {
        let names: Vec<_> = self.elections.running.keys().cloned().collect();
        for name in names {
            if let Some(running) = self.elections.running.get_mut(&name) {
                apply(&mut running.machine);
                self.drain_election(&name);
            }
        }
        self.send_election_frames();
    }

    /// Processes the outputs of one election.
    fn drain_election(&mut self, name: &Text) {
        loop {
            let Some(running) = self.elections.running.get_mut(name) else { return };
            // Set before the notification, because its receivers may read the lease.
            running.state.set_lease(running.machine.lease().map(|(_, until)| until));
            let Some(output) = running.machine.poll_output() else { break };
            match output {
                Output::Persist(vote) => self.write_vote(name, *vote),
                Output::Send { to, frame } => self.elections.outgoing.entry(to).or_default().push(frame),
                Output::Leading { token } => match running.campaign {
                    Some(campaign) => {
                        self.shared.event_log.leadership_acquired(name, token);
                        running.state.on_elected(campaign, token);
                    }
                    None => running.machine.handle(Input::Resign, self.shared.leaders.clock.now()),
                },
                Output::SteppedDown { token, reason } => {
                    self.shared.event_log.leadership_lost(name, token, reason);
                    running.state.on_lost(reason);
                    // Do not stand again until the next campaign.
                    running.campaign = None;
                    running.machine.handle(Input::Resign, self.shared.leaders.clock.now());
                }
                Output::Observed { token, leader } => {
                    tracing::debug!(target: target::ELECTION, election = %name, %token, ?leader, "leader changed");
                    running.state.on_leader_change(token, leader);
                }
            }
        }
        let Some(running) = self.elections.running.get_mut(name) else { return };
        running.state.set_counters(running.machine.counters());
        if !running.is_writing
            && let Some(done) = running.closing.take()
        {
            self.elections.running.remove(name);
            let _ = done.send(());
        }
    }

    fn write_vote(&mut self, name: &Text, vote: Vote) {
        let leaders = &self.shared.leaders;
        let Some(running) = self.elections.running.get_mut(name) else { return };
        let Some(votes) = leaders.votes() else {
            return running.machine.handle(Input::Persisted { is_written: false }, leaders.clock.now());
        };
        // Writes are retried, so only changes between success and failure are logged.
        let election = name.clone();
        let had_failed = running.has_failed;
        let write = move || {
            let written = votes.store(&election, &vote);
            match &written {
                Err(error) if !had_failed => {
                    tracing::error!(target: target::ELECTION, %election, error = error.to_string(), "cannot write vote; node does not vote");
                }
                Ok(()) if had_failed => {
                    tracing::info!(target: target::ELECTION, %election, "vote written; node votes again")
                }
                _ => {}
            }
            written.is_ok()
        };
        match leaders.clock {
            Clock::Tokio(_) => {
                let is_written = write();
                running.has_failed = !is_written;
                running.machine.handle(Input::Persisted { is_written }, leaders.clock.now());
            }
            Clock::System => {
                running.is_writing = true;
                let shared = self.shared.clone();
                let name = name.clone();
                self.tasks.spawn_blocking(move || {
                    let is_written = write();
                    shared.command(ElectionCommand::Written { name, is_written });
                });
            }
        }
    }

    /// Sends pending messages. Messages to a peer without a connection are dropped and the peer is dialled; the next
    /// heartbeat makes up for them.
    fn send_election_frames(&mut self) {
        let time = self.shared.leaders.clock.now();
        for (to, frames) in std::mem::take(&mut self.elections.outgoing) {
            let driver = self.shared.session(&to).and_then(|session| self.connection_of(&session));
            let Some(driver) = driver else {
                self.dial_for_elections(to, time);
                continue;
            };
            let mut frames = frames.into_iter().peekable();
            while frames.peek().is_some() {
                let mut packet = Vec::new();
                let mut is_reliable = false;
                while let Some(frame) = frames.next_if(|_| packet.len() < MAX_PACKET_SIZE / 2) {
                    is_reliable |= matches!(frame.message, ElectionMessage::TimeoutNow | ElectionMessage::StepDown);
                    DirectoryFrame::Election(frame).encode(&mut packet);
                }
                driver.send_election(packet.into(), is_reliable);
            }
        }
    }

    /// Dials a peer at most once per lease, because each request overrides the backoff of the connection.
    fn dial_for_elections(&mut self, peer: NodeName, time: Duration) {
        let interval = self.shared.config.election.lease_duration;
        let dialled = &mut self.elections.dialled;
        if self.leaving.has_started() || dialled.get(&peer).is_some_and(|at| time < *at + interval) {
            return;
        }
        if dialled.len() >= MAX_DIALLED {
            dialled.retain(|_, at| time < *at + interval);
        }
        dialled.insert(peer.clone(), time);
        self.node.handle(node::Input::Connect { peer, urgent: true }, now());
    }
}
