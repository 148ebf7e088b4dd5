//! The commands for node files, their authority, and the relay.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use distribute::error::{AuthError, ConnectError};
use distribute::{Cookie, Node};
use kit::ports::reserve_name;
use kit::process::Process;
use serde_json::Value;

use crate::Cluster;

#[path = "../../../tests/compat/tests/releases.rs"]
mod releases;

const YEAR: Duration = Duration::from_secs(31_557_600);

impl Cluster {
    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    fn ok(&self, arguments: &str) -> String {
        let (status, text) = self.run_with(&[], arguments);
        assert_eq!(status, 0, "{arguments}: {text}");
        text
    }

    #[track_caller]
    fn fails(&self, arguments: &str, part: &str) {
        let (status, text) = self.run_with(&[], arguments);
        assert!(status != 0 && text.contains(part), "{arguments}: {status}: {text}");
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.file(name)).unwrap()
    }

    fn states(&self) -> Vec<String> {
        let items: Vec<Value> = serde_json::from_str(&self.ok("--json node list --authority pki")).unwrap();
        items
            .iter()
            .map(|item| format!("{} {}", item["name"].as_str().unwrap(), item["state"].as_str().unwrap()))
            .collect()
    }

    async fn start(&self, file: &str) -> Node {
        Node::from_file(self.file(file)).unwrap().bind(([127, 0, 0, 1], 0).into()).start().await.unwrap()
    }

    /// Returns the process of a relay, and the three lines that it has printed.
    fn start_relay(&self, arguments: &[&str]) -> (Process, String) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distribute"));
        command.current_dir(&self.directory).arg("relay").args(arguments).env("RUST_LOG", "error");
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let lines: Vec<_> = BufReader::new(child.stdout.take().unwrap()).lines().take(3).map(Result::unwrap).collect();
        let name = lines[0].split(' ').next().unwrap().parse().unwrap();
        (Process { child, name }, lines.join("\n"))
    }
}

#[test]
fn file_has_only_the_typed_values_without_quotes() {
    let cluster = Cluster::new();
    let cookie = Cookie::load(cluster.file("cookie")).unwrap().reveal();
    let text =
        cluster.ok("node new ann@laptop -c cookie --join h --join b@[::1]:5 --outbound-only --client --out a.node");
    assert!(text.contains("is a secret") && !text.contains(&cookie), "{text}");
    let expected = format!(
        "DISTRIBUTE_NODE_NAME=ann@laptop:4370\nDISTRIBUTE_CLUSTER=default\nDISTRIBUTE_ROLE=client,outbound-only\n\
         DISTRIBUTE_SEEDS=h,b@[::1]:5\nDISTRIBUTE_PRESET=wan\nDISTRIBUTE_COOKIE={cookie}\n"
    );
    assert_eq!(cluster.read("a.node").split_once('\n').unwrap().1, expected);
    Node::from_file(cluster.file("a.node")).map(drop).unwrap();
}

#[test]
fn passphrase_needs_an_option_and_the_written_file_allows_it() {
    let cluster = Cluster::new();
    fs::write(cluster.file("cookie"), "seven-llamas-juggle-42-quinces").unwrap();
    cluster.fails("node new a@h -c cookie --out a.node", "--allow-passphrase");
    cluster.ok("node new a@h -c cookie --allow-passphrase --out a.node");
    Node::from_file(cluster.file("a.node")).map(drop).unwrap();
}

#[tokio::test]
async fn long_list_stays_out_of_node_files() {
    let cluster = Cluster::new();
    cluster.ok("authority new pki");
    cluster.ok("node new a@127.0.0.1 --authority pki --out a.node");
    let mut record: Value = serde_json::from_str(&cluster.read("pki/authority.json")).unwrap();
    let revoked = |number| {
        let serial = format!("4{number:031x}");
        serde_json::json!({ "name": "old@h:1", "serial": serial, "issued": 1, "expires": 1_u64 << 33, "revoked": 2 })
    };
    record["issued"].as_array_mut().unwrap().extend((0..1500).map(revoked));
    fs::write(cluster.file("pki/authority.json"), record.to_string()).unwrap();

    assert!(cluster.ok("node renew a.node --authority pki").contains("copy pki"));
    assert!(cluster.ok("node new b@127.0.0.1 --authority pki --out b.node").contains("revoked.pem beside it"));
    for file in ["a.node", "b.node"] {
        assert!(cluster.read(file).len() < 8000);
        cluster.start(file).await.shutdown().await;
    }
    fs::remove_file(cluster.file("revoked.pem")).unwrap();
    assert!(Node::from_file(cluster.file("b.node")).is_err());
    let later: Value = serde_json::from_str(&cluster.read("pki/authority.json")).unwrap();
    assert_eq!(later["list_number"], record["list_number"].as_u64().unwrap() + 3);
}

#[cfg(unix)]
#[test]
fn endless_input_is_refused() {
    let cluster = Cluster::new();
    cluster.ok("authority new pki");
    fs::remove_file(cluster.file("pki/ca.key")).unwrap();
    std::os::unix::fs::symlink("/dev/zero", cluster.file("pki/ca.key")).unwrap();
    cluster.fails("node list --authority pki", "ca.key: it has more than");
}

#[test]
fn mistake_changes_no_file_and_issues_no_certificate() {
    let cluster = Cluster::new();
    cluster.ok("authority new pki");
    cluster.ok("node new a@h -c cookie --out a.node");
    let before = [cluster.read("a.node"), cluster.read("pki/ca.key")];
    for (arguments, part) in [
        ("authority new pki", "exists"),
        ("authority new other --cluster Shop", "lower-case"),
        ("node new b@h --authority pki --out a.node", "--force"),
        ("node new b@h --authority pki --out missing/b.node", "existing directory"),
        ("node new b@h --out b.node", "distribute cookie new"),
        ("node new b@h --authority . --out b.node", "distribute authority new"),
        ("node new b@h --authority pki --outbound-only --out b.node", "--join"),
        ("node new b@h:0 --authority pki --out b.node", "cannot be 0"),
        ("node new b@0.0.0.0 --authority pki --out b.node", "cannot dial"),
        ("node new b@h --authority pki --join h:port --out b.node", "DISTRIBUTE_SEEDS"),
        ("node new o'b@h --authority pki --out b.node", "quotes"),
        ("node new b@h -c cookie --expires 1d --out b.node", "--authority"),
        ("authority new missing/pki", "existing directory"),
        ("node renew a.node --authority pki", "only a file from"),
        ("node revoke a@h --authority pki", "no certificate"),
        ("relay", "distribute node new"),
        ("doctor a b", "distribute node new admin@tool"),
    ] {
        cluster.fails(arguments, part);
    }
    assert_eq!([cluster.read("a.node"), cluster.read("pki/ca.key")], before);
    assert!(cluster.states().is_empty() && !cluster.file("b.node").exists());
    cluster.ok("node new b@h --authority pki --out a.node --force");
    assert_eq!(cluster.states(), ["b@h:4370 valid"]);
}

#[tokio::test]
async fn renewal_keeps_the_other_lines() {
    let cluster = Cluster::new();
    cluster.ok("authority new pki --cluster shop");
    cluster.ok("authority new other");
    let expires_in = async |time: Duration, text: String| {
        let expiry = cluster.start("a.node").await.trust().expires_at().unwrap();
        let late = (SystemTime::now() + time).duration_since(expiry).unwrap();
        assert!(late < Duration::from_secs(600), "{late:?}");
        assert!(text.contains(&humantime::format_rfc3339(expiry).to_string()[..10]), "{text}");
    };
    expires_in(YEAR, cluster.ok("node new ä@h --authority pki --expires 1y --out a.node")).await;
    let edited =
        format!("{}\r\n# Mine\r\nexport DISTRIBUTE_ZONE='north'", cluster.read("a.node").replace('\n', "\r\n"));
    fs::write(cluster.file("a.node"), &edited).unwrap();
    cluster.fails("node renew a.node --authority other", "no record");
    expires_in(10 * YEAR, cluster.ok("node renew a.node --authority pki")).await;
    let others = |text: &str| text.split('\n').filter(|line| !line.contains("_BASE64")).collect::<String>();
    assert_eq!(others(&cluster.read("a.node")), others(&edited));
    assert!(edited.contains("DISTRIBUTE_CLUSTER=shop"));
}

#[tokio::test]
async fn revocation_covers_each_certificate_of_a_name() {
    let cluster = Cluster::new();
    cluster.ok("authority new pki");
    cluster.ok(&format!("node new {} --authority pki --out cloud.node", reserve_name("cloud")));
    let (relay, _) = cluster.start_relay(&["cloud.node"]);
    let new =
        |name: &str, more: &str| cluster.ok(&format!("node new {name} --authority pki --join {} {more}", relay.name));
    new("bob@desktop", "--outbound-only --out first.node");
    new("bob@desktop", "--outbound-only --out second.node");
    new("bob@phone", "--outbound-only --out phone.node");
    cluster.ok("node renew second.node --authority pki");
    let thief = cluster.start("first.node").await;
    thief.connect(&relay.name).await.unwrap();

    cluster.fails("node revoke bob --authority pki", "bob@desktop:4370 or bob@phone:4370");
    let text = cluster.ok("node revoke bob@desktop --authority pki");
    assert!(text.contains("revoked.pem") && text.contains(relay.name.as_str()), "{text}");
    assert_eq!(cluster.states().iter().filter(|state| *state == "bob@desktop:4370 revoked").count(), 3);
    cluster.fails("node renew second.node --authority pki", "is revoked");
    fs::create_dir(cluster.file("stolen")).unwrap();
    thief.shutdown().await;
    for file in ["first.node", "second.node"] {
        fs::rename(cluster.file(file), cluster.file("stolen").join(file)).unwrap();
    }
    fs::copy(cluster.file("pki/revoked.pem"), cluster.file("revoked.pem")).unwrap();
    for file in ["stolen/first.node", "stolen/second.node"] {
        let thief = cluster.start(file).await;
        let is_refused = async {
            while thief.connect(&relay.name).await != Err(ConnectError::Auth(AuthError::Revoked)) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        kit::within(crate::PATIENCE, is_refused).await;
    }

    new("bob@desktop", "--outbound-only --out third.node");
    for file in ["third.node", "phone.node"] {
        kit::within(crate::PATIENCE, cluster.start(file).await.ready()).await.unwrap();
    }
}

#[cfg(unix)]
#[test]
fn relay_serves_the_tool_until_sigterm() {
    let cluster = Cluster::new();
    let name = reserve_name("cloud");
    cluster.ok("authority new pki");
    cluster.ok(&format!("node new {name} --authority pki --out cloud.node"));
    cluster.ok(&format!("node new admin@tool --authority pki --join {name} --tool --out admin.node"));
    cluster.fails("relay admin.node", "must be a member");
    let (mut relay, text) = cluster.start_relay(&["cloud.node", "--listen-for-tunnels", "127.0.0.1:0"]);
    for part in [&*format!("UDP port {}", relay.name.port()), "TCP port", "4 MiB per second", "fully trusted"] {
        assert!(text.contains(part), "{text}");
    }
    assert!(cluster.ok("--timeout 60 --node-file admin.node members").contains(&name));
    cluster.fails("--node-file cloud.node members", "certificate of a member");
    assert!(Command::new("sh").args(["-c", &format!("kill {}", relay.child.id())]).status().unwrap().success());
    assert!(relay.child.wait().unwrap().success());
}

#[test]
fn concurrent_commands_lose_no_certificate() {
    let cluster = Cluster::new();
    cluster.ok("authority new pki");
    std::thread::scope(|scope| {
        for number in 0..8 {
            let cluster = &cluster;
            scope.spawn(move || cluster.ok(&format!("node new n{number}@h --authority pki --out {number}.node")));
        }
    });
    assert_eq!(cluster.states().len(), 8);
}

#[tokio::test]
async fn stored_authority_and_node_files_still_work() {
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/compat/files");
    use_stored_authority(&files.join("authority-1")).await;
    for (_, release) in releases::saved(files).into_iter().filter(|(version, _)| *version >= [0, 1, 6]) {
        use_stored_authority(&release.join("authority")).await;
    }
}

/// `tests/compat/files/README.md` describes the folder.
async fn use_stored_authority(stored: &Path) {
    println!("-- {}", stored.display());
    let cluster = Cluster::new();
    for entry in fs::read_dir(stored).unwrap().map(Result::unwrap) {
        // A temporary file is private.
        let copy = tempfile::NamedTempFile::new_in(&cluster.directory).unwrap();
        fs::write(&copy, fs::read(entry.path()).unwrap()).unwrap();
        copy.persist(cluster.file(entry.file_name().to_str().unwrap())).unwrap();
    }
    let eve = cluster.start("eve.txt").await;
    assert_eq!(eve.name().local(), "eve");
    fs::write(cluster.file("cookie"), cluster.read("eve.txt").split_once("DISTRIBUTE_COOKIE=").unwrap().1).unwrap();
    let cookie = Cookie::load(cluster.file("cookie")).unwrap();
    let member = Node::member("member@127.0.0.1:0", cookie).cluster("shop").start().await.unwrap();
    eve.connect(member.name()).timeout(crate::PATIENCE).await.unwrap();

    cluster.ok(&format!("node new {} --authority . --out cloud.node", reserve_name("cloud")));
    let (relay, _) = cluster.start_relay(&["cloud.node"]);
    let connect = async |file| cluster.start(file).await.connect(&relay.name).timeout(crate::PATIENCE).await.map(drop);
    assert_eq!(connect("ann.txt").await, Ok(()));
    cluster.ok("node renew ann.txt --authority .");
    assert_eq!(connect("ann.txt").await, Ok(()));
    cluster.fails("node renew bob.txt --authority .", "is revoked");
    // Otherwise that node would find its own certificate in the list, and not start.
    fs::remove_file(cluster.file("revoked.pem")).unwrap();
    assert_eq!(connect("bob.txt").await, Err(ConnectError::Auth(AuthError::Revoked)));

    // The next list also has the stored revocation.
    cluster.ok("node revoke ann@laptop --authority .");
    cluster.ok(&format!("node new {} --authority . --out next.node", reserve_name("next")));
    let (relay, _) = cluster.start_relay(&["next.node"]);
    fs::remove_file(cluster.file("revoked.pem")).unwrap();
    for file in ["ann.txt", "bob.txt"] {
        let result = cluster.start(file).await.connect(&relay.name).timeout(crate::PATIENCE).await;
        assert_eq!(result, Err(ConnectError::Auth(AuthError::Revoked)), "{file}");
    }
}
