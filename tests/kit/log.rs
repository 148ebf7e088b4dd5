//! Captures log events and spans for tests.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{DefaultGuard, NoSubscriber};
use tracing::{Dispatch, Event, Level, Subscriber};
use tracing_subscriber::Registry;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, Layered, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::reload::{self, Handle};

/// Fields of an event or a span, as text.
pub type Fields = BTreeMap<String, String>;

/// Events and spans that were recorded on this thread during a capture.
#[derive(Clone, Default)]
pub struct Log(Arc<Mutex<Captured>>);

#[derive(Default)]
struct Captured {
    lines: Vec<Line>,
    spans: Vec<(&'static str, Fields)>,
}

#[derive(Clone, Debug)]
pub struct Line {
    pub level: Level,
    pub target: String,
    pub message: String,
    pub fields: Fields,
    /// Enclosing spans, from the outermost to the innermost.
    pub spans: Vec<(&'static str, Fields)>,
}

impl Line {
    /// Returns the value of a field, or an empty string.
    pub fn field(&self, name: &str) -> &str {
        self.fields.get(name).map_or("", String::as_str)
    }
}

impl Log {
    /// Captures the events of the library on this thread until the guard is dropped.
    pub fn capture(level: Level) -> (Self, Capture) {
        Self::capture_target("distribute", level)
    }

    /// Captures the events of all targets with this prefix.
    pub fn capture_target(target: &str, level: Level) -> (Self, Capture) {
        let log = Self::default();
        let mut recorder = Targets::new().with_target(target, level).and_then(log.clone());
        swap_recorder(&mut recorder);
        (log, Capture { previous: recorder })
    }

    fn captured(&self) -> MutexGuard<'_, Captured> {
        self.0.lock().unwrap()
    }

    /// Returns all events.
    pub fn lines(&self) -> Vec<Line> {
        self.captured().lines.clone()
    }

    /// Returns the events with this message.
    pub fn with_message(&self, message: &str) -> Vec<Line> {
        self.lines().into_iter().filter(|line| line.message == message).collect()
    }

    /// Returns the only event with this message. Panics if there are none or several.
    pub fn only(&self, message: &str) -> Line {
        let lines = self.with_message(message);
        let [line] = &lines[..] else { panic!("{} times {message:?}: {lines:#?}", lines.len()) };
        line.clone()
    }

    /// Returns the fields of all spans with this name.
    pub fn spans(&self, name: &str) -> Vec<Fields> {
        self.captured()
            .spans
            .iter()
            .filter(|(span_name, _)| *span_name == name)
            .map(|(_, fields)| fields.clone())
            .collect()
    }

    /// Returns all events and spans as text.
    pub fn text(&self) -> String {
        let captured = self.captured();
        format!("{:?}\n{:?}", captured.lines, captured.spans)
    }
}

/// Ends the capture on drop.
pub struct Capture {
    previous: Recorder,
}

impl Drop for Capture {
    fn drop(&mut self) {
        swap_recorder(&mut self.previous);
    }
}

type Recorder = Layered<Log, Targets, Registry>;

/// Exchanges a recorder with that of this thread. The first one of a thread records nothing.
///
/// The subscriber itself stays until the thread ends, because the spans of tasks outlive a capture. A `Registry` closes
/// its spans through the current subscriber of the thread, and any other one panics at their ids.
fn swap_recorder(recorder: &mut Recorder) {
    thread_local! {
        static SUBSCRIBER: (Handle<Recorder, Registry>, DefaultGuard) = {
            // With a single subscriber, tracing asks only the thread that reaches an event first whether it is enabled.
            static SECOND: OnceLock<Dispatch> = OnceLock::new();
            SECOND.get_or_init(|| Dispatch::new(NoSubscriber::new()));
            let (layer, handle) = reload::Layer::new(Targets::new().and_then(Log::default()));
            (handle, tracing::subscriber::set_default(Registry::default().with(layer)))
        };
    }
    SUBSCRIBER.with(|(handle, _)| handle.modify(|current| mem::swap(current, recorder)).unwrap());
}

struct FieldVisitor<'a>(&'a mut Fields);

impl Visit for FieldVisitor<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0.insert(field.name().to_owned(), format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name().to_owned(), value.to_owned());
    }
}

/// The place of a span in the log that has captured its start.
struct CapturedSpan {
    log: Log,
    index: usize,
}

impl CapturedSpan {
    fn get(&self) -> (&'static str, Fields) {
        self.log.captured().spans[self.index].clone()
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Log {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut fields = Fields::new();
        attributes.record(&mut FieldVisitor(&mut fields));
        let mut captured = self.captured();
        let span = CapturedSpan { log: self.clone(), index: captured.spans.len() };
        captured.spans.push((attributes.metadata().name(), fields));
        context.span(id).unwrap().extensions_mut().insert(span);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        if let Some(CapturedSpan { log, index }) = context.span(id).unwrap().extensions().get() {
            values.record(&mut FieldVisitor(&mut log.captured().spans[*index].1));
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut fields = Fields::new();
        event.record(&mut FieldVisitor(&mut fields));
        let enclosing = context.event_scope(event).into_iter().flat_map(|scope| scope.from_root());
        let spans = enclosing.filter_map(|span| span.extensions().get().map(CapturedSpan::get)).collect();
        let message = fields.remove("message").unwrap_or_default();
        let (level, target) = (*event.metadata().level(), event.metadata().target().to_owned());
        self.captured().lines.push(Line { level, target, message, fields, spans });
    }
}

impl Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text())
    }
}
