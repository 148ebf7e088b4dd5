//! Faults of direct paths whose cause the dialling node has found.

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
