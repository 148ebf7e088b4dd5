//! The steps of `Address::send` and `Address::try_send`, for a mailbox of any node.

use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll};

use tokio::task::coop::{consume_budget, has_budget_remaining};

use super::address::RawAddress;
use super::unsent::AnyUnsent;
use crate::error::SendError;
use crate::util::coop::use_budget;

type Sent = Result<(), SendError>;

/// A send that must wait. The mutex is never locked; it only makes the future `Sync`.
pub(super) struct Sending<'a>(Mutex<Pin<Box<dyn Future<Output = Sent> + Send + 'a>>>);

impl Future for Sending<'_> {
    type Output = Sent;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Sent> {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner).as_mut().poll(context)
    }
}

impl RawAddress {
    /// Sends a value in the common cases that need no future. Returns whether it was sent.
    pub(super) fn send_at_once(&self, unsent: &mut dyn AnyUnsent) -> Result<bool, SendError> {
        // The credit limits a loop of successful sends to another node. Other loops use the cooperative budget.
        if self.sent_in.get().is_none() {
            if !has_budget_remaining() {
                return Ok(false);
            }
            use_budget();
        }
        match (self.sent_in.get(), &self.shared) {
            (Some(sent_in), _) => {
                let Some(body) = self.try_send_small(sent_in, unsent)? else { return Ok(true) };
                unsent.set_encoded(body);
                Ok(false)
            }
            (None, Some(shared)) if shared.is_own(self.node()) => {
                self.check_local_losses(shared)?;
                Ok(self.try_send_locally(shared, unsent).is_ok())
            }
            (None, _) => Ok(false),
        }
    }

    /// Continues after [`send_at_once`](Self::send_at_once). An error uses a part of the cooperative budget.
    pub(super) fn finish_send(&self, unsent: Result<Box<dyn AnyUnsent>, SendError>) -> Sending<'_> {
        Sending(Mutex::new(Box::pin(async move {
            let sent = match unsent {
                Ok(mut unsent) => self.send(&mut *unsent).await,
                Err(error) => Err(error),
            };
            // A loss is reported only once, so its error must not end with a dropped future.
            if sent.as_ref().is_err_and(|error| !error.reports_loss()) {
                consume_budget().await;
            }
            sent
        })))
    }

    async fn send(&self, unsent: &mut dyn AnyUnsent) -> Sent {
        let shared = self.shared.as_ref().ok_or(SendError::Unbound)?;
        // An address that has sent to another node does not belong to this one, so the comparison can be skipped.
        if self.sent_in.get().is_none() && shared.is_own(self.node()) {
            self.check_local_losses(shared)?;
            self.send_locally(shared, unsent, None, None).await?;
        } else {
            self.send_remotely(shared, unsent, None, None).await?;
        }
        Ok(())
    }

    /// Sends a value, which stays in `unsent` after an error.
    pub(super) fn try_send(&self, unsent: &mut dyn AnyUnsent) -> Sent {
        let shared = self.shared.as_ref().ok_or(SendError::Unbound)?;
        if shared.is_own(self.node()) {
            self.check_local_losses(shared)?;
            self.try_send_locally(shared, unsent)
        } else {
            self.try_send_remotely(shared, unsent)
        }
    }
}
