//! Start of a node: checking its options, binding its sockets, and spawning its tasks.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::credentials::{Identify, NodeCredentials};
use super::from_settings::OperatorVoters;
use super::own_address::default_bind;
use super::{MAX_ADVERTISED_ADDRESSES, MAX_SCOPES, NodeBuilder, invalid_name};
use crate::api::discovery::{self, Joins, Seed, Seeds};
use crate::api::node::handle::Node;
use crate::api::node::settings::renewal::Renewal;
#[cfg(feature = "tunnel")]
use crate::api::node::tunnel::TunnelOptions;
use crate::api::registry::{self, ConflictPolicy, NameFilter};
#[cfg(feature = "metrics")]
use crate::api::stats;
#[cfg(feature = "macros")]
use crate::api::{inspect, manage};
use crate::codec::shape::check_definitions;
use crate::config::{Config, LoweredLimit, Role};
#[cfg(feature = "tunnel")]
use crate::connection::tunnel::TunnelRole;
use crate::control;
use crate::control::directory::RegistryOptions;
use crate::error::{ElectionError, IdentityError, StartError};
use crate::event_log::target;
use crate::id::{ClusterName, DEFAULT_PORT, HostName, NodeId, NodeName, is_dialable};
use crate::identity::{AllowList, MAX_ALLOW_LIST_LEN};
use crate::names::Label;
use crate::proto::bootstrap::BootstrapPlan;
use crate::shared::commands::DirectoryCommand;
use crate::shared::lifecycle::stopping_nodes;
use crate::shared::mailboxes::UndecodableHook;
use crate::shared::resolvers::Resolvers;
use crate::transport::tls::Tls;
use crate::transport::{Binding, Endpoint, Network};
use crate::util::clock::Clock;
use crate::util::memory::memory_limit;
use crate::util::random::Choices;
use crate::util::tasks::spawn_boxed;
use crate::vote_store::VoteDir;
use crate::wire::{NodeFlags, Purpose};

/// Checked options that [`bind`] consumes.
struct BindOptions {
    name: NodeName,
    address: Option<SocketAddr>,
    identity: NodeCredentials,
    allow_list: Option<AllowList>,
    vote_dir: Option<PathBuf>,
    #[cfg(feature = "tunnel")]
    tunnels: TunnelOptions,
}

/// Checked options of the running node.
struct RunOptions {
    cluster: ClusterName,
    seeds: Seeds,
    bootstrap_expect: Option<usize>,
    scopes: Vec<Label>,
    zone: Option<Label>,
    conflict_policy: ConflictPolicy,
    name_policies: Vec<(NameFilter, ConflictPolicy)>,
    advertise: Vec<SocketAddr>,
    network: Network,
    flags: NodeFlags,
    purpose: Purpose,
    on_undecodable: Option<UndecodableHook>,
    generation: Option<u64>,
    #[cfg(feature = "guests")]
    guests: crate::shared::guests::RoleState,
    config: Config,
}

/// Sockets, credentials and files of a node. With them, the start cannot fail.
struct Resources {
    /// Has the actual port.
    name: NodeName,
    address: SocketAddr,
    endpoint: Endpoint,
    tls: Tls,
    votes: Option<VoteDir>,
    #[cfg(feature = "tunnel")]
    tunnel_role: TunnelRole,
}

pub(super) async fn run(mut builder: NodeBuilder) -> Result<Node, StartError> {
    tokio::task::consume_budget().await;
    if builder.lacks_host {
        Box::pin(builder.add_host()).await?;
    }
    let (renewal, voters) = (builder.renewal.take(), builder.voters.take());
    let (bind_options, run_options) = check(builder)?;
    let resources = bind(bind_options, &run_options).await?;
    let node = spawn(resources, run_options);
    node.extension(|| OperatorVoters(voters));
    if let Some(renewal) = renewal.map(|renewal| *renewal).or_else(|| Renewal::of_lists(&node.shared().tls)) {
        renewal.spawn(node.shared().clone());
    }
    #[cfg(feature = "macros")]
    if node.shared().config.inspection {
        inspect::serve(&node, &node).await;
    }
    #[cfg(feature = "macros")]
    if node.shared().config.management {
        manage::serve(&node).await;
    }
    Ok(node)
}

/// Finds the errors that need no I/O.
fn check(mut builder: NodeBuilder) -> Result<(BindOptions, RunOptions), StartError> {
    let name = builder.name?;
    let cluster = builder.cluster?;
    let mut scopes = builder.scopes.into_iter().collect::<Result<Vec<_>, _>>()?;
    scopes.sort_unstable();
    scopes.dedup();
    let zone = builder.zone.transpose()?;
    if scopes.len() > MAX_SCOPES {
        return Err(StartError::LimitReached { what: "scopes", max: MAX_SCOPES });
    }
    let has_seeds = !builder.seeds.is_empty() || !builder.discoveries.is_empty();
    let seeds = Seeds::new(builder.seeds.into_iter().collect::<Result<_, _>>()?, builder.discoveries);
    builder.operator_config.apply(&mut builder.config)?;
    builder.config.validate()?;
    if builder.network.allows_blocking()
        && builder.config.memory_budget.is_none()
        && let Some(limit) = memory_limit()
    {
        builder.config.memory_budget = builder.config.budget_within(limit);
        let budget = builder.config.memory_budget;
        tracing::info!(target: target::NODE, limit, budget, "memory budget follows the limit of the container");
    }
    if let Some(address) = known_addresses(&name, &seeds, &builder.advertise).find(|address| !is_dialable(*address)) {
        return Err(StartError::InvalidAddress(address));
    }
    let identity = builder.identity.expect("each builder gets credentials before it starts");
    check_definitions().map_err(|reason| StartError::AmbiguousVersion { reason: reason.to_owned() })?;
    if identity.role() == Role::Guest && !has_seeds {
        let reason = "a guest needs the address of a gate; call `join`, `discover` or `tunnel`".to_owned();
        return Err(IdentityError::InvalidGuest { reason }.into());
    }
    if builder.allow_list.as_ref().is_some_and(|list| list.len() > MAX_ALLOW_LIST_LEN) {
        return Err(StartError::LimitReached { what: "allowed nodes", max: MAX_ALLOW_LIST_LEN });
    }
    for LoweredLimit { setting, from, to, remedy } in builder.config.lowered_limits() {
        tracing::warn!(target: target::NODE, setting, from, to, remedy, "raised setting lowers a limit");
    }
    let mut config = Config { role: identity.role(), ..builder.config.with_scaled_budgets() };
    if config.role.is_restricted() {
        config.inspection = false;
        config.management = false;
    }
    let bind_options = BindOptions {
        name,
        address: builder.bind,
        identity,
        allow_list: builder.allow_list,
        vote_dir: builder.vote_dir,
        #[cfg(feature = "tunnel")]
        tunnels: builder.tunnels,
    };
    let run_options = RunOptions {
        cluster,
        seeds,
        bootstrap_expect: builder.bootstrap_expect,
        scopes,
        zone,
        conflict_policy: builder.conflict_policy,
        name_policies: builder.name_policies,
        advertise: builder.advertise,
        network: builder.network,
        flags: builder.flags,
        purpose: builder.purpose,
        on_undecodable: builder.on_undecodable,
        generation: builder.generation,
        #[cfg(feature = "guests")]
        guests: bind_options.identity.state(),
        config,
    };
    Ok((bind_options, run_options))
}

/// Derives the keys, binds the sockets, and opens the directory of votes. After an error, the sockets are closed.
async fn bind(options: BindOptions, run_options: &RunOptions) -> Result<Resources, StartError> {
    let RunOptions { cluster, network, config, .. } = run_options;
    let name = options.name;
    let reset_key = options.identity.reset_key(cluster, &name);
    let identify = options.identity.prepare(cluster, network, options.allow_list).await?;
    // With port 0 the full name, which certificates contain, is not known yet. Otherwise certificates are checked
    // before the socket is bound.
    let tls = if name.port() == 0 { TlsSetup::Deferred(identify) } else { TlsSetup::Done(identify(&name)?) };
    #[cfg(feature = "tunnel")]
    let tunnel_role = after_stopping_nodes(config, || options.tunnels.role(network, run_options.flags)).await?;
    let default = || default_bind(&name, network, config.role, !run_options.flags.not_dialable);
    let address = options.address.map_or_else(default, Ok)?;
    let bind_error = |source| StartError::Bind { address, source };
    let ip = address.ip().to_canonical();
    // No peer dials the address in the name of an outbound-only node. A name on loopback opens no port to the outside.
    let may_roam =
        options.address.is_none() && run_options.flags.not_dialable && !ip.is_loopback() && !ip.is_unspecified();
    let binding = if may_roam { Binding::Roaming } else { Binding::Fixed };
    let endpoint = after_stopping_nodes(config, || {
        Endpoint::bind_as(binding, network.clone(), address, reset_key.clone(), config).map_err(bind_error)
    })
    .await?;
    let complete = async {
        let bound = endpoint.local_addr().map_err(bind_error)?;
        let port = if name.port() == 0 { bound.port() } else { name.port() };
        let name = name.with_port(port).map_err(|source| invalid_name((name.to_string(), source)))?;
        let open = |path: &PathBuf| VoteDir::open(path, cluster.clone(), name.clone());
        let votes = after_stopping_nodes(config, || Ok(options.vote_dir.as_ref().map(open).transpose()?)).await?;
        let tls = match tls {
            TlsSetup::Done(tls) => tls,
            TlsSetup::Deferred(identify) => identify(&name)?,
        };
        Ok((bound, name, votes, tls))
    };
    let (address, name, votes, tls) = match complete.await {
        Ok(completed) => completed,
        Err(error) => {
            endpoint.close(Duration::from_secs(1)).await;
            return Err(error);
        }
    };
    endpoint.identify(&tls, config);
    Ok(Resources {
        name,
        address,
        endpoint,
        tls,
        votes,
        #[cfg(feature = "tunnel")]
        tunnel_role,
    })
}

/// Takes a port or a directory. If it is in use, waits for the nodes of this process that are stopping, since one may have it.
async fn after_stopping_nodes<T>(config: &Config, take: impl Fn() -> Result<T, StartError>) -> Result<T, StartError> {
    let is_in_use = |error: &StartError| match error {
        StartError::Bind { source, .. } => source.kind() == ErrorKind::AddrInUse,
        #[cfg(feature = "tunnel")]
        StartError::ListenForTunnels { source, .. } => source.kind() == ErrorKind::AddrInUse,
        error => matches!(error, StartError::VoteDir(ElectionError::VoteDirInUse(_))),
    };
    let deadline = Instant::now() + config.shutdown_timeout;
    let mut stopping = stopping_nodes();
    loop {
        let may_be_freed = !stopping.borrow_and_update().is_empty();
        let error = match take() {
            Err(error) if may_be_freed && is_in_use(&error) => error,
            taken => return taken,
        };
        tracing::debug!(target: target::NODE, error = error.to_string(), "start waits for a stopping node");
        if timeout_at(deadline, stopping.changed()).await.is_err() {
            return Err(error);
        }
    }
}

enum TlsSetup<'a> {
    Done(Tls),
    Deferred(Identify<'a>),
}

/// Starts the node task, and the tasks that look for seeds and publish metrics.
fn spawn(resources: Resources, options: RunOptions) -> Node {
    let Resources { name, address, .. } = resources;
    let RunOptions { cluster, seeds, network, flags, config, .. } = options;
    let id = NodeId::new(name.clone(), options.generation.unwrap_or_else(|| network.new_generation()));
    tracing::info!(target: target::NODE, node = %id, %cluster, %address, "node started");
    let (rule, default) = options.conflict_policy.into_parts();
    let (rules, by_name) = registry::by_name(options.name_policies);
    let scopes = options.scopes.iter().map(Label::to_text).collect();
    // The names of a gate or guest are local.
    let plan =
        if config.role.is_restricted() { BootstrapPlan::Found } else { plan(&name, &seeds, options.bootstrap_expect) };
    let needs_seed_names = matches!(plan, BootstrapPlan::Unnamed(_));
    let is_relay = !flags.not_dialable && !flags.client && config.relay.max_rate > 0;
    let shared = control::start(control::NodeParts {
        config,
        cluster,
        id,
        endpoint: resources.endpoint,
        tls: resources.tls,
        on_undecodable: options.on_undecodable,
        purpose: options.purpose,
        addresses: options.advertise.into_iter().take(MAX_ADVERTISED_ADDRESSES).collect(),
        flags: NodeFlags { relay: is_relay, ..flags },
        choices: Choices::new(network.new_seed()),
        directory: RegistryOptions { scopes, plan, rule, rules, resolvers: Resolvers { default, by_name } },
        clock: if network.allows_blocking() { Clock::System } else { Clock::tokio() },
        votes: resources.votes,
        #[cfg(feature = "guests")]
        guests: options.guests,
        #[cfg(feature = "tunnel")]
        tunnel_role: resources.tunnel_role,
    });
    if let Some(zone) = options.zone {
        shared.command(DirectoryCommand::Input(shared.groups.enter_zone(zone.as_str())));
    }
    let has_seeds = !seeds.is_empty();
    let joins = Arc::new(Joins::new(has_seeds));
    if needs_seed_names {
        spawn_boxed(discovery::naming::name_seeds(shared.clone(), seeds.clone(), joins.clone()));
    }
    if has_seeds {
        spawn_boxed(discovery::search(shared.clone(), seeds, shared.choices.seed(), joins.clone()));
    }
    #[cfg(feature = "metrics")]
    spawn_boxed(stats::metrics::publish(shared.clone()));
    Node::new(shared, name, address, joins)
}

/// Returns the dialable addresses of this node and its seeds, as far as they are known without DNS.
fn known_addresses(own: &NodeName, seeds: &Seeds, advertised: &[SocketAddr]) -> impl Iterator<Item = SocketAddr> {
    // A node with port 0 gets its port when it is bound.
    let own = (own.host_name(), if own.port() == 0 { DEFAULT_PORT } else { own.port() });
    let unnamed = seeds.unnamed.iter().filter_map(|seed| match seed {
        Seed::Address(address) => Some(*address),
        _ => None,
    });
    let seeds = seeds.names.iter().map(|name| (name.host_name(), name.port()));
    let named = [own].into_iter().chain(seeds).filter_map(|(host, port)| match host {
        HostName::Ip(ip) => Some(SocketAddr::new(ip, port)),
        HostName::Dns(_) => None,
    });
    // The interface (scope) of an IPv6 address is not sent to peers.
    named.chain(unnamed).chain(advertised.iter().map(|address| SocketAddr::new(address.ip(), address.port())))
}

/// Determines how the cluster is bootstrapped.
fn plan(own: &NodeName, seeds: &Seeds, expect: Option<usize>) -> BootstrapPlan {
    if expect.is_none()
        && let Some(seed) = seeds.unnamed.iter().find(|seed| !seed.is_address_of(own))
    {
        return BootstrapPlan::Unnamed(seed.to_string());
    }
    let others: Vec<_> = seeds.names.iter().filter(|name| *name != own).cloned().collect();
    match expect {
        Some(1) => BootstrapPlan::Found,
        Some(nodes) => BootstrapPlan::Expect(nodes),
        None if !others.is_empty() => BootstrapPlan::Seeds(others),
        None if seeds.sources.is_empty() => BootstrapPlan::Found,
        // The number of nodes is unknown, so this node never bootstraps and waits for a ready member.
        None => BootstrapPlan::Expect(usize::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::discovery::{Dns, SeedSource};

    #[test]
    fn bootstrap_plan_depends_on_seeds_and_expected_nodes() {
        let name = |local: &str| NodeName::parse(&format!("{local}@10.0.0.1")).unwrap();
        let planned = |names: &[&str], discovers: bool, expect| {
            let source = || Arc::new(Dns::new("seeds.internal").unwrap()) as Arc<dyn SeedSource>;
            let names = names.iter().map(|local| name(local)).collect();
            let seeds = Seeds { names, unnamed: Vec::new(), sources: discovers.then(source).into_iter().collect() };
            plan(&name("a"), &seeds, expect)
        };
        assert_eq!(planned(&[], false, None), BootstrapPlan::Found);
        assert_eq!(planned(&["a"], false, None), BootstrapPlan::Found, "it names only itself");
        assert_eq!(planned(&["a", "b"], true, None), BootstrapPlan::Seeds(vec![name("b")]));
        assert_eq!(planned(&[], true, None), BootstrapPlan::Expect(usize::MAX));
        assert_eq!(planned(&["b"], true, Some(3)), BootstrapPlan::Expect(3));
        assert_eq!(planned(&["b"], true, Some(1)), BootstrapPlan::Found);
        assert_eq!(NodeBuilder::new("a@h:1").bootstrap_expect(0).bootstrap_expect, Some(1));
    }
}
