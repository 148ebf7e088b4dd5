//! The guests of all gates.

use std::time::SystemTime;

use distribute::NodeName;
use distribute::inspect::{InspectionClient, PageRequest};

use crate::cluster::{Cluster, Unanswered, each};
use crate::credentials::names;
use crate::output::{Failure, Output, duration, natural, time};
use crate::show::answers;

pub(crate) fn expiry(expires: Option<SystemTime>) -> String {
    let Some(at) = expires else { return "never".to_owned() };
    match at.duration_since(SystemTime::now()) {
        Ok(left) => format!("{} (in {})", time(at), duration(left)),
        Err(_) => format!("{} (expired)", time(at)),
    }
}

pub(crate) async fn run(cluster: &Cluster, prefix: &str, output: &Output) -> Result<(), Failure> {
    let mut request = PageRequest::default();
    request.prefix = prefix.to_owned();
    let ask = async |node: &NodeName| match cluster.list(node, InspectionClient::GUESTS, request.clone()).await {
        // The member has no gate, unless its whole inspection is off.
        Err(Unanswered::Off) => cluster.ask(node, InspectionClient::ACTIVITY, ()).await.map(|_| Vec::new()),
        listed => listed,
    };
    let (answered, done) = answers(each(cluster.live().await?, ask).await, false);
    let mut guests: Vec<_> = answered.into_iter().flat_map(|(_, guests)| guests).collect();
    guests.sort_by_cached_key(|guest| natural(&guest.name));
    output.list(&guests, ["GUEST", "GATE", "ADDRESS", "EXPIRES"], |guest| {
        [
            names::shown(&guest.name) + if guest.only_inspects { " (operator)" } else { "" },
            guest.gate.to_string(),
            guest.address.map_or_else(|| "tunnel".to_owned(), |address| address.to_string()),
            expiry(guest.expires),
        ]
    })?;
    done
}
