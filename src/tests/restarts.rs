//! A node whose process was killed and started again.

use tokio::time::Instant;

use super::*;

/// A restarted node is reachable at once, even if it contacts no other node: it resets the connections of its earlier
/// generation, whichever side dialled them.
#[tokio::test(start_paused = true)]
async fn restarted_node_resets_old_connections() {
    for has_dialled in [true, false] {
        let network = Network::new(1);
        let cookie = Cookie::generate();
        let start = async |name: &str, host: u8| {
            let host = network.host([10, 0, 0, host]);
            Node::builder(name).cookie(cookie.clone()).network(&host).start().await.unwrap()
        };
        let (a, killed) = (start("a@10.0.0.1", 1).await, start("b@10.0.0.2", 2).await);
        let (dialler, other) = if has_dialled { (&killed, &a) } else { (&a, &killed) };
        dialler.connect(other.name()).await.unwrap();
        sleep(secs(1)).await;

        let nowhere = network.host([10, 0, 0, 99]);
        network.partition(&[nowhere.ip()], &[a.local_addr().ip(), killed.local_addr().ip()]);
        killed.shared().endpoint().unwrap().vanish(&nowhere);
        sleep(Duration::from_millis(10)).await;
        let restarted = start("b@10.0.0.2", 2).await;
        restarted.handle(DOUBLE, |n| async move { 2 * n }).unwrap();

        let started = Instant::now();
        while a.call(restarted.name(), DOUBLE, 2).await != Ok(4) {}
        assert!(started.elapsed() < secs(1), "{:?}, dialled by the killed node: {has_dialled}", started.elapsed());
    }
}
