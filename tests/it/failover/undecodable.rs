//! Requests whose value a replica cannot decode.

use std::num::NonZeroU8;

use distribute::{Message, Method, Node};
use kit::{millis, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{Cluster, REPLICAS};

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "order")]
struct Order(u8);

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "order")]
struct CheckedOrder(NonZeroU8);

fn serve<Q: Message>(cluster: &Cluster, number: usize, time: u64) {
    let handler = move |_: Q| async move {
        sleep(millis(time)).await;
        Ok::<_, ()>(number)
    };
    cluster.replicas[number].handle(Method::new("order"), handler).unwrap();
}

fn order(count: u8) -> impl Fn(&Node) -> distribute::rpc::Call<Order, Result<usize, ()>> {
    move |node| node.call(REPLICAS, Method::new("order"), Order(count))
}

#[tokio::test(start_paused = true)]
async fn request_that_no_replica_decodes_does_not_move_calls_to_a_slow_one() {
    let cluster = Cluster::start(3, 1).await;
    for (number, time) in [500, 5, 5].into_iter().enumerate() {
        serve::<CheckedOrder>(&cluster, number, time);
    }
    cluster.load(millis(50), secs(10), order(1)).await;
    let (good, bad) =
        tokio::join!(cluster.load(millis(50), secs(10), order(1)), cluster.load(millis(30), secs(10), order(0)));
    assert_eq!((good.failed(), bad.percent(None)), (0, 100.0));
    assert!(good.percent(Some(0)) < 3.0, "{}", good.percent(Some(0)));
    assert!(good.percent(Some(1)).min(good.percent(Some(2))) > 35.0);
}

#[tokio::test(start_paused = true)]
async fn replica_that_alone_cannot_decode_is_avoided() {
    let cluster = Cluster::start(2, 1).await;
    serve::<CheckedOrder>(&cluster, 0, 5);
    serve::<Order>(&cluster, 1, 5);
    assert_eq!(cluster.load(millis(10), secs(5), order(0)).await.failed(), 0);
    let rejected = cluster.replicas[0].stats().methods.iter().find(|method| method.name == "order").unwrap().calls;
    assert!((1..10).contains(&rejected), "{rejected}");
}
