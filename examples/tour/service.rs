//! A service on all replicas. Its callers name only a group, and the library selects the replica.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use distribute::{Group, Node};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::cluster::{Cluster, REPLICAS};
use crate::output::{grouped, list};
use crate::{Result, TIMEOUT, crash, within};

const CALLERS: usize = 8;

/// Minimum duration of the load before the crash, after it, and after the restart.
const PHASE: Duration = Duration::from_millis(500);

pub(super) const CALCULATORS: Group<()> = Group::new("tour.calculators");

#[distribute::service]
pub(super) trait Calculator {
    /// Returns the next number and the name of the replica. The attribute lets another replica repeat an interrupted call.
    #[idempotent]
    async fn increment(&self, number: u64) -> (u64, String);
}

struct Server {
    name: String,
}

impl Calculator for Server {
    async fn increment(&self, number: u64) -> (u64, String) {
        (number.wrapping_add(1), self.name.clone())
    }
}

pub(super) async fn serve(node: &Node) -> Result<()> {
    let server = Server { name: node.name().local().to_owned() };
    node.serve(CalculatorServer::new(server)).in_group(CALCULATORS).await?;
    Ok(())
}

/// Makes one call, and checks its response. Returns the name of the replica.
pub(super) async fn call(client: &CalculatorClient, number: u64) -> Result<String> {
    let (next, replica) = client.increment(number).timeout(TIMEOUT).await?;
    if next != number + 1 {
        return Err(format!("{replica} returned {next} for {number}").into());
    }
    Ok(replica)
}

/// Kills and restarts a replica under load. Fails if any call fails.
pub(super) async fn survive_crash(cluster: &mut Cluster) -> Result<()> {
    let (tally, observer) = watch::channel(Tally::default());
    let mut callers = Vec::new();
    for _ in 0..CALLERS {
        let client = CalculatorClient::new(&cluster.node, CALCULATORS);
        callers.push(tokio::spawn(call_repeatedly(client, tally.clone())));
    }
    say!("{CALLERS} tasks call an idempotent method without a pause. The replicas share the calls.");
    let outcome = run_phases(cluster, &tally).await;

    // The error of a call comes first, because it also explains a phase without responses.
    drop(observer);
    for caller in callers {
        caller.await??;
    }
    outcome?;
    let Tally { calls, slowest, .. } = *tally.borrow();
    say!("None of the {} calls has failed. The slowest took {} ms.", grouped(calls), slowest.as_millis());
    Ok(())
}

async fn run_phases(cluster: &mut Cluster, tally: &watch::Sender<Tally>) -> Result<()> {
    show_responses(tally, REPLICAS).await?;
    let crash = crash::kill(cluster).await?;
    show_responses(tally, REPLICAS - 1).await?;
    crash.restart(cluster).await?;
    show_responses(tally, REPLICAS).await
}

/// Results of all callers.
#[derive(Default)]
struct Tally {
    calls: u64,
    slowest: Duration,
    /// Responses of each replica in the current phase.
    responses: BTreeMap<String, u64>,
}

/// Calls the service until the tally has no observer.
async fn call_repeatedly(client: CalculatorClient, tally: watch::Sender<Tally>) -> Result<()> {
    let mut number = 0;
    while !tally.is_closed() {
        let began = Instant::now();
        let replica = call(&client, number).await?;
        tally.send_modify(|tally| {
            tally.calls += 1;
            tally.slowest = tally.slowest.max(began.elapsed());
            *tally.responses.entry(replica).or_default() += 1;
        });
        number += 1;
    }
    Ok(())
}

/// Starts a phase, and prints its responses once they have come from the given number of replicas.
async fn show_responses(tally: &watch::Sender<Tally>, replicas: usize) -> Result<()> {
    tally.send_modify(|tally| tally.responses.clear());
    let mut observer = tally.subscribe();
    within("a response of each replica", observer.wait_for(|tally| tally.responses.len() == replicas)).await??;
    sleep(PHASE).await;
    let responses = list(&tally.borrow().responses);
    say!("    responses: {responses}");
    Ok(())
}
