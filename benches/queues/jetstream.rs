//! A stream in files, with a durable consumer that acknowledges each message. It has no ids, and no order per key.

use std::path::Path;
use std::sync::Arc;

use async_nats::Client;
use futures_util::StreamExt;
use measure::nats_server::{Server, ask_jetstream};
use serde_json::json;
use tokio::sync::Semaphore;

use crate::{BODY, Handled, send_all};

pub(crate) struct JetStream {
    client: Client,
    pub(crate) handled: Handled,
    _server: Server,
}

impl JetStream {
    pub(crate) async fn start(program: &Path, settings: &str) -> Self {
        let server = Server::start(program, settings);
        let client = server.access.clone().connect().await;
        let mut jobs = client.subscribe("jobs").await.unwrap();
        ask_jetstream(&client, "STREAM.CREATE.orders", json!({ "name": "orders", "storage": "file" })).await;
        let config = json!({ "durable_name": "billing", "deliver_subject": "jobs", "ack_policy": "explicit" });
        ask_jetstream(
            &client,
            "CONSUMER.DURABLE.CREATE.orders.billing",
            json!({ "stream_name": "orders", "config": config }),
        )
        .await;
        let stream = Self { client: client.clone(), handled: Arc::new(Semaphore::new(0)), _server: server };
        let handled = stream.handled.clone();
        tokio::spawn(async move {
            while let Some(job) = jobs.next().await {
                client.publish(job.reply.unwrap(), "+ACK".into()).await.unwrap();
                handled.add_permits(1);
            }
        });
        stream
    }

    pub(crate) async fn send(&self, count: u32) {
        let client = self.client.clone();
        let send =
            async move |_| assert!(client.request("orders", BODY).await.unwrap().payload.starts_with(br#"{"stream""#));
        send_all(count, send).await;
    }
}
