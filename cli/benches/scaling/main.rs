//! Runs features at a usual size and at ten times that, on three nodes over loopback. A factor near 10 means that the cost of one
//! operation stays the same. Arguments select the rows that contain them.
//!
//! ```text
//! cargo bench --package distribute-cli --bench scaling --features replicated [--profile dev] [-- TEXT..]
//! ```

mod cluster;
mod outsiders;
mod run;
mod stores;
mod tool;

#[tokio::main]
async fn main() {
    println!("| work | usual size | each operation | at ten times the size | factor |\n|---|--:|--:|--:|--:|");
    cluster::directory().await;
    cluster::subscriptions().await;
    cluster::traffic().await;
    cluster::groups_and_actors().await;
    stores::entities().await;
    stores::queues().await;
    stores::replicated().await;
    outsiders::guests().await;
    outsiders::bridge().await;
    tool::commands().await;
}
