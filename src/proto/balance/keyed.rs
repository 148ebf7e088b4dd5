//! Selection by the key of a call. All callers rank the members in the same order, regardless of their loads and zones.

use std::cmp::Reverse;
use std::hash::Hash;
use std::time::Instant;

use super::ejection::Ejection;
use super::{Balancer, MethodKey, Outcome, Rank, Standing, Ticket};
use crate::id::NodeId;
use crate::proto::rendezvous::Key;

/// Number of different keys whose failures show that their member is the cause.
const FAILING_KEYS: usize = 3;

/// The part of a [`Ticket`] for a call with a key.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyedCall {
    digest: u32,
    is_probe: bool,
}

/// Failures of the keys of one method on one member.
#[derive(Debug, Default)]
pub(super) struct FailingKeys {
    responded: Option<Instant>,
    /// Digests of the last keys whose calls have started and failed since that response.
    digests: Vec<u32>,
    ejection: Ejection,
}

impl FailingKeys {
    #[inline]
    pub(super) fn end(&mut self, ticket: Ticket, outcome: Outcome, now: Instant) {
        match (outcome, ticket.keyed) {
            (Outcome::Succeeded | Outcome::Erred, _) => {
                self.responded = Some(now);
                if !self.digests.is_empty() || ticket.keyed.is_some() {
                    self.digests.clear();
                    self.ejection.on_success(ticket.start);
                }
            }
            (Outcome::Failed | Outcome::Panicked, Some(call)) if self.responded <= Some(ticket.start) => {
                self.digests.retain(|digest| *digest != call.digest);
                self.digests.insert(0, call.digest);
                self.digests.truncate(FAILING_KEYS);
                if self.digests.len() == FAILING_KEYS {
                    self.ejection.on_failure(ticket.start, call.is_probe, now);
                }
            }
            _ => {}
        }
    }

    /// A key that has failed leaves the probe to the others at first, so that a busy bad key cannot keep them away.
    fn is_ejected_for(&self, key: Key, now: Instant) -> bool {
        if self.digests.contains(&digest(key)) {
            self.ejection.awaits_probe(now)
        } else {
            self.ejection.rank(now) != Rank::Good
        }
    }
}

fn digest(key: Key) -> u32 {
    key.weight() as u32
}

/// Place of a member in the order of a key. Only the name decides among nodes, so a restarted one gets its keys back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    of_node: u64,
    generation: Reverse<u64>,
    of_mailbox: u64,
}

impl Place {
    pub(crate) fn new(key: Key, node: &NodeId, mailbox: Option<u64>) -> Self {
        let key = key.with_node(node);
        let of_mailbox = mailbox.map_or(0, |serial| key.with(&serial.to_be_bytes()).weight());
        Self { of_node: key.weight(), generation: Reverse(node.generation()), of_mailbox }
    }
}

impl<K: Clone + Eq + Hash> Balancer<K> {
    /// Adds the key to a call that has just [started](Self::start).
    pub(crate) fn add_key(&mut self, member: &K, ticket: &mut Ticket, key: Key) {
        let Some(member) = self.members.get_mut(member) else { return };
        let is_probe = member.method(ticket.method, ticket.start).keys.ejection.start_probe(ticket.start);
        ticket.keyed = Some(KeyedCall { digest: digest(key), is_probe });
    }

    /// Selects the first member that responds. A relay or a single failure concerns only this caller, so it moves no key. A
    /// method loses its keys only if several fail, because one slow key would otherwise move all others.
    pub(crate) fn select_first<'a>(
        &self,
        members: impl Iterator<Item = (Place, &'a K)>,
        standing: impl Fn(&K) -> Standing,
        method: MethodKey,
        key: Key,
        now: Instant,
    ) -> Option<&'a K> {
        let mut best: Option<((bool, Place), &K)> = None;
        for (place, member) in members {
            let is_better = |is_bad| best.is_none_or(|(best, _)| (is_bad, place) < best);
            // Reading a standing takes several locks.
            if !is_better(false) {
                continue;
            }
            let is_ejected = self.members.get(member).is_some_and(|member| {
                let of_method = member.methods.iter().find(|it| it.key == method);
                member.ejection.rank(now) == Rank::Bad || of_method.is_some_and(|it| it.keys.is_ejected_for(key, now))
            });
            let is_bad = is_ejected || standing(member).is_doubtful;
            if is_better(is_bad) {
                best = Some(((is_bad, place), member));
            }
        }
        best.map(|(_, member)| member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(count: usize, generation: u64) -> Vec<NodeId> {
        let id = |host| serde_json::json!({ "name": format!("n@10.0.0.{host}:4370"), "generation": generation });
        (1..=count).map(|host| serde_json::from_value(id(host)).unwrap()).collect()
    }

    fn owner(key: &str, nodes: &[NodeId]) -> usize {
        let key = Key::new(key);
        (0..nodes.len()).min_by_key(|at| Place::new(key, &nodes[*at], None)).unwrap()
    }

    /// Ends calls on the first of two members, and returns whether that one keeps its keys.
    fn keeps_keys(calls: &[(&str, Outcome)]) -> bool {
        let nodes = nodes(2, 1);
        let first = &nodes[owner("other", &nodes)];
        let method = MethodKey::of("method");
        let mut balancer = Balancer::default();
        let mut now = Instant::now();
        for (key, outcome) in calls {
            let mut ticket = balancer.start(first, method, super::super::Kind::Unary, now);
            balancer.add_key(first, &mut ticket, Key::new(key));
            now += std::time::Duration::from_secs(if *outcome == Outcome::TimedOut { 5 } else { 0 });
            balancer.end(first, ticket, *outcome, now);
        }
        let places = nodes.iter().map(|node| (Place::new(Key::new("other"), node, None), node));
        balancer.select_first(places, |_| Standing::default(), method, Key::new("other"), now) == Some(first)
    }

    #[test]
    fn keys_move_after_failures_of_three_keys_without_a_response() {
        for failure in [Outcome::TimedOut, Outcome::Panicked, Outcome::Failed] {
            let [a, b, c] = ["a", "b", "c"].map(|key| (key, failure));
            assert!(keeps_keys(&[a, b, a, b, a]));
            assert!(!keeps_keys(&[a, b, c]));
            assert!(keeps_keys(&[a, b, ("d", Outcome::Succeeded), c]));
            assert!(keeps_keys(&[a, b, c, ("d", Outcome::Erred)]));
        }
        assert!(keeps_keys(&["a", "b", "c"].map(|key| (key, Outcome::Erred))));
    }

    #[test]
    fn choice_is_the_same_in_each_release_and_generation() {
        for nodes in [nodes(100, 1), nodes(100, 2)] {
            let choices = ["", "7", "user/42", "Zürich"].map(|key| {
                let at = owner(key, &nodes);
                let mailbox = (0..4).min_by_key(|serial| Place::new(Key::new(key), &nodes[at], Some(*serial)));
                (at + 1, mailbox.unwrap())
            });
            assert_eq!(choices, [(82, 2), (83, 3), (99, 1), (51, 2)]);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn members_have_equal_shares_and_only_the_keys_of_a_leaving_one_move() {
        const KEYS: usize = 100_000;
        for count in [3, 10, 100] {
            let nodes = nodes(count, 1);
            let mut shares = vec![0; count];
            for key in (0..KEYS).map(|number| format!("user/{number}")) {
                let at = owner(&key, &nodes);
                shares[at] += 1;
                assert!(at == count - 1 || owner(&key, &nodes[..count - 1]) == at);
            }
            assert!(shares.iter().all(|share| share * count <= KEYS * 13 / 10), "{shares:?}");
        }
    }
}
