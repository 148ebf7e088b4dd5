//! Both ends of distribute, with the default settings.

use std::sync::OnceLock;

use distribute::rpc::{RequestStream, StreamResult, StreamSender};
use distribute::{Address, Bytes, Cookie, Node, NodeName};
use measure::hosts;
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::task::JoinSet;

use crate::case::{Contender, Kind, Trial};
use crate::load::{Responses, Sender, TIMEOUT, Uploaded};

/// Number of independent pairs of mailboxes, or of streaming calls.
const FLOWS: usize = 16;

#[distribute::service]
trait Far {
    async fn echo(&self, body: Bytes) -> Bytes;
    async fn echo_stream(&self, requests: RequestStream<Bytes>, responses: StreamSender<Bytes>) -> StreamResult;
    /// Returns a new mailbox that forwards its messages.
    async fn forward(&self, to: Address<Bytes>) -> Address<Bytes>;
    async fn upload(&self, pieces: RequestStream<Bytes>);
}

struct Server {
    node: &'static Node,
    uploaded: Uploaded,
}

impl Far for Server {
    async fn echo(&self, body: Bytes) -> Bytes {
        body
    }

    async fn echo_stream(
        &self,
        mut requests: RequestStream<Bytes>,
        mut responses: StreamSender<Bytes>,
    ) -> StreamResult {
        while let Some(Ok(body)) = requests.next().await {
            let _ = responses.send(body).await;
        }
        Ok(())
    }

    async fn forward(&self, to: Address<Bytes>) -> Address<Bytes> {
        let mut mailbox = self.node.mailbox::<Bytes>();
        let address = mailbox.address();
        tokio::spawn(async move {
            while let Some(body) = mailbox.recv().await {
                let _ = to.send(body).await;
            }
        });
        address
    }

    async fn upload(&self, mut pieces: RequestStream<Bytes>) {
        while let Some(Ok(piece)) = pieces.next().await {
            self.uploaded.add(&piece);
        }
    }
}

async fn start_node(cookie: &str) -> &'static Node {
    static NODE: OnceLock<Node> = OnceLock::new();
    let builder = Node::member(format!("wan@{}:0", hosts::own_address()), Cookie::from_text(cookie).unwrap());
    let node = builder.start().await.unwrap();
    NODE.get_or_init(|| node)
}

/// Returns the name of the node.
pub(crate) async fn serve(cookie: &str, uploaded: Uploaded) -> String {
    let node = start_node(cookie).await;
    node.serve(FarServer::new(Server { node, uploaded })).await.unwrap();
    node.name().to_string()
}

/// Connects, and starts the upload if the trial has one.
pub(crate) async fn start(
    cookie: &str,
    name: &str,
    trial: Trial,
    responses: Responses,
    tasks: &mut JoinSet<()>,
) -> Vec<Sender> {
    let node = start_node(cookie).await;
    let far = FarClient::new(node, name.parse::<NodeName>().unwrap());
    far.echo(Bytes::new()).timeout(TIMEOUT).await.unwrap();
    if trial.kind != Kind::Alone {
        tasks.spawn(upload(far.clone(), vec![7; trial.piece_size].into()));
    }
    if trial.contender == Contender::Calls {
        return vec![Box::new(move |request| {
            tokio::spawn(call(far.clone(), request, responses.clone()));
        })];
    }
    let mut senders = Vec::<Sender>::new();
    for _ in 0..FLOWS {
        let (sender, requests) = mpsc::unbounded_channel();
        senders.push(Box::new(move |request| sender.send(request).unwrap()));
        match trial.contender {
            Contender::Mailboxes => tasks.spawn(echo_messages(node, far.clone(), requests, responses.clone())),
            _ => tasks.spawn(echo_stream(far.clone(), requests, responses.clone())),
        };
    }
    senders
}

async fn upload(far: FarClient, piece: Bytes) {
    let (mut pieces, _response) = far.upload().idle_timeout(None).await.unwrap();
    loop {
        pieces.send(piece.clone()).await.unwrap();
    }
}

async fn call(far: FarClient, request: Bytes, responses: Responses) {
    if let Ok(response) = far.echo(request).timeout(TIMEOUT).await {
        responses.record(response);
    }
}

async fn echo_messages(node: &Node, far: FarClient, mut requests: UnboundedReceiver<Bytes>, responses: Responses) {
    let mut mailbox = node.mailbox();
    let address = far.forward(mailbox.address()).await.unwrap();
    let send = async {
        while let Some(request) = requests.recv().await {
            address.send(request).await.unwrap();
        }
    };
    let receive = async {
        while let Some(response) = mailbox.recv().await {
            responses.record(response);
        }
    };
    tokio::join!(send, receive);
}

async fn echo_stream(far: FarClient, mut requests: UnboundedReceiver<Bytes>, responses: Responses) {
    let (mut sender, mut stream) = far.echo_stream().idle_timeout(None).await.unwrap();
    let send = async {
        while let Some(request) = requests.recv().await {
            sender.send(request).await.unwrap();
        }
    };
    let receive = async {
        while let Some(response) = stream.next().await {
            responses.record(response.unwrap());
        }
    };
    tokio::join!(send, receive);
}
