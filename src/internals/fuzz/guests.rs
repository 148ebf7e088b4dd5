//! Credentials of guests, their grants, and lists of revocations. An input is each of them, and a damage of a valid file.

use std::sync::LazyLock;
use std::time::{Duration, UNIX_EPOCH};

use super::name;
use crate::api::guest::credential::GuestCredential;
use crate::identity::Cookie;
use crate::identity::guest::{Grant, Revocations};

static CREDENTIAL: LazyLock<GuestCredential> = LazyLock::new(|| {
    let builder = GuestCredential::builder("a@b", Duration::from_secs(60)).call("Meter.*").serve("Pump.stop").inspect();
    builder.issue(&Cookie::generate()).expect("a valid credential")
});

fn list() -> Revocations {
    let mut list = Revocations::default();
    list.revoke(&name("a@b"), UNIX_EPOCH + Duration::from_micros(1_800_000_000_000_007));
    list.revoke(&name("ö*@[::1]"), UNIX_EPOCH);
    list
}

pub fn seeds() -> Vec<Vec<u8>> {
    [CREDENTIAL.reveal(), CREDENTIAL.0.grant.to_string(), list().to_text(), "\0a\u{1}b".to_owned()]
        .map(Into::into)
        .into()
}

pub fn check(input: &[u8]) {
    if let Ok(Ok(grant)) = str::from_utf8(input).map(Grant::parse) {
        assert!(!grant.may_call("distribute.management.drain") && !grant.may_serve("distribute.inspection.node"));
        // The written name has a port, so the text may exceed the limit.
        assert!(
            Grant::parse(&grant.to_string()).map_or_else(|error| error.contains("more than"), |again| again == grant)
        );
    }
    if let Ok(list) = Revocations::parse(input) {
        assert_eq!(Revocations::parse(list.to_text().as_bytes()), Ok(list));
    }
    if let Ok(credential) = GuestCredential::from_pem(input) {
        assert_eq!(GuestCredential::from_pem(credential.reveal()).expect("a written file").0.grant, credential.0.grant);
    }
    if let Ok(damaged) = GuestCredential::from_pem(damage(CREDENTIAL.reveal(), input)) {
        assert_eq!(damaged.0.grant, CREDENTIAL.0.grant);
    }
    if let Ok(damaged) = Revocations::parse(&damage(list().to_text(), input)) {
        assert_eq!(damaged, list());
    }
}

/// Replaces a part of a file by a few bytes, which are too few for another digest.
fn damage(file: String, input: &[u8]) -> Vec<u8> {
    let mut file = file.into_bytes();
    if let [high, low, len, new @ ..] = input {
        let start = usize::from(u16::from_be_bytes([*high, *low])) % file.len();
        let end = file.len().min(start + usize::from(*len));
        file.splice(start..end, new.iter().take(8).copied());
    }
    file
}
