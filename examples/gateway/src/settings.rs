//! Reads environment variables. Each error names its variable.

use std::env::{self, VarError};
use std::error::Error;
use std::ffi::OsString;
use std::iter;
use std::path::PathBuf;
use std::str::FromStr;

use distribute::node::NodeBuilder;
use distribute::{Cookie, Node};

/// Returns whether the environment selects a node.
pub(crate) fn has_node() -> bool {
    is_any_set(&["DISTRIBUTE_NODE_NAME", "DISTRIBUTE_NODE_FILE"])
}

/// Like `Node::from_env`, with defaults for a try on one machine.
pub(crate) fn node(default_cookie: impl FnOnce() -> Result<PathBuf, String>) -> Result<NodeBuilder, String> {
    let mut defaults: Vec<(&str, OsString)> = Vec::new();
    if !has_node() {
        defaults.push(("DISTRIBUTE_NODE_NAME", "shop@127.0.0.1".into()));
    }
    let credentials = [
        "DISTRIBUTE_NODE_FILE",
        "DISTRIBUTE_COOKIE_FILE",
        "DISTRIBUTE_COOKIE",
        "DISTRIBUTE_CA",
        "DISTRIBUTE_CA_BASE64",
    ];
    if !is_any_set(&credentials) {
        let path = default_cookie()?;
        Cookie::load_or_generate(&path).map_err(|error| explain(&error))?;
        defaults.push(("DISTRIBUTE_COOKIE_FILE", path.into()));
    }
    let defaults = defaults.into_iter().map(|(name, value)| (name.into(), value));
    Node::from_settings(defaults.chain(env::vars_os())).map_err(|error| error.to_string())
}

fn is_any_set(names: &[&str]) -> bool {
    names.iter().any(|name| env::var_os(name).is_some())
}

/// Returns the value of a variable, or of the default if it is not set.
pub(crate) fn value<T: FromStr<Err: Error>>(name: &str, default: &str) -> Result<T, String> {
    text(name)?.as_deref().unwrap_or(default).parse().map_err(|error| invalid(name, &error))
}

/// Returns the values of a variable that are separated by commas.
#[allow(dead_code, reason = "the gateway has no such variable")]
pub(crate) fn list<T, E: Error>(name: &str, parse: fn(&str) -> Result<T, E>) -> Result<Vec<T>, String> {
    let text = text(name)?.unwrap_or_default();
    let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
    items.map(|item| parse(item).map_err(|error| invalid(name, &error))).collect()
}

#[allow(dead_code, reason = "the gateway has no such variable")]
pub(crate) fn path(name: &str) -> Result<Option<PathBuf>, String> {
    match text(name) {
        Ok(Some(text)) if text.is_empty() => Err(format!("{name}: the path is empty")),
        Ok(text) => Ok(text.map(PathBuf::from)),
        // A path need not be UTF-8.
        Err(_) => Ok(env::var_os(name).map(PathBuf::from)),
    }
}

/// Removes quotes, white space and a byte order mark, because `docker --env-file` keeps them.
fn text(name: &str) -> Result<Option<String>, String> {
    let text = match env::var(name) {
        Ok(text) => text,
        Err(VarError::NotPresent) => return Ok(None),
        Err(error) => return Err(invalid(name, &error)),
    };
    let text = text.trim_start_matches('\u{feff}').trim();
    let unquoted = ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote));
    Ok(Some(unquoted.unwrap_or(text).to_owned()))
}

pub(crate) fn invalid(name: &str, error: &dyn Error) -> String {
    format!("{name}: {}", explain(error))
}

/// Returns the texts of an error and its causes.
pub(crate) fn explain(error: &dyn Error) -> String {
    let causes = iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
