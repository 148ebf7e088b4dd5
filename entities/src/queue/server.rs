//! A node as a host of queues. The sections are the keys of one kind, so they have its leases, moves and shared saves.
//!
//! | file | work |
//! |---|---|
//! | this one | starts the task of each section, and passes requests to it |
//! | `task` | loads a section, and runs its saves and reads one at a time |
//! | `commands`, `discards` | add requests to the next save |
//! | `upkeep` | reads messages for the workers, appends delayed ones, and sweeps |
//! | `worker_call` | exchanges jobs and outcomes with one worker, also during a save |
//! | `absence`, `reach` | handle the workers that have jobs and no call |

mod absence;
mod commands;
mod discards;
mod hosting;
#[cfg(feature = "metrics")]
mod metrics;
mod reach;
mod reads;
mod shared;
mod task;
mod tool;
mod upkeep;
mod worker_call;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use distribute::__companion::{Duty, serve_until_drained};
use distribute::error::RegistryError;
use distribute::{CallContext, Node};
use futures_util::future::join_all;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

pub use self::hosting::QueueHosting;
use self::reach::Reach;
use self::shared::Shared;
use self::task::{Input, Task};
use super::TARGET;
use super::clock::{MIN_STEP, Steps};
use super::item::PAGE_LEN;
use super::name::{SectionKey, check_name};
use super::protocol::work::{REPORT, WORK};
use super::protocol::{Command, Failure, QUEUE_STATS, REQUEST, Reply, Request, SectionStats};
use super::worker::Workers;
use crate::error::StoreError;
use crate::lock;
use crate::protocol::Rejection;
use crate::shards::{Epochs, Shards, ShardsSlot, WarningLimit};
use crate::stats::HostStatus;
use crate::store::{BATCH_SIZE, KeyScan};

/// Maximum number of sections in the memory of one host. At the limit, the unused ones end.
const MAX_SECTIONS: usize = 65_536;

/// Time after which such sections are loaded again, to remove their finished messages.
const REVISIT_INTERVAL: Duration = Duration::from_hours(1);

/// Number of requests in the channel of a section. Further ones wait, within the node's limit of handlers.
const MAX_INPUTS: usize = 4096;

/// Time after a failure of the store.
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Server {
    host: ShardsSlot,
    served: OnceLock<Result<(), RegistryError>>,
    sections: Mutex<BTreeMap<SectionKey, Handle>>,
    /// Notifies all sections that the store has no space.
    store_full: watch::Sender<()>,
    /// Asks the unused sections to end.
    host_full: watch::Sender<()>,
    host_full_rate: WarningLimit,
    reach: Reach,
}

#[derive(Clone)]
struct Handle {
    epoch: u64,
    inputs: mpsc::Sender<Input>,
    shared: Arc<Shared>,
}

impl Server {
    /// The methods reject all calls until the node is a host.
    fn serve(self: &Arc<Self>, node: &Node) -> Result<(), RegistryError> {
        let server = self.clone();
        let requests = node.handle(REQUEST, move |Request { section, command }| {
            let server = server.clone();
            async move { server.section(&section)?.ask(command.0).await }
        })?;
        let server = self.clone();
        let work = node.handle_bidi_stream(WORK, move |open, requests, responses| {
            worker_call::serve(server.clone(), open, requests, responses)
        })?;
        let server = self.clone();
        let reports = node.handle(REPORT, move |report| server.clone().on_report(report))?;
        serve_until_drained(&reports);
        serve_until_drained(&requests);
        serve_until_drained(&work);
        if node.config().inspection {
            let server = self.clone();
            node.handle(QUEUE_STATS, move |()| std::future::ready(server.stats()))?;
        }
        Ok(())
    }

    /// Returns a section of this host, and starts its task if necessary. A closing section still accepts messages.
    fn section(self: &Arc<Self>, key: &str) -> Result<Handle, Failure> {
        let key = SectionKey::parse(key).ok_or_else(|| Failure::invalid("queue"))?;
        let host = self.host.get().ok_or(Failure::MOVED)?;
        if host.has_returned() && host.is_new_work(key.key().shard(), CallContext::current().as_ref()) {
            return Err(Failure::Rejected(Rejection::Unavailable(
                "the last host of queues is shutting down".to_owned(),
            )));
        }
        let mut sections = lock(&self.sections);
        let owned = host.own(key.key());
        let is_current = |running: &&Handle| owned.as_ref().is_none_or(|owned| owned.epoch() == running.epoch);
        if let Some(running) = sections.get(&key).filter(is_current) {
            return Ok(running.clone());
        }
        let owned = owned.ok_or(Failure::MOVED)?;
        if sections.len() >= MAX_SECTIONS {
            if self.host_full_rate.allows(host.clock.now()) {
                self.host_full.send_replace(());
            }
            return Err(Failure::Rejected(Rejection::NoRoom));
        }
        let (inputs, receiver) = mpsc::channel(MAX_INPUTS);
        let handle = Handle { epoch: owned.epoch(), inputs, shared: Arc::new(Shared::new(key.clone(), host)) };
        sections.insert(key, handle.clone());
        drop(sections);
        tokio::spawn(Task::new(self.clone(), handle.shared.clone(), owned, receiver).run());
        Ok(handle)
    }

    fn on_task_ended(&self, shared: &Arc<Shared>) {
        let mut sections = lock(&self.sections);
        if sections.get(&shared.key).is_some_and(|listed| Arc::ptr_eq(&listed.shared, shared)) {
            sections.remove(&shared.key);
        }
    }

    fn stats(&self) -> Vec<SectionStats> {
        let stats =
            |shared: &Arc<Shared>| Some(SectionStats { section: shared.key.key().clone(), stats: shared.stats()? });
        self.all_sections().iter().filter_map(stats).collect()
    }

    /// Ends the deliveries after the jobs of this node, whose outcomes need a host. The jobs of other nodes may call this one, so
    /// they finish before it rejects calls.
    async fn finish_jobs(&self, host: &Shards, workers: &Workers, duty: Duty) {
        let deadline = duty.due().await;
        let _ = timeout_at(deadline, workers.ended()).await;
        host.stop_taking_work();
        let _ = timeout_at(deadline, self.await_jobs_of_others(host)).await;
    }

    /// Waits longer for the workers that shut down too, because they cannot report to a host that starts later.
    async fn await_jobs_of_others(&self, host: &Shards) {
        loop {
            let mut busy = self.all_sections();
            busy.retain(|section| section.end_deliveries() > 0);
            let ended = join_all(busy.iter().map(|section| section.wait_while(|it| it.end_deliveries() > 0)));
            let _ = timeout(host.move_timeout(), ended).await;
            join_all(busy.iter().map(|section| section.wait_while(Shared::has_last_jobs))).await;
            if busy.iter().any(|section| !section.is_loaded()) && !has_successor(host) {
                // The section has closed for a host that has stopped too, so it returns with its workers.
                sleep(host.move_timeout()).await;
            }
            if !self.all_sections().iter().any(|section| section.has_last_jobs()) {
                return;
            }
        }
    }

    fn all_sections(&self) -> Vec<Arc<Shared>> {
        lock(&self.sections).values().map(|handle| handle.shared.clone()).collect()
    }

    /// Wakes the sections after a step of the system's clock, so that idle ones save it too.
    async fn watch_clock(&self, host: &Shards) {
        let mut steps = Steps::new(host.clock);
        loop {
            sleep(Duration::from_millis(MIN_STEP)).await;
            if steps.take() {
                tracing::debug!(target: TARGET, "system clock was set");
                self.all_sections().iter().for_each(|section| section.has_work.notify_one());
            }
        }
    }

    /// Starts the sections of each gained shard, so that they show their backlogs and remove finished messages.
    async fn follow_shards(self: &Arc<Self>, host: &Shards) {
        let mut changes = host.epochs();
        let mut host_full = self.host_full.subscribe();
        let mut started = Epochs::new();
        loop {
            let epochs = changes.borrow_and_update().clone();
            if self.start_stored_sections(host, |shard| epochs.get(&shard) != started.get(&shard)).await.is_err() {
                sleep(RETRY_DELAY).await;
                continue;
            }
            started = epochs;
            let revisit = async {
                sleep(REVISIT_INTERVAL).await;
                host_full.changed().await
            };
            tokio::select! {
                biased;
                Ok(()) = changes.changed() => {}
                _ = revisit => started.clear(),
            }
        }
    }

    async fn start_stored_sections(
        self: &Arc<Self>,
        host: &Shards,
        is_new: impl Fn(u16) -> bool,
    ) -> Result<(), StoreError> {
        let mut scan = KeyScan::new("");
        loop {
            let keys = host.scan_keys(&scan).await?;
            let Some(last) = keys.last() else { return Ok(()) };
            scan.continue_after(last);
            for key in keys.iter().filter(|key| is_new(key.shard())) {
                // It also fails for the sections of other hosts.
                while matches!(self.section(key), Err(Failure::Rejected(Rejection::NoRoom))) {
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}

impl Handle {
    /// The task skips the command if this future is dropped, and does not keep its memory.
    async fn ask(&self, command: Arc<Command>) -> Result<Reply, Failure> {
        check_command(&self.shared.key, &command)?;
        self.shared.host.check_lease().map_err(Failure::Rejected)?;
        let (reply, response) = oneshot::channel();
        let input = Input { command: Arc::downgrade(&command), arrival: Instant::now(), reply, discarded: 0 };
        self.inputs.send(input).await.map_err(|_| Failure::MOVED)?;
        let interrupted =
            |_| Rejection::Interrupted("the queue has moved to another host, or was loaded again".to_owned());
        response.await.map_err(interrupted).map_err(Failure::Rejected)?
    }
}

fn has_successor(host: &Shards) -> bool {
    let stats = host.stats();
    stats.hosts.iter().any(|other| other.node != stats.node && other.status == HostStatus::Active)
}

fn check_command(section: &SectionKey, command: &Command) -> Result<(), Failure> {
    match command {
        Command::Append { items, .. } | Command::AppendWith { items, .. } => {
            let is_small = items.0.len() <= PAGE_LEN && items.size() <= BATCH_SIZE / 2;
            let are_valid =
                items.0.iter().all(|item| item.is_valid() && SectionKey::of(section.queue(), &item.key) == *section);
            if is_small && are_valid { Ok(()) } else { Err(Failure::invalid("message")) }
        }
        Command::CreateConsumer(name) => check_name(name).map_err(|_| Failure::invalid("consumer")),
        _ => Ok(()),
    }
}
