//! Tests for copies of secrets in the memory of a process that has started nodes.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt};

use data_encoding::HEXLOWER;

use super::*;
use crate::id::ClusterName;
use crate::identity::{CertificateNames, ClusterKeys, Identity};

/// Input of the searched process: the path of the cookie file, and the secrets by name. These are inverted, so that
/// they do not count as copies.
const COOKIE: &str = "DISTRIBUTE_TEST_COOKIE";
const SECRETS: &str = "DISTRIBUTE_TEST_SECRETS";

const KEY: &str = "certs/a@127.0.0.1.key";

/// Only the keys of the HELLO proofs are still in use, with one copy for each node.
#[test]
fn secrets_leave_no_copies_in_memory() {
    check_memory_with(&Cookie::generate());
}

#[test]
fn passphrases_leave_no_copies_in_memory() {
    check_memory_with(&Cookie::from_passphrase("pk0-long enough for a test").unwrap());
}

fn check_memory_with(cookie: &Cookie) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cookie");
    fs::write(&path, cookie.reveal()).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    let keys = ClusterKeys::derive(cookie, &ClusterName::default());
    let pem: String = fs::read_to_string(KEY).unwrap().lines().filter(|line| !line.starts_with('-')).collect();
    let der = data_encoding::BASE64.decode(pem.as_bytes()).unwrap();
    // An ECPrivateKey of P-256 (RFC 5915): version 1, then an octet string of 32 bytes.
    let at = der.windows(5).position(|window| window == [2, 1, 1, 4, 32]).unwrap() + 5;
    let (bytes, text) = (cookie.bytes(), cookie.reveal());
    let secrets: [(&str, &[u8]); 5] = [
        ("cookie", &bytes),
        ("text of the cookie", &text.as_bytes()[4..]),
        ("seed of the authority", &keys.ca_seed[..]),
        ("key of proofs", keys.hello.bytes()),
        ("private key", &der[at..at + 32]),
    ];
    let inverted = |secret: &[u8]| HEXLOWER.encode(&secret.iter().map(|byte| !byte).collect::<Vec<_>>());
    let secrets: Vec<_> = secrets.iter().map(|(name, secret)| format!("{name}={}", inverted(secret))).collect();
    run_alone("peer_tests::secrets::memory_after_start", |command| {
        command.env(COOKIE, &path).env(SECRETS, secrets.join(",")).env("DISTRIBUTE_ALLOW_PASSPHRASE", "true")
    });
}

#[tokio::test(start_paused = true)]
async fn memory_after_start() {
    let (Some(path), Ok(secrets)) = (std::env::var_os(COOKIE), std::env::var(SECRETS)) else { return };
    let secrets = secrets.split(',').map(|secret| secret.split_once('=').unwrap());
    let secrets: Vec<_> = secrets.map(|(name, hex)| (name, HEXLOWER.decode(hex.as_bytes()).unwrap())).collect();
    drop(ClusterKeys::derive(&Cookie::load(&path).unwrap(), &ClusterName::default()));
    assert_eq!(search(&secrets), HashMap::new(), "after the keys are derived and dropped");
    if Cookie::load(&path).unwrap().needs_stretching() {
        // Each derivation would take a second of CPU time, and does not change how the keys are used.
        return;
    }

    let network = Network::new(7);
    let start = async |name: &str, ip: [u8; 4], identity: Identity| {
        Node::member(name, identity).network(&network.host(ip)).start().await.unwrap()
    };
    let a = start("a@10.0.0.1:4370", [10, 0, 0, 1], Identity::cookie(Cookie::load(&path).unwrap())).await;
    let b = start("b@10.0.0.2:4370", [10, 0, 0, 2], Identity::cookie(Cookie::load(&path).unwrap())).await;
    b.connect(a.name()).await.unwrap();
    let certified = Identity::from_pem_shared("certs/ca.pem", "certs/a@127.0.0.1.pem", KEY).unwrap();
    let _c = start("a@127.0.0.1:4370", [127, 0, 0, 1], certified.certificate_names(CertificateNames::Uri)).await;
    let copies = search(&secrets);
    assert_eq!(copies, HashMap::from([("key of proofs", 2)]), "after nodes have started");
}

/// Counts the copies of secrets in all writable memory of this process. The secrets are passed inverted.
fn search<'a>(secrets: &[(&'a str, Vec<u8>)]) -> HashMap<&'a str, usize> {
    let memory = File::open("/proc/self/mem").unwrap();
    let mut copies = HashMap::new();
    // An address can be read twice: chunks overlap, and the kernel repeats a mapping that grows while it is listed.
    let mut counted = HashSet::new();
    let mut bytes = vec![0; 1 << 20];
    // The buffer itself is skipped, because it contains the memory that was read before.
    let own = bytes.as_ptr() as usize..bytes.as_ptr() as usize + bytes.len();
    let is_first: Vec<bool> = (0..=255u8).map(|byte| secrets.iter().any(|(_, secret)| secret[0] == !byte)).collect();
    for line in fs::read_to_string("/proc/self/maps").unwrap().lines() {
        let (range, rest) = line.split_once(' ').unwrap();
        let (start, end) = range.split_once('-').unwrap();
        let [mut start, end] = [start, end].map(|address| usize::from_str_radix(address, 16).unwrap());
        if !rest.starts_with("rw") {
            continue;
        }
        while start < end {
            let len = bytes.len().min(end - start);
            // Some pages of the kernel cannot be read.
            let Ok(read) = memory.read_at(&mut bytes[..len], start as u64) else { break };
            for at in (0..read).filter(|at| is_first[usize::from(bytes[*at])] && !own.contains(&(start + at))) {
                for (name, secret) in secrets {
                    let found = bytes[at..read].get(..secret.len());
                    if found.is_some_and(|found| found.iter().zip(secret).all(|(found, secret)| *found == !secret))
                        && counted.insert((*name, start + at))
                    {
                        *copies.entry(*name).or_default() += 1;
                    }
                }
            }
            // Consecutive chunks overlap, because a secret may cross their boundary.
            start += if start + read == end { read } else { read.saturating_sub(64).max(1) };
        }
    }
    copies
}
