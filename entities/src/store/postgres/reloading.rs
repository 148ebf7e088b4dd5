//! Renewal of the files for TLS.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use distribute::__companion::{MAX_REVOCATIONS, read_file};
use tokio_postgres::Socket;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres_rustls::MakeRustlsConnect;

use super::tls::Tls;
use super::tls_files::Paths;
use super::url::Extras;
use crate::{TARGET, lock};

/// A connector that follows the changes of the files. It keeps the last valid ones.
#[derive(Clone)]
pub(super) struct Reloading(Arc<Mutex<Loaded>>);

struct Loaded {
    extras: Extras,
    contents: [Option<Vec<u8>>; 4],
    tls: Tls,
}

impl Reloading {
    pub(super) fn new(extras: Extras, tls: Tls) -> Self {
        Self(Arc::new(Mutex::new(Loaded { extras, contents: Default::default(), tls })))
    }
}

impl MakeTlsConnect<Socket> for Reloading {
    type Stream = <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream;
    type TlsConnect = <MakeRustlsConnect as MakeTlsConnect<Socket>>::TlsConnect;
    type Error = Infallible;

    fn make_tls_connect(&mut self, host: &str) -> Result<Self::TlsConnect, Self::Error> {
        let mut loaded = lock(&self.0);
        let Paths { root, revocations, certificate, key } = Paths::of(&loaded.extras);
        let contents = [root, revocations, certificate, key].map(|path| {
            // A pipe has its content only once.
            Some(read_file(&path.filter(|path| path.is_file())?, MAX_REVOCATIONS).ok()?.bytes.to_vec())
        });
        // The roots of the system are in none of these files.
        let has_rejected = loaded.tls.has_rejected.swap(false, Ordering::Relaxed);
        if has_rejected || contents != loaded.contents {
            loaded.contents = contents;
            match Tls::new(&loaded.extras) {
                Ok(tls) => loaded.tls = tls,
                Err(reason) => tracing::warn!(target: TARGET, reason, "cannot read the new TLS files"),
            }
        }
        MakeTlsConnect::<Socket>::make_tls_connect(&mut loaded.tls.connector, host)
    }
}
