//! A forwarder of TCP connections on loopback, like a load balancer or a NAT in front of a database.

use std::sync::atomic::{AtomicU16, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::io::{AsyncReadExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

pub(super) struct Proxy {
    pub(super) port: u16,
    target: AtomicU16,
    /// Number of bytes in one direction after which the next connection falls silent.
    limit: AtomicU64,
    silenced: Notify,
    handshake_delay: OnceLock<Duration>,
}

impl Proxy {
    pub(super) async fn start(target: u16) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let proxy = Arc::new(Self {
            port,
            target: target.into(),
            limit: u64::MAX.into(),
            silenced: Notify::new(),
            handshake_delay: OnceLock::new(),
        });
        let accepting = proxy.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(accepting.clone().forward(client));
            }
        });
        proxy
    }

    /// Sends new connections to another port.
    pub(super) fn redirect(&self, target: u16) {
        self.target.store(target, SeqCst);
    }

    /// Stops the traffic of the open connections, without closing them.
    pub(super) fn silence(&self) {
        self.silenced.notify_waiters();
    }

    pub(super) fn limit_next(&self, bytes: u64) {
        self.limit.store(bytes, SeqCst);
    }

    pub(super) fn delay_handshakes(&self, delay: Duration) {
        self.handshake_delay.set(delay).unwrap();
    }

    async fn forward(self: Arc<Self>, mut client: TcpStream) -> std::io::Result<()> {
        if let Some(delay) = self.handshake_delay.get() {
            tokio::time::sleep(*delay).await;
        }
        let mut server = TcpStream::connect(("127.0.0.1", self.target.load(SeqCst))).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let limit = self.limit.swap(u64::MAX, SeqCst);
        let (requests, mut to_client) = client.split();
        let (responses, mut to_server) = server.split();
        let [mut requests, mut responses] = [requests, responses].map(|half| half.take(limit));
        let is_silent = tokio::select! {
            biased;
            () = self.silenced.notified() => true,
            copied = copy(&mut requests, &mut to_server) => copied? == limit,
            copied = copy(&mut responses, &mut to_client) => copied? == limit,
        };
        if is_silent { std::future::pending().await } else { Ok(()) }
    }
}
