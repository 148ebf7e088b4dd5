//! Changes of trust while nodes run: rotation of cookies and certificates, revocations, and allow lists.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use distribute::error::{AuthError, ConnectError, IdentityError, StartError};
use distribute::membership::HealthIssue;
use distribute::node::{DisconnectReason, NodeBuilder, SessionChange};
use distribute::sim::Network;
use distribute::trust::{AllowList, CertificateNames};
use distribute::{Config, Cookie, Identity, Method, Node, NodeName};
use kit::ca::{Ca, Signed};
use kit::log::Log;
use kit::{Sessions, config_without_probes, down, ip, millis, next, no_event_within, secs, within};
use tokio::task::JoinSet;
use tracing::Level;

mod certificates;
mod cookies;
mod expiry;
mod revocations;

const ECHO: Method<u64, u64> = Method::new("echo");

fn name(local: &str, host: u8) -> String {
    format!("{local}@10.0.0.{host}")
}

fn builder(network: &Network, local: &str, host: u8, identity: impl Into<Identity>) -> NodeBuilder {
    Node::member(name(local, host).as_str(), identity).network(&network.host(ip(host)))
}

async fn start(network: &Network, local: &str, host: u8, identity: impl Into<Identity>) -> Node {
    builder(network, local, host, identity).start().await.unwrap()
}

async fn dial(from: &Node, to: &Node) -> Result<(), ConnectError> {
    from.connect(to.name()).await.map(drop)
}

fn rejected(error: AuthError) -> Result<(), ConnectError> {
    Err(ConnectError::Auth(error))
}

/// Returns a text as editors, shells and operating systems save it, with a description of each form.
fn saved_forms(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    vec![
        ("clean", text.into()),
        ("byte order mark", format!("\u{feff}{text}").into()),
        ("no final line break", text.trim_end().into()),
        ("Windows", windows.clone().into()),
        ("UTF-16 LE", windows.encode_utf16().flat_map(u16::to_le_bytes).collect()),
        ("UTF-16 BE", windows.encode_utf16().flat_map(u16::to_be_bytes).collect()),
    ]
}

/// Returns [`saved_forms`], and other forms that PEM files have.
fn pem_forms(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let mut forms = saved_forms(text);
    forms.extend([
        ("CR", text.replace('\n', "\r").into()),
        ("one line", text.replace('\n', " ").into()),
        ("indented", text.lines().map(|line| format!("  \t{line} \n")).collect::<String>().into()),
        ("text around", format!("Bag Attributes\n  name: caf\u{e9}\n-----\n{text}\nthe END of it\n").into()),
    ]);
    forms
}

/// Writes a file that only its owner can access.
fn write_private(path: &std::path::Path, bytes: impl AsRef<[u8]>) {
    std::fs::write(path, bytes).unwrap();
    #[cfg(unix)]
    std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
}

/// Starts the node `a`, and returns the text of the error if its identity is rejected.
async fn try_start(identity: Identity) -> Result<(), String> {
    match builder(&Network::new(1), "a", 1, identity.certificate_names(CertificateNames::Uri)).start().await {
        Ok(node) => {
            node.shutdown().await;
            Ok(())
        }
        Err(StartError::Identity(error)) => Err(error.to_string()),
        Err(error) => panic!("{error:?}"),
    }
}

#[track_caller]
fn assert_names(result: Result<(), String>, cause: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(cause)), "{result:?} does not name {cause:?}");
}

/// Signs the certificate of a node that has the address of its host number.
fn sign(ca: &Ca, local: &str, host: u8) -> Signed {
    sign_altered(ca, local, host, |_| {})
}

fn sign_altered(ca: &Ca, local: &str, host: u8, alter: impl FnOnce(&mut rcgen::CertificateParams)) -> Signed {
    ca.sign_altered(&[&format!("10.0.0.{host}")], &[&format!("distribute://default/{}:4370", name(local, host))], alter)
}

/// Continuous messages and calls between each pair of nodes. Lost, late or reordered messages fail the test.
struct Traffic {
    tasks: JoinSet<()>,
    is_stopped: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
}

impl Traffic {
    fn between(nodes: &[Node]) -> Self {
        let mut this = Self { tasks: JoinSet::new(), is_stopped: Arc::default(), rounds: Arc::default() };
        for node in nodes {
            node.handle(ECHO, |n| async move { n }).unwrap();
        }
        for from in nodes {
            for to in nodes.iter().filter(|to| to.name() != from.name()) {
                this.add(from.clone(), to.clone());
            }
        }
        this
    }

    fn add(&mut self, from: Node, to: Node) {
        let (is_stopped, rounds) = (self.is_stopped.clone(), self.rounds.clone());
        let mut inbox = to.mailbox::<u64>();
        let remote = inbox.address().bind(&from);
        self.tasks.spawn(async move {
            for n in 0.. {
                if is_stopped.load(Ordering::Relaxed) {
                    return;
                }
                remote.send(n).await.unwrap_or_else(|error| panic!("{from:?} to {to:?}: {error:?}"));
                let received = within(secs(5), inbox.recv()).await;
                assert_eq!(received, Some(n), "{from:?} to {to:?}");
                let response = from.call(to.name(), ECHO, n).timeout(secs(5)).await;
                assert_eq!(response, Ok(n), "{from:?} calls {to:?}");
                rounds.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(millis(40)).await;
            }
        });
    }

    /// Waits until each pair has completed several more rounds.
    async fn wait_for_progress(&mut self) {
        let goal = self.rounds.load(Ordering::Relaxed) + 5 * self.tasks.len() as u64;
        while self.rounds.load(Ordering::Relaxed) < goal {
            tokio::select! {
                Some(ended) = self.tasks.join_next() => panic!("the traffic ended: {ended:?}"),
                () = tokio::time::sleep(millis(10)) => {}
            }
        }
    }

    async fn end(mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.unwrap();
        }
    }
}

/// Five nodes rotate their cookie under load. The nodes that rotate keep their sessions. A node that does not rotate is
/// disconnected.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
#[ignore = "slow"]
async fn cookie_rotation_keeps_sessions_under_load() {
    let network = Network::new(1);
    let (old, new) = (Cookie::generate(), Cookie::generate());
    let mut nodes = Vec::new();
    for host in 1..=5 {
        nodes.push(start(&network, &format!("n{host}"), host, old.clone()).await);
    }
    let late = start(&network, "late", 6, old.clone()).await;
    let keys: Vec<_> = nodes.iter().map(|node| node.trust().fingerprint()).collect();
    let mut traffic = Traffic::between(&nodes);
    for node in &nodes {
        dial(node, &late).await.unwrap();
    }
    traffic.wait_for_progress().await;
    let mut events: Vec<_> = nodes.iter().map(Sessions::of).collect();
    for events in &mut events {
        // Four of the five nodes, and the late one.
        for _ in 0..5 {
            assert_matches!(next(events).await, SessionChange::Up(_));
        }
    }
    let mut late_events = Sessions::of(&late);
    for _ in 0..5 {
        assert_matches!(next(&mut late_events).await, SessionChange::Up(_));
    }

    for node in &nodes {
        let changed = node.trust().accept(&new).await.unwrap();
        assert!(changed.disconnected.is_empty() && changed.outdated.is_empty(), "{changed:?}");
        traffic.wait_for_progress().await;
    }
    for node in &nodes {
        let changed = node.trust().present(&new).await.unwrap();
        assert_eq!((changed.disconnected, changed.outdated), (vec![], vec![late.name().clone()]));
        traffic.wait_for_progress().await;
    }
    for events in events.iter_mut().chain([&mut late_events]) {
        assert!(no_event_within(events, millis(100)).await, "no session has ended so far");
    }
    for node in &nodes {
        let changed = node.trust().forget(&old).await.unwrap();
        assert_eq!(changed.disconnected, [late.name().clone()]);
        traffic.wait_for_progress().await;
    }
    traffic.end().await;
    for events in &mut events {
        assert_eq!(next(events).await, down(&late.id(), DisconnectReason::TrustChanged));
        assert!(no_event_within(events, secs(2)).await, "no other session ends");
    }
    for _ in 0..5 {
        assert_matches!(
            next(&mut late_events).await,
            SessionChange::Down { reason: DisconnectReason::TrustChanged, .. }
        );
    }
    let now: Vec<_> = nodes.iter().map(|node| node.trust().fingerprint()).collect();
    assert_eq!(now, keys, "a node keeps its key until it stops");

    let outsider = start(&network, "outsider", 7, old).await;
    let newcomer = start(&network, "newcomer", 8, new).await;
    for node in &nodes {
        assert_eq!(dial(&outsider, node).await, rejected(AuthError::WrongCookie));
        assert_eq!(dial(node, &outsider).await, rejected(AuthError::WrongCookie));
        assert_eq!(dial(&late, node).await, rejected(AuthError::WrongCookie));
        dial(&newcomer, node).await.unwrap();
    }
}

/// Nodes at different steps of a rotation can connect, in both directions.
#[tokio::test(start_paused = true)]
async fn nodes_one_rotation_step_apart_can_connect() {
    let network = Network::new(2);
    let (old, new) = (Cookie::generate(), Cookie::generate());
    let mut nodes = Vec::new();
    for (host, steps) in (1..).zip([0, 1, 2, 3]) {
        let node = builder(&network, &format!("n{host}"), host, old.clone())
            .config(config_without_probes())
            .start()
            .await
            .unwrap();
        if steps > 0 {
            node.trust().accept(&new).await.unwrap();
        }
        if steps > 1 {
            node.trust().present(&new).await.unwrap();
        }
        if steps > 2 {
            node.trust().forget(&old).await.unwrap();
        }
        nodes.push(node);
    }
    assert_eq!(nodes.iter().map(|node| node.trust().cookie_count()).collect::<Vec<_>>(), [1, 2, 2, 1]);
    for (i, from) in nodes.iter().enumerate() {
        for (j, to) in nodes.iter().enumerate().filter(|(j, _)| *j != i) {
            let expected = if i.abs_diff(j) == 1 { Ok(()) } else { rejected(AuthError::WrongCookie) };
            assert_eq!(dial(from, to).await, expected, "{i} dials {j}");
            from.disconnect(to.name()).await;
        }
    }
}

/// An invalid change returns an error and changes nothing.
#[tokio::test(start_paused = true)]
async fn invalid_cookie_rotation_steps_are_rejected() {
    let network = Network::new(3);
    let cookies: Vec<_> = (0..5).map(|_| Cookie::generate()).collect();
    let node = start(&network, "a", 1, cookies[0].clone()).await;
    let trust = node.trust();
    assert_matches!(trust.present(&cookies[1]).await, Err(IdentityError::UnknownCookie));
    assert_matches!(trust.forget(&cookies[1]).await, Err(IdentityError::UnknownCookie));
    assert_matches!(trust.forget(&cookies[0]).await, Err(IdentityError::CookieInUse));
    for cookie in &cookies[1..4] {
        trust.accept(cookie).await.unwrap();
        trust.accept(cookie).await.unwrap();
    }
    assert_matches!(trust.accept(&cookies[4]).await, Err(IdentityError::LimitReached { max: 4, .. }));
    assert_eq!(trust.cookie_count(), 4);
    trust.present(&cookies[3]).await.unwrap();
    assert_matches!(trust.forget(&cookies[3]).await, Err(IdentityError::CookieInUse));
    trust.forget(&cookies[0]).await.unwrap();
    trust.accept(&cookies[4]).await.unwrap();
    assert_matches!(trust.reload_files().await, Err(IdentityError::NoCertificates));
    assert_eq!(trust.expires_at(), None);
    let (stopped, first_cookie) = (start(&network, "b", 2, cookies[0].clone()).await, cookies[0].clone());
    stopped.shutdown().await;
    assert_matches!(stopped.trust().accept(&first_cookie).await, Err(IdentityError::Shutdown));
}

/// An outbound-only node and the nodes it has dialled rotate their cookie, and its sessions continue.
#[tokio::test(start_paused = true)]
async fn cookie_rotation_keeps_sessions_of_outbound_only_node() {
    let network = Network::new(4);
    let (old, new) = (Cookie::generate(), Cookie::generate());
    let open = start(&network, "open", 1, old.clone()).await;
    let outbound = builder(&network, "outbound", 2, old.clone()).outbound_only().start().await.unwrap();
    dial(&outbound, &open).await.unwrap();
    let nodes = [open, outbound];
    let mut events: Vec<_> = nodes.iter().map(Sessions::of).collect();
    for events in &mut events {
        assert_matches!(next(events).await, SessionChange::Up(_));
    }
    let mut traffic = Traffic::between(&nodes);
    for node in &nodes {
        node.trust().accept(&new).await.unwrap();
    }
    for node in &nodes {
        assert!(node.trust().present(&new).await.unwrap().outdated.is_empty());
        traffic.wait_for_progress().await;
    }
    for node in &nodes {
        assert!(node.trust().forget(&old).await.unwrap().disconnected.is_empty());
        traffic.wait_for_progress().await;
    }
    traffic.end().await;
    for events in &mut events {
        assert!(no_event_within(events, secs(1)).await);
    }
}

/// The PKI of a cluster whose certificates contain node names.
struct Pki {
    ca: Ca,
}

impl Pki {
    fn new() -> Self {
        Self { ca: Ca::root("shop") }
    }

    fn sign(&self, local: &str, host: u8) -> Signed {
        sign(&self.ca, local, host)
    }

    fn identity(&self, signed: &Signed) -> Identity {
        identity(&self.ca.root_pem(), signed)
    }

    async fn start(&self, network: &Network, local: &str, host: u8) -> Node {
        start(network, local, host, self.identity(&self.sign(local, host))).await
    }
}

fn identity(authorities: &str, signed: &Signed) -> Identity {
    Identity::from_pem_bytes(authorities, signed.chain_pem(), signed.key_pem()).certificate_names(CertificateNames::Uri)
}

/// Five nodes change their CA, keys and certificates under load, without interruption.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn ca_rotation_keeps_sessions_under_load() {
    let network = Network::new(5);
    let (old, new) = (Pki::new(), Pki { ca: Ca::root("other") });
    let both = old.ca.root_pem() + &new.ca.root_pem();
    let mut nodes = Vec::new();
    let mut certificates = Vec::new();
    for host in 1..=5 {
        let local = format!("n{host}");
        let signed = old.sign(&local, host);
        nodes.push(start(&network, &local, host, old.identity(&signed)).await);
        certificates.push((signed, new.sign(&local, host)));
    }
    let ids: Vec<_> = nodes.iter().map(Node::id).collect();
    let mut traffic = Traffic::between(&nodes);
    traffic.wait_for_progress().await;
    let mut events: Vec<_> = nodes.iter().map(Sessions::of).collect();
    for events in &mut events {
        for _ in 0..4 {
            assert_matches!(next(events).await, SessionChange::Up(_));
        }
    }
    for (node, (previous, _)) in nodes.iter().zip(&certificates) {
        let changed = node.trust().reload(identity(&both, previous)).await.unwrap();
        assert!(changed.disconnected.is_empty() && changed.outdated.is_empty(), "{changed:?}");
        traffic.wait_for_progress().await;
    }
    for (node, (_, next)) in nodes.iter().zip(&certificates) {
        let key = node.trust().fingerprint();
        let changed = node.trust().reload(identity(&both, next)).await.unwrap();
        assert!(changed.disconnected.is_empty() && changed.outdated.is_empty(), "{changed:?}");
        assert_ne!(node.trust().fingerprint(), key);
        traffic.wait_for_progress().await;
    }
    for (node, (_, next)) in nodes.iter().zip(&certificates) {
        let changed = node.trust().reload(new.identity(next)).await.unwrap();
        assert!(changed.disconnected.is_empty() && changed.outdated.is_empty(), "{changed:?}");
        traffic.wait_for_progress().await;
    }
    traffic.end().await;
    for events in &mut events {
        assert!(no_event_within(events, secs(2)).await);
    }
    assert_eq!(nodes.iter().map(Node::id).collect::<Vec<_>>(), ids);
    let outsider = old.start(&network, "outsider", 6).await;
    assert_eq!(dial(&outsider, &nodes[0]).await, rejected(AuthError::UnknownIssuer));
    assert_eq!(dial(&nodes[0], &outsider).await, rejected(AuthError::UnknownIssuer));
}

/// A revocation list disconnects only the revoked node. The node reloads it from the same files.
#[tokio::test(start_paused = true)]
async fn revoked_node_is_disconnected() {
    let network = Network::new(6);
    let pki = Pki::new();
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: String| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        #[cfg(unix)]
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        path
    };
    let own = pki.sign("a", 1);
    let (ca, chain, key) =
        (write("ca.pem", pki.ca.root_pem()), write("a.pem", own.chain_pem()), write("a.key", own.key_pem()));
    let list = write("crl.pem", pki.ca.revoke(&[]));
    let identity =
        Identity::from_pem(ca, &chain, key).unwrap().certificate_names(CertificateNames::Uri).crl_file(&list).unwrap();
    let a = start(&network, "a", 1, identity).await;
    let bad = pki.sign("b", 2);
    let b = start(&network, "b", 2, pki.identity(&bad)).await;
    let c = pki.start(&network, "c", 3).await;
    dial(&b, &a).await.unwrap();
    dial(&c, &a).await.unwrap();
    let mut events = Sessions::of(&a);
    let mut b_events = Sessions::of(&b);
    assert_matches!(next(&mut events).await, SessionChange::Up(_));
    assert_matches!(next(&mut events).await, SessionChange::Up(_));
    assert_eq!(next(&mut b_events).await, SessionChange::Up(a.id()));

    write("crl.pem", pki.ca.revoke(&[bad.serial]));
    assert_eq!(a.trust().reload_files().await.unwrap().disconnected, [b.name().clone()]);
    assert_eq!(next(&mut events).await, down(&b.id(), DisconnectReason::TrustChanged));
    while next(&mut b_events).await != down(&a.id(), DisconnectReason::TrustChanged) {}
    assert_eq!(dial(&b, &a).await, rejected(AuthError::Revoked));
    assert_eq!(dial(&a, &b).await, rejected(AuthError::Revoked));
    dial(&c, &a).await.unwrap();
    assert!(no_event_within(&mut events, secs(2)).await);

    // Invalid files change nothing.
    write("a.pem", "junk".to_owned());
    let error = a.trust().reload_files().await.unwrap_err();
    let IdentityError::InvalidCertificate { place, reason } = error else { panic!("{error:?}") };
    assert_eq!((place, &*reason), (chain.display().to_string(), "there is no certificate in it"));
    assert_eq!(dial(&a, &b).await, rejected(AuthError::Revoked));
    dial(&a, &c).await.unwrap();
}

/// A blocked key is disconnected at once, and can connect again when it is unblocked.
#[tokio::test(start_paused = true)]
async fn node_with_blocked_key_is_disconnected() {
    let (log, _guard) = Log::capture(Level::DEBUG);
    let network = Network::new(7);
    let cookie = Cookie::generate();
    let secret = cookie.reveal();
    let (a, b) = (start(&network, "a", 1, cookie.clone()).await, start(&network, "b", 2, cookie).await);
    dial(&a, &b).await.unwrap();
    let key = b.trust().fingerprint();
    assert_eq!(a.trust().block_key(key).await.unwrap().disconnected, [b.name().clone()]);
    assert_eq!(a.trust().block_key(key).await.unwrap().disconnected, []);
    assert_eq!(dial(&b, &a).await, rejected(AuthError::Revoked));
    assert_eq!(dial(&a, &b).await, rejected(AuthError::Revoked));
    a.trust().unblock_key(key).await.unwrap();
    dial(&b, &a).await.unwrap();

    // The disconnect is logged once with its reason, and counted.
    let logged = log.only("disconnecting peer");
    assert_eq!((&*logged.target, logged.level), ("distribute::session", Level::WARN));
    assert_eq!(logged.field("peer"), b.name().as_str());
    assert!(logged.field("cause").contains("trusted") && logged.field("error").contains("blocked"), "{logged:?}");
    let changes: Vec<_> =
        log.with_message("trust changed").iter().map(|line| line.field("change").to_owned()).collect();
    assert_eq!(changes, ["a key is blocked", "a key is blocked no longer"]);
    assert_eq!(a.stats().events.forced_disconnects, 1);
    assert!(!log.text().contains(&secret) && !log.text().contains(&key.to_string()));
}

/// A change of the allow list takes effect at once, for incoming and outgoing connections.
#[tokio::test(start_paused = true)]
async fn allow_list_change_takes_effect_at_once() {
    let network = Network::new(8);
    let cookie = Cookie::generate();
    let only = |nodes: &[&Node]| {
        nodes.iter().fold(AllowList::new(), |allowed, node| allowed.name(NodeName::clone(node.name())))
    };
    let without_probes = |local, host| builder(&network, local, host, cookie.clone()).config(config_without_probes());
    let (b, c) = (without_probes("b", 2).start().await.unwrap(), without_probes("c", 3).start().await.unwrap());
    let a = without_probes("a", 1).allow(only(&[&b])).start().await.unwrap();
    assert_eq!(a.trust().allow_list(), Some(only(&[&b])));
    dial(&b, &a).await.unwrap();
    assert_eq!(dial(&c, &a).await, rejected(AuthError::NotAllowed));
    assert_eq!(dial(&a, &c).await, rejected(AuthError::NotAllowed));

    let mut events = Sessions::of(&a);
    let mut b_events = Sessions::of(&b);
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    assert_eq!(next(&mut b_events).await, SessionChange::Up(a.id()));
    assert_eq!(a.trust().set_allow_list(Some(only(&[&c]))).await.unwrap().disconnected, [b.name().clone()]);
    assert_eq!(next(&mut events).await, down(&b.id(), DisconnectReason::TrustChanged));
    assert_eq!(next(&mut b_events).await, down(&a.id(), DisconnectReason::TrustChanged));
    assert_eq!(dial(&b, &a).await, rejected(AuthError::NotAllowed));
    dial(&c, &a).await.unwrap();
    assert_eq!(next(&mut events).await, SessionChange::Up(c.id()));
    // This includes a peer whose connection is idle.
    tokio::time::sleep(secs(70)).await;
    assert_eq!(a.trust().set_allow_list(Some(only(&[&b]))).await.unwrap().disconnected, [c.name().clone()]);
    assert_eq!(next(&mut events).await, down(&c.id(), DisconnectReason::TrustChanged));
    assert_eq!(dial(&a, &c).await, rejected(AuthError::NotAllowed));

    a.trust().set_allow_list(None).await.unwrap();
    dial(&a, &b).await.unwrap();
    dial(&a, &c).await.unwrap();
}

/// An allow list may bind a name to a key. Another certificate of the same PKI for that name is then rejected.
#[tokio::test(start_paused = true)]
async fn allow_list_can_bind_name_to_key() {
    let network = Network::new(9);
    let pki = Pki::new();
    let b = pki.start(&network, "b", 2).await;
    let (name, key) = (b.name().clone(), b.trust().fingerprint());
    let a = builder(&network, "a", 1, pki.identity(&pki.sign("a", 1)));
    let a = a.allow(AllowList::new().name_with_key(name.clone(), key)).start().await.unwrap();
    dial(&a, &b).await.unwrap();
    dial(&b, &a).await.unwrap();
    b.trust().reload(pki.identity(&pki.sign("b", 2))).await.unwrap();
    a.disconnect(&name).await;
    assert_eq!(dial(&a, &b).await, rejected(AuthError::NotAllowed));
    assert_eq!(dial(&b, &a).await, rejected(AuthError::NotAllowed));
    a.trust().set_allow_list(Some(AllowList::new().name_with_key(name, b.trust().fingerprint()))).await.unwrap();
    dial(&b, &a).await.unwrap();
}

/// With a cookie as a second factor, a certificate alone is not enough, and all nodes must use the same factors.
#[tokio::test(start_paused = true)]
async fn cookie_as_second_factor_is_required_on_both_sides() {
    let network = Network::new(10);
    let pki = Pki::new();
    let (cookie, other) = (Cookie::generate(), Cookie::generate());
    let with = |local: &str, host, cookie: &Cookie| {
        let identity = pki.identity(&pki.sign(local, host)).with_cookie(cookie.clone());
        builder(&network, local, host, identity).config(config_without_probes()).start()
    };
    let (a, b) = (with("a", 1, &cookie).await.unwrap(), with("b", 2, &cookie).await.unwrap());
    let (wrong, without) = (with("wrong", 3, &other).await.unwrap(), pki.start(&network, "without", 4).await);
    dial(&a, &b).await.unwrap();
    assert_eq!(dial(&a, &wrong).await, rejected(AuthError::InvalidProof));
    assert_eq!(dial(&wrong, &a).await, rejected(AuthError::InvalidProof));
    assert_eq!(dial(&a, &without).await, rejected(AuthError::ModeMismatch));
    assert_eq!(dial(&without, &a).await, rejected(AuthError::ModeMismatch));
    let none = without.trust().accept(&cookie).await;
    assert_matches!(none, Err(IdentityError::NoCookie));

    // The cookie rotates in the same way as when it is the only factor.
    let c = with("c", 5, &cookie).await.unwrap();
    dial(&a, &c).await.unwrap();
    let mut events = Sessions::of(&a);
    assert_matches!(next(&mut events).await, SessionChange::Up(_));
    assert_matches!(next(&mut events).await, SessionChange::Up(_));
    for node in [&a, &b] {
        node.trust().accept(&other).await.unwrap();
    }
    for node in [&a, &b] {
        node.trust().present(&other).await.unwrap();
    }
    assert_eq!(a.trust().forget(&cookie).await.unwrap().disconnected, [c.name().clone()]);
    assert!(b.trust().forget(&cookie).await.unwrap().disconnected.is_empty());
    assert_eq!(next(&mut events).await, down(&c.id(), DisconnectReason::TrustChanged));
    assert!(no_event_within(&mut events, secs(1)).await);
    assert_eq!(dial(&c, &a).await, rejected(AuthError::InvalidProof));
    dial(&wrong, &a).await.unwrap();
}

/// Certificates are checked against the node name at both ends of a connection.
#[tokio::test(start_paused = true)]
async fn node_name_must_match_certificate() {
    let network = Network::new(11);
    let pki = Pki::new();
    let a = pki.start(&network, "a", 1).await;
    // A node checks its own certificate at start, before a peer does.
    let error = builder(&network, "x", 2, pki.identity(&pki.sign("b", 2))).start().await.unwrap_err();
    let StartError::Identity(IdentityError::InvalidCertificate { reason, .. }) = error else { panic!("{error:?}") };
    assert!(reason.contains("the URI distribute://default/x@10.0.0.2:4370"), "{reason}");
    // With the host policy, a node may use any name on its host. Peers with the other policy reject it, in both
    // directions.
    let impostor = pki.identity(&pki.sign("b", 2)).certificate_names(CertificateNames::Host);
    let impostor =
        builder(&network, "x", 2, impostor).allow(AllowList::new().name(a.name().clone())).start().await.unwrap();
    assert_eq!(dial(&a, &impostor).await, rejected(AuthError::NameMismatch));
    assert_eq!(dial(&impostor, &a).await, rejected(AuthError::NameMismatch));
}

/// A certificate that expires soon is reported as a health issue until it is renewed.
#[tokio::test(start_paused = true)]
async fn certificate_expiry_is_reported_as_health_issue() {
    let network = Network::new(12);
    let pki = Pki::new();
    // The certificates expire in about ten and about twenty days.
    let valid_for = |days: u64| {
        let at = std::time::SystemTime::now() + secs(days * 24 * 60 * 60);
        let seconds = at.duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
        let (year, month, day) = date_of(seconds / (24 * 60 * 60));
        pki.ca.sign_altered(&[], &["distribute://default/a@10.0.0.1:4370"], move |params| {
            params.not_after = rcgen::date_time_ymd(year, month, day);
        })
    };
    let a = start(&network, "a", 1, pki.identity(&valid_for(10))).await;
    let at = a.trust().expires_at().unwrap();
    let left = at.duration_since(std::time::SystemTime::now()).unwrap();
    assert!((9..=10).contains(&(left.as_secs() / (24 * 60 * 60))), "{left:?}");
    let issue = HealthIssue::CertificateExpires { at };
    assert!(a.health().issues().contains(&issue), "{:?}", a.health());
    a.trust().reload(pki.identity(&valid_for(20))).await.unwrap();
    assert!(a.trust().expires_at().unwrap() > at);
    let health = a.health();
    assert!(!health.issues().iter().any(|reason| matches!(reason, HealthIssue::CertificateExpires { .. })));
}

/// Converts days since 1970 to a date.
fn date_of(days: u64) -> (i32, u8, u8) {
    let mut left = days;
    for year in 1970.. {
        let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
        let months = [31, if is_leap { 29 } else { 28 }, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
        for (month, length) in (1..).zip(months) {
            if left < length {
                return (year, month, left as u8 + 1);
            }
            left -= length;
        }
    }
    unreachable!()
}

/// A certificate expires while its connection is open. The next periodic check closes the connection, without a change
/// of trust.
#[tokio::test(start_paused = true)]
async fn connection_closes_after_certificate_expires() {
    let network = Network::new(13);
    let pki = Pki::new();
    // Certificates are checked against the system clock, which a test cannot advance. This one expires within a few
    // seconds.
    let soon = std::time::SystemTime::now() + secs(3);
    let expires = soon.duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    let signed = pki.ca.sign_altered(&[], &["distribute://default/b@10.0.0.2:4370"], move |params| {
        let (year, month, day) = date_of(expires / (24 * 60 * 60));
        params.not_after = rcgen::date_time_ymd(year, month, day) + std::time::Duration::from_secs(expires % 86_400);
    });
    let config = || {
        let mut config: Config = config_without_probes();
        config.connection.trust_recheck_interval = secs(20);
        config
    };
    let a = builder(&network, "a", 1, pki.identity(&pki.sign("a", 1))).config(config()).start().await.unwrap();
    let b = builder(&network, "b", 2, pki.identity(&signed)).config(config()).start().await.unwrap();
    dial(&b, &a).await.unwrap();
    let mut events = Sessions::of(&a);
    let mut b_events = Sessions::of(&b);
    assert_eq!(next(&mut events).await, SessionChange::Up(b.id()));
    assert_eq!(next(&mut b_events).await, SessionChange::Up(a.id()));
    assert!(no_event_within(&mut events, secs(25)).await, "the certificate is still valid");
    // Wait in real time, because certificates use the system clock.
    while soon > std::time::SystemTime::now() {
        std::thread::sleep(millis(50));
    }
    std::thread::sleep(millis(1100));
    assert_eq!(next(&mut events).await, down(&b.id(), DisconnectReason::TrustChanged));
    assert_eq!(next(&mut b_events).await, down(&a.id(), DisconnectReason::TrustChanged));
    assert_eq!(dial(&b, &a).await, rejected(AuthError::Expired));
    assert_eq!(dial(&a, &b).await, rejected(AuthError::Expired));
    let HealthIssue::CertificateExpires { at } = b.health().issues().last().unwrap().clone() else {
        panic!("{:?}", b.health())
    };
    assert!(at < std::time::SystemTime::now());
}

/// Loads the identity of one of the two nodes of the development PKI.
fn development_identity(node: &str) -> Identity {
    let file = |name: &str| std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../certs").join(name);
    // The file modes of a checkout depend on the user's umask, so the key may be readable by others.
    Identity::from_pem_shared(file("ca.pem"), file(&format!("{node}.pem")), file(&format!("{node}.key"))).unwrap()
}

/// The development certificates work with host names and a cookie, over real sockets.
#[tokio::test]
async fn development_certificates_work_with_host_names() {
    let cookie = Cookie::generate();
    let start = async |name: &str, file: &str| {
        Node::member(name, development_identity(file).with_cookie(cookie.clone())).start().await.unwrap()
    };
    let a = start("a@127.0.0.1:0", "a@127.0.0.1").await;
    let b = start("b@localhost:0", "b@127.0.0.1_4371").await;
    dial(&a, &b).await.unwrap();
    let in_a_year = std::time::SystemTime::now() + secs(365 * 24 * 60 * 60);
    assert!(a.trust().expires_at().unwrap() > in_a_year, "the certificates in certs/ expire within a year; renew them");
}

/// The development certificates also work with node URIs, without a cookie.
#[tokio::test(start_paused = true)]
async fn development_certificates_work_with_node_uris() {
    let network = Network::new(14);
    let host = network.host([127, 0, 0, 1]);
    let start = async |name: &str, file: &str| {
        let identity = development_identity(file).certificate_names(CertificateNames::Uri);
        Node::member(name, identity).network(&host).start().await
    };
    let a = start("a@127.0.0.1", "a@127.0.0.1").await.unwrap();
    let b = start("b@127.0.0.1:4371", "b@127.0.0.1_4371").await.unwrap();
    dial(&a, &b).await.unwrap();
    dial(&b, &a).await.unwrap();
    let error = start("b@127.0.0.1:4372", "b@127.0.0.1_4371").await.unwrap_err();
    assert_matches!(error, StartError::Identity(IdentityError::InvalidCertificate { .. }));
}
