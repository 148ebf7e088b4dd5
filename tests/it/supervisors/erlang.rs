//! Compares the order of starts and stops with Erlang/OTP. Each random scenario runs here, and is written as an Erlang term
//! for `oracle.escript`.

use std::fs;
use std::process;
use std::time::Duration;

use distribute::Restart;
use distribute::actor::{Strategy, Supervisor};
use fastrand::Rng;
use kit::secs;
use kit::test_env::seeds;

use super::fixture::{Command, Fixture, Hook, Ref, send};
use super::random::strategy;

/// Longer than a scenario, so that all restarts count on both sides.
const WINDOW: Duration = secs(86_400);

#[tokio::test(start_paused = true)]
#[ignore = "needs Erlang"]
async fn random_trees_start_and_stop_as_in_erlang() {
    let mut runs = Vec::new();
    let mut terms = String::new();
    for seed in seeds(0..100) {
        let scenario =
            Scenario { test: Fixture::new().await, rng: Rng::with_seed(seed), actors: Vec::new(), fragile: Vec::new() };
        let (term, events) = scenario.run().await;
        terms.push_str(&term);
        runs.push((seed, term, events));
    }
    let expected = run_oracle(&terms);
    assert_eq!(expected.lines().count(), runs.len(), "{expected}");
    for ((seed, term, events), expected) in runs.iter().zip(expected.lines()) {
        assert_eq!(events, expected, "seed {seed}: {term}");
    }
}

/// Returns a line of events for each scenario.
fn run_oracle(terms: &str) -> String {
    let input = tempfile::NamedTempFile::new().unwrap();
    fs::write(&input, terms).unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/it/supervisors/oracle.escript");
    let output = process::Command::new("escript").arg(script).arg(input.path()).output().expect("cannot run escript");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

struct Scenario {
    test: Fixture,
    rng: Rng,
    actors: Vec<Ref>,
    /// Actors whose start may fail. They are children of the root, because a failed start within the start of a
    /// supervisor is a documented difference.
    fragile: Vec<usize>,
}

impl Scenario {
    /// Returns the term of the scenario, and the events of its steps.
    async fn run(mut self) -> (String, String) {
        let (root, tree) = self.add_supervisor(None, 0).await;
        let mut events = vec![self.test.events_until_quiet().await];
        let mut steps = Vec::new();
        for _ in 0..12 {
            steps.push(self.step().await);
            events.push(self.test.events_until_quiet().await);
        }
        root.stop().await;
        events.push(self.test.events_until_quiet().await);
        (format!("{{{tree}, [{}]}}.\n", steps.join(", ")), events.join("|"))
    }

    async fn add_supervisor(&mut self, parent: Option<&Supervisor>, depth: u8) -> (Supervisor, String) {
        let strategy = strategy(&mut self.rng);
        let (supervisor, limit) = match parent {
            Some(parent) => (parent.supervisor(strategy), self.rng.u32(..3)),
            None => (self.test.node.supervisor(strategy), self.rng.u32(..8)),
        };
        let supervisor = supervisor.limit(limit, WINDOW);
        let mut children = Vec::new();
        for _ in 0..self.rng.u8(2..5) {
            if depth < 3 && self.rng.u8(..3) == 0 {
                let (_, term) = Box::pin(self.add_supervisor(Some(&supervisor), depth + 1)).await;
                children.push(term);
            } else {
                children.push(self.add_actor(&supervisor, depth).await);
            }
        }
        let strategy = match strategy {
            Strategy::OneForOne => "one_for_one",
            Strategy::OneForAll => "one_for_all",
            _ => "rest_for_one",
        };
        (supervisor, format!("{{supervisor, {strategy}, {limit}, [{}]}}", children.join(", ")))
    }

    async fn add_actor(&mut self, parent: &Supervisor, depth: u8) -> String {
        let index = self.actors.len();
        let (policy, atom) = match self.rng.u8(..6) {
            0 => (Restart::never(), "temporary"),
            1 | 2 => (Restart::on_failure(), "transient"),
            _ => (Restart::always(), "permanent"),
        };
        let spawn = self.test.spawn(&index.to_string(), policy.limit(1000, WINDOW));
        self.actors.push(spawn.under(parent).await.unwrap());
        if depth == 0 {
            self.fragile.push(index);
        }
        format!("{{actor, {index}, {atom}}}")
    }

    async fn step(&mut self) -> String {
        if self.rng.u8(..6) == 0
            && let Some(index) = self.rng.choice(&self.fragile)
        {
            self.test.panic_once(&index.to_string(), Hook::Started);
            return format!("{{fail_next_start, {index}}}");
        }
        let index = self.rng.usize(..self.actors.len());
        let commands = [(Command::Panic, "panic"), (Command::Fail, "fail"), (Command::Stop, "normal")];
        let (command, atom) = self.rng.choice(commands).unwrap();
        if self.actors[index].exit().is_none() {
            send(&self.actors[index], command).await;
        }
        format!("{{{atom}, {index}}}")
    }
}
