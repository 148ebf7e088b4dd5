//! TLS by the rules of libpq (PostgreSQL manual, "SSL Support").

use std::error::Error as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use distribute::__companion::x509::{Certificate, common_name};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

use super::OTHER_MODES;
use super::tls_files::{Paths, Revocations, read_blocks};
use super::url::Extras;

const MODES: &str = "disable, allow, prefer, require, verify-ca or verify-full";

pub(super) struct Tls {
    pub(super) mode: SslMode,
    /// Mode of a second attempt.
    pub(super) fallback: Option<SslMode>,
    pub(super) connector: MakeRustlsConnect,
    /// Set when the roots have rejected a server.
    pub(super) has_rejected: Arc<AtomicBool>,
}

impl Tls {
    pub(super) fn new(extras: &Extras) -> Result<Self, String> {
        Self::with_paths(extras, &Paths::of(extras))
    }

    fn with_paths(extras: &Extras, paths: &Paths) -> Result<Self, String> {
        let name = extras.ssl_mode.as_deref().unwrap_or("prefer");
        let (mode, fallback) = match name {
            "disable" => (SslMode::Disable, None),
            "allow" => (SslMode::Disable, Some(SslMode::Require)),
            "prefer" => (SslMode::Prefer, Some(SslMode::Disable)),
            "require" | "verify-ca" | "verify-full" => (SslMode::Require, None),
            _ => return Err(format!("invalid value for option `sslmode`; use {MODES}")),
        };
        let provider = distribute::__companion::crypto();
        let checks_issuer = name == "verify-full" || (name != "disable" && paths.root.is_some());
        let revocations = match paths.revocations.as_deref().map(Revocations::read) {
            Some(Err(reason)) if extras.revocation_file.is_some() || checks_issuer => return Err(reason),
            read => read.and_then(Result::ok).unwrap_or_default(),
        };
        let has_rejected = Arc::<AtomicBool>::default();
        let verifier = Verifier {
            has_rejected: has_rejected.clone(),
            roots: Roots::for_mode(name, extras.root_file.as_deref(), paths.root.as_deref(), &revocations)?,
            revocations,
            checks_name: name == "verify-full",
            algorithms: provider.signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .expect("the default provider supports the default versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match read_identity(paths) {
            // `with_client_auth_cert` would reject a certificate of version 1.
            Ok(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
            Err(_) if extras.certificate_file.is_none() && extras.key_file.is_none() => builder.with_no_client_auth(),
            Err(reason) => return Err(reason),
        };
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(Self { mode, fallback, connector: MakeRustlsConnect::new(config), has_rejected })
    }
}

pub(super) fn is_rejected_certificate(error: &tokio_postgres::Error) -> bool {
    let cause = || error.source()?.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref();
    matches!(cause(), Some(Error::InvalidCertificate(_)))
}

fn read_identity(paths: &Paths) -> Result<CertifiedKey, String> {
    let (Some(chain), Some(path)) = (&paths.certificate, &paths.key) else {
        return Err("`sslcert` and `sslkey` need each other".to_owned());
    };
    let keys = read_blocks(path)?.keys;
    let path = path.display();
    let key = keys.first().and_then(|key| PrivateKeyDer::try_from(&key[..]).ok());
    let key = key.ok_or_else(|| format!("{path}: no unencrypted private key in PEM format"))?.clone_key();
    let key = distribute::__companion::crypto().key_provider.load_private_key(key);
    Ok(CertifiedKey::new(read_certificates(chain)?, key.map_err(|error| format!("{path}: {error}"))?))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let read = Some(read_blocks(path)?.certificates);
    read.filter(|all| !all.is_empty()).ok_or_else(|| format!("{}: no certificates in PEM format", path.display()))
}

#[derive(Debug)]
struct Roots {
    store: RootCertStore,
    /// The roots of a file, unless one has name constraints. Their servers may have certificates like those that the
    /// PostgreSQL manual creates, which webpki rejects: self-signed, of version 1, or with only a common name.
    private: Vec<Certificate>,
}

impl Roots {
    /// Returns `None` if the mode accepts any certificate.
    fn for_mode(
        mode: &str,
        file: Option<&str>,
        path: Option<&Path>,
        revocations: &Revocations,
    ) -> Result<Option<Self>, String> {
        match (mode, file, path) {
            ("verify-full", Some("system"), _) | ("verify-full", _, None) => Self::of_system(revocations).map(Some),
            (_, Some("system"), _) => Err("`sslrootcert=system` needs `sslmode=verify-full`".to_owned()),
            ("verify-ca", _, None) => Err("`sslmode=verify-ca` needs the file of the CA in `sslrootcert`".to_owned()),
            ("disable", ..) | (.., None) => Ok(None),
            (.., Some(path)) => Self::of_file(path, revocations).map(Some),
        }
    }

    fn of_system(revocations: &Revocations) -> Result<Self, String> {
        let certificates = rustls_native_certs::load_native_certs().certs;
        if certificates.is_empty() {
            return Err(format!(
                "the system has no certificates of CAs; install them, or name a file in `sslrootcert`; {OTHER_MODES}"
            ));
        }
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates(without_revoked(certificates, revocations));
        Ok(Self { store, private: Vec::new() })
    }

    fn of_file(path: &Path, revocations: &Revocations) -> Result<Self, String> {
        let certificates = without_revoked(read_certificates(path)?, revocations);
        // After an error, a running store would keep its former roots.
        let are_all_revoked = certificates.is_empty();
        let mut private: Vec<_> = certificates.iter().filter_map(|der| parse(der).ok()).collect();
        let mut store = RootCertStore::empty();
        // webpki checks neither the validity of a root, nor that it is a CA.
        let is_usable = |der: &CertificateDer<'_>| parse(der).map_or(true, |root| may_issue(&root, 0, UnixTime::now()));
        store.add_parsable_certificates(certificates.into_iter().filter(is_usable));
        if store.is_empty() && private.is_empty() && !are_all_revoked {
            return Err(format!("{}: the certificates are damaged", path.display()));
        }
        if store.roots.iter().any(|root| root.name_constraints.is_some()) {
            private.clear();
        }
        Ok(Self { store, private })
    }

    /// Adds the issuers that only the file has to the chain of a server.
    fn complete(&self, mut chain: Vec<Certificate>) -> Vec<Certificate> {
        let is_missing = |root: &Certificate, chain: &[Certificate]| {
            !chain.contains(root) && chain.iter().any(|link| link.issuer == root.subject)
        };
        while let Some(issuer) = self.private.iter().find(|root| is_missing(root, &chain)) {
            chain.push(issuer.clone());
        }
        chain
    }
}

/// Removes the roots that are revoked, or whose issuers are. A chain ends at its first root, so no later check sees them.
fn without_revoked(mut roots: Vec<CertificateDer<'static>>, revocations: &Revocations) -> Vec<CertificateDer<'static>> {
    if revocations.is_empty() {
        return roots;
    }
    let algorithms = distribute::__companion::crypto().signature_verification_algorithms;
    let has_issuer_in = |root: &Certificate, issuers: &[Certificate]| {
        issuers.iter().any(|issuer| root.is_signed_by(issuer, &algorithms))
    };
    let parsed = roots.iter().filter_map(|der| parse(der).ok());
    let (mut revoked, mut valid): (Vec<_>, Vec<_>) = parsed.partition(|root| revocations.contains(root));
    // An authority may have got a new certificate for the same key.
    while let Some(at) = valid.iter().position(|root| has_issuer_in(root, &revoked) && !has_issuer_in(root, &valid)) {
        revoked.push(valid.swap_remove(at));
    }
    roots.retain(|der| !parse(der).is_ok_and(|root| revoked.contains(&root)));
    roots
}

#[derive(Debug)]
struct Verifier {
    has_rejected: Arc<AtomicBool>,
    roots: Option<Roots>,
    revocations: Revocations,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Returns whether a certificate has version 1, and a root has issued it, directly or through one other CA.
    fn is_trusted_version_1(
        &self,
        certificate: &Certificate,
        intermediates: &[CertificateDer<'_>],
        roots: &Roots,
        now: UnixTime,
    ) -> bool {
        let has_issued = |issuer: &Certificate, issued: &Certificate, depth| {
            may_issue(issuer, depth, now) && issued.is_signed_by(issuer, &self.algorithms)
        };
        let is_from_root =
            |issued: &Certificate, depth| roots.private.iter().any(|root| has_issued(root, issued, depth));
        // Only a root may be a CA without saying so.
        let intermediate = intermediates.first().filter(|der| is_unconstrained(der)).and_then(|der| parse(der).ok());
        let intermediate = intermediate.filter(|it| it.version == 3);
        certificate.version == 1
            && (is_from_root(certificate, 0)
                || intermediate.is_some_and(|it| has_issued(&it, certificate, 0) && is_from_root(&it, 1)))
    }
}

/// Returns whether a certificate is that of a valid CA, which may have `depth` further CAs below it.
fn may_issue(certificate: &Certificate, depth: u64, now: UnixTime) -> bool {
    let is_ca = match certificate.version {
        1 => certificate.subject == certificate.issuer,
        _ => certificate.is_authority && certificate.max_depth.is_none_or(|max| depth <= max),
    };
    is_ca && check_validity(certificate, now).is_ok()
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let certificate = parse(der)?;
        if roots.private.contains(&certificate) || self.is_trusted_version_1(&certificate, intermediates, roots, now) {
            check_validity(&certificate, now)?;
        } else if certificate.version == 1 {
            return Err(CertificateError::UnknownIssuer.into());
        } else {
            let parsed = ParsedCertificate::try_from(der)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots.store, intermediates, now, self.algorithms.all)
                .inspect_err(|_| self.has_rejected.store(true, Ordering::Relaxed))?;
        }
        let chain: Vec<_> = intermediates.iter().chain([der]).filter_map(|der| parse(der).ok()).collect();
        if chain.iter().any(|link| self.revocations.contains(link)) {
            return Err(CertificateError::Revoked.into());
        }
        if self.checks_name {
            let uses_common_name = !roots.private.is_empty()
                && intermediates.iter().all(is_unconstrained)
                && lacks_names_like(&certificate, name);
            if !uses_common_name {
                verify_server_name(&ParsedCertificate::try_from(der)?, name)?;
            } else if !has_common_name(&certificate, name) {
                return Err(CertificateError::NotValidForName.into());
            }
        }
        self.revocations.warn_of_gaps(&roots.complete(chain), now);
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = parse(der)?;
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = of_scheme.flat_map(|(_, algorithms)| *algorithms);
        if !algorithms.any(|algorithm| certificate.has_signed(*algorithm, message, signed.signature())) {
            return Err(CertificateError::BadSignature.into());
        }
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &parse(der)?.key.into(), signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse(der: &[u8]) -> Result<Certificate, CertificateError> {
    Certificate::parse(der).ok_or(CertificateError::BadEncoding)
}

fn check_validity(certificate: &Certificate, now: UnixTime) -> Result<(), CertificateError> {
    if now < certificate.validity.not_before {
        return Err(CertificateError::NotValidYet);
    }
    if now > certificate.validity.not_after {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

fn is_unconstrained(der: &CertificateDer<'_>) -> bool {
    parse(der).is_ok_and(|certificate| !certificate.has_name_constraints)
}

/// Returns whether a certificate has no alternative name of the same type as this one.
fn lacks_names_like(certificate: &Certificate, name: &ServerName<'_>) -> bool {
    match name {
        ServerName::IpAddress(_) => !certificate.has_ip_address,
        _ => !certificate.has_dns_name,
    }
}

fn has_common_name(certificate: &Certificate, name: &ServerName<'_>) -> bool {
    let Some(common) = common_name(&certificate.subject) else { return false };
    match (common.strip_prefix("*."), name) {
        (Some(domain), ServerName::DnsName(name)) => {
            name.as_ref().split_once('.').is_some_and(|(_, parent)| domain.eq_ignore_ascii_case(parent))
        }
        _ => common.eq_ignore_ascii_case(&name.to_str()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn authority(year: i32) -> String {
        let mut params = rcgen::CertificateParams::default();
        params.not_before = rcgen::date_time_ymd(year, 1, 1);
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        kit::ca::pem("CERTIFICATE", params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der())
    }

    fn roots(bytes: &[u8]) -> Result<Vec<Certificate>, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        Ok(Roots::of_file(file.path(), &Revocations::default())?.private)
    }

    /// Go writes the year 1 if a program sets no date.
    #[test]
    fn roots_are_read_as_people_save_them() {
        let text = authority(2020) + &authority(1);
        let clean = roots(text.as_bytes()).unwrap();
        assert_eq!(clean.len(), 2);
        let windows = format!("\u{feff}Our roots\r\n{}", text.replace('\n', "\r\n"));
        let wide: Vec<_> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [windows.into(), wide, text.replace('\n', " ").into()] {
            assert_eq!(roots(&bytes).unwrap(), clean);
        }
        assert!(roots(&text.as_bytes()[1..]).unwrap_err().contains("line 1: the BEGIN line"));
    }

    #[test]
    fn damaged_list_is_an_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n").unwrap();
        let paths = Paths { root: None, revocations: Some(file.path().into()), certificate: None, key: None };
        let error = |mode: &str, is_named: bool| {
            let mut extras = Extras::default();
            extras.ssl_mode = Some(mode.into());
            extras.revocation_file = is_named.then(|| file.path().display().to_string());
            Tls::with_paths(&extras, &paths).err()
        };
        for (mode, is_named) in [("verify-full", false), ("require", true)] {
            assert!(error(mode, is_named).unwrap().contains("line 1: the BEGIN line"));
        }
        // The default list is not used without a check of the issuer.
        assert_eq!(error("require", false), None);
    }
}
