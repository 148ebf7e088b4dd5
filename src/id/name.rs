//! Parsing and comparison of the names of nodes and clusters.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::source::is_dialable;
use super::{DEFAULT_PORT, IntoNodeName, MAX_CLUSTER_NAME_LEN, MAX_NODE_NAME_LEN, NodeName};
use crate::error::ParseError;

pub(super) const NODE_NAME: ParseError = ParseError::expected("`name@host` or `name@host:port`");
pub(super) const HOST: ParseError = ParseError::expected("an IP address or a DNS name after the `@`");
pub(super) const BRACKETS: ParseError =
    ParseError::expected("an IPv6 address in brackets, as in `name@[fd00::1]:4370`");
pub(super) const PORT: ParseError = ParseError::expected("a port from 0 to 65535 after the `:`");
/// Only a node that is not bound yet may have port 0 in its name.
pub(crate) const NO_PORT: ParseError = ParseError::expected("a port other than 0");

/// Host of a node: an IP address, or a DNS name that is resolved at each dial.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub(crate) enum HostName {
    /// An IPv4 or IPv6 address.
    Ip(IpAddr),
    /// A DNS name.
    Dns(String),
}

impl NodeName {
    /// Parses `local@host` or `local@host:port`.
    ///
    /// # Errors
    /// Returns a [`ParseError`] if the text is invalid.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        if text.is_empty() {
            return Err(ParseError::Empty);
        }
        // Check the length first, because a peer may send 64 KiB of text.
        if text.len() > MAX_NODE_NAME_LEN {
            return Err(ParseError::TooLong { len: text.len(), max: MAX_NODE_NAME_LEN });
        }
        let (local, place) = text.split_once('@').ok_or(NODE_NAME)?;
        if place.contains('@') {
            return Err(NODE_NAME);
        }
        if local.is_empty() {
            return Err(NODE_NAME);
        }
        if let Some(at) = local.find(|c: char| c.is_control() || c.is_whitespace() || matches!(c, '/' | ':')) {
            return Err(ParseError::InvalidCharacter { at });
        }
        if !place.starts_with('[') && place.matches(':').count() > 1 {
            return Err(BRACKETS);
        }
        let (written, port) = split_port(place)?;
        let host = parse_host(written.strip_suffix('.').unwrap_or(written))?;
        let is_absolute = written.ends_with('.');
        // Each `ReplyTo` and `Address` in a message has a name, which is in its normal form already.
        let has_normal_port = matches!(place.as_bytes().get(written.len()..), Some([b':', b'1'..=b'9', ..]));
        let name = match host {
            HostName::Ip(_) if is_absolute => return Err(HOST),
            HostName::Ip(IpAddr::V4(_)) if has_normal_port => return Ok(Self(text.into())),
            HostName::Dns(dns) if has_normal_port && dns == written => return Ok(Self(text.into())),
            HostName::Ip(IpAddr::V6(ip)) => format!("{local}@[{ip}]:{port}"),
            HostName::Ip(ip) => format!("{local}@{ip}:{port}"),
            HostName::Dns(dns) => format!("{local}@{dns}:{port}"),
        };
        Self::from_full(name, is_absolute)
    }

    fn from_full(mut name: String, is_absolute: bool) -> Result<Self, ParseError> {
        // The limit applies to the full name, including a default port, because the full name is sent to peers.
        if name.len() > MAX_NODE_NAME_LEN {
            return Err(ParseError::TooLong { len: name.len(), max: MAX_NODE_NAME_LEN });
        }
        name.extend(is_absolute.then_some('.'));
        Ok(Self(name.into()))
    }

    /// Returns the full name.
    pub fn as_str(&self) -> &str {
        // Each comparison of names calls this, and `strip_suffix` is slow in debug builds.
        let text = &*self.0;
        if let [name @ .., b'.'] = text.as_bytes() { &text[..name.len()] } else { text }
    }

    /// Returns the part before `@`.
    pub fn local(&self) -> &str {
        self.0.split_once('@').map_or("", |(local, _)| local)
    }

    /// Returns the host: an IP address or a DNS name. An IPv6 address has no brackets here.
    pub fn host(&self) -> &str {
        let place = self.as_str().split_once('@').map_or("", |(_, place)| place);
        split_port(place).map_or("", |(host, _)| host.trim_matches(['[', ']']))
    }

    pub(crate) fn host_name(&self) -> HostName {
        self.place().0
    }

    /// Returns the host as the node `own` passes it to the resolver: with a dot at the end if it is absolute.
    pub(crate) fn host_to_look_up(&self, own: &Self) -> HostName {
        let [domain, own_domain] = [self, own].map(|name| name.host().split_once('.').map(|(_, domain)| domain));
        let is_absolute = self.is_absolute() || own.is_absolute() && domain.is_some() && domain == own_domain;
        match self.host_name() {
            // The hosts file has this name without a dot.
            HostName::Dns(host) if is_absolute && host != "localhost" => HostName::Dns(host + "."),
            host => host,
        }
    }

    fn is_absolute(&self) -> bool {
        self.0.ends_with('.')
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.place().1
    }

    /// Returns whether other hosts can dial this name, judged by its text.
    pub(crate) fn is_dialable(&self) -> bool {
        match self.place() {
            (HostName::Ip(ip), port) => is_dialable((ip, port).into()),
            (HostName::Dns(_), port) => port != 0,
        }
    }

    fn place(&self) -> (HostName, u16) {
        let place = self.as_str().split_once('@').map_or("", |(_, place)| place);
        let (host, port) = split_port(place).expect("checked when the name was made");
        (parse_host(host).expect("checked when the name was made"), port)
    }

    /// Returns the name with another port, for a node that was bound to port 0. Fails if it becomes too long.
    pub(crate) fn with_port(&self, port: u16) -> Result<Self, ParseError> {
        let stem = self.0.rsplit_once(':').map_or("", |(stem, _)| stem);
        Self::from_full(format!("{stem}:{port}"), self.is_absolute())
    }
}

impl PartialEq for NodeName {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.as_str() == other.as_str()
    }
}

impl Eq for NodeName {}

impl Hash for NodeName {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_str().hash(state);
    }
}

impl PartialOrd for NodeName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for NodeName {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_str().cmp(other.as_str())
    }
}

fn split_port(place: &str) -> Result<(&str, u16), ParseError> {
    let (host, port) = match place.rsplit_once(':') {
        // `[::1]` ends with the bracket; `[::1]:4370` does not.
        Some((host, port)) if !place.ends_with(']') => (host, Some(port)),
        _ => (place, None),
    };
    match port {
        None => Ok((host, DEFAULT_PORT)),
        Some(port) if !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit()) => {
            port.parse().map(|port| (host, port)).map_err(|_| PORT)
        }
        Some(_) => Err(PORT),
    }
}

fn parse_host(host: &str) -> Result<HostName, ParseError> {
    if let Some(inner) = host.strip_prefix('[') {
        let inner = inner.strip_suffix(']').ok_or(HOST)?;
        return inner.parse().map(|ip| HostName::Ip(IpAddr::V6(ip))).map_err(|_| HOST);
    }
    if let Ok(ip) = host.parse::<std::net::Ipv4Addr>() {
        return Ok(HostName::Ip(ip.into()));
    }
    let label_is_good = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    // A last label of digits only would be a mistyped IPv4 address (RFC 3696, section 2).
    let last_is_number = host.rsplit('.').next().is_some_and(|last| last.bytes().all(|b| b.is_ascii_digit()));
    if host.is_empty() || last_is_number || !host.split('.').all(label_is_good) {
        return Err(HOST);
    }
    Ok(HostName::Dns(host.to_ascii_lowercase()))
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for NodeName {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        Self::parse(text)
    }
}

impl TryFrom<&str> for NodeName {
    type Error = ParseError;

    fn try_from(text: &str) -> Result<Self, ParseError> {
        Self::parse(text)
    }
}

impl TryFrom<String> for NodeName {
    type Error = ParseError;

    fn try_from(text: String) -> Result<Self, ParseError> {
        Self::parse(&text)
    }
}

impl TryFrom<&String> for NodeName {
    type Error = ParseError;

    fn try_from(text: &String) -> Result<Self, ParseError> {
        Self::parse(text)
    }
}

impl TryFrom<&Self> for NodeName {
    type Error = ParseError;

    fn try_from(name: &Self) -> Result<Self, ParseError> {
        Ok(name.clone())
    }
}

impl<N> IntoNodeName for N
where
    N: TryInto<NodeName, Error: Into<ParseError>> + ToString,
{
    fn into_node_name(self) -> Result<NodeName, (String, ParseError)> {
        let text = self.to_string();
        self.try_into().map_err(|error| (text, error.into()))
    }
}

impl Serialize for NodeName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for NodeName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Cow::<'de, str>::deserialize(deserializer)?;
        Self::parse(&text).map_err(D::Error::custom)
    }
}

/// Name of a cluster: 1 to 64 bytes of `a` to `z`, `0` to `9`, `.`, `_` and `-`.
///
/// Nodes with the same cookie but different cluster names belong to different clusters. The default name is `default`.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ClusterName(Arc<str>);

impl ClusterName {
    /// Parses a cluster name.
    ///
    /// # Errors
    /// Returns a [`ParseError`] if the text is invalid.
    pub(crate) fn parse(text: &str) -> Result<Self, ParseError> {
        if text.is_empty() {
            return Err(ParseError::Empty);
        }
        if text.len() > MAX_CLUSTER_NAME_LEN {
            return Err(ParseError::TooLong { len: text.len(), max: MAX_CLUSTER_NAME_LEN });
        }
        match text.find(|c| !matches!(c, 'a'..='z' | '0'..='9' | '.' | '_' | '-')) {
            Some(at) => Err(ParseError::InvalidCharacter { at }),
            None => Ok(Self(text.into())),
        }
    }

    /// Returns the name.
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for ClusterName {
    fn default() -> Self {
        Self("default".into())
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
