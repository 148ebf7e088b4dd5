//! The handler that publishes for a guest.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::__companion::{GuestCall, GuestRule};
use distribute::guest::{Gate, GuestName};
use distribute::message::Envelope;
use distribute::rpc::{RequestStream, StreamSender};
use distribute::{Bytes, Message, Node};

use super::ledger::{CallId, Ledger};
use super::protocol::{self, BATCH_LEN, Batch, Publication, Receipt};
use super::{Drain, pace};
use crate::error::FeedError;
use crate::feed::Feed;
use crate::key::check_key;
use crate::lock;
use crate::log::Log;
use crate::publisher::RawPublisher;

/// Number of guests that can fill the memory for latest values.
const SHARES: usize = 64;

impl<T: Message> Feed<T> {
    /// Lets the guests of a gate publish to this feed, if they may call `feed.NAME.publish`. Needs the feature `guests`.
    ///
    /// `keys` returns the [patterns](Self::subscribe) of the keys that a guest may write, as in
    /// `|guest| [format!("{guest}/**")]`. The gate decodes each value, and publishes it with one publisher of its member. It
    /// removes the latest values of a guest when that publisher or session of the guest ends.
    ///
    /// Each guest has a 64th of [`max_latest_size`](Self::max_latest_size), and the
    /// [rate](distribute::guest::GateBuilder::max_rate) of the gate.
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
        let publisher = self.publisher(gate.member())?.raw;
        serve(gate, Shared { rule, publisher, recode: recode::<T>, ledger: Mutex::default() })
    }
}

/// Returns a value as the gate's own type writes it, so that no unchecked part of it reaches the members.
fn recode<T: Message>(guest: &GuestCall, gate: &Node, envelope: &Envelope) -> Result<Envelope, String> {
    let value: T = guest.decode(gate, envelope)?;
    Envelope::with_shape_on(&value, gate).map_err(|error| guest.refuse("value", &error))
}

struct Shared {
    rule: GuestRule,
    publisher: Arc<RawPublisher>,
    recode: fn(&GuestCall, &Node, &Envelope) -> Result<Envelope, String>,
    ledger: Mutex<Ledger>,
}

fn serve(gate: &Gate, shared: Shared) -> Result<(), FeedError> {
    let drain = Drain::of(gate)?;
    let method = protocol::publish(&shared.publisher.source.feed);
    let shared = Arc::new(shared);
    let handler =
        move |(), requests, responses| drain.clone().limit(Duration::ZERO, handle(shared.clone(), requests, responses));
    gate.node().handle_bidi_stream(method, handler).map(drop).map_err(FeedError::of_registry)
}

async fn handle(
    shared: Arc<Shared>,
    mut requests: RequestStream<Batch>,
    mut responses: StreamSender<Receipt>,
) -> Option<()> {
    let guest = shared.rule.caller();
    let id = lock(&shared.ledger).start_call(guest.name.clone());
    let mut call = Call { shared, guest, id, header: None };
    loop {
        let batch = requests
            .next()
            .await?
            .ok()
            .filter(|batch| batch.publications.len() <= BATCH_LEN && batch.gaps.len() <= BATCH_LEN + 1)?;
        responses.send(call.apply(batch).await?).await.ok()?;
    }
}

struct Call {
    shared: Arc<Shared>,
    guest: GuestCall,
    id: CallId,
    header: Option<Envelope>,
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

impl Call {
    async fn apply(&mut self, Batch { gaps, header, publications }: Batch) -> Option<Receipt> {
        let size = header.as_ref().map_or(0, Bytes::len) + publications.iter().map(Publication::size).sum::<usize>();
        pace(&self.guest, publications.len(), size).await;
        if let Some(header) = header {
            self.header = Some(Envelope::from_bytes(header).ok()?.with_body(Bytes::new()));
        }
        let mut refusal = None;
        self.pass_gap(&gaps, 0)?;
        for (place, publication) in (1..).zip(publications) {
            match self.publish(publication).await {
                Ok(()) => {}
                Err(Failure::Refused(reason)) => _ = refusal.get_or_insert(reason),
                Err(Failure::Ended) => return None,
            }
            self.pass_gap(&gaps, place)?;
        }
        Some(Receipt { refusal })
    }

    fn pass_gap(&self, gaps: &[u8], place: u8) -> Option<()> {
        let add = |log: &mut Log| {
            log.add_hole();
            Ok(())
        };
        if gaps.contains(&place) { self.shared.publisher.source.write(add).ok() } else { Some(()) }
    }

    async fn publish(&self, publication: Publication) -> Result<(), Failure> {
        let Shared { publisher, recode, ledger, .. } = &*self.shared;
        let paid = publication.size();
        let Publication { key, body } = publication;
        check_key(&key).map_err(|error| self.guest.refuse("key", &error))?;
        self.guest.check_keys(&key)?;
        let Some(body) = body else {
            let mut ledger = lock(ledger);
            ledger.remove(&key);
            return publisher.remove(&key).map_err(|_| Failure::Ended);
        };
        let envelope = self.header.clone().ok_or(Failure::Ended)?.with_body(body);
        let envelope = recode(&self.guest, &self.guest.gate().ok_or(Failure::Ended)?, &envelope)?;
        if envelope.body_len() > paid {
            // The type of the gate has filled in defaults.
            pace(&self.guest, 0, envelope.body_len() - paid).await;
        }
        self.write(&key, envelope).map_err(|error| match error {
            FeedError::Shutdown => Failure::Ended,
            error => self.guest.refuse("size", &error).into(),
        })
    }

    fn write(&self, key: &str, envelope: Envelope) -> Result<(), FeedError> {
        let Shared { publisher, ledger, .. } = &*self.shared;
        let settings = publisher.source.settings;
        if !settings.keeps_latest {
            return publisher.publish(key, envelope);
        }
        let mut ledger = lock(ledger);
        let body = envelope.body_len();
        let max = settings.max_latest_size / SHARES;
        if ledger.size_with(self.id, key, body) > max {
            return Err(FeedError::Full { max });
        }
        publisher.publish(key, envelope)?;
        ledger.insert(self.id, key, body);
        Ok(())
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let mut ledger = lock(&self.shared.ledger);
        for key in ledger.end_call(self.id) {
            // Fails only if the publisher ends, with all its keys.
            let _ = self.shared.publisher.remove(&key);
        }
    }
}
