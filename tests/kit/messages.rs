//! Sending of messages.

use distribute::error::SendError;
use distribute::{Address, Message, Node};

/// Sends messages in order, until one is not accepted.
pub async fn send_all<M: Message>(to: &Address<M>, messages: impl IntoIterator<Item = M>) -> Result<(), SendError> {
    for message in messages {
        to.send(message).await?;
    }
    Ok(())
}

/// Returns the address with another message type, as a node with a different binary would see it.
pub fn retype<A: Message, B: Message>(address: &Address<A>, node: &Node) -> Address<B> {
    let text = serde_json::to_string(address).unwrap();
    serde_json::from_str::<Address<B>>(&text).unwrap().bind(node)
}
