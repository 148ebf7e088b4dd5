//! A gate in the shutdown of its member. It stops after the calls of the member, which may lead to guests, and before the
//! actors and hosts of the member, which its handlers may use. Only its feeds can last until the member flushes.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::api::node::handle::Node;
use crate::error::IdentityError;
use crate::shared::lifecycle::Phase;
use crate::shared::methods::Work;
use crate::util::tasks::spawn_boxed;

pub(super) fn stop_with_member(gate: &Node, member: &Node) -> Result<(), IdentityError> {
    let member = member.shared().clone();
    let add_duty = |phase| member.add_duty(phase, format!("gate {}", gate.name())).ok_or(IdentityError::Shutdown);
    let finish = add_duty(Phase::Finish)?;
    let flush = add_duty(Phase::Flush)?;
    let close_port = add_duty(Phase::Closing)?;
    let shared = gate.shared().clone();
    let gate = gate.downgrade();
    spawn_boxed(async move {
        let deadline = tokio::select! {
            biased;
            () = shared.stopped() => return,
            deadline = finish.due() => deadline,
        };
        let calls_ended = async {
            member.methods.ended(&[Work::Call]).await;
            member.actors_drained().await;
        };
        let _ = timeout_at(deadline, calls_ended).await;
        if let Some(gate) = gate.upgrade() {
            let streams_time = member.config.shutdown_timeout / 4;
            let handlers_ended = async {
                shared.lifecycle.reached(Phase::Flush).await;
                drop(finish);
            };
            tokio::join!(biased; stop(&gate, deadline, streams_time), handlers_ended);
        }
        drop(flush);
        drop(close_port);
    });
    Ok(())
}

/// Calls have the time until the deadline. Streams may never end, and all guests wait for the end of their gate.
async fn stop(gate: &Node, deadline: Instant, streams_time: Duration) {
    let calls_ended = async {
        gate.shared().lifecycle.reached(Phase::Finish).await;
        gate.shared().methods.ended(&[Work::Call]).await;
    };
    let time = deadline.saturating_duration_since(Instant::now()).max(streams_time);
    tokio::select! {
        biased;
        _ = gate.drain().timeout(time) => {}
        _ = timeout_at(deadline, calls_ended) => {}
    }
    gate.shutdown().timeout(streams_time).await;
}
