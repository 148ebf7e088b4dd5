//! A cache of results on some of the nodes. Each number has its server, so the cluster computes it only once.

use std::collections::HashMap;
use std::sync::Mutex;

use distribute::rpc::ServiceHandle;
use distribute::{Group, Node};

use crate::common::{Result, say};

const CACHES: Group<()> = Group::new("caches");

#[distribute::service]
trait Cache {
    /// Also returns whether the server had the result already.
    async fn count_primes(&self, below: u32) -> (usize, bool);
}

#[derive(Default)]
struct Counts(Mutex<HashMap<u32, usize>>);

impl Cache for Counts {
    async fn count_primes(&self, below: u32) -> (usize, bool) {
        if let Some(count) = self.0.lock().unwrap().get(&below) {
            return (*count, true);
        }
        let count = tokio::task::spawn_blocking(move || crate::primes_below(below)).await.expect("no panic");
        self.0.lock().unwrap().insert(below, count);
        (count, false)
    }
}

pub(crate) async fn serve(node: &Node) -> Result<ServiceHandle> {
    let mut changes = node.groups().subscribe(CACHES);
    let groups = node.groups();
    tokio::spawn(async move {
        while changes.next().await.is_some() {
            say!("caches: {}", groups.count(CACHES));
        }
    });
    Ok(node.serve(CacheServer::new(Counts::default())).await?)
}

/// Runs `join`, `leave`, or the lookup of a number.
pub(crate) async fn run_command(node: &Node, service: &ServiceHandle, command: &str) -> Result<()> {
    match command {
        "join" => service.join(CACHES)?,
        "leave" => service.leave(CACHES)?,
        number => {
            let below = number.parse().map_err(|_| "expected `join`, `leave` or a number")?;
            let (count, was_cached) = CacheClient::new(node, CACHES).count_primes(below).key(below).await?;
            say!("{}: {count} primes below {below}", if was_cached { "cached" } else { "computed" });
        }
    }
    Ok(())
}
