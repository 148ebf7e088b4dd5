//! Nodes that die, are drained, or restart outside of the cluster.

use std::time::Instant;

use distribute::{Cookie, Node};
use kit::ports::reserve_address;

use crate::{Cluster, PATIENCE, assert_finds, texts};

impl Cluster {
    /// Shuts a node down, and waits for the end of its process.
    fn shut_down(&mut self, at: usize) {
        drop(self.nodes[at].child.stdin.take());
        self.nodes[at].child.wait().unwrap();
    }

    /// Waits until each of the first `count` nodes lists these states.
    fn wait_for_states(&self, count: usize, options: &str, states: &[&str]) {
        for node in &self.nodes[..count] {
            self.until(&format!("members -n {} {options}", node.name), |members| texts(members, "state") == states);
        }
    }
}

#[test]
fn dead_member_fails_checks_until_it_is_removed() {
    let mut cluster = Cluster::new();
    for (name, options) in [("a", ""), ("b", "managed"), ("c", ""), ("d", "")] {
        cluster.add(&format!("{name}@127.0.0.1:0"), options);
    }
    cluster.wait_for_states(4, "", &["Alive"; 4]);
    let (status, _, error) = cluster.run("force-leave d");
    assert!(status == 1 && error.contains("is alive"), "{error}");
    assert_eq!([cluster.run("force-leave nobody").0, cluster.run("force-leave").0], [4, 2]);

    cluster.nodes[3].kill();
    cluster.wait_for_states(3, "", &["Alive", "Alive", "Alive", "Dead"]);
    let (status, out, _) = cluster.run("ping");
    assert!(status == 1 && out.contains("dead: cannot connect to d@"), "{out}");
    assert_finds(&cluster.json("doctor"), "not-running", cluster.nodes[3].name.as_str(), "force-leave");
    assert_eq!(cluster.run("cookie new new").0, 0);
    assert!(cluster.run("trust new").2.contains("`distribute force-leave`"));

    for _ in 0..2 {
        let (status, out, error) = cluster.run("force-leave d");
        assert!(status == 0 && out.contains("has left the cluster"), "{out}{error}");
        for node in &cluster.nodes[..3] {
            assert_eq!(cluster.json(&format!("members -n {}", node.name))[3]["state"], "Left");
        }
    }
    assert_eq!(texts(&cluster.json("ping"), "state"), ["Alive"; 3]);
    for command in ["ping", "doctor"] {
        let (status, out, error) = cluster.run(command);
        assert_eq!(status, 0, "{out}{error}");
    }
}

#[test]
fn removal_needs_a_member_with_management() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    cluster.add("b@127.0.0.1:0", "managed");
    cluster.add("c@127.0.0.1:0", "uninspected");
    cluster.wait_for_alive(3);
    cluster.nodes[1].kill();
    cluster.wait_for_states(1, "", &["Alive", "Dead", "Alive"]);
    let (status, out, error) = cluster.run("--json force-leave b");
    assert!(error.contains("is not checked on c@"), "{error}");
    assert!(status == 1 && out.contains(r#""left":false"#) && out.contains("`Config::management` is false"), "{out}");
    assert_eq!(cluster.json("members")[1]["state"], "Dead");
}

#[test]
fn drained_node_is_no_fault() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "managed");
    cluster.add("b@127.0.0.1:0", "managed");
    cluster.add("c@127.0.0.1:0", "managed outbound-only");
    cluster.add("d@127.0.0.1:0", "managed");
    cluster.wait_for_alive(4);
    assert_eq!([cluster.run("drain b").0, cluster.run("drain c").0], [0, 0]);
    cluster.wait_for_top("2 alive, 2 drained ");
    let contacts = format!("-n {},{}", cluster.nodes[1].name, cluster.nodes[0].name);
    for command in ["events", "elections", "services", "ping", "doctor", "names"] {
        let (status, out, error) = cluster.run(&format!("{command} {contacts}"));
        assert_eq!(status, 0, "{command}: {out}{error}");
    }
    cluster.add("e@127.0.0.1:0", "uninspected");
    cluster.wait_for_top("3 alive, 2 drained ");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_finds_nodes_that_restart_outside_of_the_cluster() {
    let mut cluster = Cluster::new();
    let address = reserve_address([127, 0, 0, 1]);
    let name = format!("b@{address}");
    cluster.add("a@127.0.0.1:0", "managed");
    cluster.add(&name, &format!("bind={address} managed"));
    cluster.wait_for_alive(2);
    assert_eq!([cluster.run("cookie new new").0, cluster.run("trust new").0], [0, 0]);
    cluster.shut_down(1);
    cluster.wait_for_states(1, "-c new", &["Alive", "Left"]);
    let problems = || {
        let mut findings = cluster.json("doctor -c new");
        findings.retain(|finding| finding["severity"] == "problem");
        findings
    };
    assert_eq!(cluster.run("members").0, 3, "the cluster rejects a tool with the old cookie");
    assert_eq!(problems(), [""; 0], "neither that tool nor a stopped member is a problem");

    let [old, new] = ["cookie", "new"].map(|file| Cookie::load(cluster.file(file)).unwrap());
    let seed = &cluster.nodes[0].name;
    let stale = Node::member(&name, old.clone()).join(seed).start().await.unwrap();
    let (status, out, _) = cluster.run("doctor -c new");
    assert!(status == 1 && out.starts_with(&format!("problem: wrong-cookie\n  {name}: ")), "{out}");
    assert!(out.contains("problems: 1,"), "{out}");
    stale.shutdown().await;

    // The members have never listed this name.
    let unknown = Node::member("c@127.0.0.1:0", old).join(seed).start().await.unwrap();
    let deadline = Instant::now() + PATIENCE;
    while problems().is_empty() {
        assert!(Instant::now() < deadline);
    }
    assert_finds(&problems(), "wrong-cookie", &unknown.local_addr().to_string(), "copy the cookie file");
    unknown.shutdown().await;
    assert_eq!(problems(), [""; 0]);

    let _without_seeds = Node::member(&name, new).start().await.unwrap();
    assert_finds(&problems(), "not-joined", &name, "seed");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_a_blocked_key_and_no_cookie() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    let member = cluster.join(cluster.member("b@127.0.0.1:0")).await;
    let cookie = Cookie::load(cluster.file("cookie")).unwrap();
    let blocked = Node::member("c@127.0.0.1:0", cookie).start().await.unwrap();
    member.trust().block_key(blocked.trust().fingerprint()).await.unwrap();
    blocked.connect(member.name()).await.unwrap_err();
    let (_, printed, _) = cluster.run("doctor");
    assert!(printed.contains("its key is blocked") && !printed.contains("cookie"), "{printed}");
}
