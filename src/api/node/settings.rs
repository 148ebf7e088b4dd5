//! The settings of a node as its operator gives them: variables, and the lines of a node file.
//!
//! Any value may be a secret in the wrong place, so no error repeats one. [`Node::from_env`](crate::Node::from_env) has the rules.

mod credentials;
mod file;
mod names;
pub(crate) mod renewal;
mod values;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use self::file::MAX_NODE_FILE;
use self::file::NodeFile;
pub use self::names::Setting;
use self::names::{PREFIX, TOOL_VARIABLES, is_printable};
pub use self::values::Roles;
use self::values::Value;
use crate::error::SettingsError;
use crate::event_log::target;
use crate::identity::contains_generated;
use crate::util::text::trim;

/// The variables and the file of a node. Each value is checked when it is used.
#[derive(Clone, Default)]
pub struct Settings {
    variables: BTreeMap<Setting, Value>,
    file: Option<Arc<NodeFile>>,
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings").field("file", &self.file_path()).finish_non_exhaustive()
    }
}

impl Settings {
    /// Reads variables, and the node file that `file` or else a variable names. A later variable replaces an earlier one.
    pub fn read(
        file: Option<&Path>,
        variables: &mut dyn Iterator<Item = (OsString, OsString)>,
    ) -> Result<Self, SettingsError> {
        let mut settings = Self::default();
        for (name, value) in variables {
            let Some(setting) = setting_of_variable(&name, &value)? else { continue };
            if let Some(value) = Value::of_variable(setting, value) {
                settings.variables.insert(setting, value);
            }
        }
        let path = match (file, settings.variables.get(&Setting::NodeFile)) {
            (Some(path), _) => path.to_owned(),
            (None, Some(value)) => path_of_node_file(value)?,
            (None, None) => return Ok(settings),
        };
        settings.with_file(&path)
    }

    /// Reads the node file again, and keeps the variables.
    fn read_again(&self) -> Result<Self, SettingsError> {
        match self.file_path() {
            Some(path) => self.clone().with_file(path),
            None => Ok(self.clone()),
        }
    }

    fn with_file(mut self, path: &Path) -> Result<Self, SettingsError> {
        let file = Arc::new(NodeFile::read(path)?);
        self.file = Some(file.clone());
        file.check_access(self.flag(Setting::SharedSecrets)?.unwrap_or(false))?;
        Ok(self)
    }

    /// Returns the absolute path of the node file.
    pub fn file_path(&self) -> Option<&Path> {
        self.file.as_ref().map(|file| &*file.path)
    }

    /// Returns whether a variable or a line gives the setting a value.
    pub fn has(&self, setting: Setting) -> bool {
        self.get(setting).is_some()
    }

    /// Returns the text of a setting, which may be a secret.
    pub fn text(&self, setting: Setting) -> Result<Option<&str>, SettingsError> {
        self.get(setting).map(Value::text).transpose()
    }

    /// Returns the absolute path in a setting.
    pub fn path(&self, setting: Setting) -> Result<Option<PathBuf>, SettingsError> {
        self.get(setting).map(Value::path).transpose()
    }

    fn get(&self, setting: Setting) -> Option<&Value> {
        self.variables.get(&setting).or_else(|| self.file.as_ref()?.values.get(&setting))
    }

    /// Returns an error that names the variable or the line of a setting, or the place where it is missing.
    pub fn invalid(&self, setting: Setting, reason: impl fmt::Display) -> SettingsError {
        let place = match (self.get(setting), self.file_path()) {
            (Some(value), _) => return value.invalid(reason),
            (None, Some(path)) => format!("{}: {setting}", path.display()),
            (None, None) => setting.to_string(),
        };
        SettingsError::new(place, Some(setting.name()), reason.to_string())
    }
}

fn setting_of_variable(name: &OsStr, value: &OsStr) -> Result<Option<Setting>, SettingsError> {
    let name = trim(name.to_str().unwrap_or_default());
    let setting = Setting::of_name(name);
    if setting.is_some() || TOOL_VARIABLES.contains(&name) {
        return Ok(setting);
    }
    if let Some(meant) = Setting::resembling(name).filter(|_| !value.is_empty()) {
        return Err(SettingsError::new(
            name.to_owned(),
            None,
            format!("there is no such setting; rename it to {meant}"),
        ));
    }
    if name.starts_with(PREFIX) {
        tracing::warn!(target: target::NODE, name = is_printable(name).then_some(name), "unknown setting is ignored");
    }
    Ok(None)
}

/// Errors of the file show this path, so it must not be the content of a file.
fn path_of_node_file(value: &Value) -> Result<PathBuf, SettingsError> {
    let path = value.path()?;
    let text = path.to_string_lossy();
    if !path.exists() && (text.contains(['=', '\n']) || contains_generated(&text)) {
        return Err(value.invalid("expected the path of a node file, not its content"));
    }
    Ok(path)
}
