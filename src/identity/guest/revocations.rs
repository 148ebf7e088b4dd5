//! The list of revoked guests.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::SystemTime;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::grant::Grant;
use super::time::Timestamp;
use crate::error::IdentityError;
use crate::id::{DEFAULT_PORT, NodeName};
use crate::identity::atomic::{self, Readers};
use crate::identity::pem::{MAX_REVOCATIONS, PemText};
use crate::util::text::decode_text;

const HEADER: &str = "distribute revocations 1";

/// The guests that gates reject. The default is an empty list.
///
/// Requires the feature `guests`.
///
/// An entry is a name and a time. It covers all credentials of that name that were issued until then, and their
/// renewals. To admit the guest again, issue a new credential.
///
/// The list can be a file, a message, or a part of the state of an entity. Give the same list to all gates, with
/// [`GateBuilder::revocation_file`](crate::guest::GateBuilder::revocation_file) or
/// [`Gate::set_revocations`](crate::guest::Gate::set_revocations). When a gate receives it, the gate ends the
/// connections and calls of the revoked guests at once. Messages that a queue has accepted before are still handled.
///
/// # File format
/// The file is a text of up to 16 MiB. Change it only with [`save`](Self::save) or `distribute guest revoke`, because
/// it ends with a checksum:
///
/// ```text
/// distribute revocations 1
/// pump-17@site-4:4370 2026-01-02T03:04:05.000006Z
/// end 5f5af569d8fcb46f
/// ```
///
/// Each line between the first and the last is one entry. It has the name of a guest with the port 4370, a space, and a
/// time. The time is in UTC, in the format of RFC 3339 with six decimal places.
///
/// The last line has `end` and the first 16 hexadecimal digits of the SHA-256 of the entries. For this digest, the
/// entries are sorted by name, and each ends with a line feed. A gate thus notices a copy that is truncated or damaged.
/// The file itself may have any kind of line breaks, a byte order mark and blank lines.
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
    ///
    /// The time of issue comes from the clock of the issuer. If that clock was ahead by more than the age of the
    /// credential, `SystemTime::now()` is too early to cover it. Pass its time of issue in that case too.
    pub fn revoke(&mut self, guest: &NodeName, issued_until: SystemTime) {
        let until = Timestamp::from(issued_until);
        let entry = self.revoked.entry(without_port(guest)).or_insert(until);
        *entry = until.max(*entry);
    }

    /// Removes the entry of a guest, which makes its revoked credentials valid again. Returns whether there was one. The port of
    /// the name is ignored.
    ///
    /// A gate that receives the shorter list is [`Degraded` for ten minutes](crate::guest::Gate#outdated-lists). The
    /// guest returns with its [next attempt](crate::Node::guest). That takes about a minute, or much
    /// longer if the gates have rejected the guest for more than 20 minutes.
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
        atomic::replace(path.as_ref(), &text, Readers::Unchanged)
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
        let text = decode_text(bytes).map_err(|line| format!("it is not UTF-8 in line {line}"))?;
        let lines = text.lines().flat_map(|line| line.split('\r'));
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
