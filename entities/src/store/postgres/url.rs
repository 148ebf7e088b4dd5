//! Connection strings. tokio-postgres parses them, after the parameters that it lacks have been taken out.

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;

use crate::error::explain;

#[derive(Default)]
pub(super) struct Extras {
    pub(super) ssl_mode: Option<String>,
    pub(super) root_file: Option<String>,
    pub(super) certificate_file: Option<String>,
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
    Ok((config, extras))
}

fn unquoted(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}').trim();
    let inner = ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote));
    inner.unwrap_or(text).trim()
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
        // The password may contain a question mark.
        let (credentials, rest) = url.split_at(url.find('@').unwrap_or(0));
        let (place, query) = rest.split_once('?').unwrap_or((rest, ""));
        // An error about the host would show a part of the password.
        if place.split('/').next().is_some_and(|hosts| hosts.matches('@').count() > 1) {
            return Err("write an `@` in the user or the password as `%40`".to_owned());
        }
        let mut others = Vec::new();
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').ok_or("a parameter of the URL has no `=`")?;
            if !self.take(name, &percent_decode_str(value).decode_utf8_lossy())? {
                others.push(parameter);
            }
        }
        Ok(format!("{credentials}{place}?{}", others.join("&")))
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
