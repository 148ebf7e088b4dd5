//! The tool of each build with the voters of the other one.

use serde_json::{Value, json};

use crate::harness::Build::{self, Current, Released};
use crate::harness::{released, until};
use crate::site::{ALL, Site};

/// Returns whether the tool has succeeded, its output, and its errors.
fn tool(site: &Site, build: Build, arguments: &str) -> (bool, String, String) {
    let mut command = site.cluster.command(build, "distribute");
    command.args(["--node", &site.process(0).name, "--cookie-file", "cookie", "--timeout", "10"]);
    let output = command.args(arguments.split(' ')).output().unwrap();
    let [text, errors] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    println!("{build:?} tool, {arguments}: {}\n{text}{errors}", output.status);
    (output.status.success(), text, errors)
}

#[test]
#[ignore = "run tests/compat/check.sh"]
fn tool_shows_what_released_voters_report_and_names_the_rest() {
    let is_first_release = released() == [0, 1, 5];
    let mut site = Site::new(Released);
    site.write();
    until("doctor finds no problem", || tool(&site, Current, "doctor").0);
    let (_, text, errors) = tool(&site, Current, "--json store status");
    let voters: Vec<Value> = serde_json::from_str(&text).unwrap();
    assert_eq!(voters.len(), 3);
    for voter in voters {
        assert!(voter["behind"].is_u64() && voter["free_size"].is_u64());
        assert_eq!(voter["state_size"].is_null(), is_first_release);
    }
    assert_eq!(errors.contains("does not report its sizes"), is_first_release);
    let (has_backup, _, errors) = tool(&site, Current, "store backup first.db");
    assert_eq!([!has_backup, errors.contains("version 0.1.5")], [is_first_release; 2]);
    assert_eq!(site.cluster.path().join("first.db").exists(), has_backup);

    site.stop(&[2]);
    assert!(tool(&site, Current, "doctor").1.contains("problem: store-voter"));
    assert!(tool(&site, Current, &format!("drain {}", site.process(1))).2.contains("would have no quorum"));

    // One current voter is enough, and the release restores its backup.
    site.start(&[2], Current);
    site.write();
    until("doctor finds no problem", || tool(&site, Released, "doctor").0);
    assert!(tool(&site, Current, "store backup second.db").0);
    site.restore("second.db", Released);
    assert_eq!(site.process(0).run("replicated rows"), json!(site.rows));
    site.stop(&ALL);
}
