//! Names of the nodes at the addresses of seeds.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::{FIRST_DELAY, Joins, Seed, Seeds, search_policy};
use crate::connection::establish::{Accepted, identify_address, identify_from_new_port};
use crate::connection::race::ATTEMPT_DELAY;
use crate::error::{AuthError, ConnectError};
use crate::id::NodeName;
use crate::proto::bootstrap::BootstrapPlan;
use crate::proto::node::directory::Input;
use crate::shared::Shared;
use crate::shared::addresses::MAX_ADDRESSES;
use crate::shared::backoff::Backoff;
use crate::shared::commands::DirectoryCommand;

/// Time for which a seed is dialled that may be a load balancer, and the time between two dials.
const BALANCER_TIMEOUT: Duration = Duration::from_secs(10);
const BALANCER_INTERVAL: Duration = Duration::from_millis(500);

/// Time for which a DNS name is looked up that has led only to new nodes. Its responses may rotate.
const ROTATION_TIMEOUT: Duration = Duration::from_millis(2500);

/// Returns the name of the first node that responds at the addresses of a seed.
pub(super) async fn identify(shared: Arc<Shared>, seed: Seed, timeout: Duration) -> Result<NodeName, ConnectError> {
    let deadline = Instant::now() + timeout;
    let addresses = match seed {
        Seed::Node(name) => return Ok(name),
        Seed::Tunnel => {
            let server = timeout_at(deadline, super::tunnel_server(&shared)).await;
            return server.unwrap_or(Err(ConnectError::Timeout(timeout)));
        }
        Seed::Address(address) => vec![address],
        Seed::Dns { host, port } => {
            let resolver = shared.endpoint().ok_or(ConnectError::Shutdown)?.resolver().clone();
            let addresses = resolver.resolve(&host, port, timeout).await?;
            if addresses.is_empty() {
                return Err(super::no_address(&host));
            }
            addresses
        }
    };
    let mut attempts = JoinSet::new();
    for (turn, address) in (0..).zip(addresses.clone()).take(MAX_ADDRESSES) {
        let shared = shared.clone();
        attempts.spawn(async move {
            sleep(ATTEMPT_DELAY * turn).await;
            identify_address(&shared, address, Accepted::Authenticated).await
        });
    }
    let mut errors = Vec::new();
    loop {
        match timeout_at(deadline, attempts.join_next()).await {
            Ok(Some(Ok(Ok(name)))) => return Ok(name),
            Ok(Some(Ok(Err(error)))) => errors.push(error),
            Ok(_) => break,
            Err(_) => {
                errors.push(shared.path_fault(&addresses).unwrap_or(ConnectError::Timeout(timeout)));
                break;
            }
        }
    }
    Err(errors.into_iter().max_by_key(ConnectError::progress).unwrap_or(ConnectError::Shutdown))
}

/// Returns the error for a seed whose certificate does not match its name, with the actual name if that can be found.
pub(super) async fn explain_mismatch(shared: &Arc<Shared>, expected: &NodeName) -> ConnectError {
    // A certificate of a cookie contains only a hash of the name, so this takes another handshake.
    match identify(shared.clone(), Seed::address_of(expected), shared.config.connect_timeout).await {
        Ok(found) if found != *expected => ConnectError::WrongName { expected: expected.clone(), found },
        _ => AuthError::NameMismatch.into(),
    }
}

/// Finds the names of the seeds that have none, until the node is ready. A new cluster waits for its seeds by name.
pub(crate) async fn name_seeds(shared: Arc<Shared>, seeds: Seeds, joins: Arc<Joins>) {
    let naming = async {
        joins.wait_tried().await;
        let mut backoff = Backoff::with_seed(shared.choices.seed(), search_policy(&shared));
        while !shared.members.is_closed() {
            // A node that has found a ready member usually needs no further dial.
            sleep(FIRST_DELAY).await;
            let live = shared.members.live_count();
            let plan = current_plan(&shared, &seeds).await;
            shared.command(DirectoryCommand::Input(Input::Plan(plan)));
            let changed = shared.members.wait_for(|members| (members.live_count() != live).then_some(()));
            let _ = tokio::time::timeout(backoff.next_delay(), changed).await;
        }
    };
    tokio::select! {
        biased;
        () = shared.closing() => {}
        _ = shared.names.wait_ready() => {}
        () = naming => {}
    }
}

async fn current_plan(shared: &Arc<Shared>, seeds: &Seeds) -> BootstrapPlan {
    let mut names = Vec::new();
    let mut aliases = Vec::new();
    for seed in &seeds.unnamed {
        let Some(name) = name_of(shared, seed).await else { return BootstrapPlan::Unnamed(seed.to_string()) };
        if !seed.is_address_of(&name) && !matches!(seed, Seed::Tunnel) {
            aliases.push(seed);
        }
        names.push(name);
    }
    find_further_nodes(shared, &aliases, &mut names).await;
    let mut names = [seeds.names.clone(), names].concat();
    names.retain(|name| name != shared.id().name());
    if names.is_empty() && !seeds.sources.is_empty() {
        // Only discoveries remain, so the number of nodes is unknown.
        return BootstrapPlan::Expect(usize::MAX);
    }
    BootstrapPlan::Seeds(names)
}

async fn name_of(shared: &Arc<Shared>, seed: &Seed) -> Option<NodeName> {
    if let Some(member) = shared.members.live().iter().find(|member| seed.is_address_of(member.name())) {
        return Some(member.name().clone());
    }
    match identify(shared.clone(), seed.clone(), shared.config.connect_timeout).await {
        Err(ConnectError::ToSelf) => Some(shared.id().name().clone()),
        result => result.ok(),
    }
}

/// Adds the other nodes at these seeds, and connects to all. An address that belongs to none of the names may be a load
/// balancer, which has led only to new nodes so far.
async fn find_further_nodes(shared: &Arc<Shared>, seeds: &[&Seed], names: &mut Vec<NodeName>) {
    let start = Instant::now();
    let mut seen = BTreeSet::new();
    let mut attempts = JoinSet::new();
    let mut known = Vec::new();
    let mut visited = 0;
    while !seeds.is_empty() && start.elapsed() < BALANCER_TIMEOUT {
        for name in &names[visited..] {
            // After a failure, the plan waits for this node.
            let _ = shared.connect(name, true).await;
            known.extend(addresses_of(shared, &Seed::address_of(name)).await.unwrap_or_default());
        }
        visited = names.len();
        let is_known = |address: &SocketAddr| {
            known.contains(address) || address.ip().is_loopback() && names.iter().any(|it| it.port() == address.port())
        };
        let mut is_complete = true;
        for seed in seeds {
            let addresses = addresses_of(shared, seed).await;
            let may_rotate = matches!(seed, Seed::Dns { host, .. } if host != "localhost");
            is_complete &= addresses.is_some() && (!may_rotate || start.elapsed() >= ROTATION_TIMEOUT);
            seen.extend(addresses.iter().flatten().copied());
            for address in addresses.into_iter().flatten().filter(|address| !is_known(address)).take(MAX_ADDRESSES) {
                attempts.spawn(identify_again(shared.clone(), address, Accepted::Authenticated));
            }
        }
        if is_complete && seen.iter().all(is_known) {
            return;
        }
        sleep(BALANCER_INTERVAL).await;
        while let Some(attempt) = attempts.try_join_next() {
            let name = match attempt {
                Ok(Ok(name)) => name,
                Ok(Err(ConnectError::ToSelf)) => shared.id().name().clone(),
                _ => continue,
            };
            if !names.contains(&name) {
                names.push(name);
            }
        }
    }
}

/// Dials an address that may be a load balancer. A firewall may pass only the port of the node, which is the fallback.
pub(super) async fn identify_again(
    shared: Arc<Shared>,
    address: SocketAddr,
    accepted: Accepted,
) -> Result<NodeName, ConnectError> {
    match identify_from_new_port(&shared, address, accepted).await {
        Err(ConnectError::Timeout(_) | ConnectError::CannotSend { .. }) => {
            identify_address(&shared, address, accepted).await
        }
        identified => identified,
    }
}

async fn addresses_of(shared: &Shared, seed: &Seed) -> Option<Vec<SocketAddr>> {
    match seed {
        Seed::Address(address) => Some(vec![*address]),
        Seed::Dns { host, port } => {
            let resolver = shared.endpoint()?.resolver().clone();
            resolver.resolve(host, *port, shared.config.connect_timeout).await.ok()
        }
        Seed::Node(_) | Seed::Tunnel => None,
    }
}
