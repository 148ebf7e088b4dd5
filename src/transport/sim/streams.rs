//! Ordered byte streams, which stand for the TCP connections of tunnels.
//!
//! A stream has the latency and bandwidth of its path, but does not share the bandwidth, and has no congestion control.
//! A lost segment delays all later bytes by one round trip. Cuts and frozen hosts hold the bytes.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::conditions::Conditions;
use super::state::{EPHEMERAL, INTERNET};
use super::{Host, Network};

/// Number of bytes that one direction holds, like the buffers of a proxy.
const BUFFER_SIZE: usize = 4 << 20;

/// Size of the buffers of each end, in bytes.
const END_BUFFER_SIZE: usize = 16 * 1024;

const SEGMENT_SIZE: usize = 1448;

/// Interval at which a held segment is sent again.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(200);

/// A bound port. Dropping it frees the port.
#[derive(Debug)]
pub(crate) struct Listener {
    pub(crate) address: SocketAddr,
    streams: mpsc::UnboundedReceiver<DuplexStream>,
}

impl Listener {
    pub(crate) async fn accept(&mut self) -> DuplexStream {
        match self.streams.recv().await {
            Some(stream) => stream,
            // The host was killed.
            None => std::future::pending().await,
        }
    }
}

impl Network {
    /// Breaks the TCP connections of the tunnels from and to a host or NAT, as the restart of a proxy does.
    pub fn reset_streams(&self, ip: IpAddr) {
        for host in self.site(ip) {
            self.lock().hosts.entry(host).or_default().reset_streams();
        }
    }
}

impl Host {
    pub(crate) fn listen(&self, address: SocketAddr) -> io::Result<Listener> {
        if !address.ip().is_unspecified() && address.ip() != self.ip {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        let mut state = self.network.lock();
        let listeners = &mut state.hosts.entry(self.key()).or_default().listeners;
        listeners.retain(|_, listener| !listener.is_closed());
        let mut ports = if address.port() == 0 { EPHEMERAL } else { address.port()..=address.port() };
        let port = ports.find(|port| !listeners.contains_key(port)).ok_or(io::ErrorKind::AddrInUse)?;
        let (listener, streams) = mpsc::unbounded_channel();
        listeners.insert(port, listener);
        Ok(Listener { address: (self.ip, port).into(), streams })
    }

    /// Connects to a host in this network, or in the outermost one.
    pub(crate) async fn connect(&self, address: SocketAddr) -> io::Result<DuplexStream> {
        let ip = address.ip().to_canonical();
        let is_near = self.network.lock().hosts.contains_key(&(self.network.index, ip));
        let index = if is_near { self.network.index } else { INTERNET };
        let server = Network { state: self.network.state.clone(), index }.host(ip);
        let up = Way { from: self.clone(), to: server.clone(), network: index };
        let down = Way { from: server.clone(), to: self.clone(), network: index };
        for way in [&up, &down] {
            sleep(way.conditions().latency).await;
            way.until_passable().await;
        }
        let (client_end, client_side) = tokio::io::duplex(END_BUFFER_SIZE);
        let (server_end, server_side) = tokio::io::duplex(END_BUFFER_SIZE);
        let mut state = self.network.lock();
        let is_killed = state.hosts[&self.key()].kills != self.kills;
        let listener = state.hosts[&server.key()].listeners.get(&address.port());
        if is_killed || listener.is_none_or(|listener| listener.send(server_end).is_err()) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let task = tokio::spawn(async move {
            let (from_client, to_client) = tokio::io::split(client_side);
            let (from_server, to_server) = tokio::io::split(server_side);
            tokio::join!(up.carry(from_client, to_server), down.carry(from_server, to_client))
        });
        for host in [self, &server] {
            let streams = &mut state.hosts.entry(host.key()).or_default().streams;
            streams.retain(|stream| !stream.is_finished());
            streams.push(task.abort_handle());
        }
        Ok(client_end)
    }

    fn key(&self) -> (usize, IpAddr) {
        (self.network.index, self.ip)
    }
}

/// One direction of a stream.
struct Way {
    from: Host,
    to: Host,
    /// Network of the server, whose conditions apply.
    network: usize,
}

impl Way {
    fn conditions(&self) -> Conditions {
        let mut state = self.from.network.lock();
        let own = state.link(self.network, self.from.ip, self.to.ip).conditions.clone();
        own.unwrap_or_else(|| state.networks[self.network].conditions.clone())
    }

    async fn until_passable(&self) {
        let is_held = || {
            let state = self.from.network.lock();
            [&self.from, &self.to].iter().any(|host| {
                state.hosts[&host.key()].frozen || state.is_cut(host.network.index, self.from.ip, self.to.ip)
            })
        };
        while is_held() {
            sleep(RETRANSMIT_INTERVAL).await;
        }
    }

    async fn carry(&self, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
        let mut rng = self.from.network.fork_rng();
        // An empty segment ends the stream.
        let mut segments = VecDeque::<(Instant, Vec<u8>)>::new();
        let mut held_bytes = 0;
        let mut departure = Instant::now();
        let mut buffer = [0; SEGMENT_SIZE];
        loop {
            let has_room = held_bytes < BUFFER_SIZE && segments.back().is_none_or(|(_, last)| !last.is_empty());
            let delivering = async {
                let (arrival, segment) = segments.front()?;
                sleep_until(*arrival).await;
                self.until_passable().await;
                Some(to.write(segment).await)
            };
            tokio::select! {
                biased;
                Some(written) = delivering => {
                    let written = written?;
                    if written == 0 {
                        return to.shutdown().await;
                    }
                    held_bytes -= written;
                    segments[0].1.drain(..written);
                    if segments[0].1.is_empty() {
                        segments.pop_front();
                    }
                }
                read = from.read(&mut buffer), if has_room => {
                    let read = read?;
                    let Conditions { latency, loss, bandwidth, .. } = self.conditions();
                    let seconds = bandwidth.map_or(0.0, |bandwidth| read as f64 / bandwidth.max(1) as f64);
                    departure = departure.max(Instant::now()) + Duration::from_secs_f64(seconds);
                    let travel = if rng.f64() < loss { 3 * latency } else { latency };
                    held_bytes += read;
                    segments.push_back((departure + travel, buffer[..read].to_vec()));
                }
            }
        }
    }
}
