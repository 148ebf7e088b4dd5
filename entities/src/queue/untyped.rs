//! The part of a consumer that does not depend on the type of its messages.

use super::QueueError;
use super::name::{SectionKey, check_name};
use super::protocol::{Command, LetterAction};
use super::requests::Requests;
use crate::BoxFuture;
use crate::key::Key;

#[derive(Clone)]
pub(super) struct Untyped {
    pub(super) requests: Requests,
    pub(super) queue: String,
    pub(super) name: String,
}

impl Untyped {
    pub(super) fn checked_name(&self) -> Result<String, QueueError> {
        check_name(&self.name).map(|()| self.name.clone()).map_err(QueueError::InvalidConsumer)
    }

    pub(super) fn create(&self) -> BoxFuture<'_, Result<(), QueueError>> {
        Box::pin(async move {
            let command = self.requests.admit_consumer(&self.queue, self.checked_name()?).await?;
            self.requests.change(&self.queue, command).await
        })
    }

    pub(super) fn resolve(
        &self,
        key: &Key,
        position: u64,
        action: LetterAction,
    ) -> BoxFuture<'_, Result<(), QueueError>> {
        let section = SectionKey::of(&self.queue, key);
        let positions = position..position.saturating_add(1);
        let requests = &self.requests;
        Box::pin(async move {
            let command = Command::Letters {
                consumer: self.checked_name()?,
                positions,
                action,
                max_message_size: requests.max_message_size(),
            };
            requests.ask(&section, command, requests.default_timeout()).await.map(drop)
        })
    }
}
