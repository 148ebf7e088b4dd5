//! A node as the host of one kind of entity. [`Shards`] decides which keys it has, and `lifecycle` follows that.
//!
//! | task | file | work |
//! |---|---|---|
//! | handler of a call | this one | queues the call and waits; runs a plain read of an idle entity itself |
//! | runner, for each busy entity | `runner` | loads the state, runs the methods, saves, and responds |
//! | timers | `timers` | reads the index of timers, and queues a job for each key that is due |
//! | indexing | `timers::indexing` | adds the keys that a build with other timers has saved to that index |
//! | outbox | `queue::outbox` | forwards the saved messages of entities to their queues |

mod activations;
mod admissions;
mod changes;
mod hosting;
mod inspection;
mod kind;
mod lifecycle;
mod runner;
mod slot;
mod timers;

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use distribute::CallContext;
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tracing::Span;

use self::activations::{Access, Activation, Activations, Job, Loaded, Rest, Run};
use self::changes::Watched;
pub use self::hosting::Hosting;
use self::hosting::Settings;
use self::kind::{Kind, State, Value};
pub(crate) use self::slot::HostSlot;
use self::timers::Timers;
use crate::context::Environment;
use crate::entity::Operation;
use crate::key::{Key, MAX_KEY_LEN};
use crate::phase::Phase;
use crate::protocol::{Rejection, Request};
use crate::queue::outbox::Outbox;
use crate::shards::{Shards, WarningLimit};
use crate::{LONGEST, lock};

const MAX_UNREADABLE: usize = 1000;

struct Host {
    kind: Kind,
    settings: Settings,
    environment: Arc<Environment>,
    timers: Timers,
    watched: Watched,
    shards: Arc<Shards>,
    slot: Arc<HostSlot>,
    activations: Mutex<Activations>,
    /// Has a permit for each further call that may wait.
    waiting: Semaphore,
    outbox: Arc<Outbox>,
    /// Asks the entities with deferred saves to save, so that they can be passivated.
    needs_room: Notify,
    /// Saves are deferred only under a lease that ends after this time. Each deferred save has a receiver.
    defers_from: watch::Sender<Duration>,
    /// Shards and keys whose stored state is unreadable. They stay when a failed activation leaves memory.
    unreadable: Mutex<BTreeSet<(u16, Key)>>,
    activation_error: Mutex<Option<String>>,
    /// Whether the last save has failed for lack of space.
    is_store_full: AtomicBool,
    warnings: [WarningLimit; 3],
}

#[derive(Clone, Copy)]
enum Warning {
    Activation,
    Abort,
    Timer,
}

impl Host {
    /// Handles a call to a method.
    async fn handle<O: Operation>(self: Arc<Self>, request: Request<O>) -> Result<O::Response, Rejection> {
        let Request { key, arguments } = request;
        let (key, access) = Access::of_request(key, O::IS_MUTABLE);
        record_key(&key);
        let arguments = Arc::into_inner(arguments.0).expect("a decoded request is not shared");
        if let Some(read) = O::READ
            && let Some(loan) = self.borrow(&key)
        {
            let response = read(arguments, kind::of(loan.state()));
            return loan.finish().map(|()| response);
        }
        let run: Run = Box::new(move |state, context| {
            Box::pin(async move { Box::new(O::run(arguments, kind::of_mut(state), context).await) as Value })
        });
        let response = self.submit(key, access, run).await?;
        Ok(*response.downcast().expect("the job returns the response of its method"))
    }

    /// Takes the state of an idle entity.
    fn borrow(self: &Arc<Self>, key: &Key) -> Option<Loan<'_>> {
        let shard = self.shards.has_lease().then(|| key.shard())?;
        let taken = lock(&self.activations).take_idle(shard, key)?;
        Some(Loan { host: self, taken: Some(taken) })
    }

    /// Queues a call, and waits for its result.
    async fn submit(self: &Arc<Self>, key: Key, access: Access, run: Run) -> Result<Value, Rejection> {
        key.check().map_err(|reason| Rejection::Refused { reason, is_permanent: true })?;
        let is_call = access != Access::Timer;
        let overloaded = |rejection| {
            self.shards.count(|counters| counters.overloaded_calls += u64::from(is_call));
            rejection
        };
        let _waiting = self.waiting.try_acquire_many(is_call.into()).map_err(|_| overloaded(Rejection::Overloaded))?;
        let (reply, response) = oneshot::channel();
        let job = Job { run, access, call: CallContext::current(), span: Span::current(), reply };
        let shard = key.shard();
        let now = self.shards.clock.now();
        if !self.shards.has_lease_at(now) {
            return Err(if lock(&self.activations).is_open(shard) { self.shards.no_lease() } else { Rejection::Moved });
        }
        if !self.shards.takes_work() && self.shards.is_new_work(shard, job.call.as_ref()) {
            return Err(Rejection::Unavailable("the last host of the kind is shutting down".to_owned()));
        }
        let queued = lock(&self.activations).enqueue(shard, key, job, now);
        match queued {
            Ok(None) => {}
            Ok(Some(start)) => {
                if let Some(passivated) = start.passivated {
                    self.shards.count(|counters| counters.passivations += 1);
                    kind::drop_all([passivated]);
                }
                runner::spawn(self.clone(), start.activation, start.state, start.backoff);
            }
            Err((Rejection::Overloaded, _job)) => return Err(overloaded(Rejection::Overloaded)),
            Err((Rejection::NoRoom, _job)) => {
                self.needs_room.notify_waiters();
                return Err(overloaded(Rejection::NoRoom));
            }
            Err((rejection, _job)) => return Err(rejection),
        }
        response.await.unwrap_or_else(|_| Err(Rejection::Aborted("the entity has stopped".to_owned())))
    }

    /// Ends the work on an entity, or continues in a new runner if calls are waiting.
    fn release(self: &Arc<Self>, activation: Activation, mut rest: Rest, now: Duration) {
        let has_calls = lock(&self.activations).park(&activation, &mut rest, now);
        if has_calls {
            runner::spawn(self.clone(), activation, rest.into_state(), Duration::ZERO);
        }
    }

    /// Returns the time for timers.
    fn now(&self) -> SystemTime {
        (self.environment.clock)()
    }

    /// Checks that no other host can have changed an entity until a time.
    fn check_ownership(&self, activation: &Activation, now: Duration) -> Result<(), Rejection> {
        // In this order: a host that was evicted discards its shards before it gets another lease.
        match self.shards.has_lease_at(now) {
            false => Err(Rejection::Interrupted(self.shards.no_lease_reason())),
            true if activation.phase() == Phase::Ended => Err(self.moved_away()),
            true => Ok(()),
        }
    }

    fn moved_away(&self) -> Rejection {
        Rejection::Interrupted("the shard of the entity has moved to another host, or its host has stopped".to_owned())
    }

    fn may_warn(&self, subject: Warning) -> bool {
        self.warnings[subject as usize].allows(self.shards.clock.now())
    }

    fn set_readable(&self, key: &Key, is_readable: bool) {
        let mut unreadable = lock(&self.unreadable);
        if is_readable && !unreadable.is_empty() {
            unreadable.remove(&(key.shard(), key.clone()));
        } else if !is_readable && unreadable.len() < MAX_UNREADABLE {
            unreadable.insert((key.shard(), key.clone()));
        }
    }

    /// Saves the deferred changes, because the store stops within a time. No save is deferred until a later renewal has
    /// shown that the store works again.
    async fn flush(self: Arc<Self>, stops_within: Duration) {
        let until = self.shards.clock.now() + stops_within.min(LONGEST) + self.shards.lease_duration();
        self.defers_from.send_modify(|from| *from = until.max(*from));
        self.defers_from.closed().await;
    }
}

/// Adds the key to the span of the call.
fn record_key(key: &Key) {
    Span::current().record("key", (key.len() <= MAX_KEY_LEN).then_some(&**key));
}

/// The state of an entity, while a handler reads it.
struct Loan<'a> {
    host: &'a Arc<Host>,
    taken: Option<(Activation, Loaded)>,
}

impl Loan<'_> {
    fn state(&self) -> &State {
        &self.taken.as_ref().expect("it is taken until the end").1.state
    }

    /// Returns the state, and checks that the read was current.
    fn finish(mut self) -> Result<(), Rejection> {
        let (activation, state) = self.taken.take().expect("it is taken until the end");
        let now = self.host.shards.clock.now();
        let checked = self.host.check_ownership(&activation, now);
        self.host.release(activation, Rest::Idle(state), now);
        checked
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        let Some((activation, state)) = self.taken.take() else { return };
        // The method has panicked. It could not change the state.
        self.host.shards.count(|counters| counters.panics += 1);
        self.host.release(activation, Rest::Idle(state), self.host.shards.clock.now());
    }
}
