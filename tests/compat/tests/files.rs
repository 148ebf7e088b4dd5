//! The files in `tests/compat/files`, which each release has written once. They never change, and need no build of the release.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::entities::{expect_timer_and_named_state, save_timer_and_named_state, transfer};
use crate::guests::{use_files_of_guests, write_files_of_guests};
use crate::harness::{Build, Cluster, Process, assert_contains, assert_has_digest, lead, new_database, output_of};
use crate::queues::{expect_messages, store_messages};
use crate::releases::Version;
use crate::types::edited_ticket;
use crate::{delays, releases};

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/files");

/// A vote file contains the name of its node. The node binds another port, and has no peer.
const VOTER: &str = "voter@127.0.0.1:4370";
const VOTER_OPTIONS: &str = "votes=votes bind=127.0.0.1:0";

const KINDS_WITH_MESSAGES: [&str; 2] = ["distribute.queues", "compat.sender"];

#[test]
#[ignore = "needs PostgreSQL"]
fn files_of_all_releases_open() {
    for (version, files) in releases::saved(FILES) {
        println!("-- files of {version:?}");
        let cluster = Cluster::new();
        cluster.copy_from(&files);
        read(&cluster, version);
    }
}

/// `tests/compat/check.sh save-files` keeps the files.
#[test]
#[ignore = "needs the previous release"]
fn new_files_of_the_release_open() {
    let cluster = Cluster::new();
    write(&cluster);
    if let Some(directory) = std::env::var_os("COMPAT_SAVE_FILES") {
        output_of(Command::new("cp").arg("-R").arg(cluster.path()).arg(directory));
    }
    read(&cluster, releases::previous());
}

fn write(cluster: &Cluster) {
    fs::create_dir(cluster.path().join("votes")).unwrap();
    cluster.write("passphrase.cookie", "seven brisk otters juggle 41 lanterns\n");
    let node = cluster.start(Build::Released, VOTER, VOTER_OPTIONS);
    assert_eq!(node.run(format!("election open disk 7 {VOTER}")), Value::Null);
    let expected = json!({"token": lead(&node, &[]), "cookies": cookies(&node)});
    cluster.write("expected.json", &format!("{expected:#}\n"));
    node.run("stored write-envelopes");
    node.run("shapes write");
    node.run("named write");
    node.run("stored write-config");

    fill_store(cluster, "sqlite");
    node.run("entities backup backup.db");
    let database = new_database();
    fill_store(cluster, &format!("postgres {database}"));
    cluster.write("postgres.sql", &dump(&database));
    transfer(&node, "export", "sqlite");
    for kind in KINDS_WITH_MESSAGES.into_iter().chain([delays::KIND]) {
        node.run(format!("entities export {kind} sqlite"));
    }

    write_files_of_guests(cluster, Build::Released);
    delays::store_before_a_step(cluster, Build::Released);
    write_authority(cluster);
}

/// `cli/tests/cluster/node_files.rs` uses the saved folder. Git would ignore files that end in `.node`.
fn write_authority(cluster: &Cluster) {
    let tool = |arguments: &str| cluster.tool(Build::Released, arguments);
    tool("authority new authority --cluster shop");
    for name in ["ann", "bob"] {
        let options = "--authority authority --expires 900y --join 127.0.0.1:9 --outbound-only";
        tool(&format!("node new {name}@laptop {options} --out authority/{name}.txt"));
    }
    tool("node revoke bob@laptop --authority authority");
    tool("node new eve@127.0.0.1:0 --cookie-file generated.cookie --cluster shop --client --out authority/eve.txt");
}

fn read(cluster: &Cluster, version: Version) {
    let expected = read_json(&cluster.path().join("expected.json"));
    let node = cluster.start(Build::Current, VOTER, VOTER_OPTIONS);
    assert_eq!(node.run(format!("election open disk 6 {VOTER}")), "StaleVoters { version: 6, stored: 7 }");
    assert_eq!(node.run(format!("election open disk 7 {VOTER}")), Value::Null);
    let token: Vec<u64> = serde_json::from_value(expected["token"].clone()).unwrap();
    assert!(lead(&node, &[]) > token);
    assert_eq!(cookies(&node), expected["cookies"]);
    node.run("stored read-envelopes");
    if version >= [0, 1, 1] {
        node.run("shapes check");
        assert_eq!(node.run("shapes read"), edited_ticket());
        check_store(cluster, version, "sqlite");
        let database = new_database();
        let dump = cluster.path().join("postgres.sql");
        output_of(Command::new("psql").args([&database, "--set", "ON_ERROR_STOP=1", "--file"]).arg(dump));
        check_store(cluster, version, &format!("postgres {database}"));
    }
    if version >= [0, 1, 2] {
        node.run("named read");
        assert_contains(&node.run("stored read-config"), &read_json(&cluster.path().join("config.json")), "config");
        transfer(&node, "import", "complete");
        check_store(cluster, version, "complete");
    }
    if version >= [0, 1, 3] {
        use_files_of_guests(cluster, Build::Current, Build::Current);
        let store = format!("postgres {}", new_database());
        for kind in KINDS_WITH_MESSAGES {
            node.run(format!("entities import {kind} {store}"));
        }
        expect_messages(cluster, Build::Current, &store);
        if version >= [0, 1, 4] {
            node.run(format!("entities import {} {store}", delays::KIND));
            delays::expect(cluster, Build::Current, &store);
            delays::expect_local(cluster, Build::Current);
        }
    }
    if version >= [0, 1, 6] {
        assert_has_digest(cluster, &node, "backup.db");
        let restored = Cluster::new();
        fs::copy(cluster.path().join("backup.db"), restored.path().join("entities.db")).unwrap();
        fs::copy(cluster.path().join(delays::WORKER), restored.path().join(delays::WORKER)).unwrap();
        check_store(&restored, version, "sqlite");
    }
}

fn cookies(node: &Process) -> Value {
    json!([node.run("stored cookie generated.cookie"), node.run("stored cookie passphrase.cookie")])
}

fn fill_store(cluster: &Cluster, store: &str) {
    let host = cluster.start(Build::Released, "host", "");
    host.run(format!("entities host {store}"));
    host.run("entities append stored");
    save_timer_and_named_state(&host, store);
    host.stop();
    store_messages(cluster, Build::Released, store);
    delays::store(cluster, Build::Released, store);
}

fn check_store(cluster: &Cluster, version: Version, store: &str) {
    // The user's own store has no records.
    let has_records = store != "complete";
    let host = cluster.start(Build::Current, "host", "");
    host.run(format!("entities host {store}"));
    host.run("entities append added");
    host.run("entities expect stored added");
    if version >= [0, 1, 2] {
        expect_timer_and_named_state(&host, store);
    }
    host.stop();
    if version >= [0, 1, 3] && has_records {
        expect_messages(cluster, Build::Current, store);
    }
    if version >= [0, 1, 4] && has_records {
        delays::expect(cluster, Build::Current, store);
    }
}

/// Returns a database as SQL, without the lines that depend on the version of PostgreSQL.
fn dump(database: &str) -> String {
    let sql = output_of(Command::new("pg_dump").args(["--no-owner", database]));
    let omitted = ["--", "SET ", "\\restrict", "\\unrestrict"];
    let is_kept = |line: &&str| *line != "\n" && !omitted.iter().any(|start| line.starts_with(start));
    sql.split_inclusive('\n').filter(is_kept).collect()
}

fn read_json(file: &Path) -> Value {
    serde_json::from_slice(&fs::read(file).unwrap()).unwrap()
}
