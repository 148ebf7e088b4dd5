//! The format of node files, and their secrets.

use distribute::{Cookie, Node};
use kit::World;
use kit::log::Log;
use tracing::Level;

use super::{COOKIE, builder, from_short_names, set_mode, start, write_secret};

/// Returns the error of a file, in which `FILE` stands for its path.
fn error_of(content: impl AsRef<[u8]>) -> String {
    let directory = tempfile::tempdir().unwrap();
    let path = write_secret(directory.path(), "a.node", content);
    Node::from_file(&path).unwrap_err().to_string().replace(path.to_str().unwrap(), "FILE")
}

#[tokio::test(start_paused = true)]
async fn file_works_as_people_save_it() {
    let world = World::new(1);
    let peer = start(&world, 2, builder(&[("NODE_NAME", "b@10.0.0.2"), ("CLUSTER", "shop")]).unwrap()).await;
    let plain = format!("DISTRIBUTE_NODE_NAME=a@10.0.0.1\nDISTRIBUTE_CLUSTER=shop\nDISTRIBUTE_COOKIE={COOKIE}\n");
    let edited = format!(
        "# The shop\n\n  export\tDISTRIBUTE_NODE_NAME = \"a@10.0.0.1\" # in Oslo\nDISTRIBUTE_CLUSTER='shop'\t\n\
         DISTRIBUTE_SEEDS= # none yet\nDISTRIBUTE_COOKIE={COOKIE} # a secret"
    );
    let utf16 = format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let texts = [format!("\u{feff}{}", edited.replace('\n', "\r\n")), plain.replace('\n', "\r"), edited, plain];
    let directory = tempfile::tempdir().unwrap();
    for content in texts.map(String::into_bytes).into_iter().chain([utf16]) {
        let node = start(&world, 1, Node::from_file(write_secret(directory.path(), "a.node", content)).unwrap()).await;
        assert_eq!(node.name().as_str(), "a@10.0.0.1:4370");
        node.connect(peer.name()).await.unwrap();
        node.shutdown().await;
    }
}

#[test]
fn error_names_the_file_and_the_line() {
    for (line, expected) in [
        ("DISTRIBUTE_SEED=h", "FILE, line 3: unknown name DISTRIBUTE_SEED;"),
        ("distribute_seeds=h", "FILE, line 3: unknown name;"),
        ("DISTRIBUTE_NAME=a@h", "FILE, line 3: DISTRIBUTE_NAME is a variable of the tool;"),
        ("DISTRIBUTE_NODE_FILE=b.node", "FILE, line 3: a node file cannot name another one"),
        ("DISTRIBUTE_NODE_NAME=", "FILE, line 3: DISTRIBUTE_NODE_NAME: line 2 has this name too"),
        ("DISTRIBUTE_SEEDS h", "FILE, line 3: expected NAME=value"),
        ("DISTRIBUTE_SEEDS=\"h", "FILE, line 3: DISTRIBUTE_SEEDS: the closing quote is missing"),
        ("DISTRIBUTE_SEEDS='g','h'", "FILE, line 3: DISTRIBUTE_SEEDS: text follows the closing quote"),
        ("DISTRIBUTE_SEEDS=g,h:port", "FILE, line 3: DISTRIBUTE_SEEDS: item 2: "),
        ("DISTRIBUTE_COOKIE=a long passphrase #1", "FILE, line 3: DISTRIBUTE_COOKIE: a `#` follows the passphrase"),
        ("", "FILE: DISTRIBUTE_COOKIE_FILE: it is not set"),
    ] {
        let error = error_of(format!("# A node\r\nDISTRIBUTE_NODE_NAME=a@h\r\n{line}\r\n"));
        assert!(error.starts_with(expected), "{line}: {error}");
    }
    assert_eq!(error_of(b"\xff\x00\x80"), "node file FILE: it is not UTF-8 in line 1");
}

#[test]
fn file_has_a_limit_of_size() {
    assert!(error_of("#".repeat(1 << 20)).contains("DISTRIBUTE_NODE_NAME"));
    assert_eq!(error_of("#".repeat((1 << 20) + 1)), "node file FILE: it has more than 1048576 bytes");
}

#[test]
fn variables_override_lines_but_credentials_have_one_source() {
    let directory = tempfile::tempdir().unwrap();
    let cookie_file = write_secret(directory.path(), "cookie", COOKIE);
    let with_secret =
        write_secret(directory.path(), "a.node", "DISTRIBUTE_NODE_NAME=a@h\nDISTRIBUTE_COOKIE_FILE=cookie");
    let without = write_secret(directory.path(), "b.node", "DISTRIBUTE_NODE_NAME=b@h");
    let [cookie_file, with_secret, without] = [&cookie_file, &with_secret, &without].map(|path| path.to_str().unwrap());
    let name = |pairs: &[(&str, &str)]| from_short_names(pairs).unwrap().node_name().unwrap().local().to_owned();
    assert_eq!(name(&[("NODE_FILE", with_secret), ("NODE_NAME", "")]), "a");
    assert_eq!(name(&[("NODE_NAME", "c@h"), ("NODE_FILE", with_secret)]), "c");
    assert_eq!(name(&[("NODE_FILE", without), ("COOKIE", COOKIE)]), "b");
    for variable in [("COOKIE", COOKIE), ("COOKIE_FILE", cookie_file), ("NODE_KEY", cookie_file)] {
        let error = from_short_names(&[("NODE_FILE", with_secret), variable]).unwrap_err();
        assert!(error.to_string().contains("the node file has credentials too"), "{error}");
    }
    let error = builder(&[("COOKIE_FILE", cookie_file)]).unwrap_err();
    assert_eq!(error.to_string(), "DISTRIBUTE_COOKIE: DISTRIBUTE_COOKIE_FILE is set too; remove one");
}

#[cfg(unix)]
#[test]
fn only_a_file_with_a_secret_must_be_private() {
    let directory = tempfile::tempdir().unwrap();
    let cookie_file = write_secret(directory.path(), "cookie", COOKIE);
    let read = |lines: &str, variables: &[(&str, &str)]| {
        let path = write_secret(directory.path(), "a.node", format!("DISTRIBUTE_NODE_NAME=a@h\n{lines}"));
        set_mode(&path, 0o640);
        let read = from_short_names(&[&[("NODE_FILE", path.to_str().unwrap())], variables].concat());
        read.map(drop).map_err(|error| error.to_string())
    };
    let is_exposed = |lines: &str| read(lines, &[]).is_err_and(|error| error.contains("chmod 600"));
    let inline = format!("DISTRIBUTE_COOKIE={COOKIE}");
    assert!(is_exposed(&inline));
    assert!(is_exposed("DISTRIBUTE_NODE_KEY_BASE64=AAAA"));
    assert!(is_exposed("DISTRIBUTE_COOKIE_FILE=cookie\nDISTRIBUTE_TUNNELS=wss://ann:secret@h"));
    assert_eq!(read("DISTRIBUTE_COOKIE_FILE=cookie\nDISTRIBUTE_TUNNELS=wss://h", &[]), Ok(()));
    assert_eq!(read(&inline, &[("SHARED_SECRETS", "1")]), Ok(()));
    assert_eq!(read(&format!("{inline}\nDISTRIBUTE_SHARED_SECRETS=true"), &[]), Ok(()));
    set_mode(&cookie_file, 0o640);
    assert!(is_exposed("DISTRIBUTE_COOKIE_FILE=cookie"));
    assert_eq!(read("DISTRIBUTE_COOKIE_FILE=cookie", &[("SHARED_SECRETS", "true")]), Ok(()));
}

#[test]
fn no_text_shows_a_misplaced_secret() {
    let cookie = Cookie::generate().reveal();
    let key = "MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQg/x+Z9Q0cLmNPq==";
    let names = include_str!("../../../src/api/node/settings/names.rs").split('"');
    let names: Vec<_> = names.filter(|name| name.starts_with("DISTRIBUTE_")).collect();
    assert!(names.len() > 25);
    let directory = tempfile::tempdir().unwrap();
    let (log, _capture) = Log::capture(Level::TRACE);
    let mut texts = String::new();
    for secret in [&*cookie, key, "wss://ann:correct-horse@h/?token=correct-horse"] {
        let mut lines = vec![secret.to_owned(), format!("{secret}=1"), format!("export {secret}")];
        for name in &names {
            let pairs = [("DISTRIBUTE_NODE_NAME", "a@h"), (name, secret), (&format!("{name}{secret}"), "1")];
            texts += &format!("{:?}\n", Node::from_settings(pairs).map_err(|error| error.to_string()));
            lines.extend(["=", "=\"", " ", ":", "", "=a "].map(|between| format!("{name}{between}{secret}")));
        }
        for line in lines {
            let path = write_secret(directory.path(), "a.node", format!("DISTRIBUTE_NODE_NAME=a@h\n{line}"));
            texts += &format!("{:?}\n", Node::from_file(path));
        }
    }
    texts += &log.text();
    for part in [&cookie[10..20], &key[10..20], "correct-horse"] {
        assert_eq!(texts.lines().find(|text| text.contains(part)), None);
    }
}
