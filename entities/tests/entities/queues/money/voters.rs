//! The bank on a replicated store, whose voters are further processes.

use std::fs;
use std::path::{Path, PathBuf};

use distribute::{Cookie, Node};
use distribute_entities::ReplicatedStore;
use kit::ports::reserve_name;
use kit::process::{Process, run_child};
use tokio::task::block_in_place;

use super::Bank;

/// Variable with the name of a voter, the directory of the bank, its seed, its list and its mode, one in each line.
const OPTIONS: &str = "QUEUES_TEST_VOTER";

/// Returns the handle of a node without a file.
pub(super) async fn connect(node: &Node, list: &str) -> ReplicatedStore {
    ReplicatedStore::open_existing(node, "no-file", list.split(',')).await.unwrap()
}

fn disk(directory: &Path, name: &str) -> PathBuf {
    directory.join(name)
}

/// Entry point of the child process, not a test of its own.
#[tokio::test]
async fn child() {
    let Ok(options) = std::env::var(OPTIONS) else { return };
    let [name, directory, seed, list, mode] = options.lines().collect::<Vec<_>>()[..] else { panic!("{options}") };
    let directory = Path::new(directory);
    let node = Node::member(name, Cookie::load(directory.join("cookie")).unwrap()).join(seed).start().await.unwrap();
    fs::create_dir_all(disk(directory, name)).unwrap();
    let path = disk(directory, name).join("store.db");
    let list = list.split(',');
    match mode {
        // The parent starts the next voter only when this one has printed its name.
        "first" => {
            _ = tokio::join!(async { ReplicatedStore::open(&node, path, list).await.unwrap() }, run_child(node.clone()))
        }
        _ => {
            ReplicatedStore::open_existing(&node, path, list).await.unwrap();
            run_child(node).await;
        }
    }
}

fn start_voter(bank: &Bank, name: &str, mode: &str) -> Process {
    let options = [name, bank.directory.path().to_str().unwrap(), bank.node.name().as_str(), &bank.store, mode];
    block_in_place(|| Process::start("queues::money::voters::child", OPTIONS, options.join("\n")))
}

/// Each fault reaches the leader, because that keeps leading until it is its turn.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn each_transfer_takes_effect_once_on_a_replicated_store() {
    let names = ["a", "b", "c"].map(reserve_name);
    let mut bank = Bank::without_processes(names.join(",")).await;
    let mut voters = names.each_ref().map(|name| start_voter(&bank, name, "first"));
    bank.open().await;
    for voter in &voters {
        block_in_place(|| voter.stop());
        bank.progress().await;
        voter.resume();
    }
    for is_wiped in [false, true] {
        for (voter, name) in voters.iter_mut().zip(&names) {
            voter.kill();
            if is_wiped {
                fs::remove_dir_all(disk(bank.directory.path(), name)).unwrap();
            }
            bank.progress().await;
            *voter = start_voter(&bank, name, "later");
        }
    }
    bank.freeze_and_kill(|| ()).await;
    bank.check().await;
}
