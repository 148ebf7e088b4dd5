//! The methods with which the tool changes queues.

use std::sync::Arc;

use distribute::Node;
use distribute::error::RegistryError;

use super::Server;
use crate::key::Key;
use crate::protocol::Rejection;
use crate::queue::protocol::{Command, DEAD_LETTERS, DISCARD, DiscardRequest, Failure, LetterRequest, Reply};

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
