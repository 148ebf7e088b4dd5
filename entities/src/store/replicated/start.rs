//! The start of a node's part in a store, and its place in the shutdown.

use std::future::pending;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use distribute::__companion::{Duty, Impediment, Phase, add_duty, is_guest, report_stall_or_outage, runtime};
use distribute::rpc::ServiceHandle;
use distribute::{Config, Node};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::client::Client;
use super::driver::Driver;
use super::file::VoterFile;
use super::findings::{SUBJECT, UNLISTED_VOTER};
use super::protocol::Summary;
use super::server::Server;
use super::survey::MIN_INTERVAL;
use crate::error::{StoreError, explain};
use crate::lock;
use crate::store::DynStore;
use crate::store::sqlite::files::file_error;
use crate::store::sqlite::stopped;
use crate::store::users::Users;
use crate::store::voters::status::{Content, List};

/// Time between two surveys of an idle node without a file.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// The server of a node. A further call of `open` shares it, so that a cancelled one can be repeated.
#[derive(Default)]
struct Running(Mutex<Weak<Server>>);

/// Keeps a node from serving until a call of `open` has succeeded. A failed or cancelled call leaves it in place.
struct Unopened(std::sync::Mutex<Option<Impediment>>);

pub(super) struct Arguments {
    pub(super) path: PathBuf,
    pub(super) list: List,
    pub(super) may_create: bool,
    /// Returns the store through which the shutdown reads the hosts.
    pub(super) as_store: fn(Arc<Client>) -> Arc<dyn DynStore>,
}

fn stopping() -> StoreError {
    StoreError::Denied("the node is stopping".to_owned())
}

pub(super) async fn open(node: &Node, arguments: Arguments) -> Result<Arc<Client>, StoreError> {
    if is_guest(node) {
        return Err(StoreError::Denied("a guest cannot use a replicated store".to_owned()));
    }
    let unopened = node.extension(|| Unopened(Some(Impediment::new(node)).into()));
    let min_size = Config::default().max_message_size;
    if node.config().max_message_size < min_size {
        return Err(StoreError::Denied(format!(
            "a replicated store needs a `max_message_size` of at least {min_size}"
        )));
    }
    let stop = add_duty(node, Phase::Prepare, SUBJECT).ok_or_else(stopping)?;
    let list = arguments.list.clone();
    // The file must not stay locked without a server if this future is dropped.
    let server = runtime(node).spawn(start_server(node.clone(), arguments)).await.map_err(stopped)??;
    let client = match &server {
        Some(server) => server.client.clone(),
        None => start_handle(node, list)?,
    };
    let ready = async {
        match &server {
            Some(server) => wait_as_server(node, server).await,
            None => wait_as_handle(node, &client).await,
        }
    };
    tokio::select! {
        biased;
        _ = stop.due() => return Err(stopping()),
        ready = ready => ready?,
    }
    lock(&unopened.0).take();
    Ok(client)
}

/// Returns `None` for a node outside its list that has no file.
async fn start_server(node: Node, arguments: Arguments) -> Result<Option<Arc<Server>>, StoreError> {
    let Arguments { path, list, may_create, as_store } = arguments;
    let running = node.extension(Running::default);
    let mut running = running.0.lock().await;
    if let Some(server) = running.upgrade().filter(|server| server.state().refusal.is_none()) {
        if server.path != path || server.client.survey.list != list || server.may_create != may_create {
            return Err(StoreError::Denied("this node has opened the store with other arguments".to_owned()));
        }
        return Ok(Some(server));
    }
    let name = node.name().clone();
    if !list.contains(&name) && !tokio::fs::try_exists(&path).await.map_err(|error| file_error(&path, &error))? {
        return Ok(None);
    }
    // Without a method, the tool cannot tell that this node belongs to a store.
    let _verifying = report_stall_or_outage(&node, SUBJECT, "this node verifies its file", true);
    let (file, content) = spawn_blocking(move || VoterFile::open(path, name)).await.map_err(stopped)??;
    let duty = |phase| add_duty(&node, phase, SUBJECT).ok_or_else(stopping);
    let hand_over = duty(Phase::Prepare)?;
    let flush = duty(Phase::Flush)?;
    let closing = duty(Phase::Closing)?;
    let client = Arc::new(Client::new(node.downgrade(), list));
    if let Some(store) = content.store() {
        client.select(store);
    }
    let server = Arc::new(Server::new(client.clone(), file.path.clone(), may_create, content));
    let methods = server.serve(&node).map_err(|error| StoreError::Denied(explain(&error)))?;
    *running = Arc::downgrade(&server);
    let driver = Driver::new(server.clone(), node.name().clone(), file, hand_over);
    let task_server = server.clone();
    tokio::spawn(async move {
        let release = async {
            release_hosts(&client, as_store(client.clone()), flush).await;
            pending().await
        };
        // A drained node serves no method, so it must not lead.
        let result = tokio::select! {
            biased;
            result = driver.run(closing.reached(Phase::Drained)) => result,
            result = release => result,
        };
        if let Err(error) = result {
            methods.into_iter().for_each(ServiceHandle::stop);
            task_server.state().refusal = Some(error);
        }
    });
    Ok(Some(server))
}

/// Keeps the voter until the hosts have saved their deferred changes, and the stopping ones have left. They may need its vote.
async fn release_hosts(client: &Client, store: Arc<dyn DynStore>, flush: Duty) {
    flush.due().await;
    let release = async {
        let Ok(summary) = client.summary().await else { return };
        let Some(node) = client.node.upgrade() else { return };
        let users = Users::default();
        summary.kinds.iter().for_each(|kind| users.add(kind));
        users.release(&node, &store).await;
    };
    let loss_of_quorum = async {
        while has_quorum(client) {
            sleep(MIN_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = loss_of_quorum => {}
        () = release => {}
    }
}

fn has_quorum(client: &Client) -> bool {
    client.store().is_some_and(|store| client.survey.statuses.borrow().has_quorum(store))
}

/// The driver reports the reason for this wait.
async fn wait_as_server(node: &Node, server: &Server) -> Result<(), StoreError> {
    let refusal = async {
        loop {
            if let Some(error) = server.state().refusal.clone() {
                return Err(error);
            }
            sleep(MIN_INTERVAL).await;
        }
    };
    let ready = async {
        loop {
            // A file with other content must not select the store of the others.
            let has_content = server.state().content == Content::Plain;
            let summary = if has_content { None } else { server.client.summary().await.ok() };
            sleep(MIN_INTERVAL).await;
            if summary.is_some_and(|summary| is_ready(node, server, &summary)) {
                return Ok(());
            }
        }
    };
    tokio::select! {
        biased;
        result = refusal => result,
        result = ready => result,
    }
}

/// A node with the name of a voter must vote, so that a rolling restart can stop the next one.
fn is_ready(node: &Node, server: &Server, summary: &Summary) -> bool {
    if !summary.members.voter_names().contains(node.name()) {
        return true;
    }
    server.voter().is_some_and(|voter| {
        let is_settled = summary.members.voters.len() == 1;
        is_settled && summary.members.is_voter(voter.id) && voter.state.applied().last >= summary.applied
    })
}

async fn wait_as_handle(node: &Node, client: &Client) -> Result<(), StoreError> {
    let mut _stall = None;
    loop {
        _stall = match client.summary().await {
            // The next voter must not stop, because this one is missing from the quorum.
            Ok(summary) if summary.members.voter_names().contains(node.name()) => {
                Some(report_stall_or_outage(node, SUBJECT, UNLISTED_VOTER, false))
            }
            Ok(_) => return Ok(()),
            Err(error) if error.is_permanent() => return Err(error),
            // `watch` reports it.
            Err(_) if client.obstacle().is_some() => None,
            Err(error) => Some(report_stall_or_outage(node, SUBJECT, &error.to_string(), true)),
        };
        sleep(WATCH_INTERVAL).await;
    }
}

fn start_handle(node: &Node, list: List) -> Result<Arc<Client>, StoreError> {
    let client = Arc::new(Client::new(node.downgrade(), list));
    let closing = add_duty(node, Phase::Closing, SUBJECT).ok_or_else(stopping)?;
    let watching = watch(Arc::downgrade(&client));
    runtime(node).spawn(async move {
        tokio::select! {
            biased;
            _ = closing.due() => {}
            () = watching => {}
        }
    });
    Ok(client)
}

/// Lets the handle of a node without a file follow the voters, and report a lasting obstacle, until it is dropped.
async fn watch(client: Weak<Client>) {
    let mut _stall = None;
    let mut had_obstacle = false;
    loop {
        sleep(WATCH_INTERVAL).await;
        let Some(client) = client.upgrade() else { return };
        let Some(node) = client.node.upgrade() else { return };
        let obstacle = client.obstacle();
        _stall = obstacle
            .as_ref()
            .filter(|_| had_obstacle)
            .map(|reason| report_stall_or_outage(&node, SUBJECT, reason, true));
        had_obstacle = obstacle.is_some();
        client.refresh();
    }
}
