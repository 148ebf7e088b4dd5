//! Loads of tarpc over TLS on TCP, at both ends.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use measure::raw::Raw;
use serde::{Deserialize, Serialize};
use tarpc::context::{self, Context};
use tarpc::serde_transport::Transport;
use tarpc::server::{BaseChannel, Channel};
use tarpc::tokio_serde::formats::Bincode;
use tarpc::tokio_util::codec::{Framed, LengthDelimitedCodec};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::load::Client;

#[tarpc::service]
trait Service {
    async fn echo(body: Bytes) -> Bytes;
    /// Counts a message.
    async fn deliver(body: Bytes);
}

#[derive(Clone)]
struct Server(Arc<AtomicU64>);

impl Service for Server {
    async fn echo(self, _context: Context, body: Bytes) -> Bytes {
        body
    }

    async fn deliver(self, _context: Context, _body: Bytes) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn transport<S, Item, SinkItem>(stream: S) -> Transport<S, Item, SinkItem, Bincode<Item, SinkItem>>
where
    S: AsyncRead + AsyncWrite,
    Item: for<'a> Deserialize<'a>,
    SinkItem: Serialize,
{
    tarpc::serde_transport::new(Framed::new(stream, LengthDelimitedCodec::new()), Bincode::default())
}

/// Returns a context whose deadline suffices for large messages on a lossy path.
fn patient() -> Context {
    let mut context = context::current();
    context.deadline += Duration::from_secs(60);
    context
}

/// Accepts connections and serves their calls.
pub(crate) async fn serve(listener: TcpListener, raw: Raw, arrived: Arc<AtomicU64>) {
    let tls = TlsAcceptor::from(Arc::new(raw.server_tls()));
    while let Ok((tcp, _)) = listener.accept().await {
        let (tls, server) = (tls.clone(), Server(arrived.clone()));
        tokio::spawn(async move {
            tcp.set_nodelay(true).unwrap();
            let stream = tls.accept(tcp).await.unwrap();
            let mut calls = std::pin::pin!(BaseChannel::with_defaults(transport(stream)).execute(server.serve()));
            while let Some(handler) = calls.next().await {
                tokio::spawn(handler);
            }
        });
    }
}

/// Calls of the echo method.
#[derive(Clone)]
pub(crate) struct Calls {
    client: ServiceClient,
    body: Bytes,
}

impl Calls {
    pub(crate) async fn connect(raw: &Raw, address: SocketAddr, size: usize) -> Self {
        let tcp = TcpStream::connect(address).await.unwrap();
        tcp.set_nodelay(true).unwrap();
        let tls = TlsConnector::from(Arc::new(raw.client_tls()));
        let stream = tls.connect("localhost".try_into().unwrap(), tcp).await.unwrap();
        let client = ServiceClient::new(tarpc::client::Config::default(), transport(stream)).spawn();
        Self { client, body: vec![7; size].into() }
    }

    /// Starts senders that send one message after another. Each message is a call, because tarpc has no messages.
    pub(crate) fn send(&self, tasks: &mut JoinSet<()>, senders: usize, body: &Bytes) {
        for _ in 0..senders {
            let (client, body) = (self.client.clone(), body.clone());
            tasks.spawn(async move {
                loop {
                    client.deliver(patient(), body.clone()).await.unwrap();
                }
            });
        }
    }
}

impl Client for Calls {
    async fn call(&self) {
        let answer = self.client.echo(patient(), self.body.clone()).await.unwrap();
        assert_eq!(answer.len(), self.body.len());
    }
}
