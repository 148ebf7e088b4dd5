//! Rendezvous hashing (Thaler and Ravishankar 1998): all nodes select the same few nodes for a key, and a change of one
//! node changes only its own keys.

use crate::id::NodeId;

/// Number of nodes up to which each one works with all others. In a larger cluster, hashes select a few of them.
pub(crate) const MAX_SMALL_CLUSTER: usize = 32;

/// Returns the `count` nodes with the lowest weights for this key, in ascending order.
pub(crate) fn first<'a>(nodes: impl IntoIterator<Item = &'a NodeId>, key: &str, count: usize) -> Vec<&'a NodeId> {
    let mut best: Vec<(u64, &NodeId)> = Vec::with_capacity(count + 1);
    for node in nodes {
        let weighed = (weight(node, key), node);
        if best.len() == count && best.last().is_none_or(|last| *last <= weighed) {
            continue;
        }
        let place = best.partition_point(|other| *other < weighed);
        best.insert(place, weighed);
        best.truncate(count);
    }
    best.into_iter().map(|(_, node)| node).collect()
}

/// Returns whether [`first`] would select `node` if it were one of the `nodes`.
///
/// The search ends after `count` lower weights, so the average cost over all keys is logarithmic in the number of
/// nodes.
pub(crate) fn is_among_first<'a>(
    node: &NodeId,
    nodes: impl IntoIterator<Item = &'a NodeId>,
    key: &str,
    count: usize,
) -> bool {
    let weighed = (weight(node, key), node);
    nodes.into_iter().filter(|other| (weight(other, key), *other) < weighed).take(count).count() < count
}

pub(crate) fn weight(node: &NodeId, key: &str) -> u64 {
    Key::new(key).with_node(node).with(&node.born().to_be_bytes()).weight()
}

/// The state of FNV-1a (Fowler, Noll, Vo) after a key. All releases must compute the same weights.
#[expect(unnameable_types, reason = "a sealed trait uses it")]
#[derive(Clone, Copy, Debug)]
pub struct Key(u64);

impl Key {
    pub(crate) fn new(key: &str) -> Self {
        Self(0xcbf2_9ce4_8422_2325).with(key.as_bytes()).with(&[0xff])
    }

    /// Leaves the generation out.
    pub(crate) fn with_node(self, node: &NodeId) -> Self {
        self.with(node.name().as_str().as_bytes())
    }

    pub(crate) fn with(self, bytes: &[u8]) -> Self {
        Self(bytes.iter().fold(self.0, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)))
    }

    /// Applies the finalizer of SplitMix64, because the last bytes have too little influence on FNV-1a alone.
    pub(crate) fn weight(self) -> u64 {
        let Self(mut hash) = self;
        hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        hash ^ (hash >> 31)
    }
}
