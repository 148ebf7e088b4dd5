//! Certificates and revocation lists in the settings.

use data_encoding::BASE64;
use distribute::Node;
use distribute::error::{AuthError, ConnectError};
use kit::World;
use kit::ca::{Ca, Signed};

use super::{COOKIE, builder, start, write_secret};

pub(super) fn sign(ca: &Ca, name: &str) -> Signed {
    ca.sign(&[], &[&format!("distribute://default/{name}:4370")])
}

/// Returns a node file that contains its credentials.
pub(super) fn lines(ca: &Ca, name: &str, signed: &Signed) -> String {
    let [root, certificate, key] =
        [ca.root_pem().as_bytes(), &signed.chain[0], &signed.key].map(|it| BASE64.encode(it));
    format!(
        "DISTRIBUTE_NODE_NAME={name}\nDISTRIBUTE_CA_BASE64={root}\nDISTRIBUTE_NODE_CERT_BASE64={certificate}\n\
         DISTRIBUTE_NODE_KEY_BASE64={key}\n"
    )
}

#[tokio::test(start_paused = true)]
async fn certificates_and_lists_come_from_lines_or_from_paths() {
    let world = World::new(1);
    let ca = Ca::root("shop");
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, content: &str| write_secret(directory.path(), name, content);
    let signed = ["a@10.0.0.1", "b@10.0.0.2", "c@10.0.0.3", "d@10.0.0.4"].map(|name| sign(&ca, name));
    write("ca.pem", &ca.root_pem());
    write("a.pem", &signed[0].chain_pem());
    write("a.key", &signed[0].key_pem());
    write("revoked.pem", &ca.revoke(&[signed[2].serial]));
    let paths =
        "DISTRIBUTE_CA=ca.pem\nDISTRIBUTE_NODE_CERT=a.pem\nDISTRIBUTE_NODE_KEY=a.key\nDISTRIBUTE_CRL=revoked.pem";
    let list = BASE64.encode(&ca.revoke_der(&[signed[3].serial]));
    let file = write("a.node", &format!("DISTRIBUTE_NODE_NAME=a@10.0.0.1\n{paths}\nDISTRIBUTE_CRL_BASE64={list}"));
    let a = start(&world, 1, Node::from_file(file).unwrap()).await;

    let revoked = Err(ConnectError::Auth(AuthError::Revoked));
    for (name, host, expected) in
        [("b@10.0.0.2", 2, Ok(())), ("c@10.0.0.3", 3, revoked.clone()), ("d@10.0.0.4", 4, revoked)]
    {
        let file = write("other.node", &lines(&ca, name, &signed[usize::from(host) - 1]));
        let node = start(&world, host, Node::from_file(file).unwrap()).await;
        assert_eq!(a.connect(node.name()).await.map(drop), expected, "{name}");
    }

    let second_factor = format!("{}DISTRIBUTE_COOKIE={COOKIE}", lines(&ca, "e@10.0.0.5", &sign(&ca, "e@10.0.0.5")));
    let node = start(&world, 5, Node::from_file(write("other.node", &second_factor)).unwrap()).await;
    assert_eq!(node.trust().cookie_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn incomplete_certificates_are_an_error() {
    let ca = Ca::root("shop");
    let whole = lines(&ca, "a@10.0.0.1", &sign(&ca, "a@10.0.0.1"));
    let directory = tempfile::tempdir().unwrap();
    let read = |text: &str| Node::from_file(write_secret(directory.path(), "a.node", text));
    let faulty = |text: &str| read(text).unwrap_err().name().unwrap();
    assert_eq!(faulty(&whole.replace("DISTRIBUTE_CA_", "#")), "DISTRIBUTE_CA");
    assert_eq!(faulty(&whole.replace("DISTRIBUTE_NODE_KEY_", "#")), "DISTRIBUTE_NODE_KEY");
    assert_eq!(faulty(&whole[..whole.len() - 2]), "DISTRIBUTE_NODE_KEY_BASE64");
    assert_eq!(faulty(&format!("{whole}DISTRIBUTE_CA=ca.pem")), "DISTRIBUTE_CA_BASE64");
    assert_eq!(builder(&[("CRL", "revoked.pem")]).unwrap_err().name(), Some("DISTRIBUTE_NODE_CERT"));

    let missing_list = format!("{whole}DISTRIBUTE_CRL=revoked.pem\n");
    assert_eq!(faulty(&missing_list), "DISTRIBUTE_CRL");
    read(&format!("{missing_list}DISTRIBUTE_CRL_BASE64={}", BASE64.encode(&ca.revoke_der(&[])))).map(drop).unwrap();

    let error = read(&whole.replace("a@10.0.0.1", "b@10.0.0.1")).unwrap().start().await.unwrap_err();
    let error = format!("{:?}", distribute::Error::from(error));
    assert!(
        error.contains("a.node, line 3: DISTRIBUTE_NODE_CERT_BASE64: the certificate is not for this node"),
        "{error}"
    );
}
