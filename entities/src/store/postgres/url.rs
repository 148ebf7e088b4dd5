//! Connection strings. tokio-postgres parses them, after the parameters that it lacks have been taken out.

use std::net::IpAddr;

use distribute::__companion::unquoted;
use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::Host;

use crate::error::explain;

#[derive(Default)]
pub(super) struct Extras {
    pub(super) ssl_mode: Option<String>,
    pub(super) root_file: Option<String>,
    pub(super) certificate_file: Option<String>,
    pub(super) revocation_file: Option<String>,
    pub(super) key_file: Option<String>,
    pub(super) connection_limit: Option<usize>,
    keepalives_count: Option<u32>,
}

/// No error contains the password.
pub(super) fn parse(text: &str) -> Result<(Config, Extras), String> {
    let text = unquoted(text);
    let mut extras = Extras::default();
    let scheme = text.split_once("://").map(|(scheme, _)| scheme).filter(|scheme| !scheme.contains(['=', ' ']));
    let rest = match scheme {
        Some("postgres" | "postgresql") => extras.take_from_url(text)?,
        Some(scheme) => return Err(format!("URL starts with `{scheme}://`, not `postgres://`")),
        None => extras.take_from_pairs(text)?,
    };
    // The parser reads a mistyped URL as a name and a value, and quotes it.
    let mut config: Config = rest.parse().map_err(|error| match explain(&error) {
        reason if reason.contains('@') => "URL does not start with `postgres://`".to_owned(),
        reason => reason,
    })?;
    if let Some(count) = extras.keepalives_count {
        config.keepalives_retries(count);
    }
    if extras.root_file.as_deref() == Some("system") || !is_on_this_machine(&config) {
        extras.ssl_mode.get_or_insert_with(|| "verify-full".to_owned());
    }
    Ok((config, extras))
}

/// Returns whether all servers have a socket or a loopback address.
fn is_on_this_machine(config: &Config) -> bool {
    let is_loopback = |address: &IpAddr| address.to_canonical().is_loopback();
    let is_local = |host: &Host| match host {
        Host::Tcp(name) => name.eq_ignore_ascii_case("localhost") || name.parse().as_ref().is_ok_and(is_loopback),
        #[cfg(unix)]
        Host::Unix(_) => true,
    };
    match config.get_hostaddrs() {
        [] => config.get_hosts().iter().all(is_local),
        addresses => addresses.iter().all(is_loopback),
    }
}

impl Extras {
    /// Returns whether the parameter is one of these.
    fn take(&mut self, name: &str, value: &str) -> Result<bool, String> {
        let file = Some(value.to_owned()).filter(|path| !path.is_empty());
        match (name, value) {
            ("sslmode", _) => self.ssl_mode = Some(value.to_owned()),
            ("ssl", "true") => _ = self.ssl_mode.get_or_insert_with(|| "require".to_owned()),
            ("sslrootcert", _) => self.root_file = file,
            ("sslcert", _) => self.certificate_file = file,
            ("sslcrl", _) => self.revocation_file = file,
            ("sslkey", _) => self.key_file = file,
            ("connection_limit", _) => {
                self.connection_limit = Some(value.parse().map_err(|_| "invalid value for option `connection_limit`")?);
            }
            // These are for other drivers, or ask for the only behaviour of this one.
            ("pgbouncer" | "pool_timeout" | "supa", _) | ("gssencmode", "disable" | "prefer") | ("sslsni", "1") => {}
            ("schema", "public") | ("target_session_attrs", "primary") | ("client_encoding" | "sslcompression", _) => {}
            ("ssl_min_protocol_version", "TLSv1" | "TLSv1.1" | "TLSv1.2") => {}
            ("keepalives_count", _) => {
                self.keepalives_count = Some(value.parse().map_err(|_| "invalid value for option `keepalives_count`")?);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns the URL with its other parameters.
    fn take_from_url(&mut self, url: &str) -> Result<String, String> {
        let (scheme, url) = url.split_once("://").expect("it has a scheme");
        let (credentials, rest) = url.split_at(credentials_len(url));
        let (place, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (mut servers, path) = place.split_at(place.find('/').unwrap_or(place.len()));
        // An error about the host would show a part of the password.
        if servers.contains('@') {
            return Err("write an `@` in the user or the password as `%40`".to_owned());
        }
        let mut others = Vec::new();
        let mut hosts = Vec::new();
        let mut ports = Vec::new();
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            match parameter.split_once('=').ok_or("a parameter of the URL has no `=`")? {
                ("host", list) => hosts.extend(list.split(',').flat_map(|part| part.split("%2C"))),
                ("port", list) => ports.push(list),
                (name, value) if self.take(name, &percent_decode_str(value).decode_utf8_lossy())? => {}
                _ => others.push(parameter.to_owned()),
            }
        }
        // As in libpq, these parameters replace their part of the servers. tokio-postgres would append them.
        if !hosts.is_empty() || !ports.is_empty() {
            let listed = std::mem::take(&mut servers).split_terminator(',').map(host_and_port);
            if hosts.is_empty() {
                hosts.extend(listed.clone().map(|(host, _)| host));
            }
            if ports.is_empty() {
                ports.extend(listed.map(|(_, port)| port));
            }
            others.extend(hosts.iter().map(|host| format!("host={host}")));
            others.extend(ports.iter().map(|port| format!("port={port}")));
        }
        Ok(format!("{scheme}://{credentials}{servers}{path}?{}", others.join("&").replace('@', "%40")))
    }

    /// Returns the other pairs of `name=value name='a value'`.
    fn take_from_pairs(&mut self, mut text: &str) -> Result<String, String> {
        let mut others = String::new();
        while let Some((name, after_name)) = text.split_once('=')
            && let Some((value, rest)) = split_value(after_name.trim_start())
        {
            if !self.take(name.trim(), &value)? {
                others.push_str(&text[..text.len() - rest.len()]);
                others.push(' ');
            }
            text = rest;
        }
        Ok(others + text)
    }
}

/// Returns the length of the user and the password with their `@`. A password may contain `/` and `?`, so the first `@` is
/// data only if valid servers and the name of a parameter precede it.
fn credentials_len(url: &str) -> usize {
    let Some((before, _)) = url.split_once('@') else { return 0 };
    let servers = before.split(['/', '?']).next().unwrap_or_default();
    let has_ports = servers.split(',').all(|server| host_and_port(server).1.bytes().all(|byte| byte.is_ascii_digit()));
    let name = before.split_once('?').and_then(|(_, query)| query.split_once('=')).map_or("", |(name, _)| name);
    let is_name = name.len() >= "ssl".len() && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    if has_ports && is_name { 0 } else { before.len() + 1 }
}

/// The port may be empty.
fn host_and_port(server: &str) -> (&str, &str) {
    match server.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, port)) => (address, port.trim_start_matches(':')),
        None => server.split_once(':').unwrap_or((server, "")),
    }
}

/// Returns the value at the start of a text, and the rest. Returns `None` if a quote is not closed.
fn split_value(text: &str) -> Option<(String, &str)> {
    let is_quoted = text.starts_with('\'');
    let mut letters = text[usize::from(is_quoted)..].chars();
    let mut value = String::new();
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => value.extend(letters.next()),
            '\'' if is_quoted => return Some((value, letters.as_str())),
            _ if letter.is_whitespace() && !is_quoted => break,
            _ => value.push(letter),
        }
    }
    (!is_quoted).then_some((value, letters.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_has_the_meaning_of_its_pairs() {
        for (url, pairs) in [
            ("db/chat?user=app@corp&password=secret", "host=db port=5432 dbname=chat user=app@corp password=secret"),
            ("db:1?password=a@b", "host=db port=1 password=a@b"),
            ("u@localhost:1/chat?host=/socket", "user=u host=/socket port=1 dbname=chat"),
            ("u@db,[::1]:1/chat?port=6432", "user=u host=db,::1 port=6432 dbname=chat"),
            ("/chat?host=a,b&port=1,2", "host=a,b port=1,2 dbname=chat"),
            ("?host=a&host=b", "host=a,b"),
            (
                "u:p/w?user=d@db:1?application_name=a@b",
                "user=u password=p/w?user=d host=db port=1 application_name=a@b",
            ),
            ("u:1?x=y@db:1", "user=u password=1?x=y host=db port=1"),
        ] {
            assert_eq!(parse(&format!("postgres://{url}")).unwrap().0, pairs.parse().unwrap(), "{url}");
        }
    }
}
