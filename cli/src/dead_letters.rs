//! Listing, retrying and deleting of dead letters.

use distribute::NodeName;
use distribute::error::CallError;
use distribute_entities::__private::{DEAD_LETTERS, LetterAction, LetterInfo, LetterPage, LetterRequest};
use serde_json::json;

use crate::cluster::Cluster;
use crate::output::{FAILED, Failure, Output, duration, explain, warn};
use crate::queues::shares;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// The queue.
    queue: String,
    /// The consumer.
    consumer: String,
    /// Returns the dead letter with this id to the backlog. `all` selects all.
    #[arg(long, value_name = "ID", conflicts_with = "delete")]
    retry: Option<String>,
    /// Deletes the dead letter with this id. `all` selects all.
    #[arg(long, value_name = "ID")]
    delete: Option<String>,
}

pub(crate) async fn run(cluster: &Cluster, options: &Options, output: &Output) -> Result<(), Failure> {
    let Options { queue, consumer, retry, delete } = options;
    let (action, id, verb) = match (retry, delete) {
        (Some(id), _) => (LetterAction::Retry, id.as_str(), "retried"),
        (_, Some(id)) => (LetterAction::Delete, id.as_str(), "deleted"),
        _ => (LetterAction::List, "all", "listed"),
    };
    let id = (id != "all").then_some(id);
    let (shares, done) = shares(cluster).await?;
    let mut is_known = false;
    let mut count = 0;
    for (host, share) in &shares {
        for section in
            share.sections.iter().filter(|it| it.stats.name == *queue && it.stats.consumers.contains_key(consumer))
        {
            is_known = true;
            let request = LetterRequest {
                section: section.section.clone(),
                consumer: consumer.clone(),
                positions: 0..u64::MAX,
                action,
            };
            count += apply(cluster, host, request, id, output).await?;
        }
    }
    done?;
    if !is_known {
        return Err(Failure::Failed(
            FAILED,
            format!("no queue {queue:?} has a consumer {consumer:?}; see `distribute queues`"),
        ));
    }
    if let (Some(id), 0) = (id, count) {
        return Err(Failure::Failed(FAILED, format!("consumer {consumer:?} has no dead letter {id}")));
    }
    warn(format_args!("dead letters {verb}: {count}"));
    Ok(())
}

/// Applies a request to the dead letters of one section, or to those with an id. Prints them, and returns their number.
async fn apply(
    cluster: &Cluster,
    host: &NodeName,
    request: LetterRequest,
    id: Option<&str>,
    output: &Output,
) -> Result<u64, Failure> {
    let mut scan =
        LetterRequest { action: if id.is_some() { LetterAction::List } else { request.action }, ..request.clone() };
    let mut count = 0;
    while !scan.positions.is_empty() {
        let page = ask(cluster, host, scan.clone()).await?;
        scan.positions = page.rest;
        for letter in page.letters.iter().filter(|letter| id.is_none_or(|id| letter.id.to_string() == id)) {
            if id.is_some() {
                let positions = letter.position..letter.position.saturating_add(1);
                ask(cluster, host, LetterRequest { positions, ..request.clone() }).await?;
            }
            print(letter, output)?;
            count += 1;
        }
    }
    Ok(count)
}

async fn ask(cluster: &Cluster, host: &NodeName, request: LetterRequest) -> Result<LetterPage, Failure> {
    let reason = match cluster.node.call(host, DEAD_LETTERS, request).timeout(cluster.timeout).await {
        Ok(Ok(page)) => return Ok(page),
        Ok(Err(reason)) => reason,
        Err(CallError::NoSuchMethod(_)) => "it hosts queues without `manage_dead_letters`".to_owned(),
        Err(error) => explain(&error),
    };
    Err(Failure::Failed(FAILED, format!("{host}: {reason}")))
}

fn print(LetterInfo { id, key, position, age, attempts, error }: &LetterInfo, output: &Output) -> Result<(), Failure> {
    let item = json!({ "id": id.to_string(), "key": key, "position": position, "age": age, "attempts": attempts, "error": error });
    output.line(&item, |_| format!("{id}  key {key:?}, age {}, attempts {attempts}: {error}", duration(*age)))
}
