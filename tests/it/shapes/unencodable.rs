//! A value that cannot be encoded names its type and the cause, on both sides.

use std::assert_matches;

use distribute::error::{CallError, SendError};
use distribute::message::Envelope;
use distribute::rpc::{StreamResult, StreamSender};
use distribute::{Effect, Group, Message, Method, Topic};
use kit::World;
use kit::log::Log;
use serde::{Deserialize, Serialize};
use tracing::Level;

#[derive(Debug, PartialEq, Serialize, Deserialize, Message)]
struct Report(Option<Login>);

/// Does not round-trip in any format.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Login {
    user: String,
    #[serde(skip_serializing)]
    password: String,
}

fn report() -> Report {
    Report(Some(Login { user: "secret".into(), password: "secret".into() }))
}

#[distribute::service]
trait Reports {
    async fn one(&self) -> Report {
        report()
    }

    async fn many(&self, mut reports: StreamSender<Report>) -> StreamResult {
        reports.send(Report(None)).await.unwrap();
        assert_matches!(reports.send(report()).await, Err(SendError::Codec(_)));
        Ok(())
    }

    async fn recovering(&self, mut reports: StreamSender<Report>) -> StreamResult {
        reports.send(report()).await.unwrap_err();
        reports.send(Report(None)).await.unwrap();
        Ok(())
    }
}

impl Reports for () {}

struct Reporter;

#[distribute::actor]
impl Reporter {
    fn report(&self) -> Report {
        report()
    }
}

#[track_caller]
fn assert_names_cause(text: &str) {
    assert!(
        text.contains("unencodable::Report`")
            && text.contains("Login.password")
            && text.contains("add `#[serde(default)]`")
            && !text.contains("secret"),
        "{text}"
    );
}

#[tokio::test(start_paused = true)]
async fn response_is_reported_to_the_caller_and_logged_by_the_callee() {
    for is_local in [false, true] {
        let (log, _guard) = Log::capture(Level::DEBUG);
        let (a, b) = World::new(41).pair().await;
        b.serve(ReportsServer::new(())).await.unwrap();
        b.handle_inline(Method::new("inline"), |()| report()).unwrap();
        let (reporter, caller) = (b.spawn(Reporter).await.unwrap(), if is_local { &b } else { &a });
        let reports = ReportsClient::new(caller, b.name());
        let mut many = reports.many().await.unwrap();
        assert_eq!(many.next().await, Some(Ok(Report(None))));
        let results = [
            reports.one().await,
            many.next().await.unwrap(),
            caller.call(b.name(), Method::new("inline"), ()).await,
            ReporterClient::new(caller, &reporter).report().await,
        ];
        for error in results.map(Result::unwrap_err) {
            assert!(
                matches!(error, CallError::UnencodableResponse { .. }) && error.effect() == Effect::Done,
                "{error:?}"
            );
            assert_names_cause(&error.to_string());
        }
        let lines = log.with_message("cannot encode response");
        assert_eq!((lines.len(), log.with_message("handler panicked").len()), (4, 0));
        lines.iter().for_each(|line| assert_names_cause(line.field("reason")));

        let mut recovering = reports.recovering().await.unwrap();
        assert_eq!((recovering.next().await, recovering.next().await), (Some(Ok(Report(None))), None));
    }
}

#[tokio::test(start_paused = true)]
async fn sender_learns_the_type_and_the_cause() {
    #[derive(Deserialize, Message)]
    struct Refusing;

    impl Serialize for Refusing {
        fn serialize<S: serde::Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
            Err(serde::ser::Error::custom("not today"))
        }
    }

    let (a, b) = World::new(42).pair().await;
    let (reports, refusing) = (b.mailbox::<Report>(), b.mailbox::<Refusing>());
    let cause = |error: SendError| std::error::Error::source(&error).unwrap().to_string();
    assert_names_cause(&cause(reports.address().bind(&a).send(report()).await.unwrap_err()));
    let errors = [
        refusing.address().bind(&a).send(Refusing).await.unwrap_err(),
        a.call(b.name(), Method::<_, ()>::new("any"), Refusing).cast().await.unwrap_err(),
        a.groups().broadcast(Group::new("any"), &Refusing).await.unwrap_err(),
        a.gossip().publish(Topic::new("any"), &Refusing).await.unwrap_err(),
        Envelope::new(&Refusing).unwrap_err().into(),
    ];
    for text in errors.map(cause) {
        assert!(text.ends_with("::Refusing`: not today"), "{text}");
    }

    // The text of the user may quote the response, so the callee does not log it.
    let (log, _guard) = Log::capture(Level::WARN);
    b.handle_inline(Method::new("refusing"), |()| Refusing).unwrap();
    let error = a.call(b.name(), Method::<_, Refusing>::new("refusing"), ()).await.err().unwrap();
    assert!(error.to_string().ends_with("::Refusing`: not today"), "{error}");
    assert!(log.only("cannot encode response").field("reason").contains("::Refusing`: its own encoder has failed"));
}

#[derive(Debug, PartialEq, Serialize, Deserialize, Message)]
#[message(read_back = false)]
#[serde(tag = "kind")]
enum Unchecked {
    Readable { n: u8 },
    Unreadable { report: Report },
}

fn unreadable() -> Unchecked {
    Unchecked::Unreadable { report: report() }
}

#[tokio::test(start_paused = true)]
async fn value_without_read_back_fails_at_the_receiver() {
    const GROUP: Group<Unchecked> = Group::new("unchecked");
    const TAKE: Method<(u8, Vec<Unchecked>), ()> = Method::new("take");
    let nodes = World::new(1).cluster(2).await;
    let mut mailboxes = [0, 1].map(|at| nodes[at].mailbox::<Unchecked>());
    nodes.iter().zip(&mailboxes).for_each(|(node, mailbox)| node.groups().join(GROUP, mailbox).unwrap());
    kit::until("both members are known", || nodes[0].groups().members(GROUP).len() == 2).await;
    mailboxes[1].address().bind(&nodes[0]).send(unreadable()).await.unwrap();
    for value in [unreadable(), Unchecked::Readable { n: 7 }] {
        nodes[0].groups().broadcast(GROUP, &value).await.unwrap();
    }
    for mailbox in &mut mailboxes {
        assert_eq!(mailbox.recv().await, Some(Unchecked::Readable { n: 7 }));
    }

    nodes[1].handle(TAKE, |_| async {}).unwrap();
    let error = nodes[0].call(nodes[1].name(), TAKE, (1, vec![unreadable()])).await.unwrap_err();
    assert!(!error.to_string().contains("round-trip"), "{error}");
    assert_eq!(error.effect(), Effect::NotDone);
}

#[test]
fn envelope_is_always_read_back() {
    for envelope in [Envelope::new(&unreadable()), Envelope::new(&vec![unreadable()])] {
        assert!(envelope.unwrap_err().to_string().contains("round-trip"));
    }
}
