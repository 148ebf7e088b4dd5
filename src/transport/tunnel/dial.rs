//! The steps from a URL to a WebSocket: TCP, proxy, TLS and HTTP.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::StatusCode;
use rustls::pki_types::ServerName;
use tokio::time::{Instant, timeout, timeout_at};

use super::proxy::Proxy;
use super::tcp::{self, Meter, Metered, Stream};
use super::trust::{TlsClient, describe_tls};
use super::upgrade::upgrade;
use super::url::{Origin, TunnelUrl};
use super::websocket::WebSocket;
use crate::error::{ConnectError, TunnelStep};
use crate::transport::dns::Resolver;
use crate::transport::{Endpoint, Kind, Network};

/// Head start of an address of a host, as recommended by RFC 8305, section 8.
const ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// Head start of an attempt before the next URL is tried.
const URL_DELAY: Duration = Duration::from_millis(750);

/// Order of the attempts of one dial.
#[derive(Clone, Copy)]
pub(crate) struct Turn {
    /// Selects the first URL and address.
    pub(crate) number: usize,
    /// Whether an attempt starts before the previous one has failed.
    pub(crate) is_race: bool,
}

/// Opens the WebSockets of one node.
pub(crate) struct Dialler {
    urls: Vec<TunnelUrl>,
    network: Network,
    resolver: Resolver,
    /// Time limit of one attempt.
    limit: Duration,
    tls: TlsClient,
}

/// Returns the error for a step of a tunnel.
pub(crate) fn failure(url: &TunnelUrl, step: TunnelStep, reason: impl Display) -> ConnectError {
    ConnectError::Tunnel { step, reason: format!("{url}: {reason}").into() }
}

impl Dialler {
    pub(crate) fn new(endpoint: &Endpoint, urls: Vec<TunnelUrl>) -> Self {
        assert!(!urls.is_empty());
        let limit = endpoint.config.diagnosis_timeout();
        Self {
            urls,
            network: endpoint.network.clone(),
            resolver: endpoint.resolver.clone(),
            limit,
            tls: TlsClient::new(endpoint.config.ignores_tunnel_dates),
        }
    }

    pub(crate) fn url_count(&self) -> usize {
        self.urls.len()
    }

    /// Returns the first WebSocket that opens.
    pub(crate) async fn dial(&self, turn: Turn) -> Result<(&TunnelUrl, WebSocket), ConnectError> {
        let deadline = Instant::now() + self.limit;
        // A single URL gets a second attempt, because an ingress may have sent the first one to a failed server.
        let attempts = (turn.number..turn.number + self.urls.len().max(2)).map(|number| async move {
            let url = &self.urls[number % self.urls.len()];
            let turn = Turn { number: number / self.urls.len(), ..turn };
            Ok((url, self.dial_url(url, turn, deadline).await?))
        });
        first_success(attempts.collect(), if turn.is_race { URL_DELAY } else { self.limit }).await
    }

    async fn dial_url(&self, url: &TunnelUrl, turn: Turn, deadline: Instant) -> Result<WebSocket, ConnectError> {
        let server = &url.origin;
        let environment = |name: &str| std::env::var_os(name).filter(|_| matches!(self.network.0, Kind::System));
        let proxy = Proxy::select(server, environment)
            .map_err(|reason| failure(url, TunnelStep::Proxy, format!("proxy: {reason}")))?;
        let stream = match proxy {
            Some(proxy) => within(deadline, self.connect_through(&proxy, server, turn))
                .await
                .map_err(|error| failure(url, TunnelStep::Proxy, format!("proxy {}: {error}", proxy.origin)))?,
            None => within(deadline, self.connect(server, turn))
                .await
                .map_err(|error| failure(url, TunnelStep::Tcp, format!("no TCP connection: {error}")))?,
        };
        let meter = Arc::<Meter>::default();
        let stream = Box::new(Metered { stream, meter: meter.clone() });
        let stream = within(deadline, self.secure(stream, server))
            .await
            .map_err(|error| failure(url, TunnelStep::Tls, describe_tls(&error)))?;
        match timeout_at(deadline, upgrade(url, stream)).await {
            Ok(Ok(Ok(stream))) => Ok(WebSocket { stream, meter }),
            Ok(Ok(Err(status))) => Err(failure(url, TunnelStep::HttpStatus(status.as_u16()), describe_status(status))),
            Ok(Err(error)) => Err(failure(url, TunnelStep::WebSocket, format!("no WebSocket of a node: {error}"))),
            Err(_) => Err(failure(url, TunnelStep::WebSocket, "no response to the request for a WebSocket")),
        }
    }

    async fn connect_through(&self, proxy: &Proxy, server: &Origin, turn: Turn) -> io::Result<Stream> {
        let stream = self.connect(&proxy.origin, turn).await?;
        let secured = self.secure(stream, &proxy.origin).await;
        proxy.connect(secured.map_err(|error| io::Error::other(describe_tls(&error)))?, server).await
    }

    async fn connect(&self, Origin { host, port, .. }: &Origin, turn: Turn) -> io::Result<Stream> {
        let mut addresses = match host.parse() {
            Ok(ip) => vec![SocketAddr::new(ip, *port)],
            Err(_) => self.resolver.take_late(host, *port),
        };
        if addresses.is_empty() {
            addresses = self.resolver.resolve(host, *port, self.limit / 2).await.map_err(io::Error::other)?;
        }
        let first =
            turn.number.checked_rem(addresses.len()).ok_or_else(|| io::Error::other("the host has no address"))?;
        addresses.rotate_left(first);
        let attempts = addresses.into_iter().map(|address| tcp::connect(&self.network, address));
        first_success(attempts.collect(), if turn.is_race { ADDRESS_DELAY } else { self.limit }).await
    }

    /// Adds TLS to a stream if the origin has it.
    async fn secure(&self, stream: Stream, origin: &Origin) -> io::Result<Stream> {
        if !origin.has_tls {
            return Ok(stream);
        }
        let name = ServerName::try_from(origin.host.clone()).map_err(io::Error::other)?;
        self.tls.connect(name, stream).await
    }
}

fn describe_status(status: StatusCode) -> String {
    let hint = match status.as_u16() {
        200..300 | 404 => "; the URL leads to no tunnel server",
        300..=399 => "; redirects are not followed, so use the final URL",
        401 => "; the URL needs the right `user:password@`",
        426 => "; the ingress must use HTTP/1.1, and pass on the headers Upgrade and Connection",
        _ => "",
    };
    format!("HTTP status {status}{hint}")
}

async fn within<T>(deadline: Instant, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout_at(deadline, step).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Starts each attempt after a failure or a delay. Returns the first success, or else the first error.
async fn first_success<T, E>(attempts: Vec<impl Future<Output = Result<T, E>>>, delay: Duration) -> Result<T, E> {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut first_error = None;
    loop {
        running.extend(waiting.next());
        match timeout(delay, running.next()).await {
            Ok(Some(Ok(value))) => return Ok(value),
            Ok(Some(Err(error))) => first_error = first_error.or(Some(error)),
            Ok(None) => return Err(first_error.expect("there is at least one attempt")),
            Err(_) => {}
        }
    }
}
