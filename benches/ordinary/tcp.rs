//! tarpc with bincode and tonic with prost, on the same TLS. Both have a task for each request.

use std::convert::Infallible;
use std::net::SocketAddr;

use hyper_util::rt::{TokioExecutor, TokioIo};
use measure::raw::Raw;
use measure::tcp::{Accepted, connect, socket, spawn_handlers, tarpc_transport};
use serde_bytes::ByteBuf;
use tarpc::context::{self, Context};
use tarpc::server::{BaseChannel, Channel as _};
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::load::{Client, Payload, handle};

#[tarpc::service]
trait Shop {
    async fn place(payload: Payload) -> Payload;
    async fn upload(file: ByteBuf) -> ByteBuf;
}

#[derive(Clone)]
struct Replica;

impl Shop for Replica {
    async fn place(self, _: Context, payload: Payload) -> Payload {
        handle(payload).await
    }

    async fn upload(self, _: Context, file: ByteBuf) -> ByteBuf {
        handle(file).await
    }
}

pub(crate) async fn serve_tarpc(stream: Accepted) {
    spawn_handlers(BaseChannel::with_defaults(tarpc_transport(stream)).execute(Replica.serve())).await;
}

#[derive(Clone)]
struct Tarpc {
    client: ShopClient,
    has_bytes: bool,
}

pub(crate) async fn connect_tarpc(raw: &Raw, address: SocketAddr, has_bytes: bool) -> impl Client {
    let transport = tarpc_transport(connect(raw, socket(), address).await);
    Tarpc { client: ShopClient::new(tarpc::client::Config::default(), transport).spawn(), has_bytes }
}

impl Client for Tarpc {
    async fn echo(&mut self, mut payload: Payload) -> Payload {
        if !self.has_bytes {
            return self.client.place(context::current(), payload).await.unwrap();
        }
        payload.file = self.client.upload(context::current(), payload.file.into()).await.unwrap().into_vec();
        payload
    }
}

type Codec = ProstCodec<Payload, Payload>;

pub(crate) async fn serve_tonic(stream: Accepted) {
    async fn place(request: Request<Payload>) -> Result<Response<Payload>, Status> {
        Ok(Response::new(handle(request.into_inner()).await))
    }
    let service = hyper::service::service_fn(|request| async {
        Ok::<_, Infallible>(tonic::server::Grpc::new(Codec::default()).unary(tower::service_fn(place), request).await)
    });
    let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    let _ = server.serve_connection(TokioIo::new(stream), service).await;
}

pub(crate) async fn connect_tonic(raw: &Raw, address: SocketAddr) -> impl Client {
    let mut stream = Some(TokioIo::new(connect(raw, socket(), address).await));
    let connector = tower::service_fn(move |_| std::future::ready(stream.take().ok_or("the connection has ended")));
    Grpc::new(Endpoint::from_static("http://localhost").connect_with_connector(connector).await.unwrap())
}

impl Client for Grpc<Channel> {
    async fn echo(&mut self, payload: Payload) -> Payload {
        self.ready().await.unwrap();
        let path = hyper::http::uri::PathAndQuery::from_static("/shop/place");
        self.unary(Request::new(payload), path, Codec::default()).await.unwrap().into_inner()
    }
}
