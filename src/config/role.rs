//! The role of a node.

/// The kind of peers that a node has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(not(feature = "guests"), allow(dead_code))]
pub(crate) enum Role {
    /// Has the credentials of the cluster. Includes clients and hidden nodes.
    #[default]
    Member,
    Gate,
    Guest,
}

impl Role {
    /// Returns whether the sessions of the node carry only calls.
    #[inline]
    pub(crate) fn is_restricted(self) -> bool {
        cfg!(feature = "guests") && self != Self::Member
    }
}
