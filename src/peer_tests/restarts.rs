//! A node whose process was killed and started again.

use tokio::time::Instant;

use super::*;
use crate::identity::Identity;
use crate::shared::commands::ConnectionCommand;
use crate::sim::Conditions;
use crate::transport::tls::tests::ca::Ca;

/// A restarted node is reachable at once, even if it contacts no other node: it resets the connections of its earlier
/// generation, whichever side dialled them.
#[tokio::test(start_paused = true)]
async fn restarted_node_resets_old_connections() {
    for has_dialled in [true, false] {
        let network = Network::new(1);
        let cookie = Cookie::generate();
        let start = async |name: &str, host: u8| {
            let host = network.host([10, 0, 0, host]);
            Node::member(name, cookie.clone()).network(&host).start().await.unwrap()
        };
        let (a, killed) = (start("a@10.0.0.1", 1).await, start("b@10.0.0.2", 2).await);
        let (dialler, other) = if has_dialled { (&killed, &a) } else { (&a, &killed) };
        dialler.connect(other.name()).await.unwrap();
        sleep(secs(1)).await;

        let nowhere = network.host([10, 0, 0, 99]);
        network.partition(&[nowhere.ip()], &[a.local_addr().ip(), killed.local_addr().ip()]);
        killed.shared().endpoint().unwrap().vanish(&nowhere);
        sleep(Duration::from_millis(10)).await;
        let restarted = start("b@10.0.0.2", 2).await;
        restarted.handle(DOUBLE, |n| async move { 2 * n }).unwrap();

        let started = Instant::now();
        while a.call(restarted.name(), DOUBLE, 2).await != Ok(4) {}
        assert!(started.elapsed() < secs(1), "{:?}, dialled by the killed node: {has_dialled}", started.elapsed());
    }
}

/// Kills `killed`, and starts it again with `identity`. Returns the time until a call of `caller` succeeds.
async fn time_of_restart(network: &Network, caller: &Node, killed: &Node, identity: Identity) -> Duration {
    sleep(secs(1)).await;
    let nowhere = network.host([10, 0, 0, 99]);
    network.partition(&[nowhere.ip()], &[caller.local_addr().ip(), killed.local_addr().ip()]);
    killed.shared().endpoint().unwrap().vanish(&nowhere);
    sleep(Duration::from_millis(10)).await;
    let host = network.host(killed.local_addr().ip());
    let restarted = Node::member(killed.name(), identity).network(&host).start().await.unwrap();
    restarted.handle(DOUBLE, |n| async move { 2 * n }).unwrap();
    let started = Instant::now();
    while caller.call(restarted.name(), DOUBLE, 2).await != Ok(4) {}
    started.elapsed()
}

/// The restarted node has none of the secrets with which it could reset its earlier connections.
#[tokio::test(start_paused = true)]
async fn node_that_restarts_with_other_secrets_is_reachable_at_once() {
    let (ca, cookie, next) = (Ca::root("shop"), Cookie::generate(), Cookie::generate());
    let pki = |host: &str| {
        let signed = ca.sign(&[host], &[]);
        Identity::from_pem_bytes(ca.root_pem(), signed.chain_pem(), signed.key_pem()).with_cookie(cookie.clone())
    };
    let passphrase = Identity::from(Cookie::from_passphrase("a long enough passphrase").unwrap());
    let mut times = Vec::new();
    for case in ["renewed key", "reloaded key", "rotated cookie", "passphrase"] {
        let [own, first, second] = match case {
            "rotated cookie" => [&cookie, &cookie, &next].map(|cookie| cookie.clone().into()),
            "passphrase" => [(); 3].map(|()| passphrase.clone()),
            _ => ["10.0.0.1", "10.0.0.2", "10.0.0.2"].map(pki),
        };
        let network = Network::new(1);
        network.set_conditions(Conditions::default().latency(Duration::from_millis(1)));
        let start = async |host: u8, identity: Identity| {
            let builder = Node::member(format!("n@10.0.0.{host}"), identity).network(&network.host([10, 0, 0, host]));
            builder.start().await.unwrap()
        };
        let (a, b) = (start(1, own).await, start(2, first).await);
        a.connect(b.name()).await.unwrap();
        if case == "reloaded key" {
            b.trust().reload(second.clone()).await.unwrap();
        } else if case == "rotated cookie" {
            tokio::try_join!(a.trust().accept(&next), b.trust().accept(&next)).unwrap();
            tokio::try_join!(a.trust().present(&next), b.trust().present(&next)).unwrap();
        }
        times.push((case, time_of_restart(&network, &a, &b, second).await));
    }
    println!("{times:?}");
    assert!(times.iter().all(|(_, time)| *time < Duration::from_millis(100)), "{times:?}");
}

/// A party with the replaced cookie can derive the reset key with which the node started.
#[tokio::test(start_paused = true)]
async fn reset_key_does_not_outlive_its_cookie() {
    let (network, old, new) = (Network::new(1), Cookie::generate(), Cookie::generate());
    let a = node(&network, &old, "a@10.0.0.1", Config::default()).await;
    let key = Identity::from(old.clone()).reset_key(&a.shared().cluster, a.name());
    let uses_key = async |host: u8| {
        let (name, host) = (format!("x@10.0.0.{host}").parse().unwrap(), network.host([10, 0, 0, host]));
        let (packet, _) = tokio::join!(crate::transport::rogue::first_datagram(&host, 4370, None), a.connect(&name));
        // The source connection id follows the flags, the version, and the destination id of 20 bytes.
        let (random, code) = packet[27..35].split_at(4);
        key.sign(&[b"connection id", random].concat())[..4] == *code
    };
    assert!(uses_key(8).await);
    a.trust().accept(&new).await.unwrap();
    a.trust().present(&new).await.unwrap();
    a.trust().forget(&old).await.unwrap();
    assert!(!uses_key(9).await);
}

/// The check uses the session counters, which differ from 0 after the first session.
#[tokio::test(start_paused = true)]
async fn false_reports_of_a_restart_keep_the_session_and_cause_few_handshakes() {
    let (network, cookie) = (Network::new(1), Cookie::generate());
    let a = node(&network, &cookie, "a@10.0.0.1", Config::default()).await;
    let b = node(&network, &cookie, "b@10.0.0.2", Config::default()).await;
    a.connect(b.name()).await.unwrap();
    a.disconnect(b.name()).await;
    a.connect(b.name()).await.unwrap();
    sleep(secs(1)).await;
    let before = [(&a, &b), (&b, &a)].map(|(node, peer)| node.shared().session(peer.name()).unwrap());
    let admitted = b.stats().admission.admitted;
    for _ in 0..250 {
        a.shared().command(ConnectionCommand::Unrecognized { addresses: [b.local_addr()].into() });
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(b.stats().admission.admitted - admitted, 3);
    assert!(before.iter().all(|session| session.is_connected() && !session.is_ended()));
}
