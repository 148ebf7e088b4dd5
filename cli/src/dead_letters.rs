//! Listing, retrying and deleting of dead letters.

use distribute::__companion::read_untyped;
use distribute::NodeName;
use distribute::error::CallError;
use distribute_entities::__private::{DEAD_LETTERS, LETTER_CONTENT, LetterAction, LetterInfo, LetterRequest};
use distribute_entities::queue::Cause;
use serde_json::json;

use crate::cluster::Cluster;
use crate::json::{Json, Object};
use crate::output::{FAILED, Failure, Output, duration, explain, printable, warn};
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
    /// Also prints each message as JSON. Needs `show_dead_letters` on the hosts.
    #[arg(long, conflicts_with_all = ["retry", "delete"])]
    content: bool,
}

pub(crate) async fn run(cluster: &Cluster, options: &Options, output: &Output) -> Result<(), Failure> {
    let Options { name, retry, delete, content } = options;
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
        count += apply(cluster, &host, request, id, *content, output).await?;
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
    with_content: bool,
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
            let positions = letter.position..letter.position.saturating_add(1);
            let single = LetterRequest { positions, ..request.clone() };
            if id.is_some() {
                manage(cluster, host, DEAD_LETTERS, single.clone()).await?;
            }
            let content = if with_content { Some(content(cluster, host, single).await?) } else { None };
            print(&letter, cause, content, output)?;
            count += 1;
        }
    }
    Ok(count)
}

/// A message, or the reason why it cannot be shown.
type Content = Result<Json, String>;

async fn content(cluster: &Cluster, host: &NodeName, request: LetterRequest) -> Result<Content, Failure> {
    let reason = match cluster.node.call(host, LETTER_CONTENT, request).timeout(cluster.timeout).await {
        Ok(Ok(Some(envelope))) => return Ok(read_untyped(&envelope).map_err(|error| explain(&error))),
        Ok(Ok(None)) => return Ok(Err("it is no dead letter any more".to_owned())),
        Ok(Err(reason)) => return Ok(Err(reason)),
        Err(error @ CallError::ResponseTooLarge) => return Ok(Err(explain(&error))),
        Err(CallError::NoSuchMethod(_)) => "it hosts queues without `show_dead_letters`".to_owned(),
        Err(error) => explain(&error),
    };
    Err(Failure::Failed(FAILED, format!("{host}: {reason}")))
}

fn print(letter: &LetterInfo, cause: Cause, content: Option<Content>, output: &Output) -> Result<(), Failure> {
    let LetterInfo { id, key, position, age, attempts, error } = letter;
    if !output.json {
        let line = format!("{id}  key {key:?}, age {}, attempts {attempts}: {error}", duration(*age));
        output.text(&format!("{}\n", printable(&line)))?;
        return match content {
            Some(Ok(message)) => output.json_text(&format!("  {}", message.to_text())),
            Some(Err(reason)) => output.text(&format!("  cannot show the message: {}\n", printable(&reason))),
            None => Ok(()),
        };
    }
    let fields = [
        ("id", json!(id.to_string())),
        ("key", json!(key)),
        ("position", json!(position)),
        ("age", json!(age.as_secs_f64())),
        ("attempts", json!(attempts)),
        ("error", json!(error)),
        ("cause", json!(cause)),
    ];
    let mut item = Object::from(fields.map(|(name, value)| (name.to_owned(), Json::Plain(value))));
    item.extend(content.map(|content| match content {
        Ok(message) => ("content".to_owned(), message),
        Err(reason) => ("content_error".to_owned(), Json::Plain(reason.into())),
    }));
    output.json_text(&Json::Object(item).to_text())
}
