//! Builds and starts the package `../zenoh`.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Serialize;

use crate::load::{Form, Pattern, Workload};
use crate::process::MessagePipeline;

/// The way in which a subscriber gets its messages.
#[derive(Serialize)]
pub(crate) enum Handler {
    Callback,
    Channel,
}

pub(crate) struct Program(PathBuf);

impl Program {
    pub(crate) fn build() -> Self {
        let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("zenoh");
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["build", "--locked", "--release", "--manifest-path"]);
        cargo.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/zenoh/Cargo.toml"));
        cargo.arg("--target-dir").arg(&target);
        assert!(cargo.status().unwrap().success(), "cannot build zenoh");
        Self(target.join("release/zenoh-peer"))
    }

    /// Returns `None` if the package has no such workload.
    pub(crate) fn start(&self, workload: Workload, handler: Handler) -> Option<MessagePipeline> {
        let (Pattern::Send | Pattern::SendAll { .. } | Pattern::Feed { .. } | Pattern::Echo) = workload.pattern else {
            return None;
        };
        let (Form::Struct | Form::Ready { .. }) = workload.form else { return None };
        let authority = kit::ca::Ca::root("zenoh");
        let identity = authority.sign(&["127.0.0.1"], &[]);
        // The processes read the files when they start.
        let files = tempfile::tempdir().unwrap();
        std::fs::write(files.path().join("authority.pem"), authority.root_pem()).unwrap();
        std::fs::write(files.path().join("certificate.pem"), identity.chain_pem()).unwrap();
        std::fs::write(files.path().join("key.pem"), identity.key_pem()).unwrap();
        Some(MessagePipeline::start(&self.0, (files.path(), handler), workload))
    }
}
