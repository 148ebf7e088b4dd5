//! The credentials of a node, which determine its role.

#[cfg(feature = "guests")]
use std::sync::Arc;

use crate::config::Role;
use crate::control;
use crate::error::IdentityError;
use crate::id::{ClusterName, NodeName};
use crate::identity::{AllowList, Identity, ResetKey};
#[cfg(feature = "guests")]
use crate::shared::guests::{GateState, RoleState};
use crate::transport::Network;
use crate::transport::tls::Tls;
#[cfg(feature = "guests")]
use crate::transport::tls::guest::GuestKeys;

pub(super) enum NodeCredentials {
    Member(Identity),
    #[cfg(feature = "guests")]
    Gate(Arc<GateState>),
    #[cfg(feature = "guests")]
    Guest(Arc<GuestKeys>),
}

/// Creates the TLS state from the full name of the node.
pub(super) type Identify<'a> = Box<dyn FnOnce(&NodeName) -> Result<Tls, IdentityError> + Send + 'a>;

impl NodeCredentials {
    pub(super) fn role(&self) -> Role {
        match self {
            Self::Member(_) => Role::Member,
            #[cfg(feature = "guests")]
            Self::Gate(_) => Role::Gate,
            #[cfg(feature = "guests")]
            Self::Guest(_) => Role::Guest,
        }
    }

    #[cfg(feature = "guests")]
    pub(super) fn state(&self) -> RoleState {
        match self {
            Self::Member(_) => RoleState::Member,
            Self::Gate(gate) => RoleState::Gate(gate.clone()),
            Self::Guest(_) => RoleState::Guest(Box::default()),
        }
    }

    pub(super) fn reset_key(&self, cluster: &ClusterName, name: &NodeName) -> ResetKey {
        match self {
            Self::Member(identity) => identity.reset_key(cluster, name),
            #[cfg(feature = "guests")]
            Self::Gate(gate) => Identity::cookie(gate.cookie.clone()).reset_key(cluster, name),
            #[cfg(feature = "guests")]
            Self::Guest(_) => ResetKey::random(),
        }
    }

    /// Derives the keys that do not depend on the name.
    pub(super) async fn prepare<'a>(
        self,
        cluster: &'a ClusterName,
        network: &Network,
        allow_list: Option<AllowList>,
    ) -> Result<Identify<'a>, IdentityError> {
        match self {
            Self::Member(Identity { cookie, pem }) => {
                let keys = match cookie {
                    Some(cookie) => Some(control::trust::derive(&cookie, cluster, network.allows_blocking()).await?),
                    None => None,
                };
                Ok(Box::new(|name| Tls::new(cluster, name, keys, pem, allow_list)))
            }
            #[cfg(feature = "guests")]
            Self::Gate(gate) => Ok(Box::new(move |name| Tls::of_gate(&gate.cookie, cluster, name))),
            #[cfg(feature = "guests")]
            Self::Guest(keys) if keys.grant.cluster != *cluster => {
                let reason = format!("the credential is for the cluster {}, not {cluster}", keys.grant.cluster);
                Err(IdentityError::InvalidGuest { reason })
            }
            #[cfg(feature = "guests")]
            Self::Guest(keys) => Ok(Box::new(move |name| {
                let tls = Tls::of_guest(&keys, name);
                tls.set_allowed(allow_list)?;
                Ok(tls)
            })),
        }
    }
}
