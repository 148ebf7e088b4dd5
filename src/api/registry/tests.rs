use std::future::IntoFuture;
use std::time::Duration;

use bytes::Bytes;

use super::Registration;
use crate::api::message::types::Message;
use crate::api::node::handle::Node;
use crate::error::{ParseError, RegistryError, SendError};
use crate::id::MailboxId;
use crate::identity::Cookie;
use crate::names::{Name, NameFamily};
use crate::proto::registry::{NameChangeReason, NameOwner};
use crate::sim::Network;
use crate::views::names::NameEvent;
use crate::views::names::tests::named;
use crate::wire::directory::MAX_NAME_METADATA_SIZE;

const DESK: Name<u64> = Name::new("desk");

async fn node(local: &str) -> Node {
    let host = Network::new(1).host([10, 0, 0, 1]);
    let name = format!("{local}@10.0.0.1:4370");
    Node::member(name.as_str(), Cookie::generate()).network(&host).scope("x").start().await.unwrap()
}

/// Changes the local copy of the registry, without a claim.
fn set_owner(node: &Node, name: &str, named: Option<NameOwner>) {
    let reason = if named.is_some() { NameChangeReason::Registered } else { NameChangeReason::Unregistered };
    node.shared().names.apply("", name.into(), named, reason);
}

fn owned_by(mailbox_id: MailboxId) -> NameOwner {
    NameOwner { mailbox_id, ..named("a@h", 1) }
}

/// The local copy may still list a mailbox of this node that has closed.
#[tokio::test(start_paused = true)]
async fn lookup_ignores_closed_local_mailbox() {
    let node = node("a").await;
    node.ready().await.unwrap();
    let registry = node.registry();
    assert_eq!(registry.lookup(DESK), Err(RegistryError::NotFound));
    let desk = node.mailbox::<u64>();
    let mailbox_id = desk.id();
    set_owner(&node, "desk", Some(owned_by(mailbox_id.clone())));
    assert_eq!(registry.lookup(DESK), Ok(desk.address()));
    assert_eq!((registry.entry(DESK).unwrap().owner, registry.entries().len()), (mailbox_id.clone(), 1));
    drop(desk);
    assert_eq!((registry.lookup(DESK), registry.entry(DESK)), (Err(RegistryError::NotFound), None));
    assert_eq!((registry.entries(), node.shared().owner_of("", "desk")), (vec![], None));
    let sent = registry.send(DESK, 7).await;
    assert_eq!(sent, Err(SendError::NotFound("desk".into())));
    let updated = registry.update(DESK, |_| Some("m".into())).await;
    assert_eq!(updated, Err(RegistryError::NotFound));

    let former = crate::id::NodeId::new(node.name().clone(), node.id().generation() - 1);
    set_owner(&node, "desk", Some(owned_by(MailboxId::new(former, 1))));
    assert_eq!(registry.lookup(DESK), Err(RegistryError::NotFound), "a mailbox of a former generation");
    set_owner(&node, "desk", Some(named("b@h", 1)));
    assert_eq!(registry.lookup(DESK).unwrap().id(), &named("b@h", 1).mailbox_id, "a remote mailbox is not checked");
}

#[tokio::test(start_paused = true)]
async fn mailbox_of_another_type_is_rejected() {
    let node = node("a").await;
    let text = node.mailbox::<String>();
    set_owner(&node, "desk", Some(NameOwner { tag: "string".into(), ..owned_by(text.id()) }));
    let (expected, found) = ("u64".to_owned(), "string".to_owned());
    let mismatch = RegistryError::TypeMismatch { expected: expected.clone(), found: found.clone() };
    assert_eq!(node.registry().lookup(DESK), Err(mismatch));
    let unsent = SendError::TypeMismatch { expected: expected.clone(), found: found.clone() };
    assert_eq!(node.registry().send(DESK, 7).await, Err(unsent));
    assert_eq!(node.registry().wait_for(DESK).await, Err(RegistryError::TypeMismatch { expected, found }));
    assert_eq!(&*node.registry().entry(DESK).unwrap().tag, <String as Message>::tag());
    assert_eq!(node.registry().lookup(Name::<String>::new("desk")), Ok(text.address()));
}

/// A wait ends when the name is registered, at its timeout, or when the node shuts down. Names of closed mailboxes are
/// ignored.
#[tokio::test(start_paused = true)]
async fn wait_for_name_ends_on_registration_timeout_or_shutdown() {
    let node = node("a").await;
    let (registry, timeout) = (node.registry(), Duration::from_secs(3));
    let began = tokio::time::Instant::now();
    assert_eq!(registry.wait_for(DESK).timeout(timeout).await, Err(RegistryError::NotFound));
    assert_eq!(began.elapsed(), timeout);
    let wait = || tokio::spawn(registry.wait_for(DESK).into_future());
    let waits = wait();
    tokio::task::yield_now().await;
    let closed = node.mailbox::<u64>().id();
    set_owner(&node, "desk", Some(owned_by(closed)));
    tokio::task::yield_now().await;
    assert!(!waits.is_finished());
    let desk = node.mailbox::<u64>();
    set_owner(&node, "desk", Some(owned_by(desk.id())));
    assert_eq!(waits.await.unwrap(), Ok(desk.address()));
    assert_eq!(registry.wait_for(DESK).await, Ok(desk.address()), "it is there");
    set_owner(&node, "desk", None);
    let waits = wait();
    tokio::task::yield_now().await;
    node.shutdown().await;
    assert_eq!(waits.await.unwrap(), Err(RegistryError::Shutdown));
    assert_eq!(registry.register(DESK, &desk).await.map(drop), Err(RegistryError::Shutdown));
    assert_eq!(registry.unregister(DESK, &desk).await, Err(RegistryError::Shutdown));
    assert_eq!(node.ready().await, Err(RegistryError::Shutdown));
}

/// Invalid registrations fail locally, before a request is sent.
#[tokio::test(start_paused = true)]
async fn invalid_registration_or_update_is_rejected() {
    let (node, other) = (node("a").await, node("b").await);
    let (registry, foreign, desk) = (node.registry(), other.mailbox::<u64>(), node.mailbox::<u64>());
    let mailbox_id = foreign.id();
    assert_eq!(registry.register(DESK, &foreign).await.unwrap_err(), RegistryError::NotLocal(mailbox_id.clone()));
    let replaced = registry.register(DESK, &foreign).replace(&desk).await.unwrap_err();
    assert_eq!(replaced, RegistryError::NotLocal(mailbox_id));
    let large = || vec![0; MAX_NAME_METADATA_SIZE + 1];
    let error = registry.register(DESK, &desk).metadata(large()).await.unwrap_err();
    assert_eq!(error, RegistryError::MetadataTooLarge { size: 1025, max: 1024 });
    let register = registry.register(DESK, &desk);
    let mailbox_id = desk.id();
    drop(desk);
    assert_eq!(register.await.unwrap_err(), RegistryError::MailboxClosed(mailbox_id.clone()));
    let home = node.mailbox::<u64>();
    set_owner(&node, "desk", Some(owned_by(home.id())));
    let updated = registry.update(DESK, move |_| Some(large().into())).await;
    assert_eq!(updated, Err(RegistryError::MetadataTooLarge { size: 1025, max: 1024 }));
    assert_eq!(registry.update(DESK, |_| None).await, Err(RegistryError::Aborted));
    assert_eq!(registry.update(DESK, |present| Some(present.clone())).await, Ok(Bytes::new()), "as it was");
}

/// After the loss of a name, the reader receives the remaining messages and then `None`, and further sends fail.
#[tokio::test(start_paused = true)]
async fn mailbox_closes_on_name_loss_if_configured() {
    let node = node("a").await;
    let registry = node.registry();
    for closes in [false, true] {
        let mut desk = node.mailbox::<u64>();
        let claim = registry.table.claim("desk".into(), desk.id(), closes).granted();
        let registration = Registration { registry: registry.clone(), name: DESK, claim };
        desk.address().send(1).await.unwrap();
        assert!(!registration.is_lost());
        let serial = desk.id().serial();
        if node.shared().names.on_name_lost("", "desk", serial, named("b@h", 1).mailbox_id) {
            node.shared().shut_mailbox(serial);
        }
        assert_eq!((registration.is_lost(), registration.lost().await), (true, Some(named("b@h", 1).mailbox_id)));
        assert_eq!(desk.recv().await, Some(1));
        if closes {
            assert_eq!(desk.recv().await, None);
            let sent = desk.address().send(2).await;
            assert_eq!(sent, Err(SendError::MailboxClosed(desk.id())));
        } else {
            assert_eq!(desk.address().send(2).await, Ok(()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn scope_is_rejected_unless_node_is_in_it() {
    let node = node("a").await;
    let scope = node.registry().in_scope("x").unwrap();
    assert_eq!((node.shared().is_in_scope("x"), node.shared().is_in_scope("y")), (true, false));
    for none in ["", "y"] {
        assert_eq!(node.registry().in_scope(none).unwrap_err(), RegistryError::NotInScope(none.to_owned()));
    }
    assert_eq!(scope.in_scope("x").unwrap().count(), 0);
    node.shared().names.apply("x", "desk".into(), Some(named("b@h", 1)), NameChangeReason::Registered);
    assert_eq!((scope.count(), node.registry().count()), (1, 0));
    assert!(scope.lookup(DESK).is_ok() && node.registry().lookup(DESK).is_err());
}

#[tokio::test(start_paused = true)]
async fn family_subscription_reports_only_names_in_family() {
    const USERS: NameFamily<u64> = NameFamily::new("user");
    let node = node("a").await;
    let mut changes = node.registry().subscribe(USERS);
    assert_eq!(changes.next().await, Some(NameEvent::Snapshot(vec![])));
    for name in ["user", "users/1", "user/42"] {
        set_owner(&node, name, Some(named("b@h", 1)));
    }
    let Some(NameEvent::Change(change)) = changes.next().await else { panic!() };
    assert_eq!((&*change.name, change.reason), ("user/42", NameChangeReason::Registered));
    assert_eq!(USERS.suffix(&change.name), Some("42"));
}

/// Checks the maximum length and one byte more.
#[test]
fn invalid_names_and_families_are_rejected() {
    let users = NameFamily::<u64>::parse("user").unwrap();
    assert_eq!(users.name("").unwrap_err(), ParseError::Empty);
    assert_eq!(users.name("a\n").unwrap_err(), ParseError::InvalidCharacter { at: 6 });
    assert!(users.name("x".repeat(250)).is_ok());
    assert_eq!(users.name("x".repeat(251)).unwrap_err(), ParseError::TooLong { len: 256, max: 255 });
    assert_eq!(NameFamily::<u64>::parse("x".repeat(253)).unwrap().name(1).unwrap().name().len(), 255);
    assert_eq!(NameFamily::<u64>::parse("x".repeat(254)).unwrap_err(), ParseError::TooLong { len: 254, max: 253 });
    assert_eq!(Name::<u64>::parse("").unwrap_err(), ParseError::Empty);
    assert_eq!(Name::<u64>::parse("x".repeat(256)).unwrap_err(), ParseError::TooLong { len: 256, max: 255 });
    assert_eq!(Name::<u64>::parse("a\0").unwrap_err(), ParseError::InvalidCharacter { at: 1 });
}
