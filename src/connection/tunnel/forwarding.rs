//! The channels of an authenticated tunnel, on its server.
//!
//! A channel leads only to an address at which the server itself has authenticated the member. Otherwise a member could
//! advertise the address of any UDP service in the network of the server, and reach it through a tunnel.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::control::ControlReader;
use crate::connection::race::race_udp;
use crate::id::{NodeId, NodeName};
use crate::shared::Shared;
use crate::transport::connection::Sender;
use crate::transport::tunnel::channels::Channels;
use crate::transport::tunnel::exit::Exit;
use crate::transport::tunnel::routes::Route;
use crate::util::sync::lock;
use crate::util::tasks::SpawnBoxed;
use crate::views::members::MemberView;
use crate::wire::tunnel::{CONTROL_CHANNEL, ChannelFailure, ChannelId, TunnelFrame};
use crate::wire::{CloseCode, Purpose};

/// Maximum number of requests of one tunnel that are handled at once.
const MAX_LOOKUPS: usize = 128;

/// Time for which a request waits for an unknown member, of which the tunnelled node may have learned first.
const NEW_MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for which all tunnels share the result of one handshake with a member.
const ADDRESS_RETENTION: Duration = Duration::from_secs(1);

/// Interval at which the members of the channels are checked. A channel closes at the second failed check, because the
/// connections of a member that has left still deliver data.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The recent handshakes of a server with members.
#[derive(Default)]
pub(super) struct MemberAddresses(Mutex<BTreeMap<NodeId, Arc<Handshake>>>);

struct Handshake {
    started: Instant,
    address: OnceCell<Option<SocketAddr>>,
}

/// Returns the id of a live member that accepts connections.
fn dialable(members: &MemberView, name: &NodeName) -> Option<NodeId> {
    members.member(name).filter(|member| member.state.is_live() && !member.outbound_only).map(|member| member.id)
}

impl MemberAddresses {
    async fn look_up(&self, shared: &Shared, name: &NodeName) -> Result<(NodeId, SocketAddr), ChannelFailure> {
        let known = timeout(NEW_MEMBER_TIMEOUT, shared.members.wait_for(|members| dialable(members, name))).await;
        let member = known.ok().flatten().ok_or(ChannelFailure::NoMember)?;
        let dial = async || {
            let dialling = Box::pin(race_udp(shared, name, Purpose::Session));
            // The tunnelled node must get the cause before its own time limit.
            let connection = timeout(shared.config.connect_timeout * 3 / 4, dialling).await.ok()?.ok()?;
            connection.close(CloseCode::NORMAL, b"");
            Some(connection.address())
        };
        let address = *self.handshake_with(&member).address.get_or_init(dial).await;
        Ok((member, address.ok_or(ChannelFailure::Unreachable)?))
    }

    fn handshake_with(&self, member: &NodeId) -> Arc<Handshake> {
        let now = Instant::now();
        let mut recent = lock(&self.0);
        recent.retain(|_, handshake| now < handshake.started + ADDRESS_RETENTION);
        let start = || Arc::new(Handshake { started: now, address: OnceCell::new() });
        recent.entry(member.clone()).or_insert_with(start).clone()
    }
}

/// A channel to another member.
struct Channel {
    id: ChannelId,
    member: NodeId,
    has_failed_check: bool,
}

/// Dropping it closes the channels.
pub(super) struct Forwarder {
    shared: Arc<Shared>,
    addresses: Arc<MemberAddresses>,
    /// Virtual address of the tunnelled node.
    ip: Ipv4Addr,
    channels: Arc<Channels>,
    exit: Arc<Exit>,
    /// The channel to this node, which needs no UDP.
    own: Option<(ChannelId, Route)>,
    others: BTreeMap<NodeName, Channel>,
    /// The latest lookup for each member. An earlier one may end later, with an outdated result.
    latest: HashMap<NodeName, tokio::task::Id>,
    lookups: JoinSet<Lookup>,
}

struct Lookup {
    channel: ChannelId,
    name: NodeName,
    result: Result<(NodeId, SocketAddr), ChannelFailure>,
}

impl Forwarder {
    pub(super) fn new(
        shared: Arc<Shared>,
        addresses: Arc<MemberAddresses>,
        ip: Ipv4Addr,
        channels: Arc<Channels>,
    ) -> io::Result<Self> {
        let endpoint = shared.endpoint().ok_or(io::ErrorKind::NotConnected)?;
        let exit = Arc::new(Exit::bind(&endpoint, channels.clone())?);
        let others = BTreeMap::new();
        let latest = HashMap::new();
        Ok(Self { shared, addresses, ip, channels, exit, own: None, others, latest, lookups: JoinSet::new() })
    }

    /// Serves the tunnel until its control connection ends.
    pub(super) async fn run(&mut self, mut sender: Sender, mut reader: ControlReader) {
        let connection = reader.connection.clone();
        let exit = self.exit.clone();
        let mut receiving = JoinSet::new();
        receiving.spawn_boxed(async move { exit.receive().await });
        tokio::select! {
            biased;
            _ = connection.closed() => {}
            _ = receiving.join_next() => {}
            _ = self.serve(&mut sender, &mut reader) => connection.close(CloseCode::PROTOCOL_VIOLATION, b""),
        }
        // The last packets of a stopping node tell its peers that the connections are closed.
        let is_stopping = connection.is_closed() && connection.closed().await.code() == Some(CloseCode::SHUTDOWN);
        if !is_stopping {
            for channel in self.others.values() {
                self.exit.close(channel.id);
            }
        }
    }

    async fn serve(&mut self, sender: &mut Sender, reader: &mut ControlReader) -> Option<Infallible> {
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let responses = tokio::select! {
                biased;
                _ = checks.tick() => self.close_ended(),
                Some(ended) = self.lookups.join_next_with_id() => {
                    let (task, lookup) = ended.ok()?;
                    Vec::from_iter(self.on_lookup(task, lookup))
                }
                frame = reader.next(), if self.lookups.len() < MAX_LOOKUPS => match frame? {
                    TunnelFrame::Open { channel, member } if channel != CONTROL_CHANNEL => {
                        Vec::from_iter(self.on_request(channel, member))
                    }
                    _ => return None,
                },
            };
            for response in responses {
                // A peer that reads no responses must not suspend the checks.
                timeout(self.shared.config.connection.frame_timeout, sender.write(&response.encode()))
                    .await
                    .ok()?
                    .ok()?;
            }
        }
    }

    fn on_request(&mut self, channel: ChannelId, name: NodeName) -> Option<TunnelFrame> {
        if name == *self.shared.id().name() {
            self.open_own(channel);
            return Some(TunnelFrame::Opened { channel });
        }
        let shared = self.shared.clone();
        let addresses = self.addresses.clone();
        let key = name.clone();
        let lookup = async move { Lookup { result: addresses.look_up(&shared, &name).await, channel, name } };
        self.latest.insert(key, self.lookups.spawn(lookup).id());
        None
    }

    fn open_own(&mut self, channel: ChannelId) {
        self.own.take_if(|(earlier, _)| *earlier != channel);
        if self.own.is_none() {
            self.exit.close(channel);
            self.own = Some((channel, self.shared.tunnels.routes.add(self.ip, &self.channels, channel)));
            self.channels.set_open(channel, true);
        }
    }

    fn on_lookup(&mut self, task: tokio::task::Id, Lookup { channel, name, result }: Lookup) -> Option<TunnelFrame> {
        if self.latest.get(&name) != Some(&task) {
            return None;
        }
        self.latest.remove(&name);
        match result {
            Ok((member, address)) => {
                self.own.take_if(|(own, _)| *own == channel);
                let replaced = self.others.insert(name, Channel { id: channel, member, has_failed_check: false });
                if let Some(replaced) = replaced.filter(|replaced| replaced.id != channel) {
                    self.exit.close(replaced.id);
                }
                self.exit.open(channel, address);
                Some(TunnelFrame::Opened { channel })
            }
            // A member that rejects handshakes may still serve its connections.
            Err(_) if self.others.get(&name).is_some_and(|open| open.id == channel) => {
                Some(TunnelFrame::Opened { channel })
            }
            Err(reason) => Some(TunnelFrame::Closed { channel, reason }),
        }
    }

    /// Closes the channels to generations that are no live members any more.
    fn close_ended(&mut self) -> Vec<TunnelFrame> {
        let mut frames = Vec::new();
        self.others.retain(|name, channel| {
            let has_ended = dialable(&self.shared.members, name).as_ref() != Some(&channel.member);
            let is_closed = has_ended && channel.has_failed_check;
            channel.has_failed_check = has_ended;
            if is_closed {
                self.exit.close(channel.id);
                frames.push(TunnelFrame::Closed { channel: channel.id, reason: ChannelFailure::NoMember });
            }
            !is_closed
        });
        frames
    }
}
