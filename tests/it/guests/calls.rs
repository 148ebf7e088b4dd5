//! Permissions and limits.

use std::assert_matches;

use distribute::message::Envelope;
use distribute::monitor::DownReason;
use distribute::{Address, Group, Name, ReplyTo, Topic};
use kit::log::Log;
use serde::{Deserialize, Serialize};

use super::*;

#[tokio::test(start_paused = true)]
async fn calls_and_streams_pass_in_both_directions() {
    let site = Site::start(1, 1).await;
    let gate = site.gates[0].node();
    let guest = site.guest(meter("pump@site")).await;
    for (from, to) in [(&guest, gate), (gate, &guest)] {
        serve(to);
        check_traffic(from, to.name()).await;
        assert!(from.health().is_healthy());
    }
    assert!(guest.call(Group::new("any"), WHO, ()).await.is_ok());
    assert!(guest.call(Name::new("any"), WHO, ()).await.is_ok());
    let member = &site.members[0];
    assert_eq!((member.sessions().len(), member.membership().members().len()), (0, 1));
    assert_eq!(member.groups().count(guest::group(guest.name())), 1);
    guest.shutdown().await;
    until("the group is empty", || member.groups().names().is_empty()).await;
    assert_eq!(gate.stats().events.sessions_lost, 0);
}

#[tokio::test(start_paused = true)]
async fn methods_outside_the_credential_are_denied_and_logged_at_a_bounded_rate() {
    let (log, _guard) = Log::capture(tracing::Level::WARN);
    let site = Site::start(1, 1).await;
    let gate = site.gates[0].node();
    let guest = site.guest(meter("pump@site")).await;
    for (from, to) in [(&guest, gate), (gate, &guest)] {
        for name in ["MeterAdmin.reset", "Meter.admin.reset", "distribute.inspection.node", "absent"] {
            let method = || Method::<Bytes, ()>::new(name);
            if name != "absent" {
                to.handle(method(), async |_| ()).unwrap();
            }
            let denied = Err(CallError::PermissionDenied(name.to_owned()));
            for size in [0, 100_000] {
                assert_eq!(from.call(to.name(), method(), vec![0; size].into()).await, denied);
            }
            let streamed = async { from.call_stream(to.name(), method(), Bytes::new()).await?.next().await.unwrap() };
            assert_eq!(streamed.await, denied);
            let cast = from.call(to.name(), method(), Bytes::new()).cast().await;
            assert_eq!(cast, Err(SendError::PermissionDenied(name.to_owned())));
        }
        assert_eq!(to.stats().calls.handled, 0);
    }
    assert_eq!(site.gates[0].stats().refusals, [("permission".to_owned(), 12)].into());
    assert_eq!(log.only("guest refused").field("guest"), "pump@site:4370");
}

#[tokio::test(start_paused = true)]
async fn gate_decodes_no_address() {
    #[derive(Debug, Serialize, Deserialize, distribute::Message)]
    #[message(tag = "aimed")]
    struct Aimed(Address<u64>, u32);
    #[derive(Serialize, Deserialize, distribute::Message)]
    #[message(tag = "aimed")]
    #[serde(rename = "Aimed")]
    struct Twin(Address<u64>, u32);
    const AIM: Method<Aimed, Aimed> = Method::new("Meter.aim");
    const ASK: Method<ReplyTo<u64>, ()> = Method::new("Meter.ask");

    let site = Site::start(1, 1).await;
    let gate = site.gates[0].node();
    let guest = site.guest(meter("pump@site")).await;
    let victim = site.members[0].mailbox();
    gate.handle(AIM, async |aimed| aimed).unwrap();
    gate.handle(ASK, async |_| ()).unwrap();
    guest.handle(AIM, async |aimed| aimed).unwrap();
    assert_eq!(guest.call(GATE, AIM, Aimed(victim.address(), 1)).await.err(), Some(CallError::BadRequest));
    assert_eq!(guest.call(GATE, ASK, ReplyTo::none(&site.members[0])).await, Err(CallError::BadRequest));
    let returned = gate.call(guest.name(), AIM, Aimed(victim.address(), 1)).await;
    assert_matches!(returned, Err(CallError::BadResponse { .. }));

    // The gate is the first to need the shape of this type.
    let envelope = Envelope::new(&Aimed(victim.address(), 1)).unwrap();
    assert!(envelope.decode_on::<Twin>(gate).is_err());
    assert_eq!(Envelope::new(&Twin(victim.address(), 1)).unwrap().to_bytes(), envelope.to_bytes());
}

#[tokio::test(start_paused = true)]
async fn other_operations_fail_locally_and_nothing_is_dialled() {
    let site = Site::start(1, 1).await;
    let gate = site.gates[0].node();
    let member = &site.members[0];
    let guest = site.guest(meter("pump@site")).await;
    for (from, to) in [(&guest, gate), (gate, &guest)] {
        let mailbox = to.mailbox::<u64>();
        assert_eq!(mailbox.address().bind(from).send(1).await, Err(SendError::OnlyCalls));
        assert_matches!(from.monitor(mailbox.id()).await.reason, DownReason::Failed(_));
        assert_eq!(from.gossip().publish(Topic::new("news"), &1u64).await, Err(SendError::OnlyCalls));
        assert_eq!(from.connect(member.name()).await, Err(ConnectError::NoSession));
        let absent = SendError::NotConnected { node: member.name().clone(), source: Some(ConnectError::NoSession) };
        assert_eq!(from.call(member.name(), WHO, ()).await, Err(absent.into()));
        assert_eq!(from.stats().events.sessions_ended, 0);
    }
    assert_eq!(member.stats().admission.admitted, 0);
}

#[tokio::test(start_paused = true)]
async fn guest_without_a_gate_has_local_names() {
    let site = Site::start(1, 1).await;
    site.cut_shop();
    let guest = site.guest_builder(&meter("pump@site").issue(&site.cookie).unwrap()).start().await.unwrap();
    let mut mailbox = guest.mailbox::<u64>();
    guest.registry().register(Name::new("printer"), &mailbox).await.unwrap();
    guest.registry().lookup(Name::new("printer")).unwrap().send(1u64).await.unwrap();
    assert_eq!(mailbox.recv().await, Some(1));
    assert_matches!(guest.call(GATE, WHO, ()).await, Err(CallError::NotSent(SendError::NoGate { .. })));
    assert!(guest.health().issues()[0].to_string().starts_with("not connected to a gate"));
    let ready = guest.ready();
    within(secs(3), guest.shutdown()).await;
    assert!(ready.await.is_err());
}

#[tokio::test(start_paused = true)]
async fn each_guest_has_sixteen_handlers_and_sixteen_streams() {
    let site = Site::start(1, 1).await;
    let running = serve(site.gates[0].node());
    let guest = site.guest(meter("pump@site")).await;
    let mut streams = Vec::new();
    for _ in 0..16 {
        assert!(guest.call(GATE, WHO, ()).await.is_ok());
        guest.call(GATE, HANG, ()).timeout(secs(1000)).cast().await.unwrap();
        streams.push(guest.call_bidi_stream(GATE, ECHO, ()).await.unwrap());
    }
    assert_eq!(guest.call(GATE, WHO, ()).await, Err(CallError::Overloaded));
    assert_eq!(guest.call_bidi_stream(GATE, ECHO, ()).await.err(), Some(CallError::Overloaded));
    assert!(site.guest(meter("other@site")).await.call(GATE, WHO, ()).await.is_ok());
    let too_large = streams[0].0.send(vec![0; 1088 * 1024 + 1].into()).await;
    assert_matches!(too_large, Err(SendError::TooLarge { max: 1_114_112, .. }));

    drop(streams);
    guest.shutdown().await;
    assert_eq!(running.receiver_count(), 16, "casts outlive their session for a moment");
    within(secs(4), running.closed()).await;
}

#[cfg(feature = "full")]
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn flood_and_expired_neighbours_do_not_disturb_a_guest() {
    let site = Site::start(3, 1).await;
    serve(site.gates[0].node());
    let flooder = site.guest(meter("flood@site")).await;
    let _flood = tokio::task::JoinSet::from_iter([HANG, Method::new("denied")].map(|method| {
        let flooder = flooder.clone();
        async move {
            loop {
                for _ in 0..50 {
                    tokio::spawn(flooder.call(GATE, method.clone(), ()).into_future());
                }
                sleep(kit::millis(100)).await;
            }
        }
    }));
    let mut expired = Vec::new();
    for number in 0..50 {
        let credential = GuestCredential::builder(format!("old-{number}@site"), secs(0)).issue(&site.cookie).unwrap();
        expired.push(site.guest_builder(&credential).start().await.unwrap());
    }
    for _ in 0..10 {
        let guest = within(secs(1), site.guest(meter("pump@site"))).await;
        assert!(guest.call(GATE, WHO, ()).await.is_ok());
        guest.shutdown().await;
        sleep(secs(9)).await;
    }
    assert_eq!(site.gates[0].stats().refusals["expired"], 100, "each one tries once per minute");
    assert_eq!(site.gates[0].node().stats().admission.failed, 0);
    assert!(
        site.members.iter().all(|member| member.stats().membership.suspicions == 0 && member.health().is_healthy())
    );
}
