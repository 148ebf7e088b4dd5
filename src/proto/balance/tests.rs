use super::budget::{Prospect, RetryBudget};
use super::*;

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn select(balancer: &Balancer<char>, members: &[char], method: &str, now: Instant, random: &mut fastrand::Rng) -> char {
    let method = Some(MethodKey::of(method));
    *balancer
        .select(members, Some, |_| Standing::default(), method.zip(Some(Kind::Unary)), now, &mut |below| {
            random.usize(..below)
        })
        .unwrap()
}

/// Makes a call that ends at once.
fn call(balancer: &mut Balancer<char>, member: char, method: &str, outcome: Outcome, now: Instant) {
    let ticket = balancer.start(&member, MethodKey::of(method), Kind::Unary, now);
    balancer.end(&member, ticket, outcome, now);
}

/// Calls the members `a`, `b`, … at an interval for a minute. `serve` gets the member and the time in milliseconds,
/// and returns the duration and the outcome. Returns the time and the member of each call.
fn run(members: usize, interval: u64, mut serve: impl FnMut(char, u64) -> (u64, Outcome)) -> Vec<(u64, char)> {
    let members: Vec<_> = ('a'..).take(members).collect();
    let (mut balancer, mut random, begin) = (Balancer::default(), fastrand::Rng::with_seed(7), Instant::now());
    let (mut running, mut calls) = (Vec::new(), Vec::new());
    for ms in 0..60_000 {
        let now = begin + millis(ms);
        if ms % interval == 0 {
            let member = select(&balancer, &members, "m", now, &mut random);
            let (time, outcome) = serve(member, ms);
            running.push((ms + time, member, balancer.start(&member, MethodKey::of("m"), Kind::Unary, now), outcome));
            calls.push((ms, member));
        }
        for (_, member, ticket, outcome) in running.extract_if(.., |(end, ..)| *end <= ms) {
            balancer.end(&member, ticket, outcome, now);
        }
    }
    calls
}

/// Returns the percentage of the calls in a time that a member got.
fn share(calls: &[(u64, char)], member: char, time: std::ops::Range<u64>) -> f64 {
    let calls: Vec<_> = calls.iter().filter(|(at, _)| time.contains(at)).collect();
    100.0 * calls.iter().filter(|(_, to)| *to == member).count() as f64 / calls.len() as f64
}

#[test]
fn similar_members_get_similar_load() {
    let calls = run(4, 1, |member, _| ([5, 6, 5, 8][member as usize - 'a' as usize], Outcome::Succeeded));
    assert!(('a'..='d').all(|member| (20.0..=30.0).contains(&share(&calls, member, 0..60_000))));
}

/// The responses of a member arrive together, and each caller then makes its next call.
#[test]
fn busy_callers_stay_together_and_load_stays_even() {
    let (mut balancer, mut random, now) = (Balancer::default(), fastrand::Rng::with_seed(7), Instant::now());
    let members = ['a', 'b', 'c'];
    let mut start = |balancer: &mut Balancer<char>| {
        let member = select(balancer, &members, "m", now, &mut random);
        (member, balancer.start(&member, MethodKey::of("m"), Kind::Unary, now))
    };
    let mut running: Vec<_> = (0..63).map(|_| start(&mut balancer)).collect();
    let mut moves = 0;
    for member in members.into_iter().cycle().take(30) {
        let responses: Vec<_> = running.extract_if(.., |(to, _)| *to == member).collect();
        assert!((19..=23).contains(&responses.len()), "{}", responses.len());
        for (_, ticket) in responses {
            balancer.end(&member, ticket, Outcome::Succeeded, now);
            running.push(start(&mut balancer));
            moves += usize::from(running[running.len() - 1].0 != member);
        }
    }
    assert!(moves < 10, "{moves}");
}

/// Makes 30,000 calls to three members with these latencies in microseconds. Each caller repeats its call at once.
/// Returns the percentage of each member, and the highest number of pending calls to one.
fn run_callers(callers: u64, latencies: [u64; 3]) -> ([usize; 3], usize) {
    let members = ['a', 'b', 'c'];
    let mut balancer = Balancer::with_lead();
    let mut random = fastrand::Rng::with_seed(callers);
    let begin = Instant::now();
    let mut running: Vec<_> = (0..callers).map(|caller| (begin + Duration::from_micros(caller), None)).collect();
    let mut calls = [0; 3];
    let mut most_pending = 0;
    for _ in 0..30_000 {
        let (now, call) = running.iter_mut().min_by_key(|(end, _)| *end).unwrap();
        if let Some((member, ticket)) = call.take() {
            balancer.end(&member, ticket, Outcome::Succeeded, *now);
        }
        let member = select(&balancer, &members, "m", *now, &mut random);
        *call = Some((member, balancer.start(&member, MethodKey::of("m"), Kind::Unary, *now)));
        let at = member as usize - 'a' as usize;
        *now += Duration::from_micros(latencies[at] - random.u64(..50));
        calls[at] += 1;
        most_pending = most_pending.max(balancer.members[&member].pending);
    }
    (calls.map(|calls| calls / 300), most_pending)
}

#[test]
#[ignore = "slow"]
fn equal_members_get_similar_shares_despite_a_lead() {
    for callers in [1, 2, 3, 4, 5, 6, 8, 9, 10, 16, 64] {
        for latency in [100, 1000, 1051] {
            let (shares, most_pending) = run_callers(callers, [latency; 3]);
            assert!(shares.iter().all(|share| *share >= 24), "{callers} callers, {latency} µs: {shares:?}");
            assert!(most_pending <= callers as usize / 2 + MAX_LEAD, "{callers} callers: {most_pending}");
        }
    }
}

#[test]
fn slow_member_gets_no_lead() {
    for latency in [900, 5000] {
        let ([slow, ..], _) = run_callers(8, [latency, 200, 200]);
        assert!(slow <= 5, "{latency} µs: {slow} %");
    }
}

#[test]
fn lead_ends_at_its_limits_of_load_latency_and_responses() {
    let keeps_caller = |mut balancer: Balancer<char>, pending: usize, latency: Duration, responses: u8| {
        let mut now = Instant::now();
        let key = MethodKey::of("m");
        (0..pending).for_each(|_| _ = balancer.start(&'a', key, Kind::Unary, now));
        for member in std::iter::once('b').chain((0..responses).map(|_| 'a')) {
            let ticket = balancer.start(&member, key, Kind::Unary, now);
            now += latency;
            balancer.end(&member, ticket, Outcome::Succeeded, now);
        }
        select(&balancer, &['a', 'b'], "m", now, &mut fastrand::Rng::with_seed(1)) == 'a'
    };
    assert!(keeps_caller(Balancer::with_lead(), MAX_LEAD, MAX_LEAD_LATENCY, MAX_LEAD_RESPONSES));
    assert!(!keeps_caller(Balancer::with_lead(), MAX_LEAD + 1, MAX_LEAD_LATENCY, 1));
    assert!(!keeps_caller(Balancer::with_lead(), 1, MAX_LEAD_LATENCY + Duration::from_micros(1), 1));
    assert!(!keeps_caller(Balancer::with_lead(), 1, MAX_LEAD_LATENCY, MAX_LEAD_RESPONSES + 1));
    assert!(!keeps_caller(Balancer::default(), 1, MAX_LEAD_LATENCY, 1));
}

#[test]
fn member_with_errors_recovers_beside_busy_members() {
    let serve = |member, ms| if member == 'c' && ms < 30_000 { (0, Outcome::Erred) } else { (20, Outcome::Succeeded) };
    let calls = run(3, 1, serve);
    assert!((5.0..25.0).contains(&share(&calls, 'c', 0..30_000)));
    assert!(share(&calls, 'c', 35_000..60_000) > 28.0);
}

#[test]
fn random_latencies_and_errors_leave_the_load_even() {
    for interval in [1, 10, 100] {
        let mut random = fastrand::Rng::with_seed(interval);
        let calls = run(3, interval, |_, _| {
            let outcome =
                [Outcome::Failed, Outcome::Erred, Outcome::Succeeded][random.usize(..100).div_ceil(30).min(2)];
            (1 + (-10.0 * random.f64().max(1e-9).ln()) as u64, outcome)
        });
        let shares = ['a', 'b', 'c'].map(|member| share(&calls, member, 0..60_000));
        assert!(shares.iter().all(|share| (26.0..=41.0).contains(share)), "{interval}: {shares:?}");
    }
}

/// So few calls do not change the 99th percentile of the latency.
#[test]
fn slow_member_gets_less_than_one_percent_until_it_recovers() {
    let calls = run(4, 1, |member, ms| (if member == 'd' && ms < 30_000 { 50 } else { 5 }, Outcome::Succeeded));
    assert!((0.001..1.0).contains(&share(&calls, 'd', 0..30_000)));
    assert!(share(&calls, 'd', 35_000..60_000) > 20.0);
}

#[test]
fn member_that_stops_responding_gets_one_call() {
    for interval in [5, 200] {
        let calls =
            run(3, interval, |member, ms| (if member == 'a' && ms >= 10_000 { 60_000 } else { 1 }, Outcome::Succeeded));
        assert_eq!(calls.iter().filter(|(at, member)| *at >= 10_000 && *member == 'a').count(), 1);
    }
}

#[test]
fn member_that_fails_at_once_gets_almost_no_calls() {
    for (members, interval) in [(2, 2), (3, 2), (5, 2), (2, 200)] {
        let calls =
            run(
                members,
                interval,
                |member, _| if member == 'a' { (0, Outcome::Panicked) } else { (20, Outcome::Succeeded) },
            );
        assert!(share(&calls, 'a', 1000..60_000) <= 3.0, "{members} members");
    }
}

#[test]
fn member_that_returns_errors_at_once_gets_less_than_its_share() {
    for members in [2, 3, 5] {
        let calls =
            run(members, 2, |member, _| if member == 'a' { (0, Outcome::Erred) } else { (20, Outcome::Succeeded) });
        assert!((30.0..70.0).contains(&(share(&calls, 'a', 0..60_000) * members as f64)), "{members} members");
    }
}

#[test]
fn calls_that_the_caller_gives_up_count_against_the_member() {
    for (interval, timeout) in [(2, 30), (2, 1000), (50, 100)] {
        let calls =
            run(
                3,
                interval,
                |member, _| if member == 'a' { (timeout, Outcome::Cancelled) } else { (20, Outcome::Succeeded) },
            );
        assert!(share(&calls, 'a', 0..60_000) <= 1.0, "timeout of {timeout} ms");
    }
}

#[test]
fn member_has_its_share_soon_after_a_pause() {
    for (pause, timeout) in [(400, 250), (3000, 5000)] {
        let end: u64 = 10_000 + pause;
        let calls = run(3, 2, |member, ms| match end.checked_sub(ms).filter(|_| member == 'a' && ms >= 10_000) {
            Some(wait) if wait > timeout => (timeout, Outcome::Failed),
            wait => (wait.unwrap_or(0) + 1, Outcome::Succeeded),
        });
        assert!(share(&calls, 'a', end + 1000..end + 1500) > 25.0, "pause of {pause} ms");
    }
}

#[test]
fn all_members_return_together_after_a_common_failure() {
    let calls = run(3, 2, |_, ms| (5, if ms < 40_000 { Outcome::Failed } else { Outcome::Succeeded }));
    assert!(('a'..='c').all(|member| share(&calls, member, 40_500..41_500) > 25.0));
}

#[test]
fn concurrent_failures_are_one_incident_and_failed_probes_lengthen_the_ejection() {
    let (mut balancer, mut now, key) = (Balancer::default(), Instant::now(), MethodKey::of("m"));
    let tickets = [(); 20].map(|()| balancer.start(&'a', key, Kind::Unary, now));
    now += millis(1);
    tickets.into_iter().for_each(|ticket| balancer.end(&'a', ticket, Outcome::Failed, now));
    for time in [125, 500, 2000, 8000, 30_000, 30_000] {
        now += millis(time);
        assert!(balancer.is_ejected(&'a', key, now - millis(1)) && !balancer.is_ejected(&'a', key, now), "{time} ms");
        let probe = balancer.start(&'a', key, Kind::Unary, now);
        assert!(balancer.is_ejected(&'a', key, now), "one probe at a time");
        balancer.end(&'a', probe, Outcome::Failed, now);
    }
    call(&mut balancer, 'a', "m", Outcome::Succeeded, now);
    assert!(!balancer.is_ejected(&'a', key, now));
}

#[test]
fn failure_of_a_method_does_not_affect_the_others() {
    let (mut balancer, now) = (Balancer::default(), Instant::now());
    call(&mut balancer, 'a', "broken", Outcome::Failed, now);
    call(&mut balancer, 'a', "works", Outcome::Succeeded, now);
    call(&mut balancer, 'b', "works", Outcome::Unavailable, now);
    let is_ejected = |member, method| balancer.is_ejected(&member, MethodKey::of(method), now);
    assert!(is_ejected('a', "broken") && !is_ejected('a', "works") && is_ejected('b', "other"));
}

#[test]
fn accepted_cast_does_not_end_the_ejection_of_its_method() {
    let (mut balancer, now, key) = (Balancer::default(), Instant::now(), MethodKey::of("m"));
    call(&mut balancer, 'a', "m", Outcome::Failed, now);
    let cast = balancer.start(&'a', key, Kind::Cast, now);
    balancer.end(&'a', cast, Outcome::Succeeded, now);
    assert!(balancer.is_ejected(&'a', key, now));
}

#[test]
fn doubtful_and_loaded_members_lose() {
    let (balancer, now) = (Balancer::<char>::default(), Instant::now());
    let select = |members: &[char], of_a: Standing| {
        let standing = |member: &char| if *member == 'a' { of_a } else { Standing::default() };
        balancer.select(members, Some, standing, None, now, &mut |_| 0).copied()
    };
    let (doubtful, loaded) =
        (Standing { is_doubtful: true, ..Standing::default() }, Standing { load: 1, ..Standing::default() });
    assert_eq!(
        [Standing::default(), doubtful, loaded].map(|of_a| select(&['a', 'b'], of_a)),
        ['a', 'b', 'b'].map(Some)
    );
    assert_eq!([select(&['a'], doubtful), select(&[], doubtful)], [Some('a'), None]);
}

#[test]
fn unused_members_and_methods_are_forgotten() {
    let (mut balancer, now) = (Balancer::default(), Instant::now());
    ('a'..='z').for_each(|member| call(&mut balancer, member, "m", Outcome::Succeeded, now));
    (0..1000).for_each(|method| call(&mut balancer, 'A', &method.to_string(), Outcome::Succeeded, now + MAX_UNUSED));
    assert_eq!(balancer.members.values().map(|member| member.methods.len()).collect::<Vec<_>>(), [MAX_METHODS]);
}

#[test]
fn hanging_member_is_avoided_while_others_return_errors() {
    let calls = run(3, 2, |member, ms| match member {
        'a' if ms >= 10_000 => (5000, Outcome::Failed),
        'b' => (0, Outcome::Erred),
        _ => (20, Outcome::Succeeded),
    });
    assert!(share(&calls, 'a', 10_000..60_000) < 0.5);
}

#[test]
fn rare_panics_on_all_members_leave_the_load_even_at_all_times() {
    let mut random = fastrand::Rng::with_seed(1);
    let calls = run(3, 1, |_, _| (5, if random.usize(..50) == 0 { Outcome::Panicked } else { Outcome::Succeeded }));
    let is_uneven = |start: &u64| ('a'..='c').any(|member| share(&calls, member, *start..start + 100) < 10.0);
    assert!((0..60_000).step_by(1000).filter(is_uneven).count() <= 6);
}

#[test]
fn caller_with_one_call_at_a_time_avoids_a_member_that_turns_slow() {
    let (mut balancer, mut random, begin) = (Balancer::default(), fastrand::Rng::with_seed(1), Instant::now());
    let (mut now, mut slow) = (begin, 0);
    while now < begin + millis(60_000) {
        let member = select(&balancer, &['a', 'b', 'c'], "m", now, &mut random);
        let (ticket, is_slow) =
            (balancer.start(&member, MethodKey::of("m"), Kind::Unary, now), now > begin + millis(1000));
        slow += u64::from(is_slow && member == 'a');
        now += millis(if is_slow && member == 'a' { 1000 } else { 1 });
        balancer.end(&member, ticket, Outcome::Succeeded, now);
    }
    assert!(slow <= 11, "{slow}");
}

#[test]
fn member_that_failed_once_is_preferred_to_a_broken_one() {
    let (mut balancer, mut random, mut now) = (Balancer::default(), fastrand::Rng::with_seed(1), Instant::now());
    for member in ['a', 'a', 'b'] {
        now += millis(200);
        call(&mut balancer, member, "m", Outcome::Failed, now);
    }
    assert!((0..20).all(|_| select(&balancer, &['a', 'b'], "m", now, &mut random) == 'b'));
}

#[test]
fn stream_counts_as_a_failure_only_at_its_timeout() {
    let (mut balancer, now, key) = (Balancer::default(), Instant::now(), MethodKey::of("m"));
    for (outcome, is_failure) in [(Outcome::Ignored, false), (Outcome::Cancelled, false), (Outcome::TimedOut, true)] {
        let stream = balancer.start(&'a', key, Kind::Stream, now);
        balancer.end(&'a', stream, outcome, now + millis(100));
        assert_eq!(balancer.is_ejected(&'a', key, now + millis(100)), is_failure);
    }
}

#[test]
fn budget_ends_with_failed_retries_and_grows_with_time_and_successes() {
    let (mut budget, now) = (RetryBudget::default(), Instant::now());
    let spend = |budget: &mut RetryBudget, prospect, now| {
        (0..).take_while(|_| budget.try_start(prospect, now).then(|| budget.on_failure(prospect)).is_some()).count()
    };
    assert_eq!(spend(&mut budget, Prospect::Fair, now), 10);
    (0..100).for_each(|_| budget.on_failure(Prospect::Fair));
    assert_eq!(spend(&mut budget, Prospect::Good, now), 10, "concurrent failures leave the reserve");
    assert_eq!(spend(&mut budget, Prospect::Good, now + millis(1000)), 2);
    (0..35).for_each(|_| budget.on_success(None));
    budget.on_success(Some(Prospect::Good));
    assert_eq!(spend(&mut budget, Prospect::Good, now + millis(1000)), 4);
    let mut start = |prospect| (0..100).filter(|_| budget.try_start(prospect, now + millis(100_000))).count();
    assert_eq!([start(Prospect::Fair), start(Prospect::Poor)], [100, 10], "only poor retries pay at their start");
}

/// Returns a balancer whose member `a` has responded once, after this time.
fn with_latency(latency: Duration, now: Instant) -> Balancer<char> {
    let mut balancer = Balancer::default();
    let ticket = balancer.start(&'a', MethodKey::of("m"), Kind::Unary, now);
    balancer.end(&'a', ticket, Outcome::Succeeded, now + latency);
    balancer
}

#[test]
fn hedged_attempt_needs_more_than_the_usual_latency_or_an_idle_member() {
    let now = Instant::now();
    let mut balancer = with_latency(millis(100), now);
    for member in ['a', 'b'] {
        let is_worth = |remaining| balancer.is_worth_hedging(&member, MethodKey::of("m"), millis(remaining));
        assert_eq!([100, 101].map(is_worth), [false, true]);
    }
    let unknown = MethodKey::of("new");
    balancer.start(&'a', unknown, Kind::Unary, now);
    assert_eq!(['a', 'b'].map(|member| balancer.is_worth_hedging(&member, unknown, millis(200))), [false, true]);
}

#[test]
fn impatient_caller_ejects_no_member() {
    for outcome in [Outcome::Cancelled, Outcome::TimedOut] {
        let is_ejected = |waited| {
            let start = Instant::now();
            let mut balancer = with_latency(millis(100), start);
            let ticket = balancer.start(&'b', MethodKey::of("m"), Kind::Unary, start);
            balancer.end(&'b', ticket, outcome, start + millis(waited));
            balancer.is_ejected(&'b', MethodKey::of("m"), start + millis(waited))
        };
        assert_eq!([100, 101].map(is_ejected), [false, true]);
    }
}
