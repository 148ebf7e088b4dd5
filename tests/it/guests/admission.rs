//! Gates that start, and guests that share their address with strangers.

use super::*;

#[tokio::test(start_paused = true)]
async fn no_call_arrives_before_its_method() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("revoked.txt");
    Revocations::default().save(&path).unwrap();
    for (is_closed, delay, is_early) in [(true, 30, false), (false, 9, false), (false, 30, true)] {
        let mut site = Site::start(1, 0).await;
        let builder = site.gate_builder(0).revocation_file(&path);
        let gate = if is_closed { builder.closed() } else { builder }.start().await.unwrap();
        site.gates.push(gate.clone());
        let guest = site.guest_builder(&meter("pump@site").issue(&site.cookie).unwrap()).start().await.unwrap();
        let call = tokio::spawn(guest.call(GATE, WHO, ()).timeout(secs(60)).into_future());
        sleep(secs(delay)).await;
        assert_eq!(guest.is_ready(), is_early);
        assert_eq!(gate.node().health().is_healthy(), !is_closed);
        assert!(gate.stats().refusals.contains_key("not_open"));
        serve(gate.node());
        if is_closed {
            gate.open();
        }
        assert_eq!(call.await.unwrap().is_err(), is_early);
    }
}

#[tokio::test(start_paused = true)]
async fn failures_before_a_short_session_do_not_delay_the_next_one() {
    let mut site = Site::start(1, 0).await;
    let gate = site.add(site.gate_builder(0).closed()).await;
    let guest = site.guest_builder(&meter("pump@site").issue(&site.cookie).unwrap()).start().await.unwrap();
    sleep(secs(30)).await;
    gate.open();
    until("the guest is connected", || gate.guests().len() == 1).await;
    gate.node().disconnect(guest.name()).await;
    within(secs(1), until("it is back", || guest.stats().events.sessions_started == 2)).await;
}

#[cfg(feature = "full")]
#[tokio::test(start_paused = true)]
async fn first_valid_guest_passes_throttled_strangers_at_its_address() {
    let site = Site::start(1, 1).await;
    let old = meter("old@site").issue(&Cookie::generate()).unwrap();
    let mut strangers = Vec::new();
    for _ in 0..160 {
        strangers.push(site.guest_builder(&old).start().await.unwrap());
        sleep(kit::millis(5)).await;
    }
    within(kit::millis(100), site.guest(meter("pump@site"))).await;
    let counters = site.gates[0].node().stats().admission;
    assert!((100..150).contains(&counters.failed) && counters.ignored_throttled > 0, "{counters:?}");
}
