//! Cancelling and purging of the messages of a consumer.

use distribute_entities::__private::{DISCARD, Discard, DiscardRequest, DiscardStep};
use distribute_entities::Key;
use serde_json::json;

use crate::cluster::Cluster;
use crate::output::{Failure, Output};
use crate::queues::{ConsumerName, manage, sections};

/// Without a key, it discards the messages of all.
pub(crate) async fn run(
    cluster: &Cluster,
    name: &ConsumerName,
    key: Option<Key>,
    output: &Output,
) -> Result<(), Failure> {
    let (sections, done) = sections(cluster, name).await?;
    done?;
    let mut count = 0;
    for (host, section) in sections {
        let mut next = Some(DiscardStep::Start);
        while let Some(step) = next {
            let discard = Discard { consumer: name.consumer.clone(), key: key.clone(), step };
            let discarded =
                manage(cluster, &host, DISCARD, DiscardRequest { section: section.clone(), discard }).await?;
            count = discarded.count.saturating_add(count);
            next = discarded.next;
        }
    }
    output.line(&json!({ "discarded": count }), |_| format!("messages discarded: {count}"))
}
