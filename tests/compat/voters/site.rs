//! Three processes with a directory each, and the actions of their operator.

use std::path::Path;
use std::{fs, thread};

use distribute::Cookie;
use kit::ports::reserve_address;
use rusqlite::Connection;
use rusqlite::types::Value;
use serde_json::json;

use crate::harness::{Build, Cluster, Process, until};

/// The voters by their index.
pub(crate) const ALL: [usize; 3] = [0, 1, 2];

const DIRECTORIES: [&str; 3] = ["a", "b", "c"];

/// The file with the names of the voters, which their own files also contain.
const NAMES: &str = "voters.txt";

pub(crate) struct Site {
    // The processes end before their directory is deleted.
    processes: [Option<Process>; 3],
    pub(crate) cluster: Cluster,
    names: Vec<String>,
    /// The rows whose writes were confirmed.
    pub(crate) rows: Vec<String>,
}

impl Site {
    /// Creates a store.
    pub(crate) fn new(build: Build) -> Self {
        let cluster = Cluster::without_cookie();
        // No other test has this host, so the ports of stored voters are free.
        let names = DIRECTORIES.map(|local| format!("{local}@{}\n", reserve_address([127, 0, 1, 5])));
        cluster.write(NAMES, &names.concat());
        let mut site = Self::in_directory(cluster);
        for voter in ALL {
            site.spawn(voter, build, "open");
        }
        site.wait(&ALL);
        site
    }

    /// Starts no process.
    pub(crate) fn in_directory(cluster: Cluster) -> Self {
        Cookie::load_or_generate(cluster.path().join("cookie")).unwrap();
        let names = fs::read_to_string(cluster.path().join(NAMES)).unwrap().lines().map(str::to_owned).collect();
        Self { processes: Default::default(), cluster, names, rows: Vec::new() }
    }

    pub(crate) fn file(voter: usize) -> String {
        format!("{}/store.db", DIRECTORIES[voter])
    }

    pub(crate) fn process(&self, voter: usize) -> &Process {
        self.processes[voter].as_ref().expect("the voter runs")
    }

    /// Starts a node that has not opened the store.
    pub(crate) fn node(&self, build: Build, name: &str, options: &str) -> Process {
        let command = match build {
            Build::Released => self.cluster.command(build, "compat-node"),
            Build::Current => self.cluster.command_at(Path::new(env!("CARGO_BIN_EXE_compat-node"))),
        };
        self.cluster.spawn_with(command, build, name, options)
    }

    fn open(&self, build: Build, name: &str, arguments: &str) -> Process {
        let seeds: String = self.names.iter().map(|name| format!("join={name} ")).collect();
        let process = self.node(build, name, &seeds);
        process.run(format!("replicated {arguments} {}", self.names.join(" ")));
        process
    }

    /// Starts a node outside the list, and waits for its store.
    pub(crate) fn handle(&self, build: Build) -> Process {
        let process = self.open(build, "handle", "open-existing unused.db");
        process.run("replicated wait");
        process
    }

    fn spawn(&mut self, voter: usize, build: Build, mode: &str) {
        fs::create_dir_all(self.cluster.path().join(DIRECTORIES[voter])).unwrap();
        let process = self.open(build, &self.names[voter], &format!("{mode} {}", Self::file(voter)));
        assert!(self.processes[voter].replace(process).is_none());
    }

    /// Returns the error of a voter that cannot open its file.
    pub(crate) fn refusal(&self, voter: usize, build: Build) -> String {
        let node = self.node(build, &self.names[voter], "");
        node.run(format!("replicated try-open {} {}", Self::file(voter), self.names.join(" "))).to_string()
    }

    fn wait(&self, voters: &[usize]) {
        for &voter in voters {
            self.process(voter).run("replicated wait");
        }
    }

    /// Starts voters, and waits until they vote.
    pub(crate) fn start(&mut self, voters: &[usize], build: Build) {
        for &voter in voters {
            self.spawn(voter, build, "open-existing");
        }
        self.wait(voters);
    }

    /// Shuts voters down together.
    pub(crate) fn stop(&mut self, voters: &[usize]) {
        thread::scope(|scope| {
            for &voter in voters {
                let process = self.processes[voter].take().unwrap();
                scope.spawn(|| process.stop());
            }
        });
    }

    pub(crate) fn kill(&mut self, voters: &[usize]) {
        for &voter in voters {
            self.processes[voter].take().unwrap();
        }
    }

    pub(crate) fn wipe(&self, voter: usize) {
        fs::remove_dir_all(self.cluster.path().join(DIRECTORIES[voter])).unwrap();
    }

    /// Replaces the disk of a voter, which then installs a snapshot.
    pub(crate) fn replace_disk(&mut self, voter: usize) {
        let build = self.process(voter).build;
        self.stop(&[voter]);
        self.wipe(voter);
        self.start(&[voter], build);
        let log = fs::read_to_string(self.cluster.path().join(format!("{}.log", self.names[voter]))).unwrap();
        assert!(log.contains("installing a snapshot"), "{log}");
    }

    /// Starts all voters with a copy of a backup, in place of their files.
    pub(crate) fn restore(&mut self, backup: &str, build: Build) {
        self.processes = Default::default();
        ALL.into_iter().for_each(|voter| self.wipe(voter));
        let root = self.cluster.path();
        fs::create_dir(root.join(DIRECTORIES[1])).unwrap();
        fs::copy(root.join(backup), root.join(Self::file(1))).unwrap();
        self.start(&ALL, build);
    }

    /// Waits until all three voters name the same leader.
    pub(crate) fn leader(&self) -> usize {
        let mut leader = None;
        until("the voters have one leader", || {
            let named = ALL.map(|voter| self.process(voter).run("replicated leader"));
            leader = self.names.iter().position(|name| named.iter().all(|named| named == name));
            leader.is_some()
        });
        leader.unwrap()
    }

    /// Adds a row through a node, and checks that it then reads all confirmed rows.
    pub(crate) fn write_with(&mut self, node: &Process) {
        let row = Self::row(self.rows.len());
        node.run(format!("replicated put {row}"));
        self.rows.push(row);
        assert_eq!(node.run("replicated rows"), json!(self.rows));
    }

    /// Like [`Site::write_with`], for each running voter.
    pub(crate) fn write(&mut self) {
        for voter in ALL {
            if let Some(process) = self.processes[voter].take() {
                self.write_with(&process);
                self.processes[voter] = Some(process);
            }
        }
    }

    pub(crate) fn row(index: usize) -> String {
        format!("row/{index:03}")
    }

    /// Checks that the three files get the same tables, and that no voter reports a fault.
    pub(crate) fn assert_settled(&self) {
        let tables = |voter| tables(&self.cluster.path().join(Self::file(voter)));
        until("the voters have equal states", || tables(0) == tables(1) && tables(1) == tables(2));
        assert!(!tables(0).is_empty());
        for voter in ALL {
            until("the health is clean", || self.process(voter).run("replicated stalls") == json!([]));
        }
    }
}

fn tables(file: &Path) -> Vec<Vec<Value>> {
    let connection = Connection::open(file).unwrap();
    let mut rows = Vec::new();
    for table in ["rows", "states", "timers", "records"] {
        let query = format!("SELECT * FROM distribute_entities_{table} ORDER BY 1, 2");
        let mut query = connection.prepare(&query).unwrap();
        let len = query.column_count();
        let values = query.query_map([], |row| (0..len).map(|column| row.get(column)).collect()).unwrap();
        rows.extend(values.map(Result::unwrap));
    }
    rows
}
