//! An in-memory UDP network for whole nodes.
//!
//! QUIC runs on it unchanged: handshakes, retransmission, congestion control and migration are quinn's own. Only the
//! sockets are replaced. Their datagrams wait in a heap until tokio's clock reaches the arrival time. With a paused
//! clock, an idle minute costs almost nothing, and faults occur at exact times.
//!
//! Private networks are connected to the outer network by [`Nat`]s, which translate addresses and drop unsolicited
//! datagrams.
//!
//! This is not a model of the Internet. Each host has one address, the two directions between two hosts are
//! independent, and datagrams to an unbound port disappear, unless [`Network::report_closed_ports`] is used. It is not a
//! scheduler either: all nodes share one runtime, so the network of a host can be stopped, but not its tasks.
//!
//! tokio's timers fire at whole milliseconds after the start of the runtime. Arrival times have nanosecond precision
//! and determine the order of datagrams, but a receiver gets a datagram at the first whole millisecond at or after its
//! arrival.

pub(crate) mod conditions;
pub(crate) mod nat;
pub(super) mod socket;
mod state;
#[cfg(feature = "tunnel")]
pub(super) mod streams;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::{fmt, io};

use quinn::AsyncUdpSocket;
use tokio::time::Instant;

use self::conditions::Conditions;
use self::nat::Nat;
use self::socket::Socket;
use self::state::{INTERNET, State};
use super::socket::ports::Reports;

/// Generation of the first node of a network: the start of 2050. A generation that a test takes from the real clock, to
/// simulate a clock that is behind, is therefore lower.
const FIRST_GENERATION: u64 = 2_524_608_000_000_000;

/// Counters of the datagrams on a [`Network`].
///
/// Requires the feature `sim`.
///
/// `sent + duplicated` always equals the sum of `delivered`, `lost`, `cut`, `too_large`, `queue_full`, `filtered`,
/// `unroutable` and the datagrams that are in flight, held for a frozen host or not yet read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NetworkStats {
    /// Datagrams that sockets sent.
    pub sent: u64,
    /// Datagrams that sockets returned to their readers, including duplicates.
    pub delivered: u64,
    /// Datagrams lost at random.
    pub lost: u64,
    /// Datagrams that were sent a second time at random.
    pub duplicated: u64,
    /// Datagrams that were delayed at random.
    pub reordered: u64,
    /// Datagrams dropped by a cut.
    pub cut: u64,
    /// Datagrams larger than the MTU.
    pub too_large: u64,
    /// Datagrams dropped because a buffer was full: the queue of a bandwidth limit, or the buffer of a socket or frozen
    /// host.
    pub queue_full: u64,
    /// Datagrams dropped by a [`Nat`]: unsolicited ones, and those to its own public address without hairpinning.
    pub filtered: u64,
    /// Datagrams to unbound ports, and datagrams that a socket had not read when it was dropped.
    pub unroutable: u64,
    /// Bytes of UDP payload in the delivered datagrams.
    pub bytes_delivered: u64,
}

/// An in-memory network. Cheap to clone; all clones share the network.
///
/// Requires the feature `sim`.
///
/// Hosts can reach each other as soon as they exist. The seed determines the random faults separately for each
/// direction between two hosts, so traffic elsewhere does not change them.
///
/// Faults can be set for addresses that have no host yet. Use the network only within the runtime whose clock it
/// follows.
///
/// ```
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), distribute::Error> {
/// use std::net::IpAddr;
/// use distribute::{Cookie, Effect, Method, Node, sim};
///
/// const PRICE: Method<u64, u64> = Method::new("shop.price");
///
/// let (network, cookie) = (sim::Network::new(1), Cookie::generate());
/// let [a, b] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
/// let shop = Node::member("shop@10.0.0.1", cookie.clone()).network(&network.host(a)).start().await?;
/// let desk = Node::member("desk@10.0.0.2", cookie).network(&network.host(b)).start().await?;
/// shop.handle(PRICE, |item| async move { 3 * item })?;
///
/// network.cut(a, b);
/// assert_eq!(desk.call(shop.name(), PRICE, 5).await.unwrap_err().effect(), Effect::NotDone);
/// network.heal(a, b);
/// assert_eq!(desk.call(shop.name(), PRICE, 5).await?, 15);
/// # Ok(()) }
/// ```
///
/// # Repeating a run
/// The seed also determines the random choices of the nodes: probes, gossip, elections, load balancing, and the delays of
/// retried calls and restarted actors. Generations follow the time of the network, which is the start of 2050 when the
/// first node starts. In a runtime with `start_paused`, the same program and the same seed therefore repeat a run. A later
/// `tokio::time::pause` is not enough, because it stops the clock at a random fraction of a millisecond.
///
/// A test can thus try many seeds, and repeat a failed seed with the same build. Give each run a runtime of its own, so
/// that no tasks of earlier nodes remain. The placement of entities follows the seed too.
///
/// These things do not depend on the seed:
/// - Secrets and identifiers: cookies, keys, connection ids and trace ids. The signatures of ECDSA certificates vary in size.
/// - The time of day, as in log events and in the validity of certificates.
/// - Work on other threads, such as that of a database.
/// - The delays of [`Retry::run`](crate::Retry::run), which belongs to no node.
/// - The program's own use of `tokio::select!` without `biased`, and of the order of a `HashMap`.
/// - The order in which tokio wakes several tasks that wait for the same state, such as the readiness of one node.
#[derive(Clone)]
pub struct Network {
    state: Arc<Mutex<State>>,
    /// Index of this network in the state.
    index: usize,
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.lock();
        f.debug_struct("Network")
            .field("seed", &state.seed)
            .field("hosts", &state.hosts.keys().filter(|(network, _)| *network == self.index).count())
            .field("sockets", &state.ports.keys().filter(|at| at.network == self.index).count())
            .field("counters", &state.stats)
            .finish_non_exhaustive()
    }
}

impl Network {
    /// Creates a network without hosts. The seed determines all random faults, and the random choices of the nodes.
    pub fn new(seed: u64) -> Self {
        Self { state: Arc::new(Mutex::new(State::new(seed))), index: INTERNET }
    }

    /// Returns the host with this address, and adds it if necessary.
    pub fn host(&self, ip: impl Into<IpAddr>) -> Host {
        let ip = ip.into().to_canonical();
        self.lock().hosts.entry((self.index, ip)).or_default();
        Host { network: self.clone(), ip, kills: 0 }
    }

    /// Returns the private network behind a NAT with this public address, and adds both if necessary. Otherwise changes
    /// the behaviour of the NAT; mappings remain.
    ///
    /// Hosts of the private network reach each other directly, and all others through the NAT. Two private networks may
    /// contain the same addresses, and a private network may contain another NAT. The methods for conditions and faults
    /// apply to one network: `home.cut(a, b)` concerns two hosts at home, and `internet.cut(nat, c)` all traffic between
    /// the NAT and `c`. `home.cut(a, c)` disconnects a single host at home from an outside address. NATs add no latency.
    ///
    /// For a host with a firewall but without address translation, give the host the address of its NAT.
    pub fn nat(&self, public_ip: impl Into<IpAddr>, nat: Nat) -> Self {
        let index = self.lock().nat(self.index, public_ip.into().to_canonical(), nat, Instant::now());
        Self { state: self.state.clone(), index }
    }

    /// Sets the addresses of a DNS name and replaces earlier ones. Names are case-insensitive, and the same in all private
    /// networks.
    pub fn set_dns(&self, name: &str, ips: &[IpAddr]) {
        let ips = ips.iter().map(IpAddr::to_canonical).collect();
        self.lock().names.insert(dns_key(name), ips);
    }

    /// Replaces DNS by a function, which receives each name as it is looked up.
    #[cfg(test)]
    pub(crate) fn set_resolver(&self, resolver: impl FnMut(&str) -> DnsResponse + Send + 'static) {
        self.lock().resolver = Some(Box::new(resolver));
    }

    /// Sets the conditions of all directions without conditions of their own. Datagrams in flight keep the old
    /// conditions.
    ///
    /// This test measures the time to join over a lossy path. Each seed gives the same result every time:
    ///
    /// ```rust
    /// use std::time::Duration;
    ///
    /// use distribute::{Cookie, Node, sim};
    ///
    /// /// Returns the time that a node takes to join over a lossy path.
    /// #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// async fn time_to_join(seed: u64) -> Result<Duration, distribute::Error> {
    ///     let network = sim::Network::new(seed);
    ///     // Each direction has 20 ms and 1,250,000 bytes per second.
    ///     network.set_conditions(sim::Conditions::default().latency(Duration::from_millis(20)).bandwidth(1_250_000).loss(0.1));
    ///     let cookie = Cookie::generate();
    ///     let node = |host: u8| {
    ///         Node::member(format!("n@10.0.0.{host}"), cookie.clone()).network(&network.host([10, 0, 0, host]))
    ///     };
    ///     let start = tokio::time::Instant::now();
    ///     let first = node(1).start().await?;
    ///     let second = node(2).join(first.name()).start().await?;
    ///     second.ready().await?;
    ///     Ok(start.elapsed())
    /// }
    ///
    /// fn main() -> Result<(), distribute::Error> { // in a test: #[test]
    ///     for seed in 0..5 {
    ///         assert_eq!(time_to_join(seed)?, time_to_join(seed)?, "seed {seed}");
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn set_conditions(&self, conditions: Conditions) {
        self.lock().networks[self.index].conditions = conditions;
    }

    /// Sets the conditions of one direction.
    ///
    /// For a host behind a NAT, pass the public address of the NAT.
    pub fn set_conditions_between(&self, from: IpAddr, to: IpAddr, conditions: Conditions) {
        self.lock().link(self.index, from.to_canonical(), to.to_canonical()).conditions = Some(conditions);
    }

    /// Cuts both directions between two hosts.
    ///
    /// A datagram is dropped if the cut exists when it is sent or when it arrives. Datagrams in flight are therefore
    /// dropped too, unless the cut is healed before they arrive. Datagrams that have reached the receiving socket are
    /// still delivered. See also [`relay_around_cuts`](Self::relay_around_cuts).
    pub fn cut(&self, a: IpAddr, b: IpAddr) {
        self.set_cut(&[(a, b), (b, a)], true);
    }

    /// Cuts one direction: `to` no longer receives datagrams from `from`. The other direction does not change.
    pub fn cut_one_way(&self, from: IpAddr, to: IpAddr) {
        self.set_cut(&[(from, to)], true);
    }

    /// Removes the cuts between two hosts, in both directions.
    pub fn heal(&self, a: IpAddr, b: IpAddr) {
        self.set_cut(&[(a, b), (b, a)], false);
    }

    /// Removes all cuts. Conditions and frozen hosts do not change.
    pub fn heal_all(&self) {
        let mut state = self.lock();
        state.settle_all(Instant::now());
        state.heal_all(self.index);
    }

    /// Cuts all hosts of one side from all hosts of the other. Earlier cuts remain.
    pub fn partition(&self, one_side: &[IpAddr], other_side: &[IpAddr]) {
        let pairs = one_side.iter().flat_map(|&a| other_side.iter().flat_map(move |&b| [(a, b), (b, a)]));
        self.set_cut(&pairs.collect::<Vec<_>>(), true);
    }

    /// Drops all datagrams from and to a host, as a firewall does, or lets them pass again. They count as
    /// [`cut`](NetworkStats::cut). Tunnels continue: their TCP connections have the latency and bandwidth of the path, and
    /// each loss delays them by a round trip. Hosts behind a blocked NAT still reach each other.
    ///
    /// With a `shop` that listens for tunnels at `10.0.0.1:80`:
    ///
    /// ```rust
    /// use distribute::{Cookie, Node, sim};
    ///
    /// # #[cfg(feature = "tunnel")]
    /// async fn survives_reset(network: &sim::Network, shop: &Node, cookie: Cookie) -> Result<(), distribute::Error> {
    ///     let laptop = network.host([10, 0, 0, 2]);
    ///     network.block_udp(laptop.ip(), true); // forces the node into its tunnel
    ///     let office = Node::member("office@laptop", cookie).network(&laptop).tunnel("ws://10.0.0.1").start().await?;
    ///     office.ready().await?;
    ///     network.reset_streams(laptop.ip()); // breaks the tunnel
    ///     office.ping(shop.name()).await?;
    ///     Ok(())
    /// }
    /// ```
    pub fn block_udp(&self, ip: IpAddr, is_blocked: bool) {
        let mut state = self.lock();
        state.settle_all(Instant::now());
        state.hosts.entry((self.index, ip.to_canonical())).or_default().blocks_udp = is_blocked;
    }

    /// Stops the network of a host, or of all present hosts behind a NAT.
    ///
    /// Datagrams from and to the host are held, as in the buffers of a stopped process: 4 MiB of sent datagrams, and 4
    /// MiB of received ones for each socket. Datagrams that do not fit are dropped. The tasks and timers of the host
    /// continue, because a runtime cannot stop some of its tasks.
    pub fn freeze(&self, ip: IpAddr) {
        for host in self.site(ip) {
            self.lock().hosts.entry(host).or_default().frozen = true;
        }
    }

    /// Restarts the network of a frozen host. Held datagrams are delivered in order.
    pub fn thaw(&self, ip: IpAddr) {
        for (network, ip) in self.site(ip) {
            let wakers = self.lock().thaw(network, ip, Instant::now());
            wake(wakers);
        }
    }

    /// Closes all sockets of a host, as if its processes had been killed. Their peers are not notified.
    ///
    /// The ports are free for new nodes. The tasks of the old nodes continue, but reach no other node. The address of a NAT
    /// selects all hosts behind it.
    ///
    /// To simulate a killed process, also abort your own tasks of that host, and call
    /// [`report_closed_ports`](Self::report_closed_ports) before the nodes start.
    pub fn kill(&self, ip: IpAddr) {
        for (network, ip) in self.site(ip) {
            let ports = self.lock().kill(network, ip);
            // Their wakers may own sockets, so they are dropped without the lock.
            drop(ports);
        }
    }

    fn site(&self, ip: IpAddr) -> Vec<(usize, IpAddr)> {
        self.lock().site(self.index, ip.to_canonical())
    }

    /// Lets hosts report closed ports, as real hosts do with ICMP. Members then declare a [killed](Self::kill) node dead
    /// within a second. Applies to all private networks and the outer network, and to the nodes that start afterwards.
    ///
    /// These nodes send the checks that they send on Linux, and [`stats`](Self::stats) counts checks and reports. A
    /// report takes the time of the way back. As on Linux, a host sends each other host a burst of six reports, and
    /// then one per second. NATs and the hosts behind them send no reports to the outside.
    pub fn report_closed_ports(&self) {
        self.lock().reports_closed_ports = true;
    }

    pub(crate) fn reports_closed_ports(&self) -> bool {
        self.lock().reports_closed_ports
    }

    /// Lets two members whose direct path fails communicate through a third one, as they do on a real network. Without
    /// this, the calls across a [`cut`](Self::cut) fail, and only outbound-only nodes use relays.
    ///
    /// Applies to all private networks and the outer network, and to the nodes that start afterwards.
    pub fn relay_around_cuts(&self) {
        self.lock().relays_around_cuts = true;
    }

    pub(crate) fn relays_around_cuts(&self) -> bool {
        self.lock().relays_around_cuts
    }

    /// Responds to the next `count` checks of a host with a report, although the port is open.
    #[cfg(test)]
    pub(crate) fn reject_checks(&self, ip: IpAddr, count: usize) {
        self.lock().hosts.entry((self.index, ip)).or_default().rejected_checks = count;
    }

    /// Changes the public ports of a NAT, as after its restart.
    ///
    /// Hosts behind the NAT get a new port with the next datagram. Datagrams to previous ports are dropped, even those in
    /// flight. Peers that sent the first datagram to a [forwarded port](Nat::forward) still get responses from this port.
    ///
    /// # Panics
    /// Panics if no NAT has this address.
    pub fn rebind(&self, nat_ip: IpAddr) {
        let is_nat = self.lock().rebind(self.index, nat_ip.to_canonical(), Instant::now());
        assert!(is_nat, "no NAT has the address {nat_ip}; add it with `Network::nat`");
    }

    /// Returns the counters of the network, including private networks and the outer network.
    pub fn stats(&self) -> NetworkStats {
        let mut state = self.lock();
        state.settle_all(Instant::now());
        state.stats
    }

    /// Returns a generator for a node, which depends on the seed and on the number of earlier generators.
    pub(super) fn fork_rng(&self) -> fastrand::Rng {
        self.lock().rng.fork()
    }

    /// Returns the time of the network in microseconds since 1970. Each result is higher than the previous one, even if
    /// the clock is paused.
    pub(super) fn new_generation(&self) -> u64 {
        let mut state = self.lock();
        let elapsed = state.first_start.get_or_insert_with(Instant::now).elapsed();
        let time = FIRST_GENERATION + elapsed.as_micros() as u64;
        state.last_generation = time.max(state.last_generation + 1);
        state.last_generation
    }

    fn set_cut(&self, directions: &[(IpAddr, IpAddr)], cut: bool) {
        let mut state = self.lock();
        state.settle_all(Instant::now());
        for (from, to) in directions {
            state.link(self.index, from.to_canonical(), to.to_canonical()).cut = cut;
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A machine with one address on a [`Network`]. Cheap to clone; all clones refer to the same host.
///
/// Requires the feature `sim`.
#[derive(Clone)]
pub struct Host {
    network: Network,
    ip: IpAddr,
    /// Number of kills of the host before the start of the node that has this value. A killed node opens no streams.
    #[cfg_attr(not(feature = "tunnel"), expect(dead_code))]
    kills: u64,
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Host").field(&self.ip).finish()
    }
}

impl Host {
    /// Returns the address of the host.
    pub fn ip(&self) -> IpAddr {
        self.ip
    }

    /// Returns the network of the host.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Returns the host for a node that starts now.
    pub(super) fn for_new_node(&self) -> Self {
        let kills = self.network.lock().hosts[&(self.network.index, self.ip)].kills;
        Self { kills, ..self.clone() }
    }

    /// Returns the largest datagram that the host can send towards an address: that of its network, or that of their
    /// link if it is larger.
    pub(super) fn interface_mtu(&self, to: IpAddr) -> u16 {
        let mtu = self.network.lock().interface_mtu(self.network.index, self.ip, to.to_canonical());
        mtu.try_into().unwrap_or(u16::MAX)
    }

    /// Binds a UDP socket that receives no reports of closed ports.
    #[cfg(test)]
    pub(crate) fn bind(&self, port: u16) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        self.bind_with(port, None)
    }

    /// Binds a UDP socket. Port 0 selects a free port. Dropping the socket frees the port.
    ///
    /// Use the socket for an endpoint with [`quinn::TokioRuntime`], whose timers follow tokio's paused clock.
    pub(super) fn bind_with(&self, port: u16, reports: Option<Arc<Reports>>) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let mut state = self.network.lock();
        let at = state.bind(self.network.index, self.ip, port, Instant::now())?;
        state.ports.entry(at).or_default().receives_reports = reports.is_some();
        let network = self.network.clone();
        let kills = state.kills(at);
        Ok(Arc::new(Socket { network, at, kills, reports, timer: Mutex::new(None) }))
    }

    /// Looks up a DNS name.
    #[cfg_attr(not(test), expect(clippy::unused_async, reason = "only the resolvers of tests take time"))]
    pub(crate) async fn look_up(&self, dns_name: &str) -> io::Result<Vec<IpAddr>> {
        #[cfg(test)]
        let response = self.network.lock().resolver.as_mut().map(|resolver| resolver(dns_name));
        #[cfg(test)]
        if let Some((delay, result)) = response {
            tokio::time::sleep(delay).await;
            return result;
        }
        Ok(self.resolve(dns_name))
    }

    /// Returns the addresses of a DNS name, or none if the network does not have the name.
    pub(crate) fn resolve(&self, dns_name: &str) -> Vec<IpAddr> {
        self.network.lock().names.get(&dns_key(dns_name)).cloned().unwrap_or_default()
    }
}

/// Duration and result of a lookup.
#[cfg(test)]
pub(crate) type DnsResponse = (std::time::Duration, io::Result<Vec<IpAddr>>);

#[cfg(test)]
type Resolver = Box<dyn FnMut(&str) -> DnsResponse + Send>;

fn dns_key(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

/// Wakes tasks. Call this without the lock, because a waker may run any code.
fn wake(wakers: Vec<Waker>) {
    for waker in wakers {
        waker.wake();
    }
}
