//! The files for TLS: their defaults, and lists of revoked certificates.

use std::path::{Path, PathBuf};

use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use x509_cert::Certificate;
use x509_cert::der::asn1::Any;
use x509_cert::der::{Decode, Tag, Tagged};

use super::url::Extras;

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
    let bytes = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let text = String::from_utf8_lossy(&bytes).replace('\u{feff}', "");
    Ok(text.lines().map(str::trim).collect::<Vec<_>>().join("\n").into())
}

/// Issuers with the serial numbers that they have revoked. The file is as trusted as that of the roots.
#[derive(Debug, Default)]
pub(super) struct Revocations(Vec<(Any, Vec<Any>)>);

impl Revocations {
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        let text = read_pem(path)?;
        let lists: Option<Vec<_>> =
            CertificateRevocationListDer::pem_slice_iter(&text).map(|der| parse_list(&der.ok()?)).collect();
        let lists = lists.filter(|lists| !lists.is_empty());
        lists.map(Self).ok_or_else(|| format!("{}: no revocation list in PEM format", path.display()))
    }

    pub(super) fn contains(&self, certificate: &Certificate) -> bool {
        let content = &certificate.tbs_certificate;
        let lists = self.0.iter().filter(|(issuer, _)| Any::encode_from(&content.issuer).as_ref() == Ok(issuer));
        lists.flat_map(|(_, serials)| serials).any(|serial| serial.value() == content.serial_number.as_bytes())
    }
}

/// Reads a `CertificateList` (RFC 5280, 5.1). webpki and x509-cert reject version 1, which `openssl ca` writes.
fn parse_list(der: &[u8]) -> Option<(Any, Vec<Any>)> {
    let fields: Vec<Any> = Vec::<Any>::from_der(der).ok()?.first()?.decode_as().ok()?;
    // The algorithm, the issuer and the entries.
    let mut sequences = fields.into_iter().filter(|field| field.tag() == Tag::Sequence);
    let issuer = sequences.nth(1)?;
    let entries: Vec<Vec<Any>> = sequences.next().map_or(Ok(Vec::new()), |entries| entries.decode_as()).ok()?;
    Some((issuer, entries.into_iter().filter_map(|entry| entry.into_iter().next()).collect()))
}
