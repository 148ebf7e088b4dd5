//! `ReplicatedStore` on whole nodes. The network is in memory, and the files are real.

extern crate strict_tokio as tokio;

mod backups;
mod damage;
mod disks;
mod faults;
mod files;
mod full_disk;
mod handles;
mod history;
mod hosts;
mod load;
mod mounts;
mod operations;
mod random;
mod released;
mod signals;
mod site;
mod slow_disks;
mod slow_paths;
mod snapshots;
mod tasks;
