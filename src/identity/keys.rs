//! Keys derived from the cookie, and the proofs of the HELLO exchange.
//!
//! The constants are part of the protocol. All nodes of a cluster must derive the same keys, so any change requires a
//! new ALPN.
//!
//! Connection ids and reset tokens are sent in clear text. If they depended on a passphrase, an eavesdropper could test
//! guesses. The [`ResetKey`] is therefore derived only from generated secrets.

use std::fmt;
use std::sync::Arc;

use data_encoding::BASE32_NOPAD;
use hkdf::Hkdf;
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};

use super::cookie::Cookie;
use super::{SecretKey, with_clean_stack};
use crate::id::{ClusterName, NodeName};

/// Keys derived from the cookie. They are short-lived: the seed is dropped after the certificate of the node is
/// created.
pub(crate) struct ClusterKeys {
    /// Ed25519 private key (RFC 8032, section 5.1.5) of the cluster's certificate authority.
    pub(crate) ca_seed: SecretKey,
    /// Key of the HELLO proofs.
    pub(crate) hello: HelloKey,
}

impl ClusterKeys {
    /// Derives the keys with HKDF-SHA256 (RFC 5869). This is slow if [`Cookie::needs_stretching`].
    pub(crate) fn derive(cookie: &Cookie, cluster: &ClusterName) -> Self {
        with_clean_stack(|| {
            let hkdf = extract(cookie, cluster);
            let hello = HelloKey(Arc::new(expand(&hkdf, b"hello-proof", cluster)));
            Self { ca_seed: expand(&hkdf, b"ca-ed25519-seed", cluster), hello }
        })
    }
}

/// Derives the seed of the authority that signs guests and gates.
#[cfg(feature = "guests")]
pub(crate) fn guest_seed(cookie: &Cookie, cluster: &ClusterName) -> SecretKey {
    expand(&extract(cookie, cluster), b"guest-ca-ed25519-seed", cluster)
}

fn extract(cookie: &Cookie, cluster: &ClusterName) -> Hkdf<Sha256> {
    Hkdf::new(Some(b"distribute/v1"), &cookie.key_material(cluster)[..])
}

fn expand(hkdf: &Hkdf<Sha256>, label: &[u8], cluster: &ClusterName) -> SecretKey {
    let mut key = SecretKey::default();
    hkdf.expand_multi_info(&[label, b"\0", cluster.as_str().as_bytes()], &mut key[..])
        .expect("HKDF-SHA256 gives up to 8160 bytes");
    key
}

impl fmt::Debug for ClusterKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKeys([redacted])")
    }
}

/// Key of the HELLO proofs, which authenticate peers in addition to TLS. Clones share the key, and the last one wipes
/// it.
#[derive(Clone)]
pub(crate) struct HelloKey(Arc<SecretKey>);

impl HelloKey {
    /// Returns whether both keys come from the same cookie. Both belong to this node, so the comparison need not take
    /// constant time.
    pub(crate) fn is(&self, other: &Self) -> bool {
        *self.0 == *other.0
    }

    /// Returns the proof: HMAC-SHA256 (RFC 2104) over the input.
    pub(crate) fn proof(&self, input: &ProofInput<'_>) -> [u8; 32] {
        with_clean_stack(|| self.mac(input).finalize().into_bytes().into())
    }

    /// Returns whether a proof was made with this key over this input, in constant time.
    pub(crate) fn verify(&self, input: &ProofInput<'_>, proof: &[u8]) -> bool {
        with_clean_stack(|| self.mac(input).verify_slice(proof).is_ok())
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0[..]
    }

    fn mac(&self, input: &ProofInput<'_>) -> Hmac<Sha256> {
        let name = input.name.as_str().as_bytes();
        let name_len = u16::try_from(name.len()).expect("a node name has at most 255 bytes");
        let mut mac = <Hmac<Sha256> as KeyInit>::new_from_slice(&self.0[..]).expect("HMAC takes keys of any length");
        mac.update(input.exporter);
        mac.update(&[input.role as u8]);
        mac.update(&name_len.to_be_bytes());
        mac.update(name);
        mac.update(&input.generation.to_be_bytes());
        mac.update(input.own_spki);
        mac.update(input.peer_spki);
        mac
    }
}

impl fmt::Debug for HelloKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HelloKey([redacted])")
    }
}

/// Key of a node's connection ids and stateless resets (RFC 9000, section 10.3).
///
/// Generations of a node with the same secret derive the same key, so a restarted node can reset the connections of its
/// earlier generation. Different nodes have different keys. Otherwise, an attacker could get the reset tokens of one
/// node from another (RFC 9000, section 21.11). Members with the same cookie can derive each other's keys.
#[derive(Clone)]
pub(crate) struct ResetKey(Arc<SecretKey>);

impl ResetKey {
    /// Generates a key that is valid only for this process.
    pub(crate) fn random() -> Self {
        let mut key = SecretKey::default();
        crate::util::random::fill_random(&mut key[..]);
        Self(Arc::new(key))
    }

    /// Derives the key of a node from a secret with at least 128 random bits.
    pub(crate) fn derive(secret: &[u8], cluster: &ClusterName, node: &NodeName) -> Self {
        with_clean_stack(|| {
            let mut key = SecretKey::default();
            let info = [b"stateless-reset\0", cluster.as_str().as_bytes(), b"\0", node.as_str().as_bytes()];
            Hkdf::<Sha256>::new(Some(b"distribute/v1"), secret)
                .expand_multi_info(&info, &mut key[..])
                .expect("HKDF-SHA256 gives up to 8160 bytes");
            Self(Arc::new(key))
        })
    }

    /// Returns HMAC-SHA256 over some data.
    pub(crate) fn sign(&self, data: &[u8]) -> [u8; 32] {
        self.mac(data).finalize().into_bytes().into()
    }

    /// Returns whether a signature matches the data, in constant time.
    pub(crate) fn verify(&self, data: &[u8], signature: &[u8]) -> bool {
        self.mac(data).verify_slice(signature).is_ok()
    }

    fn mac(&self, data: &[u8]) -> Hmac<Sha256> {
        let mac = <Hmac<Sha256> as KeyInit>::new_from_slice(&self.0[..]).expect("HMAC takes keys of any length");
        mac.chain_update(data)
    }
}

impl fmt::Debug for ResetKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResetKey([redacted])")
    }
}

/// Role of the prover in the connection. It is part of the proof, so a proof cannot be reflected to its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum HandshakeRole {
    /// The dialling node, which is the TLS client.
    Dialler = 1,
    /// The accepting node, which is the TLS server.
    Responder = 2,
}

/// Input of a proof: the TLS session, the prover and the verifier.
#[derive(Clone, Copy)]
pub(crate) struct ProofInput<'a> {
    /// The keying material that both ends export from the TLS session (RFC 8446, section 7.5).
    pub(crate) exporter: &'a [u8; 32],
    /// The role of the prover.
    pub(crate) role: HandshakeRole,
    /// The name of the prover.
    pub(crate) name: &'a NodeName,
    /// The generation of the prover.
    pub(crate) generation: u64,
    /// SHA-256 of the prover's public key, as its certificate holds it.
    pub(crate) own_spki: &'a [u8; 32],
    /// SHA-256 of the verifier's public key.
    pub(crate) peer_spki: &'a [u8; 32],
}

impl fmt::Debug for ProofInput<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProofInput")
            .field("role", &self.role)
            .field("name", self.name)
            .field("generation", &self.generation)
            .finish_non_exhaustive()
    }
}

/// Returns the DNS name in a node's certificate.
///
/// The name is hashed, so that every node name fits into a label (RFC 1035, section 2.3.4) and certificates reveal no
/// names to unauthenticated peers. `.invalid` never resolves (RFC 6761, section 6.4).
pub(crate) fn certificate_name(cluster: &ClusterName, node: &NodeName) -> String {
    let hash = Sha256::new()
        .chain_update(b"distribute/v1/node-name\0")
        .chain_update(cluster.as_str())
        .chain_update(b"\0")
        .chain_update(node.as_str())
        .finalize();
    format!("n{}.node.distribute.invalid", BASE32_NOPAD.encode(&hash).to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;

    /// The bytes 0 to 31.
    const GENERATED: &str = "pk1-aaaqeayeaudaocajbifqydiob4ibceqtcqkrmfyydenbwha5dypqeeggyf";

    fn keys(cookie: &Cookie, cluster: &str) -> ClusterKeys {
        ClusterKeys::derive(cookie, &ClusterName::parse(cluster).unwrap())
    }

    fn hex(bytes: &[u8]) -> String {
        HEXLOWER.encode(bytes)
    }

    // The golden values were computed by another implementation: Python's hashlib and `cryptography`.

    #[test]
    fn generated_cookie_derives_golden_keys() {
        let cookie = Cookie::from_text(GENERATED).unwrap();
        assert_eq!(cookie.reveal(), GENERATED);
        assert!(!cookie.needs_stretching());
        let default = keys(&cookie, "default");
        assert_eq!(hex(&default.ca_seed[..]), "1d2d73211a45cbdd9e532dbfd46e26d827d1c881d873174a973395b6a7a9aca0");
        assert_eq!(
            hex(&Sha256::digest(&default.hello.0[..])),
            "5064966eeb0405b0aed21e88517d24e7769f5771d8ac3ce3aea465911bb46390"
        );
        let prod = keys(&cookie, "prod");
        assert_eq!(hex(&prod.ca_seed[..]), "10f6b662ce877e9b27e617bcbde811f773666cc2c9603026d3585a46bec50084");
    }

    #[test]
    fn passphrase_derives_golden_keys() {
        let cookie = Cookie::from_passphrase("a long enough passphrase").unwrap();
        assert!(cookie.needs_stretching());
        let default = keys(&cookie, "default");
        assert_eq!(hex(&default.ca_seed[..]), "59b77596d32a2b75d8e209012e2261d800c1583bb6ba54b4ca14f9cb8131aa39");
        assert_eq!(
            hex(&Sha256::digest(&default.hello.0[..])),
            "346051ca98f310e576c583b76c690bd18ba1dd5477b408e6255cf21f402bb2d2"
        );
    }

    #[test]
    fn reset_key_depends_on_node_name_and_cookie() {
        let key = |cookie: &Cookie, node: &str| {
            let node = NodeName::parse(node).unwrap();
            crate::identity::Identity::cookie(cookie.clone()).reset_key(&ClusterName::default(), &node).sign(b"id")
        };
        let (cookie, other) = (Cookie::generate(), Cookie::generate());
        let own = key(&cookie, "shop@10.0.0.2");
        assert_eq!(own, key(&cookie, "shop@10.0.0.2"));
        assert_ne!(own, key(&cookie, "shop@10.0.0.3"));
        assert_ne!(own, key(&other, "shop@10.0.0.2"));
        // A listener could test guesses of a passphrase, and a port that the system chooses is another one each time.
        let passphrase = Cookie::from_passphrase("a long enough passphrase").unwrap();
        assert_ne!(key(&passphrase, "shop@10.0.0.2"), key(&passphrase, "shop@10.0.0.2"));
        assert_ne!(key(&cookie, "shop@10.0.0.2:0"), key(&cookie, "shop@10.0.0.2:0"));
    }

    #[test]
    fn certificate_name_matches_golden_value() {
        let node = NodeName::parse("shop@10.0.0.2").unwrap();
        assert_eq!(
            certificate_name(&ClusterName::default(), &node),
            "nht5chfmnkiypnifw336oedaz7edpvyeoych5mahyrqmd4bs2ectq.node.distribute.invalid"
        );
    }

    #[test]
    fn handshake_proof_covers_every_input_field() {
        let key = keys(&Cookie::from_text(GENERATED).unwrap(), "default").hello;
        let (node, other) = (NodeName::parse("shop@10.0.0.2").unwrap(), NodeName::parse("shop@10.0.0.3").unwrap());
        let input = ProofInput {
            exporter: &[0x11; 32],
            role: HandshakeRole::Dialler,
            name: &node,
            generation: 7,
            own_spki: &[0x22; 32],
            peer_spki: &[0x33; 32],
        };
        let proof = key.proof(&input);
        assert_eq!(hex(&proof), "dea64d051e18b3262d7e0b5b34f7b34511655409a2ba986a29fab4f8519fa546");
        assert!(key.verify(&input, &proof));

        for (i, altered) in [
            ProofInput { exporter: &[0x10; 32], ..input },
            ProofInput { role: HandshakeRole::Responder, ..input },
            ProofInput { name: &other, ..input },
            ProofInput { generation: 8, ..input },
            ProofInput { own_spki: &[0x23; 32], ..input },
            ProofInput { peer_spki: &[0x32; 32], ..input },
            ProofInput { own_spki: input.peer_spki, peer_spki: input.own_spki, ..input },
        ]
        .iter()
        .enumerate()
        {
            assert!(!key.verify(altered, &proof), "alteration {i}");
        }
        assert!(!key.verify(&input, &proof[..31]));
        assert!(!key.verify(&input, &[]));
        assert!(!keys(&Cookie::generate(), "default").hello.verify(&input, &proof));
    }
}
