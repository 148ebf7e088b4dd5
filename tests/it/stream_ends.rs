//! Ends of streams: responses that end before their handler, and timeouts of reads.

use distribute::error::CallError;
use distribute::rpc::RequestStream;
use distribute::{Bytes, Group, Method, Node};
use kit::{World, millis, secs, until, within};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional, duplex, join};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

const PIPE: Method<(), Bytes, RequestStream<Bytes>> = Method::new("pipe");

/// Serves a proxy to a backend that says "bye" and closes first. A second later, the handler commits the bytes that the
/// backend has received.
fn serve_proxy(node: &Node) -> mpsc::UnboundedReceiver<String> {
    let (commit, committed) = mpsc::unbounded_channel();
    node.handle_bidi_stream(PIPE, move |(), requests, responses| {
        let commit = commit.clone();
        async move {
            let (mut socket, mut backend) = duplex(100);
            backend.write_all(b"bye").await.unwrap();
            backend.shutdown().await.unwrap();
            copy_bidirectional(&mut join(requests.into_reader(), responses.into_writer()), &mut socket).await.unwrap();
            let mut received = String::new();
            backend.read_to_string(&mut received).await.unwrap();
            sleep(secs(1)).await;
            commit.send(received).unwrap();
            Ok(())
        }
    })
    .unwrap();
    committed
}

async fn until_ended(caller: &Node, callee: &Node) {
    until("the call has ended", || caller.stats().calls.pending + callee.stats().calls.handlers == 0).await;
}

#[tokio::test(start_paused = true)]
async fn handler_that_has_ended_its_responses_reads_on_and_commits() {
    let (a, b) = World::new(1).pair().await;
    let mut committed = serve_proxy(&b);
    for (caller, reads_the_end) in [(&a, true), (&a, false), (&b, true), (&b, false)] {
        let (mut requests, mut responses) = caller.call_bidi_stream(b.name(), PIPE, ()).await.unwrap();
        assert_eq!(responses.next().await, Some(Ok("bye".into())));
        if reads_the_end {
            assert_eq!(within(millis(100), responses.next()).await, None);
        }
        drop(responses);
        requests.send("last words".into()).await.unwrap();
        requests.finish().unwrap();
        assert_eq!(within(secs(2), committed.recv()).await.unwrap(), "last words");
        until_ended(caller, &b).await;
    }
    assert_eq!(a.stats().calls.completed, 2);
}

#[tokio::test(start_paused = true)]
async fn shutdown_of_the_caller_waits_for_a_handler_that_has_ended_its_responses() {
    let (a, b) = World::new(1).pair().await;
    let mut committed = serve_proxy(&b);
    let (mut requests, responses) = a.call_bidi_stream(b.name(), PIPE, ()).await.unwrap();
    responses.into_reader().read_to_end(&mut Vec::new()).await.unwrap();
    requests.send("last words".into()).await.unwrap();
    requests.finish().unwrap();
    within(secs(3), a.shutdown()).await;
    assert_eq!(committed.try_recv().unwrap(), "last words");
}

#[tokio::test(start_paused = true)]
async fn unfinished_requests_cancel_a_handler_that_has_ended_its_responses() {
    let (a, b) = World::new(1).pair().await;
    let mut committed = serve_proxy(&b);
    for caller in [&a, &b] {
        let (requests, responses) = caller.call_bidi_stream(b.name(), PIPE, ()).await.unwrap();
        responses.into_reader().read_to_end(&mut Vec::new()).await.unwrap();
        drop(requests);
        until_ended(caller, &b).await;
        assert!(committed.try_recv().is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn responses_end_with_the_handler_once_the_requests_have_ended() {
    let (a, b) = World::new(1).pair().await;
    b.handle_bidi_stream(PIPE, |(), requests, responses| async move {
        let _open = requests;
        sleep(secs(1)).await;
        responses.into_writer().shutdown().await.unwrap();
        sleep(secs(1)).await;
        std::panic::resume_unwind(Box::new(()))
    })
    .unwrap();
    for caller in [&a, &b] {
        let (requests, mut responses) = caller.call_bidi_stream(b.name(), PIPE, ()).await.unwrap();
        requests.finish().unwrap();
        assert_eq!(responses.next().await, Some(Err(CallError::Panicked)));
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_time_of_reads_counts_towards_their_timeout() {
    const QUIET: Method<(), Bytes> = Method::new("quiet");
    const GROUP: Group<()> = Group::new("group");
    let node = World::new(1).node("a", 1).await;
    node.handle_stream(QUIET, |(), _| std::future::pending()).unwrap();
    let member = node.mailbox();
    node.groups().join(GROUP, &member).unwrap();

    for call in [node.call_stream(node.name(), QUIET, ()), node.call_stream(GROUP, QUIET, ())] {
        let mut responses = call.await.unwrap();
        for pause in [6000, 4900, 100, 0] {
            assert!(timeout(secs(1), responses.next()).await.is_err());
            sleep(millis(pause)).await;
        }
        let start = Instant::now();
        assert_eq!(responses.next().await, Some(Err(CallError::Timeout(secs(5)))));
        assert_eq!(start.elapsed(), secs(1));
    }

    // A reader cannot report that its read was dropped. A step has 625 ms.
    for (pause, rest) in [(6000, 5000), (866, 5000), (865, 4125)] {
        let mut reader = node.call_stream(node.name(), QUIET, ()).await.unwrap().into_reader();
        assert!(timeout(millis(10), reader.read_u8()).await.is_err());
        sleep(millis(pause)).await;
        let start = Instant::now();
        reader.read_u8().await.unwrap_err();
        assert_eq!(start.elapsed(), millis(rest));
    }
}

const ROWS: Method<u8, u64> = Method::new("rows");

#[tokio::test(start_paused = true)]
async fn error_of_a_handler_follows_its_responses() {
    let (a, b) = World::new(40).pair().await;
    b.handle_stream(ROWS, |case, mut rows| async move {
        rows.send(1).await?;
        match case {
            0 => rows.send("two".parse()?).await?,
            _ => drop(tokio::spawn(async move { rows.send(2).await })),
        }
        Ok(())
    })
    .unwrap();
    for (case, cause) in [(0, "invalid digit"), (1, "another task still had its sender")] {
        for caller in [&a, &b] {
            let mut rows = caller.call_stream(b.name(), ROWS, case).await.unwrap();
            assert_eq!(rows.next().await, Some(Ok(1)));
            let error = rows.next().await.unwrap().unwrap_err();
            assert!(matches!(&error, CallError::StreamInterrupted { reason, .. } if reason.contains(cause)), "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn caller_learns_that_the_callee_has_stopped_in_order() {
    for (is_watching, cause) in [(true, "see you"), (false, "not finished in time")] {
        let (a, b) = World::new(41).pair().await;
        b.handle_bidi_stream(PIPE, move |(), mut requests, mut responses| async move {
            responses.send(Bytes::new()).await?;
            tokio::select! {
                biased;
                () = requests.draining(), if is_watching => Err("see you".into()),
                _ = requests.next() => Ok(()),
            }
        })
        .unwrap();
        let (_requests, mut responses) = a.call_bidi_stream(b.name(), PIPE, ()).await.unwrap();
        responses.next().await.unwrap().unwrap();
        let start = Instant::now();
        b.shutdown().await;
        assert_eq!(start.elapsed() < secs(1), is_watching);
        let error = responses.next().await.unwrap().unwrap_err();
        assert!(matches!(&error, CallError::Stopped { reason, .. } if reason.contains(cause)), "{error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn upload_that_a_shutdown_cuts_is_no_crash() {
    const UPLOAD: Method<(), (), RequestStream<u64>> = Method::new("upload");
    let (a, b) = World::new(42).pair().await;
    b.handle_client_stream(UPLOAD, |(), mut numbers| async move { while numbers.next().await.is_some() {} }).unwrap();
    let (mut numbers, response) = a.call_client_stream(b.name(), UPLOAD, ()).await.unwrap();
    numbers.send(1).await.unwrap();
    b.shutdown().await;
    std::assert_matches!(response.await, Err(CallError::Stopped { .. }));
}
