//! URLs of tunnel servers and proxies.

use std::fmt;
use std::net::IpAddr;

use http::{HeaderValue, Uri};

use crate::util::text::unquoted;

/// Host and port of a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    /// A DNS name, or an IP address without brackets.
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) has_tls: bool,
}

impl Origin {
    /// The URL must have no credentials.
    pub(super) fn of(uri: &Uri, has_tls: bool) -> Result<Self, &'static str> {
        let authority = uri.authority().filter(|authority| !authority.host().is_empty()).ok_or("it has no host")?;
        let port = match authority.port_u16() {
            Some(port @ 1..) => port,
            _ if authority.as_str() != authority.host() => return Err("its port is not between 1 and 65535"),
            _ if has_tls => 443,
            _ => 80,
        };
        Ok(Self { host: authority.host().trim_matches(['[', ']']).to_ascii_lowercase(), port, has_tls })
    }

    pub(super) fn is_loopback(&self) -> bool {
        match self.host.parse::<IpAddr>() {
            Ok(ip) => ip.to_canonical().is_loopback(),
            Err(_) => self.host.trim_end_matches('.').rsplit('.').next() == Some("localhost"),
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port, .. } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// User and password for Basic authentication (RFC 7617). They have no `Debug`, so that they reach no log.
#[derive(Clone)]
pub(super) struct Credentials(Vec<u8>);

impl Credentials {
    /// Splits `user:password@` from the rest of a URL. Both parts may be percent-encoded, and the password may be missing.
    pub(super) fn split(text: &str) -> Result<(Option<Self>, &str), &'static str> {
        let Some((credentials, rest)) = text.rsplit_once('@') else { return Ok((None, text)) };
        // Other programs would take a part of the password for the host.
        if credentials.contains(|it: char| "@/?#".contains(it) || it.is_whitespace()) {
            return Err("special characters of its user and password must be percent-encoded");
        }
        let mut decoded: Vec<u8> = percent_encoding::percent_decode_str(credentials).collect();
        if !credentials.contains(':') {
            decoded.push(b':');
        }
        Ok((Some(Self(decoded)), rest))
    }

    /// Returns the value of an HTTP header.
    pub(super) fn header(&self) -> HeaderValue {
        format!("Basic {}", data_encoding::BASE64.encode(&self.0)).try_into().expect("base64 is ASCII")
    }
}

/// URL of a tunnel server. Its text omits the credentials, and the query, which may contain a token for an ingress.
#[derive(Clone)]
pub(crate) struct TunnelUrl {
    pub(super) uri: Uri,
    pub(super) origin: Origin,
    pub(super) credentials: Option<Credentials>,
}

impl TunnelUrl {
    /// The error does not repeat the text, which may contain a password.
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let (scheme, rest) = unquoted(text).split_once("://").unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        if scheme != "ws" && scheme != "wss" {
            return Err("it must begin with ws:// or wss://");
        }
        let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (credentials, authority) = Credentials::split(authority)?;
        let path = path.strip_prefix('/').unwrap_or(path);
        let uri: Uri = format!("{scheme}://{authority}/{path}").parse().map_err(|_| "it is malformed")?;
        Ok(Self { origin: Origin::of(&uri, scheme == "wss")?, uri, credentials })
    }
}

impl fmt::Display for TunnelUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.origin.has_tls { "wss" } else { "ws" };
        write!(f, "{scheme}://{}{}", self.origin, self.uri.path())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_the_port_and_no_query() {
        for (text, shown) in [
            ("ws://h", "ws://h:80/"),
            ("ws://u:p@h/a@b", "ws://h:80/a@b"),
            ("\u{feff}\"WSS://H/a/b?token=1\"\r\n", "wss://h:443/a/b"),
            ("ws://[::1]:65535?token=1", "ws://[::1]:65535/"),
        ] {
            assert_eq!(TunnelUrl::parse(text).unwrap().to_string(), shown);
        }
    }

    /// The headers are those of curl 7.88.
    #[test]
    fn credentials_are_decoded_like_in_curl() {
        for (text, header) in [(r"CORP\ann:p%40%ff:@h", "Basic Q09SUFxhbm46cED/Og=="), ("token@h", "Basic dG9rZW46")] {
            assert_eq!(Credentials::split(text).unwrap().0.unwrap().header(), header);
        }
    }

    #[test]
    fn invalid_urls_are_rejected() {
        for text in ["", "h:1", "http://h", "ws://", "ws://:1", "ws://h:0", "ws://h:65536", "ws://u:p@q@h", "ws://a b"]
        {
            assert!(TunnelUrl::parse(text).is_err(), "{text}");
        }
    }
}
