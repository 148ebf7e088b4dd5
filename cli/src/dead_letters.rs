//! Listing, retrying and deleting of dead letters.

use distribute::NodeName;
use distribute_entities::__private::{DEAD_LETTERS, LetterAction, LetterInfo, LetterRequest};
use distribute_entities::queue::Cause;
use serde_json::json;

use crate::cluster::Cluster;
use crate::output::{FAILED, Failure, Output, duration, warn};
use crate::queues::{ConsumerName, manage, sections};

#[derive(clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    name: ConsumerName,
    /// Returns the dead letter with this id to the backlog. `all` selects all.
    #[arg(long, value_name = "ID", conflicts_with = "delete")]
    retry: Option<String>,
    /// Deletes the dead letter with this id. `all` selects all.
    #[arg(long, value_name = "ID")]
    delete: Option<String>,
}

pub(crate) async fn run(cluster: &Cluster, options: &Options, output: &Output) -> Result<(), Failure> {
    let Options { name, retry, delete } = options;
    let (action, id, verb) = match (retry, delete) {
        (Some(id), _) => (LetterAction::Retry, id.as_str(), "retried"),
        (_, Some(id)) => (LetterAction::Delete, id.as_str(), "deleted"),
        _ => (LetterAction::List, "all", "listed"),
    };
    let id = (id != "all").then_some(id);
    let (sections, done) = sections(cluster, name).await?;
    let consumer = &name.consumer;
    let mut count = 0;
    for (host, section) in sections {
        let request = LetterRequest { section, consumer: consumer.clone(), positions: 0..u64::MAX, action };
        count += apply(cluster, &host, request, id, output).await?;
    }
    done?;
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
        let page = manage(cluster, host, DEAD_LETTERS, scan.clone()).await?;
        scan.positions = page.rest.clone();
        for (letter, cause) in page.into_letters().filter(|(letter, _)| id.is_none_or(|id| letter.id.to_string() == id))
        {
            if id.is_some() {
                let positions = letter.position..letter.position.saturating_add(1);
                manage(cluster, host, DEAD_LETTERS, LetterRequest { positions, ..request.clone() }).await?;
            }
            print(&letter, cause, output)?;
            count += 1;
        }
    }
    Ok(count)
}

fn print(letter: &LetterInfo, cause: Cause, output: &Output) -> Result<(), Failure> {
    let LetterInfo { id, key, position, age, attempts, error } = letter;
    let item = json!({
        "id": id.to_string(), "key": key, "position": position, "age": age, "attempts": attempts, "error": error,
        "cause": cause,
    });
    output.line(&item, |_| format!("{id}  key {key:?}, age {}, attempts {attempts}: {error}", duration(*age)))
}
