//! Nodes with the settings of an operator: variables and node files.

mod certificates;
mod files;
mod renewal;

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use distribute::error::SettingsError;
use distribute::node::NodeBuilder;
use distribute::rpc::ServiceHandle;
use distribute::{Config, Cookie, Group, Node};
use kit::World;
use kit::log::Log;
use kit::{ip, secs, within};
use tracing::Level;

/// The bytes 0 to 31.
const COOKIE: &str = "pk1-aaaqeayeaudaocajbifqydiob4ibceqtcqkrmfyydenbwha5dypqeeggyf";

/// Returns the builder of `a@10.0.0.1`, unless `more` replaces that name. It has the names without their prefix.
fn builder(more: &[(&str, &str)]) -> Result<NodeBuilder, SettingsError> {
    from_short_names(&[&[("NODE_NAME", "a@10.0.0.1"), ("COOKIE", COOKIE)], more].concat())
}

fn from_short_names(pairs: &[(&str, &str)]) -> Result<NodeBuilder, SettingsError> {
    Node::from_settings(pairs.iter().map(|(name, value)| (format!("DISTRIBUTE_{name}"), value)))
}

async fn start(world: &World, host: u8, builder: NodeBuilder) -> Node {
    builder.network(&world.network.host(ip(host))).start().await.unwrap()
}

/// Writes a file that only its owner can read.
fn write_secret(directory: &Path, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
    let path = directory.join(name);
    fs::write(&path, content).unwrap();
    set_mode(&path, 0o600);
    path
}

#[cfg_attr(not(unix), allow(unused_variables, reason = "only Unix has modes"))]
fn set_mode(path: &Path, mode: u32) {
    #[cfg(unix)]
    fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap();
}

#[tokio::test(start_paused = true)]
async fn each_setting_reaches_the_node() {
    let world = World::new(1);
    let shared = [("CLUSTER", "shop"), ("PRESET", "wan"), ("BOOTSTRAP_EXPECT", "2")];
    let own = [
        ("BIND", "0.0.0.0"),
        ("ADVERTISE", "10.0.0.1:5000, 10.0.0.9"),
        ("ZONE", "north"),
        ("MEMORY_BUDGET_MIB", "256"),
        ("MANAGEMENT", "yes"),
        ("LISTEN_FOR_TUNNELS", "10.0.0.1:8080"),
    ];
    let a = start(&world, 1, builder(&[&shared[..], &own].concat()).unwrap()).await;
    assert_eq!(a.local_addr().port(), 4370);
    assert_eq!(a.tunnel_addr(), Some((ip(1), 8080).into()));
    assert_eq!((a.config().memory_budget, a.config().management), (Some(256 << 20), true));
    assert_eq!(a.config().membership, Config::wan().membership);
    assert!(tokio::time::timeout(secs(10), a.ready()).await.is_err(), "it waits for a second node");

    let joining = [
        [("NODE_NAME", "b@10.0.0.2"), ("SEEDS", "10.0.0.8,a@10.0.0.1"), ("ROLE", "member")],
        [("NODE_NAME", "c@10.0.0.3"), ("DNS", "10.0.0.1"), ("ROLE", "client, outbound-only")],
        [("NODE_NAME", "d@10.0.0.4"), ("TUNNELS", "ws://10.0.0.1:8080"), ("ROLE", "")],
    ];
    let mut nodes = Vec::new();
    for (own, host) in joining.iter().zip(2..) {
        let node = start(&world, host, builder(&[&shared[..], own].concat()).unwrap()).await;
        within(secs(30), node.ready()).await.unwrap();
        nodes.push(node);
    }
    let member = |node: &Node| a.membership().member(node.name()).unwrap();
    let roles: Vec<_> = nodes.iter().map(member).map(|member| (member.client, member.outbound_only)).collect();
    assert_eq!(roles, [(false, false), (true, true), (false, true)]);
    assert_eq!(member(&a).addresses, [(ip(1), 5000).into(), (ip(9), 4370).into()]);

    let stranger = start(&world, 5, builder(&[("NODE_NAME", "e@10.0.0.5")]).unwrap()).await;
    assert!(stranger.connect(a.name()).await.is_err(), "it is in the default cluster");
}

#[tokio::test(start_paused = true)]
async fn budget_and_management_of_the_operator_apply_last() {
    let world = World::new(1);
    let mut config = Config::default();
    config.memory_budget = Some(1 << 30);
    config.management = true;
    let settings = builder(&[("MEMORY_BUDGET_MIB", "200"), ("MANAGEMENT", "false")]).unwrap();
    let node = start(&world, 1, settings.config(config.clone())).await;
    assert_eq!((node.config().memory_budget, node.config().management), (Some(200 << 20), false));

    let node = start(&world, 2, builder(&[("NODE_NAME", "b@10.0.0.2")]).unwrap().config(config)).await;
    assert_eq!((node.config().memory_budget, node.config().management), (Some(1 << 30), true));

    start(&world, 3, builder(&[("NODE_NAME", "c@10.0.0.3"), ("MEMORY_BUDGET_MIB", "137")]).unwrap()).await;
    let error = builder(&[("MEMORY_BUDGET_MIB", "136")]).unwrap().start().await.unwrap_err();
    assert!(format!("{:?}", distribute::Error::from(error)).contains("DISTRIBUTE_MEMORY_BUDGET_MIB must be at least"));
}

#[test]
fn only_a_configuration_that_replaces_the_preset_causes_a_warning() {
    let (log, _capture) = Log::capture(Level::WARN);
    let wan = || builder(&[("PRESET", "wan")]).unwrap();
    drop(wan().configure(|config| config.call_timeout = secs(1)));
    drop(wan().config(Config::wan()));
    drop(builder(&[]).unwrap().config(Config::wan()));
    assert!(log.lines().is_empty(), "{}", log.text());
    drop(wan().config(Config::default()));
    log.only("configuration of the program replaces the operator's preset");
}

#[test]
fn missing_name_or_secret_is_an_error() {
    let missing = |pairs: &[(&str, &str)]| from_short_names(pairs).unwrap_err().name();
    assert_eq!(missing(&[("COOKIE", COOKIE), ("NAME", "a@h")]), Some("DISTRIBUTE_NODE_NAME"));
    assert_eq!(missing(&[("NODE_NAME", "a@h")]), Some("DISTRIBUTE_COOKIE_FILE"));
    assert_eq!(missing(&[("NODE_NAME", "a@h"), ("COOKIE", "\"\"")]), Some("DISTRIBUTE_COOKIE_FILE"));

    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("cookie");
    assert_eq!(
        missing(&[("NODE_NAME", "a@h"), ("COOKIE_FILE", path.to_str().unwrap())]),
        Some("DISTRIBUTE_COOKIE_FILE")
    );
    assert!(!path.exists());
}

#[test]
fn error_names_its_variable() {
    let too_many = "10.0.0.1,10.0.0.2,10.0.0.3,10.0.0.4,10.0.0.5";
    for (name, values) in [
        ("NODE_NAME", &["10.0.0.2", "shop:port", "shop@0.0.0.0", "a@h:port"][..]),
        ("CLUSTER", &["Shop", "a b"]),
        ("SEEDS", &["a:b", "h:0", "a@h:0", "0.0.0.0", "a@0.0.0.0", "ws://h"]),
        ("DNS", &["a@h"]),
        ("BOOTSTRAP_EXPECT", &["two", "-1"]),
        ("BIND", &["localhost:1", "1.2.3.4:65536"]),
        ("ADVERTISE", &["0.0.0.0:1", "h", too_many]),
        ("ROLE", &["server", "member,client"]),
        ("ZONE", &["a b"]),
        ("PRESET", &["fast"]),
        ("TUNNELS", &["http://h"]),
        ("LISTEN_FOR_TUNNELS", &["8080"]),
        ("MEMORY_BUDGET_MIB", &["1GiB", "18446744073709551615"]),
        ("MANAGEMENT", &["maybe"]),
        ("COOKIE", &["short", &COOKIE[..60]]),
        ("CERT_NAMES", &["dns"]),
        ("NODE_FILE", &["DISTRIBUTE_NODE_NAME=a@h"]),
    ] {
        for value in values {
            let error = builder(&[(name, value)]).unwrap_err();
            assert!(error.to_string().starts_with(&format!("DISTRIBUTE_{name}: ")), "{name}={value}: {error}");
        }
    }
    builder(&[("ADVERTISE", too_many.rsplit_once(',').unwrap().0)]).map(drop).unwrap();
    let error = builder(&[("ROLE", "outbound-only"), ("LISTEN_FOR_TUNNELS", "127.0.0.1:1")]).unwrap_err();
    assert_eq!(error.name(), Some("DISTRIBUTE_LISTEN_FOR_TUNNELS"));
}

#[test]
fn setting_of_a_missing_feature_says_so() {
    // Other packages of the workspace may turn the feature on.
    if let Err(error) = builder(&[("SRV", "shop.internal")]) {
        assert_eq!(error.to_string(), "DISTRIBUTE_SRV: this program was built without the feature `srv` of distribute");
    }
    assert_eq!(builder(&[("SRV", "a:b")]).unwrap_err().name(), Some("DISTRIBUTE_SRV"));
}

#[test]
fn variables_may_have_quotes_spaces_and_line_ends() {
    let pairs = [
        ("\u{feff}DISTRIBUTE_NODE_NAME", "\"a@10.0.0.1\"\r".to_owned()),
        ("DISTRIBUTE_CLUSTER", " 'shop' ".to_owned()),
        ("DISTRIBUTE_COOKIE", format!("\"{COOKIE}\"\r")),
        ("DISTRIBUTE_SEEDS", "\r".to_owned()),
    ];
    assert_eq!(Node::from_settings(pairs).unwrap().node_name().unwrap().as_str(), "a@10.0.0.1:4370");
}

#[test]
fn passphrase_needs_its_setting() {
    let directory = tempfile::tempdir().unwrap();
    let cookie = write_secret(directory.path(), "cookie", "seven llamas juggle 42 quinces\n");
    let node_file = write_secret(directory.path(), "a.node", "DISTRIBUTE_COOKIE=seven llamas juggle 42 quinces");
    assert!(Cookie::load(&cookie).unwrap_err().to_string().contains("DISTRIBUTE_ALLOW_PASSPHRASE=true"));
    let [cookie, node_file] = [&cookie, &node_file].map(|path| path.to_str().unwrap());
    for secret in [("COOKIE", "/run/secrets/cookie"), ("COOKIE_FILE", cookie), ("NODE_FILE", node_file)] {
        let with = |allowed| from_short_names(&[("NODE_NAME", "a@10.0.0.1"), secret, ("ALLOW_PASSPHRASE", allowed)]);
        let error = with("").unwrap_err().to_string();
        assert!(error.contains("DISTRIBUTE_ALLOW_PASSPHRASE=true") && !error.contains("llamas"), "{error}");
        with("true").map(drop).unwrap();
    }
}

#[test]
fn mistyped_variable_is_an_error() {
    for (typed, meant) in [
        ("CLR", "CRL"),
        ("crl", "CRL"),
        ("CRL_FILE", "CRL"),
        ("SEED", "SEEDS"),
        ("COOKIE_PATH", "COOKIE_FILE"),
        ("BOOTSTRAP_EXPECTED", "BOOTSTRAP_EXPECT"),
    ] {
        let error = builder(&[(typed, "x")]).unwrap_err().to_string();
        assert!(error.contains(typed) && error.ends_with(&format!("rename it to DISTRIBUTE_{meant}")), "{error}");
    }
    builder(&[("PORT", "x"), ("NODE_PORT", "x"), ("PORT_4370_UDP", "x"), ("SEED", "")]).map(drop).unwrap();
}

#[cfg(unix)]
#[test]
fn pipe_needs_a_writer() {
    let directory = tempfile::tempdir().unwrap();
    let pipe = directory.path().join("pipe");
    assert!(std::process::Command::new("mkfifo").args(["-m", "600"]).arg(&pipe).status().unwrap().success());
    let with = |setting| from_short_names(&[("NODE_NAME", "a@10.0.0.1"), (setting, pipe.to_str().unwrap())]);
    for setting in ["NODE_FILE", "COOKIE_FILE", "NODE_CERT"] {
        assert!(with(setting).unwrap_err().to_string().contains("a pipe to which nothing writes"), "{setting}");
    }
    std::thread::scope(|scope| {
        scope.spawn(|| fs::write(&pipe, COOKIE).unwrap());
        // A busy machine may start the writer late.
        assert!((0..30).any(|_| with("COOKIE_FILE").is_ok()));
    });
}

#[cfg(unix)]
#[test]
fn suggested_command_works_as_printed() {
    let directory = tempfile::tempdir().unwrap();
    let path = write_secret(directory.path(), "Ann's $cluster; cookie", COOKIE);
    let load = || Cookie::load(&path).map(drop).map_err(|error| error.to_string());
    let settings = [("NODE_NAME", "a@10.0.0.1"), ("COOKIE_FILE", path.to_str().unwrap())];
    let read = || from_short_names(&settings).map(drop).map_err(|error| error.to_string());
    for attempt in [&load as &dyn Fn() -> Result<(), String>, &read] {
        set_mode(&path, 0o644);
        let error = attempt().unwrap_err();
        let command = error.split('`').nth(1).unwrap();
        assert!(std::process::Command::new("sh").args(["-c", command]).status().unwrap().success(), "{command}");
        attempt().unwrap();
    }
}

#[test]
fn unknown_variable_causes_only_a_warning() {
    let (log, _capture) = Log::capture(Level::WARN);
    let of_tool = [("NODE", "h"), ("NAME", "admin@tool"), ("CERT", "a"), ("KEY", "b"), ("GUEST", "c")];
    builder(&[&of_tool[..], &[("SERVICE_HOST", "10.0.0.1")]].concat()).map(drop).unwrap();
    assert_eq!(log.only("unknown setting is ignored").field("name"), "DISTRIBUTE_SERVICE_HOST");
}

#[cfg(unix)]
#[test]
fn only_a_path_may_have_other_bytes_than_utf8() {
    let other = <OsString as std::os::unix::ffi::OsStringExt>::from_vec(b"a@\xff".to_vec());
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(&other);
    Cookie::load_or_generate(&path).unwrap();
    let with_name = |name: OsString| {
        let foreign = (other.clone(), other.clone());
        let cookie_file = ("DISTRIBUTE_COOKIE_FILE".into(), path.clone().into_os_string());
        Node::from_settings([foreign, ("DISTRIBUTE_NODE_NAME".into(), name), cookie_file])
    };
    with_name("a@h".into()).map(drop).unwrap();
    assert_eq!(with_name(other.clone()).unwrap_err().to_string(), "DISTRIBUTE_NODE_NAME: the value is not UTF-8");
}

#[tokio::test(start_paused = true)]
async fn replicas_share_all_their_settings() {
    let world = World::new(1);
    let shared = [("NODE_NAME", "shop"), ("DNS", "shop"), ("BOOTSTRAP_EXPECT", "2")];
    let first = start(&world, 1, builder(&shared).unwrap()).await;
    world.network.set_dns("shop", &[ip(1), ip(2)]);
    let second = start(&world, 2, builder(&shared).unwrap()).await;
    within(secs(5), first.ready()).await.unwrap();
    assert_eq!([first.name().as_str(), second.name().as_str()], ["shop@10.0.0.1:4370", "shop@10.0.0.2:4370"]);

    let voter = builder(&[("NODE_NAME", "shop"), ("VOTE_DIR", "votes")]).unwrap();
    let error = voter.network(&world.network.host(ip(3))).start().await.unwrap_err();
    assert!(format!("{error:?}").contains("a voter needs a name that stays"), "{error:?}");
}

#[tokio::test]
async fn name_has_loopback_only_for_seeds_on_loopback() {
    let node = builder(&[("NODE_NAME", "shop:0"), ("SEEDS", "127.0.0.1:9")]).unwrap().start().await.unwrap();
    assert_eq!((node.name().host(), node.local_addr().ip().is_loopback()), ("127.0.0.1", true));
    node.shutdown().await;
    let error = builder(&[("NODE_NAME", "shop:0"), ("BIND", "127.0.0.1")]).unwrap().start().await.unwrap_err();
    assert!(format!("{error:?}").contains("no address that other machines reach"), "{error:?}");
}

#[tokio::test]
async fn only_a_missing_public_address_is_replaced_by_all() {
    // It has no seeds, so it sends nothing.
    let node = builder(&[("NODE_NAME", "cloud@203.0.113.10:0")]).unwrap().start().await.unwrap();
    assert!(node.local_addr().ip().is_unspecified());
    node.shutdown().await;
    for name in ["a@10.255.255.77:0", "a@100.100.255.77:0", "a@[fd00:77::77]:0"] {
        let error = builder(&[("NODE_NAME", name)]).unwrap().start().await.unwrap_err();
        assert!(error.to_string().contains("cannot bind"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn silent_seeds_do_not_delay_a_live_one() {
    for seed in 0..8 {
        let world = World::new(seed);
        let _live = start(&world, 1, builder(&[]).unwrap()).await;
        let seeds: Vec<_> = (100..120).chain([1]).map(|host| ip(host).to_string()).collect();
        let settings = [("NODE_NAME", "b@10.0.0.2"), ("SEEDS", &seeds.join(",")), ("BOOTSTRAP_EXPECT", "2")];
        within(secs(2), start(&world, 2, builder(&settings).unwrap()).await.ready()).await.unwrap();
    }
}

/// The recipe of the guide.
#[tokio::test(start_paused = true)]
async fn calls_to_a_group_follow_the_leader() {
    const LEADERS: Group<()> = Group::new("leaders");

    #[distribute::service]
    trait Leading {
        #[idempotent]
        async fn host(&self) -> u8;
    }

    struct Leader(u8);

    impl Leading for Leader {
        async fn host(&self) -> u8 {
            self.0
        }
    }

    let world = World::new(1);
    let shared =
        [("SEEDS", "10.0.0.1,10.0.0.2"), ("BOOTSTRAP_EXPECT", "3"), ("VOTERS", "a@10.0.0.1,a@10.0.0.2,a@10.0.0.3")];
    let directories = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let (elected, mut leaders) = tokio::sync::mpsc::unbounded_channel();
    for (host, directory) in (1..).zip(&directories) {
        let own = [("NODE_NAME", &*format!("a@{}", ip(host))), ("VOTE_DIR", directory.path().to_str().unwrap())];
        let node = start(&world, host, builder(&[&shared[..], &own].concat()).unwrap()).await;
        let election = node.election("leader", node.voters().unwrap()).await.unwrap();
        let elected = elected.clone();
        tokio::spawn(async move {
            let lead = |_| async {
                elected.send(host).unwrap();
                let service = node.serve(LeadingServer::new(Leader(host))).in_group(LEADERS).await.unwrap();
                let _until_lost = std::mem::DropGuard::new(service, ServiceHandle::stop);
                std::future::pending::<()>().await;
            };
            election.while_leading(lead).await
        });
    }
    let caller = start(&world, 9, builder(&[&shared[..2], &[("NODE_NAME", "caller")]].concat()).unwrap()).await;
    assert!(caller.voters().unwrap_err().to_string().starts_with("DISTRIBUTE_VOTERS: it is not set"));
    let client = LeadingClient::new(&caller, LEADERS);
    let first = leaders.recv().await.unwrap();
    caller.ready().await.unwrap();
    tokio::time::sleep(secs(1)).await;
    assert_eq!(client.host().await, Ok(first));

    world.network.freeze(ip(first));
    let running = tokio::spawn(client.host().into_future());
    let second = leaders.recv().await.unwrap();
    assert_eq!(within(secs(1), running).await.unwrap(), Ok(second));
    for _ in 0..20 {
        assert_eq!(within(kit::millis(100), client.host().into_future()).await, Ok(second));
    }
    world.network.thaw(ip(first));
    for _ in 0..100 {
        tokio::time::sleep(kit::millis(100)).await;
        assert_eq!(client.host().await, Ok(second));
    }
}
