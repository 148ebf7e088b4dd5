//! The files in `tests/compat/files`, which each release has written once. They never change, and need no build of the release.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::harness::{
    Build, Cluster, Process, Version, assert_contains, lead, new_database, output_of, parse_version, released,
};
use crate::since_0_1_1::edited_ticket;
use crate::since_0_1_2::{expect_timer_and_named_state, save_timer_and_named_state, transfer};
use crate::since_0_1_3::{expect_messages, store_messages, use_files_of_guests, write_files_of_guests};
use crate::since_0_1_4::delays;
use crate::since_0_1_5::store_before_a_step;

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/files");

/// A vote file contains the name of its node. The node binds another port, and has no peer.
const VOTER: &str = "voter@127.0.0.1:4370";
const VOTER_OPTIONS: &str = "votes=votes bind=127.0.0.1:0";

const KINDS_WITH_MESSAGES: [&str; 2] = ["distribute.queues", "compat.sender"];

#[test]
#[ignore = "run tests/compat/check.sh"]
fn files_of_all_releases_open() {
    for line in include_str!("../releases").lines() {
        let (version, _) = line.split_once(' ').unwrap();
        println!("-- files of {version}");
        let cluster = Cluster::new();
        cluster.copy_from(&Path::new(FILES).join(version));
        read(&cluster, parse_version(version));
    }
}

/// `tests/compat/check.sh save-files` keeps the files.
#[test]
#[ignore = "run tests/compat/check.sh"]
fn new_files_of_the_release_open() {
    let cluster = Cluster::new();
    write(&cluster, released());
    if let Some(directory) = std::env::var_os("COMPAT_SAVE_FILES") {
        output_of(Command::new("cp").arg("-R").arg(cluster.path()).arg(directory));
    }
    read(&cluster, released());
}

fn write(cluster: &Cluster, version: Version) {
    fs::create_dir(cluster.path().join("votes")).unwrap();
    cluster.write("passphrase.cookie", "seven brisk otters juggle 41 lanterns\n");
    let node = cluster.start(Build::Released, VOTER, VOTER_OPTIONS);
    assert_eq!(node.run(format!("election open disk 7 {VOTER}")), Value::Null);
    let expected = json!({"token": lead(&node, &[]), "cookies": cookies(&node)});
    cluster.write("expected.json", &format!("{expected:#}\n"));
    node.run("stored write-envelopes");
    if version >= [0, 1, 1] {
        node.run("shapes write");
        fill_store(cluster, version, "sqlite");
        let database = new_database();
        fill_store(cluster, version, &format!("postgres {database}"));
        cluster.write("postgres.sql", &dump(&database));
    }
    if version >= [0, 1, 2] {
        node.run("named write");
        node.run("stored write-config");
        transfer(&node, "export", "sqlite");
    }
    if version >= [0, 1, 3] {
        write_files_of_guests(cluster, Build::Released);
        for kind in KINDS_WITH_MESSAGES {
            node.run(format!("entities export {kind} sqlite"));
        }
    }
    if version >= [0, 1, 4] {
        node.run(format!("entities export {} sqlite", delays::KIND));
    }
    if version >= [0, 1, 5] {
        store_before_a_step(cluster, Build::Released);
    } else if version >= [0, 1, 4] {
        delays::store_locally(cluster, Build::Released);
    }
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
}

fn cookies(node: &Process) -> Value {
    json!([node.run("stored cookie generated.cookie"), node.run("stored cookie passphrase.cookie")])
}

fn fill_store(cluster: &Cluster, version: Version, store: &str) {
    let host = cluster.start(Build::Released, "host", "");
    host.run(format!("entities host {store}"));
    host.run("entities append stored");
    if version >= [0, 1, 2] {
        save_timer_and_named_state(&host, store);
    }
    host.stop();
    if version >= [0, 1, 3] {
        store_messages(cluster, Build::Released, store);
    }
    if version >= [0, 1, 4] {
        delays::store(cluster, Build::Released, store);
    }
}

fn check_store(cluster: &Cluster, version: Version, store: &str) {
    // The user's own store has no records.
    let has_records = store != "complete";
    let host = cluster.start(Build::Current, "host", "strict-if-known");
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
