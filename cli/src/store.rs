//! The voters of the replicated store.

mod backup;

use std::path::PathBuf;

use distribute::NodeName;
use distribute::inspect::{InspectionClient, PageRequest};
use distribute_entities::__private::{Absence, FaultKind, HANDLES, Overview, STATUS};

use crate::access::Access;
use crate::cluster::{Cluster, Unanswered, each};
use crate::help;
use crate::output::{FAILED, Failure, Output, explain, natural, size, warn};

#[derive(clap::Subcommand)]
pub(crate) enum StoreCommand {
    /// Lists the voters, with their roles, sizes and free space. Exits with 1 if the store has no quorum or no leader.
    #[command(after_long_help = help::STORE_STATUS)]
    Status,
    /// Writes a backup with each write that was confirmed before. Needs a quorum, and `Config::management` on a voter.
    #[command(after_long_help = help::STORE_BACKUP)]
    Backup {
        /// The new file.
        file: PathBuf,
    },
}

impl StoreCommand {
    pub(crate) async fn run(
        &self,
        access: &Access,
        cluster: &Cluster,
        joined: &mut Option<Cluster>,
        output: &Output,
    ) -> Result<(), Failure> {
        match self {
            Self::Status => status(&survey_all(cluster).await?, output),
            Self::Backup { file } => backup::run(access, cluster, joined, file, output).await,
        }
    }
}

/// Number of times that the statuses may name further nodes.
const ROUNDS: usize = 3;

/// Asks those of the nodes that have a file, and all nodes that their statuses name.
pub(crate) async fn survey(cluster: &Cluster, nodes: Vec<NodeName>) -> Result<Overview, Failure> {
    let with_files = each(nodes, async |node| has_file(cluster, node).await).await;
    let nodes = with_files.into_iter().filter(|(_, has_file)| *has_file).map(|(node, _)| node).collect();
    complete(cluster, Overview::default(), nodes).await
}

async fn complete(cluster: &Cluster, mut overview: Overview, mut unasked: Vec<NodeName>) -> Result<Overview, Failure> {
    for _ in 0..ROUNDS {
        for (node, status) in each(unasked, async |node| cluster.ask(node, STATUS, ()).await).await {
            let status = match status {
                Ok(status) => Ok(status),
                Err(error @ Unanswered::Older(_)) => return Err(Failure::Failed(FAILED, format!("{node} {error}"))),
                Err(Unanswered::Off) => Err(Absence::NoFile),
                Err(Unanswered::Failed(error)) => Err(Absence::NoResponse(explain(&error))),
                Err(error) => Err(Absence::NoResponse(format!("it {error}"))),
            };
            overview.add(node, status);
        }
        unasked = Vec::from_iter(overview.unasked());
    }
    Ok(overview)
}

/// A call of the method itself would count as a failure on each other member.
async fn has_file(cluster: &Cluster, node: &NodeName) -> bool {
    let mut request = PageRequest::default();
    request.prefix = STATUS.name().to_owned();
    cluster.ask(node, InspectionClient::METHODS, request).await.is_ok_and(|page| !page.items.is_empty())
}

/// Returns whether a member uses a store, even if no voter runs.
pub(crate) async fn is_used(cluster: &Cluster) -> Result<bool, Failure> {
    Ok(!cluster.group(&HANDLES.to_string()).await?.is_empty())
}

async fn survey_all(cluster: &Cluster) -> Result<Overview, Failure> {
    let overview = survey(cluster, cluster.live().await?).await?;
    if !overview.is_empty() {
        return Ok(overview);
    }
    let reason = match is_used(cluster).await? {
        true => "members use a replicated store, but none of its voters responds",
        false => "no member that responds has opened the file of a replicated store",
    };
    Err(Failure::Failed(FAILED, reason.to_owned()))
}

fn status(overview: &Overview, output: &Output) -> Result<(), Failure> {
    let mut voters = overview.voters();
    voters.sort_by_cached_key(|voter| natural(&voter.node));
    let cell = |number: Option<u64>, text: fn(u64) -> String| number.map_or_else(|| "-".to_owned(), text);
    output.list(&voters, ["NODE", "ROLE", "BEHIND", "STATE", "LOG", "FREE"], |voter| {
        [
            voter.node.to_string(),
            format!("{:?}", voter.role).to_lowercase(),
            cell(voter.behind, |entries| entries.to_string()),
            cell(voter.state_size, size),
            cell(voter.log_size, size),
            cell(voter.free_size, size),
        ]
    })?;
    let mut done = Ok(());
    for (kind, text) in overview.faults() {
        match kind {
            FaultKind::Outage => done = Err(Failure::Failed(FAILED, text)),
            FaultKind::Voter | FaultKind::List => warn(format_args!("warning: {text}")),
        }
    }
    done
}

/// Fails if the store needs this node for its quorum. Returns the other voters that must keep that quorum.
pub(crate) async fn check_drain(cluster: &Cluster, node: &NodeName) -> Result<Vec<NodeName>, Failure> {
    let mut overview = Overview::default();
    match cluster.ask(node, STATUS, ()).await {
        Ok(status) => overview.add(node.clone(), Ok(status)),
        Err(Unanswered::Off | Unanswered::Draining) => return Ok(Vec::new()),
        Err(_) if !is_used(cluster).await? => return Ok(Vec::new()),
        Err(error) => {
            let reason =
                format!("{node} {error}, and may be a voter of the replicated store; try again, or use --force");
            return Err(Failure::Failed(FAILED, reason));
        }
    }
    let others = Vec::from_iter(overview.unasked());
    let overview = complete(cluster, overview, others.clone()).await?;
    let Some(absent) = overview.absent_beside(node) else {
        return Ok(if overview.keeps_quorum() { others } else { Vec::new() });
    };
    let cause = if absent.is_empty() { "its voters are changing".to_owned() } else { format!("it lacks {absent}") };
    let reason = format!(
        "the replicated store would have no quorum without {node}, because {cause}; wait until `distribute doctor` succeeds, or use --force"
    );
    Err(Failure::Failed(FAILED, reason))
}

/// Fails if another tool has drained a voter at the same time, so that both have passed [`check_drain`].
pub(crate) async fn check_quorum(cluster: &Cluster, drained: &NodeName, others: Vec<NodeName>) -> Result<(), Failure> {
    if others.is_empty() || complete(cluster, Overview::default(), others).await?.keeps_quorum() {
        return Ok(());
    }
    let reason = format!(
        "{drained} is drained, but another voter has left meanwhile, so the replicated store has no quorum; restart {drained} now, \
         with its files"
    );
    Err(Failure::Failed(FAILED, reason))
}
