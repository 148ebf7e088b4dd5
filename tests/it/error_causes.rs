//! Errors name their true cause.

use std::assert_matches;

use distribute::election::Voters;
use distribute::error::{CallError, CodecError, ElectionError, RegistryError, SendError};
use distribute::{Address, Message, Method, Name};
use kit::log::Log;
use kit::{World, ip, retype, secs};
use serde::{Deserialize, Serialize};
use tracing::Level;

/// Defines a message with a tag that other types have too.
macro_rules! order {
    ($name:ident($($field:ty),*)) => {
        #[derive(Debug, Serialize, Deserialize)]
        struct $name($($field),*);

        impl Message for $name {
            const TAG: &'static str = "order";
            const VERSION: u32 = 1;
            const HAS_SHAPE: bool = false;
        }
    };
}

order!(Short(String));
order!(Long(String, u64));
order!(Units(Vec<()>));
order!(Count(u64));

#[tokio::test(start_paused = true)]
async fn callee_logs_the_reason_of_a_bad_request() {
    let (log, _guard) = Log::capture(Level::DEBUG);
    let (a, b) = World::new(1).pair().await;
    b.handle(Method::<Short, ()>::new("short"), |_| async {}).unwrap();
    b.handle_inline(Method::<Long, ()>::new("long"), |_| ()).unwrap();
    b.handle_stream(Method::<Units, ()>::new("units"), |_, _| async { Ok(()) }).unwrap();
    let secret = || "confidential".to_owned();

    assert_eq!(a.call(b.name(), Method::<_, ()>::new("short"), Long(secret(), 1)).await, Err(CallError::BadRequest));
    assert_eq!(b.call(b.name(), Method::<_, ()>::new("long"), Short(secret())).await, Err(CallError::BadRequest));
    let mut stream = a.call_stream(b.name(), Method::<_, ()>::new("units"), Count(100_000)).await.unwrap();
    assert_eq!(stream.next().await, Some(Err(CallError::BadRequest)));

    let lines = log.with_message("undecodable request");
    let expected = [(&a, "short", "1 trailing bytes"), (&b, "long", "\"order\" version 1"), (&a, "units", "memory")];
    assert_eq!(lines.len(), expected.len());
    for (line, (caller, method, reason)) in lines.iter().zip(expected) {
        assert_eq!((line.field("caller"), line.field("method")), (&*caller.id().to_string(), method));
        assert!(line.field("reason").contains(reason), "{line:?}");
    }
    assert_eq!(lines[0].level, Level::WARN);
    assert!(!log.text().contains(&secret()));
    assert!(CallError::BadRequest.to_string().contains("undecodable request"));
}

/// The request has the type of the method, but contains a value of another version.
#[tokio::test(start_paused = true)]
async fn version_error_inside_a_request_is_no_type_mismatch() {
    #[derive(Serialize, Deserialize)]
    struct Outer;

    impl Message for Outer {
        const TAG: &'static str = "outer";
        const VERSION: u32 = 1;

        fn decode(_: &bytes::Bytes, _: u32) -> Result<Self, CodecError> {
            Err(CodecError::Version { expected: 1, found: 2 })
        }
    }

    const OUTER: Method<Outer, ()> = Method::new("outer");
    let (a, b) = World::new(1).pair().await;
    b.handle(OUTER, |_| async {}).unwrap();
    assert_eq!(a.call(b.name(), OUTER, Outer).await, Err(CallError::BadRequest));
}

#[tokio::test(start_paused = true)]
async fn mismatch_of_types_with_one_tag_is_explained() {
    let node = World::new(1).node("a", 1).await;
    let mailbox = node.mailbox::<Short>();
    let error = retype(&mailbox.address(), &node).send(Long(String::new(), 1)).await.unwrap_err();
    assert_eq!(error.to_string(), "mailbox takes another Rust type with the tag \"order\"");
}

/// The session with the previous generation has not ended yet.
#[tokio::test(start_paused = true)]
async fn newer_generation_is_not_reported_as_superseded() {
    let world = World::new(1);
    let (a, b) = world.pair().await;
    a.connect(b.name()).await.unwrap();
    let mailbox = b.mailbox::<u64>();
    let generation = b.id().generation();
    let text = serde_json::to_string(&mailbox.address()).unwrap();
    let text = text.replace(&generation.to_string(), &(generation + 1).to_string());
    let newer = serde_json::from_str::<Address<u64>>(&text).unwrap().bind(&a);
    let expected = SendError::NotConnected { node: b.name().clone(), source: None };
    assert_eq!(newer.send(1).await, Err(expected.clone()));
    assert_eq!(a.call(newer.node(), Method::<(), ()>::new("any"), ()).await, Err(expected.into()));
}

#[tokio::test(start_paused = true)]
async fn reply_of_a_stopped_node_reports_the_shutdown() {
    let (a, b) = World::new(1).pair().await;
    let mut requests = b.mailbox::<distribute::ReplyTo<u64>>();
    let _call = tokio::spawn(requests.address().bind(&a).call(|reply| reply).into_future());
    let reply = requests.recv().await.unwrap();
    b.shutdown().await;
    assert_eq!(reply.try_reply(1), Err(SendError::Shutdown));
}

#[tokio::test(start_paused = true)]
async fn interrupted_confirmation_reports_the_time_that_it_waited() {
    let world = World::new(1);
    let a = world.node("a", 1).await;
    let b = world.builder("b", 2).join(a.name()).start().await.unwrap();
    b.ready().await.unwrap();
    // A client is no arbiter, so only the confirmation waits for it.
    let client = world.builder("c", 3).client().join(a.name()).start().await.unwrap();
    client.ready().await.unwrap();
    tokio::time::sleep(secs(30)).await;
    world.network.partition(&[ip(1), ip(2)], &[ip(3)]);
    let (name, mailbox) = (Name::<u64>::new("name"), a.mailbox());
    let registering = a.registry().register(name.clone(), &mailbox).everywhere().timeout(secs(60));
    let stopping = async {
        a.registry().wait_for(name).await.unwrap();
        a.shutdown().await;
    };
    let (registered, ()) = tokio::join!(registering.into_future(), stopping);
    assert_matches!(registered, Err(RegistryError::NotEverywhere(waited)) if waited < secs(30));
}

#[tokio::test(start_paused = true)]
async fn interrupted_transfer_reports_the_time_that_it_waited() {
    let world = World::new(1);
    let voters = || Voters::new(1, ["n@10.0.0.1", "n@10.0.0.2", "n@10.0.0.3"]).in_memory(1);
    let mut members = Vec::new();
    for host in 1..=3 {
        let node = world.builder("n", host).join("n@10.0.0.1").start().await.unwrap();
        members.push((node.election("leader", voters()).await.unwrap(), node));
    }
    let (election, node) = &members[0];
    let leadership = election.campaign().await.unwrap();
    let started = tokio::time::Instant::now();
    let stopping = async {
        leadership.lost().await;
        drop(leadership);
        node.shutdown().await;
    };
    let (transferred, ()) = tokio::join!(election.transfer("n@10.0.0.2"), stopping);
    let Err(ElectionError::TransferTimeout { after, .. }) = transferred else { panic!("{transferred:?}") };
    assert!(after <= started.elapsed(), "{after:?}, {:?}", started.elapsed());
}

#[test]
fn error_of_a_call_can_be_part_of_a_message() {
    #[derive(serde::Serialize, serde::Deserialize, distribute::Message)]
    struct Failed(CallError);
    let sent = |error| distribute::message::Envelope::new(&Failed(error)).unwrap().decode::<Failed>().unwrap().0;
    for error in [CallError::Overloaded, CallError::Timeout(secs(1))] {
        assert_eq!(sent(error.clone()), error);
    }
    let source = CodecError::TooDeep;
    for error in [CallError::from(source.clone()), CallError::BadResponse { method: "m".into(), source }] {
        let forwarded = sent(sent(error.clone()));
        assert_eq!((forwarded.effect(), forwarded.is_permanent()), (error.effect(), error.is_permanent()));
        assert!(forwarded.to_string().contains("128 levels"), "{forwarded}");
    }
}

#[tokio::test(start_paused = true)]
async fn log_names_the_field_that_a_conversion_refuses() {
    #[derive(Clone, Debug, Serialize, Deserialize)]
    #[serde(try_from = "String")]
    struct Email(String);
    impl TryFrom<String> for Email {
        type Error = String;

        fn try_from(text: String) -> Result<Self, String> {
            if text.contains('@') { Ok(Self(text)) } else { Err(text) }
        }
    }
    #[derive(Clone, Debug, Serialize, Deserialize, Message)]
    struct Letter {
        from: Email,
        to: Vec<Email>,
        pages: u8,
    }
    const POST: Method<Letter, ()> = Method::new("post");
    const LETTERS: distribute::Topic<Letter> = distribute::Topic::new("letters");

    let (log, _guard) = Log::capture(Level::DEBUG);
    let [a, b] = World::new(1).cluster(2).await.try_into().unwrap();
    let letter = |to: &str| Letter { from: Email("a@b".into()), to: vec![Email(to.into())], pages: 1 };
    b.handle(POST, |_| async {}).unwrap();
    assert_eq!(a.call(b.name(), POST, letter("confidential")).await, Err(CallError::BadRequest));
    let mut mailbox = b.mailbox::<Letter>();
    let mut letters = b.gossip().subscribe(LETTERS);
    for to in ["confidential", "c@d"] {
        retype(&mailbox.address(), &a).send(letter(to)).await.unwrap();
        b.gossip().publish(LETTERS, &letter(to)).await.unwrap();
    }
    mailbox.recv().await.unwrap();
    letters.next().await.unwrap();
    for event in ["undecodable request", "undecodable message", "undecodable publication"] {
        assert!(log.only(event).field("reason").contains("Letter.to[]: "), "{:?}", log.only(event));
    }
    assert!(!log.text().contains("confidential"));
}

#[tokio::test(start_paused = true)]
async fn rejections_of_a_healthy_cluster_are_no_warnings() {
    const SERVED: Method<(), ()> = Method::new("served");
    let (log, _guard) = Log::capture(Level::DEBUG);
    let (a, b) = World::new(1).pair().await;
    b.handle(SERVED, |()| async {}).unwrap();
    for absent in ["distribute.inspection.gates", "distributed"] {
        a.call(b.name(), Method::<(), ()>::new(absent), ()).await.unwrap_err();
    }
    // The rate limit would hide a warning.
    tokio::time::sleep(secs(2)).await;
    b.drain().await;
    assert_eq!(a.call(b.name(), SERVED, ()).await, Err(CallError::ShuttingDown));
    let levels: Vec<_> = log.with_message("call rejected").iter().map(|line| line.level).collect();
    assert_eq!(levels, [Level::DEBUG, Level::WARN, Level::DEBUG]);
}
