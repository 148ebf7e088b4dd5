//! The cookie and the certificates in the settings.

use std::path::{Path, PathBuf};

use data_encoding::BASE64_MIME;
use zeroize::Zeroizing;

use super::file::exposure;
use super::values::Value;
use super::{Setting, Settings};
use crate::error::{IdentityError, SettingsError};
use crate::event_log::target;
use crate::identity::{CertificateNames, Cookie, Identity, MAX_PEM, Pem, PemText, read_cookie};

/// A credential, which one setting has as a path and another one as its content.
#[derive(Clone, Copy)]
struct Credential {
    path: Setting,
    content: Setting,
}

const COOKIE: Credential = Credential { path: Setting::CookieFile, content: Setting::Cookie };
const AUTHORITIES: Credential = Credential { path: Setting::Ca, content: Setting::CaBase64 };
const CERTIFICATE: Credential = Credential { path: Setting::NodeCert, content: Setting::NodeCertBase64 };
const KEY: Credential = Credential { path: Setting::NodeKey, content: Setting::NodeKeyBase64 };

enum Source<'a> {
    Path(&'a Value),
    Content(&'a Value),
}

impl Settings {
    /// Reads the cookie, the certificates, or both.
    pub fn identity(&self) -> Result<Identity, SettingsError> {
        let identity = Identity { cookie: self.cookie()?, pem: self.pem()? };
        if identity.cookie.is_none() && identity.pem.is_none() {
            let reason = format!(
                "it is not set, and a node needs a secret; `distribute cookie new FILE` creates this file, or set {}, or \
                 certificates",
                Setting::Cookie
            );
            return Err(self.invalid(Setting::CookieFile, reason));
        }
        Ok(identity)
    }

    /// Reads the cookie.
    pub fn cookie(&self) -> Result<Option<Cookie>, SettingsError> {
        self.check_single_source()?;
        let is_shared = self.shares_secrets()?;
        let allows_passphrase = self.flag(Setting::AllowPassphrase)?.unwrap_or(false);
        let cookie = match self.source(COOKIE)? {
            None => return Ok(None),
            Some(Source::Path(value)) => read_file(value, |path| read_cookie(path, is_shared, allows_passphrase)),
            Some(Source::Content(value)) => {
                Cookie::from_setting(value.text()?.as_bytes(), &value.place(), allows_passphrase).map_err(|error| {
                    match error {
                        IdentityError::InvalidCookie { reason, .. } => value.invalid(reason),
                        error => value.invalid(error),
                    }
                })
            }
        };
        cookie.map(Some)
    }

    /// Returns whether the settings have the certificate or the key of a node.
    pub fn has_certificate(&self) -> bool {
        [CERTIFICATE, KEY].into_iter().any(|credential| self.has(credential.path) || self.has(credential.content))
    }

    /// Returns how certificates name their nodes.
    pub fn certificate_names(&self) -> Result<CertificateNames, SettingsError> {
        let names = self.parse(Setting::CertNames, |text| match &*text.to_ascii_lowercase() {
            "uri" => Ok(CertificateNames::Uri),
            "host" => Ok(CertificateNames::Host),
            "any" => Ok(CertificateNames::Any),
            _ => Err("expected `uri`, `host` or `any`"),
        });
        Ok(names?.unwrap_or(CertificateNames::Uri))
    }

    fn pem(&self) -> Result<Option<Pem>, SettingsError> {
        let names = self.certificate_names()?;
        let companions = [Setting::Ca, Setting::CaBase64, Setting::Crl, Setting::CrlBase64];
        if !self.has_certificate() && !companions.into_iter().any(|setting| self.has(setting)) {
            return Ok(None);
        }
        let mut pem = self.certificates()?;
        pem.names = names;
        pem.revocations = self.revocations()?;
        Ok(Some(pem))
    }

    /// Reads the certificate, the key and the authorities.
    pub(super) fn certificates(&self) -> Result<Pem, SettingsError> {
        let is_shared = self.shares_secrets()?;
        let certificate = self.pem_text(CERTIFICATE, &|path| PemText::read(path, MAX_PEM))?;
        let key = self.pem_text(KEY, &|path| PemText::read_key(path, is_shared))?;
        let authorities = self.pem_text(AUTHORITIES, &|path| PemText::read(path, MAX_PEM))?;
        Ok(Pem::new(authorities, certificate, key, is_shared))
    }

    /// Says where the first list of revocations must appear. A copy in another place would silently have no effect.
    pub(super) fn log_awaited_list(&self) {
        let Some(value) = self.get(Setting::Crl) else { return };
        let Some(path) = value.path().ok().filter(|path| !path.exists()) else { return };
        tracing::info!(target: target::TRUST, path = %path.display(), "revocations are expected in this file");
    }

    /// Returns the files from which certificates and revocation lists come.
    pub(super) fn certificate_files(&self) -> Vec<PathBuf> {
        let settings = [AUTHORITIES.path, CERTIFICATE.path, KEY.path, Setting::Crl];
        let paths = settings.into_iter().filter_map(|setting| self.get(setting)?.path().ok());
        self.file_path().map(Path::to_owned).into_iter().chain(paths).collect()
    }

    pub(super) fn revocations(&self) -> Result<Vec<PemText>, SettingsError> {
        let mut lists = Vec::from_iter(self.get(Setting::CrlBase64).map(decode).transpose()?);
        if let Some(value) = self.get(Setting::Crl) {
            let is_missing = matches!(value.path()?.try_exists(), Ok(false));
            // In an env file, the path is no longer relative to the node file, so a copied list would have no effect.
            if is_missing && value.is_relative_variable() {
                return Err(value.invalid(format_args!(
                    "the working directory has no such file, so the node would miss all revocations; give this variable an \
                     absolute path, or name the node file in {} instead of reading it as variables",
                    Setting::NodeFile
                )));
            }
            // Beside a list in the settings, the file only brings later revocations.
            if !is_missing || lists.is_empty() {
                lists.push(read_file(value, PemText::read_revocations)?);
            }
        }
        Ok(lists)
    }

    fn pem_text(
        &self,
        credential: Credential,
        read: &dyn Fn(&Path) -> Result<PemText, IdentityError>,
    ) -> Result<PemText, SettingsError> {
        match self.source(credential)? {
            Some(Source::Path(value)) => read_file(value, read),
            Some(Source::Content(value)) => decode(value),
            None => {
                let reason = format!("it is not set; a node with certificates needs it, or {}", credential.content);
                Err(self.invalid(credential.path, reason))
            }
        }
    }

    fn shares_secrets(&self) -> Result<bool, SettingsError> {
        Ok(self.flag(Setting::SharedSecrets)?.unwrap_or(false))
    }

    fn source(&self, credential: Credential) -> Result<Option<Source<'_>>, SettingsError> {
        match (self.get(credential.path), self.get(credential.content)) {
            (Some(path), Some(content)) => {
                Err(content.invalid(format_args!("{} is set too; remove one", path.place())))
            }
            (path, content) => Ok(path.map(Source::Path).or_else(|| content.map(Source::Content))),
        }
    }

    /// Otherwise a forgotten variable would replace a part of the file's credentials, or add a second factor to them.
    fn check_single_source(&self) -> Result<(), SettingsError> {
        let Some(file) = &self.file else { return Ok(()) };
        let all = [COOKIE, AUTHORITIES, CERTIFICATE, KEY].map(|credential| [credential.path, credential.content]);
        let variable = all.as_flattened().iter().find_map(|setting| self.variables.get(setting));
        let line = all.as_flattened().iter().find_map(|setting| file.values.get(setting));
        match variable.zip(line) {
            Some((variable, line)) => Err(variable.invalid(format_args!(
                "the node file has credentials too ({}); take all of them from the file, or all from variables",
                line.place()
            ))),
            None => Ok(()),
        }
    }
}

fn decode(value: &Value) -> Result<PemText, SettingsError> {
    let bytes = BASE64_MIME.decode(value.text()?.as_bytes()).map(Zeroizing::new);
    let bytes =
        bytes.map_err(|_| value.invalid("expected the whole base64 of a file, as `base64 -w0 FILE` prints it"))?;
    Ok(PemText::given(&value.place(), &bytes))
}

fn read_file<T>(value: &Value, read: impl Fn(&Path) -> Result<T, IdentityError>) -> Result<T, SettingsError> {
    let path = value.path()?;
    read(&path).map_err(|error| match error {
        // The value may be the secret itself, so errors show only as much of the path as exists.
        IdentityError::Read { source, .. } if path.symlink_metadata().is_err() => {
            let directory = existing_directory(&path);
            value.invalid(format_args!("cannot open the file with this path, below {}: {source}", directory.display()))
        }
        IdentityError::Read { source, .. } => value.invalid(format_args!("cannot read {}: {source}", path.display())),
        IdentityError::Exposed { mode, .. } => value.invalid(exposure(&path, mode)),
        error => value.invalid(error),
    })
}

fn existing_directory(path: &Path) -> PathBuf {
    path.ancestors().find(|ancestor| ancestor.is_dir()).unwrap_or_else(|| Path::new(".")).to_owned()
}
