//! Raw quinn with the codec of distribute: one stream for each replica, without deadlines, limits or cancellation.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use bytes::{Buf, Bytes};
use distribute::Message;
use futures_util::{Stream, StreamExt};
use measure::raw::Raw;
use tarpc::tokio_util::codec::{FramedRead, LengthDelimitedCodec};
use tokio::sync::{mpsc, oneshot};

use crate::load::{Client, Payload, handle};

/// A frame has its length, the id of its call, and the payload.
fn encode(id: u64, payload: &Payload) -> Bytes {
    let mut frame = [&[0; 4][..], &id.to_be_bytes()].concat();
    payload.encode(&mut frame).unwrap();
    let len = frame.len() as u32 - 4;
    frame[..4].copy_from_slice(&len.to_be_bytes());
    frame.into()
}

fn decode(body: &Bytes) -> Payload {
    Payload::decode(body, Payload::VERSION).unwrap()
}

fn frames(stream: quinn::RecvStream) -> impl Stream<Item = std::io::Result<(u64, Bytes)>> {
    FramedRead::new(stream, LengthDelimitedCodec::new()).map(|frame| frame.map(|mut it| (it.get_u64(), it.freeze())))
}

fn spawn_writer(mut stream: quinn::SendStream) -> mpsc::UnboundedSender<Bytes> {
    let (writer, mut queue) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let mut frames = Vec::new();
        while queue.recv_many(&mut frames, 256).await > 0 && stream.write_all_chunks(&mut frames).await.is_ok() {
            frames.clear();
        }
    });
    writer
}

/// Serves one connection, and returns the address.
pub(crate) fn serve(raw: &Raw) -> String {
    let endpoint = raw.endpoint();
    let address = endpoint.local_addr().unwrap();
    tokio::spawn(async move {
        let connection = endpoint.accept().await.unwrap().await.unwrap();
        let (responses, requests) = connection.accept_bi().await.unwrap();
        let writer = spawn_writer(responses);
        let mut requests = frames(requests);
        while let Some(Ok((id, body))) = requests.next().await {
            let writer = writer.clone();
            tokio::spawn(async move { writer.send(encode(id, &handle(decode(&body)).await)) });
        }
    });
    address.to_string()
}

#[derive(Clone)]
struct Calls {
    writer: mpsc::UnboundedSender<Bytes>,
    pending: Arc<Mutex<HashMap<u64, oneshot::Sender<Bytes>>>>,
}

pub(crate) async fn connect(raw: &Raw, endpoint: &quinn::Endpoint, address: SocketAddr) -> impl Client {
    let connection = endpoint.connect_with(raw.client(), address, "localhost").unwrap().await.unwrap();
    let (requests, responses) = connection.open_bi().await.unwrap();
    let calls = Calls { writer: spawn_writer(requests), pending: Arc::default() };
    let pending = calls.pending.clone();
    tokio::spawn(async move {
        let mut responses = frames(responses);
        while let Some(Ok((id, body))) = responses.next().await {
            let caller = pending.lock().unwrap().remove(&id).unwrap();
            caller.send(body).unwrap();
        }
        pending.lock().unwrap().clear();
    });
    calls
}

impl Client for Calls {
    async fn echo(&mut self, payload: Payload) -> Payload {
        let id = fastrand::u64(..);
        let (caller, response) = oneshot::channel();
        self.pending.lock().unwrap().insert(id, caller);
        self.writer.send(encode(id, &payload)).unwrap();
        decode(&response.await.unwrap())
    }
}
