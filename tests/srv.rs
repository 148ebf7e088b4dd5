//! Discovery through SRV records, with a DNS server on loopback.

extern crate strict_tokio as tokio;

use std::assert_matches;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::sync::Arc;

use distribute::discovery::{Discovery, Seed, Srv};
use distribute::{Cookie, Node};
use hickory_server::Server;
use hickory_server::proto::rr::rdata::{SOA, SRV};
use hickory_server::proto::rr::{Name, RData, Record};
use hickory_server::store::in_memory::InMemoryZoneHandler;
use hickory_server::zone_handler::{AxfrPolicy, Catalog, ZoneType};
use kit::{secs, within};
use tokio::net::{TcpListener, UdpSocket};

const SERVICE: &str = "shop.cluster.internal.";
const HOST: &str = "host.cluster.internal.";

/// Lifetime of all records, in seconds. A cache would hide their changes.
const TTL: u32 = 3600;

fn name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

fn loopback(port: u16) -> Seed {
    Seed::Address((Ipv4Addr::LOCALHOST, port).into())
}

struct DnsServer {
    address: SocketAddr,
    zone: Arc<InMemoryZoneHandler>,
    _server: Server<Catalog>,
}

impl DnsServer {
    async fn start(port: u16) -> Self {
        let origin = name("cluster.internal.");
        let zone = Arc::new(InMemoryZoneHandler::empty(origin.clone(), ZoneType::Primary, AxfrPolicy::Deny));
        let mut catalog = Catalog::new();
        catalog.upsert(origin.into(), vec![zone.clone()]);
        let mut server = Server::new(catalog);
        let address = loop {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.unwrap();
            let address = listener.local_addr().unwrap();
            // Another test may use the same port for UDP.
            let Ok(socket) = UdpSocket::bind(address).await else { continue };
            server.register_socket(socket);
            server.register_listener(listener, secs(60), 256);
            break address;
        };
        let this = Self { address, zone, _server: server };
        this.add("cluster.internal.", RData::SOA(SOA::new(name(HOST), name(HOST), 1, 60, 60, 60, TTL))).await;
        this.add(HOST, RData::A(Ipv4Addr::LOCALHOST.into())).await;
        this
    }

    async fn add(&self, owner: &str, data: RData) {
        assert!(self.zone.upsert(Record::from_rdata(name(owner), TTL, data), 1).await);
    }

    /// Adds a record whose priority is its port, so that all priorities differ.
    async fn add_srv(&self, service: &str, target: &str, port: u16) {
        self.add(service, RData::SRV(SRV::new(port, 1, port, name(target)))).await;
    }

    fn srv(&self, service: &str) -> Srv {
        Srv::new(service).unwrap().name_server(self.address)
    }

    /// Starts three nodes on ports of the system, registers them, and waits until they are one cluster.
    async fn form_cluster(&self, srv: &Srv) {
        let cookie = Cookie::generate();
        let mut nodes = Vec::new();
        for _ in 0..3 {
            let builder = Node::member("shop@127.0.0.1:0", cookie.clone());
            let node = builder.discover(srv.clone()).bootstrap_expect(3).start().await.unwrap();
            self.add_srv(SERVICE, HOST, node.name().port()).await;
            nodes.push(node);
        }
        for node in &nodes {
            within(secs(90), node.ready()).await.unwrap();
        }
    }
}

/// Returns the type that a query asks for. It follows the header and the name.
fn query_type(query: &[u8]) -> u8 {
    query[12..].iter().copied().skip_while(|byte| *byte != 0).nth(2).unwrap()
}

#[tokio::test]
async fn unanswered_queries_for_ipv6_leave_the_other_addresses() {
    const AAAA: u8 = 28;
    let dns = DnsServer::start(0).await;
    dns.add_srv(SERVICE, HOST, 1).await;
    let filter = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let srv = Srv::new(SERVICE).unwrap().name_server(filter.local_addr().unwrap());
    tokio::spawn(async move {
        let mut packet = [0; 1500];
        while let Ok((size, client)) = filter.recv_from(&mut packet).await {
            if query_type(&packet) != AAAA {
                upstream.send_to(&packet[..size], dns.address).await.unwrap();
                let size = upstream.recv(&mut packet).await.unwrap();
                filter.send_to(&packet[..size], client).await.unwrap();
            }
        }
    });
    assert_eq!(srv.seeds().await.unwrap(), [loopback(1)]);
}

/// Responds to each query at once that its name does not exist.
async fn deny_all_names(socket: UdpSocket) {
    let mut packet = [0; 1500];
    while let Ok((size, client)) = socket.recv_from(&mut packet).await {
        packet[2..4].copy_from_slice(&[0x81, 0x83]);
        socket.send_to(&packet[..size], client).await.unwrap();
    }
}

#[tokio::test]
async fn nodes_with_dynamic_ports_form_a_cluster() {
    let dns = DnsServer::start(0).await;
    dns.form_cluster(&dns.srv(SERVICE)).await;
}

#[tokio::test]
async fn new_records_are_found_at_once() {
    let dns = DnsServer::start(0).await;
    for service in [SERVICE, "_shop._udp.cluster.internal."] {
        let srv = dns.srv(service.trim_end_matches('.'));
        let error = srv.seeds().await.unwrap_err().to_string();
        assert!(error.contains(service.trim_end_matches('.')), "{error}");
        dns.add_srv(service, HOST, 1).await;
        assert_eq!(srv.seeds().await.unwrap(), [loopback(1)]);
        dns.add_srv(service, HOST, 2).await;
        assert_eq!(srv.seeds().await.unwrap().len(), 2);
    }
}

#[tokio::test]
async fn unusable_records_are_skipped() {
    let dns = DnsServer::start(0).await;
    dns.add_srv(SERVICE, HOST, 0).await;
    dns.add_srv(SERVICE, ".", 1).await;
    dns.add_srv(SERVICE, "stopped.cluster.internal.", 2).await;
    dns.srv(SERVICE).seeds().await.unwrap_err();
    dns.add_srv(SERVICE, HOST, 3).await;
    assert_eq!(dns.srv(SERVICE).seeds().await.unwrap(), [loopback(3)]);
}

/// The response is too large for UDP.
#[tokio::test]
async fn at_most_64_targets_are_resolved() {
    let dns = DnsServer::start(0).await;
    for port in 1..=65 {
        let target = format!("task-{port}.cluster.internal.");
        dns.add(&target, RData::A(Ipv4Addr::LOCALHOST.into())).await;
        dns.add_srv(SERVICE, &target, port).await;
        if port >= 64 {
            assert_eq!(dns.srv(SERVICE).seeds().await.unwrap().len(), 64);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unresponsive_server_is_an_error() {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let srv = Srv::new(SERVICE).unwrap().name_server(socket.local_addr().unwrap());
    within(secs(60), srv.seeds()).await.unwrap_err();
}

#[test]
fn only_dns_names_are_accepted() {
    for text in ["", ".", "a..b", "a b", "shop:4370", "a@shop", "10.0.0.2", "[::1]", &"a".repeat(64)] {
        assert!(Srv::new(text).is_err(), "{text:?}");
    }
    Srv::new(&"a".repeat(63)).unwrap();
}

/// Runs itself in namespaces with their own loopback and `resolv.conf`. Without them, there is nothing to test.
#[tokio::test]
async fn servers_and_search_list_of_the_system_are_the_default() {
    const RESOLV_CONF: &str = "DISTRIBUTE_TEST_RESOLV_CONF";
    if std::env::var_os(RESOLV_CONF).is_some() {
        let dns = DnsServer::start(53).await;
        tokio::spawn(deny_all_names(UdpSocket::bind("127.0.0.2:53").await.unwrap()));
        let srv = Srv::new("shop").unwrap();
        dns.form_cluster(&srv).await;
        for _ in 0..20 {
            srv.seeds().await.expect("the second server does not hide the records of the first");
        }
        let seeds = srv.seeds().await.unwrap();
        return assert_matches!(&seeds[..], [Seed::Dns { host, .. }, _, _] if host == HOST);
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "nameserver 127.0.0.1\nnameserver 127.0.0.2\nsearch cluster.internal\n").unwrap();
    // The empty `/run` hides the sockets of the host's resolver services.
    let setup = format!(
        r#"ip link set lo up && mount --bind "${RESOLV_CONF}" /etc/resolv.conf && mount -t tmpfs none /run &&
           test -r /etc/resolv.conf && exec "$@""#
    );
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--net", "--mount", "sh", "-c", &setup, "sh"]);
        command.env(RESOLV_CONF, file.path());
        command
    };
    if !unshare().arg("true").output().is_ok_and(|output| output.status.success()) {
        return kit::print_measurement("skipped: no namespace with its own resolv.conf");
    }
    let test = "servers_and_search_list_of_the_system_are_the_default";
    let output = unshare().arg(std::env::current_exe().unwrap()).args(["--exact", test]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("test result: ok. 1 passed"), "{text}");
}
