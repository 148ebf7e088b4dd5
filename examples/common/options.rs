//! The command-line options of a node. Each one stands for a setting of `Node::from_settings`.
#![allow(dead_code, reason = "each example uses a part")]

use std::convert::Infallible;
use std::error::Error;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use distribute::node::NodeBuilder;
use distribute::{Cookie, Node};
use pico_args::Arguments;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const SETTINGS: [(&str, &str); 9] = [
    ("--node-file", "DISTRIBUTE_NODE_FILE"),
    ("--name", "DISTRIBUTE_NODE_NAME"),
    ("--cookie-file", "DISTRIBUTE_COOKIE_FILE"),
    ("--join", "DISTRIBUTE_SEEDS"),
    ("--cluster", "DISTRIBUTE_CLUSTER"),
    ("--bind", "DISTRIBUTE_BIND"),
    ("--tunnel", "DISTRIBUTE_TUNNELS"),
    ("--listen-for-tunnels", "DISTRIBUTE_LISTEN_FOR_TUNNELS"),
    ("--preset", "DISTRIBUTE_PRESET"),
];

/// The names and values of the settings.
#[derive(Clone)]
pub(crate) struct NodeOptions(Vec<(&'static str, OsString)>);

impl NodeOptions {
    /// Description of the options, for `--help`.
    pub(crate) const HELP: &str = "\
  --node-file FILE     file with the settings of the node, as `distribute node new` writes it. Options override it
  --name NAME          name of the node: local@host:port. Other nodes dial this address. The default port is 4370
  --cookie-file FILE   file with the cookie of the cluster. The first node creates it; copy it to the other hosts
  --pki DIR            directory with the files of the example `certs`, instead of a cookie or in addition
  --join SEED          name or host:port of a member. May be repeated. Without it, the node starts a new cluster
  --cluster NAME       name of the cluster, the same on all nodes
  --bind ADDRESS       address and port to bind, if they differ from those in the name
  --outbound-only      other nodes cannot dial this node, for example because it is behind a NAT
  --tunnel URL         ws:// or wss:// URL of a tunnel server, to join from a network without UDP. May be repeated
  --listen-for-tunnels ADDRESS  address and TCP port at which this node is a tunnel server
  --preset NAME        timeouts for the network: lan, wan or local";

    /// Removes these options from the command line. Returns `None` if it has neither `--name` nor `--node-file`.
    pub(crate) fn take(arguments: &mut Arguments) -> Result<Option<Self>> {
        let mut options = Self(Vec::new());
        for (option, name) in SETTINGS {
            // Only the second call finds `--option=value`, and only the first accepts any path.
            let mut values = arguments.values_from_os_str(option, |value| Ok::<_, Infallible>(value.to_owned()))?;
            values.extend(arguments.values_from_str::<_, String>(option)?.into_iter().map(OsString::from));
            options.0.extend((!values.is_empty()).then(|| (name, values.join(OsStr::new(",")))));
        }
        if arguments.contains("--outbound-only") {
            options.0.push(("DISTRIBUTE_ROLE", "outbound-only".into()));
        }
        if let Some(directory) =
            arguments.opt_value_from_os_str("--pki", |path| Ok::<PathBuf, Infallible>(path.into()))?
        {
            let stem =
                options.get("DISTRIBUTE_NODE_NAME").ok_or("--pki needs --name")?.to_string_lossy().replace(':', "_");
            options.0.push(("DISTRIBUTE_CA", directory.join("ca.pem").into()));
            options.0.push(("DISTRIBUTE_NODE_CERT", directory.join(format!("{stem}.pem")).into()));
            options.0.push(("DISTRIBUTE_NODE_KEY", directory.join(format!("{stem}.key")).into()));
        }
        match options.get("DISTRIBUTE_NODE_NAME").or_else(|| options.get("DISTRIBUTE_NODE_FILE")) {
            Some(_) => Ok(Some(options)),
            None if options.0.is_empty() => Ok(None),
            None => Err("--name or --node-file is required; see --help".into()),
        }
    }

    /// Adds seeds that the program has read itself.
    pub(crate) fn join(mut self, seeds: &[String]) -> Self {
        self.0.extend((!seeds.is_empty()).then(|| ("DISTRIBUTE_SEEDS", seeds.join(",").into())));
        self
    }

    /// Uses a cookie file, unless the options lead to other credentials.
    pub(crate) fn or_cookie_file(mut self, path: &Path) -> Self {
        let credentials = ["DISTRIBUTE_NODE_FILE", "DISTRIBUTE_COOKIE_FILE", "DISTRIBUTE_CA"];
        if credentials.into_iter().all(|name| self.get(name).is_none()) {
            self.0.push(("DISTRIBUTE_COOKIE_FILE", path.into()));
        }
        self
    }

    /// Returns whether the node may create secrets. One that joins needs those of its cluster.
    pub(crate) fn is_first(&self) -> bool {
        ["DISTRIBUTE_SEEDS", "DISTRIBUTE_TUNNELS", "DISTRIBUTE_NODE_FILE"]
            .into_iter()
            .all(|name| self.get(name).is_none())
    }

    pub(crate) fn builder(&self) -> Result<NodeBuilder> {
        if let Some(file) = self.get("DISTRIBUTE_COOKIE_FILE").filter(|_| self.is_first()) {
            Cookie::load_or_generate(file)?;
        }
        Node::from_settings(self.0.iter().cloned()).map_err(|error| {
            let option = SETTINGS.into_iter().find(|(_, name)| error.name() == Some(name) && self.get(name).is_some());
            option.map_or_else(|| error.to_string(), |(option, _)| format!("{option}: {error}")).into()
        })
    }

    fn get(&self, name: &str) -> Option<&OsString> {
        self.0.iter().find(|(own, _)| *own == name).map(|(_, value)| value)
    }
}
