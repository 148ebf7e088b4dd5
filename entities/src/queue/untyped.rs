//! The part of a consumer that does not depend on the type of its messages.

use futures_util::future::join_all;

use super::QueueError;
use super::item::check_key;
use super::name::{SectionKey, check_name};
use super::protocol::{Command, Discard, DiscardStep, LetterAction, Reply};
use super::requests::{Requests, unexpected_response};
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

    pub(super) fn cancel(&self, key: Key) -> BoxFuture<'_, Result<u64, QueueError>> {
        Box::pin(async move {
            check_key(&key)?;
            self.discard(SectionKey::of(&self.queue, &key), Some(key)).await
        })
    }

    pub(super) fn purge(&self) -> BoxFuture<'_, Result<u64, QueueError>> {
        let sections: Vec<_> = SectionKey::all(&self.queue).map(|section| self.discard(section, None)).collect();
        Box::pin(async move {
            join_all(sections).await.into_iter().try_fold(0, |sum, count| Ok(count?.saturating_add(sum)))
        })
    }

    async fn discard(&self, section: SectionKey, key: Option<Key>) -> Result<u64, QueueError> {
        let mut count = 0;
        let mut next = Some(DiscardStep::Start);
        while let Some(step) = next {
            let command = Command::Discard(Discard { consumer: self.checked_name()?, key: key.clone(), step });
            let reply = self.requests.ask(&section, command, self.requests.default_timeout()).await?;
            let Reply::Discarded(discarded) = reply else { return Err(unexpected_response().into()) };
            count = discarded.count.saturating_add(count);
            next = discarded.next;
        }
        Ok(count)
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
