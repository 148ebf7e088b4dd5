//! Certificates of guests and gates.
//!
//! One authority signs both. A guest cannot pose as a gate, because its certificate lacks the usage `serverAuth` and the
//! hash of a name. Each certificate has a text in a URI: the grant of the guest, or the name of the gate.
//!
//! The certificates are valid forever, so TLS needs no clock. The gate checks the times in the grant afterwards.

use std::sync::Arc;

use data_encoding::BASE64URL_NOPAD;
use pem_rfc7468::LineEnding;
use rcgen::{ExtendedKeyUsagePurpose, SanType};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, TrustAnchor};
use rustls::sign::{CertifiedKey, SigningKey};
use sha2::{Digest, Sha256};
use webpki::EndEntityCert;
use zeroize::Zeroizing;

use super::authority::{Authority, generation_error, leaf_params, private_key};
use super::pki::blocks::Blocks;
use super::trust::{Roots, Side, TrustPolicy};
use super::{Credentials, Leaf, PeerCertificate, Tls, provider};
use crate::error::IdentityError;
use crate::id::{ClusterName, NodeName};
use crate::identity::guest::Grant;
use crate::identity::{Cookie, PemText, SecretKey, certificate_name, guest_seed, with_clean_stack};
use crate::util::random::fill_random;

const GUEST_SCHEME: &str = "distribute-guest:";
const GATE_SCHEME: &str = "distribute-gate:";

fn authority(cookie: &Cookie, cluster: &ClusterName) -> Result<Authority, IdentityError> {
    if cookie.needs_stretching() {
        return Err(IdentityError::InvalidCookie {
            place: "cookie for guests".to_owned(),
            reason: "a guest could guess a passphrase offline; create a cookie with `distribute cookie new`".to_owned(),
        });
    }
    Authority::from_seed(&guest_seed(cookie, cluster))
}

fn uri(scheme: &str, text: &str) -> SanType {
    let uri = format!("{scheme}{}", BASE64URL_NOPAD.encode(text.as_bytes()));
    SanType::URI(uri.try_into().expect("base64 is ASCII"))
}

fn text_of(certificate: &CertificateDer<'_>, scheme: &str) -> Option<String> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let encoded = certificate.valid_uri_names().next()?.strip_prefix(scheme)?;
    String::from_utf8(BASE64URL_NOPAD.decode(encoded.as_bytes()).ok()?).ok()
}

fn certify_guest(authority: &Authority, spki: &[u8], grant: &Grant) -> Result<CertificateDer<'static>, IdentityError> {
    let mut params = leaf_params(String::new());
    params.subject_alt_names = vec![uri(GUEST_SCHEME, &grant.to_string())];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    authority.certify(spki, &params)
}

fn signer(key: &[u8]) -> Result<Arc<dyn SigningKey>, &'static str> {
    provider::sign::any_eddsa_type(&PrivatePkcs8KeyDer::from(key)).map_err(|_| "the private key is damaged")
}

/// The parts of a credential, which fit each other.
pub(crate) struct GuestKeys {
    pub(crate) grant: Arc<Grant>,
    key: Zeroizing<Vec<u8>>,
    authority: CertificateDer<'static>,
    anchor: TrustAnchor<'static>,
    leaf: Arc<Leaf>,
}

impl GuestKeys {
    pub(crate) fn issue(cookie: &Cookie, grant: &Grant) -> Result<Self, IdentityError> {
        with_clean_stack(|| {
            let authority = authority(cookie, &grant.cluster)?;
            let mut seed = SecretKey::default();
            fill_random(&mut seed[..]);
            let key = private_key(&seed);
            let signer = signer(&key[..]).map_err(generation_error)?;
            let spki = signer.public_key().expect("an Ed25519 key has a public part");
            let certificate = certify_guest(&authority, &spki, grant)?;
            let root = authority.params.self_signed(&*authority.key).map_err(generation_error)?;
            Self::check(&key[..], &certificate, root.der()).map_err(|reason| IdentityError::InvalidGuest { reason })
        })
    }

    pub(crate) fn read(file: &PemText) -> Result<Self, IdentityError> {
        with_clean_stack(|| {
            let blocks = Blocks::read(file)?;
            let checked = match (&blocks.keys[..], &blocks.certificates[..]) {
                ([key], [certificate, authority]) => Self::check(key, certificate, authority),
                _ => Err("expected the credential of a guest, with one private key and two certificates".to_owned()),
            };
            checked.map_err(|reason| IdentityError::InvalidCertificate { place: file.place(), reason })
        })
    }

    /// Returns the credential with a renewed certificate.
    pub(crate) fn with_certificate(&self, certificate: &[u8]) -> Result<Self, String> {
        with_clean_stack(|| Self::check(&self.key, &certificate.into(), &self.authority))
    }

    fn check(key: &[u8], certificate: &CertificateDer<'_>, authority: &CertificateDer<'_>) -> Result<Self, String> {
        let anchor = webpki::anchor_from_trusted_cert(authority).map_err(|_| "the second certificate is damaged")?;
        let leaf = EndEntityCert::try_from(certificate).map_err(|_| "the first certificate is damaged")?;
        let verified = Side::Guest.verify(&leaf, &anchor);
        verified.map_err(|_| "the signature is wrong, so a certificate is damaged or was edited")?;
        let grant = Grant::parse(&text_of(certificate, GUEST_SCHEME).ok_or("the certificate is not for a guest")?)?;
        let certified = CertifiedKey::new(vec![certificate.clone().into_owned()], signer(key)?);
        certified.keys_match().map_err(|_| "the private key does not belong to the certificate")?;
        let spki = Sha256::digest(leaf.subject_public_key_info()).into();
        Ok(Self {
            grant: Arc::new(grant),
            key: Zeroizing::new(key.to_vec()),
            authority: authority.clone().into_owned(),
            anchor: anchor.to_owned(),
            leaf: Arc::new(Leaf { key: Arc::new(certified), spki, validity: Vec::new() }),
        })
    }

    pub(crate) fn to_pem(&self) -> String {
        let blocks: [(_, &[u8]); 3] =
            [("PRIVATE KEY", &self.key), ("CERTIFICATE", &self.leaf.key.cert[0]), ("CERTIFICATE", &self.authority)];
        let encode = |(label, der)| pem_rfc7468::encode_string(label, LineEnding::LF, der).expect("the label is valid");
        let blocks = blocks.map(encode).map(Zeroizing::new);
        blocks.each_ref().map(|block| block.as_str()).concat()
    }

    fn roots(&self) -> Roots {
        Roots::Guests { anchor: self.anchor.clone(), peers: Side::Gate }
    }
}

impl Tls {
    pub(crate) fn of_gate(cookie: &Cookie, cluster: &ClusterName, name: &NodeName) -> Result<Self, IdentityError> {
        with_clean_stack(|| {
            let authority = authority(cookie, cluster)?;
            let mut params = leaf_params(certificate_name(cluster, name));
            params.subject_alt_names.push(uri(GATE_SCHEME, name.as_str()));
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
            let leaf = Arc::new(authority.sign(params)?);
            let roots = Roots::Guests { anchor: authority.into_anchor(), peers: Side::Guest };
            Ok(Self::with_roots(cluster, name, leaf, roots))
        })
    }

    pub(crate) fn of_guest(keys: &GuestKeys, name: &NodeName) -> Self {
        Self::with_roots(&keys.grant.cluster, name, keys.leaf.clone(), keys.roots())
    }

    fn with_roots(cluster: &ClusterName, name: &NodeName, leaf: Arc<Leaf>, roots: Roots) -> Self {
        let trust = TrustPolicy::new(roots, None, Arc::default());
        Self::with(cluster, name, Credentials::new(1, leaf, None, trust, None))
    }

    /// Replaces the credential of a guest for its later connections.
    pub(crate) fn set_guest(&self, keys: &GuestKeys) -> Result<bool, IdentityError> {
        self.change(|now| {
            let is_new = now.leaf.key.cert != keys.leaf.key.cert;
            let trust = now.trust.with_roots(keys.roots());
            Ok(is_new.then(|| Credentials::new(now.version + 1, keys.leaf.clone(), None, trust, None)))
        })
    }
}

impl Credentials {
    /// Returns the bytes that follow `nonce` in the first connection id of a guest. They tell a gate before the handshake that
    /// the guest knows the public key of the authority, which no handshake contains. They only affect admission control.
    pub(crate) fn guest_mark(&self, nonce: &[u8]) -> Option<[u8; 8]> {
        let Roots::Guests { anchor, .. } = self.trust.roots() else { return None };
        let hash = Sha256::new_with_prefix("distribute guest mark").chain_update(&anchor.subject_public_key_info);
        hash.chain_update(nonce).finalize().first_chunk().copied()
    }

    /// Returns the grant of this node, if it is a guest.
    pub(crate) fn grant(&self) -> Option<Grant> {
        Grant::parse(&text_of(&self.leaf.key.cert[0], GUEST_SCHEME)?).ok()
    }
}

impl PeerCertificate {
    /// Returns the grant of a guest, unless its format is unknown.
    pub(crate) fn grant(&self) -> Option<Grant> {
        Grant::parse(&text_of(&self.leaf, GUEST_SCHEME)?).ok()
    }

    pub(crate) fn gate_name(&self) -> Option<NodeName> {
        NodeName::parse(&text_of(&self.leaf, GATE_SCHEME)?).ok()
    }

    /// Creates a certificate with another grant for the key of this guest.
    pub(crate) fn renew(&self, cookie: &Cookie, grant: &Grant) -> Result<Vec<u8>, IdentityError> {
        let spki = EndEntityCert::try_from(&self.leaf).map_err(generation_error)?.subject_public_key_info();
        with_clean_stack(|| Ok(certify_guest(&authority(cookie, &grant.cluster)?, &spki, grant)?.to_vec()))
    }
}

/// Misuses of a credential, for tests.
#[cfg(test)]
impl GuestKeys {
    /// Presents the certificate as a gate would.
    pub(crate) fn pose_as_gate(&self) -> Tls {
        let roots = Roots::Guests { anchor: self.anchor.clone(), peers: Side::Guest };
        Tls::with_roots(&self.grant.cluster, &self.grant.name, self.leaf.clone(), roots)
    }

    /// Presents the certificate with another grant of the same length, and the old signature.
    pub(crate) fn with_edited_grant(&self, old: &str, new: &str) -> Tls {
        let text = self.grant.to_string();
        let [old, new] = [&text, &text.replace(old, new)].map(|text| BASE64URL_NOPAD.encode(text.as_bytes()));
        let mut certificate = self.leaf.key.cert[0].to_vec();
        let at = certificate.windows(old.len()).position(|part| part == old.as_bytes()).unwrap();
        certificate[at..][..old.len()].copy_from_slice(new.as_bytes());
        let key = Arc::new(CertifiedKey::new(vec![certificate.into()], self.leaf.key.key.clone()));
        let leaf = Arc::new(Leaf { key, spki: self.leaf.spki, validity: Vec::new() });
        Tls::with_roots(&self.grant.cluster, &self.grant.name, leaf, self.roots())
    }
}

/// Lets a node keep its protocol and its authorities, but present the certificate of a guest.
#[cfg(feature = "internals")]
pub(crate) fn present_to_members(tls: &Tls, keys: &GuestKeys) -> Result<bool, IdentityError> {
    tls.change(|now| {
        Ok(Some(Credentials::new(now.version + 1, keys.leaf.clone(), now.hello.clone(), now.trust.again(), None)))
    })
}
