//! Revocation lists: every order, combination and form of them rejects the same nodes.

use kit::ca::pem;
use rcgen::{CrlDistributionPoint, CrlIssuingDistributionPoint, KeyUsagePurpose, RevocationReason, date_time_ymd};

use super::*;

const REVOKED: Result<(), ConnectError> = Err(ConnectError::Auth(AuthError::Revoked));

/// Returns a list with a number, which was issued on a day of January 2024.
fn list(ca: &Ca, number: u64, day: u8, serials: &[u64], reason: Option<RevocationReason>) -> String {
    let der = ca.revoke_altered(serials, |list| {
        (list.crl_number, list.this_update) = (number.into(), date_time_ymd(2024, 1, day));
        list.revoked_certs.iter_mut().for_each(|entry| entry.reason_code = reason);
    });
    pem("X509 CRL", &der)
}

/// Returns whether the node `a` with these lists connects to the node `b`, which has none. Both directions must agree.
async fn connect(roots: &str, a: &Signed, lists: &[impl AsRef<[u8]>], b: &Signed) -> Result<(), ConnectError> {
    let mut results = Vec::new();
    for is_dialler in [true, false] {
        let network = Network::new(1);
        let a = start(&network, "a", 1, lists.iter().fold(identity(roots, a), Identity::crl_pem)).await;
        let b = start(&network, "b", 2, identity(roots, b)).await;
        results.push(if is_dialler { dial(&a, &b).await } else { dial(&b, &a).await });
        tokio::join!(a.shutdown(), b.shutdown());
    }
    assert_eq!(results[0], results[1]);
    results.remove(0)
}

/// Like [`connect`], with two lists in both orders, in one text and in two. All of them must agree.
async fn connect_with_both(roots: &str, a: &Signed, [one, two]: [&str; 2], b: &Signed) -> Result<(), ConnectError> {
    let result = connect(roots, a, &[one, two], b).await;
    assert_eq!(connect(roots, a, &[two, one], b).await, result);
    assert_eq!(connect(roots, a, &[format!("{one}{two}")], b).await, result);
    assert_eq!(connect(roots, a, &[format!("{two}{one}")], b).await, result);
    result
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn any_list_of_the_authority_revokes() {
    let root = Ca::root("root");
    let (roots, below) = (root.root_pem(), root.below("below", |_| {}));
    for ca in [&root, &below] {
        let (a, b) = (sign(&root, "a", 1), sign(ca, "b", 2));
        let revoking = list(ca, 2, 2, &[b.serial], None);
        // The other list is older, equally old, or newer.
        for (number, day) in [(1, 1), (1, 2), (2, 2), (3, 3)] {
            let other = list(ca, number, day, &[], None);
            assert_eq!(connect_with_both(&roots, &a, [&other, &revoking], &b).await, REVOKED, "{number}, {day}");
        }
        let unrelated = list(ca, 3, 3, &[u64::MAX], None);
        assert_eq!(connect(&roots, &a, &[list(ca, 1, 1, &[], None), unrelated], &b).await, Ok(()));
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn only_a_newer_list_ends_a_hold() {
    let ca = Ca::root("root");
    let (roots, a, b) = (ca.root_pem(), sign(&ca, "a", 1), sign(&ca, "b", 2));
    let held = list(&ca, 200, 2, &[b.serial], Some(RevocationReason::CertificateHold));
    for (number, day, expected) in [
        (300, 3, Ok(())),
        (201, 2, Ok(())),
        (200, 3, Ok(())),
        (200, 2, REVOKED),
        (100, 1, REVOKED),
        (100, 3, REVOKED),
        (300, 1, REVOKED),
    ] {
        let other = list(&ca, number, day, &[], None);
        assert_eq!(connect_with_both(&roots, &a, [&held, &other], &b).await, expected, "{number}, {day}");
    }
    let of_another_partition = ca.revoke_altered(&[], |list| {
        (list.crl_number, list.this_update) = (300.into(), date_time_ymd(2024, 1, 3));
        let distribution_point = CrlDistributionPoint { uris: vec!["http://ca.example/2.crl".into()] };
        list.issuing_distribution_point = Some(CrlIssuingDistributionPoint { distribution_point, scope: None });
    });
    assert_eq!(connect(&roots, &a, &[of_another_partition, held.into()], &b).await, REVOKED);
}

#[tokio::test(start_paused = true)]
async fn list_applies_whatever_its_distribution_point() {
    let ca = Ca::root("root");
    let point = |uri: &str| CrlDistributionPoint { uris: vec![uri.into()] };
    let b = sign_altered(&ca, "b", 2, |params| params.crl_distribution_points = vec![point("http://old.example/")]);
    let list = ca.revoke_altered(&[b.serial], |list| {
        let distribution_point = point("http://new.example/");
        list.issuing_distribution_point = Some(CrlIssuingDistributionPoint { distribution_point, scope: None });
    });
    assert_eq!(connect(&ca.root_pem(), &sign(&ca, "a", 1), &[list], &b).await, REVOKED);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn authorities_with_one_name_have_separate_lists() {
    let root = Ca::root("root");
    let (one, two) = (Ca::root("same"), Ca::root("same"));
    let roots = [root.root_pem(), one.root_pem(), two.root_pem()].concat();
    for (one, two) in [(one, two), (root.below("twin", |_| {}), root.below("twin", |_| {}))] {
        let (a, b) = (sign(&one, "a", 1), sign(&two, "b", 2));
        // Each list has the serial number of the node of the other authority.
        let (first, second) = (one.revoke(&[b.serial]), two.revoke(&[a.serial]));
        assert_eq!(connect_with_both(&roots, &a, [&first, &second], &b).await, Ok(()));
        assert_eq!(connect(&roots, &a, &[&first], &b).await, Ok(()));
        assert_eq!(connect(&roots, &a, &[&second], &b).await, Ok(()));
        assert_eq!(connect_with_both(&roots, &a, [&first, &two.revoke(&[b.serial])], &b).await, REVOKED);
    }
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn revoked_intermediate_is_rejected_even_among_the_authorities() {
    let root = Ca::root("root");
    let middle = root.below("middle", |params| params.serial_number = Some(u64::MAX.into()));
    let lowest = middle.below("lowest", |_| {});
    let (a, mut b) = (sign(&root, "a", 1), sign(&lowest, "b", 2));
    let (older, newer) = (list(&root, 1, 1, &[], None), list(&root, 2, 2, &[u64::MAX], None));
    let bundle = [lowest.own_pem(), middle.own_pem(), root.root_pem()].concat();
    for roots in [&root.root_pem(), &(root.root_pem() + &lowest.own_pem() + &middle.own_pem())] {
        assert_eq!(connect(roots, &a, &[&older], &b).await, Ok(()));
        assert_eq!(connect_with_both(roots, &a, [&older, &newer], &b).await, REVOKED);
    }
    b.chain.truncate(1);
    assert_eq!(connect(&bundle, &a, &[&older], &b).await, Ok(()));
    assert_eq!(connect(&bundle, &a, &[&newer], &b).await, REVOKED);
}

#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn concatenated_lists_apply_in_every_saved_form() {
    let (ca, other) = (Ca::root("root"), Ca::root("other"));
    let (roots, a) = (ca.root_pem() + &other.root_pem(), sign(&ca, "a", 1));
    let with = |lists: Vec<u8>| try_start(identity(&roots, &a).crl_pem(lists));
    for (form, revoking) in pem_forms(&ca.revoke(&[a.serial])) {
        for (other_form, harmless) in pem_forms(&other.revoke(&[])) {
            println!("{form}, {other_form}");
            assert_names(with([&revoking[..], &harmless].concat()).await, "revoked");
            assert_names(with([&harmless[..], &revoking].concat()).await, "revoked");
        }
    }
    for (form, harmless) in pem_forms(&ca.revoke(&[])) {
        assert_eq!(with(harmless).await, Ok(()), "{form}");
    }
    assert_names(with([other.revoke_der(&[]), ca.revoke_der(&[a.serial]), b"\n".into()].concat()).await, "revoked");
}

#[tokio::test(start_paused = true)]
async fn lists_in_the_other_files_apply() {
    let ca = Ca::root("root");
    let a = sign(&ca, "a", 1);
    for at in 0..3 {
        let mut texts = [ca.root_pem(), a.chain_pem(), a.key_pem()];
        texts[at] += &ca.revoke(&[a.serial]);
        let [roots, chain, key] = texts;
        assert_names(try_start(Identity::from_pem_bytes(roots, chain, key)).await, "revoked");
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_list_beside_a_complete_one_is_an_error() {
    let ca = Ca::root("root");
    let a = sign(&ca, "a", 1);
    let with = |lists: Vec<u8>| try_start(identity(&ca.root_pem(), &a).crl_pem(lists));
    let (complete, text, der) = (ca.revoke(&[]), ca.revoke(&[a.serial]), ca.revoke_der(&[a.serial]));
    let mut damaged: Vec<Vec<u8>> = vec![
        text.replace("X509 CRL", "PKCS7").into(),
        text.replacen("-----", "----", 1).into(),
        text.replace("-----", "\u{2014}\u{2013}").into(),
        text.to_lowercase().into(),
        text.replace('\n', "\\n").into(),
        text.lines().map(|line| format!("> {line}\n")).collect::<String>().into(),
        text.lines().filter(|line| !line.starts_with('-')).collect::<Vec<_>>().join("\n").into(),
        der.clone(),
    ];
    // Fewer bytes cannot be distinguished from a line of text.
    damaged.extend((6..text.len() - 1).step_by(7).map(|end| text[..end].into()));
    damaged.extend((1..text.len() - 18).step_by(7).filter(|start| *start > 10).map(|start| text[start..].into()));
    for part in damaged {
        for lists in [[complete.as_bytes(), &part].concat(), [&part, &b"\n"[..], complete.as_bytes()].concat()] {
            println!("{}", String::from_utf8_lossy(&lists));
            assert_names(with(lists).await, "the given revocation list: ");
        }
    }
    assert_names(with(format!("{complete}{}", &text[..60]).into()).await, "has no END line");
    assert_names(with([ca.revoke_der(&[]), der[..der.len() - 1].into()].concat()).await, "truncated");
    assert_names(with(Vec::new()).await, "no revocation list");
}

#[tokio::test(start_paused = true)]
async fn list_that_no_known_authority_signed_is_reported() {
    let (log, _guard) = Log::capture(Level::WARN);
    let root = Ca::root("root");
    let below = root.below("below", |_| {});
    let (roots, a) = (root.root_pem(), sign(&below, "a", 1));
    let with = |lists: &[&[u8]]| try_start(lists.iter().fold(identity(&roots, &a), Identity::crl_pem));
    let altered = |ca: &Ca| {
        let mut der = ca.revoke_der(&[]);
        *der.last_mut().unwrap() ^= 1;
        der
    };
    assert_names(with(&[&altered(&root)]).await, "signature");
    assert_names(with(&[&root.revoke_der(&[]), &altered(&below)]).await, "signature");
    let of_namesake = Ca::root("root").revoke_der(&[]);
    assert_names(with(&[&of_namesake]).await, "signature");
    assert_eq!(with(&[&root.revoke_der(&[]), &below.revoke_der(&[])]).await, Ok(()));
    let warnings = || log.with_message("revocation list of an unknown authority").len();
    assert_eq!(warnings(), 0);

    // The list of a former authority may stay beside that of its successor.
    assert_eq!(with(&[&of_namesake, &root.revoke_der(&[])]).await, Ok(()));
    assert_eq!(with(&[&Ca::root("other").revoke_der(&[])]).await, Ok(()));
    assert_eq!(warnings(), 2);

    drop(Identity::cookie(Cookie::generate()).crl_pem(root.revoke(&[])));
    log.only("revocation list has no effect without certificates");

    // Only the peer has the certificate that shows the damage.
    let of_peer = root.below("of the peer", |_| {});
    let connected = connect(&roots, &a, &[altered(&of_peer)], &sign(&of_peer, "b", 2)).await;
    assert_eq!(connected, rejected(AuthError::InvalidCertificate));
}

#[tokio::test(start_paused = true)]
async fn unsupported_list_names_its_cause() {
    let ca = Ca::root("root");
    let roots = ca.root_pem() + include_str!("unusable/root.pem");
    let with = |list| try_start(identity(&roots, &sign(&ca, "a", 1)).crl_pem(list));
    assert_names(with(include_str!("unusable/sha1.crl")).await, "SHA-1");
    assert_names(with(include_str!("unusable/version1.crl")).await, "version 1");

    let below = ca.below("below", |params| params.key_usages = vec![KeyUsagePurpose::KeyCertSign]).signing_lists();
    let identity = identity(&roots, &sign(&below, "a", 1)).crl_pem(below.revoke(&[]));
    assert_names(try_start(identity).await, "cRLSign");
}

#[tokio::test(start_paused = true)]
async fn reload_applies_a_list_that_was_appended_to_the_file() {
    let (network, ca, dir) = (Network::new(1), Ca::root("root"), tempfile::tempdir().unwrap());
    let (a, b) = (sign(&ca, "a", 1), sign(&ca, "b", 2));
    let (older, newer) = (list(&ca, 1, 1, &[], None), list(&ca, 2, 2, &[b.serial], None));
    let file = |name: &str, text: &str| {
        write_private(&dir.path().join(name), text);
        dir.path().join(name)
    };
    let own = Identity::from_pem(file("ca", &ca.root_pem()), file("cert", &a.chain_pem()), file("key", &a.key_pem()));
    let own = own.unwrap().crl_file(file("first", &older)).unwrap().crl_file(file("second", &older)).unwrap();
    let a = start(&network, "a", 1, own.certificate_names(CertificateNames::Uri)).await;
    let b = start(&network, "b", 2, identity(&ca.root_pem(), &b)).await;
    dial(&a, &b).await.unwrap();
    file("second", &format!("{older}\u{feff}{newer}"));
    assert_eq!(a.trust().reload_files().await.unwrap().disconnected, [b.name().clone()]);
    // A file that is being written does not replace the lists.
    for partial in ["", &format!("{older}{}", &newer[..100])] {
        file("second", partial);
        assert!(a.trust().reload_files().await.unwrap_err().to_string().contains("second"));
    }
    assert_eq!(dial(&a, &b).await, REVOKED);
}
