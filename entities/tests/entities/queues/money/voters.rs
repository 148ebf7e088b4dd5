//! The bank on a replicated store, whose voters are further processes.

use std::fs;
use std::io::Read;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use distribute::{Cookie, Node};
use distribute_entities::ReplicatedStore;
use kit::ports::reserve_name;
use kit::process::{Process, run_child};
use kit::until;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixListener;
use tokio::task::block_in_place;

use super::Bank;

/// Variable with the name of a voter, the directory of the bank, its seed, its list and its mode, one in each line.
const OPTIONS: &str = "QUEUES_TEST_VOTER";

/// The file on the disk of a voter at which it responds to the readiness check.
const SOCKET: &str = "ready";

/// Returns the handle of a node without a file.
pub(super) async fn connect(node: &Node, list: &str) -> ReplicatedStore {
    ReplicatedStore::open_existing(node, "no-file", list.split(',')).await.unwrap()
}

pub(super) fn disk(directory: &Path, name: &str) -> PathBuf {
    directory.join(name)
}

/// Entry point of the child process, not a test of its own.
#[tokio::test]
async fn child() {
    let Ok(options) = std::env::var(OPTIONS) else { return };
    let [name, directory, seed, list, mode] = options.lines().collect::<Vec<_>>()[..] else { panic!("{options}") };
    let directory = Path::new(directory);
    let builder = Node::member(name, Cookie::load(directory.join("cookie")).unwrap());
    let node = builder.configure(|config| config.management = true).join(seed).start().await.unwrap();
    let disk = disk(directory, name);
    fs::create_dir_all(&disk).unwrap();
    let socket = disk.join(SOCKET);
    let _ = fs::remove_file(&socket);
    let listener = UnixListener::bind(socket).unwrap();
    let open = async {
        match mode {
            "first" => ReplicatedStore::open(&node, disk.join("store.db"), list.split(',')).await,
            _ => ReplicatedStore::open_existing(&node, disk.join("store.db"), list.split(',')).await,
        }
    };
    let respond = async {
        loop {
            let (mut probe, _) = listener.accept().await.unwrap();
            probe.write_u8(node.is_serving().into()).await.unwrap();
        }
    };
    tokio::select! {
        biased;
        Err(error) = open => panic!("{error}"),
        () = respond => {}
        () = run_child(node.clone()) => {}
    }
}

/// Does not wait for the store.
pub(super) fn start_voter(bank: &Bank, name: &str, mode: &str) -> Process {
    let options = [name, bank.directory.path().to_str().unwrap(), bank.node.name().as_str(), &bank.store, mode];
    block_in_place(|| Process::start("queues::money::voters::child", OPTIONS, options.join("\n")))
}

/// The readiness check of a voter.
pub(super) fn is_serving(bank: &Bank, name: &str) -> bool {
    let mut response = [0];
    let socket = disk(bank.directory.path(), name).join(SOCKET);
    block_in_place(|| UnixStream::connect(socket)?.read_exact(&mut response)).unwrap();
    response == [1]
}

pub(super) async fn await_serving(bank: &Bank, name: &str) {
    until("the voter is ready", || is_serving(bank, name)).await;
}

/// Each fault reaches the leader, because that keeps leading until it is its turn.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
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
            await_serving(&bank, name).await;
        }
    }
    bank.freeze_and_kill(|| ()).await;
    bank.check().await;
}
