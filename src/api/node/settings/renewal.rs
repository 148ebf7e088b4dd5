//! Applying renewed certificates and new revocation lists from the files of the settings.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::{Setting, Settings};
use crate::api::node::extension::Stall;
use crate::api::node::watch::{Watched, describe, fault_of_mount, warn_if_mounted, watch};
use crate::event_log::target;
use crate::identity::{MAX_REVOCATIONS, Pem, PemText};
use crate::shared::Shared;
use crate::transport::tls::{Tls, lost_lists};
use crate::util::tasks::spawn_boxed;

/// Time after which unchanged files that have failed are tried again. A certificate may not have been valid yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

const SUBJECT: &str = "the renewal of certificates and revocations";

/// The files of a node with certificates.
pub(crate) struct Renewal {
    /// `None` only while a blocking thread has it.
    files: Option<Files>,
}

struct Files {
    /// Those of the last node file that could be read.
    settings: Settings,
    applied: Pem,
    /// The hash of the files at the last attempt. Parsing them each time would repeat their warnings.
    hash: Option<[u8; 32]>,
    /// The cause of a failed attempt, and the time of the next one.
    failure: Option<(String, Instant)>,
}

impl Renewal {
    /// Returns `None` if no file can change the certificates.
    pub(crate) fn new(settings: &Settings, applied: &Pem) -> Option<Self> {
        let files = Files { settings: settings.clone(), applied: applied.clone(), hash: None, failure: None };
        let paths = settings.certificate_files();
        // A pipe has its content only once.
        if let Some(pipe) = paths.iter().find(|path| is_pipe(path)) {
            tracing::warn!(target: target::TRUST, path = %pipe.display(), "a setting is a pipe, so renewals and revocations need a restart");
            return None;
        }
        settings.log_awaited_list();
        (!paths.is_empty()).then_some(Self { files: Some(files) })
    }

    pub(crate) fn spawn(self, node: Arc<Shared>) {
        spawn_boxed(async move {
            let mut reported: Option<(String, Stall)> = None;
            let report = |fault: Option<String>| {
                if fault.as_ref() == reported.as_ref().map(|(reason, _)| reason) {
                    return;
                }
                reported = fault.map(|error| {
                    tracing::error!(target: target::TRUST, error, "cannot apply the files of certificates or revocations");
                    let stall = Stall::new(&node, SUBJECT, &error, false);
                    (error, stall)
                });
            };
            watch(&node, self, report).await;
        });
    }
}

impl Watched for Renewal {
    async fn check(&mut self, node: &Shared) -> Option<String> {
        let mut files = self.files.take()?;
        let tls = node.tls.clone();
        let now = Instant::now();
        let check = move || {
            let is_changed = files.update(&tls, now);
            let fault = files.fault();
            (files, is_changed, fault)
        };
        let (files, is_changed, fault) = node.blocking(check).await?;
        self.files = Some(files);
        if is_changed {
            node.event_log.trust_changed(&node.id(), "the files of certificates or revocations have changed");
            node.begin_trust_change();
        }
        fault
    }
}

impl Files {
    /// Returns whether the node has other certificates or lists now.
    fn update(&mut self, tls: &Tls, now: Instant) -> bool {
        let paths = self.settings.certificate_files();
        if self.hash.is_none()
            && let Ok(Some(list)) = self.settings.path(Setting::Crl)
        {
            warn_if_mounted(&list);
        }
        let hash = paths.iter().fold(Sha256::new(), |hash, path| add_file(hash, path)).finalize().into();
        let is_due = self.failure.as_ref().is_some_and(|(_, retry)| now >= *retry);
        if self.hash.replace(hash) == Some(hash) && !is_due {
            return false;
        }
        let before = self.applied.clone();
        self.failure = self.read_and_apply(tls).err().map(|reason| (reason, now + RETRY_INTERVAL));
        !self.applied.has_same_texts(&before)
    }

    fn fault(&self) -> Option<String> {
        let of_mounts = || self.settings.certificate_files().iter().find_map(|path| fault_of_mount(path));
        self.failure.as_ref().map(|(reason, _)| reason.clone()).or_else(of_mounts)
    }

    /// Returns the first fault. A damaged certificate must not delay a revocation, nor a damaged list a renewal.
    fn read_and_apply(&mut self, tls: &Tls) -> Result<(), String> {
        let read_again = self.settings.read_again().map_err(|error| error.to_string());
        let certificates = read_again.and_then(|settings| {
            let certificates = settings.certificates().map_err(|error| error.to_string())?;
            self.settings = settings;
            Ok(certificates)
        });
        let lists = self.settings.revocations().map_err(|error| error.to_string());
        let both = certificates.clone().and_then(|certificates| self.apply(tls, certificates, lists.clone()?));
        if both.is_err() {
            if let Ok(lists) = lists {
                let _ = self.apply(tls, self.applied.clone(), lists);
            }
            if let Ok(certificates) = certificates {
                let _ = self.apply(tls, certificates, self.applied.revocations.clone());
            }
        }
        both
    }

    fn apply(&mut self, tls: &Tls, mut pem: Pem, lists: Vec<PemText>) -> Result<(), String> {
        pem.names = self.applied.names;
        pem.revocations = lists;
        let lost = lost_lists(&self.applied, &pem).map_err(|error| describe(&error))?;
        let has_lost = !lost.is_empty();
        pem.revocations.extend(lost);
        if pem.has_same_texts(&self.applied) {
            return Ok(());
        }
        tls.reload(&pem).map_err(|error| describe(&error))?;
        self.applied = pem;
        if has_lost {
            tracing::warn!(target: target::TRUST, "files have lost revocations; the node keeps them only until it restarts");
        }
        Ok(())
    }
}

/// Adds the permissions and the content of a file to a hash, or the reason why it cannot be read.
fn add_file(mut hash: Sha256, path: &Path) -> Sha256 {
    let mut add = || {
        let metadata = path.metadata()?;
        hash.update(format!("{:?} {}\n", metadata.permissions(), metadata.len()));
        let mut file = File::open(path)?.take(MAX_REVOCATIONS + 1);
        let mut buffer = Zeroizing::new(vec![0; 16 << 10]);
        loop {
            match file.read(&mut buffer)? {
                0 => return Ok::<_, std::io::Error>(()),
                len => hash.update(&buffer[..len]),
            }
        }
    };
    if let Err(error) = add() {
        hash.update(error.to_string());
    }
    hash
}

/// Returns whether a path leads to neither a file nor a directory, as the `<(…)` of a shell does.
fn is_pipe(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| !file.is_file() && !file.is_dir())
}
