//! The command-line options of a node. Each one stands for a setting of `Node::from_settings`.
#![allow(dead_code, reason = "each example uses a part")]

use std::error::Error;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use distribute::node::NodeBuilder;
use distribute::{Cookie, Node};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

#[derive(Clone, clap::Args)]
#[command(next_help_heading = "Options of a node")]
pub(crate) struct NodeOptions {
    /// File with the settings of the node, as `distribute node new` writes it. Options override it
    #[arg(long, value_name = "FILE")]
    node_file: Option<PathBuf>,
    /// Name of the node: local@host:port. Other nodes dial this address. The default port is 4370
    #[arg(long)]
    name: Option<String>,
    /// File with the cookie of the cluster. The first node creates it; copy it to the other hosts
    #[arg(long, value_name = "FILE")]
    cookie_file: Option<PathBuf>,
    /// Directory with the files of the example `certs`, instead of a cookie or in addition
    #[arg(long, value_name = "DIR", requires = "name")]
    pki: Option<PathBuf>,
    /// Name or host:port of a member. May be repeated. Without it, the node starts a new cluster
    #[arg(long, value_name = "SEED")]
    join: Vec<String>,
    /// Name of the cluster, the same on all nodes
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Address and port to bind, if they differ from those in the name
    #[arg(long, value_name = "ADDRESS")]
    bind: Option<String>,
    /// Other nodes cannot dial this node, for example because it is behind a NAT
    #[arg(long)]
    outbound_only: bool,
    /// ws:// or wss:// URL of a tunnel server, to join from a network without UDP. May be repeated
    #[arg(long, value_name = "URL")]
    tunnel: Vec<String>,
    /// Address and TCP port at which this node is a tunnel server
    #[arg(long, value_name = "ADDRESS")]
    listen_for_tunnels: Option<String>,
    /// Timeouts for the network: lan, wan or local
    #[arg(long, value_name = "NAME")]
    preset: Option<String>,
}

impl NodeOptions {
    /// Uses a cookie file, unless the options lead to other credentials.
    pub(crate) fn or_cookie_file(mut self, path: &Path) -> Self {
        if self.node_file.is_none() && self.pki.is_none() {
            self.cookie_file.get_or_insert_with(|| path.into());
        }
        self
    }

    /// Returns whether the node may create secrets. One that joins needs those of its cluster.
    pub(crate) fn is_first(&self) -> bool {
        self.join.is_empty() && self.tunnel.is_empty() && self.node_file.is_none()
    }

    pub(crate) fn builder(&self) -> Result<NodeBuilder> {
        if self.name.is_none() && self.node_file.is_none() {
            return Err("--name or --node-file is required; see --help".into());
        }
        if let Some(file) = self.cookie_file.as_ref().filter(|_| self.is_first()) {
            Cookie::load_or_generate(file)?;
        }
        let settings = self.settings();
        Node::from_settings(settings.iter().map(|(_, name, value)| (*name, value.clone()))).map_err(|error| {
            let option = settings.iter().find(|(_, name, _)| error.name() == Some(name));
            option.map_or_else(|| error.to_string(), |(option, ..)| format!("{option}: {error}")).into()
        })
    }

    /// Returns each option that is present, with its setting and its value.
    fn settings(&self) -> Vec<(&'static str, &'static str, OsString)> {
        let text = |value: &Option<String>| value.clone().map(OsString::from);
        let list = |values: &[String]| (!values.is_empty()).then(|| values.join(",").into());
        let pki = |file: &str| self.pki.as_ref().map(|directory| directory.join(file).into());
        let stem = self.name.as_deref().unwrap_or_default().replace(':', "_");
        let all = [
            ("--node-file", "DISTRIBUTE_NODE_FILE", self.node_file.clone().map(OsString::from)),
            ("--name", "DISTRIBUTE_NODE_NAME", text(&self.name)),
            ("--cookie-file", "DISTRIBUTE_COOKIE_FILE", self.cookie_file.clone().map(OsString::from)),
            ("--pki", "DISTRIBUTE_CA", pki("ca.pem")),
            ("--pki", "DISTRIBUTE_NODE_CERT", pki(&format!("{stem}.pem"))),
            ("--pki", "DISTRIBUTE_NODE_KEY", pki(&format!("{stem}.key"))),
            ("--join", "DISTRIBUTE_SEEDS", list(&self.join)),
            ("--cluster", "DISTRIBUTE_CLUSTER", text(&self.cluster)),
            ("--bind", "DISTRIBUTE_BIND", text(&self.bind)),
            ("--outbound-only", "DISTRIBUTE_ROLE", self.outbound_only.then(|| "outbound-only".into())),
            ("--tunnel", "DISTRIBUTE_TUNNELS", list(&self.tunnel)),
            ("--listen-for-tunnels", "DISTRIBUTE_LISTEN_FOR_TUNNELS", text(&self.listen_for_tunnels)),
            ("--preset", "DISTRIBUTE_PRESET", text(&self.preset)),
        ];
        all.into_iter().filter_map(|(option, name, value)| Some((option, name, value?))).collect()
    }
}
