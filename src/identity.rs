//! Identity of a node and authentication of its peers, with a cookie, with certificates of a PKI, or with both.
//!
//! ```text
//!  generated cookie ─ 32 random bytes ─┐
//!                                      ├─ HKDF ─┬─ seed of the certificate authority ─ signs every node's certificate
//!  passphrase ─ Argon2id(cluster) ─────┘    │   └─ key of the HELLO proofs
//!                                      cluster name
//!
//!  PEM files ─ authorities, certificate, private key, revocation lists
//! ```
//!
//! This module contains only plain values. `transport/tls.rs` creates, parses and verifies certificates.

mod allowed;
pub(crate) mod atomic;
mod cookie;
pub(crate) mod files;
#[cfg(feature = "guests")]
pub(crate) mod guest;
mod keys;
pub(crate) mod mounts;
mod pem;

use std::fmt;
use std::path::Path;

pub use self::allowed::{AllowList, KeyFingerprint, MAX_ALLOW_LIST_LEN};
pub use self::cookie::read_cookie;
pub use self::cookie::{Cookie, MAX_COOKIE_LEN, MIN_PASSPHRASE_LEN};
pub(crate) use self::cookie::{allows_passphrase, contains_generated};
#[cfg(feature = "guests")]
pub(crate) use self::keys::guest_seed;
pub(crate) use self::keys::{ClusterKeys, HandshakeRole, HelloKey, ProofInput, ResetKey, certificate_name};
pub(crate) use self::pem::{CertificateFault, MAX_CERTIFICATES, MAX_PEM, Pem, PemText};
pub use self::pem::{CertificateNames, MAX_REVOCATIONS};
use zeroize::Zeroizing;

use crate::error::IdentityError;
use crate::id::{ClusterName, NodeName};

/// A key on the heap that is wiped when dropped. A value on the stack would leave copies when it is moved.
pub(crate) type SecretKey = Box<Zeroizing<[u8; 32]>>;

/// Runs a computation on secrets, then overwrites the stack that it used, because libraries leave copies there.
///
/// The result should keep secrets only on the heap.
pub(crate) fn with_clean_stack<T>(compute: impl FnOnce() -> T) -> T {
    /// More stack than signatures and key derivation use, even in debug builds.
    const USED: usize = 64 * 1024;

    #[inline(never)]
    fn call<T>(compute: impl FnOnce() -> T) -> T {
        compute()
    }

    #[inline(never)]
    fn overwrite() {
        std::hint::black_box(&mut [0u8; USED]);
    }

    let result = call(compute);
    overwrite();
    result
}

/// Credentials of a node, and the trust with which it authenticates its peers.
///
/// All nodes of a cluster must use the same one of three kinds:
/// - a cookie ([`Identity::cookie`]), which excludes other parties, but lets each holder use any node name;
/// - certificates of your own PKI ([`Identity::from_pem`]), which bind each node to its name;
/// - certificates and, as a second factor, a cookie ([`Identity::with_cookie`]).
///
/// A corporate authority signs certificates for more than one cluster. Certificates without a cookie are therefore
/// accepted only if they name the node ([`CertificateNames::Uri`]), or with an allow list
/// ([`NodeBuilder::allow`](crate::node::NodeBuilder::allow)).
///
/// ```no_run
/// use distribute::trust::CertificateNames;
/// use distribute::{Cookie, Identity, Node};
///
/// # async fn start() -> Result<(), distribute::Error> {
/// let identity = Identity::from_pem("ca.pem", "shop.pem", "shop.key")?.certificate_names(CertificateNames::Uri);
/// let shop = Node::member("shop@10.0.0.2", identity).start().await?;
/// # Ok(()) }
/// ```
///
/// # Certificates
/// Certificates are X.509 version 3, for both servers and clients (or without extended key usages), with the names of
/// the node as subject alternative names. Their validity period is checked against the clock, unlike that of
/// certificates derived from a cookie. Keys are Ed25519, ECDSA (P-256, P-384) or RSA (at least 2048 bits). Up to three
/// intermediate certificates may follow the certificate of the node. [`NodeBuilder::start`](crate::node::NodeBuilder::start)
/// checks all of this as a peer would.
///
/// A node trusts at most 64 authorities. Their dates and path length constraints are not checked. A node
/// [warns](crate::trust::Trust::expires_at) before its own certificate or an intermediate one expires.
///
/// Files are PEM or DER. Byte order marks, UTF-16, any line breaks, indentation and text between PEM blocks are
/// accepted, also in concatenated files. Lines that start with `#` are comments. A truncated, damaged or unsupported
/// block is an error that names its line. The node then does not start, and a reload changes nothing.
///
/// Keys and cookies are wiped from memory when they are no longer needed, except for the copy inside the TLS library.
#[derive(Clone)]
pub struct Identity {
    pub(crate) cookie: Option<Cookie>,
    pub(crate) pem: Option<Pem>,
}

impl Identity {
    /// Derives the reset key of a node from its private key, or else from the cookie. The key is random if the cookie
    /// is a passphrase, which could be guessed, or if the system chooses the port, which changes with each start.
    pub(crate) fn reset_key(&self, cluster: &ClusterName, node: &NodeName) -> ResetKey {
        match self {
            _ if node.port() == 0 => ResetKey::random(),
            Self { pem: Some(pem), .. } => ResetKey::derive(pem.key.bytes(), cluster, node),
            Self { cookie: Some(cookie), .. } if !cookie.needs_stretching() => {
                ResetKey::derive(&cookie.key_material(cluster)[..], cluster, node)
            }
            _ => ResetKey::random(),
        }
    }

    /// Creates an identity from the cookie of the cluster.
    pub fn cookie(cookie: Cookie) -> Self {
        Self { cookie: Some(cookie), pem: None }
    }

    /// Reads certificates of a PKI from PEM files: the trusted authorities, the certificate of this node followed by
    /// intermediate ones, and its private key. The contents are checked when the node starts.
    ///
    /// # Errors
    /// Returns [`IdentityError::Read`] if a file cannot be read, [`IdentityError::FileTooLarge`] if it is larger than 1
    /// MiB, and [`IdentityError::Exposed`] if users other than the owner can access the key. File modes are checked
    /// only on Unix.
    pub fn from_pem(
        authorities: impl AsRef<Path>,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> Result<Self, IdentityError> {
        let pem = Pem::read(authorities.as_ref(), certificate.as_ref(), key.as_ref(), false)?;
        Ok(Self { cookie: None, pem: Some(pem) })
    }

    /// Like [`Identity::from_pem`], but only logs a warning if users other than the owner can access the key.
    ///
    /// Use this for secrets that a container runtime mounts with a fixed mode. Elsewhere, fix the mode.
    ///
    /// # Errors
    /// Returns the errors of [`Identity::from_pem`], except [`IdentityError::Exposed`].
    pub fn from_pem_shared(
        authorities: impl AsRef<Path>,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> Result<Self, IdentityError> {
        let pem = Pem::read(authorities.as_ref(), certificate.as_ref(), key.as_ref(), true)?;
        Ok(Self { cookie: None, pem: Some(pem) })
    }

    /// Creates an identity from PEM texts, for programs that do not keep certificates in files. The contents are
    /// checked when the node starts.
    pub fn from_pem_bytes(authorities: impl AsRef<[u8]>, certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Self {
        let pem = Pem::given(authorities.as_ref(), certificate.as_ref(), key.as_ref());
        Self { cookie: None, pem: Some(pem) }
    }

    /// Requires a cookie in addition to the certificates, as a second factor that excludes other holders of
    /// certificates. Without certificates, this replaces the cookie.
    pub fn with_cookie(mut self, cookie: Cookie) -> Self {
        self.cookie = Some(cookie);
        self
    }

    /// Sets how certificates name nodes. The default is [`CertificateNames::Host`]. Without certificates, this has no
    /// effect.
    pub fn certificate_names(mut self, policy: CertificateNames) -> Self {
        if let Some(pem) = &mut self.pem {
            pem.names = policy;
        }
        self
    }

    /// Adds the certificate revocation lists in a file, PEM or DER, of at most 16 MiB. Without certificates, this only
    /// logs a warning.
    ///
    /// A list applies to the authority whose key signed it, including intermediate ones. All lists apply, in any order,
    /// also those in the files of the certificates: a certificate is revoked if any of them contains it. Only an entry
    /// with the reason `certificateHold` ends when a newer list omits it. Without a list, no certificate of an
    /// authority is revoked. A list that is past its next update still applies.
    ///
    /// The lists are checked when the node starts. They must be complete, direct lists of version 2. A list of an
    /// authority that the node does not know is logged as a warning, and applies to peers with such an intermediate
    /// certificate.
    ///
    /// # Revoking a node
    /// Issue a new list with your PKI. On every other node, replace this file, or append the list to the file of
    /// authorities. A node reads this file every second, and then ends its sessions with the revoked node. For the file of
    /// authorities, call [`Trust::reload_files`](crate::trust::Trust::reload_files). Nodes do not send lists to each other.
    ///
    /// A damaged or missing file changes nothing, and the health has [`Stalled`](crate::membership::HealthIssue::Stalled) until it is
    /// repaired. If an older list returns, the node keeps all its revocations until it restarts.
    ///
    /// If you revoke an intermediate authority, all of its nodes are rejected. That holds even if the file of
    /// authorities contains it beside its issuer.
    ///
    /// `openssl verify` uses only the newest list of an authority. It therefore accepts a certificate that only an
    /// older list revokes, whereas a node rejects it.
    ///
    /// # Authorities with the same name
    /// A list counts as damaged if it has the name of a known authority, but no known key has signed it. The exception
    /// is a list whose authority key identifier shows that it belongs to another key. If such a list has the name of a
    /// trusted authority, the node also needs a list from that trusted authority.
    ///
    /// If several of your authorities share a name, issue their lists with this extension, or put all of them into the
    /// file of authorities.
    ///
    /// # Errors
    /// Returns [`IdentityError::Read`] if the file cannot be read, and [`IdentityError::FileTooLarge`] if it is too large.
    pub fn crl_file(mut self, path: impl AsRef<Path>) -> Result<Self, IdentityError> {
        if let Some(lists) = self.revocations() {
            lists.push(PemText::read_revocations(path.as_ref())?);
        }
        Ok(self)
    }

    /// Adds certificate revocation lists, PEM or DER. See [`Identity::crl_file`].
    pub fn crl_pem(mut self, list: impl AsRef<[u8]>) -> Self {
        if let Some(lists) = self.revocations() {
            lists.push(PemText::given("the given revocation list", list.as_ref()));
        }
        self
    }

    fn revocations(&mut self) -> Option<&mut Vec<PemText>> {
        if self.pem.is_none() {
            tracing::warn!(target: "distribute::trust", "revocation list has no effect without certificates");
        }
        self.pem.as_mut().map(|pem| &mut pem.revocations)
    }
}

impl From<Cookie> for Identity {
    fn from(cookie: Cookie) -> Self {
        Self::cookie(cookie)
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("cookie", &self.cookie).field("pem", &self.pem).finish()
    }
}
