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
//!
//! The node has the settings of `Node::from_env`. Without a name it is `shop@127.0.0.1`, and without credentials it
//! creates `cluster.cookie` in the working directory. With `DISTRIBUTE_VOTERS`, the nodes elect a leader.
//! `HTTP_ADDRESS` is the address of the HTTP server, by default `127.0.0.1:8080`.

mod http;
mod prices;
mod settings;
mod telemetry;

use std::error::Error;
use std::io;
use std::process::ExitCode;
use std::time::Duration;

use distribute::Node;
use distribute::election::{Election, Lease};
use distribute::node::stop_signal;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

use crate::prices::{PRICES, PriceList, PricesServer};

/// Time for the running requests at a stop. With 13 s for the node and 2 s for the spans, it fits a grace period of 20 s.
const HTTP_STOP_TIMEOUT: Duration = Duration::from_secs(3);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(2);

#[tokio::main]
async fn main() -> ExitCode {
    let Err(error) = run().await else { return ExitCode::SUCCESS };
    // One write, because the stopping node logs from another thread, often to the same file.
    let line = format!("error: {}\n", settings::explain(&*error));
    eprint!("{line}");
    ExitCode::FAILURE
}

async fn run() -> Result<(), Box<dyn Error>> {
    let tracer = telemetry::start()?;
    let metrics = PrometheusBuilder::new().install_recorder()?;
    // Register the handlers first, because a signal without a handler ends the process at once.
    let signal = stop_signal()?;

    let (node, election) = start_node().await?;
    if let Some(election) = election.clone().filter(Election::is_voter) {
        // Ends when the node shuts down.
        tokio::spawn(async move { election.while_leading(lead).await });
    }
    node.serve(PricesServer::new(PriceList::new(&node))).in_group(PRICES).await?;

    let listener = listen(&settings::value::<String>("HTTP_ADDRESS", "127.0.0.1:8080")?).await;
    let listener = listener.map_err(|error| settings::invalid("HTTP_ADDRESS", &error))?;
    tracing::info!(address = %listener.local_addr()?, "HTTP server started");
    // Without this task, the recorder would keep all samples of histograms until the next scrape.
    let upkeep = metrics.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_secs(5)).await;
            upkeep.run_upkeep();
        }
    });

    let (stop_server, server_must_stop) = oneshot::channel::<()>();
    let server = axum::serve(listener, http::router(node.clone(), election, metrics));
    let server = tokio::spawn(server.with_graceful_shutdown(async { _ = server_must_stop.await }).into_future());
    let result = tokio::select! {
        () = signal => Ok(()),
        result = node.stopped() => result,
    };
    drop(stop_server);
    // Without a limit, the server would wait for a client that never completes its request.
    if tokio::time::timeout(HTTP_STOP_TIMEOUT, server).await.is_err() {
        tracing::warn!("HTTP requests still open at shutdown");
    }
    node.shutdown().await;
    if let Err(error) = tokio::task::spawn_blocking(move || tracer.shutdown_with_timeout(EXPORT_TIMEOUT)).await? {
        tracing::warn!(%error, "last spans not exported");
    }
    Ok(result?)
}

/// Starts the node, and opens the election if there are voters.
async fn start_node() -> Result<(Node, Option<Election>), Box<dyn Error>> {
    let node = settings::node(|| Ok("cluster.cookie".into()))?.start().await?;
    let Ok(voters) = node.voters() else { return Ok((node, None)) };
    let election = node.election("leader", voters).await?;
    Ok((node, Some(election)))
}

/// Runs on one node at a time. Replace it with your own task, and send the token with each of its writes.
async fn lead(lease: Lease) {
    tracing::info!(token = %lease.token(), "task of the leader started");
    std::future::pending().await
}

async fn listen(address: &str) -> io::Result<TcpListener> {
    match (TcpListener::bind(address).await, address.strip_prefix("[::]:")) {
        // On Linux, `[::]` includes IPv4, but a kernel without IPv6 rejects it.
        (Err(_), Some(port)) => TcpListener::bind(format!("0.0.0.0:{port}")).await,
        (bound, _) => bound,
    }
}
