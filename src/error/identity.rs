//! Errors of credentials and authentication.

use std::io;
use std::path::PathBuf;

use crate::util::text::shell_word;

/// A cookie, a certificate or an access list cannot be used or changed. Nothing was changed, so the effect is always
/// [`Effect::NotDone`](crate::Effect::NotDone). The error never contains secrets.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The file cannot be read.
    #[error("cannot read {}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The file cannot be created. Calling again is safe.
    #[error("cannot create {}", path.display())]
    Create {
        /// The file.
        path: PathBuf,
        /// Error of the operating system.
        source: io::Error,
    },
    /// Users other than the owner can access the file. Its content was not used.
    #[error(
        "{0} is accessible to other users (mode {mode:o}); run `chmod 600 {1}`, or for a secret with a fixed mode use \
         `load_shared`, `Identity::from_pem_shared` or the tool's --shared-secrets",
        path.display(),
        shell_word(path)
    )]
    Exposed {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// The file is too large.
    #[error("{} has more than {max} bytes", path.display())]
    FileTooLarge {
        /// The file.
        path: PathBuf,
        /// Maximum size, in bytes.
        max: u64,
    },
    /// The environment variable is not set.
    #[error("environment variable {variable} is not set; it should contain the cookie of the cluster")]
    NotSet {
        /// The variable.
        variable: String,
    },
    /// The text is not valid as a cookie.
    #[error("{place}: {reason}")]
    InvalidCookie {
        /// Description of the source of the text.
        place: String,
        /// Reason for the rejection.
        reason: String,
    },
    /// The certificates, the private key or the revocation list cannot be used.
    #[error("{place}: {reason}")]
    InvalidCertificate {
        /// The file, or a description of another source.
        place: String,
        /// Reason for the rejection.
        reason: String,
    },
    /// There are only certificates, and nothing distinguishes members of the cluster from other holders of
    /// certificates.
    #[error(
        "certificates alone admit every node that the authority signed: add a cookie (`Identity::with_cookie`), names \
         as URIs (`CertificateNames::Uri`), or an allow list (`NodeBuilder::allow`; of keys, for \
         `CertificateNames::Any`)"
    )]
    TooPermissive,
    /// The certificates were not loaded from files, so they cannot be loaded again.
    #[error("certificates were not loaded from files")]
    NotFromFiles,
    /// The TLS library rejected the identity or could not create a certificate.
    #[error("cannot create the TLS identity: {0}")]
    Tls(String),
    /// The node does not accept the cookie. Accept it on all nodes before you present it.
    #[error("the node does not accept this cookie")]
    UnknownCookie,
    /// The node presents the cookie. Present another one before you remove it.
    #[error("the node presents this cookie; present another one first")]
    CookieInUse,
    /// The node was started without a cookie. All nodes of a cluster must use the same kind of authentication.
    #[error("this node was started without a cookie")]
    NoCookie,
    /// The node was started without certificates, or the new identity has none. All nodes of a cluster must use the
    /// same kind of authentication.
    #[error("this node was started without certificates, or the given identity has none")]
    NoCertificates,
    /// The node has the maximum number of accepted cookies, blocked keys or allowed nodes.
    #[error("at most {max} {what} are allowed")]
    LimitReached {
        /// Kind of the limited items, for example `cookies`.
        what: &'static str,
        /// Maximum number.
        max: usize,
    },
    /// The node is shutting down or has stopped.
    #[error("node is shutting down or has stopped")]
    Shutdown,
    /// A credential for a guest cannot be issued, renewed or used.
    #[error("{reason}")]
    #[non_exhaustive]
    InvalidGuest {
        /// The cause.
        reason: String,
    },
    /// A list of revoked guests is damaged.
    #[error("{place}: {reason}")]
    #[non_exhaustive]
    InvalidRevocations {
        /// The file.
        place: String,
        /// The damage.
        reason: String,
    },
}

retryable!(IdentityError { permanent: _ });

/// Two nodes cannot authenticate each other.
///
/// The same values report both directions: this node rejected the peer, or the peer rejected this node. A rejection by
/// the peer is only a hint, because an attacker on the network path can forge it during the handshake. Such an attacker
/// can prevent a connection, but cannot establish one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AuthError {
    /// The nodes have different cookies, or the same cookie with different cluster names. The two cases look the same.
    #[error(
        "the two nodes hold different cookies: copy the cluster's cookie file to this host, and check the cluster name"
    )]
    WrongCookie,
    /// The other node does not trust the authority of the certificate, or one node uses a cookie and the other a PKI.
    #[error("certificate of an untrusted authority, or only one of the nodes uses a PKI")]
    UnknownIssuer,
    /// The dialling side presented no certificate, so it is not a node of a cluster.
    #[error("client presented no certificate")]
    NoCertificate,
    /// The certificate is malformed or of a wrong kind: self-signed, a certificate of an authority, not for servers and
    /// clients, with an unsupported signature, against a constraint of an authority, or with a key that the node does
    /// not hold. Or a revocation list of its issuer is unusable. The rejecting node logs the reason of a failed
    /// validation at debug level, as `peer certificate rejected`.
    #[error("certificate is not valid for a node, or the revocation list of its issuer is unusable")]
    InvalidCertificate,
    /// The dialled address belongs to another node, or the name of the node does not match its certificate.
    #[error("certificate is for another node name; check the address of the node")]
    NameMismatch,
    /// The peer does not speak this version of the protocol or is not a node at all. Or one node uses a cookie, and the
    /// other a PKI with a different kind of key.
    #[error("peer does not support this protocol version, or only one of the nodes uses a PKI")]
    UnsupportedProtocol,
    /// A certificate has expired or is not valid yet.
    #[error("certificate has expired or is not valid yet; renew it, or check the clocks of both hosts")]
    Expired,
    /// A certificate was revoked, or its key is blocked.
    #[error("certificate is revoked or its key is blocked")]
    Revoked,
    /// One of the nodes has an allow list that does not contain the other.
    #[error("one of the nodes is not on the allow list of the other")]
    NotAllowed,
    /// Only one of the nodes requires a cookie in addition to the certificate.
    #[error("only one of the nodes requires a cookie")]
    ModeMismatch,
    /// The trust of one side changed during the handshake, and the other is no longer trusted. The next attempt returns
    /// the exact reason.
    #[error("trusted credentials changed during the handshake")]
    TrustChanged,
    /// The certificate is valid, but the proof in HELLO is not. With certificates of a PKI, the nodes have different
    /// cookies. Otherwise the connection is relayed by an attacker, or the trust of one side changed during the
    /// handshake; in the latter case, a retry succeeds.
    #[error("one of the nodes could not prove that it has the cookie of the other")]
    InvalidProof,
}

retryable!(AuthError { permanent: });
