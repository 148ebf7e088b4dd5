//! Guests and gates. Those of the asynchronous tests run in the process of the test.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use distribute::discovery::{Discovery, Seed};
use distribute::error::{AuthError, ConnectError, GuestRefusal};
use distribute::guest::{self, GuestCredential, Revocations};
use distribute::node::NodeBuilder;
use distribute::trust::CertificateNames;
use distribute::{CallContext, Cookie, Identity, Method, Node, NodeName};
use kit::ca::Ca;
use kit::ports::reserve_name;
use serde_json::{Value, json};

use crate::harness::Build::{self, Released};
use crate::harness::{Cluster, new_database, until};

in_both_orders!(guest_uses_its_gate);

/// Writes the credential `NAME.guest`.
pub(crate) fn issue(cluster: &Cluster, build: Build, name: &str) {
    let methods = ["renew", "queue.compat.lines.send", "feed.compat.prices.publish", "feed.compat.prices.subscribe"];
    let calls = methods.map(|method| format!("--call {method}")).join(" ");
    let options = format!("--cookie-file guests.cookie --expires never {calls} --out {name}.guest");
    cluster.tool(build, &format!("guest new {name}@site {options}"));
}

/// Writes two credentials, a list that revokes one of them, and a local outbox with a message.
pub(crate) fn write_files_of_guests(cluster: &Cluster, build: Build) {
    cluster.tool(build, "cookie new guests.cookie");
    issue(cluster, build, "pump");
    issue(cluster, build, "stolen");
    cluster.tool(build, "guest revoke stolen@site --create --list revoked.txt");
    let node = cluster.start(build, "offline", "");
    node.run("queues store-locally local");
    node.stop();
}

pub(crate) fn use_files_of_guests(cluster: &Cluster, gate: Build, guest: Build) {
    let member = cluster.start(gate, "member", "");
    member.run_all(&[
        &format!("queues host postgres {}", new_database()),
        "feeds publish down 1",
        "feeds subscribe up",
    ]);
    let gate = member.run("guests gate gate@127.0.0.1:0");
    let device = cluster.start(guest, "device", "");
    let connect = |file| device.run(format!("guests connect {file} {}", gate.as_str().unwrap()));
    assert_eq!(connect("stolen.guest"), "Guest(Revoked)");
    assert_eq!(connect("pump.guest"), Value::Null);
    device.run_all(&["guests renew pump.guest", "guests shutdown"]);
    assert_eq!(connect("pump.guest"), Value::Null);

    device.run_all(&["guests queues flush", "guests queues send direct"]);
    assert_eq!(member.run("queues receive direct"), json!(["local", "direct"]));
    device.run_all(&["guests feeds subscribe down", "guests feeds publish up 2"]);
    assert_eq!(device.run("guests feeds next"), json!(["down", 1]));
    device.run_all(&["guests feeds map down"]);
    assert_eq!(device.run("guests feeds await down 1"), 1);
    assert_eq!(member.run("feeds next"), json!(["up", 2]));

    // The map and the publisher continue in a new session.
    device.run_all(&["guests renew pump.guest", "guests set-credential pump.guest"]);
    assert_eq!(member.run("feeds next"), json!(["up", null]));
    assert_eq!(member.run("feeds next"), json!(["up", 2]));
    member.run("feeds publish down 3");
    assert_eq!(device.run("guests feeds await down 3"), 1);
    device.run("guests shutdown");
    assert_eq!(member.run("feeds next"), json!(["up", null]));
    member.stop();
}

fn guest_uses_its_gate(gate: Build, guest: Build) {
    let cluster = Cluster::new();
    write_files_of_guests(&cluster, gate);
    use_files_of_guests(&cluster, gate, guest);
}

async fn failure(node: Node) -> ConnectError {
    let report = node.join_report().timeout(Duration::from_secs(60)).await;
    node.shutdown().await;
    report.failed().next().unwrap_or_else(|| panic!("{report:?}")).1.clone()
}

#[tokio::test]
#[ignore = "needs the previous release"]
async fn released_member_rejects_a_guest() {
    let cluster = Cluster::new();
    let cookie = Cookie::load(cluster.path().join("cookie")).unwrap();
    let credential = GuestCredential::builder("pump@site", None).issue(&cookie).unwrap();
    let file = credential.reveal();
    let ca = Ca::root("authority");
    cluster.write("ca.pem", &(ca.root_pem() + &file[file.rfind("-----BEGIN").unwrap()..]));
    let name = reserve_name("pki");
    let signed = ca.sign(&[], &[&format!("distribute://default/{name}"), "distribute://default/pump@site:4370"]);
    cluster.write("pki.pem", &signed.chain_pem());
    cluster.write("pki.key", &signed.key_pem());
    let pki = Identity::from_pem_bytes(ca.root_pem(), signed.chain_pem(), signed.key_pem())
        .certificate_names(CertificateNames::Uri);

    for (name, options, identity) in [("plain", "", cookie.into()), (&name, "pki=pki", pki)] {
        let member = cluster.start(Released, name, &format!("{options} listen-for-tunnels=127.0.0.1:0"));
        let url = format!("ws://{}", member.run("tunnel-address").as_str().unwrap());
        for seed in [&url, &member.name] {
            let start = async |builder: NodeBuilder| {
                let builder = if seed.starts_with("ws:") { builder.tunnel(seed) } else { builder.join(seed) };
                builder.bind(([127, 0, 0, 1], 0).into()).start().await.unwrap()
            };
            assert_eq!(
                failure(start(Node::guest(credential.clone())).await).await,
                ConnectError::Guest(GuestRefusal::NotAGate)
            );
            // With the protocol of members. No task of the node has run yet.
            let impostor = start(Node::member("pump@site", Identity::clone(&identity)).hidden()).await;
            distribute::internals::present_to_members(&impostor, &credential);
            assert_eq!(failure(impostor).await, ConnectError::Auth(AuthError::InvalidCertificate), "{seed}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn released_member_reaches_a_guest_that_moves_and_restarts_in_1970() {
    /// Returns the name of the gate that has called the guest.
    const REACH: Method<(), Option<NodeName>> = Method::new("reach");

    let cluster = Cluster::new();
    let caller = cluster.start(Released, "caller", "");
    let cookie = Cookie::load(cluster.path().join("cookie")).unwrap();
    let credential = GuestCredential::builder("pump@site", None).serve("reach").issue(&cookie).unwrap();
    let mut gates = Vec::new();
    for _ in 0..2 {
        let member = Node::member("member@127.0.0.1:0", cookie.clone()).join(&caller.name).start().await.unwrap();
        let gate = member.gate("gate@127.0.0.1:0", cookie.clone()).start().await.unwrap();
        gate.set_revocations(Revocations::default());
        let node = gate.node().clone();
        let pump = credential.name().clone();
        let reach = move |()| {
            let call = node.call(&pump, REACH, ());
            async { call.await.ok().flatten() }
        };
        member.handle(REACH, reach).unwrap();
        gates.push(gate);
    }
    let start = async |generation| {
        let builder =
            gates.iter().fold(Node::guest(credential.clone()), |builder, gate| builder.join(gate.node().name()));
        let pump = builder.generation(generation).start().await.unwrap();
        pump.handle(REACH, async |()| Some(CallContext::current()?.caller().name().clone())).unwrap();
        pump
    };
    let reached_gate = || {
        let mut found = None;
        until("the released member reaches the guest", || {
            let name = caller.run(format!("reach {}", guest::group(credential.name()).name()));
            found = gates.iter().find(|gate| name == gate.node().name().as_str());
            found.is_some()
        });
        found.unwrap().node()
    };
    let pump = start(1_800_000_000_000_000).await;
    let first = reached_gate();
    first.shutdown().await;
    assert_ne!(reached_gate().name(), first.name());
    pump.shutdown().await;
    let pump = start(1).await;
    assert_eq!(reached_gate().sessions(), [pump.id()]);
    caller.stop();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release"]
async fn impaired_gate_keeps_a_released_guest_and_loses_a_new_one_to_a_released_gate() {
    #[derive(Clone, Default)]
    struct Later(Arc<OnceLock<Seed>>);

    impl Discovery for Later {
        async fn seeds(&self) -> std::io::Result<Vec<Seed>> {
            Ok(Vec::from_iter(self.0.get().cloned()))
        }
    }

    let cluster = Cluster::new();
    write_files_of_guests(&cluster, Released);
    let cookie = Cookie::load(cluster.path().join("guests.cookie")).unwrap();
    let unready = Node::member("member@127.0.0.1:0", Cookie::generate()).bootstrap_expect(2);
    let gate = unready.start().await.unwrap().gate("gate@127.0.0.1:0", cookie.clone()).start().await.unwrap();
    gate.set_revocations(Revocations::default());
    let process = cluster.start(Released, "device", "");
    assert!(process.run(format!("guests connect pump.guest {}", gate.node().name())).is_null());
    let released_gate: NodeName = process.run("guests gate gate@127.0.0.1:0").as_str().unwrap().parse().unwrap();

    let later = Later::default();
    let credential = GuestCredential::builder("new@site", None).issue(&cookie).unwrap();
    let guest = Node::guest(credential).join(gate.node().name()).discover(later.clone()).start().await.unwrap();
    guest.ready().await.unwrap();
    later.0.set(Seed::Node(released_gate.clone())).unwrap();
    until("the new guest has moved", || guest.sessions().iter().map(|gate| gate.name()).eq([&released_gate]));
    until("the released guest remains", || gate.guests().len() == 1);
    assert_eq!(gate.node().stats().events.sessions_started, 2);
}
