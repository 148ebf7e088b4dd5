//! Tests of each rule of the election state machine.

mod model;
mod sim;

use std::assert_matches;
use std::collections::VecDeque;

use super::*;
use crate::error::StaleToken;
use crate::wire::election::{LeaseRelease, MAX_NUMBER};

const HEARTBEAT: Duration = Duration::from_millis(250);
const LEASE: Duration = Duration::from_millis(1500);

fn params() -> Params {
    Params { is_first_start: true, ..Params::new(HEARTBEAT, LEASE, 10_000, Duration::ZERO) }
}

fn name(local: char) -> NodeName {
    NodeName::parse(&format!("{local}@h:1")).unwrap()
}

fn names(locals: &str) -> Vec<NodeName> {
    locals.chars().map(name).collect()
}

fn voters(locals: &str) -> Voters {
    Voters::new(1, names(locals), None, None).unwrap()
}

fn ms(ms: u64) -> Time {
    Duration::from_millis(ms)
}

const MS: Time = Duration::from_millis(1);

/// Elections that exchange messages without delay, as far as a test lets them pass.
struct Cluster {
    now: Time,
    nodes: Vec<(NodeId, Election)>,
    /// Frames in flight.
    in_flight: VecDeque<(NodeId, NodeName, Frame)>,
    /// All other outputs, in order.
    outputs: Vec<(NodeName, Output)>,
    /// Whether votes are written at once.
    writes_at_once: bool,
    disks: Vec<(NodeName, Vote)>,
    /// An absent voter that an attacker impersonates.
    attacker: Option<NodeId>,
}

impl Cluster {
    fn new() -> Self {
        let (in_flight, outputs, disks) = (VecDeque::new(), vec![], vec![]);
        Self { now: ms(1_000_000), nodes: vec![], in_flight, outputs, writes_at_once: true, disks, attacker: None }
    }

    fn of(locals: &str) -> Self {
        let mut cluster = Self::new();
        for local in locals.chars() {
            cluster.start(local, 1, voters(locals)).unwrap();
        }
        cluster
    }

    fn start(&mut self, local: char, generation: u64, voters: Voters) -> Result<(), ElectionError> {
        self.start_with(local, generation, voters, params())
    }

    fn start_with(
        &mut self,
        local: char,
        generation: u64,
        voters: Voters,
        params: Params,
    ) -> Result<(), ElectionError> {
        let own_id = NodeId::new(name(local), generation);
        self.nodes.retain(|(id, _)| id.name() != own_id.name());
        let stored = self.disks.iter().rev().find(|(of, _)| of == own_id.name()).map(|(_, vote)| vote.clone());
        let seed = u64::from(local as u32) + generation;
        let election = Election::new("billing".into(), own_id.clone(), voters, params, stored, seed, self.now)?;
        self.nodes.push((own_id, election));
        self.drain();
        Ok(())
    }

    fn node(&mut self, local: char) -> &mut Election {
        self.nodes.iter_mut().find(|(id, _)| *id.name() == name(local)).map(|(_, election)| election).unwrap()
    }

    fn handle(&mut self, local: char, input: Input) {
        let now = self.now;
        self.node(local).handle(input, now);
        self.drain();
    }

    fn timeout(&mut self, local: char) {
        let now = self.now;
        self.node(local).handle_timeout(now);
        self.drain();
    }

    fn drain(&mut self) {
        let now = self.now;
        for (id, election) in &mut self.nodes {
            while let Some(output) = election.poll_output() {
                match output {
                    Output::Send { to, frame } => self.in_flight.push_back((id.clone(), to, frame)),
                    Output::Persist(vote) if self.writes_at_once => {
                        self.disks.push((id.name().clone(), *vote));
                        election.handle(Input::Persisted { is_written: true }, now);
                    }
                    output => self.outputs.push((id.name().clone(), output)),
                }
            }
        }
    }

    /// Delivers all frames that `is_connected` accepts, and the responses to them.
    fn deliver(&mut self, is_connected: impl Fn(&NodeName, &NodeName) -> bool) {
        while let Some((from, to, frame)) = self.in_flight.pop_front() {
            if self.attacker.as_ref().is_some_and(|attacker| *attacker.name() == to) {
                self.respond_as_attacker(from.clone(), frame.clone());
            }
            let is_running = self.nodes.iter().any(|(id, _)| *id.name() == to);
            if is_running && is_connected(from.name(), &to) {
                let local = to.local().chars().next().unwrap();
                self.handle(local, Input::Frame { from, frame });
            }
        }
    }

    /// Responds in the name of an absent voter, and reports later generations of all other voters.
    fn respond_as_attacker(&mut self, to: NodeId, frame: Frame) {
        let Some(attacker) = self.attacker.clone() else { return };
        let generation = to.generation();
        let index = self.node('a').context.voters.index_of(attacker.name()).unwrap();
        let mut generations = vec![1_000_000; self.node('a').generations.len()];
        generations[index] = attacker.generation();
        let message = match frame.message {
            ElectionMessage::PreVote { round } => {
                ElectionMessage::PreVoteResponse { generation, round, is_granted: true }
            }
            ElectionMessage::RequestVote { .. } => {
                ElectionMessage::VoteResponse { generation, is_granted: true, generations }
            }
            ElectionMessage::Recovery => {
                ElectionMessage::RecoveryResponse { generation, has_started: false, generations }
            }
            ElectionMessage::Heartbeat { number } => ElectionMessage::HeartbeatResponse { generation, number },
            _ => return,
        };
        // The attacker's response arrives before the responses of the other voters.
        self.in_flight.push_front((attacker, to.name().clone(), Frame { message, ..frame }));
    }

    /// Advances the time, and handles all timeouts in order.
    fn run_with(&mut self, time: Duration, is_connected: impl Fn(&NodeName, &NodeName) -> bool + Copy) {
        let end = self.now + time;
        loop {
            self.deliver(is_connected);
            let due = self.nodes.iter().filter_map(|(_, election)| election.poll_timeout()).min();
            let Some(due) = due.filter(|due| *due <= end) else { break };
            self.now = self.now.max(due);
            for at in 0..self.nodes.len() {
                if self.nodes[at].1.poll_timeout().is_some_and(|due| due <= self.now) {
                    self.nodes[at].1.handle_timeout(self.now);
                    self.drain();
                }
            }
        }
        self.now = end;
    }

    fn run(&mut self, time: Duration) {
        self.run_with(time, |_, _| true);
    }

    fn leader(&self) -> Option<(NodeName, FencingToken)> {
        let leads = |(id, election): &(NodeId, Election)| {
            election.lease().filter(|(_, until)| self.now < *until).map(|(token, _)| (id.name().clone(), token))
        };
        let leaders: Vec<_> = self.nodes.iter().filter_map(leads).collect();
        assert!(leaders.len() <= 1, "{leaders:?}");
        leaders.into_iter().next()
    }

    fn events(&mut self, local: char) -> Vec<Output> {
        let (own, rest) = std::mem::take(&mut self.outputs).into_iter().partition(|(of, _)| *of == name(local));
        self.outputs = rest;
        Vec::from_iter::<Vec<(NodeName, Output)>>(own).into_iter().map(|(_, output)| output).collect()
    }

    /// Sends a message to a voter in the name of another, and returns the responses.
    fn receive(&mut self, from: char, to: char, term: u64, message: ElectionMessage) -> Vec<ElectionMessage> {
        self.receive_as(NodeId::new(name(from), 1), to, term, message)
    }

    fn receive_as(&mut self, from: NodeId, to: char, term: u64, message: ElectionMessage) -> Vec<ElectionMessage> {
        let voter_set = self.node(to).context.voter_set;
        self.receive_with(from, to, voter_set, term, message)
    }

    fn receive_with(
        &mut self,
        from: NodeId,
        to: char,
        voter_set: VoterSetId,
        term: u64,
        message: ElectionMessage,
    ) -> Vec<ElectionMessage> {
        self.in_flight.clear();
        let frame = Frame { name: "billing".into(), voter_set, term, message };
        self.handle(to, Input::Frame { from: from.clone(), frame });
        self.responses(from.name())
    }

    fn responses(&mut self, to: &NodeName) -> Vec<ElectionMessage> {
        let responses = self
            .in_flight
            .iter()
            .filter(|(_, name, _)| name == to)
            .map(|(_, _, frame)| frame.message.clone())
            .collect();
        self.in_flight.clear();
        responses
    }

    fn term(&mut self, local: char) -> u64 {
        self.node(local).vote.term
    }
}

fn request_vote() -> ElectionMessage {
    ElectionMessage::RequestVote { release: None }
}

fn granted(generation: u64) -> Vec<ElectionMessage> {
    vec![ElectionMessage::VoteResponse { generation, is_granted: true, generations: vec![] }]
}

fn denied(generation: u64) -> Vec<ElectionMessage> {
    vec![ElectionMessage::VoteResponse { generation, is_granted: false, generations: vec![] }]
}

#[test]
fn candidate_is_elected_and_reported_to_all() {
    let mut cluster = Cluster::of("abc");
    cluster.start('o', 1, voters("abc")).unwrap();
    cluster.run(ms(60_000));
    assert_eq!(cluster.leader(), None, "there is no candidate");
    assert_eq!(cluster.node('a').poll_timeout(), None, "a voter that is no candidate has no timer");
    cluster.handle('b', Input::Campaign);
    cluster.run(ms(1_500));
    let token = FencingToken::new(0, 1, 1);
    assert_eq!(cluster.leader(), Some((name('b'), token)));
    let observed = Output::Observed { token, leader: Some(name('b')) };
    assert_eq!(cluster.events('b'), [Output::Leading { token }, observed.clone()]);
    for other in ['a', 'c', 'o'] {
        assert_eq!(cluster.events(other), std::slice::from_ref(&observed), "{other}");
    }
    cluster.run(ms(60_000));
    assert_eq!(cluster.leader(), Some((name('b'), token)), "the leader does not change");
    assert_eq!(cluster.node('b').counters().campaigns, 1);
}

#[test]
fn single_voter_elects_itself() {
    let mut cluster = Cluster::of("a");
    cluster.handle('a', Input::Campaign);
    cluster.run(ms(30_000));
    assert_eq!(cluster.leader(), Some((name('a'), FencingToken::new(0, 1, 1))));
}

#[test]
fn voter_grants_one_candidate_per_term() {
    let mut cluster = Cluster::of("abc");
    assert_eq!(cluster.receive('b', 'a', 1, request_vote()), granted(1));
    assert_eq!(cluster.receive('b', 'a', 1, request_vote()), granted(1), "a repeated request is granted again");
    assert_eq!(cluster.receive('c', 'a', 1, request_vote()), denied(1));
    assert_eq!(cluster.receive('c', 'a', 0, request_vote()), denied(1), "the term is outdated");
    assert_eq!(cluster.receive('c', 'a', 2, request_vote()), granted(1));
    assert_eq!(cluster.receive('b', 'a', 2, request_vote()), denied(1));
}

/// Regression test for a bug that Hazelcast once had: a step down erased the vote.
#[test]
fn vote_is_kept_after_heartbeat_and_step_down() {
    let mut cluster = Cluster::of("abc");
    assert_eq!(cluster.receive('b', 'a', 1, request_vote()), granted(1));
    assert_eq!(
        cluster.receive('b', 'a', 1, ElectionMessage::Heartbeat { number: 1 }),
        [ElectionMessage::HeartbeatResponse { generation: 1, number: 1 }]
    );
    cluster.now += LEASE * 2;
    assert_eq!(cluster.receive('c', 'a', 1, request_vote()), denied(1));
    cluster.handle('a', Input::Campaign);
    cluster.handle('a', Input::Resign);
    assert_eq!(cluster.receive('c', 'a', 1, request_vote()), denied(1));
}

#[test]
fn vote_is_written_before_it_is_sent() {
    let mut cluster = Cluster::of("abc");
    cluster.writes_at_once = false;
    assert_eq!(cluster.receive('b', 'a', 5, request_vote()), [], "the vote is not written yet");
    let [Output::Persist(vote)] = &cluster.events('a')[..] else { panic!() };
    assert_eq!((vote.term, &vote.choice), (5, &VotedFor::For(name('b'))));
    assert_eq!(cluster.receive('c', 'a', 5, request_vote()), [], "a denial also waits for the write");
    cluster.handle('a', Input::Persisted { is_written: true });
    assert_eq!((cluster.responses(&name('b')), cluster.node('a').stored().unwrap().term), (granted(1), 5));
    // Later terms arrive during a write. Only one write runs at a time, and each response carries its own term.
    cluster.receive('b', 'a', 6, request_vote());
    cluster.receive('c', 'a', 7, request_vote());
    assert_eq!(cluster.events('a').len(), 1);
    cluster.handle('a', Input::Persisted { is_written: true });
    assert!(cluster.in_flight.is_empty(), "term 7 is not written yet");
    assert_eq!(cluster.events('a').len(), 1);
    cluster.handle('a', Input::Persisted { is_written: true });
    let reports: Vec<_> = cluster.in_flight.iter().map(|(_, to, frame)| (to.clone(), frame.term)).collect();
    assert_eq!(reports, [(name('b'), 6), (name('c'), 7)]);
}

#[test]
fn voter_with_failing_disk_neither_votes_nor_leads() {
    let mut cluster = Cluster::of("abc");
    cluster.writes_at_once = false;
    cluster.receive('b', 'a', 5, request_vote());
    cluster.handle('a', Input::Persisted { is_written: false });
    assert!(cluster.in_flight.is_empty());
    assert_eq!(cluster.receive('c', 'a', 5, request_vote()), [], "no response is sent after a failed write");
    cluster.now += LEASE;
    assert_eq!(cluster.receive('b', 'a', 5, request_vote()), []);
    cluster.handle('a', Input::Persisted { is_written: true });
    assert_eq!(cluster.responses(&name('b')), granted(1), "the vote is sent once it is written");
    // A candidate's own vote follows the same rule.
    cluster.handle('c', Input::Campaign);
    let mut writes = 0;
    for _ in 0..100 {
        cluster.now += ms(100);
        cluster.timeout('c');
        let round = cluster.node('c').round;
        cluster.receive('a', 'c', 0, ElectionMessage::PreVoteResponse { generation: 1, round, is_granted: true });
        for output in cluster.events('c') {
            assert_matches!(output, Output::Persist(_));
            writes += 1;
            cluster.handle('c', Input::Persisted { is_written: false });
            assert!(
                !cluster
                    .in_flight
                    .iter()
                    .any(|(_, _, frame)| matches!(frame.message, ElectionMessage::RequestVote { .. }))
            );
        }
    }
    assert!((2..=7).contains(&writes), "{writes} writes in ten seconds; failed writes must be retried with a delay");
}

#[test]
fn voter_grants_no_vote_until_leader_lease_expires() {
    let mut cluster = Cluster::of("abc");
    cluster.receive('b', 'a', 1, ElectionMessage::Heartbeat { number: 1 });
    let promised = params().promise_duration;
    assert_eq!(promised, ms(1_515));
    cluster.now += promised - MS;
    assert_eq!(cluster.receive('c', 'a', 2, request_vote()), [], "the request is ignored");
    assert_eq!(cluster.term('a'), 1);
    let pre_vote_response = |is_granted| vec![ElectionMessage::PreVoteResponse { generation: 1, round: 9, is_granted }];
    assert_eq!(cluster.receive('c', 'a', 1, ElectionMessage::PreVote { round: 9 }), pre_vote_response(false));
    cluster.now += MS;
    assert_eq!(cluster.receive('c', 'a', 1, ElectionMessage::PreVote { round: 9 }), pre_vote_response(true));
    assert_eq!(cluster.term('a'), 1, "a PreVote does not change the term");
    assert_eq!(cluster.receive('c', 'a', 2, request_vote()), granted(1));
    assert_eq!(cluster.node('a').counters().denied_by_lease, 1);
}

#[test]
fn lease_starts_at_send_time_of_heartbeat() {
    let mut cluster = elected("abc");
    let (token, until) = cluster.node('a').lease().unwrap();
    let Role::Leader(_) = &cluster.node('a').role else { panic!() };
    // One of the two followers responds late to the next heartbeat. Together with the leader it is a majority.
    let sent = cluster.node('a').poll_timeout().unwrap();
    cluster.now = sent;
    cluster.timeout('a');
    let number = last_heartbeat_number(&cluster);
    cluster.now += ms(400);
    cluster.receive('b', 'a', token.term(), ElectionMessage::HeartbeatResponse { generation: 1, number });
    let (_, later) = cluster.node('a').lease().unwrap();
    assert_eq!(later, sent + params().lease_duration);
    assert!(later > until);
    cluster.receive('c', 'a', token.term(), ElectionMessage::HeartbeatResponse { generation: 1, number: number + 1 });
    assert_eq!(cluster.node('a').lease().unwrap().1, later, "a heartbeat that was never sent");
    cluster.receive('c', 'a', token.term(), ElectionMessage::HeartbeatResponse { generation: 9, number });
    assert_eq!(cluster.node('a').counters().stale, 1, "a response to another generation");
    cluster.now = later - MS;
    assert!(cluster.leader().is_some());
    cluster.now = later;
    assert_eq!(cluster.leader(), None, "the lease expires without an input");
    cluster.events('a');
    cluster.receive('b', 'a', token.term(), ElectionMessage::HeartbeatResponse { generation: 1, number });
    let lost = Output::SteppedDown { token, reason: StepDownReason::LeaseExpired };
    assert_eq!(
        cluster.events('a'),
        [lost, Output::Observed { token, leader: None }],
        "a late response does not renew an expired lease"
    );
}

fn last_heartbeat_number(cluster: &Cluster) -> u64 {
    let mut numbers = cluster.in_flight.iter().filter_map(|(_, _, frame)| match frame.message {
        ElectionMessage::Heartbeat { number } => Some(number),
        _ => None,
    });
    numbers.next_back().unwrap()
}

/// Returns a cluster in which `a` leads.
fn elected(locals: &str) -> Cluster {
    let mut cluster = Cluster::of(locals);
    cluster.handle('a', Input::Campaign);
    cluster.run(ms(2_000));
    assert_eq!(cluster.leader().unwrap().0, name('a'));
    cluster.outputs.clear();
    cluster
}

#[test]
fn leader_steps_down_without_a_majority() {
    let mut cluster = elected("abcde");
    let is_connected =
        |from: &NodeName, to: &NodeName| ![from, to].into_iter().any(|end| *end == name('d') || *end == name('e'));
    cluster.run_with(ms(30_000), is_connected);
    assert!(cluster.leader().is_some(), "three of five");
    let is_connected =
        |from: &NodeName, to: &NodeName| [from, to].into_iter().all(|end| *end == name('a') || *end == name('b'));
    cluster.run_with(ms(1_500), is_connected);
    assert_eq!(cluster.leader(), None, "two of five");
    let is_step_down = |(_, output): &(NodeName, Output)| {
        matches!(output, Output::SteppedDown { reason: StepDownReason::LeaseExpired, .. })
    };
    assert_eq!(cluster.outputs.iter().filter(|event| is_step_down(event)).count(), 1);
}

#[test]
fn minority_never_elects_a_leader() {
    let mut cluster = Cluster::of("abcde");
    cluster.handle('a', Input::Campaign);
    cluster.handle('b', Input::Campaign);
    let is_connected =
        |from: &NodeName, to: &NodeName| [from, to].into_iter().all(|end| *end == name('a') || *end == name('b'));
    cluster.run_with(ms(600_000), is_connected);
    assert_eq!(cluster.leader(), None);
    assert_eq!((cluster.term('a'), cluster.term('b')), (0, 0), "failed PreVotes do not raise the term");
}

/// The voter reaches only one of the four others. Without PreVote, it would return with a later term again and again.
#[test]
fn voter_connected_to_minority_does_not_depose_leader() {
    let mut cluster = Cluster::of("abcde");
    for local in "abcde".chars() {
        cluster.handle(local, Input::Campaign);
    }
    cluster.run(ms(5_000));
    let (leader, token) = cluster.leader().unwrap();
    let isolated = names("abcde").into_iter().find(|name| *name != leader).unwrap();
    let neighbour = names("abcde").into_iter().find(|name| *name != leader && *name != isolated).unwrap();
    let is_connected = |from: &NodeName, to: &NodeName| {
        (*from != isolated && *to != isolated) || (*from == neighbour || *to == neighbour)
    };
    cluster.outputs.clear();
    cluster.run_with(ms(120_000), is_connected);
    cluster.run(ms(60_000));
    assert_eq!(cluster.leader(), Some((leader, token)));
    assert_eq!(cluster.outputs.iter().filter(|(_, output)| matches!(output, Output::SteppedDown { .. })).count(), 0);
}

#[test]
fn restarted_voter_grants_no_vote_until_old_lease_expires() {
    let mut cluster = Cluster::of("abc");
    cluster.receive('b', 'a', 1, ElectionMessage::Heartbeat { number: 1 });
    cluster.start('a', 2, voters("abc")).unwrap();
    assert_eq!(cluster.term('a'), 1, "its term is on disk");
    cluster.now += params().promise_duration - MS;
    assert_eq!(cluster.receive('c', 'a', 2, request_vote()), []);
    assert_eq!(
        cluster.receive('b', 'a', 1, ElectionMessage::Heartbeat { number: 2 }),
        [ElectionMessage::HeartbeatResponse { generation: 1, number: 2 }],
        "it follows a leader"
    );
    cluster.start('a', 3, voters("abc")).unwrap();
    cluster.now += params().promise_duration;
    assert_eq!(cluster.receive('c', 'a', 2, request_vote()), granted(1));
    // A voter that has never voted has made no promise.
    let mut cluster = Cluster::of("abc");
    assert_eq!(cluster.receive('c', 'a', 1, request_vote()), granted(1));
}

#[test]
fn restarted_voter_keeps_its_term_and_vote() {
    let mut cluster = Cluster::of("abc");
    assert_eq!(cluster.receive('b', 'a', 7, request_vote()), granted(1));
    cluster.start('a', 2, voters("abc")).unwrap();
    cluster.now += params().promise_duration;
    assert_eq!(cluster.receive('c', 'a', 7, request_vote()), denied(1));
    assert_eq!(cluster.receive('b', 'a', 7, request_vote()), granted(1));
    assert_eq!(cluster.term('a'), 7);
}

#[test]
fn leadership_transfer_is_immediate_and_without_overlap() {
    let mut cluster = Cluster::of("abc");
    for local in "abc".chars() {
        cluster.handle(local, Input::Campaign);
    }
    cluster.run(ms(5_000));
    let (leader, token) = cluster.leader().unwrap();
    let to = names("abc").into_iter().find(|name| *name != leader).unwrap();
    let local = leader.local().chars().next().unwrap();
    cluster.outputs.clear();
    cluster.handle(local, Input::Transfer { to: to.clone() });
    assert_eq!(cluster.leader(), None, "the leader steps down before it sends TimeoutNow");
    cluster.run(Duration::ZERO);
    let (next, greater) = cluster.leader().unwrap();
    assert_eq!(next, to);
    assert!(greater > token);
    let lost = Output::SteppedDown { token, reason: StepDownReason::Transferred };
    assert_eq!(cluster.events(local).first(), Some(&lost));
}

#[test]
fn voter_accepts_release_only_for_its_current_lease() {
    let release =
        |leader, term| ElectionMessage::RequestVote { release: Some(LeaseRelease { leader: name(leader), term }) };
    for (leader, term, is_released) in [('b', 1, true), ('c', 1, false), ('b', 0, false), ('b', 2, false)] {
        let mut cluster = Cluster::of("abc");
        cluster.receive('b', 'a', 1, ElectionMessage::Heartbeat { number: 1 });
        let response = cluster.receive('c', 'a', 2, release(leader, term));
        assert_eq!(response, if is_released { granted(1) } else { vec![] }, "{leader} {term}");
    }
    let mut cluster = Cluster::of("abc");
    cluster.receive('b', 'a', 1, ElectionMessage::Heartbeat { number: 1 });
    cluster.start('a', 2, voters("abc")).unwrap();
    assert_eq!(cluster.receive('c', 'a', 2, release('b', 1)), [], "a promise from before a restart cannot be released");
}

#[test]
fn transfer_to_an_unsuitable_voter_fails() {
    let mut cluster = elected("abc");
    cluster.handle('a', Input::Transfer { to: name('x') });
    cluster.handle('a', Input::Transfer { to: name('a') });
    assert!(cluster.leader().is_some(), "transfers to a non-voter and to the leader are ignored");
    cluster.handle('a', Input::Transfer { to: name('b') });
    cluster.run(ms(8_000));
    assert_eq!(cluster.leader().unwrap().0, name('a'), "b is no candidate, so a is elected again");
    assert!(cluster.term('a') >= 2);
}

#[test]
fn resignation_releases_lease_promises() {
    let mut cluster = Cluster::of("abc");
    for local in "abc".chars() {
        cluster.handle(local, Input::Campaign);
    }
    cluster.run(ms(5_000));
    let (leader, token) = cluster.leader().unwrap();
    let local = leader.local().chars().next().unwrap();
    cluster.outputs.clear();
    cluster.handle(local, Input::Resign);
    let stepped_down = Output::Observed { token, leader: None };
    assert_eq!(
        cluster.events(local),
        [Output::SteppedDown { token, reason: StepDownReason::Resigned }, stepped_down.clone()]
    );
    cluster.run(ms(700));
    let (next, _) = cluster.leader().expect("a leader is elected before the promises would have expired");
    assert_ne!(next, leader);
    assert!(
        cluster.outputs.iter().any(|(_, output)| *output == stepped_down),
        "the other voters observe the step down"
    );
    cluster.run(ms(60_000));
    assert_eq!(cluster.leader().unwrap().0, next, "the resigned leader is no candidate");
}

/// Membership may be wrong, so its report only makes a voter send a PreVote earlier.
#[test]
fn dead_leader_report_only_causes_earlier_prevote() {
    let mut cluster = elected("abc");
    cluster.handle('b', Input::Campaign);
    cluster.run(ms(1));
    // The last heartbeat of the leader arrived a while ago.
    cluster.run_with(ms(600), |from, _| *from != name('a'));
    let usual = cluster.node('b').poll_timeout().unwrap();
    cluster.handle('b', Input::MemberRemoved { name: name('c') });
    assert_eq!(cluster.node('b').poll_timeout(), Some(usual), "c is not the leader");
    cluster.handle('b', Input::MemberRemoved { name: name('a') });
    let earlier = cluster.node('b').poll_timeout().unwrap();
    let promised = cluster.node('b').promise.as_ref().unwrap().until;
    assert!(
        promised <= earlier && earlier <= usual && earlier <= promised + LEASE / 4,
        "{promised:?} {earlier:?} {usual:?}"
    );
    cluster.now = earlier;
    cluster.timeout('b');
    assert_eq!(cluster.term('b'), 1, "a PreVote does not change the term");
    // A voter that receives the leader's heartbeats denies the PreVote.
    cluster.receive('a', 'c', 1, ElectionMessage::Heartbeat { number: 1_000 });
    let round = cluster.node('b').round;
    let responses = cluster.receive('b', 'c', 1, ElectionMessage::PreVote { round });
    assert_eq!(responses, [ElectionMessage::PreVoteResponse { generation: 1, round, is_granted: false }]);
}

#[test]
fn candidate_with_priority_delay_can_be_elected() {
    let mut cluster = Cluster::new();
    let late = Params { priority_delay: LEASE, ..params() };
    for (local, params) in [('a', late.clone()), ('b', params()), ('c', params())] {
        cluster.start_with(local, 1, voters("abc"), params).unwrap();
        cluster.handle(local, Input::Campaign);
    }
    cluster.run(ms(5_000));
    assert_ne!(cluster.leader().unwrap().0, name('a'), "voters without a delay are elected first");
    cluster.nodes.retain(|(id, _)| *id.name() != name('b'));
    cluster.run(ms(10_000));
    let previous = cluster.leader().unwrap().0;
    cluster.start_with('b', 2, voters("abc"), params()).unwrap();
    cluster.nodes.retain(|(id, _)| *id.name() != name('c'));
    cluster.run(ms(10_000));
    // Of `a` and `b`, only `a` is a candidate after the restart, so it is elected in spite of its priority delay.
    assert!(cluster.leader().is_some_and(|(leader, _)| leader == name('a')), "{previous} led before");
}

#[test]
fn messages_from_non_voters_and_other_voter_sets_are_ignored() {
    let mut cluster = Cluster::of("abc");
    assert_eq!(cluster.receive('x', 'a', 5, request_vote()), []);
    assert_eq!(cluster.receive('x', 'a', 5, ElectionMessage::Heartbeat { number: 1 }), []);
    assert_eq!(cluster.node('a').counters().non_voters, 2);
    let own = cluster.node('a').context.voter_set;
    for other in [
        VoterSetId { digest: own.digest + 1, ..own },
        VoterSetId { version: 0, ..own },
        VoterSetId { version: 2, ..own },
        VoterSetId { epoch: 1, ..own },
    ] {
        assert_eq!(cluster.receive_with(NodeId::new(name('b'), 1), 'a', other, 5, request_vote()), [], "{other:?}");
    }
    assert_eq!(cluster.node('a').counters().voter_mismatches, 4);
    assert_eq!(cluster.term('a'), 0);
    assert_eq!(cluster.receive('a', 'a', 5, request_vote()), [], "frames with the voter's own name are ignored");
    assert_eq!(cluster.receive('b', 'a', 5, request_vote()), granted(1));
}

#[test]
fn implausible_term_is_rejected() {
    let mut cluster = Cluster::of("abc");
    let max = cluster.node('a').max_term(ms(1_000_000));
    assert_eq!(cluster.receive('b', 'a', max + 1, request_vote()), []);
    assert_eq!(cluster.receive('b', 'a', max + 1, ElectionMessage::Heartbeat { number: 1 }), []);
    assert_eq!((cluster.term('a'), cluster.node('a').counters().implausible_terms), (0, 2));
    assert_eq!(cluster.receive('b', 'a', max, request_vote()), granted(1));
    // In the last possible term, no voter becomes a candidate, and nothing overflows.
    cluster.node('a').vote.term = MAX_NUMBER;
    cluster.handle('a', Input::Campaign);
    cluster.run(ms(60_000));
    assert_eq!(cluster.leader(), None);
    cluster.receive('b', 'a', u64::MAX, ElectionMessage::Heartbeat { number: 1 });
    assert_eq!(cluster.term('a'), MAX_NUMBER);
}

/// An attacker that impersonates an absent voter raises the term of one of the others.
#[test]
fn voters_with_distant_terms_elect_a_leader() {
    for steps in [1, 2, 1000] {
        let mut cluster = Cluster::of("abc");
        cluster.nodes.retain(|(id, _)| *id.name() != name('c'));
        for step in (0..steps).flat_map(|_| (0..62).rev()) {
            let term = cluster.term('a').saturating_add(1 << step);
            cluster.receive(
                'c',
                'a',
                term,
                ElectionMessage::PreVoteResponse { generation: 1, round: 1, is_granted: true },
            );
        }
        assert!(cluster.term('a') > 1 << 50 && cluster.term('b') == 0);
        cluster.handle('a', Input::Campaign);
        cluster.handle('b', Input::Campaign);
        cluster.run(LEASE * 8);
        assert!(cluster.leader().is_some(), "terms {} and {}", cluster.term('a'), cluster.term('b'));
    }
}

/// For thirty years, an attacker raises the term as far as the voters accept.
#[test]
fn attacker_cannot_exhaust_the_terms() {
    for voters in [voters("abc"), diskless("abc")] {
        let mut cluster = Cluster::new();
        for local in "abc".chars() {
            cluster.start(local, 1, voters.clone()).unwrap();
        }
        cluster.run(ms(5_000));
        for _ in 0..30 {
            cluster.now += Duration::from_hours(365 * 24);
            for step in (0..62).rev() {
                let term = cluster.term('a').saturating_add(1 << step);
                cluster.receive(
                    'c',
                    'a',
                    term,
                    ElectionMessage::PreVoteResponse { generation: 1, round: 1, is_granted: true },
                );
            }
        }
        assert!(cluster.term('a') < MAX_NUMBER / 16, "{}", cluster.term('a'));
        cluster.handle('a', Input::Campaign);
        cluster.run(LEASE * 8);
        assert!(cluster.leader().is_some());
    }
}

#[test]
fn leader_steps_down_on_higher_term() {
    let mut cluster = elected("abc");
    let (_, token) = cluster.leader().unwrap();
    let number = 1;
    cluster.receive('b', 'a', token.term() + 1, ElectionMessage::HeartbeatResponse { generation: 1, number });
    let lost = Output::SteppedDown { token, reason: StepDownReason::HigherTerm };
    assert_eq!(cluster.events('a').first(), Some(&lost));
    assert_eq!(cluster.term('a'), token.term() + 1);
}

#[test]
fn voter_retires_after_newer_voter_set_elects_leader() {
    let later = || Voters::new(2, names("abcd"), None, None).unwrap();
    let mut cluster = Cluster::of("abc");
    let from = |local| NodeId::new(name(local), 1);
    cluster.receive_with(from('b'), 'a', later().voter_set(), 9, request_vote());
    assert_eq!(
        cluster.receive('c', 'a', 1, request_vote()),
        granted(1),
        "a candidate of the new set does not retire the voter"
    );
    cluster.receive_with(from('d'), 'a', later().voter_set(), 9, ElectionMessage::Heartbeat { number: 1 });
    let token = FencingToken::new(0, 2, 9);
    let leads = || ElectionMessage::LeaderInfo { token, leader: Some(name('d')) };
    assert_eq!(
        cluster.receive('c', 'a', 2, request_vote()),
        granted(1),
        "a report of a non-voter does not retire the voter"
    );
    cluster.receive_with(from('b'), 'a', later().voter_set(), 9, leads());
    assert_eq!(
        cluster.receive('c', 'a', 3, request_vote()),
        granted(1),
        "a report of one voter does not retire the voter"
    );
    assert_eq!(cluster.node('a').observed(), None);
    cluster.receive_with(from('c'), 'a', later().voter_set(), 9, leads());
    assert_eq!(cluster.node('a').observed(), Some(&(token, Some(name('d')))));
    assert_eq!(cluster.receive('c', 'a', 4, request_vote()), [], "reports of a majority retire the voter");
    assert_eq!(cluster.receive('c', 'a', 4, ElectionMessage::Heartbeat { number: 1 }), []);
    let restarted = cluster.start('a', 2, voters("abc"));
    assert_eq!(
        restarted,
        Err(ElectionError::StaleVoters { version: 1, stored: 2 }),
        "the voter stays retired after a restart"
    );
    cluster.start('a', 3, later()).unwrap();
}

/// An attacker impersonates an absent voter, and reports a leader of the highest version of the voters.
#[test]
fn false_leader_report_of_one_voter_is_ignored() {
    let mut cluster = elected("abc");
    let (leader, before) = cluster.leader().unwrap();
    let absent = NodeId::new(name('c'), 2);
    cluster.nodes.retain(|(id, _)| id.name() != absent.name());
    let voter_set = VoterSetId { epoch: 0, version: MAX_NUMBER, digest: 7 };
    let leads = |token| ElectionMessage::LeaderInfo { token, leader: Some(name('c')) };
    for local in ['a', 'b'] {
        for message in [
            ElectionMessage::Heartbeat { number: 1 },
            leads(FencingToken::new(0, MAX_NUMBER, 1)),
            leads(FencingToken::new(0, 1, 1 << 32)),
        ] {
            cluster.receive_with(absent.clone(), local, voter_set, MAX_NUMBER, message);
        }
        assert_eq!(cluster.node(local).observed(), Some(&(before, Some(leader.clone()))));
    }
    cluster.run(ms(10_000));
    assert_eq!(cluster.leader(), Some((leader, before)));
    assert!(cluster.disks.iter().all(|(_, vote)| vote.seen == 0));
}

#[test]
fn outdated_voter_observes_leader_and_retires() {
    let later = || Voters::new(2, names("abcd"), None, None).unwrap();
    let mut cluster = Cluster::new();
    for local in "abd".chars() {
        cluster.start(local, 1, later()).unwrap();
    }
    cluster.start('c', 1, voters("abc")).unwrap();
    cluster.handle('c', Input::Campaign);
    cluster.run(ms(5_000));
    assert_eq!(cluster.node('c').observed(), None, "there is no leader yet");
    cluster.handle('a', Input::Campaign);
    cluster.run(ms(5_000));
    let (_, token) = cluster.leader().unwrap();
    assert_eq!(cluster.node('c').observed(), Some(&(token, Some(name('a')))));
    assert!(cluster.node('c').is_retired);
}

/// Voters that conflict with version 1 are accepted only after version 2 has had a leader.
#[test]
fn new_voter_set_requires_leader_of_previous_set() {
    let mut cluster = elected("abc");
    let next = |version, locals: &str, previous: &str| {
        Voters::new(version, names(locals), Some(names(previous)), None).unwrap()
    };
    cluster.start('a', 2, next(2, "abd", "abc")).unwrap();
    let conflict = Err(ElectionError::ConflictingVoters { version: 3, stored: 1 });
    assert_eq!(cluster.start('a', 3, next(3, "ade", "abd")), conflict, "version 2 has had no leader");
    cluster.start('a', 4, next(2, "abd", "abc")).unwrap();
    cluster.start('b', 2, next(2, "abd", "abc")).unwrap();
    cluster.start('d', 1, next(2, "abd", "abc")).unwrap();
    cluster.nodes.retain(|(id, _)| *id.name() != name('c'));
    cluster.handle('d', Input::Campaign);
    cluster.run(ms(10_000));
    assert_eq!(cluster.leader().unwrap().1.version(), 2);
    cluster.start('a', 5, next(3, "ade", "abd")).unwrap();
}

#[test]
fn observer_ignores_outdated_leader_reports() {
    let mut cluster = Cluster::new();
    cluster.start('o', 1, voters("abc")).unwrap();
    let leads = |version, term, leader: Option<char>| ElectionMessage::LeaderInfo {
        token: FencingToken::new(0, version, term),
        leader: leader.map(name),
    };
    let mut receive = |from: &str, version, term, leader| {
        for from in from.chars() {
            cluster.receive(from, 'o', 0, leads(version, term, leader));
        }
        cluster.node('o').observed().map(|(token, leader)| (token.term(), leader.clone()))
    };
    let b_leads = || Some((5, Some(name('b'))));
    assert_eq!(receive("a", 1, 5, Some('b')), None, "one report is no majority");
    assert_eq!(receive("c", 1, 5, Some('b')), b_leads());
    assert_eq!(receive("bc", 1, 4, Some('c')), b_leads(), "an older term");
    assert_eq!(receive("xyz", 1, 6, Some('c')), b_leads(), "reports from non-voters");
    assert_eq!(receive("ab", 1, 6, Some('x')), b_leads(), "the leader is no voter");
    assert_eq!(receive("ab", 1, MAX_NUMBER, Some('c')), b_leads(), "an implausible term");
    assert_eq!(receive("a", 1, 5, None), b_leads());
    assert_eq!(receive("b", 1, 5, None), Some((5, None)), "the leader has stopped");
    assert_eq!(receive("ac", 1, 5, Some('b')), Some((5, None)), "a stopped leader does not return in its term");
    let a_leads = || Some((7, Some(name('a'))));
    assert_eq!(receive("bc", 1, 7, Some('a')), a_leads());
    assert_eq!(receive("bc", 0, 9, Some('a')), a_leads(), "an older version of the voters");
    assert_eq!(receive("xyz", 2, 1, Some('x')), a_leads());
    assert_eq!(receive("ab", 2, 1, Some('x')), Some((1, Some(name('x')))), "a leader of later voters");
    assert_eq!(cluster.events('o').len(), 4);
}

#[test]
fn single_voter_cannot_choose_leader_name_for_observers() {
    for (attacker, honest) in [('a', "bc"), ('b', "ac"), ('c', "ab")] {
        let mut cluster = Cluster::new();
        cluster.start('o', 1, voters("abc")).unwrap();
        let mut report = |from, leader| {
            let message = ElectionMessage::LeaderInfo { token: FencingToken::new(0, 1, 5), leader };
            cluster.receive(from, 'o', 0, message);
            cluster.node('o').observed().cloned()
        };
        report(attacker, Some(name(attacker)));
        let leader = honest.chars().next().map(name);
        let observed: Vec<_> = honest.chars().map(|from| report(from, leader.clone())).collect();
        assert_eq!(observed, [None, Some((FencingToken::new(0, 1, 5), leader))], "{attacker} names itself");
    }
}

/// Voters may disagree for a long time, for example after a step down that one of them has missed.
#[test]
fn observer_limits_leader_queries_while_voters_disagree() {
    let mut cluster = Cluster::new();
    cluster.start('o', 1, voters("abc")).unwrap();
    let leaders = [('a', None), ('b', Some(name('a'))), ('c', Some(name('b')))];
    let mut queries = 0;
    for _ in 0..10 {
        for (from, leader) in leaders.clone() {
            let message = ElectionMessage::LeaderInfo { token: FencingToken::new(0, 1, 5), leader };
            cluster.receive(from, 'o', 0, message);
            // Each query restarts the observer's timer.
            queries += usize::from(cluster.node('o').poll_timeout() == Some(cluster.now + HEARTBEAT * 2));
            cluster.now += MS;
        }
    }
    assert_eq!((cluster.node('o').observed(), queries), (None, 3));
}

fn diskless(locals: &str) -> Voters {
    Voters::new(1, names(locals), None, Some(1)).unwrap()
}

fn diskless_cluster(locals: &str) -> Cluster {
    let mut cluster = Cluster::new();
    for local in locals.chars() {
        cluster.start(local, 1, diskless(locals)).unwrap();
    }
    cluster
}

#[test]
fn diskless_voters_start_together_and_recover_from_majority() {
    let mut cluster = diskless_cluster("abc");
    cluster.run_with(ms(10_000), |from, to| *from != name('c') && *to != name('c'));
    assert!(cluster.node('a').recovery.is_some(), "a start from scratch needs all voters");
    cluster.run(ms(5_000));
    assert!(cluster.nodes.iter().all(|(_, election)| election.recovery.is_none()));
    assert_eq!(cluster.term('a'), 3, "the sum of their generations");
    cluster.handle('b', Input::Campaign);
    cluster.run(ms(10_000));
    let (_, token) = cluster.leader().unwrap();
    assert_eq!(token, FencingToken::new(1, 1, 4));
    assert!(cluster.disks.is_empty());
    // One voter restarts. It first reaches one of the two others, which is not enough, then both.
    cluster.start('a', 2, diskless("abc")).unwrap();
    let generations = vec![0; 3];
    cluster.run_with(ms(10_000), |from, to| ![from, to].contains(&&name('a')) || [from, to].contains(&&name('b')));
    assert!(cluster.node('a').recovery.is_some());
    assert_eq!(
        cluster.receive_as(NodeId::new(name('c'), 1), 'a', 9, request_vote()),
        [],
        "a recovering voter does not vote"
    );
    assert_eq!(
        cluster.receive_as(NodeId::new(name('c'), 1), 'a', 9, ElectionMessage::Heartbeat { number: 1 }),
        [],
        "a recovering voter does not respond to heartbeats"
    );
    cluster.receive_as(
        NodeId::new(name('c'), 1),
        'a',
        9,
        ElectionMessage::RecoveryResponse { generation: 1, has_started: true, generations },
    );
    assert!(cluster.node('a').recovery.is_some(), "a response to an earlier generation");
    cluster.run(ms(1_000));
    assert!(cluster.node('a').recovery.is_none());
    assert_eq!((cluster.term('a'), cluster.leader().unwrap().1), (4, token));
    assert_eq!(cluster.node('c').generations, [2, 1, 1]);
}

/// Generations are timestamps in microseconds.
#[test]
fn observer_accepts_leader_after_restart_of_all_diskless_voters() {
    let minute = 60_000_000;
    let mut cluster = Cluster::new();
    cluster.start('o', 1, diskless("abc")).unwrap();
    let mut before = None;
    for (leader, generation) in [('a', 30_000_000 * minute), ('b', 30_000_030 * minute), ('c', 31_000_000 * minute)] {
        cluster.in_flight.clear();
        for local in "abc".chars() {
            cluster.start(local, generation, diskless("abc")).unwrap();
        }
        cluster.handle(leader, Input::Campaign);
        cluster.run(ms(20_000));
        let (elected, token) = cluster.leader().unwrap();
        assert_eq!(elected, name(leader));
        assert!(Some(token) > before, "{token} after {before:?}");
        assert_eq!(cluster.node('o').observed(), Some(&(token, Some(elected))));
        before = Some(token);
    }
}

/// An attacker impersonates an absent voter, and its response arrives first.
#[test]
fn single_recovery_response_cannot_prevent_election() {
    let ones = vec![1; 3];
    for (term, generations) in [
        (MAX_NUMBER, ones.clone()),
        (MAX_NUMBER / 2 + 1, ones.clone()),
        (1 << 56, ones.clone()),
        (MAX_NUMBER / 2, ones),
        (3, vec![MAX_NUMBER, MAX_NUMBER, 1]),
    ] {
        let mut cluster = diskless_cluster("abc");
        cluster.run(ms(5_000));
        cluster.start('a', 2, diskless("abc")).unwrap();
        let message =
            ElectionMessage::RecoveryResponse { generation: 2, has_started: true, generations: generations.clone() };
        cluster.receive('c', 'a', term, message);
        cluster.handle('a', Input::Campaign);
        cluster.run(ms(20_000));
        assert_eq!(cluster.leader().map(|(leader, _)| leader), Some(name('a')), "{term} {generations:?}");
    }
}

/// An attacker impersonates an absent voter, and reports later generations of all other voters.
#[test]
fn false_generations_do_not_prevent_election() {
    for locals in ["abc", "abcde"] {
        let mut cluster = diskless_cluster(locals);
        cluster.run(ms(5_000));
        let attacker = locals.chars().last().map(name).unwrap();
        cluster.nodes.retain(|(id, _)| *id.name() != attacker);
        cluster.attacker = Some(NodeId::new(attacker, 1));
        cluster.handle('a', Input::Campaign);
        cluster.run(LEASE * 8);
        assert_eq!(cluster.leader().map(|(leader, _)| leader), Some(name('a')), "{locals}");
    }
    // Three of the five voters remain to respond to one that restarts.
    let mut cluster = diskless_cluster("abcde");
    cluster.run(ms(5_000));
    cluster.nodes.retain(|(id, _)| *id.name() != name('e'));
    cluster.attacker = Some(NodeId::new(name('e'), 1));
    cluster.start('a', 2, diskless("abcde")).unwrap();
    cluster.run(ms(5_000));
    assert!(cluster.node('a').recovery.is_none());
    cluster.handle('a', Input::Campaign);
    cluster.run(LEASE * 8);
    assert_eq!(cluster.leader().map(|(leader, _)| leader), Some(name('a')));
}

#[test]
fn recovered_voter_does_not_vote_again_in_its_old_term() {
    let mut cluster = diskless_cluster("abc");
    cluster.run(ms(5_000));
    let term = cluster.term('a');
    cluster.start('a', 2, diskless("abc")).unwrap();
    cluster.run(ms(5_000));
    let generations = vec![2, 1, 1];
    let response = |is_granted| {
        vec![ElectionMessage::VoteResponse { generation: 1, is_granted, generations: generations.clone() }]
    };
    assert_eq!(cluster.receive('b', 'a', term, request_vote()), response(false), "it may have voted");
    assert_eq!(cluster.receive('b', 'a', term + 1, request_vote()), response(true));
}

#[test]
fn vote_of_an_ended_generation_does_not_count() {
    let mut cluster = diskless_cluster("abcde");
    cluster.run(ms(5_000));
    cluster.handle('e', Input::Campaign);
    cluster.now += ms(2_000);
    cluster.timeout('e');
    cluster.timeout('e');
    let round = cluster.node('e').round;
    for other in ['a', 'b'] {
        let term = cluster.term('e');
        cluster.receive(other, 'e', term, ElectionMessage::PreVoteResponse { generation: 1, round, is_granted: true });
    }
    let term = cluster.term('e');
    let voted = |generations: [u64; 5]| ElectionMessage::VoteResponse {
        generation: 1,
        is_granted: true,
        generations: generations.into(),
    };
    cluster.receive('a', 'e', term, voted([1; 5]));
    assert!(!cluster.node('e').is_elected(), "two of five");
    cluster.receive('b', 'e', term, voted([2, 1, 1, 1, 1]));
    assert!(!cluster.node('e').is_elected(), "b reports that a has restarted since its vote");
    cluster.receive('c', 'e', term, voted([1; 5]));
    assert!(cluster.node('e').is_elected(), "e, b and c");
    cluster.receive(
        'c',
        'e',
        term,
        ElectionMessage::VoteResponse { generation: 1, is_granted: true, generations: vec![1] },
    );
    assert_eq!(cluster.node('e').counters().malformed, 0, "a leader needs no votes");
}

#[test]
fn voter_does_not_panic_on_random_messages() {
    let mut rng = fastrand::Rng::with_seed(5);
    for voters in [voters("abc"), diskless("abc")] {
        let mut cluster = Cluster::new();
        for local in "abco".chars() {
            cluster.start(local, 1, voters.clone()).unwrap();
            cluster.handle(local, Input::Campaign);
        }
        for _ in 0..5_000 {
            let number = |rng: &mut fastrand::Rng| match rng.u8(..4) {
                0 => rng.u64(..4),
                1 => rng.u64(..),
                2 => MAX_NUMBER - rng.u64(..2),
                _ => rng.u64(..200),
            };
            let generations = (0..rng.usize(..5)).map(|_| number(&mut rng)).collect();
            let (generation, count, is_granted) = (rng.u64(..3), number(&mut rng), rng.bool());
            let leader = name(rng.choice(*b"abcox").map(char::from).unwrap());
            let message = match rng.u8(..14) {
                0 => ElectionMessage::PreVote { round: count },
                1 => ElectionMessage::PreVoteResponse { generation, round: count, is_granted },
                2 => request_vote(),
                3 => ElectionMessage::RequestVote { release: Some(LeaseRelease { leader, term: count }) },
                4 => ElectionMessage::VoteResponse { generation, is_granted, generations },
                5 => ElectionMessage::Heartbeat { number: count },
                6 => ElectionMessage::HeartbeatResponse { generation, number: count },
                7 => ElectionMessage::TimeoutNow,
                8 => ElectionMessage::StepDown,
                9 => ElectionMessage::LeaderQuery,
                10 => ElectionMessage::LeaderInfo {
                    token: FencingToken::new(rng.u64(..3), rng.u64(..3), count),
                    leader: Some(leader),
                },
                11 => ElectionMessage::Recovery,
                12 => ElectionMessage::RecoveryResponse { generation, has_started: is_granted, generations },
                _ => ElectionMessage::AlsoRecovering { generation },
            };
            let (from, to) =
                (rng.choice(*b"abcox").map(char::from).unwrap(), rng.choice(*b"abco").map(char::from).unwrap());
            let mut voter_set = voters.voter_set();
            voter_set.version += u64::from(rng.u8(..20) == 0);
            let (from, term) = (NodeId::new(name(from), rng.u64(..3)), number(&mut rng));
            cluster.receive_with(from, to, voter_set, term, message);
            cluster.now += ms(rng.u64(..30));
            for local in "abco".chars() {
                if cluster.node(local).poll_timeout().is_some_and(|due| due <= cluster.now) {
                    cluster.timeout(local);
                }
            }
        }
    }
}

#[test]
fn fence_rejects_stale_tokens() {
    let token = |version, term| FencingToken::new(0, version, term);
    let mut fence = Fence::default();
    assert_eq!((fence.check(token(1, 5)), fence.check(token(1, 5))), (Ok(()), Ok(())));
    let stale = StaleToken { token: token(1, 4), newest: token(1, 5) };
    assert_eq!(fence.check(token(1, 4)), Err(stale));
    assert_eq!(fence.newest(), Some(token(1, 5)));
    assert_eq!(fence.check(token(2, 1)), Ok(()), "a later version");
    assert!(fence.check(token(1, 9)).is_err());
    assert!(Fence::starting_at(token(2, 2)).check(token(2, 1)).is_err());
}
