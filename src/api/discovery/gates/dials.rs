//! The order of the dials in one round.
//!
//! Concurrent handshakes share a slow link until all of them time out. So a guest sends small probes to its gates, and
//! dials one that responds. If none responds, it dials the first one anyway, and then the tunnel beside it.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{self, JoinSet};
use tokio::time::{Instant, sleep};

use crate::api::discovery::{Seed, tunnel_server};
use crate::connection::race::{ATTEMPT_DELAY, race_udp};
use crate::error::ConnectError;
use crate::id::HostName;
use crate::shared::Shared;
use crate::shared::addresses::MAX_ADDRESSES;
use crate::transport::Connection;
use crate::util::tasks::SpawnBoxed;
use crate::wire::Purpose;

/// Head start of the probes before a silent gate or the tunnel is dialled.
const HEAD_START: Duration = Duration::from_millis(1500);

/// Time for the last probe of a round to return.
const PROBE_TIMEOUT: Duration = Duration::from_millis(2500);

type Dialled = (Seed, Result<Connection, ConnectError>);

struct Dial {
    seed: Seed,
    running: Pin<Box<dyn Future<Output = Result<Connection, ConnectError>> + Send>>,
}

pub(super) struct Dials {
    shared: Arc<Shared>,
    /// The seeds without a result, except for the tunnel.
    waiting: Vec<Seed>,
    has_tunnel: bool,
    /// Whether a gate is dialled without a response. That finds the cause, and works where probes are filtered.
    pub(super) dials_silent_gate: bool,
    /// Whether a gate has responded to probes but not to the dial. The network may then block QUIC to all gates.
    prefers_tunnel: bool,
    /// Whether the dial of a gate that responds has timed out. Its packets may still delay the probes, so that a gate only seems
    /// silent. A dial of that gate would compete with the next one.
    pub(super) may_be_congested: bool,
    has_timed_out: bool,
    direct: Option<Dial>,
    tunnel: Option<Dial>,
}

impl Dials {
    pub(super) fn new(shared: Arc<Shared>, mut waiting: Vec<Seed>, dials_silent_gate: bool) -> Self {
        let has_tunnel = waiting.contains(&Seed::Tunnel);
        waiting.retain(|seed| *seed != Seed::Tunnel);
        Self {
            shared,
            waiting,
            has_tunnel,
            dials_silent_gate,
            prefers_tunnel: false,
            may_be_congested: false,
            has_timed_out: false,
            direct: None,
            tunnel: None,
        }
    }

    /// Returns the result of the next seed.
    pub(super) async fn next(&mut self) -> Option<Dialled> {
        self.schedule();
        let (seed, result) = self.next_result().await?;
        self.waiting.retain(|other| *other != seed);
        self.has_tunnel &= seed != Seed::Tunnel;
        Some((seed, result))
    }

    /// Prepares the dials that start unless a gate responds first.
    fn schedule(&mut self) {
        if self.dials_silent_gate && self.direct.is_none() {
            let delay = if self.has_choice() { HEAD_START } else { Duration::ZERO };
            self.direct = self.waiting.first().map(|seed| self.dial_after(delay, seed.clone()));
        }
        if self.has_tunnel && self.tunnel.is_none() {
            let delay = if self.is_tunnel_next() { Duration::ZERO } else { self.time_to_probe() + HEAD_START };
            self.tunnel = Some(self.dial_after(delay, Seed::Tunnel));
        }
    }

    fn has_choice(&self) -> bool {
        self.waiting.len() > 1 || self.has_tunnel
    }

    fn is_tunnel_next(&self) -> bool {
        self.has_tunnel && (self.waiting.is_empty() || self.prefers_tunnel)
    }

    fn time_to_probe(&self) -> Duration {
        ATTEMPT_DELAY * self.waiting.len() as u32
    }

    /// Returns the result of a seed whose probes have not returned. The socket may know the cause.
    fn silence(&self, seed: Seed) -> Dialled {
        let fault = literal_address(&seed).and_then(|address| self.shared.endpoint()?.faults().get(address));
        (seed, Err(fault.unwrap_or(ConnectError::Timeout(self.shared.config.connection.handshake_timeout))))
    }

    async fn next_result(&mut self) -> Option<Dialled> {
        if self.is_tunnel_next() {
            return finish(&mut self.tunnel).await;
        }
        let first = self.waiting.first()?.clone();
        if !self.has_choice() && self.direct.is_some() {
            return finish(&mut self.direct).await;
        }
        if self.has_timed_out {
            return Some(self.silence(first));
        }
        let probe_time = self.time_to_probe() + PROBE_TIMEOUT;
        let is_dialling = self.direct.is_some();
        let started = Instant::now();
        let responder = tokio::select! {
            biased;
            Some(dialled) = finish(&mut self.direct) => {
                // A dial that fails at once has not loaded the link, so the next seed gets one too.
                self.dials_silent_gate = started.elapsed() < 2 * HEAD_START;
                self.has_timed_out = !self.dials_silent_gate && started.elapsed() > probe_time;
                return Some(dialled);
            }
            Some(dialled) = finish(&mut self.tunnel) => return Some(dialled),
            Some(responder) = first_to_respond(&self.shared, &self.waiting) => responder,
            () = sleep(probe_time), if !is_dialling => {
                self.has_timed_out = true;
                return Some(self.silence(first));
            }
        };
        self.tunnel = None;
        let has_started = started.elapsed() >= HEAD_START;
        if !has_started || self.direct.as_ref().is_none_or(|dial| dial.seed != responder) {
            self.direct = Some(self.dial_after(Duration::ZERO, responder));
        }
        let (seed, result) = finish(&mut self.direct).await?;
        self.prefers_tunnel = matches!(result, Err(ConnectError::Timeout(_) | ConnectError::PathTooNarrow(_)));
        if matches!(result, Err(ConnectError::Timeout(_))) {
            self.may_be_congested = true;
            self.dials_silent_gate = false;
        }
        Some((seed, result))
    }

    fn dial_after(&self, delay: Duration, seed: Seed) -> Dial {
        let shared = self.shared.clone();
        let target = seed.clone();
        let running = Box::pin(async move {
            sleep(delay).await;
            dial(&shared, &target).await
        });
        Dial { seed, running }
    }
}

/// Waits for a dial, if there is one, and removes it. Cancel safe.
async fn finish(dial: &mut Option<Dial>) -> Option<Dialled> {
    let result = dial.as_mut()?.running.as_mut().await;
    Some((dial.take()?.seed, result))
}

/// Each seed has a head start before the next one, so that guests do not all choose the nearest gate.
async fn first_to_respond(shared: &Arc<Shared>, seeds: &[Seed]) -> Option<Seed> {
    let mut probes = JoinSet::new();
    let start = |(position, seed): (u32, &Seed)| {
        probes.spawn_boxed(probe(shared.clone(), seed.clone(), position * ATTEMPT_DELAY)).id()
    };
    let ids: Vec<task::Id> = (0..).zip(seeds).map(start).collect();
    let (first, ()) = probes.join_next_with_id().await?.ok()?;
    Some(seeds[ids.iter().position(|id| *id == first)?].clone())
}

fn literal_address(seed: &Seed) -> Option<SocketAddr> {
    match seed {
        Seed::Address(address) => Some(*address),
        Seed::Node(name) => match name.host_name() {
            HostName::Ip(ip) => Some(SocketAddr::new(ip, name.port())),
            HostName::Dns(_) => None,
        },
        Seed::Dns { .. } | Seed::Tunnel => None,
    }
}

/// Returns when a seed has responded.
async fn probe(shared: Arc<Shared>, seed: Seed, delay: Duration) {
    sleep(delay).await;
    let Some(endpoint) = shared.endpoint() else { return };
    let mut addresses = match seed {
        Seed::Address(address) => vec![address],
        Seed::Node(name) => match name.host_to_look_up(shared.id().name()) {
            HostName::Ip(ip) => vec![SocketAddr::new(ip, name.port())],
            HostName::Dns(host) => {
                let found = endpoint.resolver().resolve(&host, name.port(), shared.config.diagnosis_timeout()).await;
                found.unwrap_or_default()
            }
        },
        Seed::Dns { .. } | Seed::Tunnel => unreachable!("these seeds have no address"),
    };
    addresses.truncate(MAX_ADDRESSES);
    endpoint.until_echo(&addresses).await;
}

async fn dial(shared: &Shared, seed: &Seed) -> Result<Connection, ConnectError> {
    match seed {
        Seed::Node(name) => race_udp(shared, name, Purpose::Hidden).await,
        Seed::Address(address) => {
            shared.endpoint().ok_or(ConnectError::Shutdown)?.dial_anyone(&shared.tls, *address).await
        }
        #[cfg(feature = "tunnel")]
        Seed::Tunnel => {
            use crate::shared::tunnels::TunnelCommand;

            let member = match shared.local().gate_impairment {
                1.. if shared.config.has_tunnel => shared.tunnels.query(|done| TunnelCommand::Move { done }).await?,
                _ => tunnel_server(shared).await?,
            };
            let dial = |done| TunnelCommand::Dial { member, purpose: Purpose::Hidden, done };
            shared.tunnels.query(dial).await
        }
        #[cfg(not(feature = "tunnel"))]
        Seed::Tunnel => Err(tunnel_server(shared).await.expect_err("there are no tunnels")),
        Seed::Dns { .. } => unreachable!("hosts are resolved before"),
    }
}
