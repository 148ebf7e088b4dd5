//! Options for the connection to a cluster: nodes and credentials.

mod node_settings;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use distribute::__companion::unquoted;
use distribute::__companion::{Setting, Settings, read_cookie};
use distribute::error::{AuthError, ConnectError, IdentityError, ParseError};
use distribute::guest::GuestCredential;
use distribute::node::NodeBuilder;
use distribute::trust::{AllowList, CertificateNames};
use distribute::{Cookie, Identity, Node, NodeName};

use crate::contact::Contact;
use crate::help;
use crate::output::{Failure, USAGE, explain};

/// Options for the connection to a cluster.
#[derive(Args, Default)]
#[command(next_help_heading = "Connection")]
pub(crate) struct Access {
    /// Node to which the tool connects: `host:port` or `name@host:port`. The default port is 4370.
    #[arg(long = "node", short = 'n', global = true, env = "DISTRIBUTE_NODE", value_delimiter = ',')]
    #[arg(value_name = "NODE", value_parser = contact, hide_env_values = true)]
    #[arg(long_help = help::OPTION_NODE)]
    pub(crate) contacts: Vec<Contact>,
    /// Whether the contacts come from the settings of a node. One of them is then enough.
    #[arg(skip)]
    pub(crate) has_derived_contacts: bool,
    /// Node file with the addresses and credentials of the cluster. [env: DISTRIBUTE_NODE_FILE]
    #[arg(long, global = true, value_name = "FILE", long_help = help::OPTION_NODE_FILE)]
    pub(crate) node_file: Option<PathBuf>,
    #[arg(skip)]
    settings: Settings,
    /// File with the cookie of the cluster; for `guest new`, with the cookie of the gates.
    /// [env: DISTRIBUTE_COOKIE_FILE]
    ///
    /// The variable `DISTRIBUTE_COOKIE` may contain the cookie itself instead.
    /// Without certificates, the default is `cluster.cookie`.
    #[arg(long, short, global = true)]
    cookie_file: Option<PathBuf>,
    /// File with the credential of a guest that may inspect. It replaces the cookie, and --node is then a gate.
    #[arg(long, global = true, env = "DISTRIBUTE_GUEST", value_name = "FILE")]
    #[arg(long_help = help::OPTION_GUEST)]
    pub(crate) guest: Option<PathBuf>,
    /// Accepts cookies, keys and credentials that other users can read, such as the secrets of systemd or Kubernetes.
    /// [env: DISTRIBUTE_SHARED_SECRETS]
    ///
    /// Without this option, the tool rejects such files on Unix.
    #[arg(long, global = true)]
    shared_secrets: bool,
    /// Accepts a passphrase in place of a generated cookie. [env: DISTRIBUTE_ALLOW_PASSPHRASE]
    #[arg(long, global = true)]
    allow_passphrase: bool,
    /// Name of the cluster. [env: DISTRIBUTE_CLUSTER]
    #[arg(long, global = true, default_value = "default")]
    pub(crate) cluster: String,
    /// Whether an option or a setting names the cluster.
    #[arg(skip)]
    pub(crate) has_cluster: bool,
    /// Time limit for each node, in seconds.
    #[arg(long, global = true, default_value = "5", value_parser = seconds)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pki: Pki,
}

#[derive(Args, Default)]
#[command(next_help_heading = "Clusters with a PKI")]
struct Pki {
    /// PEM file with the trusted authorities. [env: DISTRIBUTE_CA]
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(long_help = help::OPTION_CA)]
    ca: Option<PathBuf>,
    /// PEM file with the certificate of this tool.
    #[arg(long, global = true, env = "DISTRIBUTE_CERT", value_name = "FILE")]
    #[arg(long_help = help::OPTION_CERT)]
    cert: Option<PathBuf>,
    /// PEM file with the private key of the certificate.
    #[arg(long, global = true, env = "DISTRIBUTE_KEY", value_name = "FILE")]
    key: Option<PathBuf>,
    /// Node name of this tool, as in its certificate or on an allow list.
    ///
    /// Only one process at a time can use a name, so each operator needs a certificate.
    #[arg(long, global = true, env = "DISTRIBUTE_NAME", value_parser = node_name)]
    name: Option<NodeName>,
    /// How certificates name their nodes: `Identity::certificate_names` of the members. [env: DISTRIBUTE_CERT_NAMES]
    #[arg(long, global = true, value_enum, default_value_t)]
    #[arg(long_help = help::OPTION_CERT_NAMES)]
    cert_names: Names,
}

#[derive(Clone, Copy, Default, PartialEq, ValueEnum)]
enum Names {
    #[default]
    Uri,
    Host,
    Any,
}

/// Also removes a single quote at either end of a name, because a list in quotes is split at its commas first.
pub(crate) fn trimmed(text: &str) -> &str {
    unquoted(text).trim_matches(['"', '\''])
}

pub(crate) fn node_name(text: &str) -> Result<NodeName, ParseError> {
    trimmed(text).parse()
}

fn contact(text: &str) -> Result<Contact, ParseError> {
    let text = trimmed(text);
    if text.contains("://") { Ok(Contact::Tunnel(text.to_owned())) } else { Contact::parse(text) }
}

/// Parses a number of seconds above 0, up to a day.
pub(crate) fn seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().filter(|seconds| *seconds > 0.0 && *seconds <= 86_400.0);
    seconds.map(Duration::from_secs_f64).ok_or("expected a number of seconds above 0, up to 86400")
}

/// On `[::]`, a node also reaches IPv4.
pub(crate) fn all_addresses(port: u16) -> SocketAddr {
    let has_ipv6 = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
    if has_ipv6 { (Ipv6Addr::UNSPECIFIED, port).into() } else { (Ipv4Addr::UNSPECIFIED, port).into() }
}

pub(crate) fn invalid(error: impl std::error::Error) -> Failure {
    Failure::Failed(USAGE, explain(&error))
}

impl Access {
    pub(crate) fn has_cookie_option(&self) -> bool {
        self.cookie_file.is_some()
    }

    pub(crate) fn load_cookie(&self, file: &Path) -> Result<Cookie, IdentityError> {
        read_cookie(file, self.shared_secrets, self.allow_passphrase)
    }

    pub(crate) fn load_credential(&self, file: &Path) -> Result<GuestCredential, IdentityError> {
        if self.shared_secrets { GuestCredential::load_shared(file) } else { GuestCredential::load(file) }
    }

    /// Loads the cookie of the cluster.
    pub(crate) fn cookie(&self) -> Result<Cookie, Failure> {
        if self.cookie_file.is_none()
            && let Some(cookie) = self.settings.cookie().map_err(invalid)?
        {
            return Ok(cookie);
        }
        let file = self.cookie_file.as_deref().unwrap_or_else(|| Path::new("cluster.cookie"));
        self.load_cookie(file).map_err(|error| Failure::Failed(USAGE, format!("{}; {}", explain(&error), help::ACCESS)))
    }

    pub(crate) fn is_cookie_given(&self) -> bool {
        self.cookie_file.is_some() || self.settings.has(Setting::CookieFile) || self.settings.has(Setting::Cookie)
    }

    fn identity(&self) -> Result<Identity, Failure> {
        let has_certificate = self.settings.has_certificate();
        let identity = match &self.pki {
            Pki { ca: Some(ca), cert: Some(cert), key: Some(key), name: Some(_), .. } => {
                let load = if self.shared_secrets { Identity::from_pem_shared } else { Identity::from_pem };
                load(ca, cert, key).map_err(invalid)?
            }
            Pki { cert: None, key: None, .. } if has_certificate && self.is_tool()? => {
                self.settings.identity().map_err(invalid)?
            }
            Pki { cert: None, key: None, .. } if has_certificate && !self.has_cookie_option() => {
                return Err(Failure::Failed(USAGE, help::OWN_CERTIFICATE.to_owned()));
            }
            Pki { ca: None, cert: None, key: None, .. } => return Ok(self.cookie()?.into()),
            _ => return Err(Failure::Failed(USAGE, "a PKI needs all of --ca, --cert, --key and --name".to_owned())),
        };
        let identity = identity.certificate_names(match self.pki.cert_names {
            Names::Uri => CertificateNames::Uri,
            Names::Host => CertificateNames::Host,
            Names::Any => CertificateNames::Any,
        });
        Ok(if self.is_cookie_given() { identity.with_cookie(self.cookie()?) } else { identity })
    }

    /// Returns the name of the tool. Other nodes do not dial it. It identifies the tool in their logs.
    fn name(&self) -> String {
        if let Some(name) = &self.pki.name {
            return name.to_string();
        }
        let process = std::process::id();
        let host = std::fs::read_to_string("/etc/hostname").unwrap_or_default();
        let name = format!("cli-{process}@{}.tool.invalid:0", host.trim().trim_end_matches('.'));
        if NodeName::parse(&name).is_ok() { name } else { format!("cli-{process}@tool.invalid:0") }
    }

    /// Starts a node that is no member.
    pub(crate) async fn start_node(&self, cluster: &str) -> Result<Node, Failure> {
        self.builder(cluster)?.hidden().start().await.map_err(invalid)
    }

    /// Starts a guest, which looks for a gate among the contacts.
    pub(crate) async fn start_guest(&self, file: &Path) -> Result<Node, Failure> {
        let credential = self.load_credential(file).map_err(invalid)?;
        if !credential.may_inspect() {
            return Err(Failure::Failed(USAGE, format!("{} was issued without --inspect", file.display())));
        }
        let mut builder = Node::guest(credential);
        for contact in self.contacts()? {
            builder = match contact {
                Contact::Tunnel(url) => builder.tunnel(url),
                contact => builder.join(contact.to_string()),
            };
        }
        builder.start().await.map_err(invalid)
    }

    /// Replaces the hidden node by a client, because relays connect only members.
    pub(crate) async fn join(&self, hidden: &Node, contact: &NodeName) -> Result<Node, Failure> {
        let mut builder = self.builder(&self.cluster)?.client().outbound_only().join(contact);
        for address in self.contacts.iter().filter(|given| matches!(given, Contact::Address(..))) {
            builder = builder.join(address.to_string());
        }
        if let Some(allowed) = hidden.trust().allow_list() {
            builder = builder.allow(allowed);
        }
        // With certificates, both have the same name.
        hidden.shutdown().await;
        builder.start().await.map_err(invalid)
    }

    fn builder(&self, cluster: &str) -> Result<NodeBuilder, Failure> {
        self.contacts()?;
        let mut config = self.settings.preset().map_err(invalid)?.unwrap_or_default();
        let connection = &mut config.connection;
        for limit in [&mut config.connect_timeout, &mut connection.handshake_timeout, &mut connection.hello_timeout] {
            *limit = self.timeout.max(*limit);
        }
        // A member on this host may use the port in the name of the tool.
        let mut builder = Node::member(self.name(), self.identity()?).bind(all_addresses(0));
        if self.pki.cert_names == Names::Host && !self.is_cookie_given() {
            // The library requires a list for such certificates. `connect` and `Cluster::members` add the members.
            // Without any name, it would reject a certificate before the name of its node is known.
            let given = self.contacts.iter().filter_map(|contact| match contact {
                Contact::Node(name) => Some(name),
                _ => None,
            });
            builder = builder.allow(self.pki.name.iter().chain(given).cloned().fold(AllowList::new(), AllowList::name));
        }
        for contact in &self.contacts {
            if let Contact::Tunnel(url) = contact {
                builder = builder.tunnel(url);
            }
        }
        Ok(builder.cluster(cluster).config(config))
    }

    /// Connects to a node, and returns its name.
    pub(crate) async fn connect(&self, node: &Node, contact: &Contact) -> Result<NodeName, ConnectError> {
        let name = node.identify(contact.seed()).timeout(self.timeout).await?;
        // A tunnel opens only to a server that is on the list already.
        if let Some(allowed) = node.trust().allow_list().filter(|_| !matches!(contact, Contact::Tunnel(_))) {
            // The authority may also sign for hosts outside of the cluster, so only the given host is trusted.
            if !contact.is_host_of(&name) {
                return Err(AuthError::NameMismatch.into());
            }
            node.trust().set_allow_list(Some(allowed.name(name.clone()))).await.map_err(|_| ConnectError::Shutdown)?;
        }
        node.connect(&name).timeout(self.timeout).await?;
        Ok(name)
    }

    /// Returns whether the tool uses a tunnel. The addresses of the members then mean nothing on this host.
    pub(crate) fn has_tunnel(&self) -> bool {
        self.contacts.iter().any(|contact| matches!(contact, Contact::Tunnel(_)))
    }

    /// Returns the nodes to connect to.
    pub(crate) fn contacts(&self) -> Result<&[Contact], Failure> {
        if !self.contacts.is_empty() {
            return Ok(&self.contacts);
        }
        let missing = "no node given: use --node HOST:PORT, or set DISTRIBUTE_NODE";
        let has_credentials = self.is_cookie_given() || self.settings.has_certificate() || self.pki.cert.is_some();
        let hint = if has_credentials || self.guest.is_some() { String::new() } else { format!("; {}", help::ACCESS) };
        Err(Failure::Failed(USAGE, format!("{missing}{hint}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_name_is_read_as_files_of_variables_contain_it() {
        for text in [" a@h", "a@h\r", "\u{feff}a@h", "\"a@h", "a@h'", "a@h.:4370"] {
            assert_eq!(node_name(text), "a@h:4370".parse(), "{text:?}");
            assert_eq!(contact(&text.replace("a@", "")).unwrap().host_and_port().unwrap().1, 4370, "{text:?}");
        }
    }
}
