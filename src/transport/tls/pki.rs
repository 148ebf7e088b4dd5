//! Certificates of a user's PKI: parses the PEM files, and verifies the certificates of this node and of its peers.

use std::sync::Arc;
use std::time::Duration;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, DnsName, PrivateKeyDer, ServerName, TrustAnchor, UnixTime,
};
use rustls::sign::CertifiedKey;
use sha2::{Digest, Sha256};
use webpki::{
    BorrowedCertRevocationList, CertRevocationList, EndEntityCert, ExpirationPolicy, ExtendedKeyUsageValidator,
    KeyPurposeId, KeyPurposeIdIter, KeyUsage, RequiredEkuNotFoundContext, RevocationCheckDepth,
    RevocationOptionsBuilder, UnknownStatusPolicy,
};

use super::{Leaf, provider};
use crate::error::{AuthError, IdentityError};
use crate::id::{ClusterName, HostName, NodeName};
use crate::identity::{CertificateFault, CertificateNames, MAX_CERTIFICATES, Pem, PemText};

/// Maximum size of a certificate, in bytes. Typical ones have one or two thousand.
pub(super) const MAX_CERTIFICATE: usize = 16 * 1024;

/// Maximum number of trusted authorities.
const MAX_AUTHORITIES: usize = 64;

/// A time after the expiry of any certificate.
const END_OF_TIME: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(u64::MAX));

/// Authorities of a PKI, with their revocation lists.
pub(super) struct Pki {
    anchors: Vec<TrustAnchor<'static>>,
    revocations: Vec<CertRevocationList<'static>>,
    names: CertificateNames,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Pki {
    /// Parses the authorities and their revocation lists.
    pub(super) fn read(pem: &Pem) -> Result<Self, IdentityError> {
        let authorities = certificates(&pem.authorities, MAX_AUTHORITIES)?;
        let anchors = authorities.iter().map(anchor).collect::<Result<_, _>>();
        let lists = pem.revocations.iter().map(revocations);
        Ok(Self {
            anchors: anchors.map_err(|fault| pem.authorities.invalid(fault))?,
            revocations: lists.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect(),
            names: pem.names,
            algorithms: provider::default_provider().signature_verification_algorithms,
        })
    }

    pub(super) fn names(&self) -> CertificateNames {
        self.names
    }

    /// Parses the certificate and key of this node, and verifies them as a peer would.
    pub(super) fn own_leaf(
        &self,
        pem: &Pem,
        cluster: &ClusterName,
        node: &NodeName,
        now: UnixTime,
    ) -> Result<Leaf, IdentityError> {
        let chain = certificates(&pem.certificate, MAX_CERTIFICATES)?;
        let invalid = |fault| pem.certificate.invalid(fault);
        let (leaf, rest) = chain.split_first().ok_or_else(|| invalid(CertificateFault::NoCertificate))?;
        if chain.iter().any(|certificate| certificate.len() > MAX_CERTIFICATE) {
            return Err(invalid(CertificateFault::Malformed));
        }
        let leaf = EndEntityCert::try_from(leaf).map_err(|_| invalid(CertificateFault::Malformed))?;
        self.verify(&leaf, rest, now).map_err(|error| invalid(fault(&error)))?;
        if !self.is_for(&leaf, cluster, node) {
            let wanted = match self.names {
                CertificateNames::Uri => format!("the URI {}", uri_of(cluster, node)),
                _ => format!("the host of {node}"),
            };
            return Err(invalid(CertificateFault::Name { wanted }));
        }
        let key =
            PrivateKeyDer::from_pem_slice(pem.key.bytes()).map_err(|_| pem.key.invalid(CertificateFault::NoKey))?;
        let signer = provider::default_provider().key_provider.load_private_key(key);
        let signer = signer.map_err(|_| pem.key.invalid(CertificateFault::KeyKind))?;
        let spki = Sha256::digest(leaf.subject_public_key_info()).into();
        let not_after = self.not_after(&leaf, rest);
        let key = CertifiedKey::new(chain.clone(), signer);
        key.keys_match().map_err(|_| pem.key.invalid(CertificateFault::KeyMismatch))?;
        Ok(Leaf { key: Arc::new(key), spki, not_after })
    }

    /// Returns an error if the certificate of a peer is invalid.
    pub(super) fn verify_chain(
        &self,
        leaf: &EndEntityCert<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), AuthError> {
        self.verify(leaf, rest, now).map_err(|error| match error {
            // A self-signed certificate has no issuer that could be trusted.
            webpki::Error::UnknownIssuer if leaf.issuer() == leaf.subject() => AuthError::InvalidCertificate,
            // The issuer has the same name as a trusted authority, but another key.
            webpki::Error::InvalidSignatureForPublicKey => AuthError::UnknownIssuer,
            error => error_for(&error),
        })
    }

    fn verify(
        &self,
        leaf: &EndEntityCert<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), webpki::Error> {
        let lists: Vec<_> = self.revocations.iter().collect();
        // Authorities without a revocation list are accepted, and expired lists still count.
        let revocation = RevocationOptionsBuilder::new(&lists).ok().map(|options| {
            options
                .with_depth(RevocationCheckDepth::Chain)
                .with_status_policy(UnknownStatusPolicy::Allow)
                .with_expiration_policy(ExpirationPolicy::Ignore)
                .build()
        });
        let algorithms = self.algorithms.all;
        leaf.verify_for_usage(algorithms, &self.anchors, rest, now, Usages::BothOrNone, revocation, None).map(drop)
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

    /// Returns when a valid chain expires.
    fn not_after(&self, leaf: &EndEntityCert<'_>, rest: &[CertificateDer<'_>]) -> Option<UnixTime> {
        // webpki returns the expiry time of the first expired certificate that it finds, and checks the leaf first.
        let own = expired_at(&self.verify(leaf, rest, END_OF_TIME))?;
        Some(expired_at(&self.verify(leaf, rest, own)).map_or(own, |earlier| earlier.min(own)))
    }
}

/// Parses the certificates in a PEM text.
fn certificates(pem_text: &PemText, max: usize) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let mut certificates = Vec::new();
    for certificate in CertificateDer::pem_slice_iter(pem_text.bytes()) {
        certificates.push(certificate.map_err(|_| pem_text.invalid(CertificateFault::NotPem))?);
        if certificates.len() > max {
            return Err(pem_text.invalid(CertificateFault::TooMany { max }));
        }
    }
    if certificates.is_empty() {
        return Err(pem_text.invalid(CertificateFault::NoCertificate));
    }
    Ok(certificates)
}

/// Parses a trusted authority. Other certificates are rejected, because a trusted certificate may sign nodes.
fn anchor(certificate: &CertificateDer<'static>) -> Result<TrustAnchor<'static>, CertificateFault> {
    let anchor = webpki::anchor_from_trusted_cert(certificate).map_err(|_| CertificateFault::Malformed)?.to_owned();
    let is_authority = match EndEntityCert::try_from(certificate) {
        Ok(parsed) => {
            // webpki checks whether a certificate is an authority after its dates and before its issuer.
            let check = |at| parsed.verify_for_usage(&[], &[], &[], at, Usages::BothOrNone, None, None).map(drop);
            let last_day = expired_at(&check(END_OF_TIME)).ok_or(CertificateFault::Malformed)?;
            matches!(check(last_day), Err(webpki::Error::CaUsedAsEndEntity))
        }
        // Authorities may have constraints that webpki does not support in end-entity certificates.
        Err(webpki::Error::UnsupportedCriticalExtension) => true,
        Err(_) => false,
    };
    if is_authority { Ok(anchor) } else { Err(CertificateFault::NotAuthority) }
}

/// Parses revocation lists: any number in PEM, or one in DER.
fn revocations(pem_text: &PemText) -> Result<Vec<CertRevocationList<'static>>, IdentityError> {
    let list = |der: &[u8]| {
        let list = BorrowedCertRevocationList::from_der(der).and_then(|list| list.to_owned());
        list.map(CertRevocationList::from).map_err(|_| pem_text.invalid(CertificateFault::Revocations))
    };
    let sections: Result<Vec<_>, pem::Error> = CertificateRevocationListDer::pem_slice_iter(pem_text.bytes()).collect();
    match sections {
        Ok(sections) if !sections.is_empty() => sections.iter().map(|section| list(section)).collect(),
        _ => Ok(vec![list(pem_text.bytes())?]),
    }
}

fn expired_at(verified: &Result<(), webpki::Error>) -> Option<UnixTime> {
    match verified {
        Err(webpki::Error::CertExpired { not_after, .. }) => Some(*not_after),
        _ => None,
    }
}

fn fault(error: &webpki::Error) -> CertificateFault {
    match error {
        webpki::Error::CertExpired { .. } => CertificateFault::Expired,
        webpki::Error::CertNotValidYet { .. } => CertificateFault::NotYetValid,
        webpki::Error::CertRevoked => CertificateFault::Revoked,
        webpki::Error::CaUsedAsEndEntity => CertificateFault::IsAuthority,
        webpki::Error::RequiredEkuNotFoundContext(_) | webpki::Error::EmptyEkuExtension => CertificateFault::Usages,
        webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => CertificateFault::UnknownIssuer,
        _ => CertificateFault::Malformed,
    }
}

/// Returns the URI in the certificate of a node. Non-ASCII and reserved characters are percent-encoded (RFC 3986).
/// Names contain no `/`.
fn uri_of(cluster: &ClusterName, node: &NodeName) -> String {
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
        let (mut server, mut client, mut any) = (false, false, false);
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
