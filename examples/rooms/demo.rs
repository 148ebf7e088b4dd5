//! The demo: this process posts, and its children are the hosts.

use std::time::Instant;

use distribute::{Config, Cookie, Node};

use crate::common::{LocalCluster, Process, Result, say};
use crate::posters::Posters;

/// Messages between two steps.
const STEP: usize = 300;

pub(crate) async fn run(postgres: Option<String>) -> Result<()> {
    let mut cluster = LocalCluster::new()?;
    let file = cluster.file("rooms.db");
    let store = match &postgres {
        Some(url) => ["--postgres", url],
        None => ["--sqlite", file.to_str().ok_or("the name of the temporary directory is not UTF-8")?],
    };
    let cookie = Cookie::load_or_generate(cluster.file("cookie"))?;
    let node = Node::member("posters@127.0.0.1:0", cookie).config(Config::local()).start().await?;
    cluster.join(&node);
    let mut start = async |name: &str| -> Result<Process> {
        let mut host = cluster.start(name, &store).await?;
        host.expect("ready").await?;
        Ok(host)
    };

    say!("== three hosts on {}", if postgres.is_some() { "PostgreSQL" } else { "SQLite" });
    let mut hosts = vec![start("a").await?, start("b").await?, start("c").await?];
    let posters = Posters::start(&node);
    posters.progress(STEP).await?;

    for name in ["a", "b", "c"] {
        say!("== restart of {name}");
        hosts.remove(0).stop().await?;
        hosts.push(start(name).await?);
        let (acknowledged, failed) = posters.progress(STEP).await?;
        say!("{acknowledged} messages acknowledged, {failed} failed");
        if failed > 0 {
            return Err("a call has failed during the restart".into());
        }
    }

    say!("== a is killed");
    hosts.remove(0).kill().await?;
    let killed = Instant::now();
    posters.stored().await?;
    say!("all rooms answer again after {:.1?}", killed.elapsed());
    posters.progress(STEP).await?;
    posters.compare().await?;

    for host in hosts {
        host.stop().await?;
    }
    node.shutdown().await;
    Ok(())
}
