//! State that handles read and subscribe to: members, names, groups, leaders, sessions, publications.

pub(crate) mod elections;
pub(crate) mod groups;
pub(crate) mod members;
pub(crate) mod names;
pub(crate) mod publications;
pub(crate) mod reunions;
pub(crate) mod sessions;
pub(crate) mod subscription;
