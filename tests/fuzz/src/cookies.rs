//! Cookies as texts and files. An input is a file, a text, and the text around a generated cookie.
//!
//! Secrets are compared by their texts, because the fingerprint of a passphrase takes 40 ms.

use std::io::{Seek, Write};
use std::sync::LazyLock;

use distribute::Cookie;
use distribute::error::IdentityError;
use distribute::internals::fuzz::hello::COOKIE;
use distribute::limits::{MAX_COOKIE_LEN, MIN_PASSPHRASE_LEN};
use tempfile::NamedTempFile;

/// Stands for [`COOKIE`] in an input, so that mutations around it keep it whole.
const PLACEHOLDER: char = '$';

pub fn check(input: &[u8]) {
    let loaded = load(input);
    let Ok(text) = str::from_utf8(input) else { return };
    assert_eq!(secret(Cookie::from_text(text)), loaded.filter(|secret| is_generated(secret)));
    check_text(text);
    if text.contains(PLACEHOLDER) {
        check_text(&text.replace(PLACEHOLDER, COOKIE));
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let texts =
        [COOKIE, "\u{feff}# shop\r\nexport A=\"$\"\r\n", "a: \u{201c}$\u{201d}", "'seven tall ships, at noon'\n"];
    let utf16 = [0xff, 0xfe].into_iter().chain(COOKIE.encode_utf16().flat_map(u16::to_le_bytes)).collect();
    texts.into_iter().map(Vec::from).chain([utf16]).collect()
}

fn check_text(text: &str) {
    let loaded = load(text.as_bytes());
    // Longer texts may exceed the size of a file in only one encoding.
    if text.len() < 8000 {
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let file: Vec<_> = [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(unit).collect();
            assert_eq!(load(&file), loaded, "the encoding of a file changes its secret");
        }
    }
    let (strong, weak) = (secret(Cookie::from_passphrase(text)), secret(Cookie::from_weak_passphrase(text)));
    assert!(strong.is_none() || strong == weak);
    for secret in [loaded, secret(Cookie::from_text(text)), strong, weak].into_iter().flatten() {
        if is_generated(&secret) {
            assert!(text.contains(&secret));
        } else {
            assert!(!text.contains(COOKIE), "a text with a generated cookie became a passphrase");
            assert_eq!(text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']), secret);
        }
    }
    if let Some(secret) = secret(Cookie::from_verbatim(text)) {
        assert_eq!(text.trim_end_matches(['\r', '\n']), secret);
    }
}

fn is_generated(secret: &str) -> bool {
    secret.starts_with("pk1-")
}

/// Returns the secret in a file with this content.
fn load(content: &[u8]) -> Option<String> {
    static FILE: LazyLock<NamedTempFile> = LazyLock::new(|| NamedTempFile::new_in(crate::directory()).expect("a file"));
    let mut file = FILE.as_file();
    let written = file.rewind().and_then(|()| file.write_all(content));
    written.and_then(|()| file.set_len(content.len() as u64)).expect("a writable file");
    let loaded = secret(distribute::__companion::read_cookie(FILE.path(), false, true))?;
    assert!(loaded.len() >= MIN_PASSPHRASE_LEN);
    assert_eq!(secret(Cookie::from_passphrase(&loaded)).as_ref(), Some(&loaded), "a saved secret stays the same");
    Some(loaded)
}

fn secret(result: Result<Cookie, IdentityError>) -> Option<String> {
    match result {
        Ok(cookie) => {
            let secret = cookie.reveal();
            assert!((1..=MAX_COOKIE_LEN).contains(&secret.len()));
            assert!(secret.trim() == secret && !secret.contains(char::is_control));
            Some(secret)
        }
        Err(IdentityError::InvalidCookie { reason, .. }) => {
            assert!(!reason.contains(&COOKIE[4..12]), "an error reveals the cookie");
            None
        }
        Err(error) => panic!("{error}"),
    }
}
