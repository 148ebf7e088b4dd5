//! The signed content of a credential.

use std::fmt;

use super::time::Timestamp;
use crate::id::{ClusterName, DEFAULT_PORT, NodeName};
use crate::names::MAX_NAME_LEN;

const HEADER: &str = "distribute guest 1";

/// Maximum size of the text, in bytes. The certificate must fit into a handshake.
const MAX_SIZE: usize = 4096;

/// Maximum length of a name with its port, in bytes. It becomes a part of the name of a group.
const MAX_GUEST_NAME_LEN: usize = 205;

/// Start of the methods of the library.
const RESERVED: &str = "distribute.";
const INSPECTION: &str = "distribute.inspection.";

/// The name of a method, or `Service.*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Permission(String);

impl Permission {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let literal = text.strip_suffix(".*").unwrap_or(text);
        let has_stray_character = literal.contains(|c: char| c == '*' || c.is_control()) || literal.trim() != literal;
        if literal.is_empty() || has_stray_character || text.len() > MAX_NAME_LEN {
            return Err(format!("{text:?} is no permission; expected the name of a method, or `Service.*`"));
        }
        if text.starts_with(RESERVED) {
            return Err(format!("{text:?} is no permission, because methods of the library cannot be granted"));
        }
        Ok(Self(text.to_owned()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    fn matches(&self, method: &str) -> bool {
        match self.0.strip_suffix('*') {
            Some(service) => method.strip_prefix(service).is_some_and(|rest| !rest.is_empty() && !rest.contains('.')),
            None => method == self.0,
        }
    }
}

/// The name, lifetime and permissions of a guest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    pub(crate) name: NodeName,
    pub(crate) cluster: ClusterName,
    /// Time of the first issue, which renewals keep.
    pub(crate) issued: Timestamp,
    pub(crate) expires: Option<Timestamp>,
    pub(crate) calls: Vec<Permission>,
    pub(crate) serves: Vec<Permission>,
    pub(crate) may_inspect: bool,
}

impl Grant {
    pub(crate) fn may_call(&self, method: &str) -> bool {
        let is_inspection = self.may_inspect && method.starts_with(INSPECTION);
        // Stored credentials name only the first version of this method.
        let first = method.strip_suffix("-2").filter(|it| it.starts_with("feed.") && it.ends_with(".subscribe"));
        let method = first.unwrap_or(method);
        is_inspection || self.calls.iter().any(|permission| permission.matches(method))
    }

    pub(crate) fn may_serve(&self, method: &str) -> bool {
        self.serves.iter().any(|permission| permission.matches(method))
    }

    pub(crate) fn only_inspects(&self) -> bool {
        self.may_inspect && self.calls.is_empty() && self.serves.is_empty()
    }

    /// Returns whether a node may have this name. The port tells the processes of an operator apart.
    pub(crate) fn is_for(&self, node: &NodeName) -> bool {
        if self.only_inspects() {
            return node.port() != DEFAULT_PORT && node.with_port(DEFAULT_PORT).is_ok_and(|name| name == self.name);
        }
        *node == self.name
    }

    /// Reads the text that `Display` writes. An unknown entry may be a restriction, so it is an error.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if text.len() > MAX_SIZE {
            return Err(format!("the permissions take more than {MAX_SIZE} bytes; use `Service.*`"));
        }
        let mut lines = text.lines();
        if lines.next() != Some(HEADER) {
            return Err("the credential has an unknown format; upgrade this program".to_owned());
        }
        let expiry = |text: &str| if text == "never" { Some(None) } else { Timestamp::parse(text).map(Some) };
        let mut grant = Self {
            name: field(lines.next(), "name", |text| NodeName::parse(text).ok())?,
            cluster: field(lines.next(), "cluster", |text| ClusterName::parse(text).ok())?,
            issued: field(lines.next(), "issued", Timestamp::parse)?,
            expires: field(lines.next(), "expires", expiry)?,
            calls: Vec::new(),
            serves: Vec::new(),
            may_inspect: false,
        };
        if grant.name.port() != DEFAULT_PORT || grant.name.as_str().len() > MAX_GUEST_NAME_LEN {
            return Err("the name of a guest has no port, and at most 200 bytes".to_owned());
        }
        for line in lines {
            match line.split_once(' ') {
                Some(("call", method)) => grant.calls.push(Permission::parse(method)?),
                Some(("serve", method)) => grant.serves.push(Permission::parse(method)?),
                None if line == "inspect" => grant.may_inspect = true,
                _ => return Err(format!("the credential has the unknown entry {line:?}; upgrade this program")),
            }
        }
        Ok(grant)
    }
}

fn field<T>(line: Option<&str>, key: &str, parse: impl FnOnce(&str) -> Option<T>) -> Result<T, String> {
    let value = line.and_then(|line| line.strip_prefix(key)?.strip_prefix(' '));
    value.and_then(parse).ok_or_else(|| format!("the entry {key:?} of the credential is missing or invalid"))
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEADER}\nname {}\ncluster {}\nissued {}", self.name, self.cluster, self.issued)?;
        match self.expires {
            Some(time) => writeln!(f, "expires {time}")?,
            None => writeln!(f, "expires never")?,
        }
        for permission in &self.calls {
            writeln!(f, "call {}", permission.0)?;
        }
        for permission in &self.serves {
            writeln!(f, "serve {}", permission.0)?;
        }
        if self.may_inspect {
            writeln!(f, "inspect")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str =
        "distribute guest 1\nname a@b:4370\ncluster c\nissued 2026-01-02T03:04:05.000006Z\nexpires never\n";

    fn grant(entries: &str) -> Result<Grant, String> {
        Grant::parse(&format!("{HEAD}{entries}"))
    }

    #[test]
    fn wildcard_matches_the_methods_of_one_service() {
        let grant = grant("call Meter.*\ncall ping\nserve Pump.stop\n").unwrap();
        assert!(grant.may_call("Meter.report") && grant.may_call("ping") && grant.may_serve("Pump.stop"));
        for method in
            ["Meter", "Meter.", "MeterAdmin.reset", "Meter.admin.reset", "meter.report", "pings", "Pump.stop", ""]
        {
            assert!(!grant.may_call(method), "{method}");
        }
        assert!(!grant.may_serve("Meter.report"));
    }

    #[test]
    fn only_inspection_of_the_library_can_be_granted() {
        for pattern in
            ["*", ".*", "*.*", "dist*", "distribute.*", "distribute.management.drain", "a\ninspect", " a", ""]
        {
            assert!(Permission::parse(pattern).is_err(), "{pattern:?}");
        }
        let operator = grant("inspect\n").unwrap();
        assert!(operator.may_call("distribute.inspection.node"));
        assert!(!operator.may_call("distribute.management.drain"));
        assert!(!grant("").unwrap().may_call("distribute.inspection.node"));
    }

    #[test]
    fn only_operators_choose_their_port() {
        let names = ["a@b", "a@b:7", "x@b:7"].map(|name| NodeName::parse(name).unwrap());
        let accepted = |entries| names.each_ref().map(|name| grant(entries).unwrap().is_for(name));
        assert_eq!(accepted("inspect\n"), [false, true, false]);
        assert_eq!(accepted("call a\ninspect\n"), [true, false, false]);
    }

    #[test]
    fn unknown_version_or_entry_is_an_error() {
        assert_eq!(grant("").unwrap().to_string(), HEAD);
        assert!(grant("deny Meter.reset\n").unwrap_err().contains("unknown entry"));
        assert!(Grant::parse(&HEAD.replace("guest 1", "guest 2")).unwrap_err().contains("unknown format"));
    }
}
