//! The files for TLS: their defaults, and lists of revoked certificates.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use distribute::__companion::Blocks;
use distribute::__companion::x509::{self, Certificate, ListHeader};
use rustls::pki_types::UnixTime;

use super::url::Extras;
use crate::TARGET;

pub(super) struct Paths {
    pub(super) root: Option<PathBuf>,
    pub(super) revocations: Option<PathBuf>,
    pub(super) certificate: Option<PathBuf>,
    pub(super) key: Option<PathBuf>,
}

impl Paths {
    /// Adds the default files that exist.
    pub(super) fn of(extras: &Extras) -> Self {
        let directory = match cfg!(windows) {
            true => std::env::var_os("APPDATA").map(|data| Path::new(&data).join("postgresql")),
            false => std::env::home_dir().map(|home| home.join(".postgresql")),
        };
        let path = |given: &Option<String>, default| match given {
            Some(path) => Some(path.into()),
            None => Some(directory.as_ref()?.join(default)).filter(|path| path.exists()),
        };
        Self {
            root: path(&extras.root_file, "root.crt"),
            revocations: path(&extras.revocation_file, "root.crl"),
            certificate: path(&extras.certificate_file, "postgresql.crt"),
            key: path(&extras.key_file, "postgresql.key"),
        }
    }
}

pub(super) fn read_blocks(path: &Path) -> Result<Blocks, String> {
    Blocks::load(path).map_err(|error| format!("{}: {error}", path.display()))
}

/// The lists of a file, which is as trusted as that of the roots.
#[derive(Debug, Default)]
pub(super) struct Revocations {
    lists: Vec<List>,
    has_warned: AtomicBool,
}

#[derive(Debug)]
struct List {
    header: ListHeader,
    serials: Vec<Vec<u8>>,
}

impl List {
    fn is_expired(&self, now: UnixTime) -> bool {
        self.header.next_update.is_some_and(|time| time < now)
    }
}

impl Revocations {
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        // webpki rejects version 1, which `openssl ca` writes.
        let parse =
            |der: &Vec<u8>| Some(List { header: ListHeader::parse(der)?, serials: x509::revoked_serials(der)? });
        let lists: Option<Vec<_>> = read_blocks(path)?.revocations.iter().map(parse).collect();
        let lists = lists.filter(|lists| !lists.is_empty());
        let lists = lists.ok_or_else(|| format!("{}: no revocation list in PEM format", path.display()))?;
        Ok(Self { lists, has_warned: AtomicBool::new(false) })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lists.is_empty()
    }

    fn lists_for(&self, certificate: &Certificate) -> impl Iterator<Item = &List> {
        self.lists.iter().filter(|list| list.header.issuer == certificate.issuer)
    }

    pub(super) fn contains(&self, certificate: &Certificate) -> bool {
        self.lists_for(certificate).any(|list| list.serials.contains(&certificate.serial))
    }

    /// Warns once if an issuer in a chain has no current list. libpq rejects such a chain.
    pub(super) fn warn_of_gaps(&self, chain: &[Certificate], now: UnixTime) {
        let uncovered = chain.iter().find(|link| self.lists_for(link).all(|list| list.is_expired(now)));
        if let Some(link) = uncovered
            && !self.is_empty()
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            let issuer = x509::common_name(&link.issuer);
            let reason = if self.lists_for(link).next().is_some() { "expired" } else { "missing" };
            tracing::warn!(target: TARGET, issuer, reason, "no current revocation list");
        }
    }
}
