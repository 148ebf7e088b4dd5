//! The UDP socket through which a server connects one tunnel to the other members.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime};

use super::channels::{Channels, Target};
use crate::transport::packets::{canonical, for_socket};
use crate::transport::{Endpoint, Kind, bind_udp};
use crate::util::sync::lock;
use crate::wire::tunnel::{ChannelId, Packets};

/// Like a NAT, it accepts packets only from the addresses to which it has a channel. Dropping it removes the channels.
#[derive(Debug)]
pub(crate) struct Exit {
    socket: Arc<dyn AsyncUdpSocket>,
    own: SocketAddr,
    channels: Arc<Channels>,
    members: Mutex<HashMap<SocketAddr, ChannelId>>,
}

impl Exit {
    /// Binds a free port on the IP address of the endpoint.
    pub(crate) fn bind(endpoint: &Endpoint, channels: Arc<Channels>) -> io::Result<Self> {
        let mut own = endpoint.local_addr()?;
        own.set_port(0);
        let socket = match &endpoint.network.0 {
            Kind::System => quinn::TokioRuntime.wrap_udp_socket(bind_udp(own)?.into())?,
            #[cfg(feature = "sim")]
            Kind::Sim(host) => host.bind_with(0, None)?,
        };
        Ok(Self { socket, own, channels, members: Mutex::default() })
    }

    /// Opens a channel to an address, in place of its earlier address and of an earlier channel to this one.
    pub(crate) fn open(&self, channel: ChannelId, address: SocketAddr) {
        if lock(&self.members).get(&address) == Some(&channel) {
            return;
        }
        self.close(channel);
        if let Some(replaced) = lock(&self.members).insert(address, channel) {
            self.channels.remove(replaced);
        }
        self.channels.insert(channel, Target::Member(self.socket.clone(), for_socket(address, self.own)));
        self.channels.set_open(channel, true);
    }

    pub(crate) fn close(&self, channel: ChannelId) {
        if let Some(Target::Member(_, address)) = self.channels.target(channel) {
            lock(&self.members).remove(&canonical(address));
            self.channels.remove(channel);
        }
    }

    /// Passes the packets of members to their channels.
    pub(crate) async fn receive(&self) -> io::Result<Infallible> {
        let mut buffer = vec![0; u16::MAX.into()];
        let mut meta = [RecvMeta::default()];
        loop {
            poll_fn(|context| self.socket.poll_recv(context, &mut [IoSliceMut::new(&mut buffer)], &mut meta)).await?;
            let [RecvMeta { addr, len, stride, .. }] = meta;
            if let Some(channel) = lock(&self.members).get(&canonical(addr)) {
                self.channels.push(*channel, stride, &buffer[..len]);
            }
        }
    }
}

impl Drop for Exit {
    fn drop(&mut self) {
        for channel in lock(&self.members).values() {
            self.channels.remove(*channel);
        }
    }
}

/// Sends packets to a member. Returns the number of packets for which the socket had no room.
pub(super) fn send(socket: &dyn AsyncUdpSocket, destination: SocketAddr, packets: &Packets) -> usize {
    let size = usize::from(packets.size);
    let mut dropped = 0;
    for contents in packets.bytes.chunks(size * socket.max_transmit_segments()) {
        let segment_size = (contents.len() > size).then_some(size);
        if socket.try_send(&Transmit { destination, ecn: None, contents, segment_size, src_ip: None }).is_err() {
            dropped += contents.len().div_ceil(size);
        }
    }
    dropped
}
