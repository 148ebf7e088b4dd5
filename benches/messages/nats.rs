//! The same workloads with `nats-server` and async-nats.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use async_nats::{Client, ConnectOptions, Subject};
use futures_util::{Stream, StreamExt};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::hosts;
use crate::load::{Body, Order, Pattern, Workload, call};

const SHOPS: &str = "shops";

/// Number of unread messages of a subscription. It takes a whole round, because NATS drops further ones.
const SUBSCRIPTION_CAPACITY: usize = 1 << 24;

/// Returns the program and its version.
pub(crate) fn find_server() -> Option<(&'static Path, String)> {
    // Debian's directory is not in the path of ordinary users.
    ["nats-server", "/usr/sbin/nats-server"].into_iter().find_map(|program| {
        let version = Command::new(program).arg("--version").output().ok()?.stdout;
        Some((Path::new(program), String::from_utf8_lossy(&version).trim().replace(": v", " ")))
    })
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Access {
    address: String,
    certificate: PathBuf,
}

/// A running server, which is killed on drop.
pub(crate) struct Server {
    process: Child,
    pub(crate) access: Access,
    _files: TempDir,
}

impl Server {
    pub(crate) fn id(&self) -> u32 {
        self.process.id()
    }

    pub(crate) fn start(program: &Path) -> Self {
        let host = hosts::far_address().to_string();
        let identity = rcgen::generate_simple_self_signed([host.clone()]).unwrap();
        let files = TempDir::new().unwrap();
        let [certificate, key] = ["certificate.pem", "key.pem"].map(|name| files.path().join(name));
        std::fs::write(&certificate, kit::ca::pem("CERTIFICATE", identity.cert.der())).unwrap();
        std::fs::write(&key, kit::ca::pem("PRIVATE KEY", &identity.signing_key.serialize_der())).unwrap();
        let mut command = hosts::far_command(program);
        command
            .args(["--addr", &host, "--port", "-1", "--tls", "--tlscert"])
            .arg(&certificate)
            .arg("--tlskey")
            .arg(key);
        command.args(["--jetstream", "--store_dir"]).arg(files.path());
        let mut process = command.stderr(Stdio::piped()).spawn().unwrap();
        let mut log = BufReader::new(process.stderr.take().unwrap()).lines().map_while(Result::ok);
        let address = log.find_map(|line| Some(line.split_once("client connections on ")?.1.to_owned()));
        std::thread::spawn(|| log.filter(|line| !line.contains("[INF]")).for_each(|line| eprintln!("{line}")));
        Self { process, access: Access { address: address.expect("nats-server starts"), certificate }, _files: files }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub(crate) async fn connect(access: Access, is_replica: bool) -> Client {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let options = ConnectOptions::new().require_tls(true).add_root_certificates(access.certificate);
    let client = options.subscription_capacity(SUBSCRIPTION_CAPACITY).connect(access.address).await.unwrap();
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
