//! Calls with JSON.

mod request;

use std::time::Duration;

use clap::Args;
use distribute::error::CallError;
use distribute::{Effect, NodeName};
use distribute_entities::__private::Rejection;
use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep};

use crate::access::Access;
use crate::cluster::{CONNECT_TIME, Cluster};
use crate::describe::{Described, as_result};
use crate::json::Json;
use crate::keys::Hosts;
use crate::output::{FAILED, Failure, NO_SUCH_NODE, Output, USAGE, explain};

/// Number of members that are asked for the method at the same time.
const CONCURRENT_QUERIES: usize = 8;

/// Time between two attempts while the shard of an entity moves.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Options of `distribute call`.
#[derive(Args)]
pub(crate) struct Options {
    /// The method, such as `Shop.place`. `distribute describe` lists them.
    method: String,
    /// A JSON object with the arguments by name, or the value of the only one. `-` reads the standard input.
    #[arg(allow_hyphen_values = true)]
    arguments: Option<String>,
    /// Calls this node, or the node that has this registered name. The default is any member that serves the method.
    #[arg(long, value_name = "NODE", group = "callee")]
    to: Option<String>,
    /// Calls a member of this group.
    #[arg(long, group = "callee")]
    group: Option<String>,
    /// Calls the entity with this key.
    #[arg(long, value_name = "KEY", group = "callee")]
    entity: Option<String>,
}

/// End of an attempt without a complete response.
enum Stop {
    /// The method has not run, and may run elsewhere or later.
    NotDone(String),
    /// The method has not run, and only outbound-only nodes remain.
    NeedsRelay,
    Final(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Final(failure)
    }
}

struct Caller<'a> {
    cluster: &'a Cluster,
    options: &'a Options,
    json: Option<&'a Json>,
    is_member: bool,
    output: &'a Output,
}

/// If the tool has to become a member, `joined` gets the node that replaces the one of `cluster`.
pub(crate) async fn run(
    access: &Access,
    cluster: &Cluster,
    joined: &mut Option<Cluster>,
    options: &Options,
    output: &Output,
) -> Result<(), Failure> {
    // Reading the input may take long, and the node must keep running.
    let text = options.arguments.clone();
    let (parsed, json) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || parsed.send(text.as_deref().map(request::parse).transpose()));
    let json = json.await.expect("the thread sends its result").map_err(|error| Failure::Failed(USAGE, error))?;
    let mut done = Caller { cluster, options, json: json.as_ref(), output, is_member: false }.run().await;
    if matches!(done, Err(Stop::NeedsRelay)) {
        let cluster = cluster.join(access, joined).await.map_err(|failure| match failure {
            Failure::Failed(FAILED, reason) => failed(&reason, Effect::NotDone),
            other => other,
        })?;
        done = Caller { cluster, options, json: json.as_ref(), output, is_member: true }.run().await;
    }
    done.map_err(|stop| match stop {
        Stop::NotDone(reason) => failed(&reason, Effect::NotDone),
        Stop::NeedsRelay => unreachable!("a member uses relays"),
        Stop::Final(failure) => failure,
    })
}

fn failed(reason: &str, effect: Effect) -> Failure {
    let effect = match effect {
        Effect::NotDone => "has not run",
        Effect::Done => "has run",
        _ => "may have run",
    };
    Failure::Failed(FAILED, format!("{reason}\nThe method {effect}."))
}

impl Caller<'_> {
    async fn run(&self) -> Result<(), Stop> {
        match self.options {
            Options { entity: Some(key), .. } => self.call_entity(key).await,
            Options { group: Some(group), .. } => match self.cluster.group(group).await? {
                nodes if nodes.is_empty() => Err(Stop::NotDone(format!("group {group:?} has no members"))),
                nodes => self.call_any(nodes).await,
            },
            Options { to: Some(to), .. } => match self.cluster.find(std::slice::from_ref(to)).await {
                Ok(nodes) => self.call_any(nodes).await,
                Err(Failure::Failed(NO_SUCH_NODE, text)) => {
                    let unknown = Failure::Failed(
                        NO_SUCH_NODE,
                        format!("{text}\nIt is no registered name either: see `distribute names`."),
                    );
                    self.call_any(vec![self.cluster.owner(to).await?.ok_or(unknown)?]).await
                }
                Err(failure) => Err(failure.into()),
            },
            _ => self.call_any(self.cluster.live().await?).await,
        }
    }

    async fn call_entity(&self, key: &str) -> Result<(), Stop> {
        let method = &self.options.method;
        let mut hosts = Hosts::find(self.cluster, method.rsplit_once('.').map_or(method, |(kind, _)| kind)).await?;
        let deadline = Instant::now() + self.cluster.timeout;
        loop {
            let done = match hosts.owner(key).await? {
                Some(owner) => self.call_any(vec![owner]).await,
                None => Err(Stop::NotDone("the shard of the key has no owner".to_owned())),
            };
            match done {
                Err(Stop::NotDone(_)) if Instant::now() < deadline => sleep(RETRY_DELAY).await,
                done => return done,
            }
        }
    }

    /// Calls the first node that describes the method, and the next one if the call was not done.
    async fn call_any(&self, nodes: Vec<NodeName>) -> Result<(), Stop> {
        let name = &self.options.method;
        let describe = async |node| (node, Described::of_node(self.cluster, node, name).await);
        let mut answers = stream::iter(&nodes).map(describe).buffer_unordered(CONCURRENT_QUERIES);
        let mut reasons = Vec::new();
        let mut needs_relay = false;
        while let Some((node, methods)) = answers.next().await {
            match methods.map(|methods| methods.into_iter().find(|method| method.signature.name == *name)) {
                Err(error) => reasons.push(format!("{node} {error}")),
                Ok(None) => {}
                Ok(Some(_)) if !self.is_member && self.cluster.forwarder(node).is_some() => needs_relay = true,
                Ok(Some(method)) => match self.call(node, &method).await {
                    Err(Stop::NotDone(reason)) => reasons.push(format!("{node}: {reason}")),
                    done => return done,
                },
            }
        }
        if needs_relay {
            return Err(Stop::NeedsRelay);
        }
        if reasons.is_empty() {
            return Err(Failure::Failed(
                FAILED,
                format!("no selected node serves {name:?}; see `distribute describe`"),
            )
            .into());
        }
        Err(Stop::NotDone(format!("no node has taken the call to {name:?}\n{}", reasons.join("\n"))))
    }

    async fn call(&self, node: &NodeName, method: &Described) -> Result<(), Stop> {
        let signature = &method.signature;
        let Cluster { node: own, timeout, .. } = self.cluster;
        if signature.streams_requests {
            return Err(usage(method, "the tool cannot send a stream of requests"));
        }
        let request = request::build(method, self.options.entity.as_deref(), self.json);
        let request = request.map_err(|reason| usage(method, &reason))?;
        if self.is_member {
            // The callee refuses a new member until it has heard of it. The call reports a failure.
            let _ = own.connect(node).timeout(CONNECT_TIME).await;
        }
        let invalid_name = |error| usage(method, &explain(&error));
        let stop = |error| on_error(method, error);
        let mut has_error = false;
        if signature.streams_responses {
            let call = signature.call_stream(own, node, request).map_err(invalid_name)?;
            let mut responses = call.timeout(*timeout).idle_timeout(None).await.map_err(stop)?;
            while let Some(response) = responses.next().await {
                has_error |= self.print(method, &response.map_err(stop)?)?;
            }
        } else {
            let call = signature.call(own, node, request).map_err(invalid_name)?;
            let response = call.timeout(*timeout).await.map_err(stop)?;
            let response = if self.options.entity.is_some() { output_of_entity(&response)? } else { &response };
            has_error = self.print(method, response)?;
        }
        if has_error { Err(Failure::Reported.into()) } else { Ok(()) }
    }

    /// Returns whether the response is an `Err`.
    fn print(&self, method: &Described, response: &Json) -> Result<bool, Failure> {
        self.output.json_text(&response.to_text())?;
        Ok(as_result(&method.result).is_some() && response.get("Err").is_some())
    }
}

fn usage(method: &Described, reason: &str) -> Stop {
    Failure::Failed(USAGE, format!("{reason}\nThe method is {}({}).", method.signature.name, method.arguments_text()))
        .into()
}

fn on_error(method: &Described, error: CallError) -> Stop {
    match error {
        CallError::Incompatible { reason, .. } => usage(method, &request::explain(&method.arguments, &reason)),
        error if error.effect() == Effect::NotDone && !error.is_permanent() => Stop::NotDone(explain(&error)),
        error => failed(&explain(&error), error.effect()).into(),
    }
}

fn output_of_entity(response: &Json) -> Result<&Json, Stop> {
    response.get("Ok").ok_or_else(|| match serde_json::from_str(&response.get("Err").unwrap_or(response).to_text()) {
        Ok(Rejection::Moved) => Stop::NotDone("the shard of the key is moving".to_owned()),
        Ok(Rejection::Unavailable(reason)) => Stop::NotDone(reason),
        Ok(Rejection::NoRoom | Rejection::Overloaded) => Stop::NotDone("the host is overloaded".to_owned()),
        Ok(Rejection::Refused { reason, .. }) => failed(&reason, Effect::NotDone).into(),
        Ok(Rejection::Interrupted(reason) | Rejection::Aborted(reason)) => failed(&reason, Effect::Unknown).into(),
        Ok(Rejection::Panicked) => failed("handler panicked", Effect::Unknown).into(),
        Err(_) => failed(&response.to_text(), Effect::Unknown).into(),
    })
}
