//! Trust policy: which certificates are accepted.

use std::collections::{BTreeSet, VecDeque};
use std::slice;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustls::SignatureScheme;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use sha2::{Digest, Sha256};
use webpki::{EndEntityCert, KeyUsage};

use super::pki::{Pki, Usages, error_for};
use super::{ALPN, GUEST_ALPN, crypto};
use crate::error::AuthError;
use crate::id::{ClusterName, NodeName};
use crate::identity::{AllowList, CertificateNames, HelloKey, KeyFingerprint, certificate_name};

/// Maximum number of cookies that a node trusts at the same time. A rotation needs two, and each one makes handshakes
/// slower.
pub(super) const MAX_EPOCHS: usize = 4;

/// Trusted certificate authorities, and the nodes that may connect.
pub(super) struct TrustPolicy {
    roots: Roots,
    algorithms: WebPkiSupportedAlgorithms,
    allowed: Option<Arc<AllowList>>,
    blocked: Arc<BTreeSet<KeyFingerprint>>,
    /// Recently accepted chains. Each chain is checked by TLS and again in the HELLO exchange. A change of the trust
    /// creates a new `TrustPolicy` with an empty cache.
    accepted: Mutex<VecDeque<Accepted>>,
}

/// Trusted authorities.
#[derive(Clone)]
pub(super) enum Roots {
    /// Authorities derived from cookies. Several of them let a cluster change its cookie node by node.
    Cookies(Vec<TrustedCookie>),
    /// Authorities of a PKI, and the keys of the cookies that are required in addition.
    Pki { pki: Arc<Pki>, proofs: Vec<HelloKey> },
    /// The authority of guests and gates. Members never have it.
    #[cfg_attr(not(feature = "guests"), allow(dead_code))]
    Guests { anchor: TrustAnchor<'static>, peers: Side },
}

/// One end of a connection between a guest and a gate.
#[derive(Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "guests"), allow(dead_code))]
pub(super) enum Side {
    Gate,
    Guest,
}

impl Side {
    /// Checks that the authority has signed a certificate for this side. Its dates have no meaning.
    pub(super) fn verify(self, leaf: &EndEntityCert<'_>, anchor: &TrustAnchor<'_>) -> Result<(), AuthError> {
        let usage = if self == Self::Gate { KeyUsage::server_auth() } else { KeyUsage::client_auth() };
        let time = UnixTime::since_unix_epoch(Duration::ZERO);
        match leaf.verify_for_usage(ed25519().all, slice::from_ref(anchor), &[], time, usage, None, None) {
            Ok(_) => Ok(()),
            Err(webpki::Error::InvalidSignatureForPublicKey) => Err(AuthError::WrongCookie),
            Err(error) => Err(error_for(&error)),
        }
    }
}

/// Authority and proof key of one cookie.
#[derive(Clone)]
pub(super) struct TrustedCookie {
    pub(super) anchor: TrustAnchor<'static>,
    pub(super) hello: HelloKey,
}

/// Hash of a chain, index of the cookie that it belongs to, and time of the check.
type Accepted = ([u8; 32], usize, UnixTime);

/// Maximum number of cached chains: the number of concurrent handshakes.
const MAX_ACCEPTED: usize = 128;

/// Lifetime of a cached chain in seconds: the maximum duration of a handshake.
const ACCEPTED_FOR: u64 = 5;

impl TrustPolicy {
    pub(super) fn new(roots: Roots, allowed: Option<Arc<AllowList>>, blocked: Arc<BTreeSet<KeyFingerprint>>) -> Self {
        let algorithms = match &roots {
            Roots::Cookies(epochs) => {
                assert!((1..=MAX_EPOCHS).contains(&epochs.len()), "a node trusts one to four epochs");
                ed25519()
            }
            Roots::Guests { .. } => ed25519(),
            Roots::Pki { .. } => crypto().signature_verification_algorithms,
        };
        Self { roots, algorithms, allowed, blocked, accepted: Mutex::default() }
    }

    pub(super) fn with_roots(&self, roots: Roots) -> Self {
        Self::new(roots, self.allowed.clone(), self.blocked.clone())
    }

    pub(super) fn with_allowed(&self, allowed: Option<Arc<AllowList>>) -> Self {
        Self::new(self.roots.clone(), allowed, self.blocked.clone())
    }

    pub(super) fn with_blocked(&self, blocked: Arc<BTreeSet<KeyFingerprint>>) -> Self {
        Self::new(self.roots.clone(), self.allowed.clone(), blocked)
    }

    pub(super) fn again(&self) -> Self {
        self.with_roots(self.roots.clone())
    }

    pub(super) fn roots(&self) -> &Roots {
        &self.roots
    }

    pub(super) fn allowed(&self) -> Option<&AllowList> {
        self.allowed.as_deref()
    }

    pub(super) fn blocked(&self) -> &BTreeSet<KeyFingerprint> {
        &self.blocked
    }

    pub(super) fn algorithms(&self) -> &WebPkiSupportedAlgorithms {
        &self.algorithms
    }

    pub(super) fn alpn(&self) -> &'static [u8] {
        if matches!(self.roots, Roots::Guests { .. }) { GUEST_ALPN } else { ALPN }
    }

    /// Returns the proof keys of the accepted cookies.
    pub(super) fn proofs(&self) -> Box<dyn Iterator<Item = &HelloKey> + '_> {
        match &self.roots {
            Roots::Cookies(epochs) => Box::new(epochs.iter().map(|epoch| &epoch.hello)),
            Roots::Pki { proofs, .. } => Box::new(proofs.iter()),
            Roots::Guests { .. } => Box::new(std::iter::empty()),
        }
    }

    /// Returns whether members can be distinguished from other holders of certificates.
    pub(super) fn can_identify_members(&self, has_cookie: bool) -> bool {
        let Roots::Pki { pki, .. } = &self.roots else { return true };
        has_cookie
            || match pki.names() {
                CertificateNames::Uri => true,
                CertificateNames::Host => self.allowed.is_some(),
                // Any certificate is valid for any name, so names do not identify members.
                CertificateNames::Any => self.allowed().is_some_and(AllowList::demands_keys),
            }
    }

    /// Returns the keys that are valid for the proof of the peer, or the reason why its certificate is rejected.
    ///
    /// The check is the same in both directions, because a node uses one certificate as client and as server.
    pub(super) fn verify_chain(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<Vec<HelloKey>, AuthError> {
        let mut hash = Sha256::new();
        for certificate in chain {
            hash.update((certificate.len() as u64).to_be_bytes());
            hash.update(certificate);
        }
        let hash = hash.finalize().into();
        if let Some(at) = self.recently_accepted(&hash, now) {
            return Ok(self.proofs_of(at));
        }
        let at = self.epoch_of(chain, now)?;
        // PKI certificates expire, so they are checked each time.
        if !matches!(self.roots, Roots::Pki { .. }) {
            let mut accepted = self.accepted.lock().unwrap_or_else(PoisonError::into_inner);
            accepted.truncate(MAX_ACCEPTED - 1);
            accepted.push_front((hash, at, now));
        }
        Ok(self.proofs_of(at))
    }

    fn epoch_of(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<usize, AuthError> {
        let (leaf, rest) = chain.split_first().ok_or(AuthError::NoCertificate)?;
        self.check_size(chain)?;
        let leaf = EndEntityCert::try_from(leaf).map_err(|_| AuthError::InvalidCertificate)?;
        let at = match &self.roots {
            Roots::Cookies(epochs) => self.verify_with_cookies(epochs, &leaf, now)?,
            Roots::Pki { pki, .. } => {
                pki.verify_chain(&leaf, rest, now)?;
                0
            }
            Roots::Guests { anchor, peers } => {
                peers.verify(&leaf, anchor)?;
                0
            }
        };
        let key = KeyFingerprint::from_bytes(Sha256::digest(leaf.subject_public_key_info()).into());
        if self.blocked.contains(&key) {
            return Err(AuthError::Revoked);
        }
        if self.allowed().is_some_and(|allowed| !allowed.may_admit_key(key)) {
            return Err(AuthError::NotAllowed);
        }
        Ok(at)
    }

    fn check_size(&self, chain: &[CertificateDer<'_>]) -> Result<(), AuthError> {
        let (count, size) = match &self.roots {
            // The authority signs nodes directly, so a longer chain is never valid.
            Roots::Cookies(_) | Roots::Guests { .. } => (1, usize::MAX),
            Roots::Pki { .. } => (crate::identity::MAX_CERTIFICATES, super::pki::MAX_CERTIFICATE),
        };
        let fits = chain.len() <= count && chain.iter().all(|certificate| certificate.len() <= size);
        if fits { Ok(()) } else { Err(AuthError::InvalidCertificate) }
    }

    fn verify_with_cookies(
        &self,
        epochs: &[TrustedCookie],
        leaf: &EndEntityCert<'_>,
        now: UnixTime,
    ) -> Result<usize, AuthError> {
        let mut refused = AuthError::UnknownIssuer;
        for (at, epoch) in epochs.iter().enumerate() {
            let anchor = slice::from_ref(&epoch.anchor);
            match leaf.verify_for_usage(self.algorithms.all, anchor, &[], now, Usages::Both, None, None) {
                Ok(_) => return Ok(at),
                Err(webpki::Error::UnknownIssuer) => {}
                Err(webpki::Error::InvalidSignatureForPublicKey) => refused = AuthError::WrongCookie,
                Err(error) => refused = error_for(&error),
            }
        }
        Err(refused)
    }

    fn proofs_of(&self, at: usize) -> Vec<HelloKey> {
        match &self.roots {
            Roots::Cookies(epochs) => epochs.get(at).map(|epoch| epoch.hello.clone()).into_iter().collect(),
            Roots::Pki { proofs, .. } => proofs.clone(),
            Roots::Guests { .. } => Vec::new(),
        }
    }

    fn recently_accepted(&self, hash: &[u8; 32], now: UnixTime) -> Option<usize> {
        let accepted = self.accepted.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, at, then) = accepted.iter().find(|(accepted, ..)| accepted == hash)?;
        (now.as_secs().checked_sub(then.as_secs())? <= ACCEPTED_FOR).then_some(*at)
    }

    /// Returns an error if the certificate is not for this node, or if the node may not connect.
    pub(super) fn admits(
        &self,
        leaf: &EndEntityCert<'_>,
        spki: [u8; 32],
        cluster: &ClusterName,
        node: &NodeName,
    ) -> Result<(), AuthError> {
        let is_named = match &self.roots {
            Roots::Cookies(_) | Roots::Guests { peers: Side::Gate, .. } => {
                only_dns_name(leaf) == Some(&*certificate_name(cluster, node))
            }
            Roots::Pki { pki, .. } => pki.is_for(leaf, cluster, node),
            // The gate checks the name together with the rest of the grant.
            Roots::Guests { peers: Side::Guest, .. } => true,
        };
        if !is_named {
            return Err(AuthError::NameMismatch);
        }
        match self.allowed() {
            Some(allowed) if !allowed.is_allowed(node, KeyFingerprint::from_bytes(spki)) => Err(AuthError::NotAllowed),
            _ => Ok(()),
        }
    }
}

/// Returns the DNS name of a certificate that has exactly one. It may be a wildcard, which equals no node name.
fn only_dns_name<'a>(certificate: &EndEntityCert<'a>) -> Option<&'a str> {
    let mut names = certificate.valid_dns_names();
    let name = names.next()?;
    names.next().is_none().then_some(name)
}

/// Returns the only signature algorithm that nodes with a cookie use.
fn ed25519() -> WebPkiSupportedAlgorithms {
    let mapping = crypto().signature_verification_algorithms.mapping;
    let at = mapping.iter().position(|(scheme, _)| *scheme == SignatureScheme::ED25519);
    let ed25519 = &mapping[at.expect("the provider has Ed25519")];
    WebPkiSupportedAlgorithms { all: ed25519.1, mapping: slice::from_ref(ed25519) }
}
