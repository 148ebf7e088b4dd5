//! A forwarder of TCP connections on loopback, like a load balancer or a NAT in front of a database.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering::SeqCst};

use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

pub(super) struct Proxy {
    pub(super) port: u16,
    target: AtomicU16,
    silenced: Notify,
}

impl Proxy {
    pub(super) async fn start(target: u16) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let proxy = Arc::new(Self { port, target: target.into(), silenced: Notify::new() });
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

    async fn forward(self: Arc<Self>, mut client: TcpStream) -> std::io::Result<()> {
        let mut server = TcpStream::connect(("127.0.0.1", self.target.load(SeqCst))).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        tokio::select! {
            biased;
            () = self.silenced.notified() => std::future::pending().await,
            copied = copy_bidirectional(&mut client, &mut server) => copied.map(drop),
        }
    }
}
