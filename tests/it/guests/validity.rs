//! Issuers, expiry, revocation and renewal.

use std::assert_matches;

use distribute::membership::Health;

use super::*;

/// Returns the time after which a stream and a cast of a guest have ended.
async fn run_until_refused(
    gate: &Gate,
    guest: &Node,
    refusal: GuestRefusal,
    meanwhile: impl FnOnce(),
) -> std::time::Duration {
    let running = serve(gate.node());
    guest.call(GATE, HANG, ()).timeout(secs(100_000)).cast().await.unwrap();
    let (_requests, mut responses) = guest.call_bidi_stream(GATE, ECHO, ()).await.unwrap();
    assert_eq!(running.receiver_count(), 1);
    let started = Instant::now();
    meanwhile();
    assert_matches!(responses.next().await, Some(Err(CallError::Disconnected(_))));
    within(kit::millis(100), running.closed()).await;
    let elapsed = started.elapsed();
    assert_eq!(guest.call(GATE, WHO, ()).await, Err(no_gate(refusal)));
    assert!(gate.guests().is_empty() && gate.member().groups().names().is_empty());
    elapsed
}

#[tokio::test(start_paused = true)]
async fn expiry_ends_streams_and_casts_and_survives_a_restart() {
    let mut site = Site::start(1, 1).await;
    let credential = GuestCredential::builder("pump@site", secs(200)).call("Meter.*").issue(&site.cookie).unwrap();
    let guest = connected(site.guest_builder(&credential)).await;
    assert_eq!(site.gates[0].stats().earliest_expiry, credential.expires());
    run_until_refused(&site.gates[0], &guest, GuestRefusal::Expired, || ()).await;
    // The time of the gate has advanced with tokio's clock.
    let time = std::time::SystemTime::now() + (Instant::now().into_std() - std::time::Instant::now());
    assert!(time.duration_since(credential.expires().unwrap()).unwrap() < secs(2));

    site.gates.remove(0).node().shutdown().await;
    _ = site.add(site.gate_builder(0)).await;
    assert_eq!(failure(site.guest_builder(&credential)).await, ConnectError::Guest(GuestRefusal::Expired));
}

#[tokio::test(start_paused = true)]
async fn revocation_in_a_file_ends_streams_and_casts_and_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("revoked.txt");
    let mut site = Site::start(1, 0).await;
    assert!(site.gate_builder(0).revocation_file(&path).start().await.is_err());
    Revocations::default().save(&path).unwrap();
    let gate = site.add(site.gate_builder(0).revocation_file(&path)).await;
    let credential = meter("pump@site").issue(&site.cookie).unwrap();
    let guest = connected(site.guest_builder(&credential)).await;
    let list = revoked(guest.name());
    assert!(run_until_refused(&gate, &guest, GuestRefusal::Revoked, || list.save(&path).unwrap()).await < secs(2));

    std::fs::write(&path, "distribute revocations 1\n").unwrap();
    until("the gate notices the damage", || matches!(gate.node().health(), Health::Degraded(_))).await;
    assert_eq!(failure(site.guest_builder(&credential)).await, ConnectError::Guest(GuestRefusal::Revoked));
    list.save(&path).unwrap();
    until("the gate notices the repair", || gate.node().health().is_healthy()).await;

    // The empty list that `add` sets does not undo the file.
    site.gates.remove(0).node().shutdown().await;
    _ = site.add(site.gate_builder(0).revocation_file(&path)).await;
    assert_eq!(failure(site.guest_builder(&credential)).await, ConnectError::Guest(GuestRefusal::Revoked));
    guest.set_credential(&meter("pump@site").issue(&site.cookie).unwrap()).unwrap();
    within(secs(1), guest.ready()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn gate_without_a_list_admits_nobody() {
    let mut site = Site::start(1, 0).await;
    let gate = site.gate_builder(0).start().await.unwrap();
    site.gates.push(gate.clone());
    let guest = site.guest_builder(&meter("pump@site").issue(&site.cookie).unwrap()).start().await.unwrap();
    assert_eq!(guest.call(GATE, WHO, ()).await, Err(no_gate(GuestRefusal::NoRevocations)));
    assert_matches!(gate.node().health(), Health::Degraded(_));
    gate.set_revocations(Revocations::default());
    within(secs(16), guest.ready()).await.unwrap();
    let revoke = || gate.set_revocations(revoked(guest.name()));
    assert!(run_until_refused(&gate, &guest, GuestRefusal::Revoked, revoke).await < kit::millis(100));
}

#[tokio::test(start_paused = true)]
async fn renewal_outlasts_the_expiry_but_escapes_no_revocation() {
    let site = Site::start(1, 1).await;
    let gate = &site.gates[0];
    let old = GuestCredential::builder("pump@site", secs(200)).call("Meter.*").issue(&site.cookie).unwrap();
    let guest = connected(site.guest_builder(&old)).await;
    let delayed_list = revoked(guest.name());
    let renewal = gate.renew(&guest.id(), secs(10_000)).unwrap();
    let new = old.renewed(&renewal).unwrap();
    assert!(new.issued() == old.issued() && new.expires() > old.expires() && new.calls().eq(old.calls()));
    assert!(meter("pump@site").issue(&site.cookie).unwrap().renewed(&renewal).is_err(), "it has another key");
    assert!(guest.set_credential(&meter("other@site").issue(&site.cookie).unwrap()).is_err());
    guest.set_credential(&new).unwrap();
    sleep(secs(300)).await;
    assert_eq!(gate.guests()[0].expires, new.expires());
    assert_eq!(guest.stats().events.sessions_started, 2);
    run_until_refused(gate, &guest, GuestRefusal::Revoked, || gate.set_revocations(delayed_list)).await;
    assert!(gate.renew(&guest.id(), None).is_err());
}

#[tokio::test(start_paused = true)]
async fn wrong_issuer_or_port_is_named() {
    let site = Site::start(1, 1).await;
    for foreign in [meter("a@b").issue(&Cookie::generate()), meter("a@b").cluster("other").issue(&site.cookie)] {
        assert_eq!(
            failure(site.guest_builder(&foreign.unwrap())).await,
            ConnectError::Guest(GuestRefusal::OtherIssuer)
        );
    }
    let builder = Node::guest(meter("a@b").issue(&site.cookie).unwrap()).network(&site.device());
    assert_eq!(failure(builder.join(site.members[0].name())).await, ConnectError::Guest(GuestRefusal::NotAGate));

    let passphrase = Cookie::from_passphrase("seven llamas juggle 42 quinces").unwrap();
    assert!(meter("a@b").issue(&passphrase).unwrap_err().to_string().contains("passphrase"));
    assert!(site.members[0].gate("gate@10.0.0.1:5000", passphrase).start().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn member_with_the_cookie_of_the_gates_rejects_their_guests() {
    let site = Site::start(1, 1).await;
    let start = |host| site.world.with_cookie(site.cookie.clone()).builder("n", host).start();
    let member = start(8).await.unwrap();
    let impostor = start(9).await.unwrap();
    distribute::internals::present_to_members(&impostor, &meter("n@10.0.0.9").issue(&site.cookie).unwrap());
    assert_matches!(impostor.connect(member.name()).await, Err(ConnectError::Auth(_)));
    assert_matches!(member.connect(site.gates[0].node().name()).await, Err(ConnectError::Auth(_)));
}

#[tokio::test(start_paused = true)]
async fn revocation_ends_the_casts_of_a_guest_that_has_left() {
    let site = Site::start(1, 1).await;
    let running = serve(site.gates[0].node());
    let guest = site.guest(meter("pump@site")).await;
    guest.call(GATE, HANG, ()).timeout(secs(100)).cast().await.unwrap();
    guest.shutdown().await;
    until("the session ends", || site.gates[0].guests().is_empty()).await;
    assert_eq!(running.receiver_count(), 1);
    site.gates[0].set_revocations(revoked(guest.name()));
    within(kit::millis(10), running.closed()).await;
}

#[tokio::test(start_paused = true)]
async fn missing_address_fails_the_start_and_other_cookie_is_counted() {
    let site = Site::start(1, 1).await;
    let foreign = meter("pump@site").issue(&Cookie::generate()).unwrap();
    let error = Node::guest(foreign.clone()).network(&site.device()).start().await.unwrap_err();
    assert!(format!("{error:?}").contains("address of a gate"), "{error:?}");
    failure(site.guest_builder(&foreign)).await;
    until("the gate counts it", || site.gates[0].stats().refusals.contains_key("handshake")).await;
}
