//! TLS by the rules of libpq (PostgreSQL manual, "SSL Support").

use std::error::Error as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, SignatureVerificationAlgorithm, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;
use x509_cert::Version;
use x509_cert::der::asn1::Any;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode, Encode};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, NameConstraints, SubjectAltName};

use super::OTHER_MODES;
use super::tls_files::{Certificate, Paths, Revocations, read_pem};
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
        let name = extras.ssl_mode.as_deref().unwrap_or("prefer");
        let (mode, fallback) = match name {
            "disable" => (SslMode::Disable, None),
            "allow" => (SslMode::Disable, Some(SslMode::Require)),
            "prefer" => (SslMode::Prefer, Some(SslMode::Disable)),
            "require" | "verify-ca" | "verify-full" => (SslMode::Require, None),
            _ => return Err(format!("invalid value for option `sslmode`; use {MODES}")),
        };
        let provider = distribute::__companion::crypto();
        let paths = Paths::of(extras);
        let revocations = match paths.revocations.as_deref().map(Revocations::read) {
            Some(Err(reason)) if extras.revocation_file.is_some() => return Err(reason),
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
        let mut config = match read_identity(&paths) {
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
    let key = PrivateKeyDer::from_pem_slice(&read_pem(path)?);
    let path = path.display();
    let key = key.map_err(|_| format!("{path}: no unencrypted private key in PEM format"))?;
    let key = distribute::__companion::crypto().key_provider.load_private_key(key);
    Ok(CertifiedKey::new(read_certificates(chain)?, key.map_err(|error| format!("{path}: {error}"))?))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read_pem(path)?).collect();
    read.ok().filter(|all| !all.is_empty()).ok_or_else(|| format!("{}: no certificates in PEM format", path.display()))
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
            !chain.contains(root)
                && chain.iter().any(|link| link.tbs_certificate().issuer() == root.tbs_certificate().subject())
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
    let algorithms = distribute::__companion::crypto().signature_verification_algorithms.all;
    let has_issuer_in = |root: &Certificate, issuers: &[Certificate]| {
        issuers.iter().any(|issuer| is_signed_by(root, issuer, algorithms))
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
            may_issue(issuer, depth, now) && is_signed_by(issued, issuer, self.algorithms.all)
        };
        let is_from_root =
            |issued: &Certificate, depth| roots.private.iter().any(|root| has_issued(root, issued, depth));
        // Only a root may be a CA without saying so.
        let intermediate = intermediates.first().filter(|der| is_unconstrained(der)).and_then(|der| parse(der).ok());
        let intermediate = intermediate.filter(|it| it.tbs_certificate().version() == Version::V3);
        certificate.tbs_certificate().version() == Version::V1
            && (is_from_root(certificate, 0)
                || intermediate.is_some_and(|it| has_issued(&it, certificate, 0) && is_from_root(&it, 1)))
    }
}

/// Returns whether a certificate is that of a valid CA, which may have `depth` further CAs below it.
fn may_issue(certificate: &Certificate, depth: u8, now: UnixTime) -> bool {
    let content = certificate.tbs_certificate();
    let is_ca = match content.get_extension::<BasicConstraints>() {
        Ok(Some((_, constraints))) => constraints.ca && constraints.path_len_constraint.is_none_or(|max| depth <= max),
        _ => content.version() == Version::V1 && content.subject() == content.issuer(),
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
        } else if certificate.tbs_certificate().version() == Version::V1 {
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
        let mut of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        if !of_scheme.any(|(_, algorithms)| has_signed(&certificate, algorithms, message, signed.signature())) {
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
        let key = parse(der)?.tbs_certificate().subject_public_key_info().to_der();
        let key = key.map_err(|_| CertificateError::BadEncoding)?;
        verify_tls13_signature_with_raw_key(message, &key.into(), signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse(der: &[u8]) -> Result<Certificate, CertificateError> {
    Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)
}

fn is_signed_by(
    issued: &Certificate,
    issuer: &Certificate,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
) -> bool {
    let signed = issued.tbs_certificate().to_der();
    signed.is_ok_and(|signed| has_signed(issuer, algorithms, &signed, issued.signature().raw_bytes()))
}

fn has_signed(
    signer: &Certificate,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = signer.tbs_certificate().subject_public_key_info();
    let Ok(key_type) = Any::encode_from(&key.algorithm) else { return false };
    let mut for_key = algorithms.iter().filter(|algorithm| *algorithm.public_key_alg_id() == *key_type.value());
    for_key.any(|algorithm| algorithm.verify_signature(key.subject_public_key.raw_bytes(), message, signature).is_ok())
}

fn check_validity(certificate: &Certificate, now: UnixTime) -> Result<(), CertificateError> {
    let validity = certificate.tbs_certificate().validity();
    if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
        return Err(CertificateError::NotValidYet);
    }
    if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

fn is_unconstrained(der: &CertificateDer<'_>) -> bool {
    parse(der).is_ok_and(|certificate| certificate.tbs_certificate().get_extension::<NameConstraints>() == Ok(None))
}

/// Returns whether a certificate has no alternative name of the same type as this one.
fn lacks_names_like(certificate: &Certificate, name: &ServerName<'_>) -> bool {
    let is_like = |listed: &GeneralName| match name {
        ServerName::IpAddress(_) => matches!(listed, GeneralName::IpAddress(_)),
        _ => matches!(listed, GeneralName::DnsName(_)),
    };
    let names = certificate.tbs_certificate().get_extension::<SubjectAltName>();
    names.is_ok_and(|names| names.is_none_or(|(_, names)| !names.0.iter().any(is_like)))
}

fn has_common_name(certificate: &Certificate, name: &ServerName<'_>) -> bool {
    let mut attributes = certificate.tbs_certificate().subject().iter();
    let Some(common) = attributes.find(|attribute| attribute.oid == COMMON_NAME) else { return false };
    let common = common.value.value();
    match (common.strip_prefix(b"*."), name) {
        (Some(domain), ServerName::DnsName(name)) => {
            name.as_ref().split_once('.').is_some_and(|(_, parent)| domain.eq_ignore_ascii_case(parent.as_bytes()))
        }
        _ => common.eq_ignore_ascii_case(name.to_str().as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A signature is checked against these bytes, also if a year before 2050 has four digits.
    #[test]
    fn certificate_is_encoded_as_it_was_read() {
        let mut params = rcgen::CertificateParams::default();
        params.not_after = rcgen::date_time_ymd(2050, 1, 1);
        let mut der = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().to_vec();
        let date = der.array_windows().position(|bytes| bytes == b"20500101").unwrap();
        der[date..][..4].copy_from_slice(b"2049");
        assert_eq!(parse(&der).unwrap().to_der().unwrap(), der);
    }
}
