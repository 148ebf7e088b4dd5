//! The folder `replicated` in the files of each release, which `tests/compat/files/README.md` describes.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::harness::{Build, Cluster, Process, assert_has_digest, output_of};
use crate::releases::{self, Version};
use crate::site::{ALL, Site};

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/files");

/// Number of rows in the backup and in the file of the stopped voter. The killed ones have two more.
const EARLY_ROWS: usize = 6;

#[test]
fn voters_and_backups_of_all_releases_open() {
    for (version, files) in releases::saved(FILES).into_iter().filter(|(version, _)| *version >= [0, 1, 5]) {
        println!("-- files of {version:?}");
        read(&files.join("replicated"), version);
    }
}

/// `tests/compat/check.sh save-files` keeps the files.
#[test]
#[ignore = "needs the previous release"]
fn new_files_of_the_release_open() {
    let site = write();
    if let Some(directory) = std::env::var_os("COMPAT_SAVE_FILES") {
        let target = Path::new(&directory).join("replicated");
        output_of(Command::new("cp").arg("-R").arg(site.cluster.path()).arg(target));
    }
    read(site.cluster.path(), releases::previous());
}

fn write() -> Site {
    let mut site = Site::new(Build::Released);
    site.write();
    let host = site.handle(Build::Released);
    host.run("entities host replicated");
    host.run("entities append stored");
    host.run("timers mute");
    assert_eq!(host.run("timers host replicated"), Value::Null);
    host.run("timers set");
    assert_eq!(host.run("queues host replicated"), Value::Null);
    host.run("queues send stored");
    host.stop();

    site.replace_disk(2);
    site.write();
    site.assert_settled();
    site.process(0).run(format!("replicated backup {} backup.db", Site::file(0)));
    site.stop(&[0]);
    site.write();
    site.kill(&[1, 2]);
    site
}

fn read(files: &Path, version: Version) {
    // The stopped voter lags, so each of the killed ones must have all writes.
    for (killed, late) in [(1, 2), (2, 1)] {
        let mut site = copy(files, EARLY_ROWS + 2);
        site.start(&[0, killed], Build::Current);
        site.write();
        site.start(&[late], Build::Current);
        check_store(site);
    }

    let mut site = copy(files, EARLY_ROWS);
    site.restore("backup.db", Build::Current);
    check_store(site);

    let site = copy(files, EARLY_ROWS + 2);
    let node = site.node(Build::Current, "operator", "");
    // A store removes the digest when it opens a backup, so this check is first.
    if version >= [0, 1, 6] {
        assert_has_digest(&site.cluster, &node, "backup.db");
        check_receipts(files);
    }
    assert_eq!(node.run("replicated rows-of-backup backup.db"), json!(site.rows[..EARLY_ROWS]));
    for (voter, len) in [(0, EARLY_ROWS), (1, EARLY_ROWS + 2), (2, EARLY_ROWS + 2)] {
        node.run(format!("replicated backup {} {voter}.db", Site::file(voter)));
        assert_eq!(node.run(format!("replicated rows-of-backup {voter}.db")), json!(site.rows[..len]));
    }
    fs::rename(site.cluster.path().join("backup.db"), site.cluster.path().join("entities.db")).unwrap();
    check_content(node, "sqlite");
}

/// Only its receipt tells a killed voter that its write-ahead log is missing.
fn check_receipts(files: &Path) {
    let site = copy(files, 0);
    for voter in [1, 2] {
        let file = |suffix| site.cluster.path().join(Site::file(voter) + suffix);
        fs::remove_file(file("-wal")).unwrap();
        let error = site.refusal(voter, Build::Current);
        assert!(error.contains("has lost its last"), "{error}");
    }
}

fn copy(files: &Path, rows: usize) -> Site {
    let cluster = Cluster::without_cookie();
    cluster.copy_from(files);
    let mut site = Site::in_directory(cluster);
    site.rows = (0..rows).map(Site::row).collect();
    site
}

fn check_store(mut site: Site) {
    site.write();
    check_content(site.handle(Build::Current), "replicated");
    site.assert_settled();
    site.stop(&ALL);
}

fn check_content(host: Process, store: &str) {
    host.run("ready");
    host.run(format!("entities host {store}"));
    host.run("entities append added");
    host.run("entities expect stored added");
    assert_eq!(host.run(format!("timers host {store}")), Value::Null);
    host.run("timers wait");
    assert_eq!(host.run(format!("queues host {store}")), Value::Null);
    assert_eq!(host.run("queues receive stored"), json!(["stored"]));
    host.stop();
}
