//! Load during rolling restarts: numbered calls, and competition for names.

use std::assert_matches;
use std::fs::{self, File};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::error::RegistryError;
use distribute::{Group, Name, Node, NodeName, Retry};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::{LONG, Result};

const WORKERS: Group<()> = Group::new("workers");

/// Name that the nodes use as a lock.
const LOCK: Name<()> = Name::new("lock");

/// Duration of a call and of holding the lock, and pause between two claims.
const MOMENT: Duration = Duration::from_millis(10);

#[distribute::service]
trait Worker {
    async fn work(&self, job: String) -> String;
}

/// Records the jobs that it has done.
#[derive(Default)]
struct Journal(Mutex<Vec<String>>);

impl Worker for Journal {
    async fn work(&self, job: String) -> String {
        sleep(MOMENT).await;
        self.0.lock().unwrap().push(job.clone());
        job
    }
}

#[derive(Default, Serialize)]
struct Progress {
    /// Jobs with a response.
    jobs: Vec<String>,
    /// Names that this node has registered, and keeps.
    tickets: Vec<String>,
    /// Number of names that this node has registered or found taken.
    claims: usize,
    /// Number of times that this node has held the lock.
    locks: usize,
}

#[derive(Clone)]
struct Context {
    node: Node,
    progress: watch::Sender<Progress>,
    stop: watch::Sender<bool>,
}

pub(crate) struct Load {
    context: Context,
    journal: Arc<Journal>,
    tasks: JoinSet<()>,
}

impl Load {
    pub(crate) fn new(node: &Node) -> Self {
        let context = Context { node: node.clone(), progress: <_>::default(), stop: <_>::default() };
        Self { context, journal: Arc::default(), tasks: JoinSet::new() }
    }

    pub(crate) async fn run(&mut self, words: &[&str]) -> Result {
        let (context, node) = (&self.context, &self.context.node);
        match *words {
            ["serve"] => drop(node.serve(WorkerServer::from_arc(self.journal.clone())).in_group(WORKERS).await?),
            ["start", ref workers @ ..] => {
                self.tasks.spawn(context.clone().call("group".to_owned(), WorkerClient::new(node, WORKERS)));
                for &worker in workers {
                    let client = WorkerClient::new(node, worker.parse::<NodeName>()?);
                    self.tasks.spawn(context.clone().call(worker.to_owned(), client));
                }
                self.tasks.spawn(context.clone().take_tickets());
                self.tasks.spawn(context.clone().take_lock());
            }
            // Waits until each kind of load has made progress.
            ["wait"] => {
                let counts = |progress: &Progress| [progress.jobs.len() / 20, progress.claims / 3, progress.locks];
                let before = counts(&context.progress.borrow());
                let is_later = |now: &Progress| counts(now).iter().zip(before).all(|(now, before)| *now > before + 1);
                context.progress.subscribe().wait_for(is_later).await?;
            }
            ["stop"] => {
                context.stop.send_replace(true);
                std::mem::take(&mut self.tasks).join_all().await;
                let registry = node.stats().registry;
                assert_eq!(registry.lost, 0, "names had two owners");
                assert_eq!(registry.conflicts, 0, "a handover counts as a conflict");
                return Ok(json!(*context.progress.borrow()));
            }
            ["journal"] => return Ok(json!(*self.journal.0.lock().unwrap())),
            _ => panic!("unknown command {words:?}"),
        }
        Ok(Value::Null)
    }
}

impl Context {
    /// Counts until the load is stopped.
    fn rounds(&self) -> impl Iterator<Item = u64> {
        (0..).take_while(|_| !*self.stop.borrow())
    }

    /// Repeats only calls that were certainly not executed. Any other failure is a lost call.
    async fn call(self, route: String, client: WorkerClient) {
        let retry = || Retry::new().attempts(usize::MAX).max_elapsed(LONG).backoff(MOMENT, MOMENT * 10);
        for number in self.rounds() {
            let job = format!("{} to {route}: {number}", self.node.name());
            let response = retry().run(async || client.work(job.clone()).await).await;
            assert_eq!(response.as_ref(), Ok(&job));
            self.progress.send_modify(|progress| progress.jobs.push(job));
        }
    }

    /// Claims the same names as the other nodes. A node that is behind skips the taken names without a pause, so the
    /// nodes compete for the next one.
    async fn take_tickets(self) {
        let mailbox = self.node.mailbox::<()>();
        for number in self.rounds() {
            let ticket = format!("ticket/{number}");
            match self.node.registry().register(Name::parse(&ticket).unwrap(), &mailbox).await {
                Ok(_) => {
                    self.progress.send_modify(|progress| progress.tickets.push(ticket));
                    sleep(MOMENT).await;
                }
                Err(error) => assert_matches!(error, RegistryError::Taken { .. }, "{ticket}"),
            }
            self.progress.send_modify(|progress| progress.claims += 1);
        }
        tokio::spawn(async move {
            let _keeps_its_names = mailbox;
            std::future::pending::<()>().await;
        });
    }

    /// Takes and releases a name. A file in the common directory shows whether another process holds it too.
    async fn take_lock(self) {
        for _ in self.rounds() {
            let mailbox = self.node.mailbox();
            match self.node.registry().register(LOCK, &mailbox).await {
                Ok(_) => {
                    File::create_new("lock").expect("no other process has the name");
                    sleep(MOMENT).await;
                    fs::remove_file("lock").unwrap();
                    self.progress.send_modify(|progress| progress.locks += 1);
                }
                Err(error) => assert_matches!(error, RegistryError::Taken { .. }, "lock: {error:?}"),
            }
            drop(mailbox);
            sleep(MOMENT).await;
        }
    }
}
