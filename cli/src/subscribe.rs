//! Prints the events of a feed as lines of JSON.

use std::collections::BTreeSet;

use clap::Args;
use distribute::__companion::read_named;
use distribute::{Bytes, MailboxId};
use distribute_feeds::__private::{PUBLISHERS_PREFIX, check_pattern, untyped};
use distribute_feeds::stats::PublisherStats;
use distribute_feeds::{Change, Feed, FeedEvent, Gap};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::access::Access;
use crate::cluster::Cluster;
use crate::feeds::stats;
use crate::json::Json;
use crate::output::{FAILED, Failure, Output, explain, warn};

/// Options of `distribute subscribe`.
#[derive(Args)]
pub(crate) struct Options {
    /// The feed, such as `shop.prices`. `distribute feeds` lists them.
    #[arg(value_parser = |name: &str| Feed::<Bytes>::parse(name))]
    feed: Feed<Bytes>,
    /// The keys, in quotes: `*` matches one segment, and a final `**` any number.
    #[arg(default_value = "**", value_parser = |pattern: &str| check_pattern(pattern).map(|()| pattern.to_owned()))]
    pattern: String,
    /// Starts with the history of each publisher.
    #[arg(long)]
    replay: bool,
}

#[derive(Default, Serialize)]
struct Line {
    event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    publisher: String,
}

impl Line {
    fn new(FeedEvent { publisher, change }: FeedEvent<Bytes>) -> Self {
        let line = |event| Self { event, publisher: publisher.to_string(), ..Self::default() };
        let gap = |reason| Self { reason: Some(reason), ..line("gap") };
        match change {
            Change::Value { key, value } => match to_json(&value) {
                Some(value) => Self { key: Some(key), value: Some(value), ..line("value") },
                None => Self { key: Some(key), ..gap("undecodable") },
            },
            Change::Removed { key } => Self { key: Some(key), ..line("removed") },
            Change::Gap(Gap::Overrun) => gap("overrun"),
            Change::Gap(Gap::PublisherLost) => gap("publisher_lost"),
            Change::Gap(_) => gap("undecodable"),
            Change::Interrupted => line("interrupted"),
            Change::Current => line("current"),
            Change::Cleared => line("cleared"),
        }
    }
}

fn to_json(named: &[u8]) -> Option<Box<RawValue>> {
    RawValue::from_string(read_named::<Json>(named).ok()?.to_text()).ok()
}

/// `joined` gets the member that replaces the node of `hidden`, because only members see groups.
pub(crate) async fn run(
    access: &Access,
    hidden: &Cluster,
    joined: &mut Option<Cluster>,
    options: &Options,
    output: &Output,
) -> Result<(), Failure> {
    let Options { feed, pattern, replay } = options;
    let name = feed.name();
    hidden.members().await?;
    let cluster = hidden.join(access, joined).await?;
    let group = distribute::Group::<()>::parse(format!("{PUBLISHERS_PREFIX}{name}")).expect("the feed is valid");
    let publishers = || cluster.node.groups().entries(group.clone());
    if publishers().is_empty() {
        warn(format_args!("note: feed {name:?} has no publisher yet; see `distribute feeds`"));
    }
    let subscribe = untyped(feed.subscribe(&cluster.node, pattern));
    let subscribe = if *replay { subscribe.replay() } else { subscribe };
    let mut events = subscribe.await.map_err(|error| Failure::Failed(FAILED, explain(&error)))?;
    let mut refusing = BTreeSet::new();
    while let Some(event) = events.next().await {
        if event.change == Change::Interrupted && refuses(cluster, &event.publisher, name).await {
            warn(format_args!(
                "error: {} does not show its values; its feed needs `show_values`",
                event.publisher.node().name()
            ));
            refusing.insert(event.publisher);
            if publishers().iter().all(|member| refusing.contains(&member.mailbox)) {
                return Err(Failure::Reported);
            }
        } else if !refusing.contains(&event.publisher) {
            output.json_text(&serde_json::to_string(&Line::new(event)).expect("it has only texts"))?;
        }
    }
    Err(Failure::Failed(FAILED, "the node of the tool has stopped".to_owned()))
}

/// A refusal appears as an interruption, but leaves the session open.
async fn refuses(cluster: &Cluster, publisher: &MailboxId, feed: &str) -> bool {
    let node = publisher.node().name();
    let is_refusing = |all: Vec<PublisherStats>| all.iter().any(|stats| stats.id == *publisher && !stats.shows_values);
    cluster.node.sessions().contains(publisher.node()) && stats(cluster, node, feed).await.is_ok_and(is_refusing)
}
