//! The settings that the tool shares with nodes: their variables, and node files. Options take precedence over both.

use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use clap::ArgMatches;
use clap::parser::ValueSource;
use distribute::__companion::{Setting, Settings};
use distribute::NodeName;
use distribute::error::SettingsError;
use distribute::trust::CertificateNames;

use super::{Access, Names, invalid, trimmed};
use crate::contact::Contact;
use crate::output::{Failure, USAGE};
use crate::relay::address_of_relay;

impl Access {
    /// Fills the options that the command line lacks.
    pub(crate) fn complete(&mut self, matches: &ArgMatches) -> Result<(), Failure> {
        let is_option = |id| matches.value_source(id) == Some(ValueSource::CommandLine);
        if (is_option("cookie_file") || is_option("node_file")) && !is_option("guest") {
            self.guest = None;
        }
        self.settings = Settings::read(self.node_file.as_deref(), &mut self.variables()).map_err(invalid)?;
        let settings = &self.settings;
        self.shared_secrets = settings.flag(Setting::SharedSecrets).map_err(invalid)?.unwrap_or(false);
        self.allow_passphrase = settings.flag(Setting::AllowPassphrase).map_err(invalid)?.unwrap_or(false);
        self.has_cluster = is_option("cluster") || settings.has(Setting::Cluster);
        if !is_option("cluster")
            && let Some(cluster) = settings.cluster().map_err(invalid)?
        {
            self.cluster = cluster;
        }
        if !is_option("cert_names") {
            self.pki.cert_names = match settings.certificate_names().map_err(invalid)? {
                CertificateNames::Host => Names::Host,
                CertificateNames::Any => Names::Any,
                _ => Names::Uri,
            };
        }
        if self.pki.ca.is_none() {
            self.pki.ca = settings.path(Setting::Ca).map_err(invalid)?;
        }
        if self.pki.name.is_none() && self.is_tool()? {
            self.pki.name = settings.name().map_err(invalid)?;
        }
        // A guest needs a gate, which the settings of a member do not name.
        if self.contacts.is_empty() && self.guest.is_none() {
            self.contacts = contacts(settings).map_err(invalid)?;
            self.has_derived_contacts = true;
        }
        Ok(())
    }

    /// Returns the options that also apply to the node of a relay, as its settings.
    pub(crate) fn options_of_node(&self, matches: &ArgMatches) -> Vec<(Setting, OsString)> {
        let has_cluster = matches.value_source("cluster") == Some(ValueSource::CommandLine);
        let options = [
            (Setting::Cluster, has_cluster.then(|| self.cluster.clone().into())),
            (Setting::CookieFile, self.cookie_file.clone().map(Into::into)),
            (Setting::SharedSecrets, self.shared_secrets.then(|| "true".into())),
            (Setting::AllowPassphrase, self.allow_passphrase.then(|| "true".into())),
        ];
        options.into_iter().filter_map(|(setting, value)| Some((setting, value?))).collect()
    }

    /// Returns the addresses of the one node that the options or the settings denote, and the name in the settings.
    pub(crate) fn own_node(&self) -> Result<(Vec<Contact>, Option<NodeName>), Failure> {
        let refuse =
            |reason: &str| Err(Failure::Failed(USAGE, format!("{reason}; give its address with --node HOST:PORT")));
        if !self.has_derived_contacts {
            return if self.contacts.len() == 1 {
                Ok((self.contacts.clone(), None))
            } else {
                refuse("this asks one node")
            };
        }
        let Some(name) = self.settings.name().map_err(invalid)?.filter(|_| !self.is_tool().unwrap_or(true)) else {
            return refuse("the settings name no member");
        };
        if self.settings.roles().map_err(invalid)?.is_outbound_only || self.has_tunnel() {
            let reason = "an outbound-only node accepts no connection; let its program report `Node::is_serving`";
            return Err(Failure::Failed(USAGE, reason.to_owned()));
        }
        let addresses = local_addresses(&self.settings, &name).map_err(invalid)?;
        if addresses.is_empty() {
            refuse("the system chooses the port of this node")
        } else {
            Ok((addresses, Some(name)))
        }
    }

    /// Returns whether the name and the certificate in the settings are meant for the tool, and not for a member.
    pub(super) fn is_tool(&self) -> Result<bool, Failure> {
        Ok(self.settings.roles().map_err(invalid)?.is_tool)
    }

    fn variables(&self) -> impl Iterator<Item = (OsString, OsString)> + use<> {
        // A node rejects two cookies, but the tool prefers the file.
        let cookie_file = std::env::var_os(Setting::CookieFile.name()).unwrap_or_default();
        let has_cookie_file = !trimmed(&cookie_file.to_string_lossy()).is_empty();
        let variables = std::env::vars_os().filter(move |(name, _)| !has_cookie_file || name != Setting::Cookie.name());
        // With a file of its own, the tool may run in the environment of a node, and must not take its name.
        let has_file = self.node_file.is_some();
        let is_permission =
            |name: &OsString| name == Setting::SharedSecrets.name() || name == Setting::AllowPassphrase.name();
        let variables = variables.filter(move |(name, _)| !has_file || is_permission(name));
        let flags = [(Setting::SharedSecrets, self.shared_secrets), (Setting::AllowPassphrase, self.allow_passphrase)];
        variables
            .chain(flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| (flag.name().into(), "true".into())))
    }
}

/// Returns the node itself if it accepts connections, and then its seeds.
fn contacts(settings: &Settings) -> Result<Vec<Contact>, SettingsError> {
    let tunnels = settings.tunnels()?;
    if !tunnels.is_empty() {
        return Ok(tunnels.into_iter().map(Contact::Tunnel).collect());
    }
    let roles = settings.roles()?;
    let mut contacts = Vec::new();
    if let Some(name) = settings.name()?.filter(|_| !roles.is_outbound_only && !roles.is_tool) {
        contacts.extend((name.port() != 0 && !settings.lacks_host()).then(|| Contact::from(&name)));
        // A host may not reach its own forwarded port.
        if settings.lacks_host() || settings.has(Setting::Bind) || address_of_relay(&name).is_some() {
            contacts.extend(local_addresses(settings, &name)?);
        }
        contacts.extend(settings.advertised(&name)?.into_iter().map(Contact::from));
    }
    for seed in settings.seeds()?.into_iter().chain(settings.dns_names()?) {
        let seed = Contact::parse(&seed).map_err(|error| settings.invalid(Setting::Seeds, error))?;
        if !contacts.iter().any(|contact| contact.host_and_port() == seed.host_and_port()) {
            contacts.push(seed);
        }
    }
    Ok(contacts)
}

/// Returns the addresses at which a node with these settings listens on this machine.
fn local_addresses(settings: &Settings, name: &NodeName) -> Result<Vec<Contact>, SettingsError> {
    let port = name.port();
    let bound = match (settings.bind(name)?.or_else(|| address_of_relay(name)), name.host().parse::<IpAddr>()) {
        (Some(bound), _) => vec![bound],
        (None, Ok(ip)) => vec![(ip, port).into()],
        (None, Err(_)) => vec![(Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into()],
    };
    Ok(bound.into_iter().filter(|address| address.port() != 0).map(on_this_host).collect())
}

fn on_this_host(bound: SocketAddr) -> Contact {
    let ip = match bound.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, bound.port()).into()
}
