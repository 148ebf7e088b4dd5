//! The id of a node that restarts with a slow clock, and raises its generation.

use serde::{Deserialize, Serialize};

use super::*;
use crate::api::message::envelope::Envelope;
use crate::api::message::mailbox::Address;
use crate::id::MailboxId;
use crate::names::Name;
use crate::proto::monitor::DownReason;

/// A restarted node at the moment at which it has raised its generation.
struct Raised {
    peer: Node,
    node: Node,
    /// Id of the previous process.
    old: NodeId,
    /// Id of the restarted process at its start.
    original: NodeId,
}

impl Raised {
    async fn new() -> Self {
        let (network, cookie) = (Network::new(1), Cookie::generate());
        network.set_conditions(crate::sim::Conditions::default().latency(Duration::from_millis(1)));
        let builder = |host: u8| {
            Node::member(format!("n@10.0.0.{host}"), cookie.clone()).network(&network.host([10, 0, 0, host]))
        };
        let peer = builder(1).start().await.unwrap();
        let first = builder(2).join(peer.name()).start().await.unwrap();
        peer.membership().wait_for_alive(2).await;
        let old = first.id();
        first.shutdown().await;
        let node = builder(2).generation(1).join(peer.name()).start().await.unwrap();
        let (original, mut events) = (node.id(), Sessions::of(&node));
        while !matches!(within(secs(15), events.next()).await, Some(SessionChange::GenerationChanged(_))) {}
        Self { peer, node, old, original }
    }

    fn assert_is_raised(&self, id: &NodeId) {
        assert_eq!(id.generation(), self.node.id().generation());
        assert!(id.is_later_than(&self.old) && !self.old.is_later_than(id), "{id} and {}", self.old);
        assert!(*id == self.original && id.cmp(&self.original).is_eq());
    }
}

#[tokio::test(start_paused = true)]
async fn raised_id_is_later_than_the_previous_generation() {
    const INBOX: Name<u64> = Name::new("inbox");
    let raised = Raised::new().await;
    let Raised { peer, node, .. } = &raised;
    raised.assert_is_raised(&node.id());
    let mailbox = node.mailbox();
    let _registration = node.registry().register(INBOX, &mailbox).await.unwrap();
    raised.assert_is_raised(peer.registry().wait_for(INBOX).await.unwrap().node());
    raised.assert_is_raised(&peer.membership().member(node.name()).unwrap().id);
    raised.assert_is_raised(&peer.connect(node.name()).await.unwrap());
    raised.assert_is_raised(&peer.sessions()[0]);

    let (caller, mut callers) = tokio::sync::mpsc::unbounded_channel();
    let remember =
        move |n| std::future::ready(caller.send(CallContext::current().unwrap().caller().clone()).map_or(0, |()| n));
    peer.handle(DOUBLE, remember).unwrap();
    node.call(peer.name(), DOUBLE, 1).await.unwrap();
    raised.assert_is_raised(&callers.recv().await.unwrap());
}

/// The peer remembers the end of the previous generation, which lies between the original and the raised one.
#[tokio::test(start_paused = true)]
async fn monitors_treat_raised_and_original_id_alike() {
    let Raised { peer, node, old, original } = Raised::new().await;
    sleep(secs(1)).await;
    let monitors = [node.id(), original].map(|id| peer.monitor(&id));
    assert_eq!(within(secs(1), peer.monitor(&old)).await.reason, DownReason::Superseded);
    let raised = node.id();
    node.shutdown().await;
    for monitor in monitors.into_iter().chain([peer.monitor(&raised)]) {
        assert_eq!(within(secs(1), monitor).await.reason, DownReason::NodeLeft);
    }
}

#[tokio::test(start_paused = true)]
async fn raised_generation_survives_messages() {
    #[derive(Serialize, Deserialize)]
    struct Ids(NodeId, MailboxId, Address<u64>);
    impl crate::Message for Ids {
        const TAG: &'static str = "ids";
        const VERSION: u32 = 1;
        fn encode(&self, out: &mut Vec<u8>) -> Result<(), crate::error::CodecError> {
            crate::codec::encode(self, out)
        }
        fn decode(body: &bytes::Bytes, _: u32) -> Result<Self, crate::error::CodecError> {
            crate::codec::decode(body, true)
        }
    }
    let raised = Raised::new().await;
    let Raised { peer, node, .. } = &raised;
    let (mut inbox, own) = (peer.mailbox::<Ids>(), node.mailbox::<u64>());
    let ids = || Ids(node.id(), own.id(), own.address());
    inbox.address().bind(node).send(ids()).await.unwrap();
    let from_json = serde_json::from_str(&serde_json::to_string(&ids()).unwrap()).unwrap();
    for Ids(id, mailbox_id, address) in [inbox.recv().await.unwrap(), from_json] {
        [&id, mailbox_id.node(), address.node()].into_iter().for_each(|id| raised.assert_is_raised(id));
    }
    // Nodes of the first release identify a node by these bytes.
    assert_eq!(Envelope::new(&node.id()), Envelope::new(&raised.original));
}
