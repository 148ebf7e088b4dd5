//! Authentication: a node with another cookie is rejected, whichever side dials.

use distribute::error::{AuthError, ConnectError};
use distribute::{Cookie, Node, NodeName};

use crate::Result;
use crate::output::explain;
use crate::process::{launch, parent_is_done, report};

/// Runs the outsider. It reports its name only after the coordinator has rejected it, and then waits to be dialled.
pub(super) async fn run(coordinator: &str) -> Result<()> {
    let node = Node::member("outsider@127.0.0.1:0", Cookie::generate()).start().await?;
    expect_rejection(&node, &coordinator.parse()?).await?;
    report(node.name())?;
    parent_is_done().await;
    node.shutdown().await;
    Ok(())
}

/// Starts the outsider, and dials it.
pub(super) async fn reject(node: &Node) -> Result<()> {
    let (mut process, outsider) = launch(&["--outsider", node.name().as_str()]).await?;
    let error = expect_rejection(node, &outsider).await?;
    say!("It dials the coordinator, and the coordinator dials it. Both fail with {error:?}.");
    process.stop().await
}

async fn expect_rejection(node: &Node, peer: &NodeName) -> Result<AuthError> {
    match node.connect(peer).await {
        Err(ConnectError::Auth(error @ AuthError::WrongCookie)) => Ok(error),
        Err(error) => Err(format!("expected a wrong cookie at {peer}, got: {}", explain(&error)).into()),
        Ok(_) => Err(format!("{peer} accepted {}, which has another cookie", node.name()).into()),
    }
}
