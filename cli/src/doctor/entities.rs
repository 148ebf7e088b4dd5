//! Faults of the hosts of entities.

use std::collections::BTreeSet;
use std::time::Duration;

use distribute::NodeName;
use distribute_entities::stats::{HostStats, HostStatus};

use super::finding::Finding;
use super::finding::Severity::{Note, Problem, Warning};
use crate::cluster::Cluster;
use crate::entities::collect;
use crate::output::duration;

/// Delay that a crash of a host does not explain.
const MAX_TIMER_DELAY: Duration = Duration::from_secs(10);

/// Time within which all hosts read the store again, with the default lease.
const READ_INTERVAL: Duration = Duration::from_millis(1500);

/// Examines the selected hosts, or all. The rest of `doctor` reports the nodes that do not answer.
pub(super) async fn findings(cluster: &Cluster, selected: &[NodeName]) -> BTreeSet<Finding> {
    let examine = async || {
        let mut findings = BTreeSet::<Finding>::new();
        for answers in collect(cluster, "").await.unwrap_or_default().into_values() {
            let hosts: Vec<_> = answers.into_iter().filter_map(|(_, stats)| stats.ok()).collect();
            let examined = hosts.iter().filter(|host| selected.is_empty() || selected.contains(host.node.name()));
            findings.extend(examined.flat_map(|host| of_host(host, &hosts)));
        }
        findings
    };
    let first = examine().await;
    if first.iter().all(|finding| finding.severity != Problem) {
        return first;
    }
    // Hosts disagree briefly while one joins or leaves.
    tokio::time::sleep(READ_INTERVAL).await;
    let is_repeated =
        |finding: &Finding| first.iter().any(|it| (it.cause, &it.subject) == (finding.cause, &finding.subject));
    examine().await.into_iter().filter(|finding| finding.severity != Problem || is_repeated(finding)).collect()
}

fn of_host(host: &HostStats, all: &[HostStats]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut add = |severity, cause, node: &NodeName, text: String, advice: &str| {
        findings.push(Finding::new(severity, cause, format!("{} on {node}", host.kind), text, advice));
    };
    let own = host.node.name();
    let counters = &host.counters;
    let check_store = "Check that the store runs, has space, and can be reached from this host.";
    if host.lease.is_zero() {
        if host.status != HostStatus::Draining {
            let cause = host.store_error.as_deref().unwrap_or("its process or the store has stalled");
            add(Problem, "entities-no-lease", own, format!("it has no lease, and rejects calls: {cause}"), check_store);
        }
        // Its view of the other hosts is outdated.
        return findings;
    }
    if let Some(error) = &host.store_error {
        add(Warning, "entities-store-errors", own, format!("within the last seconds: {error}"), check_store);
    }
    let is_unlisted = |other: &&HostStats| !other.lease.is_zero() && host.hosts.iter().all(|it| it.node != other.node);
    if let Some(other) = all.iter().find(is_unlisted) {
        let text = format!("its store does not list the host {}, so both serve the same keys", other.node.name());
        add(Problem, "entities-different-stores", own, text, "Give all hosts of a kind the same database or file.");
    }
    for listed in &host.hosts {
        if !listed.is_renewing {
            let advice = "The other hosts take its shards when its lease ends. Check its process and its store.";
            add(Warning, "entities-host-failed", listed.node.name(), "it does not renew its lease".to_owned(), advice);
        } else if !listed.is_member {
            let text = "it uses the store, but other hosts do not see it as a live member".to_owned();
            let advice = "After a crash or a restore, this ends within a lease. Otherwise look for a partition, or for \
                          another cluster that uses the same store.";
            add(Problem, "entities-foreign-host", listed.node.name(), text, advice);
        }
    }
    if host.unowned_shards > 0 {
        let text = format!("{} shards have no owner", host.unowned_shards);
        add(Warning, "entities-unowned-shards", own, text, "If this lasts, no active host can write to the store.");
    }
    if let Some(error) = &host.activation_error {
        let text = format!("cannot activate {error} (failures since its start: {})", counters.failed_activations);
        let advice = "The stored state is unchanged. Deploy a build that can read it, or repair the hook `activated`.";
        let has_unreadable = host.unreadable.is_some_and(|keys| keys > 0);
        let severity = if has_unreadable || counters.activations == 0 { Problem } else { Warning };
        add(severity, "entities-activation-failed", own, text, advice);
    }
    if let Some(timers) = &host.timers
        && let Some((key, delay)) = timers.oldest_overdue.as_ref().filter(|(_, delay)| *delay > MAX_TIMER_DELAY)
    {
        let text = format!("a timer of {key:?} is {} overdue (failed runs: {})", duration(*delay), timers.failures);
        let advice =
            "A timer must change its time. Look for `timer failed` and `call aborted` in the log, or add hosts.";
        add(Warning, "entities-timer-overdue", own, text, advice);
    }
    if let Some(outbox) = &host.outbox
        && let Some(error) = &outbox.error
    {
        let text = format!("{} bytes of messages wait for their queues: {error}", outbox.size);
        add(
            Warning,
            "entities-outbox-waits",
            own,
            text,
            "They are stored. At 64 MiB for one queue, methods that send to it fail.",
        );
    }
    if counters.overloaded_calls > 0 {
        let text =
            format!("it has rejected calls because of a limit ({} times since its start)", counters.overloaded_calls);
        let advice = "Look for a hot key or a slow store. Add hosts, or raise the limits of `Hosting`.";
        add(Warning, "entities-overloaded", own, text, advice);
    }
    if let Some(newest) = host.hosts.iter().map(|it| it.state_version).max().filter(|it| *it > host.state_version) {
        let text = format!("its state has version {}, and that of another host {newest}", host.state_version);
        add(Note, "entities-older-version", own, text, "This is normal during an update. It refuses newer state.");
    }
    findings
}

#[cfg(test)]
mod tests {
    use distribute_entities::stats::HostCounters;
    use serde_json::json;

    use super::*;

    fn healthy() -> HostStats {
        let node = |name| json!({ "name": name, "generation": 1 });
        let listed = ["a@127.0.0.1:1", "b@127.0.0.1:2"].map(|name| {
            json!({
                "node": node(name), "status": "active", "state_version": 1, "shards": 512, "is_renewing": true,
                "is_member": true,
            })
        });
        let stats = json!({
            "kind": "room", "node": node("a@127.0.0.1:1"), "state_version": 1, "status": "active",
            "lease": Duration::from_secs(4), "shards": 512, "active": 0, "max_active": 10, "waiting": 0,
            "counters": HostCounters::default(), "hosts": listed, "unowned_shards": 0,
        });
        serde_json::from_value(stats).unwrap()
    }

    #[test]
    fn unreadable_state_is_a_problem_until_it_is_repaired() {
        let severity = |unreadable, activations| {
            let mut host = healthy();
            host.activation_error = Some("\"a\": cannot read the stored state".to_owned());
            host.unreadable = Some(unreadable);
            host.counters.activations = activations;
            of_host(&host, &[])[0].severity
        };
        assert_eq!([severity(1, 5), severity(0, 0)], [Problem; 2]);
        assert_eq!(severity(0, 5), Warning);
    }

    #[test]
    fn timer_is_reported_when_it_is_long_overdue() {
        for (seconds, findings) in [(10, 0), (11, 1)] {
            let mut host = healthy();
            host.timers.get_or_insert_default().oldest_overdue = Some(("a".to_owned(), Duration::from_secs(seconds)));
            assert_eq!(of_host(&host, &[]).len(), findings);
        }
    }

    #[test]
    fn each_fault_has_one_finding_about_its_host() {
        let found = |fault: fn(&mut HostStats)| {
            let mut host = healthy();
            fault(&mut host);
            let findings = of_host(&host, std::slice::from_ref(&host)).into_iter();
            findings.map(|finding| format!("{}: {}", finding.cause, finding.subject)).collect::<Vec<_>>().join("; ")
        };
        let on_a = |cause| format!("entities-{cause}: room on a@127.0.0.1:1");
        let on_b = |cause| format!("entities-{cause}: room on b@127.0.0.1:2");
        assert_eq!(found(|_| ()), "");
        assert_eq!(found(|host| (host.lease, host.status) = (Duration::ZERO, HostStatus::Draining)), "");
        assert_eq!(found(|host| (host.lease, host.unowned_shards) = (Duration::ZERO, 1)), on_a("no-lease"));
        assert_eq!(found(|host| host.store_error = Some("store is full".into())), on_a("store-errors"));
        assert_eq!(found(|host| host.hosts[1].is_renewing = false), on_b("host-failed"));
        assert_eq!(found(|host| host.hosts[1].is_member = false), on_b("foreign-host"));
        assert_eq!(found(|host| host.outbox.get_or_insert_default().error = Some("full".into())), on_a("outbox-waits"));
        assert_eq!(found(|host| host.unowned_shards = 1), on_a("unowned-shards"));
        assert_eq!(found(|host| host.counters.overloaded_calls = 1), on_a("overloaded"));
        assert_eq!(found(|host| host.hosts[1].state_version = 2), on_a("older-version"));
    }
}
