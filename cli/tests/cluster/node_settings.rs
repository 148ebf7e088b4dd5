//! The tool in the environment of a node, and with its file.

use std::process::Command;

use distribute::Cookie;
use kit::ports::reserve_address;

use crate::Cluster;

impl Cluster {
    /// Like [`Cluster::run`], with no other variables than these. Their names lack the prefix.
    pub(crate) fn run_with(&self, variables: &[(&str, &str)], arguments: &str) -> (i32, String) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distribute"));
        command.current_dir(&self.directory).args(arguments.split_whitespace());
        command.envs(variables.iter().map(|(name, value)| (format!("DISTRIBUTE_{name}"), value)));
        let output = command.output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }
}

#[test]
fn tool_dials_the_node_of_its_settings_or_else_the_seeds() {
    let mut cluster = Cluster::new();
    let a = cluster.add("a@127.0.0.1:0", "").name.to_string();
    let b = cluster.add("b@127.0.0.1:0", "").name.to_string();
    cluster.wait_for_alive(2);
    let closed = reserve_address([127, 0, 0, 1]);
    let cookie = Cookie::load(cluster.file("cookie")).unwrap().reveal();
    let contact = |own: &[(&str, &str)]| {
        let variables =
            [&[("SEEDS", &*a), ("COOKIE", &cookie), ("CLUSTER", "\"default\"\r"), ("SHARED_SECRETS", "")], own]
                .concat();
        let (status, text) = cluster.run_with(&variables, "--timeout 2 doctor");
        assert!(status == 0 || !text.contains(&closed.to_string()), "{own:?}: {text}");
        let (status, text) = cluster.run_with(&variables, "--timeout 20 --json mailboxes");
        assert_eq!(status, 0, "{own:?}: {text}");
        if text.contains("owner/b") { "b" } else { "a" }
    };
    assert_eq!(contact(&[("NODE_NAME", &b)]), "b");
    assert_eq!(contact(&[("NODE_NAME", &b), ("NODE", &a)]), "a");
    assert_eq!(contact(&[("NODE_NAME", &b), ("ROLE", "outbound-only")]), "a");
    assert_eq!(contact(&[("NODE_NAME", "b@127.0.0.1:0")]), "a");
    assert_eq!(contact(&[("NODE_NAME", "b@127.0.0.1:0"), ("BIND", &b.replace("b@127.0.0.1", "0.0.0.0"))]), "b");

    std::fs::write(cluster.file("b.node"), format!("DISTRIBUTE_NODE_NAME={b}\nDISTRIBUTE_COOKIE_FILE=cookie\n"))
        .unwrap();
    assert_eq!(cluster.run_with(&[], "--node-file b.node top --once --interval 0.1").0, 0);
    assert_eq!(cluster.run_with(&[("NODE_FILE", "b.node")], "members").0, 0);
    // With the name of `b`, the tool would have replaced it.
    cluster.wait_for_alive(2);
}

#[test]
fn tool_never_takes_the_certificate_of_a_member() {
    let cluster = Cluster::new();
    let member = [("NODE_NAME", "a@127.0.0.1:1"), ("CA", "ca.pem"), ("NODE_CERT", "a.pem"), ("NODE_KEY", "a.key")];
    for command in ["members", "doctor"] {
        let (status, text) = cluster.run_with(&member, command);
        assert!(status == 2 && text.contains("certificate of a member") && text.contains("--tool"), "{text}");
    }
}

#[test]
fn cookie_file_takes_precedence_over_the_cookie_in_a_variable() {
    let cluster = Cluster::new();
    let fingerprint = Cookie::load(cluster.file("cookie")).unwrap().fingerprint();
    let variables = [("COOKIE_FILE", "cookie"), ("COOKIE", &Cookie::generate().reveal())];
    assert_eq!(cluster.run_with(&variables, "cookie show-fingerprint"), (0, format!("{fingerprint}\n")));
}

#[test]
fn cookie_can_be_created_before_the_node_file() {
    let cluster = Cluster::new();
    assert_eq!(cluster.run_with(&[("NODE_FILE", "a.node")], "cookie new other").0, 0);
    let (status, text) = cluster.run_with(&[("NODE_FILE", "a.node")], "members");
    assert!(status == 2 && text.contains("a.node: cannot read it"), "{text}");
}
