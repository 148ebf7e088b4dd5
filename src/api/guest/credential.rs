//! The credential of a guest: its issue, its file and its renewal.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::error::{IdentityError, ParseError};
use crate::id::{ClusterName, IntoNodeName, NodeName};
use crate::identity::atomic::{self, Readers};
use crate::identity::guest::{Grant, Permission, Timestamp};
use crate::identity::{Cookie, PemText};
use crate::transport::tls::guest::GuestKeys;

/// The private key of a guest, with its signed name, expiry and permissions. Cheap to clone.
///
/// Requires the feature `guests`.
///
/// A credential contains no secret of the cluster or of the gates, but each holder of it can act as that guest. A
/// stolen copy has the same name and permissions as the original, and one [revocation](crate::guest::Revocations) ends
/// both.
///
/// Only the clock of the gate decides whether a credential has expired, so the clock of the device may be wrong. A
/// tunnel with `wss://` still needs that clock, unless you set `NodeBuilder::ignore_tunnel_certificate_dates`. To
/// extend a credential before it expires, use [`Gate::renew`](crate::guest::Gate::renew).
///
/// # File format
/// The file has three PEM blocks: the private key of the guest, its certificate, and the certificate of the authority
/// that has signed it. The authority is derived from the cookie of the gates and the name of the cluster. The file may
/// have any kind of line breaks, a byte order mark and blank lines. A damaged file is an error.
///
/// The name, the expiry and the permissions are a text of up to 4,096 bytes:
///
/// ```text
/// distribute guest 1
/// name pump-17@site-4:4370
/// cluster default
/// issued 2026-01-02T03:04:05.000006Z
/// expires never
/// call Meter.*
/// serve Pump.stop
/// inspect
/// ```
///
/// The first five lines are required, in this order. Times are in UTC, in the format of RFC 3339 with six decimal
/// places, and `expires` has such a time or `never`. Each further line is one permission. An unknown version or entry
/// makes the credential invalid, because it might be a restriction.
///
/// The certificate of the guest carries this text as a subject alternative name. That name is a URI, which consists of
/// `distribute-guest:` and the text in base64url without padding.
#[derive(Clone)]
pub struct GuestCredential(pub(crate) Arc<GuestKeys>);

impl GuestCredential {
    /// Returns a builder for a credential without permissions, which expires after `lifetime`, or never with `None`.
    ///
    /// The name is `local@place` with up to 200 bytes, such as `till-1@oslo`. The place has the form of a host without a port,
    /// but nothing resolves or dials it. Each guest needs its own name.
    pub fn builder(name: impl IntoNodeName, lifetime: impl Into<Option<Duration>>) -> CredentialBuilder {
        CredentialBuilder {
            name: name.into_node_name(),
            lifetime: lifetime.into(),
            cluster: ClusterName::default().to_string(),
            calls: Vec::new(),
            serves: Vec::new(),
            may_inspect: false,
        }
    }

    /// Reads a file that [`save`](Self::save) or `distribute guest new` has written. Blocks the thread. An expired credential
    /// is no error here, because only the clock of the gate counts. File modes are checked only on Unix.
    ///
    /// # Errors
    /// [`IdentityError::Exposed`] if other users can access the file, [`IdentityError::InvalidCertificate`] if it is damaged,
    /// and other variants if it cannot be read.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, IdentityError> {
        Ok(Self(Arc::new(GuestKeys::read(&PemText::read_key(path.as_ref(), false)?)?)))
    }

    /// Like [`load`](Self::load), but only logs a warning if other users can access the file.
    ///
    /// Use this for a secret with a fixed mode, as from systemd's `LoadCredential`, or from Kubernetes with `fsGroup`.
    ///
    /// # Errors
    /// Returns the errors of [`load`](Self::load), except [`IdentityError::Exposed`].
    pub fn load_shared(path: impl AsRef<Path>) -> Result<Self, IdentityError> {
        Ok(Self(Arc::new(GuestKeys::read(&PemText::read_key(path.as_ref(), true)?)?)))
    }

    /// Like [`load`](Self::load), for the content of the file, for example from a secret store.
    ///
    /// # Errors
    /// [`IdentityError::InvalidCertificate`] if it is damaged.
    pub fn from_pem(pem: impl AsRef<[u8]>) -> Result<Self, IdentityError> {
        Ok(Self(Arc::new(GuestKeys::read(&PemText::given("the given credential", pem.as_ref()))?)))
    }

    /// Returns the content of its file, including the private key.
    pub fn reveal(&self) -> String {
        self.0.to_pem()
    }

    /// Creates or replaces a file atomically. Blocks the thread.
    ///
    /// On Unix, only its owner can read it. On Windows, each save gives it the permissions of its directory, which must
    /// therefore be private.
    ///
    /// In a container, mount the directory of the file, because a file that is mounted alone cannot be replaced.
    ///
    /// # Errors
    /// [`IdentityError::Create`]. An existing file is then unchanged.
    pub fn save(&self, path: impl AsRef<Path>) -> Result<(), IdentityError> {
        atomic::replace(path.as_ref(), &Zeroizing::new(self.reveal()), Readers::Owner)
    }

    /// Returns this credential with a new expiry. Save it, and pass it to [`Node::set_credential`](crate::Node::set_credential).
    ///
    /// # Errors
    /// [`IdentityError::InvalidGuest`] if the renewal is for another credential.
    pub fn renewed(&self, renewal: &Renewal) -> Result<Self, IdentityError> {
        let keys = self.0.with_certificate(&renewal.certificate);
        Ok(Self(Arc::new(
            keys.map_err(|reason| invalid(format!("the renewal does not fit this credential: {reason}")))?,
        )))
    }

    /// Returns the name of the guest. Like each node name, it ends with a port, which has no meaning here.
    pub fn name(&self) -> &NodeName {
        &self.0.grant.name
    }

    /// Returns the name of its cluster.
    pub fn cluster(&self) -> &str {
        self.0.grant.cluster.as_str()
    }

    /// Returns the time of its issue, which renewals keep.
    pub fn issued(&self) -> SystemTime {
        self.0.grant.issued.into()
    }

    /// Returns its expiry, or `None` for never.
    pub fn expires(&self) -> Option<SystemTime> {
        self.0.grant.expires.map(Into::into)
    }

    /// Returns the methods that the guest may call.
    pub fn calls(&self) -> impl Iterator<Item = &str> {
        self.0.grant.calls.iter().map(Permission::as_str)
    }

    /// Returns the methods that the guest may serve.
    pub fn serves(&self) -> impl Iterator<Item = &str> {
        self.0.grant.serves.iter().map(Permission::as_str)
    }

    /// Returns whether the guest may inspect the cluster.
    pub fn may_inspect(&self) -> bool {
        self.0.grant.may_inspect
    }
}

impl fmt::Debug for GuestCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GuestCredential").field(&self.0.grant).finish()
    }
}

fn invalid(reason: String) -> IdentityError {
    IdentityError::InvalidGuest { reason }
}

/// Collects the permissions of a credential. Created by [`GuestCredential::builder`].
///
/// Requires the feature `guests`.
///
/// A permission is the name of a method, such as `Meter.report`, or `Meter.*`. The `*` stands for one name without a dot.
/// All permissions together take up to about 3,800 bytes.
///
/// The methods of the library, whose names start with `distribute.`, cannot be permissions. The only exception is the
/// inspection, which [`inspect`](Self::inspect) allows.
#[derive(Clone, Debug)]
#[must_use = "a credential is created by `issue`"]
pub struct CredentialBuilder {
    name: Result<NodeName, (String, ParseError)>,
    lifetime: Option<Duration>,
    cluster: String,
    calls: Vec<String>,
    serves: Vec<String>,
    may_inspect: bool,
}

impl CredentialBuilder {
    /// Lets the guest call methods of its gate.
    pub fn call(mut self, permission: impl Into<String>) -> Self {
        self.calls.push(permission.into());
        self
    }

    /// Lets the guest serve methods for its gate.
    pub fn serve(mut self, permission: impl Into<String>) -> Self {
        self.serves.push(permission.into());
        self
    }

    /// Lets the guest inspect the cluster through a gate with [`inspection`](crate::guest::GateBuilder::inspection).
    ///
    /// Without other permissions, up to 16 processes can use the credential at one gate, and the guest has no
    /// [`group`](crate::guest::group).
    pub fn inspect(mut self) -> Self {
        self.may_inspect = true;
        self
    }

    /// Sets the [name of the cluster](crate::node::NodeBuilder::cluster). The default is `default`.
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.cluster = name.into();
        self
    }

    /// Creates a key, and signs it with the cookie of the gates. Needs no running node.
    ///
    /// # Errors
    /// [`IdentityError::InvalidGuest`] for an invalid name or permission, and [`IdentityError::InvalidCookie`] for a passphrase.
    pub fn issue(self, cookie: &Cookie) -> Result<GuestCredential, IdentityError> {
        let invalid_name = |name: &str, error| invalid(format!("invalid name {name:?}: {error}"));
        let parse =
            |all: &[String]| all.iter().map(|text| Permission::parse(text)).collect::<Result<_, _>>().map_err(invalid);
        let issued = Timestamp::from(SystemTime::now());
        let grant = Grant {
            name: self.name.map_err(|(name, error)| invalid_name(&name, error))?,
            cluster: ClusterName::parse(&self.cluster).map_err(|error| invalid_name(&self.cluster, error))?,
            issued,
            expires: self.lifetime.map(|lifetime| issued.after(lifetime)),
            calls: parse(&self.calls)?,
            serves: parse(&self.serves)?,
            may_inspect: self.may_inspect,
        };
        Ok(GuestCredential(Arc::new(GuestKeys::issue(cookie, &grant)?)))
    }
}

/// A new expiry for one credential, from [`Gate::renew`](crate::guest::Gate::renew). It contains no secret.
///
/// Requires the feature `guests`.
#[derive(Clone, Debug, Serialize, Deserialize, distribute_macros::Message)]
#[message(crate = crate, tag = "distribute.guests.renewal")]
pub struct Renewal {
    pub(super) certificate: Bytes,
}
