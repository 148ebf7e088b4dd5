//! The list of revoked guests.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::SystemTime;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::files::{self, Readers};
use super::grant::Grant;
use super::time::Timestamp;
use crate::error::IdentityError;
use crate::id::{DEFAULT_PORT, NodeName};
use crate::identity::cookie::decode_text;
use crate::identity::pem::{MAX_REVOCATIONS, PemText};

const HEADER: &str = "distribute revocations 1";

/// The guests that gates refuse. The default is an empty list.
///
/// An entry is a name and a time. It covers all credentials of that name that were issued until then, and their renewals.
/// To admit the guest again, issue a new credential.
///
/// The list can be a file, a message, or a part of the state of an entity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, distribute_macros::Message)]
#[message(crate = crate, tag = "distribute.guests.revocations")]
pub struct Revocations {
    revoked: BTreeMap<NodeName, Timestamp>,
}

impl Revocations {
    /// Revokes the credentials of a guest that were issued until a time, usually `SystemTime::now()`. A later entry stays.
    ///
    /// The part before the `@` must have the same bytes as in the credential; there are no wildcards. The port is ignored. To
    /// spare the successor of a credential, pass its [time of issue](crate::guest::GuestCredential::issued).
    pub fn revoke(&mut self, guest: &NodeName, issued_until: SystemTime) {
        let until = Timestamp::from(issued_until);
        let entry = self.revoked.entry(without_port(guest)).or_insert(until);
        *entry = until.max(*entry);
    }

    /// Removes the entry of a guest, which makes its revoked credentials valid again. Returns whether there was one. The port of
    /// the name is ignored.
    #[inline]
    pub fn remove(&mut self, guest: &NodeName) -> bool {
        self.revoked.remove(&without_port(guest)).is_some()
    }

    /// Returns the entries, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = (&NodeName, SystemTime)> {
        self.revoked.iter().map(|(name, until)| (name, (*until).into()))
    }

    /// Reads a file of up to 16 MiB that [`save`](Self::save) or `distribute guest revoke` has written. Blocks the thread.
    ///
    /// # Errors
    /// [`IdentityError::InvalidRevocations`] if entries were changed, added or lost, which a digest shows. Other variants if
    /// the file cannot be read.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, IdentityError> {
        Self::read(&PemText::read_revocations(path.as_ref())?)
    }

    /// Creates or replaces a file atomically. Blocks the thread.
    ///
    /// # Errors
    /// [`IdentityError::Create`] or [`IdentityError::FileTooLarge`]. An existing file is then unchanged.
    pub fn save(&self, path: impl AsRef<Path>) -> Result<(), IdentityError> {
        let text = self.to_text();
        if text.len() as u64 > MAX_REVOCATIONS {
            return Err(IdentityError::FileTooLarge { path: path.as_ref().into(), max: MAX_REVOCATIONS });
        }
        files::replace(path.as_ref(), &text, Readers::Unchanged)
    }

    pub(crate) fn covers(&self, grant: &Grant) -> bool {
        self.revoked.get(&grant.name).is_some_and(|until| grant.issued <= *until)
    }

    /// Returns the names whose entries are missing in another list, or have an earlier time there.
    pub(crate) fn lost_in(&self, next: &Self) -> impl Iterator<Item = &NodeName> {
        self.revoked.iter().filter(|(name, until)| next.revoked.get(*name) < Some(*until)).map(|(name, _)| name)
    }

    pub(crate) fn digest(&self) -> String {
        HEXLOWER.encode(&Sha256::digest(self.entries())[..8])
    }

    fn entries(&self) -> String {
        self.revoked.iter().map(|(name, until)| format!("{name} {until}\n")).collect()
    }

    pub(crate) fn to_text(&self) -> String {
        format!("{HEADER}\n{}end {}\n", self.entries(), self.digest())
    }

    pub(crate) fn read(file: &PemText) -> Result<Self, IdentityError> {
        Self::parse(file.bytes()).map_err(|reason| IdentityError::InvalidRevocations { place: file.place(), reason })
    }

    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let text = decode_text(bytes).ok_or("it is not UTF-8")?;
        let lines = text.trim_start_matches('\u{feff}').lines().flat_map(|line| line.split('\r'));
        let mut lines = (1..).zip(lines.map(str::trim)).filter(|(_, line)| !line.is_empty());
        match lines.next() {
            Some((_, HEADER)) => {}
            Some((number, _)) => return Err(format!("line {number}: expected {HEADER:?}")),
            None => {
                return Err(
                    "it is empty; restore it, or delete it and run `distribute guest revoke --create`".to_owned()
                );
            }
        }
        let mut list = Self::default();
        let digest = loop {
            let (number, line) = lines.next().ok_or("its last line is missing; the file may be truncated")?;
            if let Some(digest) = line.strip_prefix("end ") {
                break digest;
            }
            let (name, until) = parse_entry(line)
                .ok_or_else(|| format!("line {number}: expected a name and a time from `distribute guest revoke`"))?;
            list.revoke(&name, until.into());
        };
        if let Some((number, _)) = lines.next() {
            return Err(format!(
                "line {number} follows the end of the list; add entries with `distribute guest revoke`"
            ));
        }
        if digest != list.digest() {
            return Err(
                "its digest does not match its entries; change it only with `distribute guest revoke`".to_owned()
            );
        }
        Ok(list)
    }
}

fn without_port(guest: &NodeName) -> NodeName {
    guest.with_port(DEFAULT_PORT).unwrap_or_else(|_| guest.clone())
}

fn parse_entry(line: &str) -> Option<(NodeName, Timestamp)> {
    let (name, until) = line.split_once(char::is_whitespace)?;
    Some((NodeName::parse(name).ok()?, Timestamp::parse(until.trim())?))
}
