//! Ordered maps and sets that compile to less code than `BTreeMap` and `BTreeSet`.
//!
//! The library has over a hundred types of maps, and each user compiles all of them. The methods have the meaning of
//! those in `std`. Public types keep the collections of `std`.

mod entry;
mod iter;
mod map;
mod runs;
mod set;
#[cfg(test)]
mod tests;

pub(crate) use self::entry::Entry;
pub(crate) use self::map::SortedMap;
pub(crate) use self::set::SortedSet;
