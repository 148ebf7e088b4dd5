//! Virtual addresses, and the socket that maps them to channels or to UDP.

use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::Buf;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::mpsc;

use super::channels::{Channels, Target};
use crate::id::is_tunnelled;
use crate::transport::packets::{MAX_DIRECT_DATAGRAM, canonical, for_socket, is_established};
use crate::util::budget::MemoryBudget;
use crate::util::handoff;
use crate::util::sync::lock;
use crate::wire::tunnel::{CONTROL_CHANNEL, ChannelId, Packets};

/// Memory for the queues of all tunnels of a node, in bytes.
const QUEUE_BUDGET: usize = 32 * 1024 * 1024;

/// Number of messages that wait for the endpoint. Tunnels then wait for their turns.
const ARRIVAL_CAPACITY: usize = 64;

/// Number of virtual IP addresses.
const VIRTUAL_IPS: u32 = (1 << 24) - 1;

/// Ports of virtual addresses: for control connections, and for all others.
const CONTROL_PORT: u16 = 1;
const MEMBER_PORT: u16 = 2;

/// Returns whether this is the virtual address of a control connection.
pub(crate) fn is_control(address: SocketAddr) -> bool {
    is_tunnelled(address.ip()) && address.port() == CONTROL_PORT
}

/// Use of UDP for a virtual address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Udp {
    Unused,
    Works(SocketAddr),
    /// Handshakes with the address are tests, and belong to no virtual address. The packets of connections still take
    /// it while the channel is closed.
    Stalled(SocketAddr),
}

#[derive(Debug)]
struct Entry {
    channels: Arc<Channels>,
    channel: ChannelId,
    udp: Udp,
    /// Copy of the last packet, for [`Route::repeat_last_packet`].
    last_packet: Vec<u8>,
}

#[derive(Debug, Default)]
struct Table {
    entries: HashMap<SocketAddr, Entry>,
    /// Virtual address for each address in [`Entry::udp`].
    by_udp: HashMap<SocketAddr, SocketAddr>,
    last_ip: u32,
}

impl Table {
    fn stop_udp(&mut self, address: SocketAddr) {
        let Some(entry) = self.entries.get_mut(&address) else { return };
        if let Udp::Works(real) | Udp::Stalled(real) = std::mem::replace(&mut entry.udp, Udp::Unused) {
            self.by_udp.remove(&real);
        }
    }

    fn virtual_address(&self, real: SocketAddr, is_established: bool) -> Option<SocketAddr> {
        let address = self.by_udp.get(&canonical(real))?;
        (is_established || matches!(self.entries[address].udp, Udp::Works(_))).then_some(*address)
    }
}

/// The virtual addresses of a node.
#[derive(Debug)]
pub(crate) struct Routes {
    table: Mutex<Table>,
    /// Whether a virtual address has ever used UDP. Otherwise datagrams skip the table.
    has_udp: AtomicBool,
    pub(super) arrivals: mpsc::Sender<(SocketAddr, Packets)>,
    budget: Arc<MemoryBudget>,
    packets_dropped: Arc<AtomicU64>,
}

impl Routes {
    /// Also returns the socket for quinn.
    pub(in crate::transport) fn wrap(udp: Arc<dyn AsyncUdpSocket>) -> io::Result<(Arc<Self>, Arc<dyn AsyncUdpSocket>)> {
        let (arrivals, messages) = mpsc::channel(ARRIVAL_CAPACITY);
        let routes = Arc::new(Self {
            table: Mutex::default(),
            has_udp: AtomicBool::new(false),
            arrivals,
            budget: MemoryBudget::new(QUEUE_BUDGET, 0),
            packets_dropped: Arc::default(),
        });
        let arrived = Mutex::new(Arrived { messages, rest: None });
        let socket = Socket { own: udp.local_addr()?, udp, routes: routes.clone(), arrived };
        Ok((routes, Arc::new(socket)))
    }

    /// Returns an unused virtual IP address.
    pub(crate) fn new_ip(&self) -> Ipv4Addr {
        let mut table = lock(&self.table);
        loop {
            table.last_ip = table.last_ip % VIRTUAL_IPS + 1;
            let ip = Ipv4Addr::from_bits(table.last_ip);
            if [CONTROL_PORT, MEMBER_PORT].iter().all(|port| !table.entries.contains_key(&(ip, *port).into())) {
                return ip;
            }
        }
    }

    /// Creates one end of a tunnel.
    pub(crate) fn new_channels(&self) -> Arc<Channels> {
        let memory = self.budget.empty_share(IpAddr::V4(self.new_ip()).into());
        Channels::new(memory, self.packets_dropped.clone())
    }

    /// Adds a closed channel that leads to the endpoint of this node.
    pub(crate) fn add(self: &Arc<Self>, ip: Ipv4Addr, channels: &Arc<Channels>, channel: ChannelId) -> Route {
        let port = if channel == CONTROL_CHANNEL { CONTROL_PORT } else { MEMBER_PORT };
        let address = SocketAddr::from((ip, port));
        channels.insert(channel, Target::Endpoint(address));
        let entry = Entry { channels: channels.clone(), channel, udp: Udp::Unused, last_packet: Vec::new() };
        let replaced = lock(&self.table).entries.insert(address, entry);
        debug_assert!(replaced.is_none(), "{address} has two routes");
        Route { routes: self.clone(), address }
    }

    /// Returns the address under which quinn receives the handshake packets from an address.
    pub(in crate::transport) fn address_to_dial(&self, address: SocketAddr) -> SocketAddr {
        lock(&self.table).virtual_address(address, false).unwrap_or(address)
    }

    /// Returns the UDP address to which the packets for an address go, or `None` if they take a tunnel.
    pub(crate) fn udp_address(&self, address: SocketAddr) -> Option<SocketAddr> {
        if !is_tunnelled(address.ip()) {
            return Some(address);
        }
        lock(&self.table).entries.get(&address)?.udp_address(true)
    }

    pub(crate) fn packets_dropped(&self) -> u64 {
        self.packets_dropped.load(Ordering::Relaxed)
    }
}

impl Entry {
    fn udp_address(&self, is_established: bool) -> Option<SocketAddr> {
        match self.udp {
            Udp::Works(real) => Some(real),
            Udp::Stalled(real) if is_established && !self.channels.is_open(self.channel) => Some(real),
            Udp::Stalled(_) | Udp::Unused => None,
        }
    }
}

/// A virtual address with its channel. Dropping it removes both.
#[derive(Debug)]
pub(crate) struct Route {
    routes: Arc<Routes>,
    address: SocketAddr,
}

impl Route {
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sends the packets to a UDP address instead of the channel.
    pub(crate) fn use_udp(&self, real: SocketAddr) {
        self.routes.has_udp.store(true, Ordering::Relaxed);
        let mut table = lock(&self.routes.table);
        table.stop_udp(self.address);
        if let Some(previous_owner) = table.by_udp.get(&real).copied() {
            table.stop_udp(previous_owner);
        }
        table.by_udp.insert(real, self.address);
        self.entry(&mut table).udp = Udp::Works(real);
    }

    pub(crate) fn use_channel(&self) {
        let mut table = lock(&self.routes.table);
        let entry = self.entry(&mut table);
        if let Udp::Works(real) = entry.udp {
            entry.udp = Udp::Stalled(real);
        }
    }

    /// Sends the last packet again, on the channel. The member learns a new way only from a packet, and after an outage
    /// QUIC waits for seconds until it sends the next one.
    pub(crate) fn repeat_last_packet(&self) {
        let mut table = lock(&self.routes.table);
        let entry = self.entry(&mut table);
        if is_established(&entry.last_packet) && entry.udp_address(true).is_none() {
            entry.channels.push(entry.channel, entry.last_packet.len(), &entry.last_packet);
        }
    }

    fn entry<'a>(&self, table: &'a mut Table) -> &'a mut Entry {
        table.entries.get_mut(&self.address).expect("a route owns its entry")
    }
}

impl Drop for Route {
    fn drop(&mut self) {
        let mut table = lock(&self.routes.table);
        table.stop_udp(self.address);
        if let Some(entry) = table.entries.remove(&self.address) {
            entry.channels.remove(entry.channel);
        }
    }
}

#[derive(Debug)]
struct Arrived {
    messages: mpsc::Receiver<(SocketAddr, Packets)>,
    /// Packets for which the last buffer had no room.
    rest: Option<(SocketAddr, Packets)>,
}

impl Arrived {
    fn poll_into(&mut self, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<RecvMeta> {
        let next = match self.rest.take() {
            Some(rest) => Some(rest),
            None => ready!(self.messages.poll_recv(context)),
        };
        let (addr, mut packets) = next.expect("the socket owns a sender");
        let stride = usize::from(packets.size);
        debug_assert!(stride <= buffer.len());
        let len = packets.bytes.len().min(buffer.len() / stride * stride);
        packets.bytes.copy_to_slice(&mut buffer[..len]);
        if !packets.bytes.is_empty() {
            self.rest = Some((addr, packets));
        }
        Poll::Ready(RecvMeta { addr, len, stride, ecn: None, dst_ip: None })
    }
}

#[derive(Debug)]
struct Socket {
    udp: Arc<dyn AsyncUdpSocket>,
    own: SocketAddr,
    routes: Arc<Routes>,
    arrived: Mutex<Arrived>,
}

impl Socket {
    /// Replaces the addresses of members by their virtual ones.
    fn translate_sources(&self, buffers: &[IoSliceMut<'_>], meta: &mut [RecvMeta]) {
        let table = lock(&self.routes.table);
        for (buffer, meta) in buffers.iter().zip(meta) {
            if let Some(address) = table.virtual_address(meta.addr, is_established(&buffer[..meta.len])) {
                meta.addr = for_socket(address, self.own);
            }
        }
    }
}

impl AsyncUdpSocket for Socket {
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if !is_tunnelled(transmit.destination.ip()) {
            return self.udp.try_send(transmit);
        }
        let size = transmit.segment_size.unwrap_or(transmit.contents.len());
        let mut table = lock(&self.routes.table);
        let Some(entry) = table.entries.get_mut(&canonical(transmit.destination)) else { return Ok(()) };
        entry.last_packet.clear();
        entry.last_packet.extend_from_slice(transmit.contents.chunks(size.max(1)).next_back().unwrap_or_default());
        let real = entry.udp_address(is_established(transmit.contents));
        let channels = entry.channels.clone();
        let channel = entry.channel;
        drop(table);
        match real {
            Some(real) => self.udp.try_send(&Transmit { destination: for_socket(real, self.own), ..*transmit }),
            None => {
                channels.push(channel, size, transmit.contents);
                Ok(())
            }
        }
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // The tunnels get up to half of the buffers, so that neither source starves the other.
        let mut count = 0;
        while count < buffers.len().div_ceil(2) {
            let Poll::Ready(arrived) = lock(&self.arrived).poll_into(context, &mut buffers[count]) else { break };
            meta[count] = RecvMeta { addr: for_socket(arrived.addr, self.own), ..arrived };
            count += 1;
            handoff::set_direct(count == 1 && arrived.len <= MAX_DIRECT_DATAGRAM);
        }
        let buffers = &mut buffers[count..];
        let meta = &mut meta[count..];
        if !buffers.is_empty()
            && let Poll::Ready(received) = self.udp.poll_recv(context, buffers, meta)?
        {
            for forged in meta[..received].iter_mut().filter(|meta| is_tunnelled(meta.addr.ip())) {
                forged.len = 0;
            }
            if self.routes.has_udp.load(Ordering::Relaxed) {
                self.translate_sources(buffers, &mut meta[..received]);
            }
            return Poll::Ready(Ok(count + received));
        }
        if count > 0 { Poll::Ready(Ok(count)) } else { Poll::Pending }
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.udp.clone().create_io_poller()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.udp.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.udp.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.udp.max_receive_segments()
    }
}
