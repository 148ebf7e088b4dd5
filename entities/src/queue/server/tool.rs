//! The methods with which the tool reads and changes queues.

use std::sync::Arc;

use distribute::Node;
use distribute::error::RegistryError;

use super::Server;
use crate::key::Key;
use crate::protocol::Rejection;
use crate::queue::protocol::{
    Command, DEAD_LETTERS, DISCARD, DiscardRequest, Failure, LETTER_CONTENT, LetterAction, LetterRequest, Listed, Reply,
};

impl Server {
    pub(super) fn serve_tool(self: Arc<Self>, node: &Node) -> Result<(), RegistryError> {
        let server = self.clone();
        node.handle(DEAD_LETTERS, move |LetterRequest { section, consumer, positions, action }| {
            let command = Command::Letters { consumer, positions, action, max_message_size: u64::MAX };
            let reply = server.clone().ask(section, command);
            async move {
                let Reply::Letters(page, _) = reply.await? else { unreachable!("the command returns a page") };
                Ok(page)
            }
        })?;
        node.handle(DISCARD, move |DiscardRequest { section, discard }| {
            let reply = self.clone().ask(section, Command::Discard(discard));
            async move {
                let Reply::Discarded(discarded) = reply.await? else { unreachable!("the command returns a count") };
                Ok(discarded)
            }
        })?;
        Ok(())
    }

    pub(super) fn serve_content(self: Arc<Self>, node: &Node) -> Result<(), RegistryError> {
        node.handle(LETTER_CONTENT, move |LetterRequest { section, consumer, positions, .. }| {
            let command =
                Command::Letters { consumer, positions, action: LetterAction::List, max_message_size: u64::MAX };
            let reply = self.clone().ask(section, command);
            async move {
                let Reply::Letters(_, items) = reply.await? else { unreachable!("the command returns a page") };
                let Some(Listed::Item(item)) = items.into_iter().next() else { return Ok(None) };
                item.envelope().map(Some).map_err(|error| error.to_string())
            }
        })?;
        Ok(())
    }

    async fn ask(self: Arc<Self>, section: Key, command: Command) -> Result<Reply, String> {
        self.section(&section).map_err(explain)?.ask(Arc::new(command)).await.map_err(explain)
    }
}

fn explain(failure: Failure) -> String {
    match failure {
        Failure::Store(error) => error.to_string(),
        Failure::Rejected(
            Rejection::Unavailable(reason) | Rejection::Aborted(reason) | Rejection::Refused { reason, .. },
        ) => reason,
        _ => "a part of the queue is moving to another host".to_owned(),
    }
}
