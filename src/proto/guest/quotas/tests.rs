use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn name(number: u32) -> NodeName {
    NodeName::parse(&format!("guest-{number}@site")).unwrap()
}

fn demand(messages: u32, bytes: u32) -> Demand {
    Demand { method: "a".into(), messages, bytes, max_delay: 5 * SECOND }
}

fn quotas() -> (Quotas, Instant) {
    (Quotas::new(Rate { messages: 10, bytes: 1000 }), Instant::now())
}

#[test]
fn name_connects_once_per_second_after_a_burst_and_has_sixteen_connections() {
    let (mut quotas, start) = quotas();
    let mut connect =
        |guest, seconds| (0..99).filter(|_| quotas.try_connect(&name(guest), start + seconds * SECOND)).count();
    assert_eq!([connect(1, 0), connect(2, 0), connect(1, 1), connect(1, 60)], [10, 10, 1, 5]);
    quotas.on_closed(&name(1));
    assert!(quotas.try_connect(&name(1), start + 60 * SECOND));
}

#[test]
fn messages_pass_then_wait_then_are_refused() {
    for (messages, bytes) in [(50, 0), (1, 5000)] {
        let (mut quotas, start) = quotas();
        let delays = [0, 0, 0, 0, 0, 4, 5]
            .map(|at| Some(quotas.reserve(&name(1), demand(messages, bytes), start + at * SECOND)?.as_secs()));
        assert_eq!(delays, [Some(0), Some(0), Some(0), Some(5), None, None, Some(5)]);
        let other = Demand { method: "b".into(), ..demand(messages, bytes) };
        assert_eq!(quotas.reserve(&name(1), other, start), Some(Duration::ZERO));
    }
}

#[test]
fn departed_guests_are_forgotten_once_they_have_no_debt() {
    let (mut quotas, start) = quotas();
    quotas.reserve(&name(0), demand(100_000, 0), start);
    for guest in 1..1000 {
        assert!(quotas.try_connect(&name(guest), start + guest * SECOND));
        quotas.on_closed(&name(guest));
    }
    assert!(quotas.by_name.len() < 20);
    assert_eq!(quotas.reserve(&name(0), demand(1, 0), start + 1000 * SECOND), None);
}
