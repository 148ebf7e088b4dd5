//! Statistics and metrics.

use kit::recorder::Recorder;
use kit::{World, ip, secs};
use tokio::time::sleep;

use crate::{Gap, PRICES};

#[tokio::test(start_paused = true)]
async fn gaps_and_lag_are_metrics() {
    let recorder = Recorder::default();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let gauge = |name| f64::from_bits(recorder.values()[&format!("distribute_feeds_{name} n@10.0.0.1:4370 prices")]);
    let world = World::new(1);
    let nodes = world.cluster(2).await;
    let mut values = PRICES.subscribe(&nodes[1], "*").await.unwrap().values();
    let publisher = PRICES.history_size(0).publisher(&nodes[0]).unwrap();
    sleep(secs(4)).await;
    world.network.cut(ip(1), ip(2));
    (0..7).for_each(|price| publisher.publish("k", &price).unwrap());
    sleep(secs(2)).await;
    assert_eq!(["lag", "history", "subscribers"].map(gauge), [7.0, 1.0, 1.0]);
    world.network.heal_all();
    assert_eq!(values.next().await, Some(Err(Gap::Overrun)));
    assert_eq!(recorder.values()["distribute_feeds_gaps_total n@10.0.0.2:4370 prices overrun"], 1);
    sleep(secs(6)).await;
    assert_eq!(gauge("lag"), 0.0);
    drop(publisher);
    sleep(secs(1)).await;
    assert_eq!(gauge("subscribers"), 0.0);

    let docs = include_str!("../../src/lib.rs");
    for name in recorder.values().keys().filter_map(|key| key.split(' ').next()) {
        assert!(!name.starts_with("distribute_feeds") || docs.contains(name), "the rustdoc lacks the metric {name}");
    }
}
