//! The steps that both kinds of broadcast share, without the type of the message.

mod local;
mod remote;

use std::future::poll_fn;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::coop::unconstrained;
use tokio::time::timeout_at;

use self::local::LocalWaits;
use self::remote::RemoteWait;
use super::{Group, Groups};
use crate::api::message::mailbox::unsent::{AnyUnsent, empty};
use crate::api::message::types::{Message, body, type_info};
use crate::codec::Encoded;
use crate::error::{CodecError, SendError};
use crate::id::{MailboxId, NodeId};
use crate::session::fates::{Fate, Fates};
use crate::session::outbox::broadcast::{GroupMessage, Mode};
use crate::session::schemas::TypeInfo;
use crate::shared::Shared;
use crate::trace::TraceContext;
use crate::util::clock::now;

/// A waiting broadcast looks for progress this number of times within its patience.
const SAMPLES: u32 = 8;
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(5);
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Above this number of waiting broadcasts, each one pauses for a quarter of its age. A long line for a slow member would
/// otherwise take quadratic time.
const MANY_WAITING: usize = 1024;

/// A broadcast before its first poll.
pub(super) struct Request {
    pub(super) groups: Groups,
    pub(super) group: Group<()>,
    body: Result<Encoded, CodecError>,
    kind: fn() -> TypeInfo,
    empty: fn() -> Box<dyn AnyUnsent>,
    pub(super) except: Vec<MailboxId>,
    pub(super) only_local: bool,
}

impl Request {
    pub(super) fn new<M: Message>(groups: &Groups, group: Group<M>, message: &M) -> Self {
        Self {
            groups: groups.clone(),
            group: group.untyped(),
            body: body(message),
            kind: type_info::<M>,
            empty: empty::<M>,
            except: Vec::new(),
            only_local: false,
        }
    }

    /// Returns whether the members are not known yet.
    pub(super) fn is_early(&self) -> bool {
        !self.only_local && self.groups.shared.lacks_groups()
    }

    /// Gives the message its place for each member. `addressed` gets the members of each node, in ascending order.
    pub(super) fn start(self, mode: Mode, addressed: &mut dyn FnMut(&NodeId, &[u64])) -> Result<Fanout, SendError> {
        let Self { groups, group, body, kind, empty, mut except, only_local } = self;
        let Encoded { format, bytes: body } = body?;
        SendError::check_size(body.len(), groups.shared.config.max_message_size)?;
        if groups.shared.is_closing() {
            return Err(SendError::Shutdown);
        }
        let schema = &kind().in_format(format).schema;
        except.sort_unstable();
        except.dedup();
        let view = if only_local {
            groups.view(group.name())
        } else {
            groups.shared.groups.start_broadcast(&groups.scope, group.name(), &schema.tag, &except)
        };
        let mut fanout = Fanout { shared: groups.shared, mode, parts: Vec::new(), has_used_credit: false };
        let Some(view) = view else { return Ok(fanout) };
        let shared = &fanout.shared;
        let stream = group.name().bytes().fold(0_u64, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
        let message = GroupMessage { schema, trace: TraceContext::current(), body, stream, mode, is_admitted: false };
        let own = shared.with_id(|id| view.position_of(id));
        let nodes = if only_local { own.map_or(0..0, |own| own..own + 1) } else { 0..view.nodes.len() };
        for at in nodes {
            let node = &view.nodes[at].0;
            let mailboxes = view.recipients(at, &schema.tag, &except);
            if mailboxes.is_empty() {
                continue;
            }
            addressed(node, &mailboxes);
            let mut fates = None;
            let wait = if own == Some(at) {
                Wait::Local(LocalWaits::start(shared, &message, format, empty, &mailboxes, &mut fates))
            } else {
                shared.broadcast_to(node, &message, &mailboxes, &mut fates);
                fanout.has_used_credit |= fates.is_none();
                Wait::Remote(RemoteWait::default())
            };
            if let Some(fates) = fates {
                fanout.parts.push(Part { node: node.clone(), fates, wait });
            }
        }
        Ok(fanout)
    }
}

/// The members on one node, unless all of them have taken the message at once.
struct Part {
    node: NodeId,
    fates: Arc<Fates>,
    wait: Wait,
}

enum Wait {
    Local(LocalWaits),
    Remote(RemoteWait),
}

/// A started broadcast. Dropping it withdraws the messages for which it would wait.
pub(super) struct Fanout {
    shared: Arc<Shared>,
    mode: Mode,
    parts: Vec<Part>,
    /// Whether all members on some other node have taken the message at once.
    pub(super) has_used_credit: bool,
}

impl Fanout {
    fn is_settled(&self) -> bool {
        self.parts.iter().all(|part| part.fates.is_settled())
    }

    /// Waits until each member has its result, or until the deadline.
    pub(super) async fn wait_until(&self, deadline: Instant) {
        if self.is_settled() {
            return;
        }
        let settled = async {
            for part in &self.parts {
                poll_fn(|context| part.fates.poll_settled(context)).await;
            }
        };
        // Boxed, because most broadcasts do not wait.
        let _ = Box::pin(unconstrained(self.shared.in_runtime(|| timeout_at(deadline.into(), settled)))).await;
    }

    /// Waits until each member has taken the message or is skipped.
    pub(super) async fn wait_for_space(&mut self, patience: Duration) {
        if self.is_settled() {
            return;
        }
        let started = now();
        let waiting = self.shared.waiting_broadcasts.clone();
        while !self.is_settled() {
            let now = now();
            let mut next = now + (patience / SAMPLES).clamp(MIN_SAMPLE_INTERVAL, MAX_SAMPLE_INTERVAL);
            for Part { node, fates, wait } in &mut self.parts {
                let deadline = match wait {
                    Wait::Local(waits) => waits.skip_stopped(&self.shared, fates, patience, now),
                    Wait::Remote(wait) => wait.skip_stopped(&self.shared, node, fates, patience, now),
                };
                next = deadline.map_or(next, |deadline| deadline.min(next));
            }
            if Arc::strong_count(&waiting) > MANY_WAITING {
                next = next.max(now + (now - started) / 4);
            }
            self.wait_until(next).await;
        }
    }

    fn withdraw(&mut self) {
        if !self.mode.waits() {
            return;
        }
        for Part { node, fates, wait } in &mut self.parts {
            match wait {
                Wait::Local(waits) => waits.withdraw(&self.shared, fates),
                Wait::Remote(_) => remote::withdraw(&self.shared, node, fates, self.mode),
            }
        }
    }

    /// Ends the wait, and returns the members that are not [`Fate::Done`], in ascending order.
    pub(super) fn finish(mut self) -> Vec<(MailboxId, Fate)> {
        self.withdraw();
        let mut members = Vec::new();
        for Part { node, fates, .. } in std::mem::take(&mut self.parts) {
            members.extend(fates.list().into_iter().map(|(serial, fate)| (MailboxId::new(node.clone(), serial), fate)));
        }
        members
    }
}

impl Drop for Fanout {
    fn drop(&mut self) {
        self.withdraw();
    }
}
