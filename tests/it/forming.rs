//! Forming a cluster: the address of a node, and the forms of its seeds.

use std::assert_matches;

use distribute::discovery::{Dns, Seed};
use distribute::error::{ConnectError, StartError};
use distribute::node::NodeBuilder;
use distribute::sim::Nat;
use distribute::{Cookie, Node};
use kit::log::Log;
use kit::{World, ip, secs, within};
use tokio::time::timeout;
use tracing::Level;

#[tokio::test(start_paused = true)]
async fn bind_error_mentions_bind_only_for_foreign_address() {
    let world = World::new(1);
    let foreign = world.builder("a", 1).network(&world.network.host(ip(2))).start().await.unwrap_err();
    assert!(foreign.to_string().contains("`NodeBuilder::bind`"), "{foreign}");
    let _first = world.node("a", 1).await;
    let in_use = world.builder("b", 1).start().await.unwrap_err();
    assert_eq!(in_use.to_string(), "cannot bind 10.0.0.1:4370");
}

#[tokio::test(start_paused = true)]
async fn node_joins_seed_without_its_name() {
    let world = World::new(1);
    world.network.set_dns("seed.internal", &[ip(1)]);
    let seed = world.node("z", 1).await;
    for (host, text) in (2..).zip(["10.0.0.1:4370", "10.0.0.1", "seed.internal", "seed.internal.:4370"]) {
        let node = world.builder("a", host).join(text).start().await.unwrap();
        assert!(!node.is_ready(), "{text}");
        within(secs(1), node.ready()).await.unwrap();
        assert_eq!(node.join_report().await.connected().next().unwrap().0, seed.name());
        node.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn new_cluster_waits_for_all_seeds_without_names() {
    for seeds in [["10.0.0.1", "10.0.0.2", "10.0.0.3"], ["h1", "h2", "h3"], ["h1", "n@10.0.0.2", "10.0.0.3"]] {
        let world = World::new(1);
        let (log, _guard) = Log::capture(Level::DEBUG);
        for host in 1..=3 {
            world.network.set_dns(&format!("h{host}"), &[ip(host)]);
        }
        let start = |host| seeds.into_iter().fold(world.builder("n", host), NodeBuilder::join).start();
        let one = start(1).await.unwrap();
        let two = start(2).await.unwrap();
        assert!(timeout(secs(70), one.ready()).await.is_err(), "{seeds:?}");
        let warning = &log.with_message("waiting for other members")[0];
        assert!(warning.field("hint").contains(&format!("the seed at {}:4370", seeds[2])), "{warning:?}");

        let three = start(3).await.unwrap();
        for node in [&one, &two, &three] {
            within(secs(10), node.ready()).await.unwrap();
        }
        let founders = log.with_message("node ready").into_iter().filter(|line| line.field("is_founder") == "true");
        assert_eq!(founders.count(), 1, "{seeds:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn own_address_as_only_seed_founds_cluster_unless_node_discovers() {
    for seed in ["10.0.0.1", "alias"] {
        let world = World::new(1);
        world.network.set_dns("alias", &[ip(1)]);
        let node = world.builder("a", 1).join(seed).start().await.unwrap();
        within(secs(5), node.ready()).await.unwrap();
        node.shutdown().await;
        let node = world.builder("a", 1).join(seed).discover(Dns::new("others").unwrap()).start().await.unwrap();
        assert!(timeout(secs(30), node.ready()).await.is_err(), "{seed}");
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn balancer_that_leads_to_the_node_itself_is_tried_again() {
    for has_cluster in [true, false] {
        let world = World::new(1);
        let other = world.node("z", 1).await;
        let balancer = Nat::easy().hairpinning(true).forward(4370, ([192, 168, 0, 2], 4370).into());
        let host = world.network.nat(ip(9), balancer).host([192, 168, 0, 2]);
        world.network.set_dns("balancer", &[ip(9)]);
        let node = world.builder_on(&host, "a").join("balancer").start().await.unwrap();
        assert!(timeout(secs(9), node.ready()).await.is_err());
        if has_cluster {
            world.network.set_dns("balancer", &[ip(1)]);
        }
        within(secs(5), node.ready()).await.unwrap();
        assert_eq!(node.membership().member(other.name()).is_some(), has_cluster);
    }
}

#[tokio::test(start_paused = true)]
async fn balancer_that_leads_to_another_new_node_is_tried_again() {
    for has_cluster in [true, false] {
        let world = World::new(1);
        let running = world.node("z", 1).await;
        let host = world.network.host(ip(2));
        let balancer = Nat::easy().forward(4370, ([192, 168, 0, 2], 4370).into());
        let behind = world.network.nat(ip(9), balancer).host([192, 168, 0, 2]);
        let _new = world.builder_on(&behind, "b").join("a@10.0.0.2").start().await.unwrap();
        world.network.set_dns("balancer", &[ip(9)]);
        let node = world.builder_on(&host, "a").join("balancer").start().await.unwrap();
        assert!(timeout(secs(9), node.ready()).await.is_err());
        if has_cluster {
            world.network.set_dns("balancer", &[ip(1)]);
        }
        within(secs(5), node.ready()).await.unwrap();
        assert_eq!(node.membership().member(running.name()).is_some(), has_cluster);
    }
}

#[tokio::test(start_paused = true)]
async fn dns_name_that_first_has_only_the_own_address_is_looked_up_again() {
    for (change, is_founder) in [(kit::millis(3300), false), (kit::millis(4800), true)] {
        let world = World::new(1);
        let _running = world.node("z", 1).await;
        world.network.set_dns("rotating", &[ip(2)]);
        let node = world.builder("a", 2).join("rotating").start().await.unwrap();
        tokio::time::sleep(change).await;
        assert_eq!(node.is_ready(), is_founder);
        world.network.set_dns("rotating", &[ip(1)]);
        within(secs(1), node.ready()).await.unwrap();
        assert_eq!(node.sessions().is_empty(), is_founder);
        within(secs(30), node.membership().wait_for_alive(2)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn expected_number_of_nodes_replaces_missing_seed() {
    let world = World::new(1);
    let start = |host| world.builder("n", host).join("10.0.0.1").join("10.0.0.9").bootstrap_expect(2).start();
    let _one = start(1).await.unwrap();
    let two = start(2).await.unwrap();
    within(secs(5), two.ready()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn invalid_seed_fails_the_start() {
    let world = World::new(1);
    for seed in ["", "@h", "a@", ":80", "h:0", "h:65536", "10.0.0.256", "fd00::2", "a b", "h,g", "http://h"] {
        let error = world.builder("a", 1).join(seed).start().await.unwrap_err();
        assert_matches!(&error, StartError::InvalidName { name, .. } if name == seed);
    }
    let error = world.builder("a", 1).join("0.0.0.0:4370").start().await.unwrap_err();
    assert_matches!(error, StartError::InvalidAddress(_));
}

#[test]
fn seed_is_printed_as_it_is_parsed() {
    for text in ["a@h:1", "10.0.0.2:65535", "[fd00::2]:1", "h.internal:1", "h.internal.:1"] {
        assert_eq!(text.parse::<Seed>().unwrap().to_string(), text);
    }
}

#[tokio::test]
async fn error_of_misnamed_seed_shows_both_names() {
    let (log, _guard) = Log::capture(Level::INFO);
    let cookie = Cookie::generate();
    let a = Node::member("a@127.0.0.1:0", cookie.clone()).start().await.unwrap();
    let seed = format!("a@localhost:{}", a.name().port());
    let b = Node::member("b@127.0.0.1:0", cookie).join(&seed).start().await.unwrap();
    let report = b.join_report().timeout(secs(60)).await;
    let error = report.failed().next().unwrap().1;
    assert_matches!(error, ConnectError::WrongName { found, .. } if found == a.name());
    let text = error.to_string();
    assert!(text.contains(&seed) && text.contains(a.name().as_str()), "{text}");
    assert_eq!(log.with_message("seed not reachable")[0].field("error"), text);
    assert_eq!(b.sessions(), []);
}
