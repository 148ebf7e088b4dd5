//! The handler that publishes for a guest.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::__companion::{GuestCall, GuestRule};
use distribute::guest::{Gate, GuestName};
use distribute::message::Envelope;
use distribute::rpc::{RequestStream, StreamResult, StreamSender};
use distribute::{Bytes, Message, Node};
use tokio::time::sleep;

use super::drain::Drain;
use super::ledger::{CallId, Ledger};
use super::protocol::{self, BATCH_LEN, Batch, OLD_GUEST, Opening, Publication, Receipt, Ticket};
use super::restriction::Restriction;
use super::tallies::{self, Tallies};
use super::{RULE_INTERVAL, pace};
use crate::error::FeedError;
use crate::feed::Feed;
use crate::key::{check_key, check_pattern};
use crate::lock;
use crate::log::{Log, Settings};
use crate::publisher::{Publisher, RawPublisher};

/// Number of guests that can fill the memory for latest values.
const SHARES: usize = 64;

/// Maximum number of records for one gap. With more allowed patterns, a gap can concern the keys of other guests.
const MAX_GAP_PATTERNS: usize = 16;

impl<T: Message> Feed<T> {
    /// Lets the guests of a gate publish to this feed, if their credential allows calls of `feed.NAME.publish`.
    ///
    /// Requires the feature `guests`.
    ///
    /// `keys` returns the [patterns](Self::subscribe) of the keys that a guest may write, as in `|guest|
    /// [format!("{guest}/**")]`. The guest uses [`publisher`](Self::publisher) as usual. The gate publishes the values
    /// of all its guests with one publisher of its member, so subscribers do not see which guest has sent a value. Put
    /// the name of the guest into the key.
    ///
    /// The gate cannot check a gap that a guest reports, so a malicious guest can cause false gaps for the subscribers of
    /// its keys.
    ///
    /// The gate decodes each value, and encodes it again with its own type. It refuses a field that it neither knows nor
    /// declares as [removed](Message#removed-fields), so update the gates first when you add a field to the value.
    ///
    /// # Latest values
    ///
    /// The gate removes the latest values of a guest when the publisher or the session of that guest ends, and they
    /// return when the guest reconnects. If the gate crashes, they are [outdated](crate::Latest::is_outdated) until
    /// then.
    ///
    /// Write each key from only one publisher. A gate keeps one value for each key, and that value ends with the
    /// publisher that has written it last.
    ///
    /// # Limits and rejected values
    ///
    /// The latest values of all guests share [`max_latest_size`](Self::max_latest_size), and each guest can use 1/64 of
    /// it, which is 1 MiB by default. The [rate](distribute::guest::GateBuilder::max_rate) of the gate also applies.
    /// Each publisher takes one of the streams that a guest may open (`rpc.max_streams_per_peer` of the gate).
    ///
    /// [`Publisher::publish`] does not wait for the gate, so the next [`Publisher::flush`] reports a rejected value, as
    /// [`FeedError::Refused`]. The key keeps its earlier value. After many rejected keys, the publisher of the guest
    /// rejects such keys itself, to save traffic. `flush` still reports them, but the statistics of the gate no longer
    /// count them.
    ///
    /// # Changing the patterns
    ///
    /// `keys` may return other patterns at any time. The gate calls it whenever publications arrive and every 5
    /// seconds, so it must be quick. The gate removes the latest values that a guest may no longer write. If that guest
    /// later gets another pattern, all its values disappear and return as in a reconnect, including the ones that are
    /// allowed again.
    ///
    /// # Reconnects and gaps
    ///
    /// After a reconnect, the new gate asks the earlier one which publications it has accepted, and the guest sends
    /// only the others. Each gate is a separate publisher, so the values that a cut-off gate has accepted can reach
    /// subscribers after later values of the same guest.
    ///
    /// Publications can be lost in three cases, so use a queue if each message counts. Subscribers then receive
    /// [`Gap::Overrun`](crate::Gap::Overrun), and only the latest values arrive again:
    ///
    /// - The earlier gate is lost before it has confirmed the last batch of the guest, which has up to 100
    ///   publications.
    /// - Publications leave the [history](Self::history_size) of the guest before it can send them.
    /// - The feed has [`keep_latest`](Self::keep_latest), and the guest is so far behind that it skips replaced values.
    ///
    /// Such a gap reaches the subscriptions whose patterns can match the keys of that publisher. For example, if it has
    /// used the keys `a/x` and `a/y`, the gap concerns all keys of `a/*`.
    ///
    /// # Errors
    /// [`FeedError::Registry`] if it was called before, and the errors of [`publisher`](Self::publisher).
    pub fn allow_publishing<K>(
        &self,
        gate: &Gate,
        keys: impl Fn(&GuestName) -> K + Send + Sync + 'static,
    ) -> Result<(), FeedError>
    where
        K: IntoIterator<Item: Into<String>>,
    {
        let rule = GuestRule::new(gate.node(), protocol::publish(self.name()).name(), keys);
        let settings = Settings { is_for_guests: true, ..self.settings };
        let publisher = Publisher::<T>::start(gate.member(), self.name(), settings)?.raw;
        let tallies = Tallies::of(gate.member())?;
        serve(gate, Shared { rule, publisher, recode: recode::<T>, ledger: Mutex::default(), tallies })
    }
}

/// Returns a value as the gate's own type writes it, so that no unchecked part of it reaches the members.
fn recode<T: Message>(guest: &GuestCall, gate: &Node, envelope: &Envelope) -> Result<Envelope, String> {
    let value: T = guest.decode(gate, envelope)?;
    Envelope::new(&value).map_err(|error| guest.refuse("value", &error))
}

struct Shared {
    rule: GuestRule,
    publisher: Arc<RawPublisher>,
    recode: fn(&GuestCall, &Node, &Envelope) -> Result<Envelope, String>,
    ledger: Mutex<Ledger>,
    tallies: Arc<Mutex<Tallies>>,
}

impl Shared {
    /// Returns whether there were any.
    fn remove_values(&self, call: CallId, selects: impl Fn(&str) -> bool) -> bool {
        let mut ledger = lock(&self.ledger);
        let keys = ledger.take_keys(call, selects);
        for key in &keys {
            // Fails only if the publisher ends, with all its keys.
            let _ = self.publisher.remove(key);
        }
        !keys.is_empty()
    }

    /// Returns when the guest must send its values again.
    async fn enforce_rule(&self, call: CallId, restriction: &Mutex<Restriction>) {
        loop {
            sleep(RULE_INTERVAL).await;
            let guest = self.rule.caller();
            if lock(restriction).is_relaxed(guest.patterns()) {
                return;
            }
            if self.remove_values(call, |key| !guest.allows(key)) {
                lock(restriction).on_removal(guest.patterns());
            }
        }
    }
}

fn serve(gate: &Gate, shared: Shared) -> Result<(), FeedError> {
    let drain = Drain::for_publishers(gate)?;
    let method = protocol::publish(&shared.publisher.source.feed);
    let shared = Arc::new(shared);
    let handler =
        move |(), requests, responses| drain.clone().limit(Duration::ZERO, handle(shared.clone(), requests, responses));
    gate.node().handle_bidi_stream(method, handler).map(drop).map_err(FeedError::of_registry)
}

async fn handle(
    shared: Arc<Shared>,
    mut requests: RequestStream<Batch>,
    responses: StreamSender<Receipt>,
) -> Option<StreamResult> {
    let guest = shared.rule.caller();
    let Some(Opening { previous }) = next_batch(&guest, &mut requests).await?.opening else {
        return Some(Err(OLD_GUEST.into()));
    };
    let member = &shared.publisher.node;
    let previous = match previous {
        Some(ticket) => Box::pin(tallies::close(member, guest.name.clone(), ticket)).await,
        None => None,
    };
    let serial = lock(&shared.tallies).start(guest.name.clone());
    let opened = Receipt { ticket: Some(Ticket { member: member.id(), serial }), previous, ..Receipt::default() };
    let id = lock(&shared.ledger).start_call(guest.name.clone());
    let restriction = Mutex::default();
    let mut call = Call { shared: &shared, restriction: &restriction, guest, id, header: None, serial };
    tokio::select! {
        biased;
        () = shared.enforce_rule(id, &restriction) => None,
        ended = call.run(opened, requests, responses) => ended.map(Ok),
    }
}

/// Returns a batch within the limits, as soon as the rate of the guest allows it.
async fn next_batch(guest: &GuestCall, requests: &mut RequestStream<Batch>) -> Option<Batch> {
    let batch = requests.next().await?.ok()?;
    if batch.publications.len() > BATCH_LEN || batch.gaps.len() > BATCH_LEN + 1 {
        return None;
    }
    pace(guest, batch.publications.len(), batch.size()).await;
    Some(batch)
}

struct Call<'a> {
    shared: &'a Shared,
    restriction: &'a Mutex<Restriction>,
    guest: GuestCall,
    id: CallId,
    header: Option<Envelope>,
    /// Serial of its tally.
    serial: u64,
}

enum Failure {
    Refused(String),
    /// The gate is stopping, or the guest has violated the protocol.
    Ended,
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::Refused(reason)
    }
}

impl Call<'_> {
    async fn run(
        &mut self,
        mut receipt: Receipt,
        mut requests: RequestStream<Batch>,
        mut responses: StreamSender<Receipt>,
    ) -> Option<()> {
        loop {
            responses.send(receipt).await.ok()?;
            let batch = next_batch(&self.guest, &mut requests).await.filter(|batch| batch.opening.is_none())?;
            receipt = self.apply(batch).await?;
        }
    }

    async fn apply(&mut self, Batch { gaps, header, publications, discarded, .. }: Batch) -> Option<Receipt> {
        self.guest = self.shared.rule.caller();
        if let Some(header) = header {
            self.header = Some(Envelope::from_bytes(header).ok()?.with_body(Bytes::new()));
        }
        let mut receipt = Receipt::default();
        if gaps.contains(&0) {
            self.add_gap(discarded.as_deref())?;
        }
        for (place, publication) in (1..).zip(publications) {
            let checked = self.check(&publication).await;
            if checked.is_err() && !self.guest.allows(&publication.key) {
                receipt.allowed = lock(self.restriction).on_refusal(self.guest.patterns()).or(receipt.allowed);
            }
            match self.count(|| self.publish(&publication.key, checked?)) {
                Ok(()) => {}
                Err(Failure::Refused(reason)) => _ = receipt.refusal.get_or_insert(reason),
                Err(Failure::Ended) => return None,
            }
            if gaps.contains(&place) {
                self.add_gap(discarded.as_deref())?;
            }
        }
        Some(receipt)
    }

    /// The gap concerns the keys that the guest names, or else all keys that it may write.
    fn add_gap(&self, discarded: Option<&str>) -> Option<()> {
        let is_valid = |pattern: &&str| check_pattern(pattern).is_ok();
        let allowed = self.guest.patterns();
        let patterns = match discarded.filter(is_valid) {
            Some(pattern) if self.guest.allows(pattern) => vec![pattern],
            _ if allowed.len() <= MAX_GAP_PATTERNS && allowed.iter().all(|it| is_valid(&it.as_str())) => {
                allowed.iter().map(String::as_str).collect()
            }
            pattern => vec![pattern.unwrap_or("**")],
        };
        let add = |log: &mut Log| {
            patterns.iter().for_each(|pattern| log.add_hole(pattern.as_bytes()));
            Ok(())
        };
        self.shared.publisher.source.write(add).ok()
    }

    /// Returns the value of a publication, or `None` for a removal.
    async fn check(&mut self, publication: &Publication) -> Result<Option<Envelope>, Failure> {
        let Publication { key, body } = publication;
        check_key(key).map_err(|error| self.guest.refuse("key", &error))?;
        self.guest.check_keys(key)?;
        let Some(body) = body else { return Ok(None) };
        let envelope = self.header.clone().ok_or(Failure::Ended)?.with_body(body.clone());
        let envelope = (self.shared.recode)(&self.guest, &self.guest.gate().ok_or(Failure::Ended)?, &envelope)?;
        if envelope.body_len() > publication.size() {
            // The type of the gate has filled in defaults.
            pace(&self.guest, 0, envelope.body_len() - publication.size()).await;
            self.guest = self.shared.rule.caller();
        }
        Ok(Some(envelope))
    }

    /// Publishes under the lock of the tally, so that a closed tally is final.
    fn count(&self, publish: impl FnOnce() -> Result<(), Failure>) -> Result<(), Failure> {
        let mut tallies = lock(&self.shared.tallies);
        let tally = tallies.get(self.serial).ok_or(Failure::Ended)?;
        let result = publish();
        match result {
            Ok(()) => tally.handled += 1,
            Err(Failure::Refused(_)) => {
                tally.handled += 1;
                tally.last_refused = tally.handled;
            }
            Err(Failure::Ended) => {}
        }
        result
    }

    fn publish(&self, key: &str, value: Option<Envelope>) -> Result<(), Failure> {
        let Some(envelope) = value else {
            let mut ledger = lock(&self.shared.ledger);
            ledger.remove(key);
            return self.shared.publisher.remove(key).map_err(|_| Failure::Ended);
        };
        self.write(key, envelope).map_err(|error| match error {
            FeedError::Shutdown => Failure::Ended,
            error => self.guest.refuse("size", &error).into(),
        })
    }

    fn write(&self, key: &str, envelope: Envelope) -> Result<(), FeedError> {
        let Shared { publisher, ledger, .. } = self.shared;
        let settings = publisher.source.settings;
        let body = envelope.body().clone();
        let header = envelope.with_body(body.slice(..0));
        if !settings.keeps_latest {
            return publisher.publish(key, &header, &body);
        }
        let mut ledger = lock(ledger);
        let max = settings.max_latest_size / SHARES;
        if ledger.size_with(self.id, key, body.len()) > max {
            return Err(FeedError::Full { max });
        }
        publisher.publish(key, &header, &body)?;
        ledger.insert(self.id, key, body.len());
        Ok(())
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.shared.remove_values(self.id, |_| true);
        lock(&self.shared.ledger).end_call(self.id);
        lock(&self.shared.tallies).end(self.serial);
    }
}
