//! Runs three nodes on this host, types commands and checks the output.

use crate::common::{LocalCluster, Result, say};

pub(crate) async fn run() -> Result<()> {
    let mut cluster = LocalCluster::new()?;
    let mut a = cluster.start("a", &[]).await?;
    a.expect("* the counter is here").await?;
    let mut b = cluster.start("b", &[]).await?;
    let mut c = cluster.start("c", &[]).await?;
    for other in [&mut b, &mut c] {
        other.expect(&format!("* the counter is on {}", a.node)).await?;
    }
    for (node, line, sum) in [(&mut a, "add 3", "sum 3"), (&mut b, "add 4", "sum 7"), (&mut c, "add 5", "sum 12")] {
        node.type_line(line).await?;
        node.expect(sum).await?;
    }

    say!("\nThe counter fails, and restarts with the same mailbox");
    b.type_line("fail").await?;
    b.expect("sum 0").await?;
    c.type_line("add 6").await?;
    c.expect("sum 6").await?;

    say!("\nIts process is killed");
    a.kill().await?;
    for other in [&mut b, &mut c] {
        other.expect("* the counter is down: NodeDead").await?;
    }
    let is_here = |line: &str| line.strip_prefix("* the counter is ").map(|rest| rest == "here");
    let is_on_b = b.until("where the counter is", is_here).await?;
    let is_on_c = c.until("where the counter is", is_here).await?;
    if is_on_b == is_on_c {
        return Err("expected exactly one counter".into());
    }
    for (node, line, sum) in [(&mut b, "add 7", "sum 7"), (&mut c, "add 8", "sum 15")] {
        node.type_line(line).await?;
        node.expect(sum).await?;
    }
    c.stop().await?;
    b.stop().await
}
