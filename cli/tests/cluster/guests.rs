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
    let host = cluster.join(cluster.member("host@127.0.0.1:0")).await;
    Queues::new(&host).host(MemoryStore::new()).await.unwrap();
    Queues::new(&host).send(Queue::new("sales"), 1, &1u32).await.unwrap();
    let prices = Feed::new("prices").publisher(&host).unwrap();
    prices.publish("tea", &1u32).unwrap();

    let member = cluster.join(cluster.member("b@127.0.0.1:0")).await;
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
    let before = gate.stats().revocations;
    check(&cluster, "guest revoke ann@office --list list", 0, "");
    kit::until("the gate reads its file", || gate.stats().revocations != before).await;
    check(&cluster, &ann("members"), 3, "the credential is revoked");
}

/// Returns the names in the file `list`, without their ports.
fn listed(cluster: &Cluster) -> Vec<String> {
    let list = Revocations::load(cluster.file("list")).unwrap();
    list.iter().map(|(name, _)| name.as_str().replace(":4370", "")).collect()
}

#[test]
fn each_name_is_revoked_by_its_bytes_or_its_escapes_or_its_file() {
    let cluster = Cluster::new();
    for (name, escaped) in [
        ("\u{feff}a@b", "/U+FEFF/a@b"),
        ("\u{feff}@b", "/U+FEFF/@b"),
        ("'a'@b", "/U+0027/a/U+0027/@b"),
        ("\u{e4}U+41\u{200b}@b", "/U+00E4/U+41/U+200B/@b"),
        ("a\u{308}@b", "a/U+0308/@b"),
        ("*@b", "*@b"),
        ("%2A@b", "%2A@b"),
    ] {
        GuestCredential::builder(name, None).issue(&Cookie::generate()).unwrap().save(cluster.file("guest")).unwrap();
        check(&cluster, "guest show guest", 0, escaped);
        for (argument, is_doubtful) in [(name, true), (escaped, true), ("--credential guest", false)] {
            Revocations::default().save(cluster.file("list")).unwrap();
            let (_, _, warnings) = cluster.run(&format!("guest revoke {argument} --list list"));
            assert_eq!(warnings.contains("may match no guest"), is_doubtful, "{argument}: {warnings}");
            let listed = listed(&cluster);
            assert!(listed.contains(&name.to_owned()) && (argument == name || listed.len() == 1), "{listed:?}");
        }
        check(&cluster, &format!("guest revoke {name} --remove --list list"), 0, "is removed");
    }
    check(&cluster, "guest revoke \u{feff}a@b --list list", 0, "may mean a@b");
    assert_eq!(listed(&cluster), ["a@b", "\u{feff}a@b"]);
    check(&cluster, "guest revoke A@b --list list", 0, "similar name a@b");
    check(&cluster, "guest revoke /U+D800/@b --list list", 2, "invalid");
    let warnings = |len| cluster.run(&format!("guest revoke {}@b --list list", "c".repeat(len))).2;
    assert!(warnings(198).is_empty() && warnings(199).contains("200 bytes"));
}

#[test]
fn entry_is_lowered_or_removed_and_spares_a_successor() {
    let cluster = Cluster::new();
    let issued = ["old", "new"].map(|file| {
        check(&cluster, &format!("guest new a@b --expires 1h --inspect --out {file}"), 0, "");
        GuestCredential::load(cluster.file(file)).unwrap().issued()
    });
    let shown: serde_json::Value = serde_json::from_str(&cluster.run("guest show old --json").1).unwrap();
    let until_old = format!("a@b --issued-until {}", shown["issued"].as_str().unwrap());
    for (arguments, status, text, revoked) in [
        ("--create --credential old", 0, "is revoked", [true, false]),
        ("a@b --issued-until 2999-01-01T00:00:00Z", 0, "in the future", [true, true]),
        ("", 0, "in the future", [true, true]),
        ("--credential old", 0, "keeps its later entry", [true, true]),
        ("--credential old --replace", 0, "is revoked", [true, false]),
        ("a@b c@d --remove", 1, "c@d has no entry", [true, false]),
        ("--remove", 2, "GUEST", [true, false]),
        ("a@b:7 --remove", 0, "is removed", [false, false]),
        (&until_old, 0, "is revoked", [true, false]),
    ] {
        check(&cluster, &format!("guest revoke --list list {arguments}"), status, text);
        let list = Revocations::load(cluster.file("list")).unwrap();
        assert_eq!(issued.map(|issued| list.iter().any(|(_, until)| issued <= until)), revoked, "{arguments}");
    }
}

#[test]
fn only_doubtful_permissions_cause_warnings() {
    let cluster = Cluster::new();
    let warnings = |options: &str| cluster.run(&format!("guest new a@b -c cookie --expires 1h {options}")).2;
    let valid = "ping,Meter.*,Mail.send,Feed.list,shop.Meter.read,feed.a.*,feed.a.b.publish,queue.a.send,queue.send.*";
    assert_eq!(warnings(&format!("--call {valid} --serve Pump.stop")), "");
    let doubtful = "feed.tariffs,feed.*,feed.subscribe,feed..publish,feed.a.send,feed.a.subscribe.*,feeds.a.publish,\
                    Feed.a.publish,tariffs.subscribe,queue.a,queue.a.receive,Meter,Meter.,Meter.Report,Meter.report(),\
                    Meter.report.*,meter::report,\u{feff}Meter.*,inspect";
    let text = warnings(&format!("--call {doubtful} --serve feed.a.publish"));
    for permission in doubtful.split(',').chain(["feed.a.publish"]) {
        assert!(text.contains(&format!("{permission:?} may match no method")), "{permission}: {text}");
    }
}

#[cfg(unix)]
#[test]
fn secrets_that_the_group_can_read_need_an_option() {
    let cluster = Cluster::new();
    let issue = "guest new a@b --expires 1h --call ping";
    check(&cluster, &format!("{issue} --out guest"), 0, "");
    for file in ["guest", "cookie"] {
        std::fs::set_permissions(cluster.file(file), std::os::unix::fs::PermissionsExt::from_mode(0o440)).unwrap();
    }
    for (command, status, text) in
        [(issue, 0, "BEGIN"), ("guest show guest", 0, "a@b"), ("members --guest guest", 2, "without --inspect")]
    {
        assert!(cluster.run(command).2.contains("--shared-secrets"), "{command}");
        check(&cluster, &format!("{command} --shared-secrets"), status, text);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_copied_credential_and_doubtful_lists() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    let member = cluster.join(cluster.member("b@127.0.0.1:0")).await;
    let cookie = Cookie::generate();
    let copied = GuestCredential::builder("\u{feff}till@shop", None).call("ping").issue(&cookie).unwrap();
    let operator = GuestCredential::builder("ann@office", None).inspect().issue(&cookie).unwrap();
    let mut list = Revocations::default();
    list.revoke(&"lost@shop".parse().unwrap(), std::time::SystemTime::now());
    let mut gates = Vec::new();
    let mut guests = Vec::new();
    for _ in 0..2 {
        let gate = member.gate("gate@127.0.0.1:0", cookie.clone()).start().await.unwrap();
        gate.set_revocations(list.clone());
        for credential in [&copied, &operator] {
            guests.push(Node::guest(credential.clone()).join(gate.node().name()).start().await.unwrap());
        }
        gates.push(gate);
    }
    cluster.until("guests", |rows| rows.len() == guests.len());
    gates[0].set_revocations(Revocations::default());
    gates[1].set_revocations_error("no host");
    let expected = [
        ("guest-at-two-gates", gates[1].node().name().as_str()),
        ("guest-name", "/U+FEFF/till@shop"),
        ("revocations-unavailable", "lost@shop"),
        ("revocations-unavailable", "no host"),
    ];
    cluster.until("doctor", |findings| {
        assert!(!texts(findings, "subject").contains(&operator.name().as_str()));
        expected.iter().all(|(cause, text)| {
            findings
                .iter()
                .any(|finding| finding["cause"] == *cause && finding["text"].as_str().unwrap().contains(text))
        })
    });
}
