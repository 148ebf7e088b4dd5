//! A builder with the settings of an operator.

use std::ffi::OsString;
use std::path::Path;

use super::{MAX_ADVERTISED_ADDRESSES, NodeBuilder, parse_zone};
use crate::api::discovery::Dns;
use crate::api::election::Voters;
use crate::api::node::handle::Node;
use crate::api::node::settings::renewal::Renewal;
use crate::api::node::settings::{Setting, Settings};
use crate::config::Config;
use crate::error::{ConfigError, SettingsError};
use crate::event_log::target;
use crate::id::NodeName;
use crate::identity::allows_passphrase;

impl Node {
    /// Returns a builder with the settings in the environment, so that one program runs on any host. The node follows the
    /// rules of [`Node::member`].
    ///
    /// ```no_run
    /// # async fn run() -> Result<(), distribute::Error> {
    /// // DISTRIBUTE_NODE_NAME=shop@10.0.0.3 DISTRIBUTE_SEEDS=10.0.0.2 DISTRIBUTE_COOKIE_FILE=cluster.cookie
    /// let node = distribute::Node::from_env()?.start().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Names
    /// A node needs its name, and a cookie or certificates. The reader never creates a cookie. Commas separate the items of a
    /// list, and an empty value counts as none.
    ///
    /// | name | value |
    /// |---|---|
    /// | `DISTRIBUTE_NODE_FILE` | The path of a [node file](#node-files). Other variables override its lines. |
    /// | `DISTRIBUTE_NODE_NAME` | The name of the node, such as `shop@10.0.0.3:4370`. The port is optional, and so is the [host](#a-name-without-a-host). |
    /// | `DISTRIBUTE_CLUSTER` | The name of the [`cluster`](NodeBuilder::cluster). The default is `default`. |
    /// | `DISTRIBUTE_SEEDS` | A list of node names, hosts or `host:port`, to [`join`](NodeBuilder::join). |
    /// | `DISTRIBUTE_DNS` | A list of [DNS names](crate::discovery::Dns) with the addresses of the members. A new cluster also needs `DISTRIBUTE_BOOTSTRAP_EXPECT`. |
    /// | `DISTRIBUTE_SRV` | The same with SRV records. Only with the feature `srv`. |
    /// | `DISTRIBUTE_BOOTSTRAP_EXPECT` | The number of nodes that [start a new cluster](NodeBuilder::bootstrap_expect), such as 2 of 3. |
    /// | `DISTRIBUTE_BIND` | The address to [`bind`](NodeBuilder::bind), such as `0.0.0.0:4370`. The default port is that of the name. |
    /// | `DISTRIBUTE_ADVERTISE` | A list of up to four addresses to [`advertise`](NodeBuilder::advertise). The default port is that of the name. |
    /// | `DISTRIBUTE_ROLE` | A list of [roles](NodeBuilder#roles): `member` (the default), `client` and `outbound-only`. `tool` is a hidden node whose name and certificate the tool may use. |
    /// | `DISTRIBUTE_ZONE` | The [`zone`](NodeBuilder::zone). |
    /// | `DISTRIBUTE_PRESET` | The preset of the [`Config`]: `lan` (the default), `wan` or `local`. |
    /// | `DISTRIBUTE_TUNNELS` | A list of URLs for `NodeBuilder::tunnel`. Only with the feature `tunnel`. |
    /// | `DISTRIBUTE_LISTEN_FOR_TUNNELS` | The TCP address for `NodeBuilder::listen_for_tunnels`. Only with the feature `tunnel`. |
    /// | `DISTRIBUTE_MEMORY_BUDGET_MIB` | [`Config::memory_budget`], in MiB. |
    /// | `DISTRIBUTE_MANAGEMENT` | [`Config::management`]: `true` or `false`. Only with the feature `macros`. |
    /// | `DISTRIBUTE_VOTERS`, `DISTRIBUTE_VOTERS_VERSION` | A list of node names and its version, which [`Node::voters`] returns. The default version is 1. |
    /// | `DISTRIBUTE_VOTE_DIR` | The [`vote_dir`](NodeBuilder::vote_dir). A node that is missing from the list of voters ignores it. |
    /// | `DISTRIBUTE_COOKIE_FILE`, `DISTRIBUTE_COOKIE` | The path of the [`Cookie`](crate::Cookie), or its text. Beside certificates, it is a second factor. |
    /// | `DISTRIBUTE_ALLOW_PASSPHRASE` | `true` accepts a passphrase in place of a generated cookie. |
    /// | `DISTRIBUTE_CA`, `DISTRIBUTE_CA_BASE64` | The trusted authorities of an [`Identity`](crate::Identity): the path of a PEM or DER file, or the base64 of that file. |
    /// | `DISTRIBUTE_NODE_CERT`, `DISTRIBUTE_NODE_CERT_BASE64` | The certificate of the node, in the same forms. |
    /// | `DISTRIBUTE_NODE_KEY`, `DISTRIBUTE_NODE_KEY_BASE64` | Its private key, in the same forms. |
    /// | `DISTRIBUTE_CRL`, `DISTRIBUTE_CRL_BASE64` | [Revocation lists](crate::Identity::crl_file), in the same forms. If both are set, both apply, and the file need not exist yet, unless a variable names it with a relative path. |
    /// | `DISTRIBUTE_CERT_NAMES` | [How certificates name their nodes](crate::trust::CertificateNames): `uri` (the default), `host` or `any`. |
    /// | `DISTRIBUTE_SHARED_SECRETS` | `true` accepts files with secrets that other users can read, as Kubernetes mounts them. |
    ///
    /// A variable that nearly has one of these names is an error. Another one that begins with `DISTRIBUTE_` causes a warning, except
    /// for the variables of the tool.
    ///
    /// # A name without a host
    /// With a name such as `shop` or `shop:4371`, the node takes the address from which its machine reaches the seeds, and listens on
    /// all addresses. It prefers one that their DNS name lists, and then IPv4. If no seed has an address yet, it takes that of the
    /// default route, or else of an interface. That is loopback only if each seed is `localhost` or a loopback address.
    ///
    /// The name may differ after a restart, so such a node cannot have a directory for votes. Behind a NAT or a published port, give
    /// it the host that the others dial.
    ///
    /// # Node files
    /// A node file has the same names, in lines of `NAME=value`. It can contain its credentials, so that it is the only file
    /// to copy. Its paths are relative to its directory. Files in this format stay readable in all later releases.
    ///
    /// ```text
    /// # The second shop
    /// DISTRIBUTE_NODE_NAME=shop@10.0.0.3
    /// DISTRIBUTE_SEEDS=10.0.0.2,10.0.0.4
    /// DISTRIBUTE_COOKIE_FILE=cluster.cookie
    /// ```
    ///
    /// Any line ends, a byte order mark, UTF-16, comments, `export`, spaces and quotes are accepted. Variables and escapes
    /// are not expanded. An unknown or repeated name is an error, and so is a file of more than 1 MiB. On Unix, only its
    /// owner may have access to a file that contains a cookie, a key, or a URL with a password or a query.
    ///
    /// A file with only plain lines also works with `docker --env-file`, systemd's `EnvironmentFile` and `kubectl create
    /// secret --from-env-file`, if all its paths are absolute, including that of `DISTRIBUTE_CRL`. Prefer to mount it, because `docker
    /// inspect` shows variables, and child processes inherit them.
    ///
    /// # Renewals and revocations
    /// A node with certificates reads its node file and the files of its certificates and lists every second. It applies
    /// a new certificate, key, authority or list as [`Trust::reload`](crate::trust::Trust::reload) does, so its sessions
    /// continue. Cookies, variables and all other settings need a restart. In a container, mount the directory of these
    /// files, because a single mounted file misses its replacement.
    ///
    /// A damaged or incomplete file changes nothing. The node logs an error, and its health has
    /// [`Stalled`](crate::membership::HealthIssue::Stalled) until the file is repaired. If an older list returns, the node
    /// keeps all its revocations until it restarts.
    ///
    /// # Precedence
    /// The cookie, the authorities, the certificate and the key come either all from the file, or all from variables.
    ///
    /// Later calls of the builder add to these settings or replace them, with two exceptions: the operator's memory budget
    /// and management apply last. Change the configuration with [`configure`](NodeBuilder::configure), because
    /// [`config`](NodeBuilder::config) replaces the operator's preset, and logs a warning then.
    ///
    /// # Errors
    /// [`SettingsError`] names the variable, or the file and the line. The contents of certificates and the size of the
    /// budget are checked when the node starts. The function reads files, so it blocks for a moment.
    pub fn from_env() -> Result<NodeBuilder, SettingsError> {
        Self::from_settings(std::env::vars_os())
    }

    /// Returns a builder with the settings of a [node file](Self::from_env). It ignores the environment, except for
    /// `DISTRIBUTE_ALLOW_PASSPHRASE`.
    ///
    /// # Errors
    /// The errors of [`Node::from_env`].
    pub fn from_file(path: impl AsRef<Path>) -> Result<NodeBuilder, SettingsError> {
        let allowed = allows_passphrase().then(|| (Setting::AllowPassphrase.name().into(), "true".into()));
        Settings::read(Some(path.as_ref()), &mut allowed.into_iter())?.builder()
    }

    /// Like [`Node::from_env`], with pairs of names and values instead of the environment. Use it in tests, for your own
    /// options, and for defaults. A pair replaces earlier ones with the same name, and the line of a node file.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::{Cookie, Node};
    ///
    /// let cookie = Cookie::generate().reveal();
    /// let settings = [("DISTRIBUTE_NODE_NAME", "shop@127.0.0.1:0"), ("DISTRIBUTE_COOKIE", &cookie)];
    /// let node = Node::from_settings(settings)?.start().await?;
    /// assert_eq!(node.name().local(), "shop");
    /// # node.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The errors of [`Node::from_env`].
    pub fn from_settings(
        pairs: impl IntoIterator<Item = (impl Into<OsString>, impl Into<OsString>)>,
    ) -> Result<NodeBuilder, SettingsError> {
        Settings::read(None, &mut pairs.into_iter().map(|(name, value)| (name.into(), value.into())))?.builder()
    }

    /// Returns the voters in the [settings](Self::from_env) of this node, for [`election`](Self::election).
    ///
    /// # Errors
    /// [`SettingsError`] if `DISTRIBUTE_VOTERS` is not set.
    pub fn voters(&self) -> Result<Voters, SettingsError> {
        let missing = || Settings::default().invalid(Setting::Voters, "it is not set; list the names of the voters");
        self.extension(|| OperatorVoters(None)).0.clone().ok_or_else(missing)
    }
}

pub(super) struct OperatorVoters(pub(super) Option<Voters>);

/// The parts of the configuration that an operator has set.
#[derive(Default)]
pub(super) struct OperatorConfig {
    preset: Option<Box<Config>>,
    memory_budget: Option<usize>,
    management: Option<bool>,
}

impl OperatorConfig {
    pub(super) fn warn_if_replaced_by(&self, config: &Config) {
        if self.preset.as_deref().is_some_and(|preset| preset != config) {
            let hint = "call `NodeBuilder::configure` instead of `config`";
            tracing::warn!(target: target::NODE, hint, "configuration of the program replaces the operator's preset");
        }
    }

    pub(super) fn apply(&self, config: &mut Config) -> Result<(), ConfigError> {
        config.management = self.management.unwrap_or(config.management);
        if self.memory_budget.is_some() {
            config.memory_budget = self.memory_budget;
            config.validate_memory_budget().map_err(|error| error.of_setting(Setting::MemoryBudgetMib.name()))?;
        }
        Ok(())
    }
}

impl Settings {
    /// Checks all values, and reads the credentials.
    pub fn builder(&self) -> Result<NodeBuilder, SettingsError> {
        self.check_features()?;
        let missing = "it is not set; give the node a name, such as shop or shop@10.0.0.2";
        let name = self.name()?.ok_or_else(|| self.invalid(Setting::NodeName, missing))?;
        let mut builder = NodeBuilder { lacks_host: self.lacks_host(), ..NodeBuilder::new(&name) };
        if let Some(cluster) = self.cluster()? {
            builder = builder.cluster(cluster);
        }
        builder.zone = self.parse(Setting::Zone, parse_zone)?.map(Ok);
        builder = self.add_config(builder)?;
        builder = self.add_roles(builder)?;
        builder = self.add_seeds(builder)?;
        builder = self.add_voters(builder, &name)?;
        builder = self.add_addresses(builder, &name)?;
        #[cfg(feature = "tunnel")]
        let builder = self.add_tunnels(builder)?;
        let identity = self.identity()?;
        let renewal = identity.pem.as_ref().and_then(|pem| Renewal::new(self, pem)).map(Box::new);
        Ok(NodeBuilder { renewal, ..builder.with_identity(identity) })
    }

    fn check_features(&self) -> Result<(), SettingsError> {
        let has_management = self.flag(Setting::Management)? == Some(true);
        let needs = [
            (Setting::Srv, self.has(Setting::Srv), "srv", cfg!(feature = "srv")),
            (Setting::Tunnels, self.has(Setting::Tunnels), "tunnel", cfg!(feature = "tunnel")),
            (Setting::ListenForTunnels, self.has(Setting::ListenForTunnels), "tunnel", cfg!(feature = "tunnel")),
            (Setting::Management, has_management, "macros", cfg!(feature = "macros")),
        ];
        match needs.into_iter().find(|(_, is_used, _, is_built)| *is_used && !is_built) {
            Some((setting, _, feature, _)) => Err(self.invalid(
                setting,
                format_args!("this program was built without the feature `{feature}` of distribute"),
            )),
            None => Ok(()),
        }
    }

    fn add_config(&self, mut builder: NodeBuilder) -> Result<NodeBuilder, SettingsError> {
        let preset = self.preset()?;
        if let Some(preset) = &preset {
            builder = builder.config(preset.clone());
        }
        let memory_budget = self.parse(Setting::MemoryBudgetMib, |text| {
            let mib = text.parse::<usize>().map_err(|_| "expected a number of MiB without a unit, such as 256")?;
            mib.checked_mul(1 << 20).ok_or("the budget is larger than the memory that a process can address")
        })?;
        let management = self.flag(Setting::Management)?;
        builder.operator_config = OperatorConfig { preset: preset.map(Box::new), memory_budget, management };
        Ok(builder)
    }

    fn add_roles(&self, mut builder: NodeBuilder) -> Result<NodeBuilder, SettingsError> {
        let roles = self.roles()?;
        if roles.is_client {
            builder = builder.client();
        }
        if roles.is_outbound_only {
            builder = builder.outbound_only();
        }
        Ok(if roles.is_tool { builder.hidden() } else { builder })
    }

    fn add_seeds(&self, mut builder: NodeBuilder) -> Result<NodeBuilder, SettingsError> {
        for seed in self.seeds()? {
            builder = builder.join(seed);
        }
        for name in self.list(Setting::Dns, Dns::new)? {
            builder = builder.discover(name);
        }
        #[cfg(feature = "srv")]
        for name in self.list(Setting::Srv, crate::api::discovery::srv::Srv::new)? {
            builder = builder.discover(name);
        }
        let count = |text: &str| text.parse().map_err(|_| "expected a number of nodes, such as 2");
        if let Some(nodes) = self.parse(Setting::BootstrapExpect, count)? {
            builder = builder.bootstrap_expect(nodes);
        }
        Ok(builder)
    }

    fn add_voters(&self, mut builder: NodeBuilder, name: &NodeName) -> Result<NodeBuilder, SettingsError> {
        let voters = self.voters()?;
        let version =
            self.parse(Setting::VotersVersion, |text| text.parse().map_err(|_| "expected a number, such as 2"))?;
        // The other nodes may share the settings of the voters, but lack the directory.
        if voters.is_empty() || voters.contains(name) || builder.lacks_host {
            builder.vote_dir = self.path(Setting::VoteDir)?;
        }
        builder.voters = (!voters.is_empty()).then(|| Voters::new(version.unwrap_or(1), voters));
        Ok(builder)
    }

    fn add_addresses(&self, mut builder: NodeBuilder, name: &NodeName) -> Result<NodeBuilder, SettingsError> {
        builder.bind = self.bind(name)?;
        builder.advertise = self.advertised(name)?;
        if builder.advertise.len() > MAX_ADVERTISED_ADDRESSES {
            let reason = format!("at most {MAX_ADVERTISED_ADDRESSES} addresses are allowed");
            return Err(self.invalid(Setting::Advertise, reason));
        }
        Ok(builder)
    }

    #[cfg(feature = "tunnel")]
    fn add_tunnels(&self, mut builder: NodeBuilder) -> Result<NodeBuilder, SettingsError> {
        for url in self.tunnels()? {
            builder = builder.tunnel(url);
        }
        let parse =
            |text: &str| text.parse().map_err(|_| "expected an IP address and a port, such as `127.0.0.1:4370`");
        let Some(address) = self.parse(Setting::ListenForTunnels, parse)? else { return Ok(builder) };
        if builder.flags.not_dialable {
            let reason = "an outbound-only node, or one with a tunnel of its own, cannot listen for tunnels";
            return Err(self.invalid(Setting::ListenForTunnels, reason));
        }
        Ok(builder.listen_for_tunnels(address))
    }
}
