//! Streamed requests, which version 0.1.0 lacks, and streams that break off.

use distribute::{Bytes, Method, Node, NodeName};
use serde_json::{Value, json};

use crate::Result;

const TOO_LARGE: Method<(), Bytes> = Method::new("too-large");
const ABORTED: Method<(), Bytes> = Method::new("aborted");

/// The method `upload` without its streamed requests.
const PLAIN: Method<(), ()> = Method::new("upload");

#[cfg(feature = "since-0-1-1")]
const UPLOAD: Method<(), (), distribute::rpc::RequestStream<Bytes>> = Method::new("upload");

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    let Some(peer) = words.first() else { return serve(node) };
    let peer: NodeName = peer.parse()?;
    let read = async |method| {
        let mut responses = node.call_stream(&peer, method, ()).await?;
        assert_eq!(responses.next().await, Some(Ok(Bytes::new())));
        Result::Ok(format!("{:?}", responses.next().await))
    };
    #[cfg(feature = "since-0-1-1")]
    let others = json!({
        "upload": node.call_client_stream(&peer, UPLOAD, ()).await.unwrap_err().to_string(),
        "both": node.call_bidi_stream(&peer, UPLOAD, ()).await.unwrap_err().to_string(),
    });
    #[cfg(not(feature = "since-0-1-1"))]
    let others = json!({
        "upload": format!("{:?}", node.call(&peer, PLAIN, ()).await),
        "aborted": read(ABORTED).await?,
    });
    Ok(json!([read(TOO_LARGE).await?, others]))
}

fn serve(node: &Node) -> Result {
    node.handle_stream(TOO_LARGE, |(), mut responses| async move {
        responses.send(Bytes::new()).await.unwrap();
        responses.send(vec![0; 17 << 20].into()).await.unwrap_err();
    })?;
    #[cfg(feature = "since-0-1-1")]
    {
        node.handle_client_stream(UPLOAD, |(), _| async { panic!("no handler of {PLAIN} runs") })?;
        node.handle_stream(ABORTED, |(), mut responses| async move {
            responses.send(Bytes::new()).await.unwrap();
            responses.abort("test");
        })?;
    }
    #[cfg(not(feature = "since-0-1-1"))]
    node.handle(PLAIN, |()| async { panic!("no handler runs") })?;
    Ok(Value::Null)
}
