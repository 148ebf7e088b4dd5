//! `distribute guest`, `distribute guests` and `--guest`.

use distribute::guest::{GuestCredential, Revocations};
use distribute::{Cookie, Node};
use distribute_entities::{MemoryStore, Queue, Queues};
use distribute_feeds::Feed;

use crate::{Cluster, assert_finds, texts};

#[track_caller]
fn check(cluster: &Cluster, arguments: &str, expected: i32, text: &str) {
    let (status, out, error) = cluster.run(arguments);
    assert!(status == expected && (out.contains(text) || error.contains(text)), "{arguments}: {status}, {out}{error}");
}

#[test]
fn credentials_are_issued_shown_and_revoked_without_a_cluster() {
    let cluster = Cluster::new();
    for (arguments, status, text) in [
        ("guest new a@b --expires 90d --call Meter.*,ping --serve Pump.* --out a.guest", 0, "a@b"),
        ("guest show a.guest", 0, "call     Meter.*, ping\nserve    Pump.*\ninspect  no\n"),
        ("guest show a.guest --json", 0, r#""serve":["Pump.*"]"#),
        ("guest new a@b --expires never --inspect", 0, "-----BEGIN PRIVATE KEY-----\n"),
        ("guest new a@b --expires never --inspect --out a.guest", 2, "exists"),
        ("guest new a@b --expires 1h --call Meter/report", 0, "may match no method"),
        ("guest new a@b --expires 1h --inspect", 0, "signed with the cookie of the cluster"),
        ("guest new a@b --inspect", 2, "--expires"),
        ("guest new a@b --expires 90 --inspect", 2, "`90d`"),
        ("guest new a@b --expires 1h", 2, "--call"),
        ("guest new a@b --expires 1h --call distribute.*", 2, "cannot be granted"),
        ("guest show cookie", 1, "expected the credential of a guest"),
        ("members --guest a.guest", 2, "without --inspect"),
        ("guest revoke a@b --list list", 2, "--create"),
        ("guest revoke a@b --list a.guest --create", 1, "line 1"),
        ("guest revoke a@b --list list --create", 0, "a@b is revoked"),
    ] {
        check(&cluster, arguments, status, text);
    }
    let revoke = |number| cluster.command(&format!("guest revoke {number}@b --list list"));
    std::thread::scope(|scope| {
        for mut command in (0..8).map(revoke) {
            scope.spawn(move || assert!(command.output().unwrap().status.success()));
        }
    });
    assert_eq!(cluster.run("guest revoke --list list").1.lines().count(), 9);
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_inspects_through_a_gate_until_it_is_revoked() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    check(&cluster, "cookie new gates", 0, "");
    check(&cluster, "guest revoke --list list --create", 0, "");
    check(&cluster, "guest new ann@office --expires 1h --inspect --out ann -c gates", 0, "");
    check(&cluster, "guest new till@shop --expires 1d --call ping --out till -c gates", 0, "");
    assert!(cluster.command("members -c cookie").env("DISTRIBUTE_GUEST", "ann").output().unwrap().status.success());
    let host = cluster.join(Node::builder("host@127.0.0.1:0")).await;
    Queues::new(&host).host(MemoryStore::new()).await.unwrap();
    Queues::new(&host).send(Queue::new("sales"), 1, &1u32).await.unwrap();
    let prices = Feed::new("prices").publisher(&host).unwrap();
    prices.publish("tea", &1u32).unwrap();

    let member = cluster.join(Node::builder("b@127.0.0.1:0")).await;
    let builder = |member: &Node| member.gate("gate@127.0.0.1:0", Cookie::load(cluster.file("gates")).unwrap());
    let gate = builder(&member).revocation_file(cluster.file("list")).inspection();
    let gate = gate.listen_for_tunnels(([127, 0, 0, 1], 0).into()).start().await.unwrap();
    let other = builder(&host).start().await.unwrap();
    other.set_revocations(Revocations::default());
    let _till = Node::guest(GuestCredential::load(cluster.file("till")).unwrap())
        .join(other.node().name())
        .start()
        .await
        .unwrap();

    let ann = |command: &str| format!("{command} --guest ann --timeout 60 -n {}", gate.node().local_addr());
    cluster.until(&ann("guests"), |guests| texts(guests, "name") == ["ann@office:4370", "till@shop:4370"]);
    cluster.until(&ann("queues"), |rows| rows.len() == 1 && rows[0]["retained"] == 1);
    cluster.until(&ann("feeds"), |rows| rows.len() == 1 && rows[0]["published"] == 1);
    assert_eq!(cluster.json(&ann("entities"))[0]["stats"]["shards"], 1024);
    check(&cluster, "guests till", 0, "(in 23h");
    check(&cluster, &ann("mailboxes a"), 0, "Worker");
    check(&cluster, &ann("ping"), 0, "(from b@");
    check(&cluster, &ann("top --once --interval 0.1"), 0, "3 alive");
    check(
        &cluster,
        &format!("members --guest ann --timeout 60 -n ws://{}", gate.node().tunnel_addr().unwrap()),
        0,
        "host@",
    );
    for command in ["drain a", "subscribe prices", "entity a b", "call ping"] {
        check(&cluster, &ann(command), 2, "instead of --guest");
    }
    check(&cluster, "members --guest ann --timeout 60", 3, "is no gate");
    check(&cluster, &format!("members --guest ann --timeout 60 -n {}", other.node().name()), 3, "serves no inspection");

    check(&cluster, "guest revoke lost@shop --list list", 0, "");
    kit::until("the gate reads its file", || gate.stats().revocations != other.stats().revocations).await;
    let findings = cluster.json(&ann("doctor"));
    assert_finds(&findings, "not-checked", "ports", "credentials of the cluster");
    assert_finds(&findings, "revocations-differ", other.node().name().as_str(), "older list");
    assert_finds(&findings, "guest-expires", other.node().name().as_str(), "distribute guests");
    assert!(!texts(&findings, "cause").contains(&"reads-by-position"), "{findings:?}");
    let before = gate.stats().revocations;
    check(&cluster, "guest revoke ann@office --list list", 0, "");
    kit::until("the gate reads its file", || gate.stats().revocations != before).await;
    check(&cluster, &ann("members"), 3, "the credential is revoked");
}
