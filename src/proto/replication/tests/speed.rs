//! Replication of a large log.

use super::*;
use crate::util::clock::thread_cpu_time;

/// A new peer receives 50,000 names in frames of at most 48 KiB, and in linear time.
#[test]
#[ignore = "slow"]
fn large_log_is_sent_in_small_frames_in_linear_time() {
    const COUNT: u64 = 50_000;
    let limits = Limits { max_owner: 100_000, max_total: 1_000_000, ..LIMITS };
    let mut net = Net::new(&["a", "b"], limits, 1);
    (0..COUNT).for_each(|n| net.write("a", "", name(&format!("some-service/{n}")), bound(n)));
    net.changes.clear();
    let start = thread_cpu_time();
    net.connect_all(&[("a", "b")]);
    let mut longest = 0;
    loop {
        let in_flight = net.channels.values().flatten().map(size);
        longest = in_flight.max().unwrap_or_default().max(longest);
        if !net.deliver() {
            break;
        }
    }
    let took = thread_cpu_time() - start;
    assert!(longest <= 49 * 1024, "a frame of {longest} bytes");
    assert_eq!(net.node("b").visible("", &id("a")).count() as u64, COUNT);
    assert_eq!(net.entries as u64, COUNT, "each is sent once");
    assert!(net.changes.iter().all(|(_, change)| change.cause == ChangeCause::Synced));
    // Linear time takes about a second without optimization, and quadratic time takes minutes.
    assert!(took < Duration::from_secs(20), "{took:?}");

    // A write costs the same in a large log as in a small one.
    (net.bytes, net.entries) = (0, 0);
    net.write("a", "", name("one-more"), bound(1));
    net.write("a", "", name("some-service/7"), gone());
    net.settle();
    assert_eq!(net.entries, 2);
    assert!(net.bytes < 400, "{} bytes", net.bytes);
}
