//! The same workloads with `nats-server` and async-nats.

use async_nats::{Client, Subject};
use futures_util::{Stream, StreamExt};
pub(crate) use measure::nats_server::{Access, Server, find_server};

use crate::load::{Body, Order, Pattern, Workload, call};

const SHOPS: &str = "shops";

pub(crate) async fn connect(access: Access, is_replica: bool) -> Client {
    let client = access.connect().await;
    if is_replica {
        let mut requests = client.queue_subscribe(SHOPS, SHOPS.to_owned()).await.unwrap();
        let client = client.clone();
        tokio::spawn(async move {
            while let Some(request) = requests.next().await {
                let order = Order::from_bytes(&request.payload);
                client.publish(request.reply.unwrap(), order.to_bytes().into()).await.unwrap();
            }
        });
    }
    client
}

pub(crate) async fn subscribe<B: Body>(client: &Client, workload: Workload) -> impl Stream<Item = B> + use<B> {
    let subscription = client.subscribe(workload.subject()).await.unwrap();
    // The response shows that the server has the subscription.
    client.request(SHOPS, Order::new(0).to_bytes().into()).await.unwrap();
    subscription.map(|message| B::from_bytes(&message.payload))
}

/// Returns the number of responses.
pub(crate) async fn send<B: Body>(client: Client, workload: Workload, count: u64) -> u64 {
    if let Pattern::Service { callers } | Pattern::GroupCall { callers } = workload.pattern {
        let echo = move |order: Order| {
            let client = client.clone();
            async move { Some(Order::from_bytes(&client.request(SHOPS, order.to_bytes().into()).await.ok()?.payload)) }
        };
        return call(callers, count, echo).await;
    }
    let subject = Subject::from(workload.subject());
    for remaining in (0..count).rev() {
        client.publish(subject.clone(), B::new(remaining).to_bytes().into()).await.unwrap();
    }
    0
}
