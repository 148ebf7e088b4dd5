//! An operator does each task of the guide's table while the bank moves money. Each wait ends at a signal of the tool, or at the
//! readiness check. `.ci/long operator` runs it, because it needs the tool in `PROGRAMS`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use distribute::Effect;
use distribute::message::Envelope;
use distribute_entities::store::Store;
use distribute_entities::{ReplicatedStore, SqliteStore};
use kit::ports::reserve_name;
use kit::process::Process;
use kit::{secs, within};
use serde_json::Value;
use tokio::task::{block_in_place, yield_now};

use super::voters::{await_serving, disk, is_serving, start_voter};
use super::{ACCOUNTS, Account, Bank};

struct Operator {
    // The processes end before their directory is deleted.
    voters: BTreeMap<String, Process>,
    bank: Bank,
}

#[derive(Clone, Copy)]
enum Signal {
    Readiness,
    Doctor,
}

impl Operator {
    fn path(&self, file: &str) -> PathBuf {
        self.bank.directory.path().join(file)
    }

    fn file_of(&self, voter: &str) -> PathBuf {
        disk(self.bank.directory.path(), voter).join("store.db")
    }

    fn list(&self) -> Vec<String> {
        self.bank.store.split(',').map(str::to_owned).collect()
    }

    fn tool(&self, arguments: &str) -> Output {
        let programs = std::env::var_os("PROGRAMS").expect("run `.ci/long operator`");
        let mut command = Command::new(Path::new(&programs).join("distribute"));
        command.current_dir(self.bank.directory.path()).env_clear();
        command.args(["--node", self.bank.node.name().as_str(), "--cookie-file", "cookie"]).args(arguments.split(' '));
        let output = block_in_place(|| command.output()).unwrap();
        let [out, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        println!("$ distribute {arguments}: {}\n{out}{errors}", output.status);
        output
    }

    #[track_caller]
    fn succeeds(&self, arguments: &str) {
        assert!(self.tool(arguments).status.success(), "{arguments}");
    }

    #[track_caller]
    fn fails(&self, arguments: &str, cause: &str) {
        let Output { status, stdout, stderr } = self.tool(arguments);
        assert!(
            !status.success() && String::from_utf8([stdout, stderr].concat()).unwrap().contains(cause),
            "{arguments}"
        );
    }

    async fn repeat_until_success(&self, arguments: &str) {
        let success = async {
            while !self.tool(arguments).status.success() {
                yield_now().await;
            }
        };
        within(secs(180), success).await;
    }

    fn roles(&self) -> Vec<String> {
        let rows: Vec<Value> = serde_json::from_slice(&self.tool("--json store status").stdout).unwrap();
        let mut roles: Vec<_> = rows.iter().map(|row| row["role"].as_str().unwrap().to_owned()).collect();
        roles.sort();
        roles
    }

    fn start(&mut self, name: &str) {
        assert!(self.voters.insert(name.to_owned(), start_voter(&self.bank, name, "later")).is_none());
    }

    fn stop(&mut self, names: &[String]) {
        stop_together(names.iter().map(|name| self.voters.remove(name).unwrap()).collect());
    }

    fn lose_machine(&mut self, name: &str) {
        self.voters.remove(name);
        fs::remove_dir_all(disk(self.bank.directory.path(), name)).unwrap();
    }

    async fn replace_each_disk(&mut self, signal: Signal) {
        for name in self.list() {
            self.lose_machine(&name);
            self.start(&name);
            match signal {
                Signal::Readiness => await_serving(&self.bank, &name).await,
                Signal::Doctor => self.repeat_until_success("doctor").await,
            }
        }
        self.bank.progress().await;
    }

    async fn change_voters(&mut self, list: &[String]) {
        let present: Vec<_> = self.voters.keys().cloned().collect();
        self.bank.store = list.join(",");
        for added in list.iter().filter(|name| !present.contains(name)) {
            self.start(added);
            await_serving(&self.bank, added).await;
        }
        for name in &present {
            self.stop(std::slice::from_ref(name));
            self.start(name);
            await_serving(&self.bank, name).await;
        }
        self.repeat_until_success("doctor").await;
        for removed in present.iter().filter(|name| !list.contains(name)) {
            self.stop(std::slice::from_ref(removed));
            fs::remove_dir_all(disk(self.bank.directory.path(), removed)).unwrap();
        }
    }

    async fn replace_lost_machine(&mut self, successor: &str) {
        let mut list = self.list();
        let lost = list.remove(0);
        self.lose_machine(&lost);
        self.fails("doctor", "problem: store-voter");
        self.repeat_until_success(&format!("force-leave {lost}")).await;
        list.push(reserve_name(successor));
        self.change_voters(&list).await;
        assert_eq!(self.roles(), ["follower", "follower", "leader"]);
    }

    async fn drain_beside_an_absent_voter(&mut self) {
        let [first, second, third] = &self.list()[..] else { unreachable!() };
        self.succeeds(&format!("drain {first}"));
        assert!(!is_serving(&self.bank, first));
        self.fails(&format!("drain {second}"), &format!("it lacks {first}"));
        self.stop(std::slice::from_ref(first));
        self.fails("doctor", "problem: store-voter");
        self.fails(&format!("drain {second}"), &format!("it lacks {first}"));
        assert_eq!(self.roles(), ["follower", "leader", "missing"]);
        self.back_up("two-voters.db").await;

        self.succeeds(&format!("drain {second} --force"));
        self.stop(std::slice::from_ref(second));
        assert_eq!(self.roles(), ["follower", "missing", "missing"]);
        self.fails("store backup none.db", "no quorum");
        assert!(!is_serving(&self.bank, third));
        self.start(first);
        self.start(second);
        self.repeat_until_success("doctor").await;
    }

    /// Checks that the backup has each transfer that was confirmed before.
    async fn back_up(&self, file: &str) {
        let confirmed = self.bank.transfers.all();
        self.succeeds(&format!("store backup {file}"));
        self.fails(&format!("store backup {file}"), "already exists");
        let copy = self.path(&format!("copy-of-{file}"));
        fs::copy(self.path(file), &copy).unwrap();
        let store = SqliteStore::open_existing(copy).await.unwrap();
        let mut debits = Vec::new();
        for key in 0..ACCOUNTS {
            let state = store.load("test.account", &[key.to_string().into()]).await.unwrap().remove(0).unwrap();
            debits.extend(Envelope::from_bytes(state).unwrap().decode::<Account>().unwrap().debits);
        }
        assert!(confirmed.iter().all(|(amount, effect)| *effect != Effect::Done || debits.contains(amount)));
    }

    async fn stop_bank(&mut self) {
        self.bank.callers.shutdown().await;
        stop_together(std::mem::take(&mut self.bank.processes));
    }

    fn stop_voters(&mut self) {
        self.stop(&Vec::from_iter(self.voters.keys().cloned()));
    }

    /// Returns the newest backup of the stopped voters. A program calls the library for it, because no node runs.
    async fn newest_backup(&self, voters: &[String], name: &str) -> PathBuf {
        let mut backups = Vec::new();
        for voter in voters {
            let target = self.path(&format!("{name}-{voter}.db"));
            let info = ReplicatedStore::salvage(self.file_of(voter), &target).await.unwrap();
            backups.push((info.term, info.index, target));
        }
        backups.into_iter().max().unwrap().2
    }

    async fn restore(&mut self, backup: &Path) {
        let list = self.list();
        for name in &list {
            let _ = fs::remove_dir_all(disk(self.bank.directory.path(), name));
        }
        fs::create_dir(disk(self.bank.directory.path(), &list[1])).unwrap();
        fs::copy(backup, self.file_of(&list[1])).unwrap();
        list.iter().for_each(|name| self.start(name));
        for name in &list {
            await_serving(&self.bank, name).await;
        }
        self.bank.open().await;
    }
}

fn stop_together(mut processes: Vec<Process>) {
    processes.iter_mut().for_each(|process| drop(process.child.stdin.take()));
    for mut process in processes {
        assert!(block_in_place(|| process.child.wait()).unwrap().success());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs the tool"]
async fn no_task_of_the_guide_loses_a_transfer() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("store.db");
    let mut operator = Operator { voters: BTreeMap::new(), bank: Bank::start(file.to_str().unwrap().to_owned()).await };

    println!("-- move from SqliteStore");
    operator.stop_bank().await;
    let moved = operator.path("moved.db");
    SqliteStore::open_existing(&file).await.unwrap().backup(&moved).await.unwrap();
    let three = ["a", "b", "c"].map(reserve_name);
    operator.bank.store = three.join(",");
    operator.restore(&moved).await;

    println!("-- replace each disk, and get back its space");
    operator.replace_each_disk(Signal::Readiness).await;
    operator.replace_each_disk(Signal::Doctor).await;

    println!("-- change the voters, and roll that back");
    operator.change_voters(&[&three[..], &["d", "e"].map(reserve_name)].concat()).await;
    assert_eq!(operator.roles(), ["follower", "follower", "follower", "follower", "leader"]);
    operator.change_voters(&three).await;

    println!("-- replace each machine under another name");
    for successor in ["f", "g", "h"] {
        operator.replace_lost_machine(successor).await;
    }
    operator.bank.progress().await;

    println!("-- drain, and take a backup");
    operator.drain_beside_an_absent_voter().await;
    operator.back_up("under-load.db").await;

    println!("-- restore a backup");
    operator.stop_bank().await;
    operator.back_up("last.db").await;
    operator.stop_voters();
    operator.restore(&operator.path("last.db")).await;

    println!("-- recover from a lost quorum");
    operator.stop_bank().await;
    let list = operator.list();
    // The bank would rightly miss the writes that the survivor lacks, so the leader survives.
    let rows: Vec<Value> = serde_json::from_slice(&operator.tool("--json store status").stdout).unwrap();
    let leader = rows.iter().find(|row| row["role"] == "leader").unwrap()["node"].as_str().unwrap().to_owned();
    list.iter().filter(|name| **name != leader).for_each(|name| operator.lose_machine(name));
    operator.fails("doctor", "problem: store-outage");
    operator.stop_voters();
    let backup = operator.newest_backup(&[leader], "survivor").await;
    operator.restore(&backup).await;

    println!("-- return to SqliteStore");
    operator.stop_bank().await;
    operator.stop_voters();
    operator.bank.store = operator.newest_backup(&list, "return").await.to_str().unwrap().to_owned();
    operator.bank.open().await;
    let names: Vec<_> = fs::read_dir(operator.path("")).unwrap().map(|file| file.unwrap().file_name()).collect();
    assert!(
        names
            .iter()
            .all(|name| !name.to_string_lossy().contains("none.db") && !name.to_string_lossy().contains("partial"))
    );
    operator.bank.check().await;
}
