//! Nodes with DNS names, and resolvers that are slow, fail or return stale addresses.

use std::io;
use std::net::IpAddr;
use std::sync::Mutex;

use tokio::time::Instant;
use tracing::Level;

use super::captured::Log;
use super::*;
use crate::api::discovery::{Dns, Seed};
use crate::api::node::builder::NodeBuilder;
use crate::identity::{AllowList, CertificateNames, Identity};
use crate::transport::sim::DnsResponse;
use crate::transport::tls::tests::ca::Ca;

fn ip(host: u8) -> IpAddr {
    [10, 0, 0, host].into()
}

fn found(after: Duration, hosts: &[u8]) -> DnsResponse {
    (after, Ok(hosts.iter().copied().map(ip).collect()))
}

fn failed(after: Duration) -> DnsResponse {
    (after, Err(io::Error::other("Temporary failure in name resolution")))
}

struct Hosts {
    network: Network,
    cookie: Cookie,
}

impl Hosts {
    fn new() -> Self {
        Self { network: Network::new(5), cookie: Cookie::generate() }
    }

    fn builder(&self, name: &str, host: u8) -> NodeBuilder {
        let builder = Node::member(name, self.cookie.clone()).network(&self.network.host(ip(host)));
        builder.config(without_probes(Config::default()))
    }

    async fn node(&self, name: &str, host: u8) -> Node {
        self.builder(name, host).start().await.unwrap()
    }

    /// Lets all names resolve to one host. Returns the names that are looked up.
    fn record_lookups(&self, host: u8) -> Arc<Mutex<Vec<String>>> {
        let names = Arc::<Mutex<Vec<_>>>::default();
        let recorded = names.clone();
        self.network.set_resolver(move |name| {
            lock(&recorded).push(name.to_owned());
            found(Duration::ZERO, &[host])
        });
        names
    }
}

/// Waits until unused connections are closed.
async fn idle() {
    sleep(2 * Config::default().idle_timeout).await;
}

async fn assert_connects_within(limit: Duration, from: &Node, to: &Node) {
    let started = Instant::now();
    assert_eq!(from.connect(to.name()).await, Ok(to.id()));
    assert!(started.elapsed() <= limit, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn last_working_address_is_used_while_dns_fails() {
    let faults: [fn() -> DnsResponse; 3] = [|| failed(secs(10)), || failed(secs(0)), || found(secs(0), &[])];
    for (fault, has_dialled) in faults.into_iter().flat_map(|fault| [(fault, true), (fault, false)]) {
        let hosts = Hosts::new();
        let (a, b) = (hosts.node("a@10.0.0.1", 1).await, hosts.node("b@b.internal", 2).await);
        hosts.network.set_dns("b.internal", &[ip(2)]);
        let (dialler, other) = if has_dialled { (&a, &b) } else { (&b, &a) };
        dialler.connect(other.name()).await.unwrap();
        hosts.network.set_resolver(move |_| fault());
        idle().await;
        assert_connects_within(Duration::from_millis(100), &a, &b).await;
    }
}

#[tokio::test(start_paused = true)]
async fn advertised_address_is_used_while_dns_hangs() {
    let hosts = Hosts::new();
    hosts.network.set_resolver(|_| failed(secs(10)));
    let hub = hosts.node("hub@10.0.0.9", 9).await;
    let b = hosts.builder("b@b.internal", 2).advertise((ip(2), 4370).into()).join(hub.name()).start().await.unwrap();
    b.join_report().await;
    // The peer has never been connected, so only the membership list has its address.
    hosts.network.cut(ip(1), ip(2));
    let a = hosts.builder("a@10.0.0.1", 1).join(hub.name()).start().await.unwrap();
    a.shared().members.wait_for(|members| members.member(b.name())).await.unwrap();
    hosts.network.heal_all();
    assert_connects_within(secs(2), &a, &b).await;
}

/// The resolver of the system repeats a lost query after 5 s.
#[tokio::test(start_paused = true)]
async fn lost_dns_packet_fails_neither_first_dial_nor_discovery() {
    let hosts = Hosts::new();
    let lose_first_query = || {
        let mut delay = Duration::from_millis(5_010);
        hosts.network.set_resolver(move |_| found(std::mem::take(&mut delay), &[2]));
    };
    let (a, b) = (hosts.node("a@10.0.0.1", 1).await, hosts.node("b@b.internal", 2).await);
    lose_first_query();
    assert_connects_within(Duration::from_millis(1100), &a, &b).await;

    lose_first_query();
    let c = hosts.builder("c@10.0.0.3", 3).discover(Dns::new("seeds.internal").unwrap()).start().await.unwrap();
    let report = within(Duration::from_millis(1100), c.join_report().into_future()).await;
    assert_eq!(report.connected().count(), 1, "{report:?}");
}

/// As with a first name server that is down, each lookup takes longer than `connect_timeout`.
#[tokio::test(start_paused = true)]
async fn lookup_that_outlasts_its_dial_serves_the_next_one() {
    let hosts = Hosts::new();
    hosts.network.set_resolver(|_| found(secs(6), &[2]));
    let (a, b) = (hosts.node("a@10.0.0.1", 1).await, hosts.node("b@b.internal", 2).await);
    let error = a.connect(b.name()).await.unwrap_err();
    assert!(error.to_string().starts_with("cannot resolve b.internal: no response"), "{error}");
    sleep(secs(2)).await;
    assert_connects_within(secs(1), &a, &b).await;

    let c = hosts.builder("c@10.0.0.3", 3).discover(Dns::new("seeds.internal").unwrap()).start().await.unwrap();
    assert!(c.membership().wait_for_alive(2).timeout(secs(20)).await.is_some());
}

/// Another node has taken the address. If certificates name no nodes, only the HELLO exchange reveals that.
#[tokio::test(start_paused = true)]
async fn stale_address_of_another_node_does_not_fail_the_dial() {
    let ca = Ca::root("shop");
    for (has_any_name, is_other_cluster) in [(false, false), (false, true), (true, false)] {
        let hosts = Hosts::new();
        let start = async |name: &str, host: u8, cookie: &Cookie| {
            let signed = ca.sign(&["any.internal"], &[]);
            let pki = Identity::from_pem_bytes(ca.root_pem(), signed.chain_pem(), signed.key_pem());
            let identity = match has_any_name {
                true => pki.certificate_names(CertificateNames::Any).with_cookie(cookie.clone()),
                false => cookie.clone().into(),
            };
            Node::member(name, identity)
                .network(&hosts.network.host(ip(host)))
                .config(without_probes(Config::default()))
                .start()
                .await
                .unwrap()
        };
        let (a, b) = (start("a@10.0.0.1", 1, &hosts.cookie).await, start("b@b.internal", 2, &hosts.cookie).await);
        hosts.network.set_dns("b.internal", &[ip(2)]);
        a.connect(b.name()).await.unwrap();
        b.shutdown().await;
        let cookie = if is_other_cluster { Cookie::generate() } else { hosts.cookie.clone() };
        let other = start("other@other.internal", 2, &cookie).await;
        let moved = start("b@b.internal", 3, &hosts.cookie).await;
        hosts.network.set_resolver(|_| found(Duration::from_millis(400), &[3]));
        assert_connects_within(secs(1), &a, &moved).await;
        assert_eq!(other.sessions(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn dial_returns_the_error_of_the_resolver() {
    let hosts = Hosts::new();
    let a = hosts.node("a@10.0.0.1", 1).await;
    let name = NodeName::parse("b@b.internal").unwrap();
    assert_eq!(a.connect(&name).await, Err(ConnectError::NoAddress(name.clone())));
    hosts.network.set_resolver(|_| failed(secs(0)));
    let error = a.connect(&name).await.unwrap_err();
    assert_eq!(error.to_string(), "cannot resolve b.internal: Temporary failure in name resolution");
}

#[tokio::test(start_paused = true)]
async fn seed_that_does_not_resolve_is_logged_and_reported() {
    let faults: [(fn() -> DnsResponse, _); 3] = [
        (|| found(secs(0), &[]), "has no address"),
        (|| failed(secs(0)), "Temporary failure"),
        (|| failed(secs(1000)), "no response"),
    ];
    for (fault, cause) in faults {
        let (log, _guard) = Log::capture(Level::INFO);
        let hosts = Hosts::new();
        hosts.network.set_resolver(move |_| fault());
        let builder = hosts.builder("a@10.0.0.1", 1).discover(Dns::new("tpyo.internal").unwrap());
        let a = builder.join("b@tpyo.internal").start().await.unwrap();
        let report = a.join_report().timeout(secs(11)).await;
        assert_eq!(report.failed().filter(|(_, error)| error.to_string().contains(cause)).count(), 2, "{report:?}");
        let lines = log.with_message("seed not reachable");
        assert_eq!(lines.iter().filter(|line| line.field("error").contains(cause)).count(), 2, "{}", log.text());

        // The failure is replaced once the name resolves.
        let _b = hosts.node("b@tpyo.internal", 2).await;
        hosts.record_lookups(2);
        a.membership().wait_for_alive(2).timeout(secs(30)).await.unwrap();
        assert!(a.join_report().await.seeds.iter().all(|(seed, _)| !matches!(seed, Seed::Dns { .. })));
    }
}

/// The dot is no part of the name that certificates, allow lists and peers get, but it reaches the resolver.
#[tokio::test(start_paused = true)]
async fn trailing_dot_names_the_same_node_and_makes_lookups_absolute() {
    const HOST: &str = "db-0.db.prod.svc.cluster.local";
    let hosts = Hosts::new();
    let lookups = hosts.record_lookups(2);
    let (absolute, relative) = (format!("b@{HOST}.:4370"), format!("b@{HOST}:4370"));
    let b = hosts.node(&absolute, 2).await;
    assert_eq!(b.name().to_string(), relative);
    let allowed = AllowList::new().name(absolute.parse().unwrap());
    for (host, builder, looked_up) in [
        (3, hosts.builder("n@10.0.0.3", 3).join(&relative).allow(allowed), HOST.to_owned()),
        (4, hosts.builder("n@10.0.0.4", 4).join(&absolute), format!("{HOST}.")),
        (5, hosts.builder("n@10.0.0.5", 5).discover(Dns::new("db.prod.:4370").unwrap()), "db.prod.".to_owned()),
        // Names from peers have no dot. The name of the node itself shows that their domain is absolute.
        (6, hosts.builder("n@db-1.db.prod.svc.cluster.local.", 6).join(&relative), format!("{HOST}.")),
    ] {
        lock(&lookups).clear();
        let node = builder.start().await.unwrap();
        assert_eq!(node.join_report().await.connected().count(), 1, "{host}");
        assert_eq!(lock(&lookups)[0], looked_up);
        node.shutdown().await;
    }
}
