//! The name of the node at an address.

use tokio::task::JoinSet;

use super::Seed;
use super::naming::identify;
use crate::api::node::handle::Node;
use crate::api::node::operation::Operation;
use crate::error::ConnectError;
use crate::id::NodeName;

impl Node {
    /// Returns the name of the node at an address or a DNS name, for [`connect`](Self::connect). No session starts. For
    /// a [`Seed::Node`], nothing is dialled.
    ///
    /// Any node is accepted that proves its name with the credentials of the cluster. The name is not compared with
    /// the [allow list](crate::trust::AllowList) of this node until `connect`; a list without names already rejects
    /// other keys here. If a DNS name has several addresses, up to eight are tried, and the first node that responds is
    /// returned. The default timeout is
    /// [`Config::connect_timeout`](crate::Config::connect_timeout), which is also the time limit for one dial.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distribute::Error> {
    /// use distribute::discovery::Seed;
    /// use distribute::{Cookie, Node};
    ///
    /// let cookie = Cookie::generate();
    /// let shop = Node::member("shop@127.0.0.1:0", cookie.clone()).start().await?;
    /// let desk = Node::member("desk@127.0.0.1:0", cookie).start().await?;
    /// let address = ([127, 0, 0, 1], shop.name().port()).into();
    /// assert_eq!(&desk.identify(Seed::Address(address)).await?, shop.name());
    /// # desk.shutdown().await;
    /// # shop.shutdown().await;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`ConnectError`] if no node of the cluster responds.
    ///
    /// # Cancel safety
    /// Dropping the operation ends its dials.
    pub fn identify(&self, seed: Seed) -> Operation<Result<NodeName, ConnectError>> {
        let shared = self.shared().clone();
        Operation::new(shared.config.connect_timeout, move |timeout| async move {
            let mut task = JoinSet::new();
            shared.in_runtime(|| task.spawn(identify(shared.clone(), seed, timeout)));
            task.join_next().await.and_then(Result::ok).unwrap_or(Err(ConnectError::Shutdown))
        })
    }
}
