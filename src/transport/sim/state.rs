//! State of the networks: hosts, sockets and datagrams in flight.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::io::{self, IoSliceMut};
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use quinn::udp::RecvMeta;
use tokio::time::Instant;

use super::NetworkStats;
use super::conditions::{Conditions, Direction};
use super::nat::{Nat, Translator, free_port};
use crate::transport::socket::ports::{CHECK_LEN, QUOTE_LEN};

/// Buffer size in bytes, for received datagrams of a socket and for sent datagrams of a frozen host.
pub(super) const SOCKET_BUFFER: usize = 4 << 20;

/// Port range for sockets that are bound to port 0.
pub(super) const EPHEMERAL: RangeInclusive<u16> = 49_152..=65_535;

/// Start of a datagram that reports a closed port. The start of the rejected datagram follows.
pub(super) const REPORT: &[u8] = b"port unreachable";

/// Limit of the reports from one host to another, as on Linux: a burst, and then one per interval.
const REPORT_BURST: u32 = 6;
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Index of the outermost network.
pub(super) const INTERNET: usize = 0;

/// An address in one of the networks. Private networks may contain the same addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) network: usize,
    pub(super) addr: SocketAddr,
}

impl Place {
    fn host(self) -> (usize, IpAddr) {
        (self.network, self.addr.ip())
    }
}

/// State of all networks that are connected by NATs.
pub(super) struct State {
    pub(super) seed: u64,
    /// Source of the seeds of nodes.
    pub(super) rng: fastrand::Rng,
    /// Start of the first node.
    pub(super) first_start: Option<Instant>,
    pub(super) last_generation: u64,
    pub(super) networks: Vec<Segment>,
    pub(super) hosts: BTreeMap<(usize, IpAddr), HostState>,
    /// Bound sockets.
    pub(super) ports: BTreeMap<Place, Port>,
    /// Datagrams in flight to dropped sockets. A socket that is bound to the address before they arrive receives them.
    orphans: BTreeMap<Place, Flights>,
    /// Directions between two addresses of a network.
    links: BTreeMap<(usize, IpAddr, IpAddr), Direction>,
    pub(super) names: BTreeMap<String, Vec<IpAddr>>,
    /// Replaces `names`.
    #[cfg(test)]
    pub(super) resolver: Option<super::Resolver>,
    pub(super) stats: NetworkStats,
    pub(super) reports_closed_ports: bool,
    pub(super) relays_around_cuts: bool,
    sequence: u64,
}

/// One network.
#[derive(Default)]
pub(super) struct Segment {
    pub(super) conditions: Conditions,
    /// The NAT through which hosts reach the outer network. The outermost network has none.
    gateway: Option<Gateway>,
}

/// A NAT, from the side of the private network.
struct Gateway {
    /// The outer network.
    outside: usize,
    /// Address in the outer network.
    ip: IpAddr,
    translator: Translator,
    /// Datagrams in flight to the NAT. It decides on their arrival where they go.
    flights: Flights,
}

/// A host.
pub(super) struct HostState {
    pub(super) frozen: bool,
    pub(super) blocks_udp: bool,
    pub(super) kills: u64,
    /// TCP ports, and the tasks of the streams.
    #[cfg(feature = "tunnel")]
    pub(super) listeners: BTreeMap<u16, tokio::sync::mpsc::UnboundedSender<tokio::io::DuplexStream>>,
    pub(super) streams: Vec<tokio::task::AbortHandle>,
    /// Number of further checks that draw a report although their port is open. Only tests set it.
    pub(super) rejected_checks: usize,
    /// Time at which each other host can draw a whole burst of reports again.
    next_bursts: BTreeMap<IpAddr, Instant>,
    held: VecDeque<FrozenDatagram>,
    held_bytes: usize,
    next_ephemeral: u16,
    /// The private network, if the host is a NAT.
    inside: Option<usize>,
}

impl HostState {
    pub(super) fn reset_streams(&mut self) {
        for stream in self.streams.drain(..) {
            stream.abort();
        }
    }
}

impl Default for HostState {
    fn default() -> Self {
        Self {
            frozen: false,
            blocks_udp: false,
            kills: 0,
            #[cfg(feature = "tunnel")]
            listeners: BTreeMap::new(),
            streams: Vec::new(),
            rejected_checks: 0,
            next_bursts: BTreeMap::new(),
            held: VecDeque::new(),
            held_bytes: 0,
            next_ephemeral: *EPHEMERAL.start(),
            inside: None,
        }
    }
}

/// A datagram that a frozen host sent.
struct FrozenDatagram {
    at: Place,
    to: SocketAddr,
    payload: Bytes,
}

/// Datagrams in flight, the next arrival first.
type Flights = BinaryHeap<Reverse<InFlightDatagram>>;

/// A datagram in flight, ordered by arrival time.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct InFlightDatagram {
    due: Instant,
    sequence: u64,
    from: SocketAddr,
    to: SocketAddr,
    payload: Bytes,
}

/// A bound socket, from the side of the network.
#[derive(Default)]
pub(super) struct Port {
    /// Whether the socket receives reports of closed ports.
    pub(super) receives_reports: bool,
    flights: Flights,
    arrived: VecDeque<InFlightDatagram>,
    arrived_bytes: usize,
    /// Waker of a reader that waits for datagrams.
    reader: Option<Waker>,
    /// Time at which the timer of the reader fires.
    reader_due: Option<Instant>,
}

impl Port {
    /// Takes the reader if its timer fires after this arrival.
    fn take_reader_before(&mut self, arrival: Instant) -> Option<Waker> {
        if self.reader_due.is_none_or(|due| arrival < due) { self.reader.take() } else { None }
    }

    #[cfg(test)]
    pub(super) fn in_flight(&self) -> usize {
        self.flights.len()
    }
}

impl State {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            seed,
            rng: fastrand::Rng::with_seed(seed),
            first_start: None,
            last_generation: 0,
            networks: vec![Segment::default()],
            hosts: BTreeMap::new(),
            ports: BTreeMap::new(),
            orphans: BTreeMap::new(),
            links: BTreeMap::new(),
            names: BTreeMap::new(),
            #[cfg(test)]
            resolver: None,
            stats: NetworkStats::default(),
            reports_closed_ports: false,
            relays_around_cuts: false,
            sequence: 0,
        }
    }

    /// Returns the private network behind a NAT, and adds both if necessary.
    pub(super) fn nat(&mut self, outside: usize, ip: IpAddr, nat: Nat, now: Instant) -> usize {
        self.settle_all(now);
        let host = self.hosts.entry((outside, ip)).or_default();
        let inside = *host.inside.get_or_insert(self.networks.len());
        match self.networks.get_mut(inside).and_then(|network| network.gateway.as_mut()) {
            Some(gateway) => gateway.translator.nat = nat,
            None => {
                let gateway = Gateway { outside, ip, translator: Translator::new(nat), flights: Flights::new() };
                self.networks.push(Segment { conditions: Conditions::default(), gateway: Some(gateway) });
            }
        }
        inside
    }

    /// Changes the ports of a NAT. Returns whether there is one.
    pub(super) fn rebind(&mut self, network: usize, ip: IpAddr, now: Instant) -> bool {
        self.settle_all(now);
        let inside = self.hosts.get(&(network, ip)).and_then(|host| host.inside);
        let gateway = inside.and_then(|inside| self.networks[inside].gateway.as_mut());
        gateway.map(|gateway| gateway.translator.rebind()).is_some()
    }

    /// Returns a host, and all hosts behind it if it is a NAT.
    pub(super) fn site(&mut self, network: usize, ip: IpAddr) -> Vec<(usize, IpAddr)> {
        let inside = self.hosts.entry((network, ip)).or_default().inside;
        let behind: Vec<_> = self.hosts.keys().filter(|(network, _)| Some(*network) == inside).copied().collect();
        let mut site = vec![(network, ip)];
        for (network, ip) in behind {
            site.extend(self.site(network, ip));
        }
        site
    }

    pub(super) fn link(&mut self, network: usize, from: IpAddr, to: IpAddr) -> &mut Direction {
        self.links.entry((network, from, to)).or_insert_with(|| Direction::new(self.seed, network, from, to))
    }

    pub(super) fn interface_mtu(&self, network: usize, from: IpAddr, to: IpAddr) -> usize {
        let link = self.links.get(&(network, from, to)).and_then(|link| link.conditions.as_ref());
        self.networks[network].conditions.mtu.max(link.map_or(0, |link| link.mtu))
    }

    pub(super) fn heal_all(&mut self, network: usize) {
        for (_, link) in self.links.iter_mut().filter(|((inside, ..), _)| *inside == network) {
            link.cut = false;
        }
    }

    pub(super) fn is_cut(&self, network: usize, from: IpAddr, to: IpAddr) -> bool {
        self.links.get(&(network, from, to)).is_some_and(|link| link.cut)
    }

    pub(super) fn bind(&mut self, network: usize, ip: IpAddr, port: u16, now: Instant) -> io::Result<Place> {
        let place = |port| Place { network, addr: SocketAddr::new(ip, port) };
        let port = if port == 0 {
            let next = self.hosts.entry((network, ip)).or_default().next_ephemeral;
            let free = free_port(next, EPHEMERAL, |port| !self.ports.contains_key(&place(port)));
            let (port, next) = free.ok_or(io::ErrorKind::AddrInUse)?;
            self.hosts.entry((network, ip)).or_default().next_ephemeral = next;
            port
        } else {
            port
        };
        let at = place(port);
        if self.ports.contains_key(&at) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        self.settle_gateways(network, now);
        self.settle_orphans(now);
        let flights = self.orphans.remove(&at).unwrap_or_default();
        self.ports.insert(at, Port { flights, ..Port::default() });
        Ok(at)
    }

    pub(super) fn unbind(&mut self, at: Place) -> Option<Port> {
        let mut port = self.ports.remove(&at)?;
        self.stats.unroutable += port.arrived.len() as u64;
        if !port.flights.is_empty() {
            self.orphans.insert(at, mem::take(&mut port.flights));
        }
        Some(port)
    }

    /// Returns how often the host of a socket has been killed.
    pub(super) fn kills(&self, at: Place) -> u64 {
        self.hosts.get(&at.host()).map_or(0, |host| host.kills)
    }

    /// Unbinds all sockets of a host, and returns them.
    pub(super) fn kill(&mut self, network: usize, ip: IpAddr) -> Vec<Port> {
        let host = self.hosts.entry((network, ip)).or_default();
        host.kills += 1;
        host.reset_streams();
        #[cfg(feature = "tunnel")]
        host.listeners.clear();
        let bound: Vec<Place> = self.ports.keys().filter(|at| at.host() == (network, ip)).copied().collect();
        bound.into_iter().filter_map(|at| self.unbind(at)).collect()
    }

    /// Returns whether the destination responds to a datagram of `len` bytes with the report of a closed port.
    fn draws_report(&mut self, from: IpAddr, to: Place, len: usize, now: Instant) -> bool {
        let is_cut = self.is_cut(to.network, from, to.addr.ip());
        let is_bound = self.ports.contains_key(&to);
        let Some(host) = self.hosts.get_mut(&to.host()).filter(|host| host.inside.is_none()) else { return false };
        let is_rejected = host.rejected_checks > 0 && len == CHECK_LEN;
        if !is_rejected && (is_cut || is_bound) {
            return false;
        }
        let next_burst = host.next_bursts.entry(from).or_insert(now);
        let is_allowed = *next_burst <= now + (REPORT_BURST - 1) * REPORT_INTERVAL;
        if is_allowed {
            *next_burst = now.max(*next_burst) + REPORT_INTERVAL;
            host.rejected_checks -= usize::from(is_rejected);
        }
        is_allowed
    }

    pub(super) fn thaw(&mut self, network: usize, ip: IpAddr, now: Instant) -> Vec<Waker> {
        let mut wakers = Vec::new();
        let Some(host) = self.hosts.get_mut(&(network, ip)) else {
            return wakers;
        };
        host.frozen = false;
        host.held_bytes = 0;
        for FrozenDatagram { at, to, payload } in mem::take(&mut host.held) {
            self.transmit(at, to, payload, now, &mut wakers);
        }
        let ports = self.ports.iter_mut().filter(|(at, _)| at.host() == (network, ip));
        wakers.extend(ports.filter_map(|(_, port)| port.reader.take()));
        wakers
    }

    /// Sends a datagram from a socket. Adds the readers that must be woken.
    pub(super) fn send(&mut self, at: Place, to: SocketAddr, payload: &[u8], now: Instant, wakers: &mut Vec<Waker>) {
        self.stats.sent += 1;
        // IPv6 sockets write IPv4 addresses in mapped form. Scope ids have no meaning here.
        let to = SocketAddr::new(to.ip().to_canonical(), to.port());
        let host = self.hosts.entry(at.host()).or_default();
        if host.blocks_udp {
            self.stats.cut += 1;
        } else if !host.frozen {
            self.transmit(at, to, Bytes::copy_from_slice(payload), now, wakers);
        } else if host.held_bytes + payload.len() > SOCKET_BUFFER {
            self.stats.queue_full += 1;
        } else {
            host.held_bytes += payload.len();
            host.held.push_back(FrozenDatagram { at, to, payload: Bytes::copy_from_slice(payload) });
        }
    }

    /// Transmits a datagram to another host. Adds the readers that must be woken.
    fn transmit(&mut self, at: Place, to: SocketAddr, payload: Bytes, now: Instant, wakers: &mut Vec<Waker>) {
        let receives_reports = self.ports.get(&at).is_some_and(|port| port.receives_reports);
        let Some(at) = self.leave(at, to, now) else { return };
        let reached = Place { network: at.network, addr: to };
        // A report draws no report.
        if receives_reports
            && !payload.starts_with(REPORT)
            && self.draws_report(at.addr.ip(), reached, payload.len(), now)
        {
            self.stats.unroutable += 1;
            self.stats.sent += 1;
            let report = [REPORT, &payload[..payload.len().min(QUOTE_LEN)]].concat();
            return self.transmit(reached, at.addr, report.into(), now, wakers);
        }
        let inside = self.hosts.get(&reached.host()).and_then(|host| host.inside);
        if at.addr.is_ipv4() != to.is_ipv4() || inside.is_none() && !self.ports.contains_key(&reached) {
            self.stats.unroutable += 1;
            return;
        }
        let Self { links, networks, ports, stats, sequence, seed, .. } = self;
        let network = at.network;
        let from = at.addr.ip();
        let link =
            links.entry((network, from, to.ip())).or_insert_with(|| Direction::new(*seed, network, from, to.ip()));
        let arrivals = link.transmit(payload.len(), now, &networks[network].conditions, stats);
        let gateway = inside.and_then(|inside| networks[inside].gateway.as_mut());
        let flights = gateway.map(|gateway| &mut gateway.flights);
        let Some(flights) = flights.or_else(|| ports.get_mut(&reached).map(|port| &mut port.flights)) else { return };
        for due in arrivals.into_iter().flatten() {
            flights.push(Reverse(InFlightDatagram {
                due,
                sequence: *sequence,
                from: at.addr,
                to,
                payload: payload.clone(),
            }));
            *sequence += 1;
        }
        let Some(earliest) = arrivals.into_iter().flatten().min() else { return };
        // Settling enforces the size of the buffer even if the socket is not read.
        match inside {
            Some(inside) => self.settle_network(inside, earliest, now, wakers),
            None => {
                self.settle(reached, now);
                wakers.extend(self.ports.get_mut(&reached).and_then(|port| port.take_reader_before(earliest)));
            }
        }
    }

    /// Passes a datagram through NATs until it is in the network of its destination. Returns its source address there,
    /// or `None` if it was dropped.
    fn leave(&mut self, mut at: Place, to: SocketAddr, now: Instant) -> Option<Place> {
        while !self.hosts.contains_key(&(at.network, to.ip())) && at.addr.is_ipv4() == to.is_ipv4() {
            self.settle_gateways(at.network, now);
            let is_cut = self.is_cut(at.network, at.addr.ip(), to.ip());
            let Some(gateway) = &mut self.networks[at.network].gateway else { break };
            if is_cut || self.hosts[&(gateway.outside, gateway.ip)].blocks_udp {
                self.stats.cut += 1;
                return None;
            }
            let returns = gateway.ip == to.ip();
            let port = gateway.translator.outbound(at.addr, to, now);
            let Some(port) = port.filter(|_| !returns || gateway.translator.nat.hairpinning) else {
                self.stats.filtered += 1;
                return None;
            };
            at = Place { network: gateway.outside, addr: SocketAddr::new(gateway.ip, port) };
        }
        Some(at)
    }

    /// Lets the NATs around a network process the datagrams that have arrived, the outermost first.
    fn settle_gateways(&mut self, inside: usize, now: Instant) {
        let Some(gateway) = &self.networks[inside].gateway else { return };
        let outside = gateway.outside;
        let ip = gateway.ip;
        self.settle_gateways(outside, now);
        while let Some(gateway) = &mut self.networks[inside].gateway
            && let Some(Reverse(mut flight)) = pop_due(&mut gateway.flights, now)
        {
            let from = flight.from;
            let is_cut = self.links.get(&(outside, from.ip(), ip)).is_some_and(|link| link.cut);
            if is_cut || self.hosts[&(outside, ip)].blocks_udp {
                self.stats.cut += 1;
                continue;
            }
            let Some(to) = gateway.translator.inbound(from, flight.to.port(), flight.due) else {
                self.stats.filtered += 1;
                continue;
            };
            flight.to = to;
            let reached = Place { network: inside, addr: to };
            let nested = self.hosts.get(&reached.host()).and_then(|host| host.inside);
            let nested = nested.and_then(|nested| self.networks[nested].gateway.as_mut());
            if let Some(gateway) = nested {
                gateway.flights.push(Reverse(flight));
            } else if let Some(port) = self.ports.get_mut(&reached) {
                port.flights.push(Reverse(flight));
            } else {
                self.stats.unroutable += 1;
            }
        }
    }

    /// Settles all sockets behind a NAT. Adds the readers whose timers fire after `earliest`, because the NAT decides
    /// only on arrival which of them receives the datagram.
    fn settle_network(&mut self, inside: usize, earliest: Instant, now: Instant, wakers: &mut Vec<Waker>) {
        let bound: Vec<Place> = self.ports.keys().filter(|at| at.network == inside).copied().collect();
        for at in bound {
            self.settle(at, now);
            wakers.extend(self.ports.get_mut(&at).and_then(|port| port.take_reader_before(earliest)));
        }
        let is_nested = |network: &Segment| network.gateway.as_ref().is_some_and(|gateway| gateway.outside == inside);
        // Private networks are added after the network that contains them.
        for nested in inside + 1..self.networks.len() {
            if is_nested(&self.networks[nested]) {
                self.settle_network(nested, earliest, now, wakers);
            }
        }
    }

    /// Moves the datagrams that have arrived into the buffer of a socket.
    fn settle(&mut self, at: Place, now: Instant) {
        self.settle_gateways(at.network, now);
        let is_blocked = self.hosts.get(&at.host()).is_some_and(|host| host.blocks_udp);
        let Self { ports, links, stats, .. } = self;
        let Some(port) = ports.get_mut(&at) else { return };
        while let Some(Reverse(flight)) = pop_due(&mut port.flights, now) {
            if is_blocked || links.get(&(at.network, flight.from.ip(), at.addr.ip())).is_some_and(|link| link.cut) {
                stats.cut += 1;
            } else if port.arrived_bytes + flight.payload.len() > SOCKET_BUFFER {
                stats.queue_full += 1;
            } else {
                port.arrived_bytes += flight.payload.len();
                port.arrived.push_back(flight);
            }
        }
    }

    fn settle_orphans(&mut self, now: Instant) {
        let Self { orphans, stats, .. } = self;
        orphans.retain(|_, flights| {
            while pop_due(flights, now).is_some() {
                stats.unroutable += 1;
            }
            !flights.is_empty()
        });
    }

    /// Moves arrived datagrams into the buffers of all sockets, so that a following change does not affect them.
    pub(super) fn settle_all(&mut self, now: Instant) {
        for network in 0..self.networks.len() {
            self.settle_gateways(network, now);
        }
        let bound: Vec<Place> = self.ports.keys().copied().collect();
        for at in bound {
            self.settle(at, now);
        }
        self.settle_orphans(now);
    }

    /// Fills buffers with received datagrams. If there are none, registers the reader to be woken, and returns zero and
    /// the time of the next arrival.
    pub(super) fn receive(
        &mut self,
        at: Place,
        now: Instant,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
        reader: &mut Option<Waker>,
    ) -> (usize, Option<Instant>) {
        self.settle(at, now);
        let frozen = self.hosts.get(&at.host()).is_some_and(|host| host.frozen);
        let next_at_gateways = self.next_at_gateways(at.network);
        let Some(port) = self.ports.get_mut(&at) else {
            return (0, None);
        };
        let mut count = 0;
        if !frozen {
            for (buf, meta) in bufs.iter_mut().zip(meta) {
                let Some(flight) = port.arrived.pop_front() else { break };
                port.arrived_bytes -= flight.payload.len();
                self.stats.delivered += 1;
                self.stats.bytes_delivered += flight.payload.len() as u64;
                // Truncate the datagram if the buffer is too short, as a real socket does.
                let len = flight.payload.len().min(buf.len());
                buf[..len].copy_from_slice(&flight.payload[..len]);
                *meta = RecvMeta { addr: flight.from, len, stride: len, ecn: None, dst_ip: Some(at.addr.ip()) };
                count += 1;
            }
        }
        if count > 0 {
            return (count, None);
        }
        mem::swap(&mut port.reader, reader);
        port.reader_due =
            port.flights.peek().map(|Reverse(flight)| flight.due).into_iter().chain(next_at_gateways).min();
        (0, port.reader_due)
    }

    /// Returns the time of the next arrival at the NATs around a network.
    fn next_at_gateways(&self, inside: usize) -> Option<Instant> {
        let gateway = self.networks[inside].gateway.as_ref()?;
        let next = gateway.flights.peek().map(|Reverse(flight)| flight.due);
        next.into_iter().chain(self.next_at_gateways(gateway.outside)).min()
    }
}

fn pop_due(flights: &mut Flights, now: Instant) -> Option<Reverse<InFlightDatagram>> {
    if flights.peek()?.0.due <= now { flights.pop() } else { None }
}
