//! Runs a client and three nodes with workers on this host, kills one of the three, and checks all results.

use std::collections::HashSet;

use crate::common::{LocalCluster, Process, Result, say};

pub(crate) async fn run() -> Result<()> {
    let mut cluster = LocalCluster::new()?;
    let workers = ["--workers", "2"];
    let mut one = cluster.start("one", &workers).await?;
    let mut two = cluster.start("two", &workers).await?;
    let mut three = cluster.start("three", &workers).await?;
    let mut client = cluster.start("client", &["--jobs", "60"]).await?;
    three.expect("starts job").await?;
    three.kill().await?;
    say!("   three is killed");

    let result = |below| format!("job {below}: {} primes", crate::primes_below(below));
    let mut missing: HashSet<_> = (1..=60).map(|job| result(1_000 * job)).collect();
    let mut repeated = 0;
    while !missing.is_empty() {
        let line = client.expect("job ").await?;
        if line.contains("failed") {
            repeated += 1;
        } else if !missing.remove(&line) {
            return Err(format!("wrong result: {line}").into());
        }
    }
    show_caches(&mut one, &mut two).await?;
    for process in [client, one, two] {
        process.stop().await?;
    }
    say!("60 jobs are done; {repeated} calls were repeated.");
    if repeated == 0 { Err("a worker was killed, but no job was repeated".into()) } else { Ok(()) }
}

/// Both nodes ask the same cache for a number.
async fn show_caches(one: &mut Process, two: &mut Process) -> Result<()> {
    one.type_line("join").await?;
    two.type_line("join").await?;
    one.expect("caches: 2").await?;
    two.expect("caches: 2").await?;
    for number in ["100", "200", "300"] {
        one.type_line(number).await?;
        one.expect("computed: ").await?;
        two.type_line(number).await?;
        two.expect("cached: ").await?;
    }
    two.type_line("leave").await?;
    one.expect("caches: 1").await?;
    Ok(())
}
