//! The socket of a node that follows its host into other networks.
//!
//! It sends from its home address while the host has that address, and otherwise from a free port on all addresses. To
//! its peers, a move looks like a NAT that has changed its mapping, so the connections that it has dialled continue.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::time::{Interval, MissedTickBehavior};

use crate::transport::path::route::{has_address, is_disconnected, unspecified};
use crate::util::sync::lock;

/// Time between two checks whether the host has the home address.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

type Socket = Arc<dyn AsyncUdpSocket>;
type Open = Box<dyn Fn(SocketAddr) -> io::Result<Socket> + Send + Sync>;

pub(crate) struct RoamingSocket {
    home_address: SocketAddr,
    open: Open,
    /// Each socket is opened at its first use. It stays open, because peers send to it until they notice a move.
    home: OnceLock<Socket>,
    away: OnceLock<Socket>,
    is_home: AtomicBool,
    checks: Mutex<Interval>,
}

impl RoamingSocket {
    pub(crate) fn bind(home_address: SocketAddr, open: Open) -> io::Result<Socket> {
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let socket = Self {
            home_address,
            open,
            home: OnceLock::new(),
            away: OnceLock::new(),
            is_home: AtomicBool::new(true),
            checks: Mutex::new(checks),
        };
        socket.follow_host()?;
        Ok(Arc::new(socket))
    }

    /// Selects the socket for the present addresses of the host. After an error, the selection stays.
    fn follow_host(&self) -> io::Result<()> {
        let ip = self.home_address.ip();
        let is_home = has_address(ip) && !is_disconnected(ip);
        let (slot, address) =
            if is_home { (&self.home, self.home_address) } else { (&self.away, (unspecified(ip), 0).into()) };
        if slot.get().is_none() {
            let _ = slot.set((self.open)(address)?);
        }
        if self.is_home.swap(is_home, Ordering::AcqRel) != is_home {
            let address = self.local_addr()?;
            tracing::info!(target: "distribute::node", named = %ip, %address, "local address changed");
        }
        Ok(())
    }

    fn current(&self) -> &Socket {
        let slot = if self.is_home.load(Ordering::Acquire) { &self.home } else { &self.away };
        slot.get().expect("a socket is opened before it is selected")
    }

    fn previous(&self) -> Option<&Socket> {
        if self.is_home.load(Ordering::Acquire) { self.away.get() } else { self.home.get() }
    }
}

impl AsyncUdpSocket for RoamingSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        let polled = self.current().clone();
        Box::pin(Poller { inner: polled.clone().create_io_poller(), polled, roaming: self })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // An accepted connection cannot move, so it stays on the socket that has its source address.
        if self.is_home.load(Ordering::Acquire)
            && transmit.src_ip.is_some_and(|source| source != self.home_address.ip())
            && let Some(away) = self.away.get()
        {
            // The pollers do not wait for this socket, so a full buffer loses the packet.
            let _ = away.try_send(transmit);
            return Ok(());
        }
        self.current().try_send(transmit)
    }

    /// Also runs the checks, so that a new socket is polled at once.
    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        while lock(&self.checks).poll_tick(context).is_ready() {
            if let Err(error) = self.follow_host() {
                tracing::debug!(target: "distribute::node", error = error.to_string(), "cannot change local address");
            }
        }
        match (self.current().poll_recv(context, buffers, meta), self.previous()) {
            (Poll::Pending, Some(previous)) => previous.poll_recv(context, buffers, meta),
            (received, _) => received,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.current().local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.current().may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.current().max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.current().max_receive_segments()
    }
}

impl std::fmt::Debug for RoamingSocket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("RoamingSocket").field(&self.home_address).finish()
    }
}

/// Waits until the current socket is writable.
#[derive(Debug)]
struct Poller {
    roaming: Arc<RoamingSocket>,
    polled: Socket,
    inner: Pin<Box<dyn UdpPoller>>,
}

impl UdpPoller for Poller {
    fn poll_writable(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { roaming, polled, inner } = self.get_mut();
        let current = roaming.current();
        if !Arc::ptr_eq(current, polled) {
            *polled = current.clone();
            *inner = current.clone().create_io_poller();
        }
        inner.as_mut().poll_writable(context)
    }
}
