//! Faults of queues and their consumers.

use distribute_entities::queue::QueueStats;

use super::finding::Finding;
use super::finding::Severity::{Problem, Warning};
use crate::cluster::Cluster;
use crate::output::duration;
use crate::queues::{ask_hosts, merge};

/// The rest of `doctor` reports the hosts that do not answer.
pub(super) async fn findings(cluster: &Cluster) -> Vec<Finding> {
    let shares = ask_hosts(cluster).await.unwrap_or_default().into_iter().filter_map(|(_, share)| share.ok());
    merge(shares).iter().flat_map(of_queue).collect()
}

fn of_queue(queue: &QueueStats) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(error) = &queue.error {
        let advice = "Check the store, and restore a damaged record from a backup. No message is skipped meanwhile.";
        findings.push(Finding::new(Problem, "queue-stopped", &queue.name, error, advice));
    }
    if queue.is_full {
        let slowest = queue.consumers.iter().max_by_key(|(_, consumer)| consumer.size);
        let cause = slowest.map_or_else(String::new, |(name, _)| format!("; the slowest consumer is {name}"));
        let advice = "Add workers, resolve dead letters, remove an unused consumer, or call `Queues::set_max_size`.";
        findings.push(Finding::new(Problem, "queue-full", &queue.name, format!("it refuses messages{cause}"), advice));
    }
    if queue.consumers.is_empty() && queue.retained > 0 {
        let text = format!("it has a backlog of {}, and no consumer", queue.retained);
        let advice = "Start a worker, and check that it uses the same name for the queue.";
        findings.push(Finding::new(Warning, "queue-no-consumer", &queue.name, text, advice));
    }
    for (name, consumer) in &queue.consumers {
        let subject = format!("{name} of {}", queue.name);
        if consumer.backlog > 0 && consumer.workers == 0 {
            let age = duration(consumer.oldest_age.unwrap_or_default());
            let text = format!("it has no worker for its backlog of {}, whose age is {age}", consumer.backlog);
            let advice =
                "Start a worker, or call `Consumer::remove` if it is no longer needed. Otherwise the queue fills up.";
            findings.push(Finding::new(Problem, "queue-no-workers", &subject, text, advice));
        }
        if consumer.workers > 0 && consumer.sections_without_workers > 0 {
            let text = format!("no worker reaches {} of its 16 sections", consumer.sections_without_workers);
            let advice =
                "Their messages wait. Unless sections are moving, check the paths from the workers to each host.";
            let severity = if consumer.backlog > consumer.running { Problem } else { Warning };
            findings.push(Finding::new(severity, "queue-section-unreached", &subject, text, advice));
        }
        if consumer.clogged_sections > 0 {
            let count = consumer.clogged_sections;
            let text = format!("{count} of its 16 sections have reached the limit of keys that wait for a retry");
            let advice =
                "Other keys wait too. Fix failing jobs, and replace a long `retry_after` by a delayed message.";
            findings.push(Finding::new(Problem, "queue-clogged", &subject, text, advice));
        }
        if let Some(error) = &consumer.error {
            let advice = "Later messages of their keys wait. Look for `job failed` in the logs of the workers.";
            findings.push(Finding::new(Warning, "queue-jobs-fail", &subject, error, advice));
        }
        if consumer.dead_letters > 0 {
            let advice = "`distribute dead-letters QUEUE CONSUMER` lists, retries and deletes them.";
            findings.push(Finding::new(
                Warning,
                "queue-dead-letters",
                &subject,
                format!("dead letters: {}", consumer.dead_letters),
                advice,
            ));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clogged_section_is_reported() {
        let mut queue = QueueStats::default();
        queue.consumers.entry("billing".to_owned()).or_default().clogged_sections = 1;
        assert!(serde_json::to_string(&of_queue(&queue)).unwrap().contains("queue-clogged"));
    }

    #[test]
    fn section_without_a_worker_is_reported_only_beside_one_with_a_worker() {
        for (workers, expected) in [([1, 0], 1), ([1, 1], 0), ([0, 0], 0)] {
            let mut queue = QueueStats::default();
            for count in workers {
                let mut section = QueueStats::default();
                section.consumers.entry("billing".to_owned()).or_default().workers = count;
                queue.merge(section);
            }
            let findings = serde_json::to_string(&of_queue(&queue)).unwrap();
            assert_eq!(findings.matches("no worker reaches 1 of").count(), expected);
        }
    }
}
