//! Applying renewed certificates and new revocation lists from their files.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::{Setting, Settings};
use crate::api::node::extension::Stall;
use crate::api::node::watch::{Watched, fault_of_mount, warn_if_mounted, watch};
use crate::error::IdentityError;
use crate::event_log::target;
use crate::identity::{MAX_REVOCATIONS, Pem, PemText, files};
use crate::shared::Shared;
use crate::transport::tls::{Tls, lost_lists};
use crate::util::tasks::spawn_boxed;
use crate::util::text::explain;

/// Time after which unchanged files that have failed are tried again. A certificate may not have been valid yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

const SUBJECT: &str = "the renewal of certificates and revocations";

/// The files of a node with certificates.
pub(crate) struct Renewal {
    /// `None` only while a blocking thread has it.
    files: Option<Files>,
}

struct OfSettings {
    /// Those of the last node file that could be read.
    settings: Settings,
    applied: Pem,
}

struct Files {
    /// Without settings, the files are the revocation lists of the current identity.
    of_settings: Option<OfSettings>,
    /// The hash of the files at the last attempt. Parsing them each time would repeat their warnings.
    hash: Option<[u8; 32]>,
    /// The cause of a failed attempt, and the time of the next one.
    failure: Option<(String, Instant)>,
}

impl Renewal {
    /// Returns `None` if no file can change the certificates.
    pub(crate) fn new(settings: &Settings, applied: &Pem) -> Option<Self> {
        let paths = settings.certificate_files();
        // A pipe has its content only once.
        if let Some(pipe) = paths.iter().find(|path| is_pipe(path)) {
            tracing::warn!(target: target::TRUST, path = %pipe.display(), "a setting is a pipe, so renewals and revocations need a restart");
            return None;
        }
        settings.log_awaited_list();
        let of_settings = Some(OfSettings { settings: settings.clone(), applied: applied.clone() });
        (!paths.is_empty()).then_some(Self { files: Some(Files { of_settings, hash: None, failure: None }) })
    }

    /// Watches the files of [`Identity::crl_file`](crate::Identity::crl_file). Returns `None` for a node without certificates.
    pub(crate) fn of_lists(tls: &Tls) -> Option<Self> {
        tls.pem().map(|_| Self { files: Some(Files { of_settings: None, hash: None, failure: None }) })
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
        let mut files = self.files.take_if(|files| files.of_settings.is_some() || !list_files(&node.tls).is_empty())?;
        let tls = node.tls.clone();
        let now = Instant::now();
        let check = move || {
            let is_changed = files.update(&tls, now);
            let fault = files.fault(&tls);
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
        let paths = self.paths(tls);
        if self.hash.is_none() {
            let awaited = self.of_settings.as_ref().map(|of| of.settings.path(Setting::Crl).ok().flatten());
            awaited.map_or_else(|| paths.clone(), Vec::from_iter).iter().for_each(|list| warn_if_mounted(list));
        }
        let hash = paths.iter().fold(Sha256::new(), |hash, path| add_file(hash, path)).finalize().into();
        let is_due = self.failure.as_ref().is_some_and(|(_, retry)| now >= *retry);
        if self.hash.replace(hash) == Some(hash) && !is_due {
            return false;
        }
        let before = tls.pem();
        let applied = match &mut self.of_settings {
            Some(of_settings) => of_settings.read_and_apply(tls),
            None => apply_lists(tls).map_err(|error| explain(&error)),
        };
        self.failure = applied.err().map(|reason| (reason, now + RETRY_INTERVAL));
        before.zip(tls.pem()).is_some_and(|(before, after)| !after.has_same_texts(&before))
    }

    fn paths(&self, tls: &Tls) -> Vec<PathBuf> {
        self.of_settings.as_ref().map_or_else(|| list_files(tls), |of| of.settings.certificate_files())
    }

    fn fault(&self, tls: &Tls) -> Option<String> {
        let of_mounts = || self.paths(tls).iter().find_map(|path| fault_of_mount(path));
        self.failure.as_ref().map(|(reason, _)| reason.clone()).or_else(of_mounts)
    }
}

impl OfSettings {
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
        change(&self.applied, &mut pem, |pem| tls.reload(pem)).map_err(|error| explain(&error))?;
        self.applied = pem;
        Ok(())
    }
}

fn list_files(tls: &Tls) -> Vec<PathBuf> {
    tls.pem().iter().flat_map(|pem| &pem.revocations).filter_map(|list| Some(list.path()?.to_owned())).collect()
}

/// A damaged list must not delay the revocations in another one.
fn apply_lists(tls: &Tls) -> Result<(), IdentityError> {
    let apply = |path: &PathBuf| loop {
        let old = tls.pem().ok_or(IdentityError::NoCertificates)?;
        let mut pem = old.clone();
        for list in pem.revocations.iter_mut().filter(|list| list.path() == Some(path)) {
            *list = PemText::read_revocations(path)?;
        }
        if change(&old, &mut pem, |pem| tls.replace_lists(&old, pem))? {
            return Ok(());
        }
    };
    list_files(tls).iter().map(apply).fold(Ok(()), Result::and)
}

/// Applies new texts, with the revocations that they have lost. Returns whether the node has them now.
fn change(
    old: &Pem,
    new: &mut Pem,
    apply: impl FnOnce(&Pem) -> Result<bool, IdentityError>,
) -> Result<bool, IdentityError> {
    let lost = lost_lists(old, new)?;
    let has_lost = !lost.is_empty();
    new.revocations.extend(lost);
    if new.has_same_texts(old) {
        return Ok(true);
    }
    let is_applied = apply(new)?;
    if is_applied && has_lost {
        tracing::warn!(target: target::TRUST, "files have lost revocations; the node keeps them only until it restarts");
    }
    Ok(is_applied)
}

/// Adds the permissions and the content of a file to a hash, or the reason why it cannot be read.
fn add_file(hash: Sha256, path: &Path) -> Sha256 {
    if is_pipe(path) {
        return hash;
    }
    match files::read(path, MAX_REVOCATIONS) {
        Ok(content) => {
            let head = format!("{:?} {}\n", content.exposed_mode, content.bytes.len());
            hash.chain_update(head).chain_update(&content.bytes)
        }
        Err(error) => hash.chain_update(error.to_string()),
    }
}

/// Returns whether a path leads to neither a file nor a directory, as the `<(…)` of a shell does.
fn is_pipe(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| !file.is_file() && !file.is_dir())
}
