//! The promises of an outbox against a model: two hosts, their store, and the sections of one queue.

mod cases;

use distribute::error::CallError;
use fastrand::Rng;

use super::records::Stored;
use super::*;
use crate::Key;
use crate::error::StoreError;
use crate::queue::Queue;
use crate::queue::item::Item;
use crate::queue::outgoing::PREFIX;
use crate::queue::protocol::{Command, Source};
use crate::queue::stored::{HoldId, Millis};
use crate::store::{RecordRemoval, RecordScan};

const SHARDS: u16 = 3;
const SENDERS: u16 = 2 * SHARDS;
const HOUR: Millis = 3_600_000;

/// A message that the store has taken.
struct Sent {
    sender: u16,
    key: Key,
    id: MessageId,
    name: String,
    delay: Millis,
}

/// The first arrival of a message at its section.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    number: usize,
    delay: Millis,
}

/// A save that has not committed yet.
struct Save {
    host: usize,
    epoch: u64,
    records: Vec<Record>,
    message: Sent,
}

struct Host {
    machine: Machine,
    epochs: Epochs,
    /// The shards whose records it has found.
    scanned: Epochs,
    tasks: BTreeMap<SectionKey, Progress>,
}

/// An output takes effect in one step, and its response arrives in a later one.
enum Progress {
    Requested(Output),
    Performed(Input),
}

struct Model {
    random: Rng,
    origin: Instant,
    time: Millis,
    hosts: Vec<Host>,
    /// Numbers the outboxes and the saves.
    last_number: u64,

    epochs: Epochs,
    store: BTreeMap<String, Record>,
    saves: BTreeMap<u16, Save>,
    sent: Vec<Sent>,

    arrivals: BTreeMap<MessageId, Arrival>,
    holds: Vec<(HoldId, MessageId)>,
    /// One of this many operations fails.
    fault_interval: u32,
    /// Each input has one of these limits.
    request_sizes: &'static [usize],
    is_down: bool,
    is_slow: bool,
    has_slow_scans: bool,
    refuses_removals: bool,
    full_key: Option<Key>,
    refused_key: Option<Key>,
    lacks_space_for_delays: bool,
    /// Thirds of the time for which that holds.
    crowding: u8,
}

fn unavailable() -> StoreError {
    StoreError::Unavailable("fault".to_owned())
}

/// Returns two keys of one section, and one of another.
fn keys() -> [Key; 3] {
    let all = || (0..).map(|number| Key::format(&number));
    let is_in_first = |key: &Key| SectionKey::of("q", key) == SectionKey::of("q", &"first".into());
    ["first".into(), all().find(is_in_first).unwrap(), all().find(|key| !is_in_first(key)).unwrap()]
}

impl Model {
    fn new(seed: u64) -> Self {
        let mut model = Self {
            random: Rng::with_seed(seed),
            origin: Instant::now(),
            time: 0,
            hosts: Vec::new(),
            last_number: 0,
            epochs: Epochs::new(),
            store: BTreeMap::new(),
            saves: BTreeMap::new(),
            sent: Vec::new(),
            arrivals: BTreeMap::new(),
            holds: Vec::new(),
            fault_interval: 8,
            request_sizes: &[1, 2000, usize::MAX],
            is_down: false,
            is_slow: false,
            has_slow_scans: false,
            refuses_removals: false,
            full_key: None,
            refused_key: None,
            lacks_space_for_delays: false,
            crowding: (seed % 4) as u8,
        };
        model.hosts = vec![model.new_host(), model.new_host()];
        (0..SHARDS).for_each(|shard| model.move_shard(shard));
        model
    }

    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn id(&mut self) -> MessageId {
        MessageId::chosen("q", &"".into(), &self.number())
    }

    fn new_host(&mut self) -> Host {
        let params = Params { is_of_guest: false, timeout: Duration::ZERO, id: self.id(), seed: self.random.u64(..) };
        Host { machine: Machine::new(params), epochs: Epochs::new(), scanned: Epochs::new(), tasks: BTreeMap::new() }
    }

    fn fails(&mut self) -> bool {
        self.random.u32(..self.fault_interval) == 0
    }

    fn scan(&self, scan: &RecordScan) -> Vec<Record> {
        let records = self.store.range(scan.start.clone()..scan.end.clone()).map(|(_, record)| record);
        let records = records.filter(|record| scan.shards.contains(&record.shard));
        let mut size = 0;
        let fits = |record: &&Record| {
            let has_room = size < scan.size as usize;
            size += record.value.len();
            has_room
        };
        records.take(scan.limit.into()).take_while(fits).cloned().collect()
    }

    fn scan_all(&self, shards: Vec<u16>, prefix: &str) -> Vec<Record> {
        self.scan(&RecordScan { limit: u16::MAX, ..RecordScan::new(shards, prefix) })
    }

    fn remove(&mut self, removals: &[RecordRemoval]) -> Result<(), QueueError> {
        let mut result = Ok(());
        for RecordRemoval { shard, epoch, name } in removals {
            if self.epochs[shard] == *epoch {
                self.store.remove(name);
            } else {
                result = Err(QueueError::Displaced);
            }
        }
        result
    }

    fn move_shard(&mut self, shard: u16) {
        let owner = self.random.usize(..2);
        self.move_shard_to(shard, owner);
    }

    fn move_shard_to(&mut self, shard: u16, owner: usize) {
        let epoch = self.epochs.entry(shard).or_default();
        *epoch += 1;
        for host in &mut self.hosts {
            host.epochs.remove(&shard);
            host.scanned.remove(&shard);
            host.machine.keep_shards(&host.scanned);
        }
        self.hosts[owner].epochs.insert(shard, *epoch);
    }

    fn restart(&mut self, host: usize) {
        let new = self.new_host();
        let old = std::mem::replace(&mut self.hosts[host], new);
        old.epochs.into_keys().for_each(|shard| self.move_shard(shard));
    }

    fn interrupt(&mut self, host: usize) {
        let Host { machine, tasks, .. } = &mut self.hosts[host];
        std::mem::take(tasks).keys().for_each(|section| machine.on_interrupted(section));
    }

    fn scan_gained_shards(&mut self, host: usize) {
        let Host { epochs, scanned, .. } = &self.hosts[host];
        let gained = epochs.keys().copied().filter(|shard| !scanned.contains_key(shard)).collect();
        let epochs = epochs.clone();
        let records = self.scan_all(gained, PREFIX.trim_end());
        self.hosts[host].machine.on_added(&records);
        self.hosts[host].scanned = epochs;
    }

    fn start_random_save(&mut self, sender: u16) {
        let key = self.random.choice(keys()).unwrap();
        let delay = self.random.choice([0, 0, 50, 30_000, 100_000]).unwrap();
        self.start_save(sender, key, delay);
    }

    fn start_save(&mut self, sender: u16, key: Key, delay: Millis) {
        let shard = sender % SHARDS;
        let host = usize::from(self.hosts[1].epochs.contains_key(&shard));
        let epoch = self.epochs[&shard];

        let (section, mut item) = Item::encode(&Queue::new("q"), &key, &0_u8, None).unwrap();
        let id = self.id();
        item.id = id;
        let records =
            Outgoing::one(section, item, Duration::from_millis(delay)).into_records(shard, epoch, self.number());
        let message = Sent { sender, key, id, name: records[0].name.clone(), delay };
        self.saves.insert(sender, Save { host, epoch, records, message });
    }

    /// The outbox also gets the records of a save that may have failed.
    fn end_save(&mut self, sender: u16) {
        let Save { host, epoch, records, message } = self.saves.remove(&sender).unwrap();
        if self.epochs[&(sender % SHARDS)] != epoch {
            return;
        }
        if !self.fails() {
            self.store.extend(records.iter().map(|record| (record.name.clone(), record.clone())));
            self.sent.push(message);
        }
        self.hosts[host].machine.on_added(&records);
    }

    fn run_task(&mut self, host: usize) {
        for section in self.hosts[host].machine.start_forwarders() {
            assert!(self.hosts[host].tasks.insert(section, Progress::Performed(Input::Woken)).is_none());
        }
        let Some(section) = self.random.choice(self.hosts[host].tasks.keys()).cloned() else { return };
        let progress = self.hosts[host].tasks.remove(&section).unwrap();
        let now = self.origin + Duration::from_millis(self.time);
        let Host { machine, epochs, .. } = &mut self.hosts[host];
        let progress = match progress {
            Progress::Performed(input) => {
                let max_request_size = *self.random.choice(self.request_sizes).unwrap();
                match machine.handle(&section, input, Situation { now, epochs, max_request_size }).0 {
                    Output::End => return,
                    Output::Pause(_) => Progress::Performed(Input::Woken),
                    output => Progress::Requested(output),
                }
            }
            Progress::Requested(Output::Wait(until)) if now < until && machine.holds_back_all(&section) => progress,
            Progress::Requested(Output::Ask { .. }) if self.is_slow && self.random.u8(..60) > 0 => progress,
            Progress::Requested(Output::Scan(_)) if self.has_slow_scans && self.random.u8(..20) > 0 => progress,
            Progress::Requested(output) => Progress::Performed(self.perform(output)),
        };
        self.hosts[host].tasks.insert(section, progress);
    }

    fn perform(&mut self, output: Output) -> Input {
        let is_lost = self.fails();
        let result = match output {
            Output::Wait(_) | Output::Pause(_) | Output::End => return Input::Woken,
            Output::Scan(_) if is_lost => return Input::Scanned(Err(unavailable())),
            Output::Scan(scan) => {
                return Input::Scanned(Ok(self.scan(&scan).into_iter().map(Stored::decode).collect()));
            }
            _ if self.fails() => Err(unavailable().into()),
            Output::Remove(_) if self.refuses_removals => Err(unavailable().into()),
            Output::Remove(removals) => self.remove(&removals),
            Output::Ask { .. } if self.is_down => Err(CallError::Overloaded.into()),
            Output::Ask { command, .. } => self.on_request(command),
        };
        Input::Done(if is_lost { Err(CallError::Timeout(Duration::ZERO).into()) } else { result })
    }

    fn on_request(&mut self, command: Command) -> Result<(), QueueError> {
        let (items, source, delays) = match command {
            Command::Append { items, source } => (items.0, source, Vec::new()),
            Command::AppendWith { items, source, options } => (items.0, source, options.delays),
            Command::Release(hold) => {
                self.release(hold);
                return Ok(());
            }
            other => panic!("{other:?}"),
        };
        let Source::Outbox { hold, released } = source else { panic!("{source:?}") };
        released.into_iter().for_each(|hold| self.release(hold));
        if items.iter().any(|item| Some(&item.key) == self.full_key.as_ref()) {
            return Err(QueueError::Full { queue: "q".to_owned(), slowest: None });
        }
        if items.iter().any(|item| Some(&item.key) == self.refused_key.as_ref()) {
            return Err(QueueError::Unsupported);
        }
        if self.lacks_space_for_delays && !delays.is_empty() {
            return Err(QueueError::TooManyDelayed("q".to_owned()));
        }
        for (item, delay) in items.iter().zip(delays.into_iter().chain(std::iter::repeat(0))) {
            let arrival = Arrival { number: self.arrivals.len(), delay };
            self.arrivals.entry(item.id).or_insert(arrival);
            self.holds.push((hold, item.id));
        }
        Ok(())
    }

    fn release(&mut self, hold: HoldId) {
        for (_, id) in self.holds.extract_if(.., |(of, _)| *of == hold) {
            let sent = self.sent.iter().find(|sent| sent.id == id).unwrap();
            assert!(!self.store.contains_key(&sent.name), "the hold of a stored record is released");
        }
    }

    fn step(&mut self) {
        self.time += self.random.u64(1..4);
        let host = self.random.usize(..2);
        let sender = self.random.u16(..SENDERS);
        match self.random.u16(..1000) {
            0..2 => self.restart(host),
            2..8 => self.move_shard(sender % SHARDS),
            8..13 => self.interrupt(host),
            13..18 => self.is_down = self.random.bool(),
            18..23 => self.full_key = self.random.choice(keys()).filter(|_| self.random.bool()),
            23..28 => self.lacks_space_for_delays = self.random.u8(..3) < self.crowding,
            28..50 => self.scan_gained_shards(host),
            50..70 => self.time += 10_000,
            70..170 if self.saves.contains_key(&sender) => self.end_save(sender),
            70..170 => self.start_random_save(sender),
            170..173 => self.is_slow = self.random.bool(),
            173..176 => self.has_slow_scans = self.random.u8(..3) == 0,
            176..179 => self.refused_key = self.random.choice(keys()).filter(|_| self.random.u8(..3) == 0),
            _ => self.run_task(host),
        }
    }

    /// Ends all faults, and runs until the outboxes are empty.
    fn finish(&mut self) {
        self.fault_interval = u32::MAX;
        self.is_down = false;
        self.is_slow = false;
        self.has_slow_scans = false;
        self.full_key = None;
        self.refused_key = None;
        self.lacks_space_for_delays = false;
        (0..2).for_each(|host| self.scan_gained_shards(host));
        for _ in 0..10_000 {
            (0..2).for_each(|host| self.run_task(host));
            self.time += 100;
            if self.hosts.iter().all(|host| host.machine.is_empty()) {
                return;
            }
        }
        panic!("a forwarder does not end");
    }

    fn assert_promises(&self) {
        assert!(self.store.values().all(|record| records::section(record).is_none()), "a record stays");
        assert_eq!(self.arrivals.len(), self.sent.len(), "a message is lost");
        for (at, earlier) in self.sent.iter().enumerate() {
            let first = self.arrivals[&earlier.id];
            assert_eq!(first.delay, earlier.delay);
            let follows = |later: &&Sent| {
                (later.sender, &later.key) == (earlier.sender, &earlier.key) && (earlier.delay == 0 || later.delay > 0)
            };
            for later in self.sent[at + 1..].iter().filter(follows) {
                assert!(first.number < self.arrivals[&later.id].number, "{} passes {}", later.name, earlier.name);
            }
        }
    }
}

#[test]
fn promises_hold_under_failures_moves_and_restarts() {
    for seed in kit::test_env::seeds(0..250) {
        let run = || {
            let mut model = Model::new(seed);
            (0..2000).for_each(|_| model.step());
            model.finish();
            model.assert_promises();
        };
        assert!(std::panic::catch_unwind(run).is_ok(), "failed with SEED={seed}");
    }
}
