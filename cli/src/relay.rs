//! The command that runs a member without an application, through which nodes behind NATs reach each other.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::{ArgMatches, Args};
use distribute::__companion::{Setting, Settings, receives_at};
use distribute::node::NodeBuilder;
use distribute::{Node, NodeName};
use serde_json::json;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::access::{Access, all_addresses, invalid, trimmed};
use crate::output::{FAILED, Failure, Output, USAGE, explain};

#[derive(Args)]
pub(crate) struct Relay {
    /// The node file. Without it, the settings are those of --node-file or of the variables.
    file: Option<PathBuf>,
    /// Also serves tunnels on this TCP address, such as `0.0.0.0:8080`.
    #[arg(long, value_name = "ADDRESS")]
    listen_for_tunnels: Option<SocketAddr>,
}

impl Relay {
    pub(crate) async fn run(&self, access: &Access, matches: &ArgMatches, output: &Output) -> Result<(), Failure> {
        start_logs()?;
        let failed = |error: &dyn std::error::Error| Failure::Failed(FAILED, explain(error));
        let node = self.builder(access, matches)?.start().await.map_err(|error| failed(&error))?;
        let running = node.run_until_signal();
        // A relay keeps working if nobody reads its output.
        let _ = describe(&node, output);
        running.await.map_err(|error| failed(&error))
    }

    fn builder(&self, access: &Access, matches: &ArgMatches) -> Result<NodeBuilder, Failure> {
        let tunnels = self.listen_for_tunnels.map(|address| (Setting::ListenForTunnels, address.to_string().into()));
        let options = access.options_of_node(matches).into_iter().chain(tunnels);
        let options = options.map(|(setting, value)| (OsString::from(setting.name()), value));
        let file = self.file.as_deref().or(access.node_file.as_deref());
        let settings = Settings::read(file, &mut std::env::vars_os().chain(options)).map_err(invalid)?;
        if settings.file_path().is_none() && !settings.has(Setting::NodeName) {
            let hint = "`distribute node new cloud@PUBLIC-ADDRESS --out FILE` writes one";
            return Err(Failure::Failed(USAGE, format!("a relay needs a node file; {hint}")));
        }
        let roles = settings.roles().map_err(invalid)?;
        if roles.is_client || roles.is_outbound_only || roles.is_tool {
            return Err(invalid(settings.invalid(Setting::Role, "a relay must be a member that accepts connections")));
        }
        if settings.has(Setting::Tunnels) {
            return Err(invalid(settings.invalid(Setting::Tunnels, "a node behind a tunnel cannot be a relay")));
        }
        let builder = settings.builder().map_err(invalid)?;
        match builder.node_name().filter(|_| !settings.has(Setting::Bind)).and_then(address_of_relay) {
            Some(address) => Ok(builder.bind(address)),
            None => Ok(builder),
        }
    }
}

/// Returns the address that a relay binds if this machine lacks the one in its name. Unlike other nodes, it also does so for a
/// private address.
pub(crate) fn address_of_relay(name: &NodeName) -> Option<SocketAddr> {
    let is_foreign = name.host().parse::<IpAddr>().is_ok_and(|ip| !receives_at(ip));
    is_foreign.then(|| all_addresses(name.port()))
}

fn start_logs() -> Result<(), Failure> {
    let text = std::env::var("RUST_LOG").unwrap_or_default();
    let text = Some(trimmed(&text)).filter(|text| !text.is_empty()).unwrap_or("error,distribute=info");
    let filter: Targets = text.parse().map_err(|error| Failure::Failed(USAGE, format!("RUST_LOG: {error}")))?;
    let log = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false).log_internal_errors(false);
    tracing_subscriber::registry().with(log).with(filter).init();
    Ok(())
}

fn describe(node: &Node, output: &Output) -> Result<(), Failure> {
    let name = node.name();
    let port = node.local_addr().port();
    let relay = &node.config().relay;
    let tunnel_port = node.tunnel_addr().map(|address| address.port());
    let tunnels = tunnel_port.map(|port| format!(", and TCP port {port} for tunnels")).unwrap_or_default();
    let secrecy = match node.trust().expires_at() {
        Some(_) => "It cannot read the traffic that it forwards.",
        None => "With a cookie, it can also read and change the traffic that it forwards.",
    };
    let text = format!(
        "{name} is running. Open UDP port {port} in the firewall of this machine{tunnels}.\n\
         It forwards up to {} MiB per second for each member, and {} MiB per second in total.\n\
         It is a fully trusted member of the cluster. {secrecy}",
        relay.max_rate_per_member >> 20,
        relay.max_rate >> 20
    );
    let fields = json!({
        "name": name,
        "udp_port": port,
        "tunnel_port": tunnel_port,
        "max_rate_per_member": relay.max_rate_per_member,
        "max_rate": relay.max_rate,
    });
    output.report(&fields, &text)
}
