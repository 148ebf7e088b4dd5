//! The node to which the tool connects, given by its name or by its address.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use distribute::NodeName;
use distribute::discovery::Seed;
use distribute::error::ParseError;
use distribute::node::DEFAULT_PORT;

/// The name of a node, a host and a port, or the URL of a tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Contact {
    Node(NodeName),
    /// An IP address without brackets, or a DNS name as it was given, and a port.
    Address(String, u16),
    /// The library checks the URL when the node starts.
    Tunnel(String),
}

impl Contact {
    /// Parses `name@host:port`. The name and the port are optional.
    pub(crate) fn parse(text: &str) -> Result<Self, ParseError> {
        if text.is_empty() || text.contains('@') {
            return text.parse().map(Self::Node);
        }
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(SocketAddr::new(ip, DEFAULT_PORT).into());
        }
        let name = NodeName::parse(&format!("any@{text}"))?;
        // With the dot, the resolver does not try its search list.
        let dot = if text.ends_with('.') || text.contains(".:") { "." } else { "" };
        Ok(Self::Address(format!("{}{dot}", name.host()), name.port()))
    }

    pub(crate) fn host_and_port(&self) -> Option<(&str, u16)> {
        match self {
            Self::Node(name) => Some((name.host(), name.port())),
            Self::Address(host, port) => Some((host, *port)),
            Self::Tunnel(_) => None,
        }
    }

    /// Returns whether the name of a node has this host.
    pub(crate) fn is_host_of(&self, name: &NodeName) -> bool {
        self.host_and_port().is_some_and(|(host, _)| host.trim_end_matches('.') == name.host())
    }

    /// Returns whether this is the name of a node, or the host and the port in that name.
    pub(crate) fn denotes(&self, name: &NodeName) -> bool {
        match self {
            Self::Node(own) => own == name,
            Self::Tunnel(_) => false,
            Self::Address(_, port) => self.is_host_of(name) && *port == name.port(),
        }
    }

    pub(crate) fn seed(&self) -> Seed {
        match self {
            Self::Node(name) => Seed::Node(name.clone()),
            Self::Tunnel(_) => Seed::Tunnel,
            Self::Address(host, port) => match host.parse() {
                Ok(ip) => Seed::Address(SocketAddr::new(ip, *port)),
                Err(_) => Seed::Dns { host: host.clone(), port: *port },
            },
        }
    }
}

impl From<&NodeName> for Contact {
    fn from(name: &NodeName) -> Self {
        Self::Node(name.clone())
    }
}

impl From<SocketAddr> for Contact {
    fn from(address: SocketAddr) -> Self {
        Self::Address(address.ip().to_canonical().to_string(), address.port())
    }
}

impl fmt::Display for Contact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(name) => name.fmt(f),
            // Without the credentials, and without the query, which may contain a token.
            Self::Tunnel(url) => {
                let public = url.split('?').next().unwrap_or_default();
                let (scheme, rest) = public.split_once("://").unwrap_or_default();
                write!(f, "{scheme}://{}", rest.rsplit('@').next().unwrap_or_default())
            }
            Self::Address(host, port) if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Address(host, port) => write!(f, "{host}:{port}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_and_port_are_optional() {
        for (text, full) in [
            ("shop@10.0.0.2", "shop@10.0.0.2:4370"),
            ("10.0.0.2", "10.0.0.2:4370"),
            ("10.0.0.2:80", "10.0.0.2:80"),
            ("::1", "[::1]:4370"),
            ("[0::1]", "[::1]:4370"),
            ("[::1]:80", "[::1]:80"),
            ("Shop.internal", "shop.internal:4370"),
            ("shop.internal.:80", "shop.internal.:80"),
        ] {
            assert_eq!(Contact::parse(text).map(|contact| contact.to_string()).as_deref(), Ok(full));
        }
        for text in ["", "@h", "a@", ":80", "h:port", "h:65536", "http://h", "a b", "[::1"] {
            assert!(Contact::parse(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn address_denotes_the_names_with_its_host_and_port() {
        let denotes = |text, name: &str| Contact::parse(text).unwrap().denotes(&name.parse().unwrap());
        assert!(denotes("h.example.", "a@h.example") && denotes("[::1]:1", "a@[::1]:1") && denotes("a@h", "a@h"));
        assert!(!denotes("h:1", "a@h:2") && !denotes("g", "a@h") && !denotes("b@h", "a@h"));
    }
}
