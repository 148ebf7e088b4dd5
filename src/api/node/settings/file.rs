//! The lines of a node file.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use super::names::{PREFIX, Setting, TOOL_VARIABLES, is_printable};
use super::values::{Origin, Value};
use crate::error::SettingsError;
use crate::event_log::target;
use crate::identity::{contains_generated, files};
use crate::util::text::{decode_text, shell_word, trim};

/// Maximum size of a node file, in bytes.
pub const MAX_NODE_FILE: u64 = 1 << 20;

pub(super) struct NodeFile {
    pub(super) path: Arc<Path>,
    pub(super) values: BTreeMap<Setting, Value>,
    /// The mode of the file, if other users can access it.
    exposed_mode: Option<u32>,
}

impl NodeFile {
    pub(super) fn read(path: &Path) -> Result<Self, SettingsError> {
        let failed = |reason: String| SettingsError::new(format!("node file {}", path.display()), None, reason);
        let unreadable = |error| failed(format!("cannot read it: {error}"));
        let absolute: Arc<Path> = std::path::absolute(path).map_err(unreadable)?.into();
        let files::Content { bytes, exposed_mode } =
            files::read(path, MAX_NODE_FILE).map_err(|error| match error.kind() {
                ErrorKind::FileTooLarge => failed(error.to_string()),
                _ => unreadable(error),
            })?;
        let text = decode_text(&bytes).map_err(|line| failed(format!("it is not UTF-8 in line {line}")))?;
        let values = parse(&absolute, &text)?;
        Ok(Self { path: absolute, values, exposed_mode })
    }

    /// Applies the rule of cookie files to a file with a secret.
    pub(super) fn check_access(&self, is_shared: bool) -> Result<(), SettingsError> {
        let Some(mode) = self.exposed_mode else { return Ok(()) };
        let Some(secret) = self.values.values().find(|value| is_secret(value)) else { return Ok(()) };
        if !is_shared {
            return Err(secret.invalid(exposure(&self.path, mode)));
        }
        let mode = format_args!("{mode:o}");
        tracing::warn!(target: target::TRUST, path = %self.path.display(), %mode, "node file is accessible to other users");
        Ok(())
    }
}

pub(super) fn exposure(path: &Path, mode: u32) -> String {
    format!(
        "other users can access this secret (mode {mode:o}); run `chmod 600 {}`, or for a secret with a fixed mode set \
         {}=true, or the tool's --shared-secrets",
        shell_word(path),
        Setting::SharedSecrets
    )
}

fn is_secret(value: &Value) -> bool {
    match value.setting {
        Setting::Cookie | Setting::NodeKeyBase64 => true,
        // A password, or a token in the query.
        Setting::Tunnels => value.text().is_ok_and(|urls| urls.contains(['@', '?'])),
        _ => false,
    }
}

fn parse(path: &Arc<Path>, text: &str) -> Result<BTreeMap<Setting, Value>, SettingsError> {
    let mut first_lines = HashMap::new();
    let mut values = BTreeMap::new();
    for (line, number) in text.lines().flat_map(|line| line.split('\r')).map(trim).zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let place = format!("{}, line {number}", path.display());
        let (setting, rest) = split(line).map_err(|reason| SettingsError::new(place.clone(), None, reason))?;
        let invalid = |reason: String| SettingsError::new(format!("{place}: {setting}"), Some(setting.name()), reason);
        if let Some(first) = first_lines.insert(setting.name(), number) {
            return Err(invalid(format!("line {first} has this name too")));
        }
        let text = value_in(setting, rest).map_err(|reason| invalid(reason.to_owned()))?;
        if let Some(value) = Value::new(setting, Origin::Line(path.clone(), number), text) {
            values.insert(setting, value);
        }
    }
    Ok(values)
}

/// Returns the setting of a line, and the text after its `=`.
fn split(line: &str) -> Result<(Setting, &str), String> {
    let after_export = line.strip_prefix("export").filter(|rest| rest.starts_with(char::is_whitespace));
    let Some((name, rest)) = after_export.unwrap_or(line).split_once('=') else {
        return Err("expected NAME=value on one line".to_owned());
    };
    let name = trim(name);
    match Setting::of_name(name) {
        Some(Setting::NodeFile) => Err(format!("a node file cannot name another one with {name}")),
        Some(setting) => Ok((setting, rest)),
        None if TOOL_VARIABLES.contains(&name) => Err(format!(
            "{name} is a variable of the tool; a node file has {}, {}, {} and {}",
            Setting::NodeName,
            Setting::Seeds,
            Setting::NodeCert,
            Setting::NodeKey
        )),
        None if is_printable(name) => Err(format!("unknown name {name}; `Node::from_env` lists the names")),
        None => Err(format!("unknown name; each one begins with {PREFIX}, and `Node::from_env` lists them")),
    }
}

/// Removes white space, quotes and a comment. There are no escapes, so that a path of Windows stays as it is.
fn value_in(setting: Setting, rest: &str) -> Result<&str, &'static str> {
    let trimmed = trim(rest);
    if let Some(quote) = trimmed.chars().next().filter(|first| matches!(first, '"' | '\'')) {
        let (value, after) = trimmed[1..].split_once(quote).ok_or("the closing quote is missing")?;
        let after = trim(after);
        return if after.is_empty() || after.starts_with('#') {
            Ok(value)
        } else {
            Err("text follows the closing quote")
        };
    }
    let mut comments = rest.match_indices('#').filter(|(at, _)| rest[..*at].ends_with(char::is_whitespace));
    let Some((at, _)) = comments.next() else { return Ok(trimmed) };
    let value = trim(&rest[..at]);
    // Docker and systemd would read another secret from this line.
    if setting == Setting::Cookie && !value.is_empty() && !contains_generated(value) {
        return Err("a `#` follows the passphrase; put the passphrase in quotes, or the comment on a line of its own");
    }
    Ok(value)
}
