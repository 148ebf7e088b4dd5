//! A node with actors that record their events.
//!
//! For an actor `a`, the event `+a` is the end of `started`, `-a` the end of `stopping`, `!a` a panic, and `a:7` the
//! message `Note(7)`.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::actor::{Spawn, Supervisor};
use distribute::{Actor, ActorContext, ActorRef, Message, Node, ReplyTo, Restart};
use kit::{World, secs, within};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

pub(super) type Ref = ActorRef<Command>;
type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

#[derive(Serialize, Deserialize, Message)]
pub(super) enum Command {
    Panic,
    Fail,
    Stop,
    Note(u32),
    Ping(ReplyTo<()>),
    /// Runs the work of [`Hook::Handler`].
    Work,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Hook {
    Started,
    Handler,
    Stopping,
}

#[derive(Default)]
pub(super) struct Journal {
    events: watch::Sender<Vec<String>>,
    work: Mutex<HashMap<(String, Hook), Work>>,
}

impl Journal {
    pub(super) fn record(&self, event: impl ToString) {
        self.events.send_modify(|events| events.push(event.to_string()));
    }

    /// Panics without output.
    fn panic(&self, name: &str) {
        self.record(format!("!{name}"));
        std::panic::resume_unwind(Box::new(name.to_owned()));
    }
}

#[derive(Clone)]
pub(super) struct Recorder {
    pub(super) name: String,
    pub(super) journal: Arc<Journal>,
}

impl Recorder {
    async fn run(&self, hook: Hook) {
        let work = self.journal.work.lock().unwrap().remove(&(self.name.clone(), hook));
        if let Some(work) = work {
            work.await;
        }
    }
}

impl Actor for Recorder {
    type Message = Command;

    async fn started(&mut self, _: &ActorContext<Command>) {
        self.run(Hook::Started).await;
        self.journal.record(format!("+{}", self.name));
    }

    async fn handle(&mut self, command: Command, context: &ActorContext<Command>) {
        match command {
            Command::Panic => self.journal.panic(&self.name),
            Command::Fail => context.fail("broken"),
            Command::Stop => context.stop(),
            Command::Note(number) => self.journal.record(format!("{}:{number}", self.name)),
            Command::Ping(reply_to) => drop(reply_to.reply(()).await),
            Command::Work => self.run(Hook::Handler).await,
        }
    }

    async fn stopping(&mut self, _: &ActorContext<Command>) {
        self.run(Hook::Stopping).await;
        self.journal.record(format!("-{}", self.name));
    }
}

pub(super) struct Fixture {
    pub(super) world: World,
    pub(super) node: Node,
    pub(super) journal: Arc<Journal>,
}

impl Fixture {
    pub(super) async fn new() -> Self {
        let world = World::new(7400);
        let node = world.node("here", 1).await;
        node.ready().await.unwrap();
        Self { world, node, journal: Arc::default() }
    }

    pub(super) fn spawn(&self, name: &str, policy: Restart) -> Spawn<Recorder> {
        let recorder = Recorder { name: name.to_owned(), journal: self.journal.clone() };
        self.node.spawn(recorder.clone()).restart(policy, move || recorder.clone())
    }

    /// Adds a child, and waits for its start.
    pub(super) async fn child(&self, supervisor: &Supervisor, name: &str, policy: Restart) -> Ref {
        let child = self.spawn(name, policy).under(supervisor).await.unwrap();
        self.expect(&format!("+{name}")).await;
        child
    }

    /// Adds children that always restart, and waits for their starts.
    pub(super) async fn children<const N: usize>(&self, supervisor: &Supervisor, names: [&str; N]) -> [Ref; N] {
        let mut children = Vec::new();
        for name in names {
            children.push(self.child(supervisor, name, Restart::always()).await);
        }
        children.try_into().unwrap()
    }

    /// Makes an actor await `work`, the next time that it reaches the hook.
    pub(super) fn once(&self, name: &str, hook: Hook, work: impl Future<Output = ()> + Send + 'static) {
        self.journal.work.lock().unwrap().insert((name.to_owned(), hook), Box::pin(work));
    }

    pub(super) fn delay_once(&self, name: &str, hook: Hook, time: Duration) {
        self.once(name, hook, async move { sleep(time).await });
    }

    pub(super) fn panic_once(&self, name: &str, hook: Hook) {
        let journal = self.journal.clone();
        let owned_name = name.to_owned();
        self.once(name, hook, async move { journal.panic(&owned_name) });
    }

    /// Waits for the next events, and removes them.
    pub(super) async fn expect(&self, expected: &str) {
        let count = expected.split_whitespace().count();
        let mut events = self.journal.events.subscribe();
        // After a timeout, the assertion shows the missing events.
        drop(timeout(secs(60), events.wait_for(|events| events.len() >= count)).await);
        self.journal.events.send_modify(|events| {
            let next: Vec<_> = events.drain(..count.min(events.len())).collect();
            assert_eq!(next.join(" "), expected, "followed by {events:?}");
        });
    }

    /// Checks the next events, and that no further event follows.
    pub(super) async fn expect_only(&self, expected: &str) {
        self.expect(expected).await;
        assert_eq!(self.events_until_quiet().await, "", "after {expected}");
    }

    /// Removes and returns all events, until none has occurred for more than the longest backoff.
    pub(super) async fn events_until_quiet(&self) -> String {
        let mut events = self.journal.events.subscribe();
        while timeout(secs(11), events.changed()).await.is_ok() {}
        self.journal.events.send_replace(Vec::new()).join(" ")
    }
}

pub(super) async fn send(actor: &Ref, command: Command) {
    within(secs(1), actor.address().send(command)).await.unwrap();
}
