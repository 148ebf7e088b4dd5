//! The readiness probe.

use distribute::__companion::READINESS;
use serde_json::json;

use crate::access::Access;
use crate::cluster::{Unanswered, unreachable};
use crate::contact::Contact;
use crate::output::{FAILED, Failure, Output};

pub(crate) async fn run(access: &Access, output: &Output) -> Result<(), Failure> {
    let (contacts, expected) = access.own_node()?;
    let node = access.start_node(&access.cluster).await?;
    let ask = async |contact: &Contact| {
        let name = access.connect(&node, contact).await.map_err(|error| unreachable(contact, &error))?;
        if expected.as_ref().is_some_and(|expected| *expected != name && expected.as_str() != placeholder(&name)) {
            return Ok((Some(format!("is another node than that of the settings, and responds at {contact}")), name));
        }
        let obstacle = node.call(&name, READINESS, ()).timeout(access.timeout).await;
        Ok::<_, String>((obstacle.unwrap_or_else(|error| Some(Unanswered::from(error).to_string())), name))
    };
    let mut answer = ask(&contacts[0]).await;
    for contact in &contacts[1..] {
        if answer.is_err() {
            answer = ask(contact).await.or(answer);
        }
    }
    node.shutdown().await;
    // Docker reserves other numbers than 1 in a health check.
    match answer.map_err(|reason| Failure::Failed(FAILED, reason))? {
        (None, name) => output.report(&json!({ "name": name }), &format!("{name} is serving")),
        (Some(obstacle), name) => Err(Failure::Failed(FAILED, format!("{name} {obstacle}"))),
    }
}

/// Returns the name that the settings have for a node without a host.
fn placeholder(name: &distribute::NodeName) -> String {
    format!("{}@localhost:{}", name.local(), name.port())
}
