//! Certificates of a user's PKI: parses the PEM files, and verifies the certificates of this node and of its peers.

pub(super) mod blocks;
mod revocations;
pub mod x509;

use std::sync::Arc;
use std::{ptr, slice};

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, DnsName, PrivateKeyDer, ServerName, TrustAnchor, UnixTime};
use rustls::sign::CertifiedKey;
use sha2::{Digest, Sha256};
use webpki::{
    EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, KeyUsage, RequiredEkuNotFoundContext,
    VerifiedPath,
};

use self::blocks::Blocks;
use self::revocations::Revocations;
pub(crate) use self::revocations::lost_lists;
use self::x509::Certificate;
pub(super) use self::x509::Validity;
use super::{Leaf, crypto};
use crate::error::{AuthError, IdentityError};
use crate::id::{ClusterName, HostName, NodeName};
use crate::identity::{CertificateFault, CertificateNames, MAX_CERTIFICATES, Pem};

/// Maximum size of a certificate, in bytes. Typical ones have one or two thousand.
pub(super) const MAX_CERTIFICATE: usize = 16 * 1024;

/// Maximum number of trusted authorities.
const MAX_AUTHORITIES: usize = 64;

/// Authorities of a PKI, with their revocation lists.
pub(super) struct Pki {
    anchors: Vec<TrustAnchor<'static>>,
    /// Certificates of the anchors, in the same order.
    authorities: Vec<Certificate>,
    /// For each anchor, whether another one revoked it. A file of authorities may contain intermediate ones.
    is_revoked: Vec<bool>,
    revocations: Revocations,
    names: CertificateNames,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Pki {
    /// Parses the files of an identity, and verifies the certificate of this node as a peer would.
    pub(super) fn load(
        pem: &Pem,
        cluster: &ClusterName,
        node: &NodeName,
        now: UnixTime,
    ) -> Result<(Self, Leaf), IdentityError> {
        let (pki, chain, key) = Self::read(pem)?;
        let (spki, validity) =
            pki.verify_own(&chain, cluster, node, now).map_err(|fault| pem.certificate.invalid(fault))?;
        let key = certified_key(chain, &key).map_err(|fault| pem.key.invalid(fault))?;
        Ok((pki, Leaf { key: Arc::new(key), spki, validity }))
    }

    /// Like [`load`](Self::load), for a node that keeps its certificate and its key.
    pub(super) fn load_without_key(pem: &Pem) -> Result<Self, IdentityError> {
        Ok(Self::read(pem)?.0)
    }

    /// Also returns the certificates of this node, and the content of its key file.
    fn read(pem: &Pem) -> Result<(Self, Vec<CertificateDer<'static>>, Blocks), IdentityError> {
        // OpenSSL also reads revocation lists from the files of certificates, so they apply wherever they are.
        let mut lists = Vec::new();
        let mut read = |source| {
            let mut blocks = Blocks::read(source)?;
            let has_list = !blocks.revocations.is_empty();
            lists.extend(blocks.revocations.drain(..).map(|list| (source, list)));
            Ok::<_, IdentityError>((blocks, has_list))
        };
        let roots = read(&pem.authorities)?.0.certificates;
        let mut chain = read(&pem.certificate)?.0.certificates;
        let (key, _) = read(&pem.key)?;
        for source in &pem.revocations {
            if let (_, false) = read(source)? {
                return Err(source.invalid(CertificateFault::NoList));
            }
        }

        let (anchors, authorities) = anchors(&roots).map_err(|fault| pem.authorities.invalid(fault))?;
        let own = parse(&chain, MAX_CERTIFICATES).map_err(|fault| pem.certificate.invalid(fault))?;
        // TLS sends the certificate of the node first. The file may have any order.
        chain[..=own.iter().position(|own| !own.is_authority).unwrap_or(0)].rotate_right(1);
        let intermediates: Vec<_> = own.into_iter().filter(|own| own.is_authority).collect();

        let algorithms = crypto().signature_verification_algorithms;
        let revocations = Revocations::read(lists, &authorities, &intermediates, algorithms)?;
        let is_revoked = revocations.of_authorities(&authorities);
        Ok((Self { anchors, authorities, is_revoked, revocations, names: pem.names, algorithms }, chain, key))
    }

    pub(super) fn names(&self) -> CertificateNames {
        self.names
    }

    /// Returns the hash of the key of this node, and the validity of each certificate below the trusted authority.
    fn verify_own(
        &self,
        chain: &[CertificateDer<'_>],
        cluster: &ClusterName,
        node: &NodeName,
        now: UnixTime,
    ) -> Result<([u8; 32], Vec<Validity>), CertificateFault> {
        let (leaf, rest) = chain.split_first().ok_or(CertificateFault::NoCertificate)?;
        if chain.iter().any(|certificate| certificate.len() > MAX_CERTIFICATE) {
            return Err(CertificateFault::TooLarge { max: MAX_CERTIFICATE });
        }
        let leaf = EndEntityCert::try_from(leaf).map_err(|error| self.fault(&error, &[]))?;
        let path = self.verify(&leaf, rest, now).map_err(|error| self.fault(&error, chain))?;
        if !self.is_for(&leaf, cluster, node) {
            let wanted = match self.names {
                CertificateNames::Uri => format!("the URI {}", uri_of(cluster, node)),
                _ => format!("the host of {node}"),
            };
            return Err(CertificateFault::Name { wanted });
        }
        let path = certificates_of(&path).map_err(|_| CertificateFault::Malformed)?;
        Ok((Sha256::digest(leaf.subject_public_key_info()).into(), path.iter().map(|own| own.validity).collect()))
    }

    /// Returns an error if the certificate of a peer is invalid.
    pub(super) fn verify_chain(
        &self,
        leaf: &EndEntityCert<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), AuthError> {
        let Err(error) = self.verify(leaf, rest, now) else { return Ok(()) };
        // A TLS alert cannot carry the reason. Anyone can cause this event, so it is no warning.
        tracing::debug!(target: "distribute::trust", reason = self.fault(&error, &[]).to_string(), "peer certificate rejected");
        Err(match error {
            // A self-signed certificate has no issuer that could be trusted.
            webpki::Error::UnknownIssuer if leaf.issuer() == leaf.subject() => AuthError::InvalidCertificate,
            error if is_of_namesake(&error) => AuthError::UnknownIssuer,
            error => error_for(&error),
        })
    }

    fn verify<'p>(
        &'p self,
        leaf: &'p EndEntityCert<'p>,
        rest: &'p [CertificateDer<'p>],
        now: UnixTime,
    ) -> Result<VerifiedPath<'p>, webpki::Error> {
        let check = |path: &VerifiedPath<'_>| self.check_revocations(path);
        let verify = |anchors| {
            leaf.verify_for_usage(self.algorithms.all, anchors, rest, now, Usages::BothOrNone, None, Some(&check))
        };
        verify(&self.anchors).map_err(|error| {
            if !is_of_namesake(&error) {
                return error;
            }
            // webpki prefers this error to any error in the path to the true issuer.
            let mut errors = self.anchors.iter().filter_map(|anchor| verify(slice::from_ref(anchor)).err());
            errors.find(|error| !is_of_namesake(error) && *error != webpki::Error::UnknownIssuer).unwrap_or(error)
        })
    }

    /// Checks each certificate of a path whose signatures are valid.
    fn check_revocations(&self, path: &VerifiedPath<'_>) -> Result<(), webpki::Error> {
        if self.revocations.is_empty() {
            return Ok(());
        }
        let anchor = self.anchors.iter().position(|anchor| ptr::eq(anchor, path.anchor()));
        let anchor = anchor.ok_or(webpki::Error::UnknownIssuer)?;
        if self.is_revoked[anchor] {
            return Err(webpki::Error::CertRevoked);
        }
        let path = certificates_of(path)?;
        let issuers = path.iter().skip(1).chain([&self.authorities[anchor]]);
        path.iter()
            .zip(issuers)
            .try_for_each(|(certificate, issuer)| self.revocations.check(&certificate.serial, issuer))
    }

    /// Describes an error of the validation. `chain` may be empty, and only refines the result.
    fn fault(&self, error: &webpki::Error, chain: &[CertificateDer<'_>]) -> CertificateFault {
        use webpki::Error;
        let has_weak_issuer = || {
            let chain: Vec<_> = chain.iter().filter_map(|der| Certificate::parse(der)).collect();
            let mut weak = self.authorities.iter().chain(&chain).filter(|issuer| issuer.has_short_rsa_key());
            weak.any(|issuer| chain.iter().any(|signed| signed.issuer == issuer.subject))
        };
        match error {
            Error::CertExpired { .. } => CertificateFault::Expired,
            Error::CertNotValidYet { .. } => CertificateFault::NotYetValid,
            Error::InvalidCertValidity => CertificateFault::NeverValid,
            Error::CertRevoked => CertificateFault::Revoked,
            Error::IssuerNotCrlSigner => CertificateFault::NotListSigner,
            Error::InvalidCrlSignatureForPublicKey => CertificateFault::ListSignature,
            Error::CaUsedAsEndEntity => CertificateFault::IsAuthority,
            Error::EndEntityUsedAsCa => CertificateFault::IssuerNotAuthority,
            Error::RequiredEkuNotFoundContext(_) | Error::EmptyEkuExtension => CertificateFault::Usages,
            Error::InvalidSignatureForPublicKey if has_weak_issuer() => CertificateFault::WeakIssuer,
            Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => CertificateFault::UnknownIssuer,
            Error::UnsupportedSignatureAlgorithmContext(context) => {
                x509::unsupported_algorithm(&context.signature_algorithm_id)
            }
            Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => CertificateFault::IssuerKeyKind,
            Error::NameConstraintViolation => CertificateFault::NameConstraint,
            Error::PathLenConstraintViolated => CertificateFault::PathLength,
            Error::UnsupportedCriticalExtension => CertificateFault::CriticalExtension,
            Error::UnsupportedCertVersion => CertificateFault::Version,
            Error::BadDer | Error::BadDerTime | Error::TrailingData(_) => CertificateFault::Malformed,
            error => CertificateFault::Other(error.to_string()),
        }
    }

    /// Returns whether the certificate is for this node.
    pub(super) fn is_for(&self, leaf: &EndEntityCert<'_>, cluster: &ClusterName, node: &NodeName) -> bool {
        match self.names {
            CertificateNames::Host => {
                let host = match node.host_name() {
                    HostName::Ip(ip) => Some(ServerName::IpAddress(ip.into())),
                    HostName::Dns(name) => DnsName::try_from(name).ok().map(ServerName::DnsName),
                };
                host.is_some_and(|host| leaf.verify_is_valid_for_subject_name(&host).is_ok())
            }
            CertificateNames::Uri => {
                let wanted = uri_of(cluster, node);
                leaf.valid_uri_names().any(|uri| uri == wanted)
            }
            CertificateNames::Any => true,
        }
    }
}

/// Parses the certificates of a file.
fn parse(certificates: &[CertificateDer<'_>], max: usize) -> Result<Vec<Certificate>, CertificateFault> {
    let parse = |der: &CertificateDer<'_>| match Certificate::parse(der) {
        Some(certificate) if certificate.version == 3 => Ok(certificate),
        Some(_) => Err(CertificateFault::Version),
        None => Err(CertificateFault::Malformed),
    };
    match certificates.len() {
        0 => Err(CertificateFault::NoCertificate),
        count if count > max => Err(CertificateFault::TooMany { max }),
        _ => certificates.iter().map(parse).collect(),
    }
}

/// Parses the trusted authorities. Other certificates are rejected, because a trusted certificate may sign nodes.
fn anchors(roots: &[CertificateDer<'_>]) -> Result<(Vec<TrustAnchor<'static>>, Vec<Certificate>), CertificateFault> {
    let anchor = |(der, certificate): (_, Certificate)| match webpki::anchor_from_trusted_cert(der) {
        Err(_) => Err(CertificateFault::Malformed),
        // The key usages of a trust anchor do not restrict it (RFC 5280, section 6.1.1).
        Ok(anchor) if certificate.is_authority => {
            Ok((anchor.to_owned(), Certificate { may_sign_lists: true, ..certificate }))
        }
        Ok(_) => Err(CertificateFault::NotAuthority),
    };
    roots.iter().zip(parse(roots, MAX_AUTHORITIES)?).map(anchor).collect()
}

/// Returns the certificates of a path, from that of the node to the last one below the trusted authority.
fn certificates_of(path: &VerifiedPath<'_>) -> Result<Vec<Certificate>, webpki::Error> {
    let path = [&**path.end_entity()].into_iter().chain(path.intermediate_certificates());
    path.map(|certificate| Certificate::parse(&certificate.der()).ok_or(webpki::Error::BadDer)).collect()
}

/// Combines a chain with the first key of a file.
fn certified_key(chain: Vec<CertificateDer<'static>>, file: &Blocks) -> Result<CertifiedKey, CertificateFault> {
    let missing = if file.has_encrypted_key { CertificateFault::EncryptedKey } else { CertificateFault::NoKey };
    let key = PrivateKeyDer::try_from(&file.keys.first().ok_or(missing)?[..]).map_err(|_| CertificateFault::KeyKind)?;
    let signer = crypto().key_provider.load_private_key(key.clone_key());
    let key = CertifiedKey::new(chain, signer.map_err(|_| CertificateFault::KeyKind)?);
    key.keys_match().map_err(|_| CertificateFault::KeyMismatch)?;
    Ok(key)
}

/// Returns whether an authority with the name of the issuer, but with another key, causes this error.
fn is_of_namesake(error: &webpki::Error) -> bool {
    use webpki::Error::{InvalidSignatureForPublicKey, UnsupportedSignatureAlgorithmForPublicKeyContext};
    matches!(error, InvalidSignatureForPublicKey | UnsupportedSignatureAlgorithmForPublicKeyContext(_))
}

/// Returns the URI in the certificate of a node. Non-ASCII and reserved characters are percent-encoded (RFC 3986).
/// Names contain no `/`.
pub fn uri_of(cluster: &dyn std::fmt::Display, node: &NodeName) -> String {
    let mut uri = format!("distribute://{cluster}/");
    for byte in node.as_str().bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' | b'@' | b':' | b'[' | b']' => {
                uri.push(char::from(byte));
            }
            _ => uri.push_str(&format!("%{byte:02X}")),
        }
    }
    uri
}

/// Converts an error of the chain validation.
pub(super) fn error_for(error: &webpki::Error) -> AuthError {
    match error {
        webpki::Error::CertExpired { .. } | webpki::Error::CertNotValidYet { .. } => AuthError::Expired,
        webpki::Error::CertRevoked => AuthError::Revoked,
        webpki::Error::UnknownIssuer => AuthError::UnknownIssuer,
        _ => AuthError::InvalidCertificate,
    }
}

/// Requires a certificate to be valid for servers and clients (RFC 5280, section 4.2.1.12).
#[derive(Clone, Copy)]
pub(super) enum Usages {
    /// The certificate must list both usages.
    Both,
    /// The certificate may also omit the extension.
    BothOrNone,
}

impl ExtendedKeyUsageValidator for Usages {
    fn validate(&self, purposes: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        // Object identifiers 1.3.6.1.5.5.7.3.1 and 1.3.6.1.5.5.7.3.2.
        const SERVER: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
        const CLIENT: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];
        let mut server = false;
        let mut client = false;
        let mut any = false;
        for purpose in purposes {
            let purpose = purpose?;
            any = true;
            server |= purpose == KeyPurposeId::new(SERVER);
            client |= purpose == KeyPurposeId::new(CLIENT);
        }
        if server && client || !any && matches!(self, Self::BothOrNone) {
            return Ok(());
        }
        let required = KeyUsage::required(if server { CLIENT } else { SERVER });
        Err(webpki::Error::RequiredEkuNotFoundContext(RequiredEkuNotFoundContext { required, present: Vec::new() }))
    }
}
