//! Cookie files as people save them.

use distribute::__companion::read_cookie;
use distribute::manage::{CookieStep, ManagementClient};

use super::*;

const GENERATED: &str = "pk1-aaaqeayeaudaocajbifqydiob4ibceqtcqkrmfyydenbwha5dypqeeggyf";
const PASSPHRASE: &str = "tr\u{e8}s long passphrase 4370";
const WARNING: &str = "text around the cookie is ignored";

/// Returns the text of the cookie or passphrase in a file with these bytes, or that of the error.
fn load(bytes: impl AsRef<[u8]>) -> Result<String, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cookie");
    write_private(&path, bytes);
    read_cookie(&path, false, true).map(|cookie| cookie.reveal()).map_err(|error| error.to_string())
}

/// Returns the results of all constructors that take a text.
fn parse(text: &str) -> [Result<String, String>; 4] {
    let [one, two, three] =
        [Cookie::from_text(text), Cookie::from_passphrase(text), Cookie::from_weak_passphrase(text)]
            .map(|cookie| cookie.map(|cookie| cookie.reveal()).map_err(|error| error.to_string()));
    [load(text), one, two, three]
}

#[test]
fn generated_cookie_loads_in_every_saved_form() {
    for template in [
        "*\n",
        "\"*\"\n",
        "'*'",
        "`*`",
        "\u{201c}*\u{201d}",
        "COOKIE=*\n",
        "export DISTRIBUTE_COOKIE=\"*\"\n",
        "cookie = '*'\n",
        "cookie: *\n",
        " \t*\u{a0}\n\n",
        "\u{200b}*",
        "# The cookie of the shop\n\n*\n# Keep it secret\n",
    ] {
        let text = template.replace('*', GENERATED);
        assert_eq!(parse(&text), [const { GENERATED }; 4].map(|text| Ok(text.to_owned())), "{template:?}");
        for (form, bytes) in saved_forms(&text) {
            assert_eq!(load(bytes).as_deref(), Ok(GENERATED), "{template:?}, {form}");
        }
    }
}

#[test]
fn other_text_with_a_generated_cookie_is_an_error() {
    let (start, end) = GENERATED.split_at(20);
    for text in [
        format!("{GENERATED}-staging"),
        format!("staging-{GENERATED}"),
        format!("x{GENERATED}"),
        format!("{{\"cookie\": \"{GENERATED}\"}}"),
        format!("\"{GENERATED}"),
        format!("\"{GENERATED}\\n\""),
        format!("-n {GENERATED}"),
        format!("#{GENERATED}"),
        format!("{GENERATED}\n{}", Cookie::generate().reveal()),
        format!("{}={GENERATED}", Cookie::generate().reveal()),
        format!("COOKIE={}", GENERATED.to_uppercase()),
        format!("\"{start}\""),
        format!("\u{feff}{start}"),
        format!("the cookie is {}", &GENERATED[..50]),
        format!("the cookie is {start} {end}"),
        GENERATED.replace('-', "\u{2011}"),
    ] {
        for result in parse(&text) {
            let error = result.expect_err(&text);
            assert!(error.contains("generated cookie") && !error.contains(&GENERATED[4..12]), "{text}: {error}");
        }
    }
}

#[test]
fn passphrase_loads_in_every_saved_form() {
    for (form, bytes) in saved_forms(&format!("{PASSPHRASE}\n")) {
        assert_eq!(load(bytes).as_deref(), Ok(PASSPHRASE), "{form}");
    }
    assert_eq!(Cookie::from_passphrase(format!("\u{feff}{PASSPHRASE}")).unwrap().reveal(), PASSPHRASE);
    assert_names(load("\u{feff}fifteen bytes !").map(drop), "fewer than 16 bytes");
}

#[test]
fn passphrase_keeps_its_punctuation() {
    for text in ["# not a comment 4370", "my apk1-passphrase 4370", "bG9uZyBwYXNzcGhyYXNlIQ==", "one: two, three = 4"] {
        assert_eq!(load(text).as_deref(), Ok(text));
    }
}

#[test]
fn ambiguous_cookie_file_is_logged() {
    let (log, _guard) = Log::capture(Level::WARN);
    for clean in [GENERATED, PASSPHRASE, "QUJDREVGR0hJSktMTU5PUA=="] {
        load(format!("{clean}\r\n")).unwrap();
    }
    assert!(log.lines().is_empty(), "{}", log.text());
    for text in [format!("\u{feff}{GENERATED}"), format!("COOKIE={GENERATED}"), format!("\u{feff}{PASSPHRASE}")] {
        load(text).unwrap();
    }
    assert_eq!(log.with_message(WARNING).len(), 3);
    for (text, part) in [
        (format!("\"{PASSPHRASE}\""), "quotes"),
        (format!("COOKIE={PASSPHRASE}"), "variable name"),
        ("SHOP_CLUSTER_COOKIE=".to_owned(), "variable name"),
        (PASSPHRASE.replace(' ', "\u{a0}"), "special space"),
        (PASSPHRASE.replace('\u{e8}', "e\u{300}"), "accent"),
    ] {
        assert_eq!(load(&text), Ok(text));
        let line = log.lines().pop().unwrap();
        assert!(
            line.message == "passphrase may contain unintended text" && line.field("part").contains(part),
            "{line:?}"
        );
    }
    assert_eq!(log.lines().len(), 8);
    assert!(!log.text().contains(&GENERATED[4..]) && !log.text().contains(PASSPHRASE));
}

/// Starts a node that presents the first cookie, and accepts all of them.
async fn start_with(network: &Network, host: u8, cookies: &[&Cookie]) -> Node {
    let mut config = Config::default();
    config.management = true;
    let node = builder(network, "n", host, cookies[0].clone()).config(config).start().await.unwrap();
    for cookie in cookies {
        node.trust().accept(cookie).await.unwrap();
    }
    node
}

/// Version 0.1.0 computes these fingerprints for files with these texts.
#[test]
fn verbatim_cookie_is_the_whole_text() {
    assert_eq!(Cookie::from_passphrase(PASSPHRASE).unwrap().fingerprint(), "4d57bb7bea1f982f");
    for (text, fingerprint) in [
        (format!("{GENERATED}\n"), "a91b6fde5ec58b02"),
        (format!("\u{feff}{GENERATED}\r\n"), "7e2e234a633dd2e9"),
        (format!("COOKIE=\"{GENERATED}\"\n"), "6b47e1f48766d269"),
        (format!("\u{feff}{PASSPHRASE}"), "bef14b7f057d00f7"),
    ] {
        assert_eq!(Cookie::from_verbatim(&text).unwrap().fingerprint(), fingerprint, "{text:?}");
    }
}

/// The steps of `docs/upgrades.md`. After each restart, the two nodes connect in both directions.
#[tokio::test(start_paused = true)]
async fn rolling_restarts_replace_a_verbatim_cookie() {
    let network = Network::new(1);
    let text = format!("\u{feff}{GENERATED}\r\n");
    let (old, new) = (Cookie::from_verbatim(&text).unwrap(), Cookie::from_text(&text).unwrap());
    let mut nodes = [start_with(&network, 1, &[&old]).await, start_with(&network, 2, &[&old]).await];
    assert_eq!(dial(&start_with(&network, 3, &[&new]).await, &nodes[0]).await, rejected(AuthError::WrongCookie));
    for step in [&[&old, &new][..], &[&new, &old], &[&new]] {
        for at in 0..2 {
            nodes[at].shutdown().await;
            nodes[at] = start_with(&network, at as u8 + 1, step).await;
            dial(&nodes[at], &nodes[1 - at]).await.unwrap();
        }
    }
}

/// A tool sends the text of its cookie, so the text must denote the same secret on every node.
#[tokio::test(start_paused = true)]
async fn management_replaces_a_verbatim_cookie() {
    let network = Network::new(1);
    let old = Cookie::from_verbatim(format!("\"{GENERATED}\"")).unwrap();
    let new = Cookie::from_text(GENERATED).unwrap();
    let node = start_with(&network, 1, &[&old]).await;
    let step = |step, text| ManagementClient::new(&node, node.name()).change_cookie(step, text);
    let unclean = step(CookieStep::Accept, format!("COOKIE={GENERATED}")).await.unwrap();
    assert_names(unclean.map(drop), "text around");
    for (kind, cookie) in [(CookieStep::Accept, &new), (CookieStep::Present, &new), (CookieStep::Forget, &old)] {
        step(kind, cookie.reveal()).await.unwrap().unwrap();
    }
    assert_eq!(node.trust().cookie_count(), 1);
    assert_eq!(dial(&start_with(&network, 2, &[&new]).await, &node).await, Ok(()));
}
