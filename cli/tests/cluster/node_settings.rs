//! The tool in the environment of a node, and with its file.

use std::process::Command;

use distribute::{Cookie, Node};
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

#[tokio::test(flavor = "multi_thread")]
async fn node_is_ready_from_the_end_of_its_start_to_its_drain() {
    let cluster = Cluster::new();
    let address = reserve_address([127, 0, 0, 1]);
    let (name, cookie) = (format!("shop:{}", address.port()), cluster.file("cookie"));
    let seed = address.to_string();
    let settings = [("NODE_NAME", &*name), ("SEEDS", &seed), ("COOKIE_FILE", cookie.to_str().unwrap()), ("NODE", "")];
    let assert_ready = |status, part: &str| {
        let (found, text) = cluster.run_with(&settings, "--timeout 20 ready");
        assert!(found == status && text.contains(part), "{found}: {text}");
    };
    let variables = settings.map(|(name, value)| (format!("DISTRIBUTE_{name}"), value));
    let node = Node::from_settings(variables).unwrap().start().await.unwrap();
    node.ready().await.unwrap();
    assert_ready(1, "is starting");
    assert!(futures_util::FutureExt::now_or_never(node.stopped()).is_none());
    assert_ready(0, "is serving");
    let other = [("NODE_NAME", &*name.replace("shop", "desk")), settings[2]];
    assert!(cluster.run_with(&other, "--timeout 20 ready").1.contains("is another node"));
    node.drain().await;
    assert_ready(1, "draining");
    node.shutdown().await;
}

#[test]
fn node_file_option_ignores_the_variables_of_a_node() {
    let mut cluster = Cluster::new();
    let a = cluster.add("a@127.0.0.1:0", "").name.to_string();
    std::fs::write(cluster.file("tool.node"), format!("DISTRIBUTE_SEEDS={a}\nDISTRIBUTE_COOKIE_FILE=cookie\n"))
        .unwrap();
    let variables = [("CLUSTER", "other"), ("COOKIE_FILE", "missing"), ("NAME", ""), ("GUEST", "")];
    let (status, text) = cluster.run_with(&variables, "--timeout 20 --node-file tool.node members");
    assert_eq!(status, 0, "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_replicas_with_one_name_first() {
    let cluster = Cluster::new();
    let addresses = [(); 2].map(|()| reserve_address([127, 0, 0, 1]));
    let mut twins = Vec::new();
    for own in addresses {
        let builder = Node::member(format!("shop@{}", addresses[0]), Cookie::load(cluster.file("cookie")).unwrap());
        let builder = builder.bind(own).join(addresses[0].to_string()).join(addresses[1].to_string());
        twins.push(builder.bootstrap_expect(2).start().await.unwrap());
    }
    kit::until("the twins have met", || twins[0].stats().events.duplicate_nodes_rejected > 0).await;
    let (status, text) =
        cluster.run_with(&[("COOKIE_FILE", "cookie")], &format!("--timeout 20 -n {} doctor", addresses[0]));
    assert!(status == 1 && text.starts_with("problem: duplicate-name") && !text.contains("seeds"), "{text}");
}
