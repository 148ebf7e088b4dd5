//! Template of a service: a JSON API in front of a cluster. Each process answers HTTP requests, and is also a node that
//! handles calls. All nodes share the work, so you can ask any of them:
//!
//! ```text
//! cargo run --package gateway
//! curl http://127.0.0.1:8080/prices/tea
//! ```
//!
//! [`prices`] contains the service. Replace it with your own, and [`http`] with your own routes.
//! [`telemetry`] exports spans if `OTEL_EXPORTER_OTLP_ENDPOINT` is set, for example to `http://localhost:4318`.

mod http;
mod prices;
mod telemetry;

use std::env;
use std::error::Error;
use std::time::Duration;

use distribute::discovery::Dns;
use distribute::{Cookie, Node};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::prices::{PRICES, PriceList, PricesServer};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let tracer = telemetry::start()?;
    let metrics = PrometheusBuilder::new().install_recorder()?;
    // Register the handlers first, because a signal without a handler ends the process at once.
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);

    let node = start_node().await?;
    node.serve(PricesServer::new(PriceList::new(&node))).in_group(PRICES).await?;

    let listener = TcpListener::bind(setting("HTTP_ADDRESS", "127.0.0.1:8080")).await?;
    tracing::info!(address = %listener.local_addr()?, "HTTP server started");
    // Without this task, the recorder would keep all samples of histograms until the next scrape.
    let upkeep = metrics.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_secs(5)).await;
            upkeep.run_upkeep();
        }
    });

    let mut sessions = node.subscribe();
    let stop = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            // The events end if the node stops by itself, because another process has started under its name.
            () = async { while sessions.next().await.is_some() {} } => {}
        }
    };
    // Finishes the running requests, and then leaves the cluster.
    axum::serve(listener, http::router(node.clone(), metrics)).with_graceful_shutdown(stop).await?;
    node.shutdown().await;
    if let Err(error) = tokio::task::spawn_blocking(move || tracer.shutdown()).await? {
        tracing::warn!(%error, "last spans not exported");
    }
    Ok(())
}

/// Starts the node with the settings in the environment:
/// - `NODE_NAME`: `name@host`, where other nodes reach the host
/// - `COOKIE_FILE`: file with the cookie. By default, `cluster.cookie` is created in the working directory.
/// - `SEEDS`: addresses or DNS names of other nodes, separated by commas. Without it, the node starts a cluster.
/// - `NODES`: number of nodes that start a new cluster together
async fn start_node() -> Result<Node, Box<dyn Error>> {
    let cookie = match env::var_os("COOKIE_FILE") {
        Some(path) => Cookie::load_shared(path)?,
        None => Cookie::load_or_generate("cluster.cookie")?,
    };
    let mut builder = Node::builder(setting("NODE_NAME", "shop@127.0.0.1")).cookie(cookie);
    for seed in setting("SEEDS", "").split(',').filter(|seed| !seed.is_empty()) {
        builder = builder.discover(Dns::new(seed)?);
    }
    Ok(builder.bootstrap_expect(setting("NODES", "1").parse()?).start().await?)
}

fn setting(name: &str, default: &str) -> String {
    env::var(name).unwrap_or_else(|_| default.to_owned())
}
