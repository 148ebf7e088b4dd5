//! Drawing of the live view.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use distribute::NodeName;
use distribute::inspect::MAX_PAGE_LEN;
use distribute::membership::MemberState;
use distribute::node::DEFAULT_PORT;
use ratatui::backend::TestBackend;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Block, Borders, Cell, Paragraph, Row, Table, TableState};
use ratatui::{Frame, Terminal};

use super::state::{Counts, Sample, Session, State};
use crate::output::time;

/// Minimum width of the details and events if they are beside the table.
const SIDE: u16 = 60;

/// Columns after the name of the node, with their widths.
const COLUMNS: [(&str, u16); 10] = [
    ("STATE", 7),
    ("UP", 4),
    ("RTT", 6),
    ("MSG↑", 5),
    ("MSG↓", 5),
    ("CALL↑", 5),
    ("CALL↓", 5),
    ("UNREAD", 6),
    ("BLK", 3),
    ("ERR", 4),
];

/// Preferred width of the sparklines in the table. They use the remaining space, if that is at least half as wide.
const SPARKLINE: u16 = 16;

/// Draws the view as a text.
pub(super) fn text(state: &mut State, width: u16, height: u16) -> String {
    let Ok(mut terminal) = Terminal::new(TestBackend::new(width, height));
    let Ok(_) = terminal.draw(|frame| draw(frame, state));
    let buffer = terminal.backend().buffer();
    let line = |y| (0..width).map(|x| buffer[(x, y)].symbol()).collect::<String>().trim_end().to_owned() + "\n";
    (0..height).map(line).collect()
}

pub(super) fn draw(frame: &mut Frame<'_>, state: &mut State) {
    let rows = [Constraint::Length(1), Constraint::Fill(1), Constraint::Length(1)];
    let [top, body, bottom] = Layout::vertical(rows).areas(frame.area());
    let lines = u16::try_from(state.visible().len() + 1).unwrap_or(u16::MAX);
    let table_width = name_width(state) + columns_width() + 1 + SPARKLINE;
    // A short table leaves its space to the other parts.
    let stacked = |most: u16, panel| {
        Layout::vertical([Constraint::Length(lines.saturating_add(1).min(most)), panel, Constraint::Fill(1)])
            .areas(body)
    };
    let [table, panel, events] = if state.shows_connections {
        stacked(body.height - body.height / 5, Constraint::Length(0))
    } else if lines > body.height / 2 && body.width > table_width + SIDE {
        let [table, side] =
            Layout::horizontal([Constraint::Length(table_width), Constraint::Fill(1)]).spacing(2).areas(body);
        let [panel, events] = Layout::vertical([Constraint::Fill(1); 2]).areas(side);
        [table, panel, events]
    } else {
        stacked(body.height / 2, Constraint::Fill(1))
    };
    frame.render_widget(summary(state), top);
    if state.shows_connections {
        draw_connections(frame, table, state);
    } else {
        draw_table(frame, table, state);
        draw_details(frame, panel, state);
    }
    draw_events(frame, events, state);
    frame.render_widget(help(state), bottom);
}

/// Returns the name of a node without the default port.
fn short(name: &NodeName) -> &str {
    name.as_str().rsplit_once(':').filter(|_| name.port() == DEFAULT_PORT).map_or(name.as_str(), |(name, _)| name)
}

/// Shortens the name of a node. Nodes often differ only in the end of an IP address, or in the start of a DNS name.
fn fitted(name: &NodeName, width: u16) -> String {
    let (text, width) = (short(name).chars().collect::<Vec<_>>(), usize::from(width).max(1));
    if text.len() <= width {
        return text.into_iter().collect();
    }
    let tail = if name.host().parse::<IpAddr>().is_ok() { width / 3 } else { 0 };
    text[..width - 1 - tail].iter().chain(&['…']).chain(&text[text.len() - tail..]).collect()
}

fn name_width(state: &State) -> u16 {
    state.all().map(|row| short(&row.sample.name).chars().count() as u16).fold(4, u16::max)
}

fn columns_width() -> u16 {
    COLUMNS.iter().map(|(_, width)| width + 1).sum()
}

/// Returns the state of a node as a word. A silent node is alive, but does not answer this tool.
fn condition(sample: &Sample) -> (&'static str, Color) {
    match sample.state {
        MemberState::Alive if sample.counts.is_none() => ("silent", Color::Yellow),
        MemberState::Alive => ("alive", Color::Green),
        MemberState::Suspect => ("suspect", Color::Yellow),
        MemberState::Dead => ("dead", Color::Red),
        _ => ("left", Color::DarkGray),
    }
}

fn summary(state: &State) -> Line<'static> {
    if let Some(failure) = &state.failure {
        return format!("NOT UPDATED: {failure}").red().bold().into();
    }
    if state.all().next().is_none() {
        return "connecting to the members".dim().into();
    }
    let count = |word| state.all().filter(|row| condition(&row.sample).0 == word).count();
    let sum = |rate: fn(&Counts) -> f64| state.all().filter_map(|row| row.rates.as_ref().map(rate)).sum::<f64>();
    let mut spans = vec![format!("{} alive", count("alive")).green()];
    for word in ["silent", "suspect", "dead"] {
        if count(word) > 0 {
            spans.push(format!(", {} {word}", count(word)).red());
        }
    }
    let (messages, calls) = (sum(|rates| rates.messages_sent), sum(|rates| rates.calls_made));
    spans.push(format!("  {} messages/s, {} calls/s ", number(messages), number(calls)).into());
    spans.push(sparkline(&state.history, 12).cyan());
    if state.is_paused {
        spans.insert(0, "PAUSED ".yellow().bold());
    }
    spans.push(format!("  view of {}", short(&state.contact)).dim());
    spans.into()
}

fn help(state: &State) -> Line<'static> {
    if state.is_typing {
        return format!("filter: {}█  Enter: apply  Esc: clear", state.filter).into();
    }
    let filter = if state.filter.is_empty() { String::new() } else { format!(": {}", state.filter) };
    let panel = if state.shows_connections { "details" } else { "connections" };
    let (window, count) = (&state.window, state.visible().len());
    let rows = if window.len() < count {
        format!("{}-{} of {count}", window.start + 1, window.end)
    } else {
        "select".to_owned()
    };
    format!("q quit  ↑↓ {rows}  s sort: {}  / filter{filter}  p pause  c {panel}", state.sort.name()).dim().into()
}

fn draw_table(frame: &mut Frame<'_>, area: Rect, state: &mut State) {
    state.scroll(area.height.saturating_sub(1).into());
    let free = area.width.saturating_sub(columns_width()).max(10);
    let name_width = name_width(state).min(free);
    let bars = (free - name_width).saturating_sub(1);
    let has_sparkline = bars >= SPARKLINE / 2;
    let columns = [("NODE", name_width)].into_iter().chain(COLUMNS).enumerate();
    let (mut headings, mut widths): (Vec<_>, Vec<_>) =
        columns.map(|(at, (name, width))| (cell(at, name.to_owned(), Style::new()), width)).unzip();
    if has_sparkline {
        widths.push(bars);
        headings.push("TRAFFIC".into());
    }
    let now = SystemTime::now();
    let visible = state.visible();
    let rows = visible[state.window.clone()].iter().map(|row| {
        let sample = &row.sample;
        let started = SystemTime::UNIX_EPOCH + Duration::from_micros(sample.generation);
        let uptime = now.duration_since(started).unwrap_or_default();
        let (state, color) = condition(sample);
        let rate = |value: fn(&Counts) -> f64| row.rates.as_ref().map_or_else(|| "-".to_owned(), |r| number(value(r)));
        let is_blocked = row.rates.is_some_and(|rates| rates.blocked > 0.0);
        let alarm = |is_on: bool| if is_on { Style::new().yellow() } else { Style::new() };
        let texts = [
            (fitted(&sample.name, name_width), Style::new()),
            (state.to_owned(), color.into()),
            (if sample.state.is_live() { age(uptime) } else { "-".to_owned() }, Style::new()),
            (sample.rtt.map_or_else(|| "-".to_owned(), round_trip), Style::new()),
            (rate(|rates| rates.messages_sent), Style::new()),
            (rate(|rates| rates.messages_received), Style::new()),
            (rate(|rates| rates.calls_made), Style::new()),
            (rate(|rates| rates.calls_handled), Style::new()),
            (rate(|rates| rates.unread), Style::new()),
            (rate(|rates| rates.blocked), alarm(is_blocked)),
            (number(row.errors), alarm(row.errors > 0.0)),
        ];
        let mut cells: Vec<_> =
            texts.into_iter().enumerate().map(|(at, (text, style))| cell(at, text, style)).collect();
        if has_sparkline {
            cells.push(Cell::from(sparkline(&row.history, bars.into())).cyan());
        }
        Row::new(cells)
    });
    let rows: Vec<_> = rows.collect();
    let table = Table::new(rows, widths)
        .header(Row::new(headings).bold())
        .row_highlight_style(Style::new().add_modifier(Modifier::REVERSED));
    let mut position = TableState::new().with_selected(state.selected().map(|at| at - state.window.start));
    frame.render_stateful_widget(table, area, &mut position);
}

/// Returns a cell. The first two columns contain words, and the others numbers.
fn cell(column: usize, text: String, style: Style) -> Cell<'static> {
    let text = Text::from(text).style(style);
    if column < 2 { text.into() } else { text.right_aligned().into() }
}

fn panel(title: String) -> Block<'static> {
    Block::new().borders(Borders::TOP).border_style(Style::new().dim()).title(title)
}

fn draw_details(frame: &mut Frame<'_>, area: Rect, state: &State) {
    let visible = state.visible();
    let Some(row) = state.selected().map(|at| visible[at]) else { return };
    let block = panel(format!(" {}, generation {} ", row.sample.name, row.sample.generation));
    let inner = block.inner(area);
    frame.render_widget(block, area);
    let details = &state.details;
    let is_current = details.request.selected.as_ref() == Some(&row.sample.name);
    let Some(sessions) = details.sessions.get(&row.sample.name).filter(|_| is_current) else {
        let text = if is_current || row.sample.counts.is_none() { "no answer" } else { "…" };
        return frame.render_widget(text.dim(), inner);
    };
    let sessions = sessions.iter().map(|session| {
        let rtt = if session.is_blocked {
            "blocked".to_owned()
        } else {
            session.rtt.map_or_else(|| "-".to_owned(), round_trip)
        };
        format!("{rtt:>7} {}{}", short(&session.peer), if session.is_relayed { " relayed" } else { "" })
    });
    let lists =
        [("sessions", sessions.collect()), ("names", details.names.clone()), ("actors", details.actors.clone())];
    let areas = Layout::horizontal([3, 2, 2].map(Constraint::Fill)).spacing(1).areas::<3>(inner);
    for ((title, items), area) in lists.into_iter().zip(areas) {
        frame.render_widget(Paragraph::new(list(title, &items, area.height.into())), area);
    }
}

/// Returns a heading and the items, or their number if there is not enough space for all.
fn list(title: &str, items: &[String], height: usize) -> Vec<Line<'static>> {
    let space = height.saturating_sub(1);
    let shown = if items.len() > space { space.saturating_sub(1) } else { items.len() };
    let more = if items.len() == MAX_PAGE_LEN { "+" } else { "" };
    let mut lines = vec![Line::from(format!("{title} ({}{more})", items.len())).bold()];
    lines.extend(items.iter().take(shown).cloned().map(Line::from));
    if shown < items.len() {
        lines.push(Line::from(format!("… {} more", items.len() - shown)).dim());
    }
    lines
}

/// Draws a matrix whose columns have the numbers of the rows. If necessary, several nodes share a column.
fn draw_connections(frame: &mut Frame<'_>, area: Rect, state: &mut State) {
    state.scroll(area.height.saturating_sub(2).into());
    let names: Vec<_> = state.visible().iter().map(|row| &row.sample.name).collect();
    let name_width = name_width(state).min(area.width / 3);
    let label = |number: &str, name: &str, open: &str| format!("{number:>4} {name:0$} {open:>4} ", name_width.into());
    let heading = label("", "NODE", "OPEN");
    let space = usize::from(area.width).saturating_sub(heading.len()).max(1);
    let per_column = names.len().div_ceil(space).max(1);
    // The width of a column, and the number of columns from one heading to the next.
    let (width, step) = if names.len() * 3 <= space { (3, 1) } else { (1, 10) };
    let numbers = (1..=names.len()).step_by(per_column * step).map(|number| format!("{number:<0$}", width * step));
    let mut lines = vec![Line::from(heading + &numbers.collect::<String>()).bold()];
    let selected = state.selected();
    for at in state.window.clone() {
        let sessions = state.details.sessions.get(names[at]);
        let open = sessions.into_iter().flatten().filter(|session| session.rtt.is_some() || session.is_blocked);
        let open: HashMap<_, _> = open.map(|session| (&session.peer, session)).collect();
        let count = sessions.map_or_else(|| "-".to_owned(), |_| open.len().to_string());
        let label = Span::from(label(&(at + 1).to_string(), &fitted(names[at], name_width), &count));
        let cells = names.chunks(per_column).filter(|_| sessions.is_some()).map(|peers| {
            let others = peers.iter().filter(|peer| **peer != names[at]);
            let symbol = connection_symbol(&others.map(|peer| open.get(peer).copied()).collect::<Vec<_>>());
            Span::styled(format!("{:width$}", symbol.content), symbol.style)
        });
        lines.push([if selected == Some(at) { label.reversed() } else { label }].into_iter().chain(cells).collect());
    }
    let shared = if per_column > 1 { format!(", ○ some of {per_column} nodes") } else { String::new() };
    let block = panel(format!(" connections: ● direct{shared}, r relayed, ! blocked, · none "));
    frame.render_widget(Paragraph::new(lines).block(block), area);
}

/// Returns the symbol for the connections to the nodes of a column. `None` stands for a node without a connection.
fn connection_symbol(sessions: &[Option<&Session>]) -> Span<'static> {
    let open = || sessions.iter().flatten();
    match open().count() {
        _ if sessions.is_empty() => " ".into(),
        0 => "·".dim(),
        _ if open().any(|session| session.is_blocked) => "!".red(),
        _ if open().any(|session| session.is_relayed) => "r".yellow(),
        count if count < sessions.len() => "○".green(),
        _ => "●".green(),
    }
}

fn draw_events(frame: &mut Frame<'_>, area: Rect, state: &State) {
    let block = panel(format!(" events of {}, UTC ", short(&state.contact)));
    let inner = block.inner(area);
    let skipped = state.events.len().saturating_sub(inner.height.into());
    let lines = state.events.iter().skip(skipped).map(|event| {
        // Only the time of day, without milliseconds.
        let time = time(event.time).get(11..19).unwrap_or_default().to_owned();
        let line = Line::from(format!("{time} {}", event.text));
        if event.is_warning { line.yellow() } else { line }
    });
    frame.render_widget(Paragraph::new(lines.collect::<Vec<_>>()).block(block), area);
}

/// Returns the last values as bars, relative to the largest of them.
fn sparkline(values: &VecDeque<f64>, width: usize) -> String {
    // Full blocks would merge with the bars of the row above.
    const BARS: [char; 7] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇'];
    let values = values.iter().skip(values.len().saturating_sub(width));
    let largest = values.clone().copied().fold(1.0, f64::max);
    values.map(|value| BARS[(value / largest * 6.0).round() as usize]).collect()
}

/// Formats a number in at most 4 characters, if it is less than a billion.
fn number(value: f64) -> String {
    let value = value + 0.0; // An empty sum is -0.
    match value {
        small if small > 0.0 && small < 9.95 && small.fract() != 0.0 => format!("{small:.1}"),
        value if value < 9_999.5 => format!("{value:.0}"),
        value if value < 999_500.0 => format!("{:.0}k", value / 1e3),
        value => format!("{:.0}M", value / 1e6),
    }
}

/// Formats a round-trip time in at most 6 characters.
fn round_trip(rtt: Duration) -> String {
    match rtt.as_secs_f64() {
        short if short < 0.00995 => format!("{:.1}ms", short * 1e3),
        short if short < 1.0 => format!("{:.0}ms", short * 1e3),
        long => format!("{long:.1}s"),
    }
}

/// Formats the time since the start of a node in one unit.
fn age(age: Duration) -> String {
    match age.as_secs() {
        seconds @ 0..60 => format!("{seconds}s"),
        seconds @ 60..3_600 => format!("{}m", seconds / 60),
        seconds @ 3_600..172_800 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use ratatui::crossterm::event::KeyCode;

    use super::super::state::tests::{name, sample, snapshot};
    use super::super::state::{Details, LogEvent};
    use super::*;

    /// A cluster of nodes `n0`, `n1` and so on, the last one dead. `n0` sends 100 messages per second.
    fn state(size: usize) -> State {
        let (mut state, start) = (State::new(name("n0")), Instant::now());
        for second in 0..3 {
            let mut nodes: Vec<_> = (0..size)
                .map(|n| {
                    let messages_sent = if n == 0 { 100.0 * second as f64 } else { 0.0 };
                    let counts = Counts { messages_sent, unread: n as f64, ..Counts::default() };
                    sample(&format!("n{n}"), MemberState::Alive, Some(counts))
                })
                .collect();
            nodes[size - 1].state = MemberState::Dead;
            let mut snapshot = snapshot(start + Duration::from_secs(second), nodes);
            let text = format!("session started {second}");
            snapshot.events = vec![LogEvent { time: SystemTime::UNIX_EPOCH, is_warning: false, text }];
            state.update(Ok(snapshot));
        }
        press(&mut state, KeyCode::Char('s')); // by name
        let session = |peer, is_relayed| Session {
            peer: name(peer),
            rtt: Some(Duration::from_millis(3)),
            is_blocked: false,
            is_relayed,
        };
        let sessions = [
            ("n0", vec![session("n1", false)]),
            ("n1", vec![]),
            ("n198", vec![session("n0", false), session("n197", true)]),
        ];
        let sessions = sessions.map(|(node, sessions)| (name(node), sessions)).into();
        let names = vec!["orders".into(), "\u{1b}[2Jusers".into()];
        state.update_details(Details { request: state.request(), sessions, names, actors: Vec::new() });
        state
    }

    fn press(state: &mut State, key: KeyCode) {
        state.press(key.into());
    }

    #[track_caller]
    fn assert_shows(screen: &str, texts: &[&str]) {
        for text in texts {
            assert!(screen.contains(text), "{text:?} is not on the screen:\n{screen}");
        }
    }

    #[test]
    fn small_window_shows_all_parts() {
        let screen = text(&mut state(3), 80, 24);
        assert_eq!(screen.lines().count(), 24);
        assert_shows(&screen, &["2 alive, 1 dead  100 messages/s, 0 calls/s", "view of n0@10.0.0.1"]);
        assert_shows(&screen, &["MSG↑", "UNREAD", " ERR", "n2@10.0.0.1 dead"]);
        assert_shows(&screen, &["sessions (1)", " 3.0ms n1@10.0.0.1", "names (2)", "orders", "actors (0)"]);
        assert_shows(&screen, &["events of n0", "00:00:00 session started 2", "q quit", "c connections"]);
        assert!(!screen.contains('\u{1b}'), "control characters reach the terminal");
    }

    #[test]
    fn large_window_shows_many_nodes_and_sparklines() {
        let screen = text(&mut state(200), 200, 60);
        assert_shows(&screen, &["199 alive, 1 dead", "TRAFFIC", "▇▇"]);
        let rows = screen.lines().filter(|line| line.starts_with('n')).count();
        assert_eq!(rows, 57, "{screen}");
    }

    #[test]
    fn table_scrolls_to_selected_node() {
        let mut state = state(200);
        assert_shows(&text(&mut state, 80, 24), &["1-10 of 200", "orders"]);
        press(&mut state, KeyCode::End);
        let screen = text(&mut state, 80, 24);
        assert_shows(&screen, &["191-200 of 200", "n199@10.0.0.1 dead", " n199@10.0.0.1:4370, generation 1 "]);
        assert!(!screen.contains("orders"), "the details belong to another node:\n{screen}");
    }

    #[test]
    fn connections_are_drawn_as_matrix() {
        let mut state = state(3);
        state.shows_connections = true;
        let rows =
            ["OPEN 1  2  3\n", "1 n0@10.0.0.1    1    ●  ·\n", "2 n1@10.0.0.1    0 ·     ·\n", "3 n2@10.0.0.1    -\n"];
        assert_shows(&text(&mut state, 80, 24), &rows);
    }

    #[test]
    fn matrix_in_a_small_window_reaches_all_of_200_nodes() {
        let mut state = state(200);
        state.shows_connections = true;
        press(&mut state, KeyCode::End);
        let row = format!("199 n198@10.0.0.1    2 ○{}r\n", "·".repeat(48));
        assert_shows(&text(&mut state, 80, 24), &["○ some of 4 nodes", &row]);
        assert_eq!(state.request().sessions.len(), 16, "only the rows on the screen are queried");
    }

    #[test]
    fn shortened_names_keep_the_part_that_differs() {
        let names = ["inventory@10.244.113.207", "shop@shop-12.nodes.example.com"];
        assert_eq!(
            names.map(|name| fitted(&name.parse().unwrap(), 20)),
            ["inventory@10.…13.207", "shop@shop-12.nodes.…"]
        );
    }

    #[test]
    fn empty_and_tiny_windows_do_not_panic() {
        for (width, height) in [(1, 1), (10, 3), (80, 24), (300, 5)] {
            text(&mut State::new(name("a")), width, height);
            let mut state = state(3);
            text(&mut state, width, height);
            state.shows_connections = true;
            text(&mut state, width, height);
        }
    }

    #[test]
    fn numbers_are_short() {
        assert_eq!(
            [0.0, 0.25, 7.0, 12.5, 9_999.0, 123_456.0, 2e6].map(number),
            ["0", "0.2", "7", "12", "9999", "123k", "2M"]
        );
        assert_eq!([200, 25_000, 1_500_000].map(|us| round_trip(Duration::from_micros(us))), ["0.2ms", "25ms", "1.5s"]);
        assert_eq!([59, 3_599, 90_000, 172_800].map(|s| age(Duration::from_secs(s))), ["59s", "59m", "25h", "2d"]);
    }
}
