//! The same workloads with `nats-server` and async-nats.

use async_nats::{Client, Subject};
use futures_util::StreamExt;
pub(crate) use measure::nats_server::{Access, Server, find_server};

use crate::load::{Body, KEYS, Order, Pattern, Readers, Sender, Workload, call};

const SHOPS: &str = "shops";
const BACK: &str = "back";

pub(crate) async fn connect(access: Access, is_replica: bool) -> Client {
    let client = access.connect().await;
    if is_replica {
        let mut requests = client.queue_subscribe(SHOPS, SHOPS.to_owned()).await.unwrap();
        let client = client.clone();
        tokio::spawn(async move {
            while let Some(request) = requests.next().await {
                let order = Order::from_bytes(&request.payload);
                client.publish(request.reply.unwrap(), order.into_bytes()).await.unwrap();
            }
        });
    }
    client
}

pub(crate) async fn subscribe<B: Body>(client: &Client, workload: Workload, index: usize, readers: &mut Readers) {
    let subject = workload.subject();
    if workload.pattern == Pattern::Echo && index == 0 {
        let mut there = client.subscribe(subject.clone()).await.unwrap();
        let client = client.clone();
        tokio::spawn(async move {
            while let Some(message) = there.next().await {
                client.publish(BACK, Order::from_bytes(&message.payload).into_bytes()).await.unwrap();
            }
        });
    }
    for reader in 0..workload.readers(index) {
        let pattern = match workload.pattern {
            Pattern::Feed { .. } => "orders.*".to_owned(),
            Pattern::SendEach { mailboxes } => format!("{subject}.{}", index * mailboxes + reader),
            _ => subject.clone(),
        };
        readers.add(client.subscribe(pattern).await.unwrap().map(|message| B::read(&message.payload)));
    }
    // The response shows that the server has the subscriptions.
    client.request(SHOPS, Order::new(0).into_bytes()).await.unwrap();
}

pub(crate) fn sender<B: Body>(client: Client, workload: Workload) -> Sender {
    Box::new(move |count| tokio::spawn(send::<B>(client.clone(), workload, count)))
}

async fn send<B: Body>(client: Client, workload: Workload, count: u64) -> u64 {
    let message = B::source(workload.form);
    let subject = Subject::from(workload.subject());
    let numbered = |prefix: &str, len| Vec::from_iter((0..len).map(|at| Subject::from(format!("{prefix}.{at}"))));
    match workload.pattern {
        Pattern::Service { callers } | Pattern::GroupCall { callers } => {
            let echo = move |order: Order| {
                let client = client.clone();
                async move { Some(Order::from_bytes(&client.request(SHOPS, order.into_bytes()).await.ok()?.payload)) }
            };
            return call(callers, count, echo).await;
        }
        Pattern::Echo => {
            let mut back = client.subscribe(BACK).await.unwrap();
            for number in 0..count {
                client.publish(subject.clone(), Order::new(number).into_bytes()).await.unwrap();
                assert_eq!(Order::from_bytes(&back.next().await.unwrap().payload).remaining(), number);
            }
            return count;
        }
        Pattern::Feed { .. } => {
            for (remaining, key) in (0..count).rev().zip(numbered("orders", KEYS).iter().cycle()) {
                client.publish(key.clone(), message(remaining).into_bytes()).await.unwrap();
            }
        }
        Pattern::SendEach { .. } => {
            let readers = numbered(&subject, workload.all_readers());
            for remaining in (0..count).rev() {
                for reader in &readers {
                    client.publish(reader.clone(), message(remaining).into_bytes()).await.unwrap();
                }
            }
        }
        Pattern::Send | Pattern::SendAll { .. } | Pattern::Broadcast { .. } => {
            for remaining in (0..count).rev() {
                client.publish(subject.clone(), message(remaining).into_bytes()).await.unwrap();
            }
        }
    }
    0
}
