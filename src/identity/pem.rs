//! Loading of PKI certificates and keys. `transport/tls/pki.rs` parses and verifies them.

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use zeroize::Zeroizing;

use super::files;
use crate::error::IdentityError;

/// Maximum number of certificates that a node presents: its own and the intermediate ones.
pub(crate) const MAX_CERTIFICATES: usize = 4;

/// Maximum size of a certificate or key file, in bytes.
pub(crate) const MAX_PEM: u64 = 1 << 20;

/// Maximum size of a revocation list, in bytes.
pub const MAX_REVOCATIONS: u64 = 16 << 20;

/// How a PKI certificate names its node. Both ends of each connection check this.
///
/// The holder of a certificate's key can connect as any node that the certificate names, and can replace that node.
/// Only [`Uri`](Self::Uri) restricts a certificate to a single node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum CertificateNames {
    /// The DNS names or IP addresses of the certificate contain the host of the node. Each node on a host can use any
    /// local name there. Wildcards match as usual.
    #[default]
    Host,
    /// A URI of the certificate is `distribute://<cluster>/<name>`, with the full name of the node and its port, as in
    /// `distribute://default/shop@10.0.0.2:4370`. Characters outside ASCII are percent-encoded.
    Uri,
    /// Any certificate of a trusted authority is valid for any node. Only the cookie or an allow list of keys
    /// distinguishes members from other holders of certificates.
    Any,
}

/// Inputs of a PKI identity.
#[derive(Clone)]
pub(crate) struct Pem {
    pub(crate) authorities: PemText,
    pub(crate) certificate: PemText,
    pub(crate) key: PemText,
    pub(crate) revocations: Vec<PemText>,
    pub(crate) names: CertificateNames,
    /// Whether other users may have access to the key file.
    is_shared: bool,
}

/// A text and its source. Clones share the text, which is wiped when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct PemText {
    origin: Origin,
    bytes: Arc<Zeroizing<Vec<u8>>>,
}

#[derive(Clone)]
enum Origin {
    File(PathBuf),
    /// A description of the source.
    Given(String),
}

impl Pem {
    pub(crate) fn new(authorities: PemText, certificate: PemText, key: PemText, is_shared: bool) -> Self {
        Self { authorities, certificate, key, revocations: Vec::new(), names: CertificateNames::default(), is_shared }
    }

    pub(super) fn read(
        authorities: &Path,
        certificate: &Path,
        key: &Path,
        is_shared: bool,
    ) -> Result<Self, IdentityError> {
        let authorities = PemText::read(authorities, MAX_PEM)?;
        let certificate = PemText::read(certificate, MAX_PEM)?;
        Ok(Self::new(authorities, certificate, PemText::read_key(key, is_shared)?, is_shared))
    }

    pub(super) fn given(authorities: &[u8], certificate: &[u8], key: &[u8]) -> Self {
        let authorities = PemText::given("the given authorities", authorities);
        let certificate = PemText::given("the given certificate", certificate);
        Self::new(authorities, certificate, PemText::given("the given key", key), false)
    }

    /// Reads the same files again. Revocation lists that were not loaded from a file remain unchanged.
    ///
    /// # Errors
    /// Returns the errors of the first load, and [`IdentityError::NotFromFiles`] if the certificates did not come from
    /// files.
    pub(crate) fn read_again(&self) -> Result<Self, IdentityError> {
        let (Origin::File(authorities), Origin::File(certificate), Origin::File(key)) =
            (&self.authorities.origin, &self.certificate.origin, &self.key.origin)
        else {
            return Err(IdentityError::NotFromFiles);
        };
        let certificates = Self::read(authorities, certificate, key, self.is_shared)?;
        Ok(Self { revocations: self.read_lists_again()?, names: self.names, ..certificates })
    }

    pub(crate) fn read_lists_again(&self) -> Result<Vec<PemText>, IdentityError> {
        let again = |list: &PemText| list.path().map_or_else(|| Ok(list.clone()), PemText::read_revocations);
        self.revocations.iter().map(again).collect()
    }

    pub(crate) fn texts(&self) -> impl Iterator<Item = &PemText> {
        [&self.authorities, &self.certificate, &self.key].into_iter().chain(&self.revocations)
    }

    pub(crate) fn has_same_texts(&self, other: &Self) -> bool {
        self.texts().map(PemText::bytes).eq(other.texts().map(PemText::bytes))
    }

    /// Returns a copy without the private key, which is sufficient to read the files again.
    pub(crate) fn without_key(&self) -> Self {
        let key = PemText { origin: self.key.origin.clone(), bytes: Arc::default() };
        Self { key, ..self.clone() }
    }
}

/// Hides the contents.
impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pem")
            .field("authorities", &self.authorities.place())
            .field("certificate", &self.certificate.place())
            .field("key", &self.key.place())
            .field("names", &self.names)
            .finish_non_exhaustive()
    }
}

impl PemText {
    pub(crate) fn given(what: &str, bytes: &[u8]) -> Self {
        Self { origin: Origin::Given(what.to_owned()), bytes: Arc::new(Zeroizing::new(bytes.to_vec())) }
    }

    pub(crate) fn read_revocations(path: &Path) -> Result<Self, IdentityError> {
        let list = Self::read(path, MAX_REVOCATIONS)?;
        // A pipe has its content only once.
        Ok(if path.is_file() { list } else { Self { origin: Origin::Given(list.place()), ..list } })
    }

    pub(crate) fn read(path: &Path, max: u64) -> Result<Self, IdentityError> {
        Ok(Self::read_with_mode(path, max)?.0)
    }

    pub(crate) fn read_key(path: &Path, is_shared: bool) -> Result<Self, IdentityError> {
        let (key, exposed_mode) = Self::read_with_mode(path, MAX_PEM)?;
        if let Some(mode) = exposed_mode {
            if !is_shared {
                return Err(IdentityError::Exposed { path: path.into(), mode });
            }
            let mode = format_args!("{mode:o}");
            tracing::warn!(path = %path.display(), %mode, "private key is accessible to other users");
        }
        Ok(key)
    }

    fn read_with_mode(path: &Path, max: u64) -> Result<(Self, Option<u32>), IdentityError> {
        let content = files::read(path, max).map_err(|source| match source.kind() {
            ErrorKind::FileTooLarge => IdentityError::FileTooLarge { path: path.into(), max },
            _ => IdentityError::Read { path: path.into(), source },
        })?;
        // The program may change its directory before the file is read again.
        let origin = Origin::File(std::path::absolute(path).unwrap_or_else(|_| path.into()));
        Ok((Self { origin, bytes: Arc::new(content.bytes) }, content.exposed_mode))
    }

    pub(crate) fn path(&self) -> Option<&Path> {
        match &self.origin {
            Origin::File(path) => Some(path),
            Origin::Given(_) => None,
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns a description of the source.
    pub(crate) fn place(&self) -> String {
        match &self.origin {
            Origin::File(path) => path.display().to_string(),
            Origin::Given(what) => what.clone(),
        }
    }

    /// Returns an error that names this source.
    pub(crate) fn invalid(&self, fault: CertificateFault) -> IdentityError {
        IdentityError::InvalidCertificate { place: self.place(), reason: fault.to_string() }
    }
}

/// Reason why certificates, a key or a revocation list cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CertificateFault {
    #[error("line {line}: {problem}")]
    NotPem { line: usize, problem: &'static str },
    #[error(
        "line {line}: a block of the type {label} is not supported; convert it to certificates or revocation lists"
    )]
    UnsupportedBlock { line: usize, label: String },
    #[error(
        "binary data in it is truncated, mixed with PEM, or no DER of a certificate, a revocation list or an \
         unencrypted key"
    )]
    NotDer,
    #[error("there is no certificate in it")]
    NoCertificate,
    #[error("there are more than {max} certificates in it")]
    TooMany { max: usize },
    #[error("a certificate has more than {max} bytes")]
    TooLarge { max: usize },
    #[error("there is no private key in it; it must be PKCS#8, PKCS#1 or SEC1")]
    NoKey,
    #[error("the private key is encrypted; decrypt it with `openssl pkey`")]
    EncryptedKey,
    #[error("a certificate is malformed")]
    Malformed,
    #[error("a certificate has an old format without extensions; it must be X.509 version 3")]
    Version,
    #[error("a certificate has a critical extension that is not supported")]
    CriticalExtension,
    #[error("a signature uses {algorithm} that is not supported; sign with SHA-256 or SHA-384")]
    SignatureAlgorithm { algorithm: &'static str },
    #[error(
        "a signature does not fit the key of the authority with the issuer's name: another authority made it, or the \
         TLS provider does not support this combination of key and hash function"
    )]
    IssuerKeyKind,
    #[error("the RSA key of an issuer has fewer than 2048 bits")]
    WeakIssuer,
    #[error("an intermediate certificate is not an authority; it needs the basic constraint `CA:TRUE`")]
    IssuerNotAuthority,
    #[error("a name in the certificate violates a name constraint of an authority")]
    NameConstraint,
    #[error("the chain has more intermediate certificates than the path length constraint of an authority allows")]
    PathLength,
    #[error("the private key is malformed, or is not Ed25519, ECDSA (P-256, P-384) or RSA with at least 2048 bits")]
    KeyKind,
    #[error("the private key does not belong to the certificate")]
    KeyMismatch,
    #[error("a certificate in it is not that of an authority; it would be trusted as one")]
    NotAuthority,
    #[error("the node's certificate is that of an authority; sign one for the node with it")]
    IsAuthority,
    #[error("none of the given authorities signed the node's certificate, or an intermediate certificate is missing")]
    UnknownIssuer,
    #[error("the certificate has expired, or an intermediate one has")]
    Expired,
    #[error("the certificate is not valid yet, or an intermediate one is not")]
    NotYetValid,
    #[error("the validity of a certificate ends before it begins")]
    NeverValid,
    #[error("the certificate was revoked, or that of an issuer was")]
    Revoked,
    #[error(
        "the certificate or an intermediate one is not for servers and clients: it needs both extended key usages, \
         or none"
    )]
    Usages,
    #[error("the certificate is not for this node: it needs {wanted} as a subject alternative name")]
    Name { wanted: String },
    #[error("there is no revocation list in it")]
    NoList,
    #[error("a revocation list {problem}")]
    Revocations { problem: &'static str },
    #[error(
        "the signature of a revocation list does not match the authority that it names: the list is damaged, or \
         belongs to another authority with the same name"
    )]
    ListSignature,
    #[error("an intermediate authority signed a revocation list, but lacks the key usage `cRLSign`")]
    NotListSigner,
    /// A rare error, with its name in webpki.
    #[error("a certificate is not valid: {0}")]
    Other(String),
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::fs;

    use super::*;

    /// The parts of an identity in files.
    struct Files(tempfile::TempDir);

    impl Files {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            for name in ["ca", "cert", "key"] {
                fs::write(dir.path().join(name), name).unwrap();
            }
            let files = Self(dir);
            files.set_mode(0o600);
            files
        }

        fn at(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        fn set_mode(&self, mode: u32) {
            #[cfg(unix)]
            fs::set_permissions(self.at("key"), std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap();
            #[cfg(not(unix))]
            let _ = mode;
        }

        fn read(&self, is_shared: bool) -> Result<Pem, IdentityError> {
            Pem::read(&self.at("ca"), &self.at("cert"), &self.at("key"), is_shared)
        }
    }

    #[cfg(unix)]
    #[test]
    fn key_file_with_open_permissions_is_rejected() {
        let files = Files::new();
        for exposed in [0o644, 0o640, 0o604, 0o444, 0o620, 0o602] {
            files.set_mode(exposed);
            let error = files.read(false).unwrap_err();
            assert_matches!(error, IdentityError::Exposed { mode, .. } if mode == exposed);
            assert!(error.to_string().contains(&format!("chmod 600 {}", files.at("key").display())), "{error}");
            assert!(files.read(true).is_ok());
        }
        for private in [0o600, 0o400, 0o700] {
            files.set_mode(private);
            assert_eq!(files.read(false).unwrap().key.bytes(), b"key");
        }
    }

    #[test]
    fn error_names_missing_or_too_large_file() {
        let files = Files::new();
        for name in ["ca", "cert", "key"] {
            let path = files.at(name);
            fs::remove_file(&path).unwrap();
            let error = files.read(false).unwrap_err();
            assert_matches!(&error, IdentityError::Read { path: reported, .. } if *reported == path);
            fs::write(&path, vec![b'x'; MAX_PEM as usize + 1]).unwrap();
            files.set_mode(0o600);
            let error = files.read(false).unwrap_err();
            assert_matches!(&error, IdentityError::FileTooLarge { path: reported, .. } if *reported == path);
            fs::write(&path, vec![b'x'; MAX_PEM as usize]).unwrap();
            assert!(files.read(false).is_ok());
        }
    }

    #[test]
    fn reload_reads_the_current_files() {
        let files = Files::new();
        let mut pem = files.read(false).unwrap();
        pem.names = CertificateNames::Uri;
        fs::write(files.at("crl"), "old").unwrap();
        pem.revocations.push(PemText::read_revocations(&files.at("crl")).unwrap());
        pem.revocations.push(PemText::given("the given revocation list", b"fixed"));
        let kept = pem.without_key();
        assert_eq!((kept.key.bytes(), kept.certificate.bytes()), (&b""[..], &b"cert"[..]));

        for name in ["ca", "cert", "key", "crl"] {
            fs::write(files.at(name), format!("new {name}")).unwrap();
        }
        let again = kept.read_again().unwrap();
        assert_eq!(again.authorities.bytes(), b"new ca");
        assert_eq!(again.certificate.bytes(), b"new cert");
        assert_eq!(again.key.bytes(), b"new key");
        assert_eq!(again.revocations[0].bytes(), b"new crl");
        assert_eq!(again.revocations[1].bytes(), b"fixed");
        assert_eq!(again.names, CertificateNames::Uri);
        assert_matches!(Pem::given(b"", b"", b"").read_again(), Err(IdentityError::NotFromFiles));
    }

    #[test]
    fn debug_output_contains_no_secret() {
        let text = format!("{:?}", Pem::given(b"one", b"two", b"three"));
        assert!(text.contains("the given key"), "{text}");
        assert!(!["one", "two", "three"].iter().any(|secret| text.contains(secret)), "{text}");
    }
}
