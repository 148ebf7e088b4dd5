//! Commands that change a cluster, and those for cookies.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use distribute::error::CallError;
use distribute::manage::{CookieStep, ManagementClient};
use distribute::membership::MemberState;
use distribute::{Cookie, NodeName};
use serde_json::json;

use crate::access::Access;
use crate::cluster::{Cluster, Unanswered, each};
use crate::output::{FAILED, Failure, Output, USAGE, explain};
use crate::store;

#[derive(Subcommand)]
pub(crate) enum CookieCommand {
    /// Generates a cookie. Prints it, or writes it to a new file, which on Unix only its owner can read.
    New {
        /// The new file.
        file: Option<PathBuf>,
    },
    /// Prints a fingerprint of the cookie in --cookie-file. Hosts with the same cookie have the same fingerprint.
    ShowFingerprint,
}

pub(crate) fn cookie(command: &CookieCommand, access: &Access, output: &Output) -> Result<(), Failure> {
    match command {
        CookieCommand::New { file: None } => {
            let cookie = Cookie::generate().reveal();
            output.line(&json!({ "cookie": cookie }), |_| cookie.clone())
        }
        CookieCommand::New { file: Some(file) } if file.exists() => {
            Err(Failure::Failed(USAGE, format!("{} exists", file.display())))
        }
        CookieCommand::New { file: Some(file) } => {
            let created = Cookie::load_or_generate(file);
            created.map(|_| ()).map_err(|error| Failure::Failed(FAILED, explain(&error)))
        }
        CookieCommand::ShowFingerprint => {
            let fingerprint = access.cookie()?.fingerprint();
            output.line(&json!({ "fingerprint": fingerprint }), |_| fingerprint.clone())
        }
    }
}

/// Time limit for a step of a cookie rotation. A node replaces its connections during this time.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn trust(
    access: &Access,
    new_cookie_file: &Path,
    ignore_dead: bool,
    output: &Output,
) -> Result<(), Failure> {
    let old = access.cookie()?;
    let new = access.load_cookie(new_cookie_file).map_err(|error| Failure::Failed(USAGE, explain(&error)))?;
    if old.fingerprint() == new.fingerprint() {
        return Err(Failure::Failed(USAGE, "both files contain the same cookie".to_owned()));
    }
    let cluster = Cluster::connect_during_rotation(access, &new).await?;
    let done = Rotation { cluster: &cluster, output, ignore_dead }.run(&old, &new).await;
    cluster.node.shutdown().await;
    done
}

struct Rotation<'a> {
    cluster: &'a Cluster,
    output: &'a Output,
    ignore_dead: bool,
}

impl Rotation<'_> {
    async fn run(&self, old: &Cookie, new: &Cookie) -> Result<(), Failure> {
        let stopped = |state: &str| {
            self.output.line(&json!({ "done": false, "state": state }), |_| format!("stopped: {state}"))?;
            Err(Failure::Reported)
        };

        let mut following = BTreeSet::new();
        // Members may join in the meantime, with the old cookie.
        loop {
            let members = self.members().await?;
            let others: Vec<_> = members.iter().filter(|member| !following.contains(*member)).cloned().collect();
            if others.is_empty() {
                break;
            }
            if !self.step(CookieStep::Accept, "accept the new cookie", new, others.clone()).await? {
                return stopped("all members still use the old cookie. Fix the fault, and run the command again.");
            }
            following.extend(others);
        }
        let members: Vec<_> = following.iter().cloned().collect();
        if !self.step(CookieStep::Present, "present the new cookie", new, members.clone()).await? {
            return stopped("all members accept both cookies. Fix the fault, and run the command again.");
        }
        let presented = self.cluster.node.trust().present(new).await;
        presented.map_err(|error| Failure::Failed(FAILED, explain(&error)))?;
        if self.members().await?.iter().any(|member| !following.contains(member)) {
            return stopped("other members have joined. All members accept both cookies; run the command again.");
        }
        if !self.step(CookieStep::Forget, "reject the old cookie", old, members).await? {
            return stopped("some members still accept the old cookie. Fix the fault, and run the command again.");
        }
        let advice = "Now replace the cookie file on each host: a node that starts with the old cookie cannot join.";
        self.output.line(&json!({ "done": true }), |_| advice.to_owned())
    }

    /// Returns the live members, if all members can follow.
    async fn members(&self) -> Result<Vec<NodeName>, Failure> {
        let members = self.cluster.members().await?;
        let absent = members.iter().filter(|member| !matches!(member.state, MemberState::Alive | MemberState::Left));
        let absent: Vec<_> = absent.map(|member| member.id.name().as_str()).collect();
        if !absent.is_empty() && !self.ignore_dead {
            let message = format!(
                "these members cannot be reached and would be excluded: {}. Start them, remove them with \
                 `distribute force-leave`, or use --ignore-dead",
                absent.join(", ")
            );
            return Err(Failure::Failed(FAILED, message));
        }
        let live = members.iter().filter(|member| member.state == MemberState::Alive);
        Ok(live.map(|member| member.id.name().clone()).collect())
    }

    /// Makes a step on all nodes, and prints the results. Returns whether all nodes have followed.
    async fn step(&self, step: CookieStep, what: &str, cookie: &Cookie, nodes: Vec<NodeName>) -> Result<bool, Failure> {
        let count = nodes.len();
        let members = nodes.clone();
        let asked = each(nodes, async |node| {
            let client = |to| ManagementClient::new(&self.cluster.node, to);
            match &self.cluster.forwarder(node) {
                Some(contact) => {
                    client(contact)
                        .forward_change_cookie(node.clone(), step, cookie.reveal())
                        .timeout(STEP_TIMEOUT)
                        .await
                }
                None => client(node).change_cookie(step, cookie.reveal()).timeout(STEP_TIMEOUT).await,
            }
        });
        let mut followed = 0;
        for (node, mut result) in asked.await {
            if let Ok(Ok(update)) = &mut result {
                // Others are tools, whose connections end soon.
                update.outdated.retain(|peer| members.contains(peer));
            }
            let fault = match result {
                Ok(Ok(update)) if step != CookieStep::Present || update.outdated.is_empty() => {
                    followed += 1;
                    continue;
                }
                Ok(Ok(update)) => {
                    let peers: Vec<_> = update.outdated.iter().map(NodeName::as_str).collect();
                    format!("cannot reach these members with the new cookie: {}", peers.join(", "))
                }
                Ok(Err(error)) => error,
                Err(error) => unmanaged(error),
            };
            self.output
                .line(&json!({ "step": step, "node": node, "error": fault }), |_| format!("  {node}: {fault}"))?;
        }
        let progress = json!({ "step": step, "followed": followed, "members": count });
        self.output.line(&progress, |_| format!("{what}: {followed} of {count} members"))?;
        Ok(followed == count)
    }
}

/// Describes why a node did not follow a command.
fn unmanaged(error: CallError) -> String {
    match error {
        CallError::NoSuchMethod(_) => "cannot be changed from outside: its `Config::management` is false".to_owned(),
        error => Unanswered::from(error).to_string(),
    }
}

pub(crate) async fn drain(
    cluster: &Cluster,
    node: &str,
    wait: u32,
    force: bool,
    output: &Output,
) -> Result<(), Failure> {
    let node = cluster.find(&[node.to_owned()]).await?.remove(0);
    let other_voters = if force { Vec::new() } else { store::check_drain(cluster, &node).await? };
    let wait = Duration::from_secs(wait.into());
    // Leaderships end before the handlers, within the duration of a lease.
    let limit = wait + STEP_TIMEOUT;
    let failed = |node: &NodeName, text: String| Failure::Failed(FAILED, format!("{node} {text}"));
    let running = if let Some(contact) = cluster.forwarder(&node) {
        let call = ManagementClient::new(&cluster.node, &contact).forward_drain(node.clone(), wait);
        let running = call.timeout(limit).await.map_err(|error| failed(&contact, unmanaged(error)))?;
        running.map_err(|error| failed(&node, Unanswered::NotForwarded(contact, error).to_string()))?
    } else {
        let mut done = cluster.node.mailbox::<u64>();
        let call = ManagementClient::new(&cluster.node, &node).drain(wait, done.address());
        call.timeout(cluster.timeout).await.map_err(|error| failed(&node, unmanaged(error)))?;
        let running = tokio::time::timeout(limit, done.recv()).await.ok().flatten();
        running.ok_or_else(|| failed(&node, "has not reported the end of its handlers".to_owned()))?
    };
    store::check_quorum(cluster, &node, other_voters).await?;
    output.line(&json!({ "node": node, "running": running }), |_| match running {
        0 => format!("{node} is drained and can be stopped"),
        running => format!("{node} is drained, but {running} handlers or jobs have not ended in time"),
    })?;
    if running == 0 { Ok(()) } else { Err(Failure::Reported) }
}
