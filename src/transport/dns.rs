//! Lookups of DNS names.
//!
//! The resolver of the system repeats a lost query only after 5 s, which is as long as a dial may take. A lookup is
//! therefore started again after [`REPEAT_DELAY`], and a result that comes too late is kept for the next caller.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::{Kind, Network};
use crate::error::ConnectError;
use crate::util::sync::lock;
use crate::util::tasks::spawn_boxed;

/// Time without a result after which a lookup is started again, in parallel.
const REPEAT_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of parallel lookups for one caller.
const MAX_ATTEMPTS: usize = 3;

/// Time after which a lookup is cancelled, and after which a late result is discarded.
const MAX_AGE: Duration = Duration::from_secs(60);

/// Maximum number of late results.
const MAX_LATE: usize = 1024;

/// Maximum number of simultaneous DNS lookups of a process.
const MAX_LOOKUPS: usize = 512;

/// Results that no caller has received, by host and port, with the time of their arrival.
type LateResults = BTreeMap<(String, u16), (Instant, Vec<SocketAddr>)>;

/// Resolver of one node. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Resolver {
    network: Network,
    late: Arc<Mutex<LateResults>>,
}

impl Resolver {
    pub(crate) fn new(network: Network) -> Self {
        Self { network, late: Arc::default() }
    }

    /// Returns the current addresses of a host, or none if the name does not exist. Waits for at most `limit`.
    pub(crate) async fn resolve(
        &self,
        host: &str,
        port: u16,
        limit: Duration,
    ) -> Result<Vec<SocketAddr>, ConnectError> {
        let (done, mut results) = mpsc::channel(MAX_ATTEMPTS);
        let first = async {
            for _ in 0..MAX_ATTEMPTS {
                spawn_boxed(self.clone().attempt(host.to_owned(), port, done.clone()));
                if let Ok(result) = timeout(REPEAT_DELAY, results.recv()).await {
                    return result;
                }
            }
            results.recv().await
        };
        let reason = match timeout(limit, first).await.ok().flatten() {
            Some(Ok(addresses)) => return Ok(addresses),
            Some(Err(error)) => error.to_string(),
            None => format!("no response from DNS within {limit:?}"),
        };
        Err(ConnectError::LookupFailed { host: host.into(), reason: reason.into() })
    }

    /// Removes and returns the addresses that an earlier lookup found after its caller had stopped waiting.
    pub(crate) fn take_late(&self, host: &str, port: u16) -> Vec<SocketAddr> {
        let late = lock(&self.late).remove(&(host.to_owned(), port));
        late.filter(|(arrival, _)| arrival.elapsed() < MAX_AGE).map_or_else(Vec::new, |(_, addresses)| addresses)
    }

    async fn attempt(self, host: String, port: u16, done: mpsc::Sender<io::Result<Vec<SocketAddr>>>) {
        let Ok(result) = timeout(MAX_AGE, self.look_up(host.clone(), port)).await else { return };
        if let Err(mpsc::error::SendError(Ok(addresses))) = done.send(result).await {
            let mut late = lock(&self.late);
            if late.len() >= MAX_LATE {
                late.pop_first();
            }
            late.insert((host, port), (Instant::now(), addresses));
        }
    }

    async fn look_up(&self, host: String, port: u16) -> io::Result<Vec<SocketAddr>> {
        match &self.network.0 {
            Kind::System => in_thread(move || ask_system(&host, port)).await?,
            #[cfg(feature = "sim")]
            Kind::Sim(network) => Ok(network.look_up(&host).await?.into_iter().map(|ip| (ip, port).into()).collect()),
        }
    }
}

/// Returns no address if DNS has responded that the name has none. Blocks.
fn ask_system(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
    match dns_lookup::getaddrinfo(Some(host), Some(&port.to_string()), Some(hints)) {
        Ok(found) => found.map(|entry| Ok(entry?.sockaddr)).collect(),
        Err(error) if matches!(error.kind(), LookupErrorKind::NoName | LookupErrorKind::NoData) => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

/// Runs a lookup in a separate thread, which is never joined.
///
/// `tokio::net::lookup_host` runs in the blocking pool, and a runtime waits for its pool when it shuts down. An
/// unresponsive DNS server would therefore delay the end of the process until the resolver times out.
async fn in_thread<T: Send + 'static>(look: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    static LOOKUPS: Semaphore = Semaphore::const_new(MAX_LOOKUPS);
    let permit = LOOKUPS.acquire().await.map_err(io::Error::other)?;
    let (done, found) = oneshot::channel();
    std::thread::Builder::new().name("distribute-dns".to_owned()).spawn(move || {
        let _permit = permit;
        let _ = done.send(look());
    })?;
    found.await.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn unknown_name_is_distinguished_from_a_failure() {
        assert_eq!(ask_system("127.0.0.1", 7).unwrap(), [([127, 0, 0, 1], 7).into()]);
        // glibc asks no server for a name with an empty label.
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        assert_eq!(ask_system("a..b", 7).unwrap(), []);
        assert!(ask_system("a\0b", 7).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn late_results_are_limited_in_number_age_and_use() {
        let network = crate::sim::Network::new(1);
        network.set_resolver(|_| (REPEAT_DELAY, Ok(vec![[10, 0, 0, 2].into()])));
        let resolver = Resolver::new((&network.host([10, 0, 0, 1])).into());
        for port in 0..2 * MAX_LATE as u16 {
            resolver.resolve("db", port, REPEAT_DELAY / 2).await.unwrap_err();
        }
        tokio::time::sleep(REPEAT_DELAY).await;
        assert_eq!(lock(&resolver.late).len(), MAX_LATE);
        let (recent, old) = (2 * MAX_LATE as u16 - 1, MAX_LATE as u16);
        assert_eq!([recent, recent, old].map(|port| resolver.take_late("db", port).len()), [1, 0, 0]);
    }

    /// The lookup blocks until the test ends.
    #[test]
    fn runtime_ends_while_a_lookup_hangs() {
        let (_release, hangs) = mpsc::channel::<()>();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let (begin, begun) = oneshot::channel();
            tokio::spawn(in_thread(move || {
                begin.send(()).unwrap();
                hangs.recv()
            }));
            begun.await.unwrap();
        });
        let (end, ended) = mpsc::channel();
        std::thread::spawn(move || {
            drop(runtime);
            end.send(()).unwrap();
        });
        ended.recv_timeout(Duration::from_secs(60)).expect("the lookup does not block the end of the runtime");
    }
}
