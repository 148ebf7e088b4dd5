//! A UDP proxy on loopback that tracks flows, like a load balancer or the proxy of Docker.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::UdpSocket;
use tokio::task::JoinSet;

/// Address from which the proxy sends responses.
pub enum Source {
    Dialled,
    Other,
}

pub struct Proxy {
    pub address: SocketAddr,
    _task: JoinSet<()>,
}

impl Proxy {
    /// `select` returns the destination for each new sender.
    pub async fn start(source: Source, mut select: impl FnMut(SocketAddr) -> SocketAddr + Send + 'static) -> Self {
        let front = bind().await;
        let address = front.local_addr().unwrap();
        let responder = match source {
            Source::Dialled => front.clone(),
            Source::Other => bind().await,
        };
        let forward = async move {
            let mut flows = HashMap::new();
            let mut tasks = JoinSet::new();
            let mut packet = vec![0; 1 << 16];
            loop {
                let Ok((length, sender)) = front.recv_from(&mut packet).await else { continue };
                if let Entry::Vacant(flow) = flows.entry(sender) {
                    let back = flow.insert(bind().await);
                    back.connect(select(sender)).await.unwrap();
                    tasks.spawn(respond(back.clone(), responder.clone(), sender));
                }
                let _ = flows[&sender].send(&packet[..length]).await;
            }
        };
        Self { address, _task: JoinSet::from_iter([forward]) }
    }
}

async fn bind() -> Arc<UdpSocket> {
    Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap())
}

async fn respond(back: Arc<UdpSocket>, responder: Arc<UdpSocket>, sender: SocketAddr) {
    let mut packet = vec![0; 1 << 16];
    while let Ok(length) = back.recv(&mut packet).await {
        let _ = responder.send_to(&packet[..length], sender).await;
    }
}
