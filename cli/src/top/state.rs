//! State of the live view, without a terminal and without a cluster.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime};

use distribute::NodeName;
use distribute::stats::MethodStats;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use super::load::{Load, Readings};

/// Number of rates that are kept for each sparkline.
const HISTORY: usize = 60;

/// Number of events that are kept.
const EVENTS: usize = 200;

/// Minimum time between two samples from which rates are computed.
const MIN_ELAPSED: Duration = Duration::from_millis(500);

/// Counters and gauges of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Counts {
    pub(super) messages_sent: f64,
    pub(super) messages_received: f64,
    pub(super) calls_made: f64,
    pub(super) calls_handled: f64,
    pub(super) errors: f64,
    pub(super) unread: f64,
    pub(super) blocked: f64,
}

impl Counts {
    /// Returns the increase of the counters per second. Gauges are unchanged.
    fn per_second(&self, before: &Self, elapsed: Duration) -> Self {
        let rate = |count: fn(&Self) -> f64| (count(self) - count(before)).max(0.0) / elapsed.as_secs_f64();
        Self {
            messages_sent: rate(|counts| counts.messages_sent),
            messages_received: rate(|counts| counts.messages_received),
            calls_made: rate(|counts| counts.calls_made),
            calls_handled: rate(|counts| counts.calls_handled),
            ..*self
        }
    }

    pub(super) fn messages(&self) -> f64 {
        self.messages_sent + self.messages_received
    }

    pub(super) fn calls(&self) -> f64 {
        self.calls_made + self.calls_handled
    }
}

/// State of a member together with its answer, ordered from harmless to urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Left,
    /// Also a member whose inspection is off.
    Alive,
    /// It rejects calls because it is drained or shutting down.
    Drained,
    /// It is alive in the membership list, but does not answer this tool.
    Silent,
    Dead,
    Suspect,
}

/// A member, as a snapshot describes it.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) name: NodeName,
    pub(super) condition: Condition,
    pub(super) generation: u64,
    /// Round-trip time from this tool.
    pub(super) rtt: Option<Duration>,
    /// `None` if the node did not respond.
    pub(super) counts: Option<Counts>,
    /// `None` if the node did not respond.
    pub(super) methods: Option<Vec<MethodStats>>,
}

/// A session of a node.
#[derive(Clone, Debug)]
pub(super) struct Session {
    pub(super) peer: NodeName,
    /// `None` without a connection.
    pub(super) rtt: Option<Duration>,
    pub(super) is_blocked: bool,
    pub(super) is_relayed: bool,
}

/// A log event of a node.
#[derive(Clone, Debug)]
pub(super) struct LogEvent {
    pub(super) time: SystemTime,
    pub(super) is_warning: bool,
    pub(super) text: String,
}

/// Sessions of the nodes on the screen, and names and actors of the selected node.
#[derive(Clone, Debug, Default)]
pub(super) struct Details {
    pub(super) request: Request,
    /// Contains only nodes that have responded.
    pub(super) sessions: BTreeMap<NodeName, Vec<Session>>,
    pub(super) names: Vec<String>,
    pub(super) actors: Vec<String>,
}

/// Answers of the cluster at one time.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) at: Instant,
    /// The member whose view of the cluster this is.
    pub(super) contact: NodeName,
    /// The members, ordered by name.
    pub(super) nodes: Vec<Sample>,
    /// New events of the contact.
    pub(super) events: Vec<LogEvent>,
    /// Position after these events.
    pub(super) last_event: Option<String>,
}

/// Selects the [`Details`].
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Request {
    /// Nodes whose sessions are requested.
    pub(super) sessions: Vec<NodeName>,
    /// Node whose names and actors are requested.
    pub(super) selected: Option<NodeName>,
}

/// A row of the table.
#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) sample: Sample,
    /// Counters per second, and gauges. `None` until the second sample.
    pub(super) rates: Option<Counts>,
    /// Errors since the first sample.
    pub(super) errors: f64,
    /// Latest sums of messages and calls per second.
    pub(super) history: VecDeque<f64>,
    methods: Option<Readings>,
    /// Time of the latest counts.
    at: Instant,
}

impl Row {
    fn new(mut sample: Sample, at: Instant) -> Self {
        let methods = sample.methods.take().map(|methods| Readings::new(methods, at));
        Self { sample, rates: None, errors: 0.0, history: VecDeque::new(), methods, at }
    }

    /// Returns the load of each method of the node.
    pub(super) fn loads(&self) -> &[Load] {
        self.methods.as_ref().map_or(&[], |methods| &methods.loads)
    }

    /// Applies a later sample.
    fn update(&mut self, mut sample: Sample, at: Instant) {
        let elapsed = at.saturating_duration_since(self.at);
        if sample.generation != self.sample.generation {
            return *self = Self::new(sample, at);
        }
        match (&mut self.methods, sample.methods.take()) {
            (Some(_), Some(_)) if elapsed < MIN_ELAPSED => {}
            (Some(readings), Some(methods)) => readings.update(methods, at),
            (readings, methods) => *readings = methods.map(|methods| Readings::new(methods, at)),
        }
        let counts = match (self.sample.counts, sample.counts) {
            (Some(before), Some(_)) if elapsed < MIN_ELAPSED => Some(before),
            (Some(before), Some(counts)) => {
                let rates = counts.per_second(&before, elapsed);
                self.errors += (counts.errors - before.errors).max(0.0);
                remember(&mut self.history, rates.messages() + rates.calls(), HISTORY);
                self.rates = Some(rates);
                self.at = at;
                Some(counts)
            }
            (_, counts) => {
                self.rates = None;
                self.at = at;
                counts
            }
        };
        self.sample = Sample { counts, ..sample };
    }
}

/// Appends an item, and drops the oldest one if there are too many.
fn remember<T>(items: &mut VecDeque<T>, item: T, limit: usize) {
    if items.len() == limit {
        items.pop_front();
    }
    items.push_back(item);
}

/// Order of the table.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Sort {
    Name,
    State,
    RoundTrip,
    Messages,
    Calls,
    Unread,
    Errors,
}

impl Sort {
    const ALL: [Self; 7] =
        [Self::State, Self::Name, Self::RoundTrip, Self::Messages, Self::Calls, Self::Unread, Self::Errors];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Name => "name",
            Self::State => "state",
            Self::RoundTrip => "round trip",
            Self::Messages => "messages",
            Self::Calls => "calls",
            Self::Unread => "unread",
            Self::Errors => "errors",
        }
    }

    fn next(self) -> Self {
        let at = Self::ALL.iter().position(|sort| *sort == self).unwrap_or_default();
        Self::ALL[(at + 1) % Self::ALL.len()]
    }

    /// Value by which rows are sorted, largest first. Rows with equal values are sorted by name.
    fn value(self, row: &Row) -> f64 {
        let rate = |value: fn(&Counts) -> f64| row.rates.as_ref().map_or(-1.0, value);
        match self {
            Self::Name => 0.0,
            // Faults first.
            Self::State => f64::from(row.sample.condition as u8),
            Self::RoundTrip => row.sample.rtt.map_or(-1.0, |rtt| rtt.as_secs_f64()),
            Self::Messages => rate(Counts::messages),
            Self::Calls => rate(Counts::calls),
            Self::Unread => rate(|counts| counts.unread),
            Self::Errors => row.errors,
        }
    }
}

/// Content of the screen.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Page {
    Overview,
    /// The picture of connections, instead of the table and the details.
    Connections,
    /// Only methods below the table.
    Methods,
}

/// State of the view.
#[derive(Debug)]
pub(super) struct State {
    pub(super) contact: NodeName,
    /// Ordered by name.
    rows: Vec<Row>,
    pub(super) details: Details,
    pub(super) events: VecDeque<LogEvent>,
    pub(super) last_event: Option<String>,
    /// Sums of messages and calls of all nodes per second.
    pub(super) history: VecDeque<f64>,
    /// Reason why there is no newer snapshot.
    pub(super) failure: Option<String>,
    pub(super) sort: Sort,
    pub(super) filter: String,
    /// Whether letters are appended to the filter.
    pub(super) is_typing: bool,
    pub(super) is_paused: bool,
    pub(super) page: Page,
    selected: Option<NodeName>,
    /// Positions of the rows that the window shows.
    pub(super) window: Range<usize>,
}

impl State {
    pub(super) fn new(contact: NodeName) -> Self {
        Self {
            contact,
            rows: Vec::new(),
            details: Details::default(),
            events: VecDeque::new(),
            last_event: None,
            history: VecDeque::new(),
            failure: None,
            sort: Sort::State,
            filter: String::new(),
            is_typing: false,
            is_paused: false,
            page: Page::Overview,
            selected: None,
            window: 0..0,
        }
    }

    /// Applies a snapshot, or the reason why there is none. A paused view does not change.
    pub(super) fn update(&mut self, snapshot: Result<Snapshot, String>) {
        if self.is_paused {
            return;
        }
        let snapshot = match snapshot {
            Ok(snapshot) => snapshot,
            Err(failure) => return self.failure = Some(failure),
        };
        self.failure = None;
        let mut before: HashMap<_, _> = self.rows.drain(..).map(|row| (row.sample.name.clone(), row)).collect();
        for sample in snapshot.nodes {
            let row = match before.remove(&sample.name) {
                Some(mut row) => {
                    row.update(sample, snapshot.at);
                    row
                }
                None => Row::new(sample, snapshot.at),
            };
            self.rows.push(row);
        }
        let rates = self.rows.iter().filter_map(|row| row.rates);
        if let Some(sum) = rates.map(|rates| rates.messages() + rates.calls()).reduce(|sum, rate| sum + rate) {
            remember(&mut self.history, sum, HISTORY);
        }
        if self.contact != snapshot.contact {
            self.events.clear();
        }
        self.contact = snapshot.contact;
        self.last_event = snapshot.last_event;
        for event in snapshot.events {
            remember(&mut self.events, event, EVENTS);
        }
    }

    /// Applies details. A paused view accepts only the details of another selection.
    pub(super) fn update_details(&mut self, details: Details) {
        if !self.is_paused || details.request != self.details.request {
            self.details = details;
        }
    }

    /// Returns the details that the screen needs.
    pub(super) fn request(&self) -> Request {
        let visible = self.visible();
        let responding = |at: usize| visible.get(at).and_then(|row| row.sample.counts.map(|_| row.sample.name.clone()));
        if self.page == Page::Connections {
            return Request { sessions: self.window.clone().filter_map(responding).collect(), selected: None };
        }
        let selected = self.selected().and_then(responding);
        Request { sessions: selected.iter().cloned().collect(), selected }
    }

    /// Moves a window of `height` rows as little as possible, so that it is full and contains the selected row.
    pub(super) fn scroll(&mut self, height: usize) {
        let count = self.visible().len();
        let selected = self.selected().unwrap_or_default();
        let first = self.window.start.max((selected + 1).saturating_sub(height)).min(selected);
        let first = first.min(count.saturating_sub(height));
        self.window = first..count.min(first + height);
    }

    /// Returns all rows, ordered by name.
    pub(super) fn all(&self) -> impl Iterator<Item = &Row> {
        self.rows.iter()
    }

    /// Returns the rows that match the filter, in the order of the table.
    pub(super) fn visible(&self) -> Vec<&Row> {
        let mut rows: Vec<_> = self.rows.iter().filter(|row| row.sample.name.as_str().contains(&self.filter)).collect();
        rows.sort_by(|one, other| self.sort.value(other).total_cmp(&self.sort.value(one)));
        rows
    }

    /// Returns the position of the selected row. The default is the first row.
    pub(super) fn selected(&self) -> Option<usize> {
        let visible = self.visible();
        let selected = visible.iter().position(|row| Some(&row.sample.name) == self.selected.as_ref());
        selected.or_else(|| (!visible.is_empty()).then_some(0))
    }

    /// Handles a key. Returns whether the view ends.
    pub(super) fn press(&mut self, key: KeyEvent) -> bool {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return key.code == KeyCode::Char('c');
        }
        match key.code {
            KeyCode::Up => self.select(-1),
            KeyCode::Down => self.select(1),
            KeyCode::PageUp => self.select(-self.window.len().cast_signed()),
            KeyCode::PageDown => self.select(self.window.len().cast_signed()),
            KeyCode::Home => self.select(isize::MIN),
            KeyCode::End => self.select(isize::MAX),
            KeyCode::Esc => (self.is_typing, self.filter) = (false, String::new()),
            KeyCode::Enter => self.is_typing = false,
            KeyCode::Backspace => self.filter.truncate(self.filter.char_indices().last().map_or(0, |(at, _)| at)),
            KeyCode::Char(letter) if self.is_typing => self.filter.push(letter),
            KeyCode::Char('/') => self.is_typing = true,
            KeyCode::Char('s') => self.sort = self.sort.next(),
            KeyCode::Char('p' | ' ') => self.is_paused = !self.is_paused,
            KeyCode::Char('c') => self.toggle(Page::Connections),
            KeyCode::Char('m') => self.toggle(Page::Methods),
            KeyCode::Char('q') => return true,
            _ => {}
        }
        false
    }

    fn toggle(&mut self, page: Page) {
        self.page = if self.page == page { Page::Overview } else { page };
    }

    /// Moves the selection down by `below` rows, or up if it is negative.
    fn select(&mut self, below: isize) {
        let Some(at) = self.selected() else { return };
        let visible = self.visible();
        let at = at.saturating_add_signed(below).min(visible.len() - 1);
        self.selected = Some(visible[at].sample.name.clone());
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn name(text: &str) -> NodeName {
        format!("{text}@10.0.0.1").parse().unwrap()
    }

    pub(crate) fn sample(node: &str, condition: Condition, counts: Option<Counts>) -> Sample {
        let rtt = Some(Duration::from_micros(200));
        Sample { name: name(node), condition, generation: 1, rtt, counts, methods: None }
    }

    pub(crate) fn snapshot(at: Instant, nodes: Vec<Sample>) -> Snapshot {
        let contact = nodes[0].name.clone();
        Snapshot { at, contact, nodes, events: Vec::new(), last_event: None }
    }

    fn counts(messages_sent: f64, errors: f64) -> Option<Counts> {
        Some(Counts { messages_sent, errors, ..Counts::default() })
    }

    fn press(state: &mut State, keys: &str) {
        for key in keys.chars() {
            let code = match key {
                '↓' => KeyCode::Down,
                '↵' => KeyCode::Enter,
                '⎋' => KeyCode::Esc,
                letter => KeyCode::Char(letter),
            };
            assert!(!state.press(KeyEvent::new(code, KeyModifiers::NONE)));
        }
    }

    fn names(state: &State) -> Vec<&str> {
        state.visible().iter().map(|row| row.sample.name.local()).collect()
    }

    #[test]
    fn rates_are_increases_per_second_of_one_generation() {
        let mut state = State::new(name("a"));
        let start = Instant::now();
        let mut update = |seconds, generation, counts| {
            let node = Sample { generation, ..sample("a", Condition::Alive, counts) };
            state.update(Ok(snapshot(start + Duration::from_secs_f64(seconds), vec![node])));
            let row = state.visible()[0].clone();
            (row.rates.map(|rates| rates.messages_sent), row.errors)
        };
        assert_eq!(update(0.0, 1, counts(100.0, 5.0)), (None, 0.0));
        assert_eq!(update(2.0, 1, counts(300.0, 6.0)), (Some(100.0), 1.0));
        assert_eq!(update(2.1, 1, counts(310.0, 6.0)), (Some(100.0), 1.0), "too early for a new rate");
        assert_eq!(update(4.0, 1, counts(320.0, 6.0)), (Some(10.0), 1.0));
        assert_eq!(update(6.0, 1, None), (None, 1.0), "no response");
        assert_eq!(update(8.0, 2, counts(7.0, 0.0)), (None, 0.0), "restarted");
    }

    #[test]
    fn rows_are_filtered_and_sorted_and_selection_follows_its_node() {
        let mut state = State::new(name("a"));
        let start = Instant::now();
        let nodes = |sent: [f64; 3]| {
            let samples = ["api-1", "api-2", "db"].into_iter().zip(sent);
            samples.map(|(node, sent)| sample(node, Condition::Alive, counts(sent, 0.0))).collect()
        };
        state.update(Ok(snapshot(start, nodes([0.0; 3]))));
        state.update(Ok(snapshot(start + Duration::from_secs(1), nodes([5.0, 50.0, 500.0]))));
        assert_eq!(names(&state), ["api-1", "api-2", "db"]);
        press(&mut state, "↓");
        assert_eq!(state.request().selected, Some(name("api-2")));
        press(&mut state, "sss");
        assert_eq!((state.sort, names(&state)), (Sort::Messages, vec!["db", "api-2", "api-1"]));
        assert_eq!(state.selected(), Some(1));
        press(&mut state, "/api↵s");
        assert_eq!((state.sort, names(&state)), (Sort::Calls, vec!["api-1", "api-2"]));
        press(&mut state, "/x");
        assert_eq!((names(&state), state.selected()), (vec![], None));
        press(&mut state, "↓⎋");
        assert_eq!(names(&state).len(), 3);
        assert!(state.press(KeyEvent::new(KeyCode::Char('q'), KeyModifiers::NONE)));
    }

    #[test]
    fn paused_view_does_not_change() {
        let mut state = State::new(name("a"));
        let start = Instant::now();
        state.update(Ok(snapshot(start, vec![sample("a", Condition::Alive, None)])));
        press(&mut state, "p");
        state.update(Ok(snapshot(start, vec![sample("b", Condition::Alive, None)])));
        assert_eq!(names(&state), ["a"]);
        press(&mut state, "p");
        state.update(Ok(snapshot(start, vec![sample("b", Condition::Alive, None)])));
        assert_eq!((names(&state), &state.contact), (vec!["b"], &name("b")));
    }
}
