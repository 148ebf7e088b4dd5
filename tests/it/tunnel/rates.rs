//! Small calls beside a transfer. The stream beneath the tunnel can hold 4 MiB, like a proxy.

use kit::transfer::{Load, Transfer, call_for, path};
use kit::{millis, secs};
use tokio::time::sleep;

use super::{OFFICE, Site};

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn download_fills_the_path_but_not_its_buffers() {
    // The path in Mbit/s, milliseconds and as a probability; then the least rate, and the longest median call.
    for (mbit, rtt, loss, least_mbit, longest) in
        [(20, 40, 0.0, 17.0, 120), (20, 150, 0.0, 15.0, 250), (1, 40, 0.0, 0.8, 300), (20, 40, 0.01, 2.5, 200)]
    {
        let site = Site::new(3).await;
        let builder = site.distant(OFFICE).tunnel(super::URL);
        site.set_path(OFFICE, &path(mbit, millis(rtt)).loss(loss));
        let node = builder.start().await.unwrap();
        node.ready().await.unwrap();
        let member = &site.members[2];
        let mut download = Transfer::start(member, &node, Load::Stream);
        sleep(secs(4)).await;
        let before = download.received();
        let calls = call_for(&node, member, secs(10)).await;
        let rate = (download.received() - before) as f64 * 8.0 / 10e6;
        let median = calls[calls.len() / 2];
        println!("{mbit} Mbit/s, {rtt} ms, loss {loss}: {rate:.1} Mbit/s, median call {median:?}");
        assert!(rate >= least_mbit && median <= millis(longest));
        assert!(site.members.iter().chain([&node]).all(|node| node.stats().membership.suspicions == 0));
    }
}
