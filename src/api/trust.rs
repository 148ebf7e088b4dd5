//! Changes to the identity and trust of a running node.

use std::sync::Arc;
use std::time::SystemTime;

use tokio::task::coop::cooperative;

use crate::api::outline::outline;
use crate::control::trust::TrustUpdate;
use crate::error::IdentityError;
use crate::identity::{AllowList, Cookie, Identity, KeyFingerprint};
use crate::shared::Shared;

/// Identity and trust of a running node. Cheap to clone.
///
/// Changes take effect without a restart, and sessions with trusted peers continue. A change is applied completely or
/// not at all. Then all connections are checked again:
/// - Connections to peers that are no longer trusted are closed. Their sessions end on both sides with
///   [`DisconnectReason::TrustChanged`](crate::node::DisconnectReason::TrustChanged).
/// - Connections that use a replaced cookie or certificate of this node are gracefully replaced by new ones.
///
/// [`TrustUpdate`] reports both. A disconnected peer is checked only by its name, against the list of
/// [`set_allow_list`](Self::set_allow_list). The other checks follow when it reconnects, and its session ends if the
/// connection is rejected. Because certificates expire, all checks are repeated every
/// [`ConnectionConfig::trust_recheck_interval`](crate::config::ConnectionConfig::trust_recheck_interval).
///
/// # Cookie rotation
/// Replace the cookie of a cluster in three steps. Finish each step on all nodes before the next:
/// [`accept`](Self::accept) the new cookie, [`present`](Self::present) it, and [`forget`](Self::forget) the old one.
/// Nodes that are one step apart can connect to each other. A node that has not received the new cookie before the last
/// step is disconnected. Also configure the new cookie for later starts. Rotation is the only way to exclude a party
/// that knows the old cookie.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), distribute::Error> {
/// use distribute::{Cookie, Node};
///
/// let (old, new) = (Cookie::generate(), Cookie::generate());
/// let one = Node::member("one@127.0.0.1:0", old.clone()).start().await?;
/// let two = Node::member("two@127.0.0.1:0", old.clone()).join(one.name()).start().await?;
/// two.connect(one.name()).await?;
/// let id = one.id();
///
/// for node in [&one, &two] {
///     node.trust().accept(&new).await?;
/// }
/// for node in [&one, &two] {
///     node.trust().present(&new).await?;
/// }
/// for node in [&one, &two] {
///     assert!(node.trust().forget(&old).await?.disconnected.is_empty());
/// }
/// assert_eq!(two.sessions(), [id]);
/// # two.shutdown().await;
/// # one.shutdown().await;
/// # Ok(()) }
/// ```
///
/// # Certificate rotation
/// [`reload`](Self::reload) takes new certificates as values. [`reload_files`](Self::reload_files) reads them again
/// from the files with which the node was started: its certificate and key, the authorities and the revocation lists. A
/// change of the authority also needs three steps: trust both authorities, present the new certificate, trust only the
/// new authority.
///
/// # Cancel safety
/// If the future of any method is dropped, the change is either made completely or not at all. If it is made, all
/// connections are still checked.
#[derive(Clone, Debug)]
pub struct Trust {
    shared: Arc<Shared>,
}

impl Trust {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        Self { shared: shared.clone() }
    }

    /// Accepts another cookie, so that nodes that present it can connect. At most four cookies are accepted at a time.
    /// Accepting a cookie again changes nothing.
    ///
    /// The key of a passphrase is derived first, as at the start of a node.
    ///
    /// # Errors
    /// Returns [`IdentityError::LimitReached`] at the limit, and [`IdentityError::NoCookie`] if the node was started
    /// without a cookie.
    pub fn accept(&self, cookie: &Cookie) -> impl Future<Output = Result<TrustUpdate, IdentityError>> + Send + 'static {
        let cookie = cookie.clone();
        self.change("another cookie is accepted", move |shared| async move {
            let keys = shared.derive_keys(&cookie).await?;
            shared.tls.accept(&keys)
        })
    }

    /// Presents another accepted cookie. The previous one remains accepted, and the key of the node does not change.
    ///
    /// Waits until no connection uses the previous cookie, but at most for
    /// [`Config::connect_timeout`](crate::Config::connect_timeout). If a peer cannot be reached with the new cookie,
    /// its connection stays open, [`TrustUpdate::outdated`] lists it, and the node keeps trying. An
    /// [outbound-only](crate::node::NodeBuilder::outbound_only) peer has to reconnect by itself. If it does not accept
    /// the new cookie, its session ends, and [`TrustUpdate::outdated`] does not list it.
    ///
    /// # Errors
    /// Returns [`IdentityError::UnknownCookie`] if the cookie is not accepted, and [`IdentityError::NoCookie`] if the
    /// node was started without a cookie.
    pub fn present(
        &self,
        cookie: &Cookie,
    ) -> impl Future<Output = Result<TrustUpdate, IdentityError>> + Send + 'static {
        let cookie = cookie.clone();
        self.change("another cookie is presented", move |shared| async move {
            let keys = shared.derive_keys(&cookie).await?;
            shared.tls.present(&keys)
        })
    }

    /// Stops accepting a cookie. Peers that still present it are disconnected.
    ///
    /// # Errors
    /// Returns [`IdentityError::CookieInUse`] for the cookie that this node presents, [`IdentityError::UnknownCookie`]
    /// for a cookie that is not accepted, and [`IdentityError::NoCookie`] if the node was started without a cookie.
    #[doc(alias = "drop")]
    pub fn forget(&self, cookie: &Cookie) -> impl Future<Output = Result<TrustUpdate, IdentityError>> + Send + 'static {
        let cookie = cookie.clone();
        self.change("a cookie is accepted no longer", move |shared| async move {
            let keys = shared.derive_keys(&cookie).await?;
            shared.tls.forget(&keys)
        })
    }

    /// Returns the number of accepted cookies: 0 on a node that uses only certificates.
    pub fn cookie_count(&self) -> usize {
        self.shared.tls.cookies()
    }

    /// Replaces the certificates of a PKI, the trusted authorities and all revocation lists: an `identity` without
    /// lists revokes nothing. Cookies do not change, even if `identity` contains one. Peers still recognise the node,
    /// even if its key is new.
    ///
    /// # Errors
    /// Returns [`IdentityError::InvalidCertificate`] if the certificates cannot be used; nothing changes then. Returns
    /// [`IdentityError::NoCertificates`] if the node was started with only a cookie, or if `identity` has no
    /// certificates.
    pub fn reload(
        &self,
        identity: Identity,
    ) -> impl Future<Output = Result<TrustUpdate, IdentityError>> + Send + 'static {
        self.change("other certificates", move |shared| async move {
            let pem = identity.pem.ok_or(IdentityError::NoCertificates)?;
            shared.tls.reload(&pem)
        })
    }

    /// Reads the certificates again from the files of the last [`reload`](Self::reload), or else of the node's start.
    ///
    /// # Errors
    /// Returns the errors of [`reload`](Self::reload), and an error if the certificates did not come from files.
    pub fn reload_files(&self) -> impl Future<Output = Result<TrustUpdate, IdentityError>> + Send + 'static {
        self.change("certificates were read again", |shared| async move {
            let pem = shared.reload_pem().await?;
            shared.tls.reload(&pem)
        })
    }

    /// Replaces the allow list. Only the nodes on the list can connect and are dialled. `None` allows all members.
    ///
    /// # Errors
    /// Returns [`IdentityError::LimitReached`] if the list has more than
    /// [`MAX_ALLOW_LIST_LEN`](crate::limits::MAX_ALLOW_LIST_LEN) entries. Returns [`IdentityError::TooPermissive`]
    /// if nothing else distinguishes members from other holders of certificates.
    pub fn set_allow_list(
        &self,
        list: Option<AllowList>,
    ) -> impl Future<Output = Result<TrustUpdate, IdentityError>> + Send + 'static {
        self.change("another list of allowed nodes", move |shared| async move { shared.tls.set_allowed(list) })
    }

    /// Returns the allow list. `None` means that all members are allowed.
    pub fn allow_list(&self) -> Option<AllowList> {
        self.shared.tls.allowed()
    }

    /// Blocks a key, as if its certificate were revoked. At most 4096 keys can be blocked. With a cookie instead of
    /// certificates, this excludes one generation of a node, but not a party that knows the cookie.
    ///
    /// # Errors
    /// Returns [`IdentityError::LimitReached`] at the limit.
    #[doc(alias = "blocklist")]
    pub fn block_key(
        &self,
        key: KeyFingerprint,
    ) -> impl Future<Output = Result<TrustUpdate, IdentityError>> + Send + 'static {
        self.change("a key is blocked", move |shared| async move { shared.tls.set_blocked(key, true) })
    }

    /// Unblocks a key.
    ///
    /// # Errors
    /// Unblocking does not fail in practice, because the list only becomes shorter.
    pub fn unblock_key(
        &self,
        key: KeyFingerprint,
    ) -> impl Future<Output = Result<TrustUpdate, IdentityError>> + Send + 'static {
        self.change("a key is blocked no longer", move |shared| async move { shared.tls.set_blocked(key, false) })
    }

    /// Checks all connections now, and closes those to peers that are no longer trusted.
    pub fn recheck(&self) -> impl Future<Output = TrustUpdate> + Send + 'static {
        let shared = self.shared.clone();
        outline(async move { shared.trust_changed().await })
    }

    /// Returns the fingerprint of the key in this node's certificate.
    pub fn fingerprint(&self) -> KeyFingerprint {
        self.shared.tls.key()
    }

    /// Returns when the node's certificate or an intermediate one expires. `None` if the node uses only a cookie.
    ///
    /// A warning is logged when 25%, 10% and 5% of the lifetime of a certificate are left, but at most 14, 3 and 1 days
    /// before it expires. From the first warning on, the [`Health`](crate::membership::Health) of the node is
    /// `Degraded`, and `distribute doctor` reports it. Renew certificates before that, for example when 30% of their
    /// lifetime is left.
    pub fn expires_at(&self) -> Option<SystemTime> {
        self.shared.tls.not_after()
    }

    /// Makes a change, and applies it to all connections. `change` returns whether anything changed.
    fn change<F>(
        &self,
        what: &'static str,
        change: impl FnOnce(Arc<Shared>) -> F + Send + Sync + 'static,
    ) -> impl Future<Output = Result<TrustUpdate, IdentityError>> + Send + 'static
    where
        F: Future<Output = Result<bool, IdentityError>> + Send + Sync,
    {
        let shared = self.shared.clone();
        outline(cooperative(async move {
            if !change(shared.clone()).await? {
                return Ok(TrustUpdate::default());
            }
            shared.event_log.trust_changed(&shared.id(), what);
            Ok(shared.trust_changed().await)
        }))
    }
}
