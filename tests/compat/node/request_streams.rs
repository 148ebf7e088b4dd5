//! Streams of requests, streams in both directions, and their interruption by either side.

use std::assert_matches;
use std::time::Duration;

use distribute::error::CallError;
use distribute::rpc::{RequestStream, StreamResult, StreamSender};
use distribute::{Bytes, Node, NodeName};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::Result;
use crate::traffic::{SIZES, payload};

#[distribute::service]
trait Pipes {
    async fn upload(&self, content: RequestStream<Bytes>) -> Option<usize> {
        let mut received = Vec::new();
        content.into_reader().read_to_end(&mut received).await.ok()?;
        assert!(received == payload(received.len()));
        Some(received.len())
    }

    async fn echo(&self, requests: RequestStream<Bytes>, responses: StreamSender<Bytes>) -> StreamResult {
        echo(requests, responses).await;
        crate::stream_ends::complete()
    }

    async fn close_first(&self, requests: RequestStream<Bytes>, responses: StreamSender<Bytes>) -> StreamResult {
        let mut responses = responses.into_writer();
        responses.write_all(b"bye").await.unwrap();
        responses.shutdown().await.unwrap();
        requests.into_reader().read_to_end(&mut Vec::new()).await.unwrap();
        crate::stream_ends::complete()
    }

    async fn abort(&self, responses: StreamSender<Bytes>) -> StreamResult {
        crate::stream_ends::break_off(responses, "deliberate abort")
    }

    async fn too_large(&self, responses: StreamSender<Bytes>) -> StreamResult {
        let mut responses = responses;
        responses.send(vec![0; 17 << 20].into()).await.unwrap_err();
        crate::stream_ends::complete()
    }
}

impl Pipes for () {}

async fn echo(mut requests: RequestStream<Bytes>, mut responses: StreamSender<Bytes>) {
    while let Some(request) = requests.next().await {
        responses.send(request.unwrap()).await.unwrap();
    }
}

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    let [callee] = *words else {
        node.serve(PipesServer::new(())).await?;
        return Ok(Value::Null);
    };
    let pipes = PipesClient::new(node, callee.parse::<NodeName>()?);

    for size in SIZES {
        let (content, received) = pipes.upload().await?;
        let mut content = content.into_writer();
        content.write_all(&payload(size)).await?;
        content.shutdown().await?;
        assert_eq!(received.await?, Some(size));
    }

    let (mut requests, mut responses) = pipes.echo().await?;
    for size in SIZES {
        requests.send(payload(size)).await?;
        assert!(responses.next().await == Some(Ok(payload(size))));
    }
    // An idle stream returns its credit within this time.
    assert!(timeout(Duration::from_secs(7), responses.next()).await.is_err());
    requests.send(payload(100_000)).await?;
    assert!(responses.next().await == Some(Ok(payload(100_000))));
    requests.finish()?;
    assert_eq!(responses.next().await, None);

    // The responses end before their handler.
    let (requests, mut responses) = pipes.close_first().await?;
    assert_eq!(responses.next().await, Some(Ok("bye".into())));
    assert_eq!(responses.next().await, None);
    requests.finish()?;
    assert_eq!(responses.next().await, None);

    let (content, received) = pipes.upload().await?;
    drop(content);
    assert_matches!(received.await, Err(CallError::StreamInterrupted { .. }));

    let aborted = pipes.abort().await?.next().await.ok_or("the stream looks complete")?;
    assert!(aborted.unwrap_err().to_string().contains("deliberate abort"));
    assert_eq!(pipes.too_large().await?.next().await, Some(Err(CallError::ResponseTooLarge)));
    Ok(Value::Null)
}
