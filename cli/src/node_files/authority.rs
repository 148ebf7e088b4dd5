//! The directory of an authority. Users keep it, so each later release must read it.
//!
//! | file | content |
//! |---|---|
//! | `ca.pem`, `ca.key` | the certificate and the key of the authority |
//! | `authority.json` | the [`Record`] of all certificates. It has each one before any node file does. |
//! | `revoked.pem` | the revocation list, which follows from the record |
//! | `.gitignore` | keeps the key out of Git |
//! | `lock` | empty; a command locks it |

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use data_encoding::{BASE64, HEXLOWER};
use distribute::__companion::x509::{self, Certificate, ListHeader};
use distribute::__companion::{Blocks, MAX_REVOCATIONS, Readers, certificate_uri, decode_text, read_file};
use distribute::NodeName;
use pem_rfc7468::LineEnding;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, RevokedCertParams, SanType, SerialNumber,
};
use serde::{Deserialize, Serialize};

use super::{directory_of, file_failure, replace, usage};
use crate::output::{FAILED, Failure};

pub(super) const LIST_FILE: &str = "revoked.pem";
const CERTIFICATE_FILE: &str = "ca.pem";
const LIST_LABEL: &str = "X509 CRL";
const KEY_FILE: &str = "ca.key";
const RECORD_FILE: &str = "authority.json";
const LOCK_FILE: &str = "lock";

const FORMAT: u32 = 1;

/// Maximum size of a file, in bytes. A record of that size has over half a million certificates.
const MAX_FILE: u64 = 128 << 20;

/// Maximum length of a list in a node file, in base64. Docker refuses an env file with a line of 64 KiB.
const MAX_EMBEDDED_LIST: usize = 60_000;

/// Maximum number of characters in a common name (RFC 5280, appendix A.1).
const MAX_COMMON_NAME: usize = 64;

/// Time by which a certificate begins before its issue, because clocks differ.
const CLOCK_MARGIN: Duration = Duration::from_secs(86_400);

/// The end of the year 9999, which means "never" in X.509 (RFC 5280, section 4.1.2.5).
const NEVER: Seconds = Seconds(253_402_300_799);

/// A time in seconds since 1970, up to [`NEVER`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Seconds(u64);

impl Seconds {
    fn of(time: SystemTime) -> Self {
        Self(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()).min(NEVER)
    }

    fn duration(self) -> Duration {
        Duration::from_secs(self.min(NEVER).0)
    }
}

impl From<Seconds> for SystemTime {
    fn from(seconds: Seconds) -> Self {
        UNIX_EPOCH + seconds.duration()
    }
}

/// Converts a time for rcgen, which does not export its type for dates.
macro_rules! date {
    ($seconds:expr) => {
        rcgen::date_time_ymd(1970, 1, 1) + $seconds.duration()
    };
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Record {
    format: u32,
    /// The common name. It is unique, so that nodes can tell the lists of two authorities apart.
    subject: String,
    /// The default for new nodes.
    cluster: String,
    list_number: u64,
    issued: Vec<Issued>,
}

impl Record {
    fn is_subject(&self, name: &[u8]) -> bool {
        x509::common_name(name).is_some_and(|name| name == self.subject)
    }

    fn is_issuer_of(&self, list: &[u8]) -> bool {
        ListHeader::parse(list).is_some_and(|list| self.is_subject(&list.issuer))
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Issued {
    pub(super) name: NodeName,
    /// In hexadecimal.
    pub(super) serial: String,
    pub(super) issued: Seconds,
    pub(super) expires: Seconds,
    pub(super) revoked: Option<Seconds>,
}

impl Issued {
    pub(super) fn is_valid(&self) -> bool {
        self.revoked.is_none() && SystemTime::now() <= SystemTime::from(self.expires)
    }
}

/// The values for a node file, in base64.
pub(super) struct Credentials {
    pub(super) authority: String,
    pub(super) certificate: String,
    pub(super) key: String,
    /// `None` if the list is too long for a node file.
    pub(super) list: Option<String>,
    pub(super) expires: SystemTime,
}

/// An open directory. Other commands wait until it is dropped.
pub(super) struct Authority {
    directory: PathBuf,
    record: Record,
    certificate: Vec<u8>,
    key: KeyPair,
    _lock: File,
}

impl Authority {
    /// The directory appears whole.
    pub(super) fn create(directory: &Path, cluster: &str) -> Result<(), Failure> {
        let is_empty = || fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none());
        if directory.symlink_metadata().is_ok() && !is_empty() {
            return Err(usage(format!("{} exists", directory.display())));
        }
        if directory.file_name().is_none() || !directory_of(directory).is_dir() {
            return Err(usage(format!("{} is no new name in an existing directory", directory.display())));
        }
        let failed = |error: std::io::Error| file_failure(directory, &error);
        let draft = tempfile::tempdir_in(directory_of(directory)).map_err(failed)?;
        #[cfg(unix)]
        fs::set_permissions(&draft, std::os::unix::fs::PermissionsExt::from_mode(0o700)).map_err(failed)?;
        let subject = format!("distribute authority {}", HEXLOWER.encode(&serial()?[..8]));
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(unsigned)?;
        let mut params = params_of_authority(&subject);
        params.serial_number = Some(SerialNumber::from_slice(&serial()?));
        params.not_before = date!(Seconds::of(SystemTime::now() - CLOCK_MARGIN));
        params.not_after = date!(NEVER);
        let certificate = params.self_signed(&key).map_err(unsigned)?.der().to_vec();
        replace(&draft.path().join(KEY_FILE), &pem("PRIVATE KEY", &key.serialize_der()), Readers::Owner)?;
        replace(&draft.path().join(CERTIFICATE_FILE), &pem("CERTIFICATE", &certificate), Readers::Unchanged)?;
        replace(&draft.path().join(".gitignore"), &format!("/{KEY_FILE}\n"), Readers::Unchanged)?;
        let record =
            Record { format: FORMAT, subject, cluster: cluster.to_owned(), list_number: 0, issued: Vec::new() };
        let mut authority =
            Self { directory: draft.path().to_owned(), record, certificate, key, _lock: lock(draft.path())? };
        authority.save_list(&draft.path().join(LIST_FILE))?;
        drop(authority);
        fs::rename(&draft, directory).map_err(failed)
    }

    pub(super) fn open(directory: &Path) -> Result<Self, Failure> {
        if matches!(directory.join(RECORD_FILE).try_exists(), Ok(false)) {
            let hint = "`distribute authority new DIR` creates one";
            return Err(usage(format!(
                "{} is no authority, because it lacks {RECORD_FILE}; {hint}",
                directory.display()
            )));
        }
        let lock = lock(directory)?;
        let record = read_record(&directory.join(RECORD_FILE))?;
        let certificate = read(directory, CERTIFICATE_FILE, |blocks| {
            Ok(blocks.certificates.first().ok_or("it has no certificate in PEM")?.to_vec())
        })?;
        let key = read(directory, KEY_FILE, |blocks| {
            let key = blocks.keys.first().and_then(|der| KeyPair::try_from(&der[..]).ok());
            let key = key.ok_or("it has no unencrypted PKCS#8 key in PEM")?;
            let is_own = Certificate::parse(&certificate)
                .is_some_and(|own| own.key == key.subject_public_key_info() && record.is_subject(&own.subject));
            is_own.then_some(key).ok_or_else(|| format!("it does not belong to {CERTIFICATE_FILE} and {RECORD_FILE}"))
        })?;
        Ok(Self { directory: directory.to_owned(), record, certificate, key, _lock: lock })
    }

    pub(super) fn cluster(&self) -> &str {
        &self.record.cluster
    }

    pub(super) fn issued(&self) -> &[Issued] {
        &self.record.issued
    }

    pub(super) fn issue(&mut self, name: &NodeName, cluster: &str, lifetime: Duration) -> Result<Credentials, Failure> {
        let now = SystemTime::now();
        let serial = serial()?;
        let expires = Seconds::of(now + lifetime);
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(name.local());
        params.subject_alt_names = vec![SanType::URI(certificate_uri(&cluster, name).try_into().map_err(unsigned)?)];
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        // Nodes warn when a share of the whole period is left, so a short one gets a short margin.
        params.not_before = date!(Seconds::of(now - CLOCK_MARGIN.min(lifetime / 2)));
        params.not_after = date!(expires);
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(unsigned)?;
        let certificate = params.signed_by(&key, &self.issuer()).map_err(unsigned)?;
        let serial = HEXLOWER.encode(&serial);
        self.record.issued.push(Issued {
            name: name.clone(),
            serial,
            issued: Seconds::of(now),
            expires,
            revoked: None,
        });
        let list = BASE64.encode(&self.next_list()?);
        Ok(Credentials {
            authority: BASE64.encode(&self.certificate),
            certificate: BASE64.encode(certificate.der()),
            key: BASE64.encode(&key.serialize_der()),
            list: (list.len() <= MAX_EMBEDDED_LIST).then_some(list),
            expires: expires.into(),
        })
    }

    /// Fails unless this authority has issued a certificate for the name, and has not revoked it.
    pub(super) fn check_renewable(&self, certificate: &str, name: &NodeName) -> Result<(), String> {
        let der = BASE64.decode(certificate.as_bytes()).unwrap_or_default();
        let serial = Certificate::parse(&der).map(|certificate| HEXLOWER.encode(&certificate.serial));
        let remedy = "`distribute node new` writes a new file";
        match self.issued().iter().find(|issued| Some(&issued.serial) == serial.as_ref()) {
            None => Err(format!("{} has no record of its certificate; {remedy}", self.directory.display())),
            Some(issued) if issued.name != *name => Err(format!("its certificate is for {}; {remedy}", issued.name)),
            Some(Issued { revoked: Some(_), .. }) => Err(format!("its certificate is revoked; {remedy}")),
            Some(_) => Ok(()),
        }
    }

    /// Returns whether a list in base64 is one in the form that [`issue`](Self::issue) returns.
    pub(super) fn has_signed_list(&self, list: &str) -> bool {
        BASE64.decode(list.as_bytes()).is_ok_and(|der| self.record.is_issuer_of(&der))
    }

    /// Returns the number of the name's certificates. Repeating the call completes an interrupted one.
    pub(super) fn revoke(&mut self, name: &NodeName) -> Result<usize, Failure> {
        let now = Seconds::of(SystemTime::now());
        let mut count = 0;
        for issued in self.record.issued.iter_mut().filter(|issued| issued.name == *name) {
            issued.revoked.get_or_insert(now);
            count += 1;
        }
        self.save_list(&self.directory.join(LIST_FILE))?;
        Ok(count)
    }

    fn issuer(&self) -> Issuer<'_, &KeyPair> {
        Issuer::new(params_of_authority(&self.record.subject), &self.key)
    }

    /// Saves the record, and returns its revocations. Two lists differ at least in their time, so each one gets a new number.
    fn next_list(&mut self) -> Result<Vec<u8>, Failure> {
        self.record.list_number = self.record.list_number.saturating_add(1);
        let entry = |issued: &Issued| {
            Some(RevokedCertParams {
                serial_number: HEXLOWER.decode(issued.serial.as_bytes()).ok()?.into(),
                revocation_time: date!(issued.revoked?),
                reason_code: None,
                invalidity_date: None,
            })
        };
        let list = CertificateRevocationListParams {
            this_update: date!(Seconds::of(SystemTime::now())),
            next_update: date!(NEVER),
            crl_number: self.record.list_number.into(),
            issuing_distribution_point: None,
            revoked_certs: self.issued().iter().filter_map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&self.issuer()).map_err(unsigned)?.der().to_vec();
        let text = serde_json::to_string_pretty(&self.record).expect("a record has only texts and numbers") + "\n";
        if text.len() as u64 > MAX_FILE || pem(LIST_LABEL, &list).len() as u64 > MAX_REVOCATIONS {
            let reason = "has too many certificates for a record or a list; move the nodes to a new authority";
            return Err(Failure::Failed(FAILED, format!("{} {reason}", self.directory.display())));
        }
        replace(&self.directory.join(RECORD_FILE), &text, Readers::Unchanged)?;
        Ok(list)
    }

    fn save_list(&mut self, path: &Path) -> Result<(), Failure> {
        replace(path, &pem(LIST_LABEL, &self.next_list()?), Readers::Unchanged)
    }

    /// Writes the list into the directory of a node file. It replaces only one of this authority.
    pub(super) fn copy_list(&mut self, directory: &Path) -> Result<(), Failure> {
        let path = directory.join(LIST_FILE);
        if path.exists() {
            read(directory, LIST_FILE, |Blocks { revocations: lists, .. }| {
                let is_own = !lists.is_empty() && lists.iter().all(|list| self.record.is_issuer_of(list));
                is_own.then_some(()).ok_or_else(|| "it is no list of this authority; use another directory".to_owned())
            })?;
        }
        self.save_list(&path)
    }
}

fn parse_record(text: &str) -> Result<Record, String> {
    let value: serde_json::Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
    if value["format"].as_u64().is_some_and(|format| format > FORMAT.into()) {
        return Err("a later release has written it; update this tool".to_owned());
    }
    let record: Record = serde_json::from_str(text).map_err(|error| error.to_string())?;
    // A revocation would silently omit such an entry.
    let is_serial = |text: &str| HEXLOWER.decode(text.as_bytes()).is_ok_and(|serial| serial.len() == SERIAL_LEN);
    match record.issued.iter().find(|issued| !is_serial(&issued.serial)) {
        Some(issued) => Err(format!("a serial number of {} is damaged", issued.name)),
        None => Ok(record),
    }
}

fn read_record(path: &Path) -> Result<Record, Failure> {
    let bytes = read_file(path, MAX_FILE).map_err(|error| file_failure(path, &error))?.bytes;
    let text = decode_text(&bytes).map_err(|line| format!("it is not UTF-8 in line {line}"));
    text.and_then(|text| parse_record(&text)).map_err(|reason| unusable(path, &reason))
}

fn read<T>(directory: &Path, name: &str, parse: impl FnOnce(Blocks) -> Result<T, String>) -> Result<T, Failure> {
    let path = directory.join(name);
    parse(Blocks::load(&path).map_err(|error| file_failure(&path, &error))?).map_err(|reason| unusable(&path, &reason))
}

fn unusable(path: &Path, reason: &str) -> Failure {
    Failure::Failed(FAILED, format!("{}: {reason}", path.display()))
}

/// Keeps two commands from losing each other's entries.
fn lock(directory: &Path) -> Result<File, Failure> {
    let path = directory.join(LOCK_FILE);
    // Opening a pipe would block.
    if path.metadata().is_ok_and(|lock| !lock.is_file()) {
        return Err(Failure::Failed(FAILED, format!("{} is no regular file; delete it", path.display())));
    }
    // The directory may be a read-only backup.
    let opened = File::create(&path).or_else(|error| File::open(&path).map_err(|_| error));
    opened.and_then(|file| file.lock().map(|()| file)).map_err(|error| file_failure(&path, &error))
}

fn params_of_authority(subject: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = common_name(subject);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn common_name(name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name.chars().take(MAX_COMMON_NAME).collect::<String>());
    subject
}

const SERIAL_LEN: usize = 16;

/// Returns a random number whose DER has exactly these bytes: it is positive, and begins with no zero.
fn serial() -> Result<[u8; SERIAL_LEN], Failure> {
    let mut serial = [0; SERIAL_LEN];
    getrandom::fill(&mut serial).map_err(|error| Failure::Failed(FAILED, format!("no random numbers: {error}")))?;
    serial[0] = serial[0] & 0x3f | 0x40;
    Ok(serial)
}

fn pem(label: &str, der: &[u8]) -> String {
    pem_rfc7468::encode_string(label, LineEnding::LF, der).expect("the label is valid")
}

fn unsigned(error: rcgen::Error) -> Failure {
    Failure::Failed(FAILED, format!("cannot sign: {error}"))
}
