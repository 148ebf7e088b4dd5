//! The stored formats. The files in `format-1` never change. Their cookie is public, and protects nothing.
//! Version 0.1.3 has written `issued.guest` and the envelope. Python's `cryptography` has written the others.

use std::assert_matches;
use std::time::{Duration, UNIX_EPOCH};

use distribute::error::IdentityError;
use distribute::message::Envelope;

use super::*;

fn fixture(name: &str) -> String {
    std::fs::read_to_string(format!("{}/it/guests/format-1/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

fn load_list(bytes: impl AsRef<[u8]>) -> Result<Revocations, IdentityError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, bytes).unwrap();
    Revocations::load(&file)
}

fn expected_list() -> Revocations {
    let mut list = Revocations::default();
    list.revoke(&"pump-17@site-4".parse().unwrap(), UNIX_EPOCH + Duration::from_micros(1_800_000_000_000_007));
    list.revoke(&"kässe*@[::1]".parse().unwrap(), UNIX_EPOCH);
    list
}

/// Returns a file as editors and other systems save it.
fn variants(text: &str) -> [Vec<u8>; 6] {
    [
        text.into(),
        text.trim_end().into(),
        text.replace('\n', "\r\n").into(),
        format!("\u{feff}{text}").into(),
        format!("\n{}", text.replace('\n', " \n\t\n")).into(),
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
    ]
}

#[tokio::test(start_paused = true)]
async fn stored_credential_connects_until_the_stored_list_applies() {
    for variant in variants(&fixture("pump.guest")) {
        assert_eq!(GuestCredential::from_pem(variant).unwrap().reveal(), fixture("pump.guest"));
    }
    let credential = GuestCredential::from_pem(fixture("pump.guest")).unwrap();
    assert!(
        credential.calls().eq(["Meter.*", "ping"]) && credential.serves().eq(["Pump.stop"]) && credential.may_inspect()
    );
    assert_eq!(credential.issued(), UNIX_EPOCH + secs(1_700_000_000));
    assert_eq!(credential.expires(), Some(UNIX_EPOCH + secs(10_000_000_000)));

    let mut site = Site::start(1, 0).await;
    site.cookie = Cookie::from_text(fixture("guests.cookie")).unwrap();
    let gate = site.add(site.gate_builder(0)).await;
    serve(gate.node());
    let issued = connected(site.guest_builder(&GuestCredential::from_pem(fixture("issued.guest")).unwrap())).await;
    assert_eq!(issued.call(GATE, WHO, ()).await.unwrap().as_str(), "till-1@oslo:4370");
    let guest = connected(site.guest_builder(&credential)).await;
    assert_eq!(guest.call(GATE, WHO, ()).await.unwrap().as_str(), "pump-17@site-4:4370");
    gate.set_revocations(load_list(fixture("revoked.txt")).unwrap());
    assert_eq!(failure(site.guest_builder(&credential)).await, ConnectError::Guest(GuestRefusal::Revoked));
}

#[test]
fn credential_of_a_later_format_is_refused() {
    let error = GuestCredential::from_pem(fixture("unknown-entry.guest")).unwrap_err();
    assert!(error.to_string().contains("unknown entry \"deny Meter.reset\""), "{error}");
}

#[test]
fn stored_list_opens_as_a_file_and_as_a_value() {
    for variant in variants(&fixture("revoked.txt")) {
        assert_eq!(load_list(variant).unwrap(), expected_list());
    }
    let json = r#"{"revoked":{"kässe*@[::1]:4370":0,"pump-17@site-4:4370":1800000000000007}}"#;
    assert_eq!(serde_json::to_string(&expected_list()).unwrap(), json);
    let stored = data_encoding::HEXLOWER.decode(fixture("revoked.envelope.hex").trim().as_bytes()).unwrap();
    assert_eq!(Envelope::from_bytes(stored.into()).unwrap().decode(), Ok(expected_list()));
}

#[test]
fn damaged_list_is_refused_with_its_cause() {
    let text = fixture("revoked.txt");
    for len in 0..text.trim_end().len() {
        assert!(load_list(&text.as_bytes()[..len]).is_err(), "{len}");
    }
    let entry = text.lines().nth(1).unwrap();
    for (damaged, cause) in [
        (String::new(), "empty"),
        (text.replace(entry, ""), "digest"),
        (text.replace("pump-17", "pump-18"), "digest"),
        (text.replace("2027", "2025"), "digest"),
        (text.replace(entry, "a@b"), "line 2"),
        (text.replace("ions 1", "ions 2"), "line 1"),
        (text.clone() + entry, "line 5 follows the end"),
    ] {
        let error = load_list(damaged).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[cfg(feature = "full")]
#[test]
fn damaged_credential_is_refused_or_has_the_same_permissions() {
    let text = fixture("pump.guest").into_bytes();
    let intact = format!("{:?}", GuestCredential::from_pem(&text).unwrap());
    for at in 0..text.len() - 1 {
        assert!(GuestCredential::from_pem(&text[..at]).is_err(), "{at}");
        let mut damaged = text.clone();
        damaged[at] ^= 1;
        if let Ok(credential) = GuestCredential::from_pem(damaged) {
            assert_eq!(format!("{credential:?}"), intact);
        }
    }
}

#[cfg(unix)]
#[test]
fn saves_follow_links_and_keep_credentials_private() {
    use std::os::unix::fs::{PermissionsExt, symlink};

    let directory = tempfile::tempdir().unwrap();
    let [file, link] = ["file", "link"].map(|name| directory.path().join(name));
    let mode = || file.metadata().unwrap().permissions().mode() & 0o777;
    std::fs::write(&file, fixture("pump.guest")).unwrap();
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o640)).unwrap();
    symlink(&file, &link).unwrap();
    assert_matches!(GuestCredential::load(&link), Err(IdentityError::Exposed { .. }));
    assert_eq!(GuestCredential::load_shared(&link).unwrap().reveal(), fixture("pump.guest"));
    expected_list().save(&link).unwrap();
    assert_eq!((std::fs::read_to_string(&file).unwrap(), mode()), (fixture("revoked.txt"), 0o640));
    meter("a@b").issue(&Cookie::generate()).unwrap().save(&link).unwrap();
    assert_eq!((GuestCredential::load(&file).unwrap().name().local(), mode()), ("a", 0o600));
    assert_eq!(directory.path().read_dir().unwrap().count(), 2);
}

#[tokio::test(start_paused = true)]
async fn longest_name_and_permissions_fit_into_a_handshake() {
    let site = Site::start(1, 1).await;
    let name = |len: usize| format!("{}@b", "a".repeat(len - 2));
    let with = |count| (0..count).fold(credential(&name(200)), |builder, _| builder.call("m".repeat(94)));
    let guest = site.guest(with(38)).await;
    assert_eq!(site.members[0].groups().count(guest::group(guest.name())), 1);
    for invalid in [with(39), credential(&name(201)), credential("a@b:7"), credential("a"), credential("a@b").call("*")]
    {
        assert_matches!(invalid.issue(&site.cookie), Err(IdentityError::InvalidGuest { .. }));
    }
}
