//! Two nodes that monitor each other's mailboxes over ordered channels, under random orders of events.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// An event at one of the nodes or between them.
#[derive(Clone, Debug)]
enum Step {
    Monitor {
        at: usize,
        target: Option<u64>,
        mailbox: Option<u64>,
        until_dead: bool,
        own: bool,
    },
    /// Cancels the monitor with this index, modulo their number.
    Cancel(usize),
    Close {
        at: usize,
        serial: u64,
        gone: MailboxEnd,
    },
    /// The next `frames` frames arrive.
    Arrive {
        at: usize,
        frames: usize,
    },
    /// The session ends for both nodes, and frames in flight are lost.
    LoseSession,
    Connect,
    DialFails {
        at: usize,
    },
    Advance,
}

const SERIALS: std::ops::RangeInclusive<u64> = 1..=3;

/// The state of a monitor as its user sees it.
#[derive(Debug)]
struct Observed {
    at: usize,
    target: Target,
    mailbox: Option<u64>,
    until_dead: bool,
    is_cancelled: bool,
    downs: Vec<DownReason>,
}

struct Pair {
    now: Instant,
    machines: [Monitors; 2],
    ids: [NodeId; 2],
    /// Frames in flight to each node.
    channels: [VecDeque<Frame>; 2],
    has_session: bool,
    open: [BTreeSet<u64>; 2],
    tracked: [BTreeSet<u64>; 2],
    dialled: [bool; 2],
    monitors: Vec<Observed>,
}

impl Pair {
    fn new() -> Self {
        let ids = [id("left", 1), id("right", 1)];
        let machines = ids.clone().map(|id| Monitors::new(id, 1000));
        let mut pair = Self {
            now: Harness::new().now,
            machines,
            ids,
            channels: Default::default(),
            has_session: false,
            open: [SERIALS.collect(), SERIALS.collect()],
            tracked: Default::default(),
            dialled: [false; 2],
            monitors: Vec::new(),
        };
        for at in 0..2 {
            let node = pair.ids[1 - at].clone();
            pair.handle(at, Input::Live { node });
        }
        pair
    }

    fn handle(&mut self, at: usize, input: Input) {
        self.machines[at].handle(input, self.now);
        self.settle(at);
    }

    fn settle(&mut self, at: usize) {
        while let Some(output) = self.machines[at].poll_output() {
            match output {
                Output::Send { to, frame } => {
                    assert_eq!(to, self.ids[1 - at]);
                    assert!(self.has_session, "{frame:?} is sent without a session");
                    self.channels[1 - at].push_back(frame);
                }
                Output::Dial { peer } => {
                    assert_eq!(peer, *self.ids[1 - at].name());
                    assert!(!self.has_session && !self.dialled[at], "unnecessary dial");
                    self.dialled[at] = true;
                }
                Output::Track { serial } => {
                    if self.open[at].contains(&serial) {
                        self.tracked[at].insert(serial);
                    } else {
                        let gone = MailboxEnd::NotFound;
                        self.machines[at].handle(Input::Closed { serial, gone, reason: None }, self.now);
                    }
                }
                Output::Event(Event::Down { monitor, reason, delivery_point }) => {
                    let monitor = &mut self.monitors[monitor.0 as usize];
                    assert_eq!(monitor.at, at);
                    assert!(!monitor.is_cancelled, "a notification after the cancel");
                    assert!(
                        delivery_point.is_none() || monitor.mailbox.is_some(),
                        "an immediate notification has a delivery point"
                    );
                    monitor.downs.push(reason);
                }
                Output::Event(Event::CountChanged { peer, monitors }) => {
                    assert_eq!(peer, self.ids[1 - at]);
                    let active = self.monitors.iter().filter(|monitor| monitor.at == at && monitor.node() == &peer);
                    assert_eq!(monitors, active.filter(|monitor| monitor.is_active()).count());
                }
                Output::Violation { .. } => panic!("unexpected protocol violation"),
            }
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Monitor { at, target, mailbox, until_dead, own } => {
                let node = self.ids[if own { at } else { 1 - at }].clone();
                let target = match target {
                    Some(serial) => Target::Mailbox(MailboxId::new(node, serial)),
                    None => Target::Node(node),
                };
                let monitor = MonitorId(self.monitors.len() as u64);
                let (is_cancelled, downs) = (false, Vec::new());
                self.monitors.push(Observed { at, target: target.clone(), mailbox, until_dead, is_cancelled, downs });
                self.handle(at, Input::Start { monitor, target, mailbox, until_dead });
            }
            Step::Cancel(nth) => {
                let Some(nth) = nth.checked_rem(self.monitors.len()) else { return };
                self.monitors[nth].is_cancelled = true;
                self.handle(self.monitors[nth].at, Input::Cancel { monitor: MonitorId(nth as u64) });
            }
            Step::Close { at, serial, gone } => {
                self.open[at].remove(&serial);
                if self.tracked[at].remove(&serial) {
                    self.handle(at, Input::Closed { serial, gone, reason: None });
                }
            }
            Step::Arrive { at, frames } => {
                for _ in 0..frames {
                    let Some(frame) = self.channels[at].pop_front() else { return };
                    let from = self.ids[1 - at].clone();
                    self.handle(at, Input::Frame { from, frame });
                }
            }
            Step::LoseSession if self.has_session => {
                self.has_session = false;
                self.channels = Default::default();
                for at in 0..2 {
                    let peer = self.ids[1 - at].clone();
                    self.handle(at, Input::SessionDown { peer, reason: DownReason::Disconnected });
                }
            }
            Step::Connect if !self.has_session => {
                self.has_session = true;
                self.dialled = [false; 2];
                for at in 0..2 {
                    let peer = self.ids[1 - at].clone();
                    self.handle(at, Input::SessionUp { peer });
                }
            }
            Step::DialFails { at } if self.dialled[at] => {
                self.dialled[at] = false;
                let peer = self.ids[1 - at].name().clone();
                self.handle(at, Input::DialFailed { peer });
            }
            Step::Advance => {
                self.now += REDIAL_DELAY;
                for at in 0..2 {
                    self.machines[at].handle_timeout(self.now);
                    self.settle(at);
                }
            }
            Step::LoseSession | Step::Connect | Step::DialFails { .. } => {}
        }
    }

    /// Delivers all frames.
    fn deliver_all(&mut self) {
        self.step(Step::Connect);
        while self.channels.iter().any(|channel| !channel.is_empty()) {
            (0..2).for_each(|at| self.step(Step::Arrive { at, frames: usize::MAX }));
        }
    }

    /// Checks that each monitor has ended exactly once, or that its target is alive.
    fn check(&self) {
        for monitor in &self.monitors {
            assert!(monitor.downs.len() <= 1, "notified twice: {monitor:?}");
            if let Some(reason) = monitor.downs.first() {
                let is_correct = match reason {
                    DownReason::Closed | DownReason::Panicked | DownReason::Failed(_) | DownReason::NotFound => {
                        !self.is_alive(&monitor.target)
                    }
                    DownReason::Disconnected => !monitor.until_dead && *monitor.node() != self.ids[monitor.at],
                    DownReason::NodeLeft | DownReason::NodeDead | DownReason::Superseded => false,
                };
                assert!(is_correct, "{monitor:?}");
            }
            assert!(!monitor.is_active() || self.is_alive(&monitor.target), "never notified: {monitor:?}");
        }
    }

    fn is_alive(&self, target: &Target) -> bool {
        match target {
            Target::Mailbox(mailbox_id) => {
                let at = usize::from(*mailbox_id.node() == self.ids[1]);
                self.open[at].contains(&mailbox_id.serial())
            }
            Target::Node(_) => true,
        }
    }

    /// Cancels all monitors.
    fn cancel_all(&mut self) {
        (0..self.monitors.len()).for_each(|nth| self.step(Step::Cancel(nth)));
    }

    fn entry_count(&self) -> [usize; 2] {
        [self.machines[0].entry_count(), self.machines[1].entry_count()]
    }
}

impl Observed {
    fn node(&self) -> &NodeId {
        match &self.target {
            Target::Mailbox(mailbox_id) => mailbox_id.node(),
            Target::Node(node) => node,
        }
    }

    fn is_active(&self) -> bool {
        !self.is_cancelled && self.downs.is_empty()
    }
}

fn steps() -> impl Strategy<Value = Step> {
    let at = 0..2_usize;
    let serial = SERIALS;
    let mailbox = prop::option::of(50..52_u64);
    let gone = prop::sample::select(&[MailboxEnd::Closed, MailboxEnd::Panicked][..]);
    let monitor =
        (at.clone(), prop::option::weighted(0.9, serial.clone()), mailbox, any::<bool>(), prop::bool::weighted(0.2));
    prop_oneof![
        8 => monitor.prop_map(|(at, target, mailbox, until_dead, own)| Step::Monitor { at, target, mailbox, until_dead, own }),
        4 => any::<usize>().prop_map(Step::Cancel),
        2 => (at.clone(), serial, gone).prop_map(|(at, serial, gone)| Step::Close { at, serial, gone }),
        8 => (at.clone(), 1..4_usize).prop_map(|(at, frames)| Step::Arrive { at, frames }),
        1 => Just(Step::LoseSession),
        2 => Just(Step::Connect),
        1 => at.prop_map(|at| Step::DialFails { at }),
        1 => Just(Step::Advance),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// Every monitor ends with a notification or a cancellation, or its target is alive. No state is left after all
    /// have ended.
    #[test]
    fn every_monitor_ends_once_and_leaves_no_state(steps in vec(steps(), 0..120)) {
        let mut pair = Pair::new();
        steps.into_iter().for_each(|step| pair.step(step));
        pair.deliver_all();
        pair.check();
        pair.cancel_all();
        pair.deliver_all();
        prop_assert_eq!(pair.entry_count(), [0, 0]);
    }
}

/// Both nodes monitor a mailbox, three times each. The mailbox exits, the monitors are cancelled, the session is lost
/// and the frames arrive. In every order, no state is left and no monitor is notified twice.
#[test]
fn ending_monitors_in_any_order_leaves_no_state() {
    let actions = [
        vec![Step::Close { at: 1, serial: 1, gone: MailboxEnd::Closed }],
        (0..6).step_by(2).map(Step::Cancel).collect(),
        (1..6).step_by(2).map(Step::Cancel).collect(),
        vec![Step::LoseSession],
        vec![Step::Arrive { at: 1, frames: 9 }],
        vec![Step::Arrive { at: 0, frames: 9 }],
    ];
    for order in permutations((0..actions.len()).collect()) {
        let mut pair = Pair::new();
        pair.step(Step::Connect);
        for own in [false, true] {
            for mailbox in [None, Some(50), Some(51)] {
                let at = usize::from(own);
                pair.step(Step::Monitor { at, target: Some(1), mailbox, until_dead: false, own });
            }
        }
        order.iter().flat_map(|action| actions[*action].clone()).for_each(|step| pair.step(step));
        pair.deliver_all();
        pair.check();
        assert_eq!(pair.entry_count(), [0, 0], "{order:?}");
    }
}

fn permutations(items: Vec<usize>) -> Vec<Vec<usize>> {
    if items.len() <= 1 {
        return vec![items];
    }
    let first = |nth: usize| {
        let mut rest = items.clone();
        let first = rest.remove(nth);
        permutations(rest).into_iter().map(move |order| [vec![first], order].concat())
    };
    (0..items.len()).flat_map(first).collect()
}
