//! The value of one setting, and its conversion to the types of the builder.

use std::ffi::OsString;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use zeroize::Zeroizing;

use super::{Setting, Settings};
use crate::api::discovery::Seed;
use crate::config::Config;
use crate::error::SettingsError;
use crate::id::{ClusterName, DEFAULT_PORT, HostName, NO_PORT, NodeName, is_dialable};
use crate::identity::contains_generated;
use crate::util::text::{parse_flag, unquoted};

const NOT_DIALABLE: &str = "other nodes cannot dial this address";

#[derive(Clone)]
pub(super) enum Origin {
    Variable,
    /// The node file, and the number of the line.
    Line(Arc<Path>, usize),
}

/// It is never empty, because an empty value counts as none.
#[derive(Clone)]
pub(super) struct Value {
    pub(super) setting: Setting,
    origin: Origin,
    content: Content,
}

#[derive(Clone)]
enum Content {
    Text(Zeroizing<String>),
    /// Only a path may have bytes that are not Unicode.
    Other(OsString),
}

impl Value {
    pub(super) fn new(setting: Setting, origin: Origin, text: &str) -> Option<Self> {
        (!text.is_empty()).then(|| Self { setting, origin, content: Content::Text(Zeroizing::new(text.to_owned())) })
    }

    /// Removes the quotes and the white space that `docker --env-file` keeps.
    pub(super) fn of_variable(setting: Setting, value: OsString) -> Option<Self> {
        let text = match value.into_string() {
            Ok(text) => Zeroizing::new(text),
            Err(other) => return Some(Self { setting, origin: Origin::Variable, content: Content::Other(other) }),
        };
        let plain = unquoted(&text);
        // `Cookie::from_env` takes quotes as a part of a passphrase, and the same variable must give the same secret.
        let is_verbatim = setting == Setting::Cookie && !plain.is_empty();
        Self::new(setting, Origin::Variable, if is_verbatim { &text } else { plain })
    }

    pub(super) fn place(&self) -> String {
        match &self.origin {
            Origin::Variable => self.setting.to_string(),
            Origin::Line(file, line) => format!("{}, line {line}: {}", file.display(), self.setting),
        }
    }

    pub(super) fn invalid(&self, reason: impl fmt::Display) -> SettingsError {
        SettingsError::new(self.place(), Some(self.setting.name()), reason.to_string())
    }

    pub(super) fn text(&self) -> Result<&str, SettingsError> {
        match &self.content {
            Content::Text(text) => Ok(text),
            Content::Other(_) => Err(self.invalid("the value is not UTF-8")),
        }
    }

    pub(super) fn is_relative_variable(&self) -> bool {
        matches!(self.origin, Origin::Variable) && self.text().is_ok_and(|text| Path::new(text).is_relative())
    }

    /// Returns an absolute path, so that it stays valid if the program changes its directory.
    pub(super) fn path(&self) -> Result<PathBuf, SettingsError> {
        let path = match &self.content {
            Content::Text(text) => Path::new(&**text),
            Content::Other(other) => Path::new(other),
        };
        match &self.origin {
            Origin::Variable => std::path::absolute(path).map_err(|error| self.invalid(error)),
            Origin::Line(file, _) => Ok(file.parent().unwrap_or(file).join(path)),
        }
    }

    /// Returns a text that logs may show later. A cookie would pass as a host, a cluster or a zone.
    fn public_text(&self) -> Result<&str, SettingsError> {
        let text = self.text()?;
        if contains_generated(text) {
            return Err(self.invalid(format_args!("the value contains a cookie, which belongs in {}", Setting::Cookie)));
        }
        Ok(text)
    }
}

/// The words of [`Setting::Role`]. A member has none of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Roles {
    /// The word `client`.
    pub is_client: bool,
    /// The word `outbound-only`.
    pub is_outbound_only: bool,
    /// The word `tool`. Only with it may the tool use the name and the certificate.
    pub is_tool: bool,
}

impl Settings {
    /// Converts a value. The error of `parse` must not repeat its text.
    pub(crate) fn parse<T, E: fmt::Display>(
        &self,
        setting: Setting,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Result<Option<T>, SettingsError> {
        let Some(value) = self.get(setting) else { return Ok(None) };
        parse(value.public_text()?).map(Some).map_err(|error| value.invalid(error))
    }

    /// Converts the items of a value, which commas or spaces separate.
    pub(crate) fn list<T, E: fmt::Display>(
        &self,
        setting: Setting,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Result<Vec<T>, SettingsError> {
        let Some(value) = self.get(setting) else { return Ok(Vec::new()) };
        let items = value.public_text()?.split(|c: char| c == ',' || c.is_whitespace()).filter(|item| !item.is_empty());
        let parse = |(item, number)| parse(item).map_err(|error| value.invalid(format_args!("item {number}: {error}")));
        items.map(unquoted).zip(1..).map(parse).collect()
    }

    /// Returns the value of a setting that is true or false.
    pub fn flag(&self, setting: Setting) -> Result<Option<bool>, SettingsError> {
        self.parse(setting, |text| parse_flag(text).ok_or("expected `true` or `false`"))
    }

    /// Returns whether the node finds the host of its name when it starts.
    pub fn lacks_host(&self) -> bool {
        self.text(Setting::NodeName).ok().flatten().is_some_and(|text| !text.contains('@'))
    }

    /// Returns the name of the node. If it [lacks a host](Self::lacks_host), that is `localhost`.
    pub fn name(&self) -> Result<Option<NodeName>, SettingsError> {
        self.parse(Setting::NodeName, |text| {
            let (local, port) = text.split_at(text.find(':').unwrap_or(text.len()));
            // An address in place of a name would silently become its local part.
            let is_local_part = !text.contains('@') && !local.contains(['.', '[']);
            let text = if is_local_part { format!("{local}@localhost{port}") } else { text.to_owned() };
            let name = NodeName::parse(&text).map_err(|error| error.to_string())?;
            match name.host_name() {
                HostName::Ip(ip) if !is_dialable((ip, DEFAULT_PORT).into()) => Err(format!(
                    "{NOT_DIALABLE}; name the node by an address that they reach, and set {} to listen on others",
                    Setting::Bind
                )),
                _ => Ok(name),
            }
        })
    }

    /// Returns the voters of elections and of a replicated store.
    pub(crate) fn voters(&self) -> Result<Vec<NodeName>, SettingsError> {
        self.list(Setting::Voters, NodeName::parse)
    }

    /// Returns the name of the cluster.
    pub fn cluster(&self) -> Result<Option<String>, SettingsError> {
        self.parse(Setting::Cluster, |text| match ClusterName::parse(text) {
            Ok(_) => Ok(text.to_owned()),
            Err(error) => Err(format!("{error}; use lower-case letters, digits, `.`, `_` and `-`")),
        })
    }

    /// Returns the seeds, as `NodeBuilder::join` takes them.
    pub fn seeds(&self) -> Result<Vec<String>, SettingsError> {
        self.list(Setting::Seeds, |text| {
            if text.contains("://") {
                return Err(format!("expected a node name or host:port; a URL belongs in {}", Setting::Tunnels));
            }
            match text.parse::<Seed>().map_err(|error| error.to_string())? {
                Seed::Node(name) if name.port() == 0 => Err(NO_PORT.to_string()),
                Seed::Node(name) if !name.is_dialable() => Err(NOT_DIALABLE.to_owned()),
                Seed::Address(address) if !is_dialable(address) => Err(NOT_DIALABLE.to_owned()),
                _ => Ok(text.to_owned()),
            }
        })
    }

    /// Returns the DNS names, as `Dns::new` takes them.
    pub fn dns_names(&self) -> Result<Vec<String>, SettingsError> {
        self.list(Setting::Dns, |text| crate::api::discovery::Dns::new(text).map(|_| text.to_owned()))
    }

    /// Returns the address to bind. Without a port, it has that of the name.
    pub fn bind(&self, name: &NodeName) -> Result<Option<SocketAddr>, SettingsError> {
        self.parse(Setting::Bind, |text| address(text, name.port()))
    }

    /// Returns the further addresses at which peers dial the node.
    pub fn advertised(&self, name: &NodeName) -> Result<Vec<SocketAddr>, SettingsError> {
        self.list(Setting::Advertise, |text| {
            let address = address(text, name.port())?;
            if is_dialable(address) { Ok(address) } else { Err(NOT_DIALABLE) }
        })
    }

    /// Returns the roles of the node.
    pub fn roles(&self) -> Result<Roles, SettingsError> {
        let words = ["member", "client", "outbound-only", "tool"];
        let given = self.list(Setting::Role, |text| {
            let word = words.into_iter().find(|word| text.eq_ignore_ascii_case(word));
            word.ok_or("expected `member`, `client`, `outbound-only` or `tool`")
        })?;
        let has = |word| given.contains(&word);
        if has("member") && (has("client") || has("tool")) {
            return Err(self.invalid(Setting::Role, "a `member` cannot also be a `client` or a `tool`"));
        }
        Ok(Roles { is_client: has("client"), is_outbound_only: has("outbound-only"), is_tool: has("tool") })
    }

    /// Returns the configuration of the preset.
    pub fn preset(&self) -> Result<Option<Config>, SettingsError> {
        self.parse(Setting::Preset, |text| match &*text.to_ascii_lowercase() {
            "lan" => Ok(Config::lan()),
            "wan" => Ok(Config::wan()),
            "local" => Ok(Config::local()),
            _ => Err("expected `lan`, `wan` or `local`"),
        })
    }

    /// Returns the URLs of the tunnels. They may contain passwords.
    #[cfg(feature = "tunnel")]
    pub fn tunnels(&self) -> Result<Vec<String>, SettingsError> {
        self.list(Setting::Tunnels, |url| crate::transport::tunnel::url::TunnelUrl::parse(url).map(|_| url.to_owned()))
    }
}

/// Parses an IP address with an optional port.
fn address(text: &str, default_port: u16) -> Result<SocketAddr, &'static str> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let without_port = || bare.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, default_port));
    text.parse().or_else(|_| without_port()).map_err(|_| "expected an IP address and a port, such as `0.0.0.0:4370`")
}
