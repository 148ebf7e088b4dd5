//! New connections. tokio-postgres tries hosts in turn, and waits without a limit for one that accepts TCP and then hangs.

use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tokio_postgres::config::{Host, LoadBalanceHosts, SslMode, TargetSessionAttrs};
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{Config, Socket};

use super::connection::Connection;
use super::store_error;
use crate::error::{StoreError, explain};
use crate::{BoxFuture, lock};

/// Time limit for one host, unless the configuration has one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Time after which the next host or address is tried too.
const HEAD_START: Duration = Duration::from_millis(500);

/// Time by which an attempt may exceed twice the usual one before it starts again.
const HANDSHAKE_MARGIN: Duration = Duration::from_secs(1);

/// Reason why a server cannot be used.
pub(super) enum Failure {
    Other(StoreError),
    /// It has no room for another connection.
    Crowded(StoreError),
    /// Its commits wait for a synchronous standby.
    Stuck,
}

impl Failure {
    /// Of the failures of several servers, the one with the highest rank is probably that of the primary.
    fn rank(&self) -> u8 {
        match self {
            Self::Other(error) => error.is_permanent().into(),
            Self::Crowded(_) => 2,
            Self::Stuck => 3,
        }
    }

    fn unavailable(reason: String) -> Self {
        Self::Other(StoreError::Unavailable(reason))
    }
}

impl From<tokio_postgres::Error> for Failure {
    fn from(error: tokio_postgres::Error) -> Self {
        // PgBouncer has no code for its limit.
        let is_crowded = error.code() == Some(&SqlState::TOO_MANY_CONNECTIONS)
            || error.as_db_error().is_some_and(|error| error.message().starts_with("no more connections allowed"));
        if is_crowded { Self::Crowded(store_error(error)) } else { Self::Other(store_error(error)) }
    }
}

impl From<Failure> for StoreError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Other(error) | Failure::Crowded(error) => error,
            Failure::Stuck => Self::Unavailable("commits wait for a synchronous standby".to_owned()),
        }
    }
}

pub(super) type Attempt<'a, T> = BoxFuture<'a, Result<T, Failure>>;

/// Uses a new connection. If it fails, the next server is tried.
type Examine<T> = fn(Connection) -> Attempt<'static, T>;

type Open = Arc<dyn Fn(Config) -> BoxFuture<'static, Result<Connection, tokio_postgres::Error>> + Send + Sync>;

#[derive(Clone, Copy)]
struct Server {
    /// Position among the hosts of the configuration.
    host: usize,
    /// `None` for a Unix socket.
    address: Option<IpAddr>,
}

pub(super) struct Connector {
    /// Whether a replica is accepted too.
    pub(super) is_read_only: bool,
    config: Config,
    hosts: Vec<Host>,
    /// Mode for a second attempt, if TLS or its absence is the cause of a failure.
    fallback: Option<SslMode>,
    open: Open,
    /// The last server that has worked.
    preferred: Mutex<Server>,
    /// Duration of the last successful attempt. `None` if a later one has been much slower.
    usual_time: Mutex<Option<Duration>>,
}

impl Connector {
    pub(super) fn new<T>(config: Config, fallback: Option<SslMode>, tls: T) -> Result<Self, StoreError>
    where
        T: MakeTlsConnect<Socket, Stream: Send + 'static, TlsConnect: Send> + Clone + Send + Sync + 'static,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        let open: Open = Arc::new(move |config| {
            let tls = tls.clone();
            Box::pin(async move { config.connect(tls).await.map(|(client, driver)| Connection::new(client, driver)) })
        });
        let hosts = hosts(&config).map_err(|reason| StoreError::InvalidLocation(reason.to_owned()))?;
        let host = match config.get_load_balance_hosts() {
            LoadBalanceHosts::Random => RandomState::new().hash_one(()) as usize % hosts.len(),
            _ => 0,
        };
        let preferred = Mutex::new(Server { host, address: None });
        Ok(Self { is_read_only: false, config, hosts, fallback, open, preferred, usual_time: Mutex::new(None) })
    }

    /// Returns a connector whose sessions start with further options. These override the settings of the role.
    pub(super) fn with_options(&self, options: &str) -> Arc<Self> {
        let mut config = self.config.clone();
        config.options(format!("{} {options}", self.config.get_options().unwrap_or_default()));
        Arc::new(Self {
            is_read_only: self.is_read_only,
            config,
            hosts: self.hosts.clone(),
            fallback: self.fallback,
            open: self.open.clone(),
            preferred: Mutex::new(*lock(&self.preferred)),
            usual_time: Mutex::new(None),
        })
    }

    pub(super) fn timeout(&self) -> Duration {
        self.config.get_connect_timeout().copied().unwrap_or(CONNECT_TIMEOUT)
    }

    pub(super) async fn plain(self: Arc<Self>) -> Result<Connection, Failure> {
        self.connect(|connection| Box::pin(async { Ok(connection) })).await
    }

    /// Returns the result of the first server that accepts writes, and for which `examine` succeeds.
    pub(super) async fn connect<T: Send>(&self, examine: Examine<T>) -> Result<T, Failure> {
        let first = lock(&self.preferred).host;
        let attempts = (first..self.hosts.len()).chain(0..first).map(|host| -> Attempt<'_, T> {
            let limit = self.timeout();
            let late = move |_| Failure::unavailable(format!("no connection to PostgreSQL within {limit:?}"));
            Box::pin(async move { timeout(limit, self.connect_to_host(host, examine)).await.map_err(late)? })
        });
        race(attempts.collect()).await
    }

    async fn connect_to_host<T: Send>(&self, host: usize, examine: Examine<T>) -> Result<T, Failure> {
        let mut addresses = self.addresses(host).await?;
        let preferred = lock(&self.preferred).address;
        addresses.sort_by_key(|address| *address != preferred);
        let attempts = addresses.into_iter().map(|address| -> Attempt<'_, T> {
            Box::pin(self.attempt_with_restart(Server { host, address }, examine))
        });
        race(attempts.collect()).await
    }

    /// Repeats an unusually slow attempt once. A connection can fall silent in its handshake, and the time limit for a
    /// host is as long as a lease.
    async fn attempt_with_restart<T>(&self, server: Server, examine: Examine<T>) -> Result<T, Failure> {
        let usual_time = *lock(&self.usual_time);
        if let Some(usual_time) = usual_time {
            match timeout(2 * usual_time + HANDSHAKE_MARGIN, self.attempt(server, examine)).await {
                Ok(result) => return result,
                Err(_) => *lock(&self.usual_time) = None,
            }
        }
        self.attempt(server, examine).await
    }

    async fn attempt<T>(&self, server: Server, examine: Examine<T>) -> Result<T, Failure> {
        let started = Instant::now();
        let connection = self.connect_to_server(server).await?;
        let examined = examine(connection).await?;
        *lock(&self.preferred) = server;
        *lock(&self.usual_time) = Some(started.elapsed());
        Ok(examined)
    }

    async fn addresses(&self, host: usize) -> Result<Vec<Option<IpAddr>>, Failure> {
        match (self.config.get_hostaddrs().get(host), &self.hosts[host]) {
            (None, Host::Tcp(name)) => match tokio::net::lookup_host((&name[..], 0)).await {
                Ok(addresses) => Ok(addresses.map(|address| Some(address.ip())).collect()),
                Err(error) => Err(Failure::unavailable(format!("error connecting to server {name}: {error}"))),
            },
            (address, _) => Ok(vec![address.copied()]),
        }
    }

    async fn connect_to_server(&self, server: Server) -> Result<Connection, Failure> {
        let mut config = self.config_of(server);
        let error = match (self.open)(config.clone()).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        let Some(fallback) = self.fallback.filter(|_| depends_on_tls(&error)) else { return Err(error.into()) };
        config.ssl_mode(fallback);
        (self.open)(config).await.map_err(|second| if depends_on_tls(&second) { error.into() } else { second.into() })
    }

    /// Copies the configuration for one server, because hosts cannot be removed from it.
    fn config_of(&self, server: Server) -> Config {
        let all = &self.config;
        let mut one = Config::new();
        macro_rules! copy {
            ($($get:ident => $set:ident),*) => {$(
                if let Some(value) = all.$get() {
                    one.$set(value.to_owned());
                }
            )*};
        }
        copy!(get_user => user, get_password => password, get_dbname => dbname, get_options => options);
        copy!(get_application_name => application_name, get_tcp_user_timeout => tcp_user_timeout);
        copy!(get_keepalives_interval => keepalives_interval, get_keepalives_retries => keepalives_retries);
        one.keepalives(all.get_keepalives()).keepalives_idle(all.get_keepalives_idle());
        one.ssl_negotiation(all.get_ssl_negotiation()).channel_binding(all.get_channel_binding());
        one.target_session_attrs(if self.is_read_only {
            TargetSessionAttrs::Any
        } else {
            TargetSessionAttrs::ReadWrite
        });
        match &self.hosts[server.host] {
            Host::Tcp(name) => one.host(name),
            #[cfg(unix)]
            Host::Unix(path) => one.host_path(path),
        };
        match server.address {
            Some(address) => one.hostaddr(address).ssl_mode(all.get_ssl_mode()),
            None => one.ssl_mode(SslMode::Disable),
        };
        if let Some(port) = all.get_ports().get(server.host).or_else(|| all.get_ports().first()) {
            one.port(*port);
        }
        one
    }
}

fn hosts(config: &Config) -> Result<Vec<Host>, &'static str> {
    let addresses = config.get_hostaddrs();
    let hosts = match config.get_hosts() {
        [] => addresses.iter().map(|address| Host::Tcp(address.to_string())).collect(),
        hosts => hosts.to_vec(),
    };
    if hosts.is_empty() {
        return Err("URL has no host");
    }
    if ![0, hosts.len()].contains(&addresses.len()) || ![0, 1, hosts.len()].contains(&config.get_ports().len()) {
        return Err("the numbers of hosts, addresses and ports differ");
    }
    Ok(hosts)
}

/// PostgreSQL and PgBouncer use these codes if they demand or refuse TLS. Other errors have no kind.
fn depends_on_tls(error: &tokio_postgres::Error) -> bool {
    match error.code() {
        Some(code) => [SqlState::INVALID_AUTHORIZATION_SPECIFICATION, SqlState::PROTOCOL_VIOLATION].contains(code),
        None => explain(error).contains("TLS handshake"),
    }
}

/// Returns the first success. An attempt starts when an earlier one fails, or after [`HEAD_START`].
async fn race<T>(attempts: Vec<Attempt<'_, T>>) -> Result<T, Failure> {
    let mut waiting = attempts.into_iter();
    let mut running = Vec::new();
    let mut failure = Failure::unavailable("the host has no address".to_owned());
    loop {
        running.extend(waiting.next());
        if running.is_empty() {
            return Err(failure);
        }
        let next = poll_fn(|context| {
            for at in 0..running.len() {
                if let Poll::Ready(result) = running[at].as_mut().poll(context) {
                    drop(running.remove(at));
                    return Poll::Ready(result);
                }
            }
            Poll::Pending
        });
        match timeout(HEAD_START, next).await {
            Ok(Ok(output)) => return Ok(output),
            Ok(Err(later)) if later.rank() >= failure.rank() => failure = later,
            _ => {}
        }
    }
}
