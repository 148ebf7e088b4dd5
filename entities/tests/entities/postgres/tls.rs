//! The store accepts and encrypts the same connections as `psql`.

use std::assert_matches;
use std::collections::BTreeSet;

use distribute_entities::store::Store;
use distribute_entities::{PostgresStore, StoreError};
use kit::log::Log;
use tokio::process::Command;
use tokio_postgres::Client;

use super::{connect, schema, server, text, variable};

const MODES: [&str; 6] = ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"];

fn file(name: &str) -> String {
    format!("{}/{name}", variable("POSTGRES_DIR"))
}

/// Returns whether the connection is encrypted, or `None` if both clients fail.
async fn compare(client: &Client, url: &str) -> Option<bool> {
    let query = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    let psql = Command::new("psql").args([url, "-XAtw", "--command", query]).output().await.unwrap();
    let expected = psql.status.success().then(|| psql.stdout.starts_with(b"t"));

    let name = fastrand::u64(..);
    let store = PostgresStore::connect(&format!("{url}&application_name={name}")).await;
    let query = format!(
        "SELECT bool_and(ssl)::text FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE application_name = '{name}'"
    );
    let found = text(client, &query).await.filter(|_| store.is_ok()).map(|ssl| ssl == "true");
    assert_eq!(found, expected, "{url}: {store:?}, {}", String::from_utf8_lossy(&psql.stderr));
    found
}

async fn set(client: &Client, name: &str, value: &str) {
    client.batch_execute(&format!("ALTER SYSTEM SET {name} = '{value}'")).await.unwrap();
    client.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    while text(&connect(&server()).await, &format!("SHOW {name}")).await.unwrap() != value {}
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn certificates_are_checked_like_libpq() {
    let (by_address, client) = schema("certificates").await;
    let by_name = by_address.replace("127.0.0.1", "localhost");
    for (certificate, root, protocol, is_valid) in [
        ("self-signed", "self-signed.crt", "TLSv1.3", true),
        ("version-1", "ca.crt", "TLSv1.2", true),
        ("below-ca-TRUE", "ca.crt", "TLSv1.3", true),
        ("below-ca-FALSE", "ca.crt", "TLSv1.3", false),
        ("below-ca-FALSE", "ca-FALSE.crt", "TLSv1.3", false),
        ("addressed", "ca.crt", "TLSv1.3", true),
        ("expired", "ca.crt", "TLSv1.3", false),
        ("misnamed", "ca.crt", "TLSv1.2", false),
        ("named", "ca.crt", "TLSv1.3", true),
    ] {
        set(&client, "ssl_cert_file", &file(&format!("{certificate}.crt"))).await;
        set(&client, "ssl_max_protocol_version", protocol).await;
        for mode in &MODES[2..] {
            compare(&client, &format!("{by_name}&sslmode={mode}")).await;
            compare(&client, &format!("{by_name}&sslmode={mode}&sslrootcert={}", file("other.crt"))).await;
            compare(&client, &format!("{by_address}&sslmode={mode}&sslrootcert={}", file(root))).await;
        }
        let url = format!("{by_name}&sslmode=verify-full&channel_binding=require&sslrootcert={}", file(root));
        assert_eq!(compare(&client, &url).await, is_valid.then_some(true), "{certificate}");
    }
    let error = PostgresStore::connect(&format!("{by_name}&sslmode=require&sslrootcert={}", file("other.crt"))).await;
    assert_matches!(&error, Err(StoreError::Denied(reason)) if reason.contains("certificate"));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn modes_follow_the_server_like_libpq() {
    let (url, client) = schema("modes").await;
    let url = format!("{}&sslrootcert={}", url.replace("127.0.0.1", "localhost"), file("ca.crt"));
    let mut outcomes = BTreeSet::new();
    for user in ["only_tls", "only_plain"] {
        client.batch_execute(&format!("CREATE ROLE {user} SUPERUSER LOGIN PASSWORD 'x'")).await.unwrap();
        for mode in MODES {
            outcomes.insert(compare(&client, &format!("{url}&sslmode={mode}&user={user}&password=x")).await);
        }
    }
    assert_eq!(outcomes.len(), 3);
    for ssl in ["off", "on"] {
        set(&client, "ssl", ssl).await;
        for mode in MODES {
            compare(&client, &format!("{url}&sslmode={mode}")).await;
            compare(&client, &format!("{url}&sslmode={mode}&channel_binding=require")).await;
        }
    }
    client.batch_execute("CREATE ROLE by_certificate SUPERUSER LOGIN").await.unwrap();
    let url = format!("{url}&user=by_certificate&sslmode=require");
    assert_eq!(compare(&client, &url).await, None);
    let url = format!("{url}&sslcert={}&sslkey={}", file("client.crt"), file("leaf.key"));
    assert_eq!(compare(&client, &url).await, Some(true));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn revocations_apply_like_in_libpq_and_are_read_again() {
    let (url, client) = schema("revocations").await;
    let url = format!("{url}&sslmode=verify-ca&sslrootcert={}&sslcrl={}", file("ca.crt"), file("current.crl"));
    let install = |list| std::fs::copy(file(list), file("current.crl")).unwrap();
    install("misnamed.crl");
    let store = PostgresStore::connect(&url).await.unwrap();
    for (list, is_valid) in [("named.crl", false), ("misnamed.crl", true)] {
        install(list);
        assert_eq!(compare(&client, &url).await.is_some(), is_valid);
        assert_eq!(store.clone().max_connections(2).rows("kind", "").await.is_ok(), is_valid);
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn parameters_replace_the_server_like_in_libpq() {
    let (url, client) = schema("parameters").await;
    let port = super::primary_port();
    let (credentials, place) = url.split_once('@').unwrap();
    let password = credentials.rsplit_once(':').unwrap().1;
    for (url, connects) in [
        (format!("postgres://{place}&application_name=a@b&user=test&password={password}"), true),
        (format!("{url}&host={}", file("missing")), false),
        (format!("{url}&host={},127.0.0.1", file("missing")), true),
        (format!("{}&port={port}", super::with_ports(&url, &[super::standby_port()])), true),
    ] {
        assert_eq!(compare(&client, &url).await.is_some(), connects, "{url}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn revoked_root_is_rejected_and_a_gap_in_the_lists_is_logged() {
    let (url, client) = schema("revoked_roots").await;
    let with_roots = |roots| format!("{url}&sslmode=verify-ca&sslrootcert={}&sslcrl={}", file(roots), file("all.crl"));
    let url = with_roots("all.crt");
    let install = |of_root: Option<&str>| {
        let lists = of_root.into_iter().chain(["of-ca-TRUE.crl", "of-lower.crl"]);
        let text: String = lists.map(|list| std::fs::read_to_string(file(list)).unwrap()).collect();
        std::fs::write(file("all.crl"), text).unwrap();
    };
    for certificate in ["only-below-ca-TRUE.crt", "only-below-lower.crt"] {
        set(&client, "ssl_cert_file", &file(certificate)).await;
        for (list, reason) in
            [(None, Some("missing")), (Some("expired.crl"), Some("expired")), (Some("named.crl"), None)]
        {
            let (log, _guard) = Log::capture(tracing::Level::WARN);
            install(list);
            let store = PostgresStore::connect(&url).await.unwrap();
            store.max_connections(2).rows("kind", "").await.unwrap();
            let warnings = log.with_message("no current revocation list");
            assert_eq!(Vec::from_iter(warnings.iter().map(|line| line.field("reason"))), reason.as_slice());
        }
        assert_eq!(compare(&client, &url).await, Some(true));
        let running = PostgresStore::connect(&with_roots("lower.crt")).await.unwrap();
        install(Some("ca-TRUE.crl"));
        assert_eq!(compare(&client, &url).await, None);
        // None of its roots remains.
        assert_matches!(running.max_connections(2).rows("kind", "").await, Err(StoreError::Denied(_)));
    }
    set(&client, "ssl_cert_file", &file("named.crt")).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn roots_of_the_system_are_read_again_after_a_rejection() {
    let roots = file("system.crt");
    // A process cannot safely change its own variables.
    if std::env::var("SSL_CERT_FILE").as_ref() != Ok(&roots) {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--ignored", "roots_of_the_system_are_read_again"]).env("SSL_CERT_FILE", &roots);
        let output = child.output().await.unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
        return;
    }
    let (url, client) = schema("system_roots").await;
    std::fs::copy(file("ca.crt"), &roots).unwrap();
    let url = format!("{}&sslrootcert=system", url.replace("127.0.0.1", "localhost"));
    let store = PostgresStore::connect(&url).await.unwrap();
    let connects = async || store.clone().max_connections(2).rows("kind", "").await.is_ok();
    std::fs::copy(file("other.crt"), &roots).unwrap();
    set(&client, "ssl_cert_file", &file("self-signed.crt")).await;
    assert!(!connects().await);
    set(&client, "ssl_cert_file", &file("named.crt")).await;
    assert!(!connects().await, "the system no longer has its root");
    std::fs::copy(file("ca.crt"), &roots).unwrap();
    assert!(connects().await);
}
