//! A `nats-server` with TLS and JetStream, at the far end.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use async_nats::{Client, ConnectOptions};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::hosts;

/// Number of unread messages of a subscription. It takes a whole round, because NATS drops further ones.
const SUBSCRIPTION_CAPACITY: usize = 1 << 24;

pub const MISSING: &str = "nats-server is missing; on Debian and Ubuntu, run `sudo apt-get install nats-server`";

/// Returns the program and its version.
pub fn find_server() -> Option<(&'static Path, String)> {
    // Debian's directory is not in the path of ordinary users.
    ["nats-server", "/usr/sbin/nats-server"].into_iter().find_map(|program| {
        let version = Command::new(program).arg("--version").output().ok()?.stdout;
        Some((Path::new(program), String::from_utf8_lossy(&version).trim().replace(": v", " ")))
    })
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Access {
    address: String,
    certificate: PathBuf,
}

/// A running server, which is killed on drop.
pub struct Server {
    process: Child,
    pub access: Access,
    _files: TempDir,
}

impl Server {
    pub fn id(&self) -> u32 {
        self.process.id()
    }

    /// `jetstream` has further settings for JetStream.
    pub fn start(program: &Path, jetstream: &str) -> Self {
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
        let config = files.path().join("nats.conf");
        std::fs::write(&config, format!("jetstream {{\nstore_dir: {:?}\n{jetstream}\n}}\n", files.path())).unwrap();
        command.arg("--config").arg(config);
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

impl Access {
    pub async fn connect(self) -> Client {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let options = ConnectOptions::new().require_tls(true).add_root_certificates(self.certificate);
        options.subscription_capacity(SUBSCRIPTION_CAPACITY).connect(self.address).await.unwrap()
    }
}

pub async fn ask_jetstream(client: &Client, operation: &str, request: serde_json::Value) {
    let response = client.request(format!("$JS.API.{operation}"), request.to_string().into()).await.unwrap();
    let response: serde_json::Value = serde_json::from_slice(&response.payload).unwrap();
    assert!(response["error"].is_null(), "{response}");
}
