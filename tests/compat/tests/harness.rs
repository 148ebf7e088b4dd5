//! Processes of the node program.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use kit::ports::reserve_name;
use serde_json::Value;
use tempfile::TempDir;

/// Declares two tests for each function: one with the released build as its first argument, and one with the current.
macro_rules! in_both_orders {
    ($($test:ident),* $(,)?) => {$(
        mod $test {
            use crate::harness::Build::{Current, Released};

            #[test]
            #[ignore = "needs the previous release"]
            fn released_first() {
                super::$test(Released, Current);
            }

            #[test]
            #[ignore = "needs the previous release"]
            fn current_first() {
                super::$test(Current, Released);
            }
        }
    )*};
}

/// Time after which a test stops waiting.
pub(crate) const PATIENCE: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Build {
    Released,
    Current,
}

/// Creates an empty database in PostgreSQL, and returns its URL.
pub(crate) fn new_database() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let url = std::env::var("POSTGRES_URL").expect("tests/compat/check.sh starts a server");
    let database = format!("compat_{}_{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    output_of(Command::new("psql").args([&url, "--command", &format!("CREATE DATABASE {database}")]));
    let (server, _) = url.rsplit_once('/').unwrap();
    format!("{server}/{database}")
}

/// Runs a command that must succeed.
#[track_caller]
pub(crate) fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The working directory of all processes of a test, with their cookie.
pub(crate) struct Cluster(TempDir);

impl Cluster {
    pub(crate) fn new() -> Self {
        let cluster = Self::without_cookie();
        cluster.tool(Build::Released, "cookie new cookie");
        cluster
    }

    pub(crate) fn without_cookie() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Adds copies of stored files, which only their owner can read.
    pub(crate) fn copy_from(&self, directory: &Path) {
        output_of(Command::new("cp").arg("-R").arg(directory.join(".")).arg(self.path()));
        output_of(Command::new("chmod").args(["-R", "go="]).arg(self.path()));
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    /// Writes a file that only its owner can read.
    pub(crate) fn write(&self, file: &str, content: &str) {
        let mut options = OpenOptions::new();
        let mut file = options.write(true).create_new(true).mode(0o600).open(self.path().join(file)).unwrap();
        file.write_all(content.as_bytes()).unwrap();
    }

    /// Returns a command for a program of a build, without the settings of the user.
    pub(crate) fn command(&self, build: Build, program: &str) -> Command {
        let variable = match build {
            Build::Released => "RELEASED_PROGRAMS",
            Build::Current => "PROGRAMS",
        };
        let programs = PathBuf::from(std::env::var_os(variable).expect("tests/compat/check.sh runs the tests"));
        self.command_at(&programs.join(program))
    }

    pub(crate) fn command_at(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.path()).env_clear();
        // Some stored cookie files have a passphrase.
        command.env("DISTRIBUTE_ALLOW_PASSPHRASE", "true");
        command
    }

    /// Runs a command of the tool that must succeed.
    #[track_caller]
    pub(crate) fn tool(&self, build: Build, arguments: &str) {
        output_of(self.command(build, "distribute").args(arguments.split(' ')));
    }

    /// Starts a node with the options of `tests/compat/node/main.rs`. A name without a host gets a free port on loopback.
    pub(crate) fn spawn(&self, build: Build, name: &str, options: &str) -> Process {
        self.spawn_with(self.command(build, "compat-node"), build, name, options)
    }

    pub(crate) fn spawn_with(&self, mut command: Command, build: Build, name: &str, options: &str) -> Process {
        let name = if name.contains('@') { name.to_owned() } else { reserve_name(name) };
        let log = self.path().join(format!("{name}.log"));
        command.args([&name, "cookie=cookie"]).args(options.split_whitespace());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(File::create(&log).unwrap());
        let mut child = command.spawn().unwrap();
        let (sender, lines) = channel();
        let output = BufReader::new(child.stdout.take().unwrap());
        thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        let mut process = Process { build, name, child, lines, log };
        process.name = process.result("the start").as_str().unwrap().to_owned();
        process
    }

    /// Starts a node, and waits until it is ready.
    pub(crate) fn start(&self, build: Build, name: &str, options: &str) -> Process {
        let process = self.spawn(build, name, options);
        process.run("ready");
        process
    }

    /// Starts a node with a seed, and waits until it is ready and both list each other.
    pub(crate) fn join(&self, build: Build, name: &str, seed: &Process, options: &str) -> Process {
        let process = self.start(build, name, &format!("join={seed} {options}"));
        wait_until_members(&[seed, &process]);
        process
    }
}

/// A node, which is killed on drop. `Display` writes its name.
pub(crate) struct Process {
    pub(crate) build: Build,
    pub(crate) name: String,
    child: Child,
    lines: Receiver<String>,
    log: PathBuf,
}

impl Process {
    /// Runs a command of the node program, and returns its result.
    #[track_caller]
    pub(crate) fn run(&self, command: impl AsRef<str>) -> Value {
        // If the process has ended, there is no result either.
        let _ = writeln!(self.child.stdin.as_ref().unwrap(), "{}", command.as_ref());
        self.result(command.as_ref())
    }

    /// Runs commands that have no result.
    #[track_caller]
    pub(crate) fn run_all(&self, commands: &[&str]) {
        for command in commands {
            assert_eq!(self.run(command), Value::Null, "{command}");
        }
    }

    #[track_caller]
    fn result(&self, of: &str) -> Value {
        match self.lines.recv_timeout(PATIENCE) {
            Ok(line) => serde_json::from_str(&line).unwrap(),
            Err(error) => panic!("{self} ({:?}) has no result of `{of}`: {error}", self.build),
        }
    }

    /// Sends a signal, such as `STOP`, to the process.
    pub(crate) fn signal(&self, signal: &str) {
        output_of(Command::new("sh").arg("-c").arg(format!("kill -{signal} {}", self.child.id())));
    }

    /// Shuts the node down, and checks that it has understood all input.
    #[track_caller]
    pub(crate) fn stop(self) {
        self.run("shutdown");
        let rejected = self.run("rejected");
        assert!(rejected.as_object().unwrap().values().all(|count| count == 0), "{self} rejected {rejected}");
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        // The output is shown if the test fails.
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        println!("-- {self} ({:?})\n{}", self.build, lines[lines.len().saturating_sub(20)..].join("\n"));
    }
}

/// Runs a test with a cluster of a caller and a callee.
pub(crate) fn call_between(caller: Build, callee: Build, test: impl FnOnce(&Process, &Process)) {
    let cluster = Cluster::new();
    let caller = cluster.start(caller, "caller", "");
    let callee = cluster.join(callee, "callee", &caller, "");
    test(&caller, &callee);
    callee.stop();
    caller.stop();
}

/// Waits until each node lists all others as alive.
#[track_caller]
pub(crate) fn wait_until_members(nodes: &[&Process]) {
    for node in nodes {
        for other in nodes {
            node.run(format!("wait-alive {other}"));
        }
    }
}

/// Polls a condition for which the library has no event.
#[track_caller]
pub(crate) fn until(what: &str, mut is_true: impl FnMut() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !is_true() {
        assert!(Instant::now() < deadline, "not in time: {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Lets a voter lead, and waits until the other nodes know it. Returns the numbers of its fencing token.
#[track_caller]
pub(crate) fn lead(leader: &Process, others: &[&Process]) -> Vec<u64> {
    let mut token = Value::Null;
    until("all nodes know the leader", || {
        token = leader.run("election lead");
        others.iter().all(|other| other.run("election leader") == serde_json::json!([leader.name, token]))
    });
    token.as_str().unwrap().split('.').map(|number| number.parse().unwrap()).collect()
}

/// Asserts that the current build has all items of the released one, except for those in `tests/compat/breaks`.
#[track_caller]
pub(crate) fn assert_kept(of: impl Fn(Build) -> BTreeSet<String>) {
    let (released, current) = (of(Build::Released), of(Build::Current));
    let breaks = include_str!("../breaks").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let mut missing = &released - &current;
    missing.retain(|item| !breaks.clone().any(|name| item.contains(name)));
    assert!(!released.is_empty() && missing.is_empty(), "missing: {missing:?}");
}

/// Asserts that a backup has a digest that the node checks, by opening an edited copy.
#[track_caller]
pub(crate) fn assert_has_digest(cluster: &Cluster, node: &Process, backup: &str) {
    let copy = cluster.path().join("edited.db");
    fs::copy(cluster.path().join(backup), &copy).unwrap();
    rusqlite::Connection::open(copy).unwrap().execute("DELETE FROM distribute_entities_timers", []).unwrap();
    let error = node.run("entities try-open edited.db").to_string();
    assert!(error.contains("differs from its digest"), "{error}");
}

/// Compares two values, of which the first may have further fields. `path` names them in the message.
#[track_caller]
pub(crate) fn assert_contains(actual: &Value, expected: &Value, path: &str) {
    let Value::Object(fields) = expected else { return assert_eq!(actual, expected, "{path}") };
    for (name, value) in fields {
        assert_contains(&actual[name], value, &format!("{path}.{name}"));
    }
}
