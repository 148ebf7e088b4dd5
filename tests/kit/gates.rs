//! An in-memory cluster whose members have gates.

use std::net::{IpAddr, SocketAddr};

use distribute::guest::{CredentialBuilder, Gate, GateBuilder, GuestCredential, Revocations};
use distribute::node::NodeBuilder;
use distribute::sim::{Host, Nat, Network};
use distribute::{Cookie, Node};

use crate::{World, secs, within};

/// The public address of the NAT behind which all guests are.
pub const SHOP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(203, 0, 113, 1));

pub struct Site {
    pub world: World,
    pub cookie: Cookie,
    pub members: Vec<Node>,
    pub gates: Vec<Gate>,
    pub shop: Network,
}

/// Returns a builder for a credential that never expires.
pub fn credential(name: &str) -> CredentialBuilder {
    GuestCredential::builder(name, None)
}

impl Site {
    /// The last members have the gates, whose lists of revocations are empty.
    pub async fn start(members: u8, gates: usize) -> Self {
        let world = World::new(1);
        let shop = world.network.nat(SHOP, Nat::hard());
        let mut site =
            Self { members: world.cluster(members).await, world, cookie: Cookie::generate(), gates: Vec::new(), shop };
        for member in site.members.len() - gates..site.members.len() {
            _ = site.add(site.gate_builder(member)).await;
        }
        site
    }

    pub fn gate_builder(&self, member: usize) -> GateBuilder {
        let member = &self.members[member];
        member.gate(format!("gate@{}", SocketAddr::new(member.local_addr().ip(), 4371)), self.cookie.clone())
    }

    pub async fn add(&mut self, builder: GateBuilder) -> Gate {
        let gate = builder.start().await.unwrap();
        gate.set_revocations(Revocations::default());
        self.gates.push(gate.clone());
        gate
    }

    pub fn device(&self) -> Host {
        self.shop.host([192, 168, 1, 2])
    }

    /// Returns a builder that knows the addresses of all gates.
    pub fn guest_builder(&self, credential: &GuestCredential) -> NodeBuilder {
        let builder = Node::guest(credential.clone()).network(&self.device());
        self.gates.iter().fold(builder, |builder, gate| builder.join(gate.node().local_addr().to_string()))
    }

    /// Starts a guest, and waits until both ends have its session.
    pub async fn guest(&self, credential: CredentialBuilder) -> Node {
        connected(self.guest_builder(&credential.issue(&self.cookie).unwrap())).await
    }

    pub fn gate_of(&self, guest: &Node) -> &Gate {
        self.gates.iter().find(|gate| guest.sessions() == [gate.node().id()]).expect("the guest is connected")
    }

    /// Kills the host of the guest's gate.
    pub fn kill_gate_of(&self, guest: &Node) {
        self.world.network.kill(self.gate_of(guest).node().local_addr().ip());
    }

    pub fn cut_shop(&self) {
        self.gates.iter().for_each(|gate| self.world.network.cut(SHOP, gate.node().local_addr().ip()));
    }
}

/// Starts a guest, and waits until both ends have its session.
pub async fn connected(builder: NodeBuilder) -> Node {
    let guest = builder.start().await.unwrap();
    within(secs(60), guest.ready()).await.unwrap();
    guest.ping(guest.sessions()[0].name()).await.unwrap();
    guest
}
