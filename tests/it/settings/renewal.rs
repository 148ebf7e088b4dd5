//! Files of certificates and revocations that change while their node runs.

use std::path::PathBuf;

use data_encoding::BASE64;
use distribute::membership::HealthIssue;
use distribute::trust::CertificateNames;
use distribute::{Identity, Method, Node};
use kit::ca::{Ca, Signed};
use kit::log::Log;
use kit::{World, millis, secs, until};
use tempfile::TempDir;
use tokio::time::sleep;
use tracing::Level;

use super::certificates::{lines, sign};
use super::{start, write_secret};

const A: &str = "a@10.0.0.1";
const ECHO: Method<u64, u64> = Method::new("echo");

/// A node with a file and an awaited list, and two peers.
struct Site {
    world: World,
    ca: Ca,
    directory: TempDir,
    a: Node,
    peers: Vec<(Node, Signed)>,
}

impl Site {
    async fn new() -> Self {
        let world = World::new(1);
        let ca = Ca::root("shop");
        let directory = tempfile::tempdir().unwrap();
        let file = write_secret(directory.path(), "a.node", text_of_a(&ca));
        let a = start(&world, 1, Node::from_file(file).unwrap()).await;
        a.handle(ECHO, std::future::ready).unwrap();
        let mut peers = Vec::new();
        for (name, host) in [("b@10.0.0.2", 2), ("c@10.0.0.3", 3)] {
            let signed = sign(&ca, name);
            let file = write_secret(directory.path(), name, lines(&ca, name, &signed));
            let node = start(&world, host, Node::from_file(file).unwrap()).await;
            node.connect(a.name()).await.unwrap();
            peers.push((node, signed));
        }
        Self { world, ca, directory, a, peers }
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        write_secret(self.directory.path(), name, text)
    }

    fn revoke(&self, peers: &[usize]) {
        self.write(
            "revoked.pem",
            &self.ca.revoke(&Vec::from_iter(peers.iter().map(|peer| self.peers[*peer].1.serial))),
        );
    }

    /// Returns for each peer whether `a` accepts it, after the time that a change of its files may take.
    async fn accepted(&self) -> [bool; 2] {
        sleep(secs(2)).await;
        let accepts = async |peer: usize| self.a.connect(self.peers[peer].0.name()).await.is_ok();
        [accepts(0).await, accepts(1).await]
    }

    fn fault(&self) -> Option<String> {
        let health = self.a.health();
        health.issues().iter().find(|issue| matches!(issue, HealthIssue::Stalled { .. })).map(ToString::to_string)
    }
}

/// Returns a node file with a new certificate and key.
fn text_of_a(ca: &Ca) -> String {
    let list = BASE64.encode(&ca.revoke_der(&[]));
    format!("DISTRIBUTE_CRL=revoked.pem\nDISTRIBUTE_CRL_BASE64={list}\n{}", lines(ca, A, &sign(ca, A)))
}

#[tokio::test(start_paused = true)]
async fn renewed_certificate_applies_without_a_failed_call() {
    let site = Site::new().await;
    for _ in 0..3 {
        let key = site.a.trust().fingerprint();
        site.write("a.node", &text_of_a(&site.ca));
        for number in 0..60 {
            assert_eq!(site.peers[0].0.call(site.a.name(), ECHO, number).await, Ok(number));
            sleep(millis(50)).await;
        }
        assert_ne!(site.a.trust().fingerprint(), key);
    }
    assert_eq!(site.fault(), None);
}

#[tokio::test(start_paused = true)]
async fn certificate_and_key_in_two_files_apply_when_both_have_arrived() {
    let world = World::new(1);
    let ca = Ca::root("shop");
    let directory = tempfile::tempdir().unwrap();
    let write = |name, text: String| write_secret(directory.path(), name, text).into_os_string();
    let [old, new] = [sign(&ca, A), sign(&ca, A)];
    let settings = [
        ("DISTRIBUTE_NODE_NAME", A.into()),
        ("DISTRIBUTE_CA", write("ca.pem", ca.root_pem())),
        ("DISTRIBUTE_NODE_CERT", write("a.pem", old.chain_pem())),
        ("DISTRIBUTE_NODE_KEY", write("a.key", old.key_pem())),
    ];
    let node = start(&world, 1, Node::from_settings(settings).unwrap()).await;
    let key = node.trust().fingerprint();
    write("a.pem", new.chain_pem());
    sleep(secs(5)).await;
    assert_eq!(node.trust().fingerprint(), key);
    write("a.key", new.key_pem());
    sleep(secs(2)).await;
    assert_ne!(node.trust().fingerprint(), key);
}

#[tokio::test(start_paused = true)]
async fn revocation_applies_at_once_and_is_never_forgotten() {
    let (log, _capture) = Log::capture(Level::WARN);
    let losses = || log.with_message("files have lost revocations; the node keeps them only until it restarts").len();
    let site = Site::new().await;
    assert_eq!(site.accepted().await, [true, true]);
    site.revoke(&[0]);
    assert_eq!((site.accepted().await, losses()), ([false, true], 0));
    site.revoke(&[]);
    assert_eq!((site.accepted().await, losses()), ([false, true], 1));
    site.write("a.node", &text_of_a(&site.ca));
    assert_eq!(site.accepted().await, [false, true]);
    site.revoke(&[1]);
    assert_eq!(site.accepted().await, [false, false]);
    std::fs::remove_file(site.write("revoked.pem", "")).unwrap();
    assert_eq!(site.accepted().await, [false, false]);

    let before = losses();
    site.revoke(&[0, 1]);
    assert_eq!((site.accepted().await, losses()), ([false, false], before));
}

#[tokio::test(start_paused = true)]
async fn half_written_file_changes_nothing_and_is_reported() {
    let site = Site::new().await;
    let key = site.a.trust().fingerprint();
    let renewed = text_of_a(&site.ca);
    let list = site.ca.revoke(&[site.peers[0].1.serial]);
    for (name, text, whole) in [("revoked.pem", &list, site.ca.revoke(&[])), ("a.node", &renewed, renewed.clone())] {
        for len in (0..text.len() - 2).step_by(text.len() / 12) {
            site.write(name, &text[..len]);
            assert_eq!(site.accepted().await, [true, true]);
            assert_eq!(site.a.trust().fingerprint(), key);
            assert!(site.fault().is_some_and(|fault| fault.contains(name)), "{len} bytes: {:?}", site.fault());
        }
        site.write(name, &whole);
        until("the fault ends", || site.fault().is_none()).await;
    }
    assert_ne!(site.a.trust().fingerprint(), key);
}

#[tokio::test(start_paused = true)]
async fn damaged_file_delays_no_change_of_the_other_one() {
    let site = Site::new().await;
    let foreign = text_of_a(&Ca::root("other")).replace(A, "z@10.0.0.9");
    for (damaged, peer) in [("DISTRIBUTE_NODE", 0), (&*foreign.replace("DISTRIBUTE_CA_", "#"), 1)] {
        site.write("a.node", damaged);
        site.revoke(&[peer]);
        assert!(!site.accepted().await[peer]);
    }

    let key = site.a.trust().fingerprint();
    site.write("revoked.pem", "-----BEGIN X509 CRL-----");
    site.write("a.node", &text_of_a(&site.ca));
    assert_eq!(site.accepted().await, [false, false]);
    assert_ne!(site.a.trust().fingerprint(), key);
    assert!(site.fault().is_some());
}

/// `EnvironmentFile` turns the relative line of a node file into a variable.
#[test]
fn relative_variable_needs_its_list() {
    let text = text_of_a(&Ca::root("shop"));
    let directory = tempfile::tempdir().unwrap();
    Node::from_file(write_secret(directory.path(), "a.node", &text)).map(drop).unwrap();
    let error = Node::from_settings(text.lines().filter_map(|line| line.split_once('='))).unwrap_err().to_string();
    assert!(error.starts_with("DISTRIBUTE_CRL") && error.contains("absolute path"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn lists_of_an_identity_are_watched() {
    let mut site = Site::new().await;
    site.a.shutdown().await;
    site.revoke(&[]);
    let own = sign(&site.ca, A);
    let identity = Identity::from_pem_bytes(site.ca.root_pem(), own.chain_pem(), own.key_pem());
    let identity = identity.crl_file(site.write("other.pem", &site.ca.revoke(&[]))).unwrap();
    let identity = identity.crl_file(site.directory.path().join("revoked.pem")).unwrap();
    site.a = start(&site.world, 1, Node::member(A, identity.certificate_names(CertificateNames::Uri))).await;
    assert_eq!(site.accepted().await, [true, true]);

    site.write("other.pem", "damaged");
    site.revoke(&[0]);
    assert_eq!(site.accepted().await, [false, true]);
    assert!(site.fault().unwrap().contains("other.pem"));
    site.write("other.pem", &site.ca.revoke(&[]));
    site.revoke(&[]);
    assert_eq!((site.accepted().await, site.fault()), ([false, true], None));
}
