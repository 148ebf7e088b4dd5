//! The cookie: the shared secret of a cluster, and where it is stored.

mod text;

use std::ffi::OsStr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use argon2::{Algorithm, Argon2, Params, Version};
use data_encoding::{BASE32_NOPAD, HEXLOWER};
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

pub(crate) use self::text::contains_generated;
use super::{SecretKey, atomic, files, with_clean_stack};
use crate::error::IdentityError;
use crate::id::ClusterName;
use crate::util::random::fill_random;
use crate::util::text::{decode_text, parse_flag, unquoted};

/// Maximum length of a cookie, in bytes.
pub const MAX_COOKIE_LEN: usize = 1024;

/// Minimum length of a passphrase, in bytes. Only [`Cookie::from_weak_passphrase`] accepts shorter ones.
pub const MIN_PASSPHRASE_LEN: usize = 16;

/// Maximum size of a file or a text with a cookie, in bytes. It may also contain comments.
const MAX_SOURCE_LEN: usize = 16 * 1024;

/// Secret that all nodes of a cluster share. Every party that holds the cookie can join the cluster.
///
/// Use a generated cookie. It has 256 random bits, and the first node can create it:
///
/// ```no_run
/// use distribute::Cookie;
///
/// let cookie = Cookie::load_or_generate("/var/lib/shop/cookie")?;
/// # Ok::<(), distribute::error::IdentityError>(())
/// ```
///
/// Then copy the file to the other hosts, readable only by its owner. Passphrases are supported, but anyone who can
/// send a packet to a node receives enough data to test guesses offline, about ten thousand per second on one graphics
/// card. Short and well-known passphrases are therefore rejected. Files and variables may have a passphrase only if the
/// variable `DISTRIBUTE_ALLOW_PASSPHRASE` is `true`, because a path or a placeholder would otherwise become the secret.
///
/// When a killed node restarts, its peers notice immediately, because the node resets its earlier connections with a
/// key derived from the cookie. With a passphrase there is no such key, because each packet would allow an eavesdropper
/// to test guesses. Peers then detect the restart with a handshake. Every holder of the cookie can derive the reset
/// key, so a member that sees the packets of two others can reset their direct connection.
/// With certificates of a PKI, the key is derived from the private key of the node, and no other node can derive it.
///
/// Clones share one secret, which is wiped from memory when the last clone is dropped. Only [`Cookie::reveal`] returns
/// the text: `Debug` hides it, and `Display` and `Serialize` are not implemented.
///
/// # Format
/// A generated cookie is `pk1-` followed by 58 letters and digits, of which the last six are a checksum. A text that
/// contains one gives that cookie or an error, and never another secret. These additions are ignored: a byte order
/// mark, white space, lines that start with `#`, quotes, and `NAME=`, `export NAME=` or `name:` before the cookie.
///
/// Any other text is a passphrase: at most 1024 bytes of UTF-8, without control characters and without white space at
/// either end. Except for a byte order mark, it is used as is, with any quotes and without Unicode normalisation. No
/// passphrase starts with `pk1-`.
///
/// Quotes, `NAME=`, special spaces and combining accents in a passphrase are often unintended, so they cause a warning.
/// To check whether two files give the same secret, compare their [fingerprints](Cookie::fingerprint), which
/// `distribute cookie show-fingerprint --cookie-file FILE` prints.
///
/// Version 0.1.0 takes a byte order mark, quotes and `NAME=` as part of a passphrase, even around a generated cookie. A
/// warning is logged for such a text, and [`Cookie::from_verbatim`] returns the secret of that version.
#[derive(Clone)]
#[doc(alias = "secret")]
pub struct Cookie(Arc<Secret>);

enum Secret {
    Generated(SecretKey),
    Passphrase {
        text: Zeroizing<String>,
        /// Key derived for the first cluster name, so that many nodes in one process derive it only once.
        stretched: OnceLock<(ClusterName, SecretKey)>,
    },
}

/// Kinds of text that a constructor accepts.
#[derive(Clone, Copy)]
enum Accept {
    Generated,
    /// The same, for a file or a variable. The error says how to allow a passphrase.
    Saved,
    Strong,
    Weak,
}

impl Accept {
    fn saved(allows_passphrase: bool) -> Self {
        if allows_passphrase { Self::Strong } else { Self::Saved }
    }
}

/// Returns whether the environment allows a passphrase in a file or a variable.
pub(crate) fn allows_passphrase() -> bool {
    let value = std::env::var("DISTRIBUTE_ALLOW_PASSPHRASE").unwrap_or_default();
    parse_flag(unquoted(&value)) == Some(true)
}

impl Cookie {
    /// Generates a cookie with 256 random bits.
    ///
    /// # Panics
    /// Panics if the operating system provides no random bytes.
    pub fn generate() -> Self {
        let mut bytes = SecretKey::default();
        fill_random(&mut bytes[..]);
        Self(Arc::new(Secret::Generated(bytes)))
    }

    /// Loads the cookie from a file, or generates one and creates the file. On Unix, only its owner can read it. On Windows,
    /// it inherits the permissions of its directory, which must therefore be private.
    ///
    /// Processes that start at the same time on one host get the same cookie, because the file is created atomically
    /// and never replaces another. The directory must exist.
    ///
    /// # Errors
    /// Returns the errors of [`Cookie::load`], and [`IdentityError::Create`] if the file cannot be written.
    pub fn load_or_generate(path: impl AsRef<Path>) -> Result<Self, IdentityError> {
        let path = path.as_ref();
        match Self::load(path) {
            Err(IdentityError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => Self::create(path),
            loaded => loaded,
        }
    }

    /// Loads a generated cookie from a file that only its owner can access.
    ///
    /// The file is UTF-8, or UTF-16 with a byte order mark. One line break at the end is ignored; see also the
    /// [format](Cookie#format). File modes are checked only on Unix.
    ///
    /// # Errors
    /// Returns [`IdentityError::Read`] if the file cannot be read, [`IdentityError::Exposed`] if other users can access it,
    /// and [`IdentityError::InvalidCookie`] if it contains no cookie, or a passphrase that is not [allowed](Cookie).
    pub fn load(path: impl AsRef<Path>) -> Result<Self, IdentityError> {
        Self::read(path.as_ref(), false, allows_passphrase())
    }

    /// Like [`Cookie::load`], but only logs a warning if other users can access the file.
    ///
    /// Use this for secrets that a container runtime mounts with a fixed mode. Elsewhere, fix the mode.
    ///
    /// # Errors
    /// Returns the errors of [`Cookie::load`], except [`IdentityError::Exposed`].
    pub fn load_shared(path: impl AsRef<Path>) -> Result<Self, IdentityError> {
        Self::read(path.as_ref(), true, allows_passphrase())
    }

    /// Reads a generated cookie from an environment variable.
    ///
    /// One line break at the end is ignored. Prefer a file, because child processes inherit the variable and some crash
    /// reporters print it.
    ///
    /// # Errors
    /// Returns [`IdentityError::NotSet`] if the variable is not set, and [`IdentityError::InvalidCookie`] if it contains no cookie,
    /// or a passphrase that is not [allowed](Cookie).
    pub fn from_env(variable: impl AsRef<OsStr>) -> Result<Self, IdentityError> {
        let name = variable.as_ref().to_string_lossy();
        let value = std::env::var_os(&variable).ok_or_else(|| IdentityError::NotSet { variable: name.to_string() })?;
        let value = Zeroizing::new(value.into_encoded_bytes());
        Self::from_setting(&value, &format!("environment variable {name}"), allows_passphrase())
    }

    /// Parses the value of a variable, or of a line in a node file.
    pub(crate) fn from_setting(value: &[u8], place: &str, allows_passphrase: bool) -> Result<Self, IdentityError> {
        Self::from_saved(value, Accept::saved(allows_passphrase), place)
    }

    /// Parses a generated cookie, for programs that keep it in a secret store.
    ///
    /// One line break at the end is ignored.
    ///
    /// # Errors
    /// Returns [`IdentityError::InvalidCookie`] if the text is not a generated cookie.
    pub fn from_text(text: impl AsRef<str>) -> Result<Self, IdentityError> {
        Self::from_saved(text.as_ref().as_bytes(), Accept::Generated, "the given text")
    }

    /// Creates a cookie from a passphrase.
    ///
    /// Prefer [`Cookie::generate`]; the documentation of this type describes the risks of a passphrase. Starting a node
    /// with a passphrase takes about 40 ms of additional CPU time, and up to a second in debug builds.
    ///
    /// # Errors
    /// Returns [`IdentityError::InvalidCookie`] if the passphrase has fewer than 16 bytes or fewer than 8 different ones, is a
    /// well-known default, or is not valid as a cookie.
    pub fn from_passphrase(passphrase: impl AsRef<str>) -> Result<Self, IdentityError> {
        Self::from_given(passphrase.as_ref(), Accept::Strong)
    }

    /// Creates a cookie from a passphrase without checking its strength, and logs a warning.
    ///
    /// Use this only for tests and demonstrations. Anyone who can send packets to a node can guess a weak passphrase
    /// and join the cluster.
    ///
    /// # Errors
    /// Returns [`IdentityError::InvalidCookie`] if the passphrase is empty or not valid as a cookie.
    pub fn from_weak_passphrase(passphrase: impl AsRef<str>) -> Result<Self, IdentityError> {
        Self::from_given(passphrase.as_ref(), Accept::Weak).inspect(Self::warn_if_weak)
    }

    /// Creates a cookie from a whole text, as version 0.1.0 reads it: a byte order mark, quotes and `NAME=` are part of
    /// the secret. One line break at the end is ignored.
    ///
    /// Use this only to upgrade a cluster that runs on such a file without stopping it, and then
    /// [replace the cookie](crate::trust::Trust#cookie-rotation).
    ///
    /// ```
    /// use distribute::Cookie;
    ///
    /// let cookie = Cookie::generate();
    /// let file = format!("COOKIE={}\n", cookie.reveal());
    /// assert_eq!(Cookie::from_text(&file)?.fingerprint(), cookie.fingerprint());
    /// assert_ne!(Cookie::from_verbatim(&file)?.fingerprint(), cookie.fingerprint());
    /// # Ok::<(), distribute::error::IdentityError>(())
    /// ```
    ///
    /// # Errors
    /// Returns the errors of [`Cookie::from_weak_passphrase`], and also logs its warning.
    pub fn from_verbatim(text: impl AsRef<str>) -> Result<Self, IdentityError> {
        let cookie = with_clean_stack(|| Self::parse(text::line(text.as_ref()), Accept::Weak));
        cookie.map_err(|fault| fault.found_in("the given text")).inspect(Self::warn_if_weak)
    }

    /// Returns an error unless all versions read the same secret from a text.
    #[cfg(feature = "macros")]
    pub(crate) fn check_clean(text: &str) -> Result<(), IdentityError> {
        match with_clean_stack(|| Self::essence(text)) {
            Ok(essence) if essence.len() == text.len() => Ok(()),
            _ => Err(CookieFault::Wrapped.found_in("the given text")),
        }
    }

    fn warn_if_weak(&self) {
        if matches!(&*self.0, Secret::Passphrase { text, .. } if check_strength(text).is_err()) {
            tracing::warn!("weak cookie; anyone who reaches a node can guess it and join");
        }
    }

    /// Returns the text of the cookie, for a file or a secret store.
    ///
    /// The text is the secret: do not log it. The returned copy is not wiped from memory.
    pub fn reveal(&self) -> String {
        match &*self.0 {
            Secret::Generated(bytes) => generated_text(bytes).to_string(),
            Secret::Passphrase { text, .. } => text.to_string(),
        }
    }

    /// Returns a fingerprint of 16 hexadecimal digits, to compare the cookies of two hosts. It does not reveal a
    /// generated cookie. It allows guesses of a passphrase, at the same rate as the packets of a node do.
    ///
    /// For a passphrase, this takes as long as the start of a node.
    pub fn fingerprint(&self) -> String {
        let key = self.key_material(&ClusterName::default());
        let hash = Sha256::new().chain_update(b"distribute/v1/cookie-fingerprint\0").chain_update(&key[..]).finalize();
        HEXLOWER.encode(&hash[..8])
    }

    #[cfg(all(test, target_os = "linux"))]
    pub(crate) fn bytes(&self) -> Vec<u8> {
        self.key_material(&ClusterName::default()).to_vec()
    }

    /// Returns whether key derivation is too slow for an async worker thread.
    pub(crate) fn needs_stretching(&self) -> bool {
        matches!(*self.0, Secret::Passphrase { .. })
    }

    fn create(path: &Path) -> Result<Self, IdentityError> {
        let cookie = Self::generate();
        let text = Zeroizing::new(cookie.reveal());
        match atomic::create(path, &Zeroizing::new([&text, "\n"].concat())) {
            Ok(()) => {
                tracing::info!(path = %path.display(), "cookie generated");
                Ok(cookie)
            }
            // Another process created the file first. The file is complete, because it was created atomically.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Self::load(path),
            Err(source) => Err(IdentityError::Create { path: path.into(), source }),
        }
    }

    fn read(path: &Path, is_shared: bool, allows_passphrase: bool) -> Result<Self, IdentityError> {
        let place = format!("cookie file {}", path.display());
        let content = files::read(path, MAX_SOURCE_LEN as u64).map_err(|source| match source.kind() {
            io::ErrorKind::FileTooLarge => CookieFault::TooLong.found_in(&place),
            _ => IdentityError::Read { path: path.into(), source },
        })?;
        if let Some(mode) = content.exposed_mode {
            if !is_shared {
                return Err(IdentityError::Exposed { path: path.into(), mode });
            }
            let mode = format_args!("{mode:o}");
            tracing::warn!(path = %path.display(), %mode, "cookie file is accessible to other users");
        }
        Self::from_saved(&content.bytes, Accept::saved(allows_passphrase), &place)
    }

    fn from_given(passphrase: &str, accept: Accept) -> Result<Self, IdentityError> {
        Self::find(passphrase, passphrase, accept, "the given passphrase")
    }

    /// Parses the content of a file, a variable or an entry of a secret store.
    fn from_saved(bytes: &[u8], accept: Accept, place: &str) -> Result<Self, IdentityError> {
        if bytes.len() > MAX_SOURCE_LEN {
            return Err(CookieFault::TooLong.found_in(place));
        }
        let text = with_clean_stack(|| decode_text(bytes)).map_err(|_| CookieFault::NotUtf8.found_in(place))?;
        let verbatim = str::from_utf8(bytes).unwrap_or_default();
        let cookie = Self::find(text::line(&text), text::line(verbatim), accept, place)?;
        if let Secret::Passphrase { text, .. } = &*cookie.0
            && let Some(part) = text::doubtful_part(text)
        {
            tracing::warn!(target: "distribute::trust", place, part, "passphrase may contain unintended text");
        }
        Ok(cookie)
    }

    /// Parses the cookie in a text that may have additions. `verbatim` still has its byte order mark.
    fn find(text: &str, verbatim: &str, accept: Accept, place: &str) -> Result<Self, IdentityError> {
        let found = with_clean_stack(|| {
            let essence = Self::essence(text)?;
            let is_also_passphrase = essence.len() != verbatim.len() && Self::parse(verbatim, Accept::Weak).is_ok();
            Ok((Self::parse(essence, accept)?, is_also_passphrase))
        });
        let (cookie, is_also_passphrase) = found.map_err(|fault: CookieFault| fault.found_in(place))?;
        if is_also_passphrase {
            let hint = "nodes of version 0.1.0 read another secret from this text; see `Cookie::from_verbatim`";
            tracing::warn!(target: "distribute::trust", place, hint, "text around the cookie is ignored");
        }
        Ok(cookie)
    }

    /// Returns the part of a text that is the secret.
    fn essence(text: &str) -> Result<&str, CookieFault> {
        Ok(text::find_generated(text)?.unwrap_or_else(|| text.trim_start_matches(text::BYTE_ORDER_MARK)))
    }

    fn parse(text: &str, accept: Accept) -> Result<Self, CookieFault> {
        if text.is_empty() {
            return Err(CookieFault::Empty);
        }
        if text.contains("-----BEGIN ") && text.contains('\n') {
            return Err(CookieFault::Pem);
        }
        if text.len() > MAX_COOKIE_LEN {
            return Err(CookieFault::TooLong);
        }
        if text.chars().any(char::is_control) {
            return Err(CookieFault::Control);
        }
        if text.trim() != text {
            return Err(CookieFault::Space);
        }
        if text::after_prefix(text).is_some() {
            let bytes = generated_bytes(text).ok_or(CookieFault::Damaged)?;
            return Ok(Self(Arc::new(Secret::Generated(bytes))));
        }
        match accept {
            Accept::Generated => return Err(CookieFault::NotGenerated),
            Accept::Saved => return check_strength(text).and(Err(CookieFault::NotAllowed)),
            Accept::Strong => check_strength(text)?,
            Accept::Weak => {}
        }
        Ok(Self(Arc::new(Secret::Passphrase { text: Zeroizing::new(text.to_owned()), stretched: OnceLock::new() })))
    }

    pub(super) fn key_material(&self, cluster: &ClusterName) -> SecretKey {
        match &*self.0 {
            Secret::Generated(bytes) => bytes.clone(),
            Secret::Passphrase { text, stretched } => {
                let (cached_for, cached) = stretched.get_or_init(|| (cluster.clone(), stretch(text, cluster)));
                if cached_for == cluster { cached.clone() } else { stretch(text, cluster) }
            }
        }
    }
}

/// Loads a cookie with the options of the settings or of the tool.
pub fn read_cookie(path: &Path, is_shared: bool, allows_passphrase: bool) -> Result<Cookie, IdentityError> {
    Cookie::read(path, is_shared, allows_passphrase)
}

impl fmt::Debug for Cookie {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Cookie([redacted])")
    }
}

/// Reason why a text is not valid as a cookie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum CookieFault {
    #[error("the cookie is empty")]
    Empty,
    #[error("the cookie has more than {MAX_COOKIE_LEN} bytes")]
    TooLong,
    #[error("the cookie is not UTF-8; use a generated cookie rather than raw bytes")]
    NotUtf8,
    #[error("the cookie contains a control character; it must be a single line")]
    Control,
    #[error("this is a certificate, a key or the credential of a guest, not a cookie")]
    Pem,
    #[error("the cookie starts or ends with white space")]
    Space,
    #[error("the generated cookie is incomplete or altered; copy it again, whole")]
    Damaged,
    #[error(
        "there is a generated cookie among other text; keep only `{GENERATED_PREFIX}` and its 58 letters and digits"
    )]
    Embedded,
    #[cfg(feature = "macros")]
    #[error("there is text around the cookie, such as a byte order mark or quotes; remove it")]
    Wrapped,
    #[error("this is not a generated cookie; a passphrase goes to `Cookie::from_passphrase`")]
    NotGenerated,
    #[error(
        "this is not a generated cookie; the path of a cookie file belongs in DISTRIBUTE_COOKIE_FILE; if it is a passphrase, set \
         DISTRIBUTE_ALLOW_PASSPHRASE=true, or use the tool's --allow-passphrase"
    )]
    NotAllowed,
    #[error("the passphrase has fewer than {MIN_PASSPHRASE_LEN} bytes, so it can be guessed; use a generated cookie")]
    Short,
    #[error(
        "the passphrase has fewer than {MIN_DISTINCT} different bytes, so it can be guessed; use a generated cookie"
    )]
    TooFewDistinct,
    #[error("the passphrase is a well-known one, so it can be guessed; use a generated cookie")]
    WellKnown,
}

impl CookieFault {
    fn found_in(self, place: impl Into<String>) -> IdentityError {
        IdentityError::InvalidCookie { place: place.into(), reason: self.to_string() }
    }
}

/// Minimum number of different bytes in a passphrase.
const MIN_DISTINCT: usize = 8;

const GENERATED_PREFIX: &str = "pk1-";

/// The prefix and 256 bits in base32.
const GENERATED_BODY_LEN: usize = GENERATED_PREFIX.len() + 52;

const GENERATED_CHECK_LEN: usize = 6;

fn generated_text(bytes: &[u8; 32]) -> Zeroizing<String> {
    // Room for all of base32(SHA-256), so that the text never moves and leaves no copy.
    let mut text = Zeroizing::new(String::with_capacity(GENERATED_BODY_LEN + 52));
    text.push_str(GENERATED_PREFIX);
    BASE32_NOPAD.encode_append(bytes, &mut text);
    text.make_ascii_lowercase();
    let check = Sha256::digest(text.as_bytes());
    BASE32_NOPAD.encode_append(&check, &mut text);
    text.make_ascii_lowercase();
    text.truncate(GENERATED_BODY_LEN + GENERATED_CHECK_LEN);
    text
}

fn generated_bytes(text: &str) -> Option<SecretKey> {
    let body = text.get(GENERATED_PREFIX.len()..GENERATED_BODY_LEN)?;
    let body = Zeroizing::new(body.to_ascii_uppercase());
    let mut bytes = SecretKey::default();
    BASE32_NOPAD.decode_mut(body.as_bytes(), &mut bytes[..]).ok()?;
    // One comparison finds wrong check characters, a wrong length, capitals, and stray bits at the end.
    (*generated_text(&bytes) == text).then_some(bytes)
}

fn check_strength(passphrase: &str) -> Result<(), CookieFault> {
    if passphrase.len() < MIN_PASSPHRASE_LEN {
        return Err(CookieFault::Short);
    }
    let mut seen = [false; 256];
    passphrase.bytes().for_each(|byte| seen[usize::from(byte)] = true);
    if seen.iter().filter(|&&seen| seen).count() < MIN_DISTINCT {
        return Err(CookieFault::TooFewDistinct);
    }
    let plain: Zeroizing<String> = Zeroizing::new(
        passphrase.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect(),
    );
    if WELL_KNOWN.contains(&plain.as_str()) { Err(CookieFault::WellKnown) } else { Ok(()) }
}

/// Passphrases that are long enough and still the first ones to be tried, without case and punctuation.
const WELL_KNOWN: &[&str] = &[
    "0123456789abcdef",
    "01234567890123456789",
    "1234567890123456",
    "12345678901234567890",
    "1234567890abcdef",
    "abcdefghijklmnop",
    "abcdefghijklmnopqrstuvwxyz",
    "changemechangeme",
    "changethiscookie",
    "changethissecret",
    "clustercookiesecret",
    "correcthorsebatterystaple",
    "distributecookie",
    "erlangcookiesecret",
    "insertcookiehere",
    "iloveyouiloveyou",
    "mysecretcookie",
    "mysecretpassphrase",
    "mysecretpassword",
    "mysupersecretcookie",
    "mysupersecretpassword",
    "password12345678",
    "password1234567890",
    "passwordpassword",
    "placeholdercookie",
    "pleasechangeme",
    "pleasechangethis",
    "qwertyuiopasdfgh",
    "qwertyuiopasdfghjkl",
    "qwertyuiopasdfghjklzxcvbnm",
    "rabbitmqerlangcookie",
    "replacethiscookie",
    "replacewithyourcookie",
    "secretcookiesecret",
    "supersecretcookie",
    "supersecretpassphrase",
    "supersecretpassword",
    "thequickbrownfox",
    "thequickbrownfoxjumpsoverthelazydog",
    "thisisasecret",
    "thisisasecretcookie",
    "thisisnotasecret",
    "todochangethiscookie",
    "yourcookiehere",
    "yoursecretcookie",
    "yoursecretcookiehere",
    "yoursecretpassword",
];

/// Makes guessing passphrases slow: Argon2id (RFC 9106), salted with the cluster so that one table does not serve all.
fn stretch(passphrase: &str, cluster: &ClusterName) -> SecretKey {
    // The least that the OWASP Password Storage Cheat Sheet recommends. More would make debug builds crawl for little:
    // what protects a cluster is a cookie that cannot be guessed.
    let params = Params::new(19_456, 2, 1, Some(32)).expect("the parameters are within Argon2's limits");
    let salt = Sha256::new().chain_update(b"distribute/v1/argon2id-salt\0").chain_update(cluster.as_str()).finalize();
    let mut key = SecretKey::default();
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(passphrase.as_bytes(), &salt[..16], &mut key[..])
        .expect("the lengths are within Argon2's limits, and there are 19 MiB of memory");
    key
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, fs};

    use super::super::keys::{ClusterKeys, HandshakeRole, ProofInput};
    use super::*;
    use crate::id::NodeName;

    /// The bytes 0 to 31.
    const GENERATED: &str = "pk1-aaaqeayeaudaocajbifqydiob4ibceqtcqkrmfyydenbwha5dypqeeggyf";

    fn keys(cookie: &Cookie, cluster: &str) -> ClusterKeys {
        ClusterKeys::derive(cookie, &ClusterName::parse(cluster).unwrap())
    }

    #[track_caller]
    fn check(got: Result<Cookie, IdentityError>, expect: Result<(), CookieFault>) {
        match (got, expect) {
            (Ok(_), Ok(())) => {}
            (Err(IdentityError::InvalidCookie { reason, .. }), Err(expect)) => assert_eq!(reason, expect.to_string()),
            (got, expect) => panic!("{got:?} is not {expect:?}"),
        }
    }

    #[test]
    fn passphrase_keys_differ_between_clusters() {
        let cookie = Cookie::from_weak_passphrase("x").unwrap();
        let (first, second) = (keys(&cookie, "a"), keys(&cookie, "b"));
        assert_ne!(first.ca_seed, second.ca_seed);
        assert_eq!(keys(&cookie, "a").ca_seed, first.ca_seed);
        assert_eq!(keys(&Cookie::from_weak_passphrase("x").unwrap(), "b").ca_seed, second.ca_seed);
        assert_ne!(stretch("x", &ClusterName::parse("a").unwrap()), stretch("x", &ClusterName::parse("b").unwrap()));
    }

    #[test]
    fn generated_cookies_differ_and_round_trip_as_text() {
        let (one, two) = (Cookie::generate(), Cookie::generate());
        assert_ne!(one.reveal(), two.reveal());
        assert_eq!(one.reveal().len(), 62);
        let again = Cookie::from_text(one.reveal()).unwrap();
        assert_eq!(keys(&one, "default").ca_seed, keys(&again, "default").ca_seed);
        // It is the same cookie wherever it is read.
        let typed = Cookie::from_passphrase(one.reveal()).unwrap();
        assert_eq!(keys(&one, "default").ca_seed, keys(&typed, "default").ca_seed);
    }

    #[test]
    fn damaged_generated_cookie_is_rejected() {
        for at in GENERATED_PREFIX.len()..GENERATED.len() {
            let mut bytes = GENERATED.as_bytes().to_vec();
            bytes[at] = if bytes[at] == b'b' { b'c' } else { b'b' };
            let altered = String::from_utf8(bytes).unwrap();
            check(Cookie::from_text(&altered), Err(CookieFault::Damaged));
            check(Cookie::from_passphrase(&altered), Err(CookieFault::Damaged));
            check(Cookie::from_weak_passphrase(&GENERATED[..at]), Err(CookieFault::Damaged));
        }
        check(Cookie::from_text(format!("{GENERATED}a")), Err(CookieFault::Damaged));
        check(Cookie::from_text(GENERATED.to_uppercase()), Err(CookieFault::Damaged));
        // Stray bits behind the 256th.
        check(Cookie::from_text(GENERATED.replace("dypq", "dypr")), Err(CookieFault::Damaged));
        check(Cookie::from_text(GENERATED.replace("dypq", "dyp1")), Err(CookieFault::Damaged));
    }

    #[test]
    fn cookie_from_text_rejects_passphrase() {
        check(Cookie::from_text("a long enough passphrase"), Err(CookieFault::NotGenerated));
        check(Cookie::from_text(format!("{GENERATED}\n")), Ok(()));
        check(Cookie::from_text(format!("{GENERATED}\n\n")), Ok(()));
    }

    #[test]
    fn passphrase_length_and_variety_are_checked() {
        check(Cookie::from_passphrase("abcdefgh1234567"), Err(CookieFault::Short));
        check(Cookie::from_passphrase("abcdefgh12345678"), Ok(()));
        check(Cookie::from_passphrase("abcdefgabcdefgabcdefg"), Err(CookieFault::TooFewDistinct));
        check(Cookie::from_passphrase("abcdefghabcdefghabcdefgh"), Ok(()));
        let longest = "abcdefgh".repeat(128);
        check(Cookie::from_passphrase(&longest), Ok(()));
        check(Cookie::from_passphrase(longest + "a"), Err(CookieFault::TooLong));
        check(Cookie::from_passphrase(""), Err(CookieFault::Empty));
        check(Cookie::from_weak_passphrase(""), Err(CookieFault::Empty));
        check(Cookie::from_weak_passphrase("x"), Ok(()));
        check(Cookie::from_weak_passphrase("y".repeat(1025)), Err(CookieFault::TooLong));
    }

    #[test]
    fn well_known_passphrases_are_rejected_in_any_spelling() {
        check(Cookie::from_passphrase("correct horse battery staple"), Err(CookieFault::WellKnown));
        check(Cookie::from_passphrase("Change-Me_Change-Me"), Err(CookieFault::WellKnown));
        check(Cookie::from_passphrase("correct horse battery stapler"), Ok(()));
        check(Cookie::from_weak_passphrase("correct horse battery staple"), Ok(()));
        for known in WELL_KNOWN {
            let plain = known.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
            assert!(plain, "{known} is compared with a text without case and punctuation");
        }
    }

    #[test]
    fn control_characters_and_outer_spaces_are_rejected() {
        for bad in ["abcdefgh\t12345678", "abcdefgh\x00123456789", "abcdefgh\u{7f}12345678", "abcdefgh\u{85}12345678"] {
            check(Cookie::from_passphrase(bad), Err(CookieFault::Control));
            check(Cookie::from_weak_passphrase(bad), Err(CookieFault::Control));
        }
        check(Cookie::from_passphrase("abcdefgh12345678\n"), Err(CookieFault::Control));
        for bad in [" abcdefgh12345678", "abcdefgh12345678 ", "abcdefgh12345678\u{a0}"] {
            check(Cookie::from_passphrase(bad), Err(CookieFault::Space));
        }
        check(Cookie::from_passphrase("abcd efgh 1234 5678"), Ok(()));
    }

    #[test]
    fn pem_is_rejected_unless_it_is_a_valid_passphrase() {
        for lines in [1, 1000] {
            let pem = format!("-----BEGIN CERTIFICATE-----\n{}-----END CERTIFICATE-----\n", "AAAA\n".repeat(lines));
            check(Cookie::from_text(pem), Err(CookieFault::Pem));
        }
        check(Cookie::from_passphrase("-----BEGIN CERTIFICATE-----"), Ok(()));
    }

    #[test]
    fn unicode_is_not_normalised() {
        let composed = Cookie::from_weak_passphrase("caf\u{e9}").unwrap();
        let decomposed = Cookie::from_weak_passphrase("cafe\u{301}").unwrap();
        assert_ne!(keys(&composed, "default").ca_seed, keys(&decomposed, "default").ca_seed);
    }

    #[test]
    fn debug_output_and_errors_hide_secrets() {
        let cookie = Cookie::from_text(GENERATED).unwrap();
        let keys = keys(&cookie, "default");
        assert_eq!(format!("{cookie:?} {cookie:#?}"), "Cookie([redacted]) Cookie([redacted])");
        assert_eq!(format!("{keys:?}"), "ClusterKeys([redacted])");
        assert_eq!(format!("{:?}", keys.hello), "HelloKey([redacted])");
        let (name, own_spki, peer_spki) = (&NodeName::parse("a@host").unwrap(), &[0; 32], &[0; 32]);
        let input =
            ProofInput { exporter: &[77; 32], role: HandshakeRole::Dialler, name, generation: 1, own_spki, peer_spki };
        assert!(!format!("{input:?}").contains("77"));
        let error = Cookie::from_passphrase("hunter2").unwrap_err();
        assert!(!format!("{error} {error:?}").contains("hunter2"));
        let error = Cookie::from_text(&GENERATED[..60]).unwrap_err();
        assert!(!format!("{error} {error:?}").contains(&GENERATED[4..10]));
    }

    #[test]
    fn error_names_missing_environment_variable() {
        let error = Cookie::from_env("DISTRIBUTE_NO_SUCH_VARIABLE").unwrap_err();
        assert!(error.to_string().contains("DISTRIBUTE_NO_SUCH_VARIABLE"), "{error}");
        // Cargo sets this one; it is no cookie.
        check(Cookie::from_env("CARGO_PKG_NAME"), Err(CookieFault::Short));
    }

    #[test]
    fn one_trailing_line_break_in_cookie_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let load = |text: &[u8]| {
            let path = dir.path().join("cookie");
            let _ = fs::remove_file(&path);
            write_raw(&path, text, 0o600);
            Cookie::read(&path, false, true)
        };
        let plain = keys(&Cookie::from_text(GENERATED).unwrap(), "default");
        for end in ["", "\n", "\r\n"] {
            let cookie = load(format!("{GENERATED}{end}").as_bytes()).unwrap();
            assert_eq!(keys(&cookie, "default").ca_seed, plain.ca_seed, "{end:?}");
        }
        for end in ["\n\n", "\r", "\n\r", "\r\r\n"] {
            check(load(format!("abcdefgh12345678{end}").as_bytes()), Err(CookieFault::Control));
        }
        check(load(b""), Err(CookieFault::Empty));
        check(load(b"\n"), Err(CookieFault::Empty));
        check(load(b"\xffbcdefgh12345678"), Err(CookieFault::NotUtf8));
        check(load(b"hunter2"), Err(CookieFault::Short));
        let longest = "abcdefgh".repeat(128);
        check(load(format!("{longest}\r\n").as_bytes()), Ok(()));
        check(load(format!("{longest}a").as_bytes()), Err(CookieFault::TooLong));
        check(load(format!("{longest}\r\n\n").as_bytes()), Err(CookieFault::TooLong));
        check(load(&[b'a'; 1 << 20]), Err(CookieFault::TooLong));
    }

    #[test]
    fn error_names_missing_or_unreadable_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cookie");
        let error = Cookie::load(&path).unwrap_err();
        assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
        assert_matches!(Cookie::load(dir.path()), Err(IdentityError::Read { .. }));
        let nowhere = dir.path().join("missing/cookie");
        assert_matches!(Cookie::load_or_generate(nowhere), Err(IdentityError::Create { .. }));
    }

    #[test]
    fn generated_cookie_file_is_reused_without_leftovers() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cookie");
        let first = Cookie::load_or_generate(&path).unwrap();
        let second = Cookie::load_or_generate(&path).unwrap();
        assert_eq!(first.reveal(), second.reveal());
        assert_eq!(fs::read_to_string(&path).unwrap(), first.reveal() + "\n");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn damaged_cookie_file_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cookie");
        write_raw(&path, b"pk1-half", 0o600);
        check(Cookie::load_or_generate(&path), Err(CookieFault::Damaged));
        assert_eq!(fs::read(&path).unwrap(), b"pk1-half");
    }

    #[test]
    fn concurrent_cookie_generation_creates_one_cookie() {
        for _ in 0..20 {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("cookie");
            let start = std::sync::Barrier::new(8);
            let cookies: Vec<String> = std::thread::scope(|scope| {
                let racers: Vec<_> = (0..8)
                    .map(|_| {
                        scope.spawn(|| {
                            start.wait();
                            Cookie::load_or_generate(&path).unwrap().reveal()
                        })
                    })
                    .collect();
                racers.into_iter().map(|racer| racer.join().unwrap()).collect()
            });
            assert!(cookies.iter().all(|cookie| *cookie == cookies[0]));
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }

    /// Two processes may create the file at the same time. The second one uses the cookie of the first.
    #[test]
    fn creating_existing_cookie_file_returns_its_cookie() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cookie");
        let winner = Cookie::create(&path).unwrap();
        let loser = Cookie::create(&path).unwrap();
        assert_eq!(winner.reveal(), loser.reveal());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[cfg(unix)]
    #[test]
    fn cookie_file_with_open_permissions_is_rejected() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cookie");
        let cookie = Cookie::load_or_generate(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o7777, 0o600);

        for exposed in [0o644, 0o640, 0o604, 0o444, 0o620, 0o602] {
            fs::set_permissions(&path, fs::Permissions::from_mode(exposed)).unwrap();
            for refused in [Cookie::load(&path), Cookie::load_or_generate(&path)] {
                let error = refused.unwrap_err();
                assert_matches!(error, IdentityError::Exposed { mode, .. } if mode == exposed);
                assert!(error.to_string().contains(&format!("chmod 600 {}", path.display())), "{error}");
            }
            assert_eq!(Cookie::load_shared(&path).unwrap().reveal(), cookie.reveal());
        }
        for private in [0o600, 0o400, 0o700] {
            fs::set_permissions(&path, fs::Permissions::from_mode(private)).unwrap();
            assert_eq!(Cookie::load(&path).unwrap().reveal(), cookie.reveal());
        }
    }

    fn write_raw(path: &Path, bytes: &[u8], mode: u32) {
        fs::write(path, bytes).unwrap();
        #[cfg(unix)]
        fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap();
        #[cfg(not(unix))]
        let _ = mode;
    }
}
