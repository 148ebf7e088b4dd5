//! Parts of a gate for the crates of feeds and entities.

use std::sync::Arc;
use std::time::Duration;

use crate::api::message::envelope::Envelope;
use crate::api::message::loss::find_loss;
use crate::api::message::reading::cause;
use crate::api::message::types::Message;
use crate::api::node::handle::{Node, WeakNode};
use crate::api::rpc::CallContext;
use crate::id::NodeName;
use crate::identity::guest::{AllowedKeys, GuestName};
use crate::proto::guest::quotas::Demand;
use crate::util::clock::now;
use crate::util::sync::lock;

/// Maximum length of a reason that may contain text of the guest, in characters.
const MAX_REASON_LEN: usize = 500;

/// The rule by which a gate opens a feed or a queue to guests.
#[doc(hidden)]
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "it is hidden")]
pub struct GuestRule {
    gate: WeakNode,
    subject: Arc<str>,
    keys: Arc<dyn Fn(&GuestName) -> AllowedKeys + Send + Sync>,
}

impl GuestRule {
    pub fn new<K>(gate: &Node, method: &str, keys: impl Fn(&GuestName) -> K + Send + Sync + 'static) -> Self
    where
        K: IntoIterator<Item: Into<String>>,
    {
        Self {
            gate: gate.downgrade(),
            subject: method.into(),
            keys: Arc::new(move |name| keys(name).into_iter().collect()),
        }
    }

    /// Applies the rule to the caller of the running handler.
    pub fn caller(&self) -> GuestCall {
        let name = CallContext::current().expect("this is a handler").caller().name().clone();
        GuestCall { keys: (self.keys)(&(&name).into()), rule: self.clone(), name }
    }
}

/// The checks for one call of a guest. Each error is the reason for the guest, and is counted and logged without its data.
#[doc(hidden)]
#[expect(missing_debug_implementations, reason = "it is hidden")]
pub struct GuestCall {
    rule: GuestRule,
    keys: AllowedKeys,
    pub name: NodeName,
}

impl GuestCall {
    pub fn gate(&self) -> Option<Node> {
        self.rule.gate.upgrade()
    }

    pub fn refuse(&self, cause: &'static str, reason: &dyn std::fmt::Display) -> String {
        if let Some(gate) = self.gate() {
            gate.shared().refuse_guest(&self.name, cause, &format!("{} ({cause})", self.rule.subject));
        }
        reason.to_string().chars().take(MAX_REASON_LEN).collect()
    }

    /// Checks a key, or all keys of a pattern.
    pub fn check_keys(&self, keys: &str) -> Result<(), String> {
        self.keys.check(keys).map_err(|reason| self.refuse("key", &reason))
    }

    /// Like [`check_keys`](Self::check_keys), but counts no refusal.
    pub fn allows(&self, keys: &str) -> bool {
        self.keys.check(keys).is_ok()
    }

    /// Returns the patterns of the allowed keys, which may be invalid.
    pub fn patterns(&self) -> &[String] {
        &self.keys.0
    }

    /// Decodes a value that the gate passes on. Refuses addresses, and fields that the gate would drop.
    pub fn decode<T: Message>(&self, gate: &Node, envelope: &Envelope) -> Result<T, String> {
        let refuse = |reason: &dyn std::fmt::Display, mut cause: String| {
            let subject = format_args!("a value of `{}`", self.rule.subject);
            gate.shared().record_type_fault(&subject, &mut || std::mem::take(&mut cause));
            self.refuse("value", &format_args!("the gate cannot decode the value: {reason}"))
        };
        let value = envelope.decode_on(gate).map_err(|error| refuse(&error, cause(&error)))?;
        find_loss(envelope, &value).map_or(Ok(value), |loss| Err(refuse(&loss, loss.to_string())))
    }

    /// Waits until the rate of the guest allows messages. Returns false at once if that would take longer than `max_delay`.
    pub async fn pace(&self, messages: usize, bytes: usize, max_delay: Duration) -> bool {
        let [messages, bytes] = [messages.max(1), bytes].map(|amount| amount.try_into().unwrap_or(u32::MAX));
        let demand = Demand { method: self.rule.subject.clone(), messages, bytes, max_delay };
        let delay = self.gate().and_then(|gate| lock(&gate.shared().gate()?.quotas).reserve(&self.name, demand, now()));
        if let Some(delay) = delay.filter(|delay| !delay.is_zero()) {
            tokio::time::sleep(delay).await;
        }
        delay.is_some()
    }
}
