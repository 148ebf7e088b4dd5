//! `ReplicatedStore` on whole nodes. The network is in memory, and the files are real.

mod faults;
mod files;
mod full_disk;
#[cfg(feature = "search")]
mod history;
mod hosts;
mod load;
mod operations;
#[cfg(feature = "search")]
mod random;
mod site;
mod snapshots;
mod tasks;
