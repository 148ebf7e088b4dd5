//! The management service, with which tools change a running node.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::api::inspect::{FORWARD_TIMEOUT, check_member, describe};
use crate::api::message::mailbox::Address;
use crate::api::message::types::Message;
use crate::api::node::handle::{Node, WeakNode};
use crate::api::rpc::{Call, Method};
use crate::control::trust::TrustUpdate;
use crate::error::IdentityError;
use crate::id::{NodeId, NodeName};
use crate::identity::Cookie;
use crate::proto::membership::MemberState;
use crate::shared::commands::MemberCommand;
use crate::util::tasks::spawn_boxed;

/// Changes of a running node by other nodes. A node serves it only if
/// [`Config::management`](crate::Config::management) is true.
///
/// # Risk
/// Every holder of the cookie can call these methods: it can take each node out of service, and give the cluster a
/// cookie that only it knows. Without this service, such a party can disturb the cluster, but its operators can exclude
/// it by a new cookie. Turn the service on only if all holders of the cookie may administrate the cluster.
///
/// Cookies are sent through the encrypted connections of the cluster. Every current member receives the
/// new cookie, also a malicious one. To exclude a party, distribute the new cookie in another way, and use
/// [`Trust`](crate::trust::Trust) in each process or restart all nodes.
#[distribute_macros::service(name = "distribute.management", crate = crate)]
pub trait Management {
    /// Makes one step of a cookie rotation, like the method of [`Trust`](crate::trust::Trust) with the same name.
    /// `cookie` is the text of the cookie. An interrupted rotation can be repeated: [`CookieStep::Forget`] also succeeds
    /// if the node no longer accepts the cookie. Returns the text of the error if the step failed.
    async fn change_cookie(&self, step: CookieStep, cookie: String) -> Result<TrustUpdate, String>;

    /// Begins to [drain](crate::Node::drain) the node. When it has ended, the node sends the number of handlers that
    /// still run to `done`.
    async fn drain(&self, timeout: Duration, done: Address<u64>);

    /// Lets the node call [`change_cookie`](Self::change_cookie) on a member that the caller cannot dial. The member
    /// must serve this service too.
    async fn forward_change_cookie(
        &self,
        member: NodeName,
        step: CookieStep,
        cookie: String,
    ) -> Result<TrustUpdate, String>;

    /// Lets the node call [`drain`](Self::drain) on a member that the caller cannot dial, and waits for the end. Returns
    /// the number of handlers that still run, or the text of the error. The member must serve this service too.
    async fn forward_drain(&self, member: NodeName, timeout: Duration) -> Result<u64, String>;
}

// Not in the trait, because programs may implement it.
impl ManagementClient {
    /// The method `distribute.management.force_leave`. A node serves it beside [`Management`].
    pub const FORCE_LEAVE: Method<NodeId, Result<(), String>> = Method::new("distribute.management.force_leave");

    /// Lets the node declare that a dead member has [left](MemberState::Left). The update spreads by gossip, also to
    /// members that do not serve this method. They stop dialling the member, and no longer report it as a fault.
    ///
    /// Returns the text of an error, and changes nothing, if the member is unknown, alive, suspected or connected in the
    /// view of the node. For a member that has left, the update is sent again. [`Voters`](crate::election::Voters)
    /// do not change.
    ///
    /// Do not call it for a member that still runs behind a partition. When the partition ends, members on its own side
    /// may accept the update too. Their monitors then fire, and its names are hidden, until it refutes the update and
    /// returns.
    pub fn force_leave(&self, member: NodeId) -> Call<NodeId, Result<(), String>> {
        self.0.call_with(Self::FORCE_LEAVE.coders(), Self::FORCE_LEAVE, member)
    }
}

/// A step of a cookie rotation: see [`Trust`](crate::trust::Trust).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, distribute_macros::Message)]
#[message(crate = crate, tag = "distribute.management.cookie_step")]
#[non_exhaustive]
pub enum CookieStep {
    /// Accept the cookie.
    Accept,
    /// Present the cookie, which is accepted.
    Present,
    /// Stop accepting the cookie, which is not presented.
    Forget,
}

impl Message for TrustUpdate {
    const TAG: &'static str = "distribute.management.trust_update";
    const VERSION: u32 = 1;
    const HAS_SHAPE: bool = false;
}

/// Serves the management of a node.
pub(crate) async fn serve(node: &Node) {
    // Fails only if the methods are already served, and a new node serves none.
    let _ = node.serve(ManagementServer::new(Manager(node.downgrade()))).await;
    let weak = node.downgrade();
    let _ = node.handle(ManagementClient::FORCE_LEAVE, move |member| force_leave(weak.clone(), member));
}

async fn force_leave(node: WeakNode, member: NodeId) -> Result<(), String> {
    let node = node.upgrade().ok_or("node is shutting down")?;
    let known = node.shared().query(|done| MemberCommand::ForceLeave { member: member.clone(), done }).await;
    match known.ok_or("node is shutting down")?.filter(|known| known.id == member).map(|known| known.state) {
        Some(MemberState::Left) => Ok(()),
        Some(_) => Err("member is alive, suspected or connected in the view of this node".to_owned()),
        None => Err("not a member in the view of this node".to_owned()),
    }
}

/// Has a weak handle, because the node keeps its handlers.
struct Manager(WeakNode);

impl Management for Manager {
    async fn change_cookie(&self, step: CookieStep, cookie: String) -> Result<TrustUpdate, String> {
        let node = self.0.upgrade().ok_or("node is shutting down")?;
        // The text must denote the same secret as in the tool and on nodes of other versions. A new cookie must also
        // stay the same when a node reads it from a file.
        if step == CookieStep::Accept {
            Cookie::check_clean(&cookie).map_err(|error| error.to_string())?;
        }
        // The strength is a matter of the operator, who may replace a weak passphrase.
        let cookie = Cookie::from_verbatim(cookie).map_err(|error| error.to_string())?;
        let trust = node.trust();
        let changed = match step {
            CookieStep::Accept => trust.accept(&cookie).await,
            CookieStep::Present => trust.present(&cookie).await,
            CookieStep::Forget => trust.forget(&cookie).await,
        };
        match changed {
            Err(IdentityError::UnknownCookie) if step == CookieStep::Forget => Ok(TrustUpdate::default()),
            changed => changed.map_err(|error| error.to_string()),
        }
    }

    async fn drain(&self, timeout: Duration, done: Address<u64>) {
        let Some(node) = self.0.upgrade() else { return };
        // Not within the handler, because the node waits for all handlers.
        spawn_boxed(async move {
            let running = node.drain().timeout(timeout).await;
            // The tool may have ended.
            let _ = done.send(running as u64).await;
        });
    }

    async fn forward_change_cookie(
        &self,
        member: NodeName,
        step: CookieStep,
        cookie: String,
    ) -> Result<TrustUpdate, String> {
        let node = self.0.upgrade().ok_or("node is shutting down")?;
        check_member(node.shared(), &member)?;
        let call = ManagementClient::new(&node, &member).change_cookie(step, cookie);
        call.timeout(FORWARD_TIMEOUT).await.map_err(describe)?
    }

    async fn forward_drain(&self, member: NodeName, timeout: Duration) -> Result<u64, String> {
        let node = self.0.upgrade().ok_or("node is shutting down")?;
        check_member(node.shared(), &member)?;
        let mut done = node.mailbox();
        ManagementClient::new(&node, &member).drain(timeout, done.address()).await.map_err(describe)?;
        Ok(done.recv().await.ok_or("node is shutting down")?)
    }
}
