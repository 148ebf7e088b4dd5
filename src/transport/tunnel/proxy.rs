//! HTTP proxies: their variables, and the method CONNECT (RFC 9110, section 9.3.6).
//!
//! No error contains the value of a variable or a text of the proxy, because both may have the password.

use std::ffi::OsString;
use std::io;

use http::header::{HOST, PROXY_AUTHORIZATION};
use http::{Request, Uri};
use hyper_util::client::proxy::matcher::Matcher;

use super::exchange::switch;
use super::tcp::Stream;
use super::url::{Credentials, Origin};
use crate::util::text::unquoted;

pub(super) struct Proxy {
    pub(super) origin: Origin,
    credentials: Option<Credentials>,
}

impl Proxy {
    /// Returns the proxy for a server. `environment` returns the value of a variable.
    pub(super) fn select(
        server: &Origin,
        environment: impl Fn(&str) -> Option<OsString>,
    ) -> Result<Option<Self>, String> {
        let variable = |name: &str| {
            let values = [environment(name), environment(&name.to_lowercase())].into_iter().flatten();
            values.map(|value| unquoted(&value.to_string_lossy()).to_owned()).find(|value| !value.is_empty())
        };
        let names: &[&str] = match server.has_tls {
            true => &["HTTPS_PROXY", "ALL_PROXY"],
            false => &["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"],
        };
        let Some((name, value)) = names.iter().find_map(|name| Some((name, variable(name)?))) else { return Ok(None) };
        let destination: Uri = format!("http://{server}").parse().map_err(|_| "the host of the tunnel is invalid")?;
        let exceptions = plain_exceptions(&variable("NO_PROXY").unwrap_or_default(), server.port);
        // A matcher ignores an invalid proxy, so the exceptions are checked with a valid one.
        let matcher = Matcher::builder().all("proxy").no(&exceptions).build_lossy();
        let is_exception = matcher.intercept(&destination).is_none();
        if server.is_loopback() || is_exception || exceptions == "*" {
            return Ok(None);
        }
        Self::parse(&value).map(Some).map_err(|reason| format!("{name} is invalid: {reason}"))
    }

    fn parse(value: &str) -> Result<Self, &'static str> {
        if value.contains(char::REPLACEMENT_CHARACTER) {
            return Err("it is not UTF-8");
        }
        let (scheme, rest) = value.split_once("://").unwrap_or(("http", value));
        let has_tls = match &*scheme.to_ascii_lowercase() {
            "http" => false,
            "https" => true,
            _ => return Err("only http:// and https:// are supported, not SOCKS"),
        };
        let malformed = "it must be http://user:password@host:port, with percent-encoded special characters";
        let (credentials, rest) = Credentials::split(rest)?;
        let uri = format!("http://{rest}").parse().map_err(|_| malformed)?;
        Ok(Self { origin: Origin::of(&uri, has_tls)?, credentials })
    }

    /// Asks the proxy at the other end of a stream to connect it to a server. The proxy looks up the host.
    pub(super) async fn connect(&self, stream: Stream, server: &Origin) -> io::Result<Stream> {
        let mut request = Request::connect(server.to_string()).header(HOST, server.to_string());
        if let Some(credentials) = &self.credentials {
            request = request.header(PROXY_AUTHORIZATION, credentials.header());
        }
        let status = match switch(stream, request.body(()).map_err(io::Error::other)?).await? {
            Ok((_, stream)) => return Ok(stream),
            Err(status) => status,
        };
        let hint = match status.as_u16() {
            401 | 407 if self.credentials.is_some() => "; it rejects the password, or needs another method than Basic",
            401 | 407 => "; add `user:password@` to its URL",
            403 => "; it may allow only wss:// on port 443",
            500..600 => "; it probably cannot reach the server",
            _ => "",
        };
        Err(io::Error::other(format!("HTTP status {status}{hint}")))
    }
}

/// Rewrites the entries `*.domain` and `host:port` of `NO_PROXY`, which the matcher lacks.
fn plain_exceptions(list: &str, port: u16) -> String {
    let port = format!(":{port}");
    let entries = list.split([',', ' ']).map(|entry| {
        let host = entry.strip_suffix(&port).unwrap_or(entry);
        host.trim_start_matches("*.").trim_matches(['[', ']'])
    });
    entries.filter(|entry| !entry.is_empty()).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::transport::tunnel::url::TunnelUrl;

    /// `variables` has the form `A=1;B=2`.
    fn select(url: &str, variables: &str) -> Result<Option<Proxy>, String> {
        let environment = |name: &str| {
            let mut pairs = variables.split(';').filter_map(|pair| pair.split_once('='));
            pairs.find(|(key, _)| *key == name).map(|(_, value)| value.into())
        };
        Proxy::select(&TunnelUrl::parse(url).unwrap().origin, environment)
    }

    #[test]
    fn variables_select_the_proxy() {
        for (url, variables, expected) in [
            ("wss://a.example", "HTTP_PROXY=p:1;HTTPS_PROXY=http://q:2/", Some("q:2")),
            ("ws://a.example", "HTTP_PROXY=p:1;HTTPS_PROXY=q:2", Some("p:1")),
            ("ws://a.example", "HTTPS_PROXY=;https_proxy=\"https://q\"\r", Some("q:443")),
            ("wss://a.example", "all_proxy=u:p@[::1]:3", Some("[::1]:3")),
            ("wss://a.example", r"HTTPS_PROXY=http://CORP\ann:p@q:2", Some("q:2")),
            ("wss://a.example", "HTTP_PROXY=p:1", None),
            ("wss://a.example", "ALL_PROXY=socks5://p;no_proxy=b, .example", None),
            ("wss://10.0.0.1", "ALL_PROXY=p;NO_PROXY=10.0.0.0/8", None),
            ("wss://10.0.0.1", "ALL_PROXY=p;NO_PROXY=*", None),
            ("wss://a.example", "ALL_PROXY=p;NO_PROXY=b *.example:443", None),
            ("wss://a.example", "ALL_PROXY=p;NO_PROXY=a.example:80", Some("p:80")),
            ("ws://localhost:1", "ALL_PROXY=p", None),
            ("ws://[::1]:1", "ALL_PROXY=p", None),
        ] {
            let proxy = select(url, variables).unwrap().map(|proxy| proxy.origin.to_string());
            assert_eq!(proxy.as_deref(), expected, "{url} with {variables}");
        }
    }

    #[test]
    fn invalid_variable_is_named_without_its_password() {
        for value in ["socks5://u:77@p", "http://u:77/x@p", "http://u:x@77@p", "u:77#@p", "u:7 77@p", "u:77@p:x"] {
            let error = select("wss://a.example", &format!("HTTPS_PROXY={value}")).err().expect(value);
            assert!(error.starts_with("HTTPS_PROXY is invalid") && !error.contains("77"), "{error}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn variable_in_a_code_page_is_invalid() {
        use std::os::unix::ffi::OsStringExt;
        let environment = |name: &str| (name == "ALL_PROXY").then(|| OsString::from_vec(b"u:\xe9@p".into()));
        let error = Proxy::select(&TunnelUrl::parse("wss://a.example").unwrap().origin, environment).err();
        assert_eq!(error.unwrap(), "ALL_PROXY is invalid: it is not UTF-8");
    }

    #[tokio::test]
    async fn request_has_the_port_and_the_credentials() {
        let server = TunnelUrl::parse("wss://a.example:8443").unwrap().origin;
        let proxy = select("wss://a.example", "HTTPS_PROXY=u:p%40@p").unwrap().unwrap();
        let expected =
            "CONNECT a.example:8443 HTTP/1.1\r\nHost: a.example:8443\r\nProxy-Authorization: Basic dTpwQA==\r\n\r\n";
        for (response, error) in [
            ("HTTP/1.0 200 Connected\n\n", None),
            ("HTTP/1.1 407 dTpwQA==\r\n\r\n", Some("HTTP status 407 Proxy Authentication Required; it rejects")),
            ("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n\r\n", None),
            ("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n", None),
            ("HTTP/1.1 502 Bad Gateway\r\nContent-Length: 9\r\n\r\n", Some("HTTP status 502")),
            ("HTTP/1.1 200 OK\r\nProxy-Agent : x\r\n\r\n", None),
            ("HTTP/1.1 407 No\r\nProxy-Authenticate: Basic\r\n realm=x\r\n\r\n", Some("HTTP status 407")),
            ("HTTP/1.1 204 No Content\r\n\r\n", Some("HTTP status 204")),
            ("SSH-2.0\r\n", Some("the response is not HTTP")),
            ("HTTP/1.1 200", Some("the connection was closed without a response")),
        ] {
            let (near, mut far) = tokio::io::duplex(1024);
            let serve = async move {
                let mut request = vec![0; expected.len()];
                far.read_exact(&mut request).await.unwrap();
                assert_eq!(request, expected.as_bytes());
                far.write_all(response.as_bytes()).await.unwrap();
            };
            let (result, ()) = tokio::join!(proxy.connect(Box::new(near), &server), serve);
            match (result.map(drop), error) {
                (Ok(()), None) => {}
                (Err(error), Some(start)) if error.to_string().starts_with(start) => {}
                (result, _) => panic!("{response}: {result:?}"),
            }
        }
    }
}
