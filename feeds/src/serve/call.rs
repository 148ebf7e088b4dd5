//! The handler that sends the pages of one publisher to one node.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use distribute::__companion::round_trip;
use distribute::rpc::{RequestStream, StreamResult, StreamSender};
use distribute::{CallContext, Node, NodeId};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use crate::pager::{MAX_READS, Pager};
use crate::protocol::{Hello, Open, Page, Request, Response, Then};
use crate::source::Source;
use crate::window::{Path, Window};
use crate::{TARGET, key, lock};

/// Maximum memory of the patterns of one call, and of all calls to a node, in bytes.
const MAX_PATTERNS_PER_CALL: usize = 16 << 20;
const MAX_PATTERNS: usize = 64 << 20;

/// Maximum size of a response without its records and its pattern, in bytes.
const PAGE_OVERHEAD: u64 = 128;

/// The usual size of the same, in bytes.
const USUAL_OVERHEAD: usize = 32;

/// Maximum size of [`Page::also_for`] or [`Page::late_removals`], in bytes.
const PARTY_SIZE: usize = 9 * MAX_READS;

/// Time in which a call may send its last pages.
const LAST_PAGES: Duration = Duration::from_millis(100);

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

/// The paths to the nodes that have a call.
#[derive(Default)]
struct Paths(Mutex<BTreeMap<NodeId, Weak<Mutex<Path>>>>);

impl Paths {
    fn window_to(&self, node: &Node, caller: &NodeId) -> Window {
        let mut paths = lock(&self.0);
        if let Some(path) = paths.get(caller).and_then(Weak::upgrade) {
            return Window::on(path);
        }
        paths.retain(|_, path| path.strong_count() > 0);
        let path = Path::new(round_trip(node, caller));
        paths.insert(caller.clone(), Arc::downgrade(&path));
        Window::on(path)
    }
}

struct Call<'a> {
    node: &'a Node,
    source: &'a Source,
    caller: NodeId,
    /// Whether flushes wait for the caller.
    is_awaited: bool,
    pager: Pager,
    window: Window,
    responses: &'a mut StreamSender<Response>,
    /// Maximum size of the records in one response, in bytes.
    max_part: usize,
    /// Memory of the patterns of all calls, and the part of this one, in bytes.
    all_patterns: &'a AtomicUsize,
    own_patterns: usize,
    progress: u64,
}

pub(super) async fn serve(
    node: &Node,
    source: &Source,
    all_patterns: &AtomicUsize,
    open: Open,
    requests: RequestStream<Request>,
    mut responses: StreamSender<Response>,
) -> StreamResult {
    if open.is_untyped && !source.settings.shows_values {
        return Err("publisher does not show its values".into());
    }
    let caller = CallContext::current().expect("this is a handler").caller().clone();
    let max_part = open.max_message_size.saturating_sub(PAGE_OVERHEAD + key::MAX_LEN as u64).max(PAGE_OVERHEAD);
    let window = node.extension(Paths::default).window_to(node, &caller);
    let mut call = Call {
        node,
        source,
        caller,
        is_awaited: !open.is_untyped,
        pager: Pager::new(source.settings.history_size, open.is_untyped.then_some(source.untype)),
        window,
        responses: &mut responses,
        max_part: usize::try_from(max_part).unwrap_or(usize::MAX),
        all_patterns,
        own_patterns: 0,
        progress: 0,
    };
    if call.max_part >= 2 * PARTY_SIZE {
        call.max_part -= PARTY_SIZE;
        call.pager.share_sweeps();
    }
    let replaced = call.register();
    let mut has_ended = source.has_ended.subscribe();
    let overdue = async {
        let _ = has_ended.wait_for(|has_ended| *has_ended).await;
        sleep(LAST_PAGES).await;
    };
    let outcome = tokio::select! {
        biased;
        _ = replaced => Err("a later call of the node has replaced this one".into()),
        outcome = call.run(requests) => outcome,
        () = overdue => Ok(()),
    };
    drop(call);
    outcome
}

impl Call<'_> {
    /// Replaces the earlier call of the node. The receiver resolves when this one is replaced.
    fn register(&self) -> oneshot::Receiver<()> {
        let (call, replaced) = oneshot::channel();
        self.source.readers.send_modify(|readers| {
            let reader = readers.entry(self.caller.clone()).or_default();
            reader.call = Some(call);
            if !self.is_awaited {
                reader.progress = u64::MAX;
            }
        });
        replaced
    }

    /// Sends own pages and the other pages in turn.
    async fn run(&mut self, mut requests: RequestStream<Request>) -> Outcome {
        let source = self.source;
        let keeps_latest = source.settings.keeps_latest;
        let hello = Hello { age: source.started.elapsed(), newest: source.newest(), keeps_latest };
        self.responses.send(Response::Hello(hello)).await?;
        // Set if another page has filled the window.
        let mut is_own_turn = false;
        loop {
            self.pager.set_page_size(self.window.page_size());
            let changed = source.changed.notified();
            let has_ended = *source.has_ended.borrow();
            if (has_ended || self.has_room() && !is_own_turn)
                && let Some(page) = self.page_for_attached(has_ended)
            {
                let is_last = page.is_last;
                self.send(page).await?;
                if is_last {
                    return Ok(());
                }
                is_own_turn = self.pager.has_reads() && !self.has_room();
            }
            self.report_progress();
            let has_more = is_own_turn
                || self.pager.has_reads()
                || self.pager.has_late_removals()
                || self.pager.is_before(source.newest());
            let can_continue = has_more && (has_ended || self.has_room());
            // Requests go first, because they may cancel a read.
            tokio::select! {
                biased;
                request = requests.next(), if self.pager.takes_requests() => {
                    self.on_request(request.ok_or("the requests have ended")??)?;
                    self.report_progress();
                }
                () = yield_now(), if can_continue => {
                    is_own_turn = false;
                    if let Some(page) = self.pager.own_page(source) {
                        // A page without records costs nothing, so new subscriptions do not take the turns of earlier ones.
                        is_own_turn = page.records.is_empty() && page.own.is_some_and(|own| own.then == Then::NextPage);
                        self.send(page).await?;
                    }
                }
                () = changed, if !can_continue => {}
            }
            self.limit_patterns();
        }
    }

    /// The window does not apply while pongs wait behind other requests.
    fn has_room(&self) -> bool {
        self.window.has_room() || !self.pager.takes_requests()
    }

    fn page_for_attached(&mut self, has_ended: bool) -> Option<Page> {
        let source = self.source;
        let was_overtaking = self.pager.is_overtaking();
        let early = self.pager.early_page(source.started.elapsed(), source);
        let page = early.or_else(|| self.pager.shared_page(source.flushed(), has_ended, source));
        match (was_overtaking, self.pager.is_overtaking()) {
            (false, true) => self.log("backlog lasts, so early pages start"),
            (true, false) => self.log("backlog has ended"),
            _ => {}
        }
        page
    }

    fn log(&self, decision: &str) {
        tracing::debug!(target: TARGET, feed = self.source.feed, subscriber = %self.caller, "{decision}");
    }

    fn on_request(&mut self, request: Request) -> Outcome {
        match request {
            Request::Pong => self.window.on_pong(Instant::now(), round_trip(self.node, &self.caller))?,
            request => self.pager.on_request(request, self.source)?,
        }
        Ok(())
    }

    async fn send(&mut self, mut page: Page) -> Outcome {
        if page.is_reset {
            self.log("subscriber has missed a removal, and starts again");
        }
        if page.own.is_some_and(|own| own.then == Then::SharedPages) {
            self.log("subscription has reached the shared pages");
        }
        let size = page.records.len()
            + page.also_for.len()
            + page.late_removals.iter().map(String::len).sum::<usize>()
            + USUAL_OVERHEAD;
        let needs_ping = self.window.on_page(size, Instant::now());
        while page.records.len() > self.max_part {
            self.responses.send(Response::Part(page.records.split_to(self.max_part))).await?;
        }
        self.responses.send(Response::Page(page)).await?;
        if needs_ping {
            self.responses.send(Response::Ping).await?;
        }
        Ok(())
    }

    fn report_progress(&mut self) {
        let progress = self.pager.progress();
        if std::mem::replace(&mut self.progress, progress) != progress && self.is_awaited {
            self.source
                .readers
                .send_modify(|readers| readers.entry(self.caller.clone()).or_default().progress = progress);
        }
    }

    fn limit_patterns(&mut self) {
        if self.pager.patterns_size() == self.own_patterns {
            return;
        }
        let has_grown = self.pager.patterns_size() > self.own_patterns;
        let total = self.count_patterns();
        if has_grown && (self.own_patterns > MAX_PATTERNS_PER_CALL || total > MAX_PATTERNS) {
            tracing::info!(target: TARGET, feed = self.source.feed, subscriber = %self.caller, "subscriber has too many patterns, and gets all keys");
            self.pager.stop_filtering();
            self.count_patterns();
        }
    }

    /// Returns the memory of the patterns of all calls.
    fn count_patterns(&mut self) -> usize {
        self.all_patterns.fetch_sub(self.own_patterns, Ordering::Relaxed);
        self.own_patterns = self.pager.patterns_size();
        self.all_patterns.fetch_add(self.own_patterns, Ordering::Relaxed) + self.own_patterns
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.all_patterns.fetch_sub(self.own_patterns, Ordering::Relaxed);
        // A flush may wait for this call.
        self.source.readers.send_modify(|_| ());
    }
}
