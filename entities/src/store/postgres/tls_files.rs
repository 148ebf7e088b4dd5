//! The files for TLS: their defaults, and lists of revoked certificates.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use distribute::__companion::{MAX_REVOCATIONS, read_file};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateRevocationListDer, UnixTime};
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::asn1::Any;
use x509_cert::der::{Decode, Encode, Tag, Tagged};
use x509_cert::time::Time;

use super::url::Extras;
use crate::TARGET;

/// The default profile rewrites some dates when it encodes a certificate, so that its signature no longer matches.
pub(super) type Certificate = CertificateInner<Raw>;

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

/// Returns the text without a byte order mark, and without the spaces around its lines.
pub(super) fn read_pem(path: &Path) -> Result<Vec<u8>, String> {
    let bytes = read_file(path, MAX_REVOCATIONS).map_err(|error| format!("{}: {error}", path.display()))?.bytes;
    let text = String::from_utf8_lossy(&bytes).replace('\u{feff}', "");
    Ok(text.lines().map(str::trim).collect::<Vec<_>>().join("\n").into())
}

/// The lists of a file, which is as trusted as that of the roots.
#[derive(Debug, Default)]
pub(super) struct Revocations {
    lists: Vec<List>,
    has_warned: AtomicBool,
}

#[derive(Debug)]
struct List {
    issuer: Any,
    next_update: Option<Time>,
    serials: Vec<Any>,
}

impl List {
    fn is_expired(&self, now: UnixTime) -> bool {
        self.next_update.is_some_and(|time| time.to_unix_duration().as_secs() < now.as_secs())
    }
}

impl Revocations {
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        let text = read_pem(path)?;
        let lists: Option<Vec<_>> =
            CertificateRevocationListDer::pem_slice_iter(&text).map(|der| parse_list(&der.ok()?)).collect();
        let lists = lists.filter(|lists| !lists.is_empty());
        let lists = lists.ok_or_else(|| format!("{}: no revocation list in PEM format", path.display()))?;
        Ok(Self { lists, has_warned: AtomicBool::new(false) })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lists.is_empty()
    }

    fn lists_for(&self, certificate: &Certificate) -> impl Iterator<Item = &List> {
        let issuer = Any::encode_from(certificate.tbs_certificate().issuer());
        self.lists.iter().filter(move |list| issuer.as_ref() == Ok(&list.issuer))
    }

    pub(super) fn contains(&self, certificate: &Certificate) -> bool {
        let number = certificate.tbs_certificate().serial_number().as_bytes();
        self.lists_for(certificate).flat_map(|list| &list.serials).any(|serial| serial.value() == number)
    }

    /// Warns once if an issuer in a chain has no current list. libpq rejects such a chain.
    pub(super) fn warn_of_gaps(&self, chain: &[Certificate], now: UnixTime) {
        let uncovered = chain.iter().find(|link| self.lists_for(link).all(|list| list.is_expired(now)));
        if let Some(link) = uncovered
            && !self.is_empty()
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            let issuer = link.tbs_certificate().issuer();
            let reason = if self.lists_for(link).next().is_some() { "expired" } else { "missing" };
            tracing::warn!(target: TARGET, issuer = issuer.to_string(), reason, "no current revocation list");
        }
    }
}

/// Reads a `CertificateList` (RFC 5280, 5.1). webpki and x509-cert reject version 1, which `openssl ca` writes.
fn parse_list(der: &[u8]) -> Option<List> {
    let fields: Vec<Any> = Vec::<Any>::from_der(der).ok()?.first()?.decode_as().ok()?;
    let next_update = fields.iter().filter_map(|field| Time::from_der(&field.to_der().ok()?).ok()).nth(1);
    // The algorithm, the issuer and the entries.
    let mut sequences = fields.into_iter().filter(|field| field.tag() == Tag::Sequence);
    let issuer = sequences.nth(1)?;
    let entries: Vec<Vec<Any>> = sequences.next().map_or(Ok(Vec::new()), |entries| entries.decode_as()).ok()?;
    let serials = entries.into_iter().filter_map(|entry| entry.into_iter().next()).collect();
    Some(List { issuer, next_update, serials })
}
