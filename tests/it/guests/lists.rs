//! The health of a gate whose revocations may be outdated.

use std::time::{Duration, UNIX_EPOCH};

use distribute::membership::Health;
use kit::log::Log;

use super::*;

const LOSS: &str = "revocations were lost or lowered";

/// The times are microseconds.
fn list(entries: &[(&str, u64)]) -> Revocations {
    let mut list = Revocations::default();
    for (name, until) in entries {
        list.revoke(&name.parse().unwrap(), UNIX_EPOCH + Duration::from_micros(*until));
    }
    list
}

fn reports(gate: &Gate, text: &str) -> bool {
    let Health::Degraded(issues) = gate.node().health() else { return false };
    issues[0].to_string().contains(text) && gate.stats().revocations_error.unwrap().contains(text)
}

#[tokio::test(start_paused = true)]
async fn lost_or_lowered_entry_degrades_the_gate_for_ten_minutes() {
    let (log, _guard) = Log::capture(tracing::Level::WARN);
    let site = Site::start(1, 1).await;
    let gate = &site.gates[0];
    let full = list(&[("a@b", 5), ("c@d", 5)]);
    gate.set_revocations(list(&[("a@b", 4)]));
    for weaker in [list(&[("a@b", 5), ("c@d", 4)]), list(&[("a@b", 5), ("e@f", 9)])] {
        gate.set_revocations(full.clone());
        assert_eq!(gate.node().health(), Health::Healthy);
        gate.set_revocations(weaker.clone());
        sleep(secs(599)).await;
        gate.set_revocations(weaker);
        assert!(reports(gate, "c@d"));
        sleep(secs(1)).await;
        assert_eq!(gate.node().health(), Health::Healthy);
    }
    assert_eq!(log.with_message(LOSS).len(), 2);
}

#[tokio::test(start_paused = true)]
async fn older_file_and_unreachable_source_are_reported_separately() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("revoked.txt");
    let mut site = Site::start(1, 0).await;
    list(&[("a@b", 5)]).save(&path).unwrap();
    let gate = site.add(site.gate_builder(0).revocation_file(&path)).await;
    gate.set_revocations_error("no host");
    list(&[]).save(&path).unwrap();
    until("the gate reads the older file", || reports(&gate, "a@b")).await;
    assert!(reports(&gate, "no host"));
    gate.set_revocations(list(&[]));
    assert!(reports(&gate, "a@b") && !reports(&gate, "no host"));
}

#[tokio::test(start_paused = true)]
async fn source_that_ends_with_the_member_is_no_error() {
    let (log, _guard) = Log::capture(tracing::Level::ERROR);
    let site = Site::start(1, 1).await;
    let gate = &site.gates[0];
    gate.set_revocations_error("no host");
    gate.member().shutdown().await;
    gate.set_revocations_error("shutdown");
    assert_eq!(log.lines().len(), 1, "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn gate_that_is_cut_off_keeps_its_list_until_the_next_one() {
    let site = Site::start(1, 1).await;
    let gate = &site.gates[0];
    let credential = meter("pump@site").issue(&site.cookie).unwrap();
    let list = revoked(credential.name());
    gate.set_revocations(list.clone());
    gate.set_revocations_error("no host");
    assert_eq!(failure(site.guest_builder(&credential)).await, ConnectError::Guest(GuestRefusal::Revoked));
    sleep(secs(700)).await;
    assert!(reports(gate, "cut off from its list: no host"));
    gate.set_revocations(list);
    assert_eq!(gate.node().health(), Health::Healthy);
}

/// Like a mount, the path of a descriptor keeps leading to the old file. It needs no privileges.
#[cfg(target_os = "linux")]
#[tokio::test(start_paused = true)]
async fn file_that_was_replaced_outside_of_its_mount_degrades_the_gate() {
    use std::os::fd::AsRawFd;

    let file = tempfile::NamedTempFile::new().unwrap();
    list(&[]).save(&file).unwrap();
    let mounted = std::fs::File::open(&file).unwrap();
    let mut site = Site::start(1, 0).await;
    let gate = site.add(site.gate_builder(0).revocation_file(format!("/proc/self/fd/{}", mounted.as_raw_fd()))).await;
    assert_eq!(gate.node().health(), Health::Healthy);
    list(&[("a@b", 5)]).save(&file).unwrap();
    until("the gate notices it", || reports(&gate, "mount its directory")).await;
}
