//! Selection by the key of a call. All callers rank the members in the same order, regardless of their loads and zones.

use std::cmp::Reverse;
use std::hash::Hash;
use std::time::Instant;

use super::{Balancer, Rank, Standing};
use crate::id::NodeId;
use crate::proto::rendezvous::Key;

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
    /// Selects the first member that responds. A relay or a single failure concerns only this caller, so it moves no key. Nor
    /// does the ejection of a method, because one slow key would move all other keys of its member.
    pub(crate) fn select_first<'a>(
        &self,
        members: impl Iterator<Item = (Place, &'a K)>,
        standing: impl Fn(&K) -> Standing,
        now: Instant,
    ) -> Option<&'a K> {
        let mut best: Option<((bool, Place), &K)> = None;
        for (place, member) in members {
            let is_better = |is_bad| best.is_none_or(|(best, _)| (is_bad, place) < best);
            // Reading a standing takes several locks.
            if !is_better(false) {
                continue;
            }
            let is_ejected = self.members.get(member).is_some_and(|member| member.ejection.rank(now) == Rank::Bad);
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
    #[cfg_attr(not(feature = "_slow-tests"), ignore = "slow")]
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
