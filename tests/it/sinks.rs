//! The senders of streams as sinks.

use std::assert_matches;

use distribute::Method;
use distribute::error::{CallError, SendError};
use distribute::rpc::RequestStream;
use futures_util::{SinkExt, StreamExt, TryStreamExt, stream};
use kit::World;

const ECHO: Method<(), Vec<u8>, RequestStream<Vec<u8>>> = Method::new("echo");

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn streams_are_forwarded_beyond_their_windows() {
    let (a, b) = World::new(1).pair().await;
    let echo = b.handle_bidi_stream(ECHO, |(), requests, responses| async move {
        let _ = requests.map_err(|_| SendError::StreamClosed).forward(responses).await;
        Ok(())
    });
    echo.unwrap();
    let items: Vec<_> = (0..100).map(|number| vec![number; 50_000]).collect();
    let (mut requests, responses) = a.call_bidi_stream(b.name(), ECHO, ()).await.unwrap();
    let sending = stream::iter(items.clone()).map(Ok).forward(&mut requests);
    let (sent, received) = tokio::join!(sending, responses.try_collect::<Vec<_>>());
    assert_eq!(sent, Ok(()));
    assert!(received == Ok(items));
    assert_eq!(requests.send(vec![]).await, Err(SendError::StreamClosed));
    assert_eq!(requests.finish(), Ok(()));

    let (mut requests, mut responses) = a.call_bidi_stream(b.name(), ECHO, ()).await.unwrap();
    requests.feed(vec![]).await.unwrap();
    assert_eq!(requests.finish(), Err(SendError::Full));
    assert!(responses.next().await.unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn buffered_response_keeps_its_order_and_is_not_lost_silently() {
    const NUMBERS: Method<(), u8> = Method::new("numbers");
    let (a, b) = World::new(1).pair().await;
    let numbers = b.handle_stream(NUMBERS, |(), mut responses| async move {
        responses.feed(1).await.unwrap();
        responses.send(2).await.unwrap();
        responses.feed(3).await.unwrap();
        Ok(())
    });
    numbers.unwrap();
    let responses: Vec<_> = a.call_stream(b.name(), NUMBERS, ()).await.unwrap().collect().await;
    assert_matches!(responses[..], [Ok(1), Ok(2), Err(CallError::StreamInterrupted { .. })]);
}
