use std::pin::pin;
use std::task::Waker;

use super::*;
use crate::id::NodeId;

/// An owner on that node, with `serial` as its mailbox and time of its claim.
pub(crate) fn named(node: &str, serial: u64) -> NameOwner {
    let mailbox_id = MailboxId::new(NodeId::new(node.parse().unwrap(), 1), serial);
    NameOwner { mailbox_id, version: serial, claimed_at: serial, tag: "u64".into(), metadata: Bytes::new() }
}

fn names(event_capacity: usize) -> NameView {
    NameView::new(event_capacity, [Text::from("x")])
}

impl NameView {
    fn set_owner(&self, name: &str, owner: Option<NameOwner>, reason: NameChangeReason) {
        self.apply("", name.into(), owner, reason);
    }

    fn default_scope(&self) -> &Arc<NameTable> {
        self.table("").unwrap()
    }
}

fn entry(name: &str, owner: &NameOwner) -> NameEntry {
    NameEntry::new(name.into(), owner)
}

fn changed(name: &str, before: Option<&NameOwner>, after: Option<&NameOwner>, reason: NameChangeReason) -> NameEvent {
    let [before, after] = [before, after].map(|owner| owner.map(|owner| entry(name, owner)));
    NameEvent::Change(NameChange { name: name.into(), before, after, reason })
}

/// Returns all events that are available without waiting, and whether the subscription has ended.
fn read(subscription: &mut Subscription<NameEvent>) -> (Vec<NameEvent>, bool) {
    let mut events = Vec::new();
    loop {
        match pin!(subscription.next()).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Some(event)) => events.push(event),
            Poll::Ready(None) => return (events, true),
            Poll::Pending => return (events, false),
        }
    }
}

/// The names according to the events of a subscriber.
fn replay(events: Vec<NameEvent>, replayed: &mut BTreeMap<Arc<str>, NameEntry>) {
    for event in events {
        match event {
            NameEvent::Snapshot(entries) => {
                *replayed = entries.into_iter().map(|entry| (entry.name.clone(), entry)).collect();
            }
            NameEvent::Change(NameChange { name, before, after, .. }) => {
                let previous = match after {
                    Some(after) => replayed.insert(name, after),
                    None => replayed.remove(&name),
                };
                assert_eq!(previous, before, "no change was skipped");
            }
            NameEvent::Lagged => {}
        }
    }
}

/// Each change is one event with the previous owner, the new owner and the reason. Changes without a visible effect are
/// no events.
#[test]
fn subscriber_receives_snapshot_then_each_change_once() {
    let names = names(64);
    let (one, two) = (named("a@h", 1), named("b@h", 2));
    let updated = NameOwner { version: 9, metadata: "m".into(), ..two.clone() };
    names.set_owner("n", Some(one.clone()), NameChangeReason::Registered);
    let mut subscription = names.default_scope().subscribe(NameSelector::Name("n".into()));
    let changes = [
        (Some(&two), NameChangeReason::Replaced),
        (Some(&two), NameChangeReason::Synced),
        (Some(&updated), NameChangeReason::Updated),
        (None, NameChangeReason::MailboxClosed),
        (None, NameChangeReason::NodeDead),
        (Some(&one), NameChangeReason::Synced),
        (Some(&two), NameChangeReason::Conflict),
        (None, NameChangeReason::NodeDead),
        (Some(&two), NameChangeReason::Synced),
        (None, NameChangeReason::NodeLeft),
        (Some(&one), NameChangeReason::Registered),
        (None, NameChangeReason::Unregistered),
    ];
    for (owner, reason) in changes {
        names.set_owner("n", owner.cloned(), reason);
    }
    let expected = [
        NameEvent::Snapshot(vec![entry("n", &one)]),
        changed("n", Some(&one), Some(&two), NameChangeReason::Replaced),
        changed("n", Some(&two), Some(&updated), NameChangeReason::Updated),
        changed("n", Some(&updated), None, NameChangeReason::MailboxClosed),
        changed("n", None, Some(&one), NameChangeReason::Synced),
        changed("n", Some(&one), Some(&two), NameChangeReason::Conflict),
        changed("n", Some(&two), None, NameChangeReason::NodeDead),
        changed("n", None, Some(&two), NameChangeReason::Synced),
        changed("n", Some(&two), None, NameChangeReason::NodeLeft),
        changed("n", None, Some(&one), NameChangeReason::Registered),
        changed("n", Some(&one), None, NameChangeReason::Unregistered),
    ];
    assert_eq!(read(&mut subscription), (expected.to_vec(), false));
    let RegistryStats { changes, conflicts, lagged, .. } = names.add_counters(RegistryStats::default());
    assert_eq!((changes, conflicts, lagged), (11, 1, 0));
}

/// A change of the version alone is no event, but the next update must use the new version.
#[test]
fn change_of_the_version_alone_causes_no_event() {
    let names = names(64);
    names.set_owner("n", Some(named("a@h", 1)), NameChangeReason::Registered);
    let mut subscription = names.default_scope().subscribe(NameSelector::All);
    names.set_owner("n", Some(NameOwner { version: 7, ..named("a@h", 1) }), NameChangeReason::Synced);
    assert_eq!(read(&mut subscription).0, [NameEvent::Snapshot(vec![entry("n", &named("a@h", 1))])]);
    assert_eq!(names.default_scope().with_owner("n", |owner| owner.version), Some(7));
}

/// Subscribers to a name, a family, a nested family, and all names.
#[test]
fn subscribers_receive_only_selected_names() {
    let names = names(64);
    let table = names.default_scope();
    let family = |prefix: &str| NameSelector::Family(prefix.into());
    let selector =
        [NameSelector::Name("a/b/c".into()), family("a/"), family("a/b/"), family("a/b/c/"), NameSelector::All];
    let mut subscriptions = selector.map(|selector| table.subscribe(selector));
    let one = named("a@h", 1);
    for name in ["a", "a/", "a/b/c", "a/bc", "ab/c", "ü/a/b"] {
        names.set_owner(name, Some(one.clone()), NameChangeReason::Registered);
    }
    let changes = subscriptions.each_mut().map(|subscription| {
        let (events, _) = read(subscription);
        let names = events.into_iter().filter_map(|event| match event {
            NameEvent::Change(change) => Some(change.name.to_string()),
            _ => None,
        });
        names.collect::<Vec<_>>().join(" ")
    });
    assert_eq!(changes, ["a/b/c", "a/ a/b/c a/bc", "a/b/c", "", "a a/ a/b/c a/bc ab/c ü/a/b"]);
    let snapshots = [(family("a/"), "a/ a/b/c a/bc"), (NameSelector::All, "a a/ a/b/c a/bc ab/c ü/a/b")];
    for (selector, expected) in snapshots {
        let (events, _) = read(&mut table.subscribe(selector));
        let [NameEvent::Snapshot(entries)] = &events[..] else { panic!("{events:?}") };
        assert_eq!(entries.iter().map(|entry| &*entry.name).collect::<Vec<_>>().join(" "), expected);
    }
    drop(subscriptions);
    assert!(lock(&table.subscribers).is_empty());
}

/// Scopes are separate, and a node receives nothing from a scope that it does not belong to.
#[test]
fn scopes_do_not_share_names_or_events() {
    let names = names(64);
    let mut subscription = names.default_scope().subscribe(NameSelector::All);
    for scope in ["x", "y"] {
        names.apply(scope, "n".into(), Some(named("a@h", 1)), NameChangeReason::Registered);
    }
    assert_eq!(read(&mut subscription).0, [NameEvent::Snapshot(vec![])]);
    assert_eq!(
        (names.default_scope().len(), names.table("x").unwrap().len(), names.table("y").is_none()),
        (0, 1, true)
    );
}

/// Covers the last event that fits the queue and the first that does not. The new snapshot is taken when it is read.
#[test]
fn lagging_subscriber_receives_a_new_snapshot() {
    let names = names(3);
    let mut subscription = names.default_scope().subscribe(NameSelector::All);
    let (one, two) = (named("a@h", 1), named("b@h", 2));
    for name in ["m", "n"] {
        names.set_owner(name, Some(one.clone()), NameChangeReason::Registered);
    }
    assert_eq!(read(&mut subscription).0.len(), 3, "a snapshot and two changes");
    for name in ["o", "p", "q", "r", "s"] {
        names.set_owner(name, Some(one.clone()), NameChangeReason::Registered);
    }
    names.set_owner("m", Some(two.clone()), NameChangeReason::Replaced);
    let (events, has_ended) = read(&mut subscription);
    let all = ["m", "n", "o", "p", "q", "r", "s"].map(|name| entry(name, if name == "m" { &two } else { &one }));
    assert_eq!((events, has_ended), (vec![NameEvent::Lagged, NameEvent::Snapshot(all.to_vec())], false));
    names.set_owner("m", None, NameChangeReason::Unregistered);
    assert_eq!(read(&mut subscription).0, [changed("m", Some(&two), None, NameChangeReason::Unregistered)]);
    assert_eq!(names.add_counters(RegistryStats::default()).lagged, 2);
}

/// Subscribers in another thread that lag repeatedly end with the current state. No change is missing or duplicated.
#[test]
fn lagging_subscriber_ends_with_the_current_names() {
    for event_capacity in [1, 2, 5, 10_000] {
        let names = names(event_capacity);
        let table = names.default_scope().clone();
        let mut subscription = table.subscribe(NameSelector::All);
        let reader = std::thread::spawn(move || {
            let mut replayed = BTreeMap::new();
            loop {
                let (events, has_ended) = read(&mut subscription);
                replay(events, &mut replayed);
                if has_ended || replayed.contains_key("end") {
                    return replayed;
                }
            }
        });
        let mut rng = fastrand::Rng::with_seed(event_capacity as u64);
        for _ in 0..5_000 {
            let name = rng.u64(..20).to_string();
            let new_owner = rng.bool().then(|| named("a@h", rng.u64(1..4)));
            names.set_owner(&name, new_owner, NameChangeReason::Synced);
        }
        names.set_owner("end", Some(named("a@h", 1)), NameChangeReason::Registered);
        let replayed: Vec<_> = reader.join().unwrap().into_values().collect();
        assert_eq!(replayed, table.entries(), "{event_capacity}");
        assert_eq!(replayed.len(), table.len());
    }
}

#[test]
fn shutdown_clears_names_and_ends_subscriptions() {
    let names = names(64);
    names.set_owner("n", Some(named("a@h", 1)), NameChangeReason::Registered);
    let table = names.default_scope();
    let mut subscription = table.subscribe(NameSelector::All);
    names.close();
    assert_eq!(read(&mut subscription), (vec![NameEvent::Snapshot(vec![entry("n", &named("a@h", 1))])], true));
    names.set_owner("n", Some(named("a@h", 1)), NameChangeReason::Registered);
    assert_eq!((table.len(), table.entries(), table.with_owner("n", |_| ())), (0, vec![], None));
    assert_eq!(read(&mut table.subscribe(NameSelector::All)), (vec![], true));
}

/// A lost conflict ends its registration once, and the waiting task receives the new owner.
#[tokio::test]
async fn registration_reports_new_owner_after_lost_conflict() {
    let names = names(64);
    let (own, other) = (named("a@h", 1), named("b@h", 2));
    for closes in [false, true] {
        let registration = names.default_scope().claim("n".into(), own.mailbox_id.clone(), closes).granted();
        names.set_owner("n", Some(own.clone()), NameChangeReason::Registered);
        let waiter = tokio::spawn({
            let registration = registration.clone();
            async move { registration.ended().await }
        });
        tokio::task::yield_now().await;
        names.set_owner("n", Some(other.clone()), NameChangeReason::Conflict);
        assert_eq!(registration.status(), RegistrationStatus::Granted, "a conflict that is not settled is no loss");
        assert!(!names.on_name_lost("", "n", 7, other.mailbox_id.clone()), "another mailbox");
        assert_eq!(names.on_name_lost("", "n", 1, other.mailbox_id.clone()), closes);
        assert_eq!(waiter.await.unwrap(), Some(other.mailbox_id.clone()));
        assert_eq!(
            (registration.status(), registration.ended().await),
            (RegistrationStatus::Lost(other.mailbox_id.clone()), Some(other.mailbox_id.clone()))
        );
        assert!(!names.on_name_lost("", "n", 1, other.mailbox_id.clone()), "the loss is reported once");
    }
    assert_eq!(names.add_counters(RegistryStats::default()).lost, 2);
}

/// A registration that ends for another reason is not lost, and leaves no state.
#[tokio::test]
async fn registration_ends_with_its_name_or_mailbox() {
    let names = names(64);
    let table = names.default_scope();
    let own = named("a@h", 1);
    let ends: [&dyn Fn(); 5] = [
        &|| names.set_owner("n", None, NameChangeReason::Unregistered),
        &|| names.set_owner("n", Some(named("a@h", 2)), NameChangeReason::Replaced),
        &|| names.set_owner("n", None, NameChangeReason::MailboxClosed),
        &|| names.mailbox_closed(1),
        &|| names.close(),
    ];
    for (at, end) in ends.into_iter().enumerate() {
        names.set_owner("n", Some(own.clone()), NameChangeReason::Registered);
        let registration = table.claim("n".into(), own.mailbox_id.clone(), true).granted();
        let neighbour = table.claim("n".into(), named("a@h", 2).mailbox_id, true).granted();
        names.mailbox_closed(7);
        assert_eq!(registration.status(), RegistrationStatus::Granted, "{at}");
        end();
        assert_eq!(registration.ended().await, None, "{at}");
        assert_eq!(neighbour.status() == RegistrationStatus::Ended, at == 4, "{at}");
        names.mailbox_closed(2);
        assert!(lock(&table.registrations).is_empty(), "{at}");
    }
}

/// A rejected or cancelled claim leaves no state, unless there is a concurrent one or it was granted.
#[test]
fn cancelled_claim_leaves_no_state() {
    let names = names(64);
    let table = names.default_scope();
    let own = named("a@h", 1);
    let claim = |closes| table.claim("n".into(), own.mailbox_id.clone(), closes);
    drop(claim(true));
    assert!(lock(&table.registrations).is_empty());
    let (first, second) = (claim(true), claim(false));
    drop(second);
    assert!(names.on_name_lost("", "n", 1, named("b@h", 2).mailbox_id), "the first request is still pending");
    assert_eq!(
        first.granted().status(),
        RegistrationStatus::Lost(named("b@h", 2).mailbox_id),
        "it ended before the request had a result"
    );
    let dropped = claim(true);
    names.set_owner("n", Some(own.clone()), NameChangeReason::Registered);
    drop(dropped);
    assert!(names.on_name_lost("", "n", 1, named("b@h", 2).mailbox_id), "a granted registration survives its request");
}

#[tokio::test]
async fn wait_ready_returns_when_ready_or_shut_down() {
    let names = Arc::new(names(64));
    let wait = || {
        let names = names.clone();
        tokio::spawn(async move { names.wait_ready().await })
    };
    let first = wait();
    tokio::task::yield_now().await;
    assert!(!first.is_finished() && !names.is_ready());
    names.set_ready();
    assert_eq!((first.await.unwrap(), names.is_ready()), (Ok(()), true));
    names.close();
    assert_eq!((names.wait_ready().await, names.is_ready()), (Err(RegistryError::Shutdown), false));
    names.set_ready();
    assert!(!names.is_ready(), "a stopped node does not become ready");
}

#[test]
fn equal_tags_share_memory_up_to_a_limit() {
    let names = names(8);
    let table = names.default_scope();
    let stored_tag = |name: &str, tag: &str| {
        names.set_owner(name, Some(NameOwner { tag: tag.into(), ..named("a@h", 1) }), NameChangeReason::Registered);
        table.with_owner(name, |owner| owner.tag.clone()).unwrap()
    };
    let first = stored_tag("first", "u64");
    assert!(Arc::ptr_eq(&first, &stored_tag("second", "u64")));
    for other in 1..MAX_SHARED_TAGS {
        stored_tag("second", &format!("tag {other}"));
    }
    assert!(Arc::ptr_eq(&first, &stored_tag("second", "u64")));
    assert!(!Arc::ptr_eq(&stored_tag("third", "one more"), &stored_tag("fourth", "one more")), "no room for one more");
}
