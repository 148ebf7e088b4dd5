//! Mutual TLS over TCP, and tarpc with bincode on it.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tarpc::serde_transport::Transport;
use tarpc::tokio_serde::formats::Bincode;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use crate::hosts;
use crate::raw::Raw;

pub type Accepted = server::TlsStream<TcpStream>;

/// Accepted connections inherit the options of their listener.
pub fn socket() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_nodelay(true).unwrap();
    socket
}

/// Serves each connection in a task, and returns the address.
pub fn serve<F>(raw: &Raw, socket: TcpSocket, serve: impl Fn(Accepted) -> F + Clone + Send + 'static) -> String
where
    F: Future<Output = ()> + Send,
{
    socket.bind((hosts::own_address(), 0).into()).unwrap();
    let listener = socket.listen(8).unwrap();
    let address = listener.local_addr().unwrap();
    let tls = TlsAcceptor::from(Arc::new(raw.server_tls()));
    tokio::spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let handshake = tls.accept(tcp);
            let serve = serve.clone();
            tokio::spawn(async move {
                let stream = handshake.await.unwrap();
                serve(stream).await;
            });
        }
    });
    address.to_string()
}

pub async fn connect(raw: &Raw, socket: TcpSocket, address: SocketAddr) -> client::TlsStream<TcpStream> {
    let tcp = socket.connect(address).await.unwrap();
    TlsConnector::from(Arc::new(raw.client_tls())).connect("localhost".try_into().unwrap(), tcp).await.unwrap()
}

pub fn tarpc_transport<S, In, Out>(stream: S) -> Transport<S, In, Out, Bincode<In, Out>>
where
    S: AsyncRead + AsyncWrite,
    In: DeserializeOwned,
    Out: Serialize,
{
    Transport::from((stream, Bincode::default()))
}

/// Runs each handler of a channel of tarpc in a task.
pub async fn spawn_handlers(handlers: impl Stream<Item = impl Future<Output = ()> + Send + 'static>) {
    let mut handlers = std::pin::pin!(handlers);
    while let Some(handler) = handlers.next().await {
        tokio::spawn(handler);
    }
}
