//! The tool of each build with the voters of the other one.

use serde_json::{Value, json};

use crate::harness::{Build, until};
use crate::site::{ALL, Site};

in_both_orders!(tool_inspects_and_backs_up_the_voters);

/// Returns whether the tool has succeeded, its output, and its errors.
fn tool(site: &Site, build: Build, arguments: &str) -> (bool, String, String) {
    let mut command = site.cluster.command(build, "distribute");
    command.args(["--node", &site.process(0).name, "--cookie-file", "cookie", "--timeout", "10"]);
    let output = command.args(arguments.split(' ')).output().unwrap();
    let [text, errors] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    println!("{build:?} tool, {arguments}: {}\n{text}{errors}", output.status);
    (output.status.success(), text, errors)
}

fn tool_inspects_and_backs_up_the_voters(one: Build, other: Build) {
    let mut site = Site::new(other);
    site.write();
    until("doctor finds no problem", || tool(&site, one, "doctor").0);
    let voters: Vec<Value> = serde_json::from_str(&tool(&site, one, "--json store status").1).unwrap();
    assert_eq!(voters.len(), 3);
    for voter in voters {
        assert!(["behind", "free_size", "state_size"].iter().all(|field| voter[field].is_u64()), "{voter}");
    }
    assert!(tool(&site, one, "store backup backup.db").0);

    site.stop(&[2]);
    assert!(tool(&site, one, "doctor").1.contains("problem: store-voter"));
    assert!(tool(&site, one, &format!("drain {}", site.process(1))).2.contains("would have no quorum"));
    site.start(&[2], one);
    until("doctor finds no problem with both builds", || tool(&site, one, "doctor").0);

    site.restore("backup.db", other);
    assert_eq!(site.process(0).run("replicated rows"), json!(site.rows));
    site.stop(&ALL);
}
