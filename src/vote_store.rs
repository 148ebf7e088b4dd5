//! Votes of one node on disk: a directory with one file for each election.
//!
//! A file is replaced atomically: the new one is written beside it, flushed and renamed, and the directory is flushed.
//! After a crash, the file therefore holds the previous vote or the new one. An unreadable file is a permanent error,
//! because a voter that started without it might vote twice in a term. A directory that was restored from a backup has
//! the same risk, and cannot be detected.
//!
//! The file `lock` is never removed, so it also shows that a node has used the directory.
//!
//! ```text
//! "distvote"  format: u16  cluster  node  election  set  term: u64  choice  led: 0 | 1 set  seen: u64
//!         SHA-256 of all preceding bytes
//! text:   length: u16, bytes
//! set:    version: u64, count: u8, names
//! choice: 0 | 1 name | 2, for no vote, a vote for that voter, unknown
//! ```

use std::fmt::Display;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::str;
use std::sync::Arc;

use data_encoding::BASE32_NOPAD;
use sha2::{Digest as _, Sha256};

use crate::error::ElectionError;
use crate::id::{ClusterName, NodeName};
use crate::identity::atomic::replace_durably;
use crate::proto::election::{Vote, VotedFor, VoterSet};

const MAGIC: &[u8; 8] = b"distvote";

/// The only format that is written and read.
const FORMAT: u16 = 1;

const DIGEST_SIZE: usize = 32;

/// Maximum size of a file, more than twice that of the largest vote.
const MAX_FILE_SIZE: u64 = 64 * 1024;

/// Directory with the votes of one node, locked while this value exists.
#[derive(Debug)]
pub(crate) struct VoteDir {
    path: PathBuf,
    cluster: ClusterName,
    node: NodeName,
    _lock: Lock,
}

/// Locked file that is unlocked on drop. Closing it is not enough: Windows may release the lock later, and on Unix a
/// child process shares the lock until it calls `exec`.
#[derive(Debug)]
struct Lock(File);

impl Drop for Lock {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

fn invalid(path: &Path, reason: impl Display) -> ElectionError {
    ElectionError::VoteFile { path: path.to_owned(), reason: reason.to_string() }
}

const DAMAGED: &str = "the vote is damaged";
const NOT_A_VOTE: &str = "this is not a vote file";

const LOCK: &str = "lock";

/// Returns whether a node has used the directory. Other entries, such as `lost+found`, do not count.
fn is_used(path: &Path) -> Result<bool, ElectionError> {
    for entry in fs::read_dir(path).map_err(|error| invalid(path, error))? {
        let name = entry.map_err(|error| invalid(path, error))?.file_name();
        if name == LOCK || Path::new(&name).extension().is_some_and(|extension| extension == "vote") {
            return Ok(true);
        }
    }
    Ok(false)
}

impl VoteDir {
    /// Fails if the volume was unmounted or emptied after the start. It might return with outdated votes.
    fn check_mounted(&self) -> Result<(), ElectionError> {
        if is_used(&self.path)? { Ok(()) } else { Err(ElectionError::VoteDirEmpty(self.path.clone())) }
    }

    /// Opens the directory, which must exist: a missing one may be a volume that is not mounted.
    pub(crate) fn open(path: &Path, cluster: ClusterName, node: NodeName) -> Result<Self, ElectionError> {
        if is_used(path) == Ok(false) {
            let path = path.display();
            tracing::warn!(target: "distribute::election", %path, "vote directory is empty; node recovers its votes from the other voters");
        }
        let lock = path.join(LOCK);
        let opened = OpenOptions::new().create(true).truncate(false).write(true).open(&lock);
        let file = opened.map_err(|error| invalid(&lock, error))?;
        match file.try_lock() {
            Ok(()) => Ok(Self { path: path.to_owned(), cluster, node, _lock: Lock(file) }),
            Err(TryLockError::WouldBlock) => Err(ElectionError::VoteDirInUse(path.to_owned())),
            Err(TryLockError::Error(error)) => Err(invalid(&lock, error)),
        }
    }

    /// Returns the path of an election's vote. The name is hashed, because it may contain characters that are not
    /// allowed in file names.
    fn file(&self, election: &str) -> PathBuf {
        let digest = Sha256::digest(election);
        self.path.join(format!("{}.vote", BASE32_NOPAD.encode(&digest[..20]).to_ascii_lowercase()))
    }

    /// Returns the latest vote, or `None` if there is none.
    pub(crate) fn load(&self, election: &str) -> Result<Option<Vote>, ElectionError> {
        let path = self.file(election);
        let size = match fs::metadata(&path) {
            Ok(metadata) => metadata.len(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(invalid(&path, error)),
        };
        if size > MAX_FILE_SIZE {
            return Err(invalid(&path, NOT_A_VOTE));
        }
        let bytes = fs::read(&path).map_err(|error| invalid(&path, error))?;
        self.decode(&path, election, &bytes).map(Some)
    }

    /// Replaces the vote. Once this returns, the vote survives a crash of the machine. Blocks.
    pub(crate) fn store(&self, election: &str, vote: &Vote) -> Result<(), ElectionError> {
        self.check_mounted()?;
        let path = self.file(election);
        replace_durably(&path, &self.encode(election, vote)).map_err(|error| invalid(&path, error))
    }

    pub(crate) fn encode(&self, election: &str, vote: &Vote) -> Vec<u8> {
        let Vote { set, term, choice, led, seen } = vote;
        let mut out = MAGIC.to_vec();
        out.extend(FORMAT.to_be_bytes());
        for text in [self.cluster.as_str(), self.node.as_str(), election] {
            put_text(&mut out, text);
        }
        put_set(&mut out, set);
        out.extend(term.to_be_bytes());
        match choice {
            VotedFor::Nobody => out.push(0),
            VotedFor::For(voter) => {
                out.push(1);
                put_text(&mut out, voter.as_str());
            }
            VotedFor::Unknown => out.push(2),
        }
        out.push(u8::from(led.is_some()));
        if let Some(led) = led {
            put_set(&mut out, led);
        }
        out.extend(seen.to_be_bytes());
        let digest = Sha256::digest(&out);
        out.extend(digest);
        out
    }

    pub(crate) fn decode(&self, path: &Path, election: &str, bytes: &[u8]) -> Result<Vote, ElectionError> {
        let damaged = || invalid(path, DAMAGED);
        let Some(rest) = bytes.strip_prefix(MAGIC) else {
            // An incomplete file: empty, or only the beginning of a vote.
            let is_truncated = MAGIC.starts_with(bytes);
            return Err(invalid(path, if is_truncated { DAMAGED } else { NOT_A_VOTE }));
        };
        let (format, _) = rest.split_first_chunk().ok_or_else(damaged)?;
        let found = u16::from_be_bytes(*format);
        if found != FORMAT {
            return Err(invalid(path, format_args!("the vote has format {found}, expected {FORMAT}")));
        }
        let (content, digest) = bytes.split_last_chunk::<DIGEST_SIZE>().ok_or_else(damaged)?;
        if Sha256::digest(content).as_slice() != digest {
            return Err(damaged());
        }
        let mut content = VoteFileReader(content.get(MAGIC.len() + size_of::<u16>()..).unwrap_or_default());
        for expected in [self.cluster.as_str(), self.node.as_str(), election] {
            let found = content.text().ok_or_else(damaged)?;
            if found != expected {
                return Err(invalid(path, format_args!("the vote belongs to {found:?}, not to {expected:?}")));
            }
        }
        content.vote().filter(|_| content.0.is_empty()).ok_or_else(damaged)
    }
}

/// Appends a length and a text. Names are shorter than 2^16 bytes, so the length fits.
fn put_text(out: &mut Vec<u8>, text: &str) {
    out.extend((text.len() as u16).to_be_bytes());
    out.extend(text.as_bytes());
}

fn put_set(out: &mut Vec<u8>, VoterSet { version, names }: &VoterSet) {
    out.extend(version.to_be_bytes());
    out.push(names.len() as u8);
    for name in names {
        put_text(out, name.as_str());
    }
}

/// The bytes that are not decoded yet.
struct VoteFileReader<'a>(&'a [u8]);

impl<'a> VoteFileReader<'a> {
    fn chunk<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (chunk, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*chunk)
    }

    fn number(&mut self) -> Option<u64> {
        self.chunk().map(u64::from_be_bytes)
    }

    fn text(&mut self) -> Option<&'a str> {
        let len = u16::from_be_bytes(self.chunk()?);
        let (text, rest) = self.0.split_at_checked(len.into())?;
        self.0 = rest;
        str::from_utf8(text).ok()
    }

    fn name(&mut self) -> Option<NodeName> {
        NodeName::parse(self.text()?).ok()
    }

    fn set(&mut self) -> Option<Arc<VoterSet>> {
        let version = self.number()?;
        let [count] = self.chunk()?;
        let names = (0..count).map(|_| self.name()).collect::<Option<_>>()?;
        Some(Arc::new(VoterSet { version, names }))
    }

    fn vote(&mut self) -> Option<Vote> {
        let set = self.set()?;
        let term = self.number()?;
        let choice = match self.chunk()? {
            [0] => VotedFor::Nobody,
            [1] => VotedFor::For(self.name()?),
            [2] => VotedFor::Unknown,
            _ => return None,
        };
        let led = match self.chunk()? {
            [0] => None,
            [1] => Some(self.set()?),
            _ => return None,
        };
        Some(Vote { set, term, choice, led, seen: self.number()? })
    }
}

#[cfg(test)]
mod tests;
