//! The store in PostgreSQL. `.ci/run postgres` starts the servers, and runs these tests one after the other.
//!
//! `POSTGRES_URL` names a superuser of the primary, and `POSTGRES_CONTROL` is the script `.ci/postgres`.

mod access;
mod failures;
mod index;
mod pooler;
mod proxy;
mod tls;

use distribute::{Cookie, Node};
use distribute_entities::store::Store;
use distribute_entities::{Entities, PostgresStore, StoreError};
use kit::millis;
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls};

use crate::format;
use crate::log::Log;
use crate::stores::{claim, conforms, state, write};

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set"))
}

fn server() -> String {
    variable("POSTGRES_URL")
}

fn primary_port() -> u16 {
    server().parse::<tokio_postgres::Config>().unwrap().get_ports()[0]
}

fn standby_port() -> u16 {
    variable("POSTGRES_STANDBY_PORT").parse().unwrap()
}

/// Replaces the primary in a URL by other servers on loopback.
fn with_ports(url: &str, ports: &[u16]) -> String {
    let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    url.replace(&format!("127.0.0.1:{}", primary_port()), &hosts.join(","))
}

async fn control(command: &str) {
    let status = tokio::process::Command::new(variable("POSTGRES_CONTROL")).arg(command).status().await;
    assert!(status.unwrap().success(), "{command}");
}

/// Starts a node that is the only host.
async fn host(store: PostgresStore) -> (Node, Entities<Log>) {
    let node = Node::member("a@127.0.0.1:0", Cookie::generate()).start().await.unwrap();
    let logs = Entities::<Log>::new(&node);
    logs.host(store).await.unwrap();
    (node, logs)
}

async fn connect(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Creates an empty schema, and returns its URL and a client for it.
async fn schema(name: &str) -> (String, Client) {
    let url = format!("{}?options=-csearch_path%3Dtest_{name}", server());
    let client = connect(&url).await;
    client
        .batch_execute(&format!("DROP SCHEMA IF EXISTS test_{name} CASCADE; CREATE SCHEMA test_{name}"))
        .await
        .unwrap();
    (url, client)
}

async fn text(client: &Client, query: &str) -> Option<String> {
    client.query_one(query, &[]).await.unwrap().get(0)
}

const COLUMNS: &str = "
    SELECT string_agg(concat_ws(' ', table_name, column_name, data_type, is_nullable, collation_name), ', '
                      ORDER BY table_name, ordinal_position)
    FROM information_schema.columns WHERE table_schema = current_schema()";

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn store_conforms() {
    let (url, _) = schema("conforms").await;
    // The store does not depend on the defaults of the server, and all find an empty schema at the same time.
    let url = format!("{url}%20-cdefault_transaction_isolation%3Dserializable");
    let connected = std::iter::repeat_n(url, 4).map(|url| async move { PostgresStore::connect(&url).await.unwrap() });
    let mut stores = connected.collect::<JoinSet<_>>().join_all().await;
    conforms(stores.remove(0), stores.remove(0)).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn host_waits_for_a_late_server_but_not_for_a_missing_database() {
    let (url, _) = schema("late").await;
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let proxy = proxy::Proxy::start(closed.local_addr().unwrap().port()).await;
    let node = Node::member("a@127.0.0.1:0", Cookie::generate()).start().await.unwrap();
    let logs = Entities::<Log>::new(&node);
    let host = |url: &str| logs.host(PostgresStore::connect_lazy(url).unwrap()).wait_for_store().into_future();
    assert!(host(&format!("{}_missing", server())).await.unwrap_err().is_permanent());

    let hosting = tokio::spawn(host(&with_ports(&url, &[proxy.port])));
    kit::until("the health names the store", || format!("{:?}", node.health()).contains("store is unavailable")).await;
    proxy.redirect(primary_port());
    hosting.await.unwrap().unwrap();
    assert_eq!(logs.get("k").append(1).await, Ok(1));
    node.shutdown().await;
}

/// Another transaction delays the save after its check of the epoch.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn claim_waits_for_a_save_that_has_passed_its_check() {
    let (url, blocker) = schema("race").await;
    let (store, observer) = (PostgresStore::connect(&url).await.unwrap(), connect(&url).await);
    let epoch = claim(&store, "kind", "a").await;
    assert_eq!(store.save("kind", &[write("a", epoch, 1, Some("old"))]).await, Ok(vec![true]));
    blocker.batch_execute("BEGIN; SELECT FROM distribute_entities_states FOR UPDATE").await.unwrap();
    let blocked = async |count: &str| {
        while text(&observer, "SELECT count(*)::text FROM pg_locks WHERE NOT granted").await.unwrap() != count {
            tokio::time::sleep(millis(5)).await;
        }
    };
    let (owner, successor) = (store.clone(), store.clone());
    let save = tokio::spawn(async move { owner.save("kind", &[write("a", epoch, 2, Some("new"))]).await });
    blocked("1").await;
    let mut load = tokio::spawn(async move {
        claim(&successor, "kind", "a").await;
        state(&successor, "kind", "a").await
    });
    tokio::select! {
        () = blocked("2") => blocker.batch_execute("COMMIT").await.unwrap(),
        loaded = &mut load => panic!("the claim has overtaken the save, and has loaded {loaded:?}"),
    }
    assert_eq!((save.await.unwrap(), load.await.unwrap()), (Ok(vec![true]), Some("new".into())));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn reads_format_1_and_creates_its_tables() {
    let ((old_url, old), (new_url, new)) = (schema("old").await, schema("new").await);
    old.batch_execute(include_str!("format-1/postgres.sql")).await.unwrap();
    format::opens_format_1(PostgresStore::connect(&old_url).await.unwrap()).await;
    PostgresStore::connect(&new_url).await.unwrap();
    assert_eq!(text(&new, COLUMNS).await.unwrap(), text(&old, COLUMNS).await.unwrap());
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn wrong_database_user_or_format_is_named_and_changes_nothing() {
    let (url, client) = schema("newer").await;
    client.batch_execute("CREATE TABLE distribute_entities_format AS SELECT 2::bigint AS version").await.unwrap();
    let before = text(&client, COLUMNS).await;
    assert_eq!(PostgresStore::connect(&url).await.unwrap_err(), StoreError::NewerFormat { found: 2, supported: 1 });
    assert_eq!(text(&client, COLUMNS).await, before);

    for (option, cause) in [
        ("dbname=missing", "invalid location of the store: database \"missing\" does not exist"),
        ("options=-csearch_path%3Dmissing", "invalid location of the store: no schema"),
        ("password=wrong", "store denies access: password authentication failed"),
    ] {
        let error = PostgresStore::connect(&format!("{}?{option}", server())).await.unwrap_err();
        assert!(error.is_permanent() && error.to_string().starts_with(cause), "{error}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn replica_is_refused() {
    let url = format!("{}%20-cdefault_transaction_read_only%3Don", schema("replica").await.0);
    let error = PostgresStore::connect(&url).await.unwrap_err();
    assert!(error.to_string().contains("does not allow writes"), "{error}");
}

/// A listener with a full queue drops requests for connections, like a machine without power.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn silent_first_host_is_skipped() {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let listener = socket.listen(1).unwrap();
    let (silent, mut queued) = (listener.local_addr().unwrap(), Vec::new());
    while let Ok(stream) = tokio::time::timeout(millis(200), TcpStream::connect(silent)).await {
        queued.push(stream.unwrap());
    }
    let url = schema("silent").await.0.replacen('@', &format!("@{silent},"), 1);
    let (node, logs) = host(PostgresStore::connect(&url).await.unwrap()).await;
    assert_eq!(logs.get("a").append(1).timeout(millis(20_000)).await, Ok(1));
    node.shutdown().await;
}

/// A trigger raises the error of a full disk.
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn full_disk_is_named_and_changes_nothing() {
    let (url, client) = schema("full").await;
    let (node, logs) = host(PostgresStore::connect(&url).await.unwrap()).await;
    assert_eq!(logs.get("a").append(1).await, Ok(1));
    let fill = "
        CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE disk_full; END $$;
        CREATE TRIGGER fail AFTER UPDATE ON distribute_entities_states FOR EACH ROW EXECUTE FUNCTION fail()";
    client.batch_execute(fill).await.unwrap();
    let error = logs.get("a").append(2).await.unwrap_err();
    assert!(error.to_string().contains("was not saved: store is full"), "{error}");
    assert_eq!(logs.get("a").numbers().await, Ok(vec![1]));
    node.shutdown().await;
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs PostgreSQL"]
async fn processes_lose_nothing() {
    let mut processes = crate::processes::Processes::start(schema("processes").await.0).await;
    processes.restart_each().await;
    processes.kill_one().await;
    processes.stop_one(|| ()).await;
    control("crash").await;
    processes.check().await;
}

#[tokio::test]
async fn wrong_url_is_named_without_its_password() {
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    for (url, cause) in [
        ("", "URL has no host"),
        ("mysql://ann:secret@127.0.0.1/shop?ssl=1", "URL starts with `mysql://`"),
        ("postgres://ann:secret@127.0.0.1:port/shop", "invalid value for option `port`"),
        ("postgres://ann:secret@127.0.0.1/shop?colour=red", "unknown option `colour`"),
        ("postgres://ann:a@secret@127.0.0.1/shop", "as `%40`"),
        ("postgres://ann:secret@127.0.0.1/shop?sslmode=always", "invalid value for option `sslmode`"),
        ("postgres://ann:secret@127.0.0.1/shop?sslmode=require&sslrootcert=system", "needs `sslmode=verify-full`"),
        ("postgres://ann:secret@127.0.0.1/shop?sslrootcert=missing%20ca.pem", "missing ca.pem"),
        (r"host=127.0.0.1 password='secret' sslrootcert = 'missing \'ca.pem'", "missing 'ca.pem"),
        ("host=127.0.0.1 password='secret", "unterminated"),
        ("postgres:/ann:secret@127.0.0.1/shop?sslmode=disable", "URL does not start with `postgres://`"),
        ("store.db", "invalid connection string"),
        (&format!("postgres://ann:secret@{closed}/shop"), "error connecting to server"),
    ] {
        let error = PostgresStore::connect(url).await.unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains("secret"), "{url}: {error}");
    }
}

#[cfg(unix)]
#[tokio::test]
async fn other_machine_without_tls_gets_no_password() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    // The system resolves this short form to loopback, but it looks like the name of another machine.
    let url = format!("postgres://ann:secret@127.1:{}/shop", listener.local_addr().unwrap().port());
    let decline = async {
        let (mut socket, _) = listener.accept().await.unwrap();
        socket.read_exact(&mut [0; 8]).await.unwrap();
        socket.write_all(b"N").await.unwrap();
        socket.read(&mut [0]).await.unwrap_or(0)
    };
    let url = format!("{url}?sslrootcert={}/../certs/ca.pem", env!("CARGO_MANIFEST_DIR"));
    let (received, connected) = tokio::join!(decline, PostgresStore::connect(&url));
    let error = connected.unwrap_err().to_string();
    assert!(received == 0 && error.contains("does not support TLS") && error.contains("`disable`"), "{error}");
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn application_moves_from_sqlite() {
    let store = PostgresStore::connect(&schema("moved").await.0).await.unwrap();
    crate::transfers::application_moves_from_sqlite(store).await;
}
