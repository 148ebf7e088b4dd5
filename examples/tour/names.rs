//! Names: each has one owner in the cluster, and ends with its mailbox.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use distribute::error::RegistryError;
use distribute::registry::NameFamily;
use distribute::{MailboxId, Method, Node};

use crate::cluster::{Cluster, NODES};
use crate::messages::Word;
use crate::output::{explain, list};
use crate::{Result, TIMEOUT, within};

const CONTESTS: u32 = 20;
const MAX_REGISTRATIONS: u32 = 100;

/// Maximum duration of the registrations. A slow build makes fewer of them.
const REGISTER_FOR: Duration = Duration::from_secs(1);

/// Prefix of the names that all nodes claim, as in `tour.contested/1`.
const CONTESTED: NameFamily<Word> = NameFamily::new("tour.contested");

/// Prefix of the names that only the coordinator registers.
const ENTRIES: NameFamily<Word> = NameFamily::new("tour.entry");

/// Claims a contested name at a given time of the clock that these processes share. Returns the owner.
const CLAIM: Method<(u32, SystemTime), Result<MailboxId, String>> = Method::new("tour.claim");

/// Returns the owner of a contested name, as soon as there is one.
const OWNER: Method<u32, Result<MailboxId, String>> = Method::new("tour.owner");

pub(super) fn serve(node: &Node) -> Result<()> {
    let registry = node.registry();
    let membership = node.membership();
    let mailbox = node.mailbox();
    node.handle(CLAIM, move |(number, at)| {
        // The members decide on a name, and one of them has just restarted.
        let all_members = membership.wait_for_alive(NODES);
        let claim = CONTESTED.name(number).map(|name| registry.register(name, &mailbox));
        async move {
            let claim = claim.map_err(|error| explain(&error))?;
            all_members.await;
            tokio::time::sleep(at.duration_since(SystemTime::now()).unwrap_or_default()).await;
            match claim.await {
                Ok(registration) => Ok(registration.mailbox().clone()),
                Err(RegistryError::Taken { owner, .. }) => Ok(owner),
                Err(error) => Err(explain(&error)),
            }
        }
    })?;
    let registry = node.registry();
    node.handle(OWNER, move |number: u32| {
        let owner = CONTESTED.name(number).map(|name| registry.wait_for(name));
        async move {
            let owner = owner.map_err(|error| explain(&error))?.await;
            Ok(owner.map_err(|error| explain(&error))?.id().clone())
        }
    })?;
    Ok(())
}

/// Lets all nodes claim the same name at the same moment, repeatedly.
pub(super) async fn contest(cluster: &Cluster) -> Result<()> {
    let node = &cluster.node;
    let mut rivals = cluster.replica_names();
    rivals.push(node.name().clone());
    let mut wins = BTreeMap::new();
    for number in 0..CONTESTS {
        let at = SystemTime::now() + Duration::from_millis(20);
        let claims = node.multicall(&rivals, CLAIM, (number, at)).timeout(TIMEOUT).await;
        let owner = node.registry().wait_for(CONTESTED.name(number)?).timeout(TIMEOUT).await?;
        // A granted claim returns its own mailbox, so a second winner would differ too.
        for claim in claims {
            if claim?? != *owner.id() {
                return Err("the claims of one name reported different owners".into());
            }
        }
        for rival in &rivals {
            if node.call(rival, OWNER, number).timeout(TIMEOUT).await?? != *owner.id() {
                return Err("not all nodes see one owner".into());
            }
        }
        *wins.entry(owner.node().name().local().to_owned()).or_default() += 1;
    }
    say!("All nodes claim {CONTESTS} names at the same moments. They agree on one owner for each.");
    say!("    owners: {}", list(&wins));
    Ok(())
}

/// Registers names for one mailbox, and checks that they end with it. Returns the mean time of a registration.
pub(super) async fn register_and_drop(node: &Node) -> Result<Duration> {
    let registry = node.registry();
    let names = || registry.entries().into_iter().map(|entry| entry.name).collect::<Vec<_>>();
    let before = names();
    let mailbox = node.mailbox();
    let began = Instant::now();
    let mut registered = 0;
    while registered == 0 || (registered < MAX_REGISTRATIONS && began.elapsed() < REGISTER_FOR) {
        registered += 1;
        registry.register(ENTRIES.name(registered)?, &mailbox).timeout(TIMEOUT).await?;
    }
    let mean = began.elapsed() / registered;
    let last = ENTRIES.name(registered)?;
    registry.lookup(last.clone())?;

    drop(mailbox);
    if registry.lookup(last) != Err(RegistryError::NotFound) {
        return Err("a mailbox that is closed is found by its name".into());
    }
    let mut changes = registry.subscribe(ENTRIES);
    while names() != before {
        within("removing the names of a closed mailbox", changes.next()).await?.ok_or("the node has stopped")?;
    }
    say!("A mailbox with {registered} names is dropped, and its names are removed.");
    Ok(mean)
}
