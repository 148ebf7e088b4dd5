//! Faults of direct paths whose cause the dialling node has found.

use std::collections::BTreeSet;

use super::finding::Finding;
use super::finding::Severity::Problem;

pub(super) fn cannot_send(subject: impl ToString, text: &str) -> Finding {
    let advice =
        "The fault is on the sending host. Check the address in the name of its node, its routes and its firewall.";
    Finding::new(Problem, "cannot-send", subject, text, advice)
}

pub(super) fn wrong_source(subject: impl ToString, text: &str) -> Finding {
    let advice = "A proxy or a NAT changes the source of the responses. With Docker, publish the port with the address of \
                  the host: `-p HOST:PORT:PORT/udp`.";
    Finding::new(Problem, "wrong-source", subject, text, advice)
}

/// Recognizes the fault in an issue of a member, which arrives as text.
pub(super) fn recognize(subject: &str, issue: &str) -> Option<Finding> {
    let fault = issue.strip_prefix("no direct path to ")?;
    if fault.contains(": this host cannot send to ") {
        return Some(cannot_send(subject, &issue.replacen("this host cannot", "its host cannot", 1)));
    }
    fault.contains(" responds from another address, ").then(|| wrong_source(subject, issue))
}

/// Moves the errors that members report about relayed peers into the findings of those pairs.
pub(super) fn merge_reports(findings: &mut BTreeSet<Finding>) {
    let reports: Vec<_> = findings.iter().filter(|finding| finding.cause == "reported").cloned().collect();
    for report in reports {
        let Some((peer, error)) = report.text.split_once(" is reachable only through a relay: ") else { continue };
        let pair_of = |member| {
            let subject = format!("{member} -> {peer}");
            findings.iter().find(|finding| finding.cause == "unreachable-pair" && finding.subject == subject).cloned()
        };
        let Some(pairs) = report.subject.split(", ").map(pair_of).collect::<Option<Vec<_>>>() else { continue };
        findings.remove(&report);
        for pair in pairs {
            findings.remove(&pair);
            findings.insert(Finding { text: format!("{} ({error})", pair.text), ..pair });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_stays_only_if_no_finding_names_its_pair() {
        let report =
            |members| Finding::new(Problem, "reported", members, "c is reachable only through a relay: why", "");
        let pair = |subject, text| Finding::new(Problem, "unreachable-pair", subject, text, "");
        let mut findings = BTreeSet::from([report("a, b"), report("d"), pair("a -> c", "x"), pair("b -> c", "y")]);
        merge_reports(&mut findings);
        assert_eq!(findings, BTreeSet::from([report("d"), pair("a -> c", "x (why)"), pair("b -> c", "y (why)")]));
    }
}
