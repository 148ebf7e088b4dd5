//! Three servers of etcd with their defaults and without TLS, and a client of their leader.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use measure::hosts;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use crate::load::BODY;

pub(crate) const MISSING: &str = "etcd is missing; on Debian and Ubuntu, run `sudo apt-get install etcd-server`";

#[derive(prost::Message)]
struct Put {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: distribute::Bytes,
}

#[derive(prost::Message)]
struct MemberStatus {
    #[prost(message, required, tag = "1")]
    header: Header,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(prost::Message)]
struct Header {
    #[prost(uint64, tag = "2")]
    member: u64,
}

pub(crate) fn version() -> Option<String> {
    let output = Command::new("etcd").arg("--version").output().ok()?.stdout;
    Some(String::from_utf8_lossy(&output).lines().next()?.replace(" Version:", ""))
}

#[derive(Clone)]
pub(crate) struct Client(tonic::client::Grpc<Channel>);

impl Client {
    async fn call<Q, R>(&mut self, path: &'static str, request: Q) -> Result<R, Status>
    where
        Q: prost::Message + 'static,
        R: prost::Message + Default + 'static,
    {
        self.0.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(self.0.unary(Request::new(request), path.parse().unwrap(), ProstCodec::default()).await?.into_inner())
    }

    pub(crate) async fn put(mut self, key: u64) {
        self.call("/etcdserverpb.KV/Put", Put { key: key.to_string(), value: BODY }).await.unwrap()
    }

    async fn is_at_leader(&mut self) -> bool {
        let status = self.call("/etcdserverpb.Maintenance/Status", ()).await;
        status.is_ok_and(|status: MemberStatus| status.header.member == status.leader)
    }
}

/// A process that is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) struct Etcd {
    pub(crate) client: Client,
    _servers: [Server; 3],
    _files: TempDir,
}

impl Etcd {
    pub(crate) async fn start() -> Self {
        let files = TempDir::new().unwrap();
        let url =
            |_| format!("http://{}:{}", hosts::far_address(), kit::ports::reserve_address(hosts::own_address()).port());
        let for_clients: [String; 3] = std::array::from_fn(url);
        let for_peers: [String; 3] = std::array::from_fn(url);
        let cluster = [0, 1, 2].map(|at| format!("{at}={}", for_peers[at])).join(",");
        let servers = [0, 1, 2].map(|at| {
            let mut command = hosts::far_command(Path::new("etcd"));
            command.args(["--name", &at.to_string(), "--initial-cluster", &cluster]);
            command.args(["--listen-client-urls", &for_clients[at], "--advertise-client-urls", &for_clients[at]]);
            command.args(["--listen-peer-urls", &for_peers[at], "--initial-advertise-peer-urls", &for_peers[at]]);
            command.arg("--data-dir").arg(files.path().join(at.to_string()));
            Server(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
        });
        let client = timeout(Duration::from_secs(30), find_leader(&for_clients)).await.expect("etcd elects a leader");
        Self { client, _servers: servers, _files: files }
    }
}

async fn find_leader(urls: &[String]) -> Client {
    loop {
        for url in urls {
            let mut client =
                Client(tonic::client::Grpc::new(Endpoint::from_shared(url.clone()).unwrap().connect_lazy()));
            if client.is_at_leader().await {
                return client;
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
}
