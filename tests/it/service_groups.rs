//! Services that change their groups, and calls that select their servers.

use distribute::error::RegistryError;
use distribute::rpc::{ServiceHandle, StreamSender};
use distribute::{Group, Node, NodeName};
use kit::{World, until};

const SMALL: Group<()> = Group::new("small");
const BIG: Group<()> = Group::new("big");

#[distribute::service]
trait Model {
    async fn server(&self) -> NodeName;
    async fn tokens(&self, tokens: StreamSender<NodeName>);
}

struct Server(NodeName);

impl Model for Server {
    async fn server(&self) -> NodeName {
        self.0.clone()
    }

    async fn tokens(&self, mut tokens: StreamSender<NodeName>) {
        while tokens.send(self.0.clone()).await.is_ok() {
            tokio::time::sleep(kit::secs(1)).await;
        }
    }
}

async fn serve(node: &Node) -> ServiceHandle {
    node.serve(ModelServer::new(Server(node.name().clone()))).in_group(SMALL).in_group(BIG).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn running_service_changes_its_groups() {
    let node = World::new(1).node("a", 1).await;
    let counts = || [SMALL, BIG].map(|group| node.groups().count(group));
    let service = serve(&node).await;
    assert_eq!(counts(), [1, 1]);
    let mut tokens = ModelClient::new(&node, SMALL).tokens().await.unwrap();
    tokens.next().await.unwrap().unwrap();
    service.leave(SMALL).unwrap();
    assert_eq!(counts(), [0, 1]);
    assert!(matches!(service.leave(SMALL), Err(RegistryError::NotJoined(_))));
    tokens.next().await.unwrap().unwrap();
    service.stop();

    let without_groups = node.serve(ModelServer::new(Server(node.name().clone()))).await.unwrap();
    without_groups.join(SMALL).unwrap();
    ModelClient::new(&node, SMALL).server().await.unwrap();
    without_groups.stop();
    until("both have left", || counts() == [0, 0]).await;
}
