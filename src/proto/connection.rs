//! Timers of one connection: liveness checks, idle timeout and graceful close.
//!
//! QUIC's keep-alive is disabled, so an idle connection causes no traffic. While something is outstanding (data that
//! the peer may not have received, an open call, an unfinished graceful close), the connection sends pings. It counts
//! as lost when the peer does not respond.
//!
//! A connection is closed gracefully when it is idle or replaced by another one. Each side finishes its streams,
//! reports how many it opened, and acknowledges when it has read all streams of the peer. Only then does either side
//! close, so no data in flight is lost, and the close code alone proves to the peer that the close was graceful.

use std::time::{Duration, Instant};

use crate::wire::CloseCode;

/// Intervals and timeouts of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// Time without a packet from the peer, while something is outstanding, before a ping is sent.
    pub(crate) ping_interval: Duration,
    /// Interval of the pings while a ping is unanswered, or an acknowledgement is overdue.
    pub(crate) ping_retry_interval: Duration,
    /// Time without a packet from the peer after which the connection counts as lost.
    pub(crate) liveness_timeout: Duration,
    /// Idle timeout, and what happens after it.
    pub(crate) idle: Idle,
}

/// What happens to an unused connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Idle {
    Close(Duration),
    /// Send a ping, so that NATs and firewalls on the path keep the connection open.
    KeepAlive(Duration),
}

impl Idle {
    fn after(self) -> Duration {
        match self {
            Self::Close(after) | Self::KeepAlive(after) => after,
        }
    }
}

/// Action for the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Output {
    SendPing {
        seq: u64,
    },
    /// Finish this side's streams, then report with [`ConnectionTimers::streams_finished`].
    FinishStreams,
    SendGoAway {
        code: CloseCode,
        streams: u64,
    },
    SendGoAwayAck,
    /// Close now with this code, which tells whether the session continues.
    Close(CloseCode),
}

/// Timers of an established connection.
#[derive(Debug)]
pub(crate) struct ConnectionTimers {
    timeouts: Timeouts,
    /// Time since which something is outstanding.
    outstanding_since: Option<Instant>,
    /// Sequence number of the last ping.
    ping_seq: u64,
    has_written_since_ping: bool,
    last_ping: Option<Instant>,
    /// Time at which QUIC should receive its next acknowledgement, if it waits for one.
    ack_due: Option<Instant>,
    last_packet: Instant,
    /// Time at which data of the session last arrived.
    last_received: Option<Instant>,
    last_used: Instant,
    calls: usize,
    goaway: GoAwayState,
}

#[derive(Debug, Default)]
struct GoAwayState {
    /// Reason for the graceful close, once it has started.
    code: Option<CloseCode>,
    is_sent: bool,
    /// Number of streams that the peer opened, from its GOAWAY.
    peer_streams: Option<u64>,
    /// Number of the peer's streams that were read to the end.
    streams_read: u64,
    is_ack_sent: bool,
    is_ack_received: bool,
}

impl ConnectionTimers {
    pub(crate) fn new(timeouts: Timeouts, now: Instant) -> Self {
        Self {
            timeouts,
            outstanding_since: None,
            ping_seq: 0,
            has_written_since_ping: false,
            last_ping: None,
            ack_due: None,
            last_packet: now,
            last_received: None,
            last_used: now,
            calls: 0,
            goaway: GoAwayState::default(),
        }
    }

    /// Changes what happens to the connection when it is unused.
    pub(crate) fn set_idle(&mut self, idle: Idle) {
        self.timeouts.idle = idle;
    }

    /// Records a write that the peer may not receive.
    pub(crate) fn on_write(&mut self, now: Instant) {
        self.last_used = now;
        self.has_written_since_ping = true;
        self.mark_outstanding(now);
    }

    /// Records data of the session from the peer.
    pub(crate) fn received(&mut self, now: Instant) {
        self.last_used = now;
        self.last_packet = now;
        self.last_received = Some(now);
    }

    /// Records traffic that detects its own loss, such as membership probes. It resets only the idle timeout.
    pub(crate) fn on_use(&mut self, now: Instant) {
        self.last_used = now;
    }

    /// Returns the time at which data of the session last arrived.
    pub(crate) fn last_received(&self) -> Option<Instant> {
        self.last_received
    }

    /// Records any packet from the peer.
    pub(crate) fn on_packet(&mut self, now: Instant) {
        self.last_packet = self.last_packet.max(now);
    }

    /// Sets the time at which QUIC should receive its next acknowledgement, if it waits for one.
    pub(crate) fn expect_ack(&mut self, due: Option<Instant>) {
        self.ack_due = due;
    }

    /// Lets a packet replace the next ping. Only for open calls: they need no pong, and the peer keeps the connection for them.
    pub(crate) fn postpone_ping(&mut self, now: Instant) {
        let is_ack_overdue = self.ack_due.is_some_and(|due| due < now);
        if !self.has_written_since_ping && !is_ack_overdue && !self.is_stopping() {
            self.last_ping = self.last_ping.max(Some(now));
        }
    }

    /// Sets the number of open calls of either side and of sends that wait for credit. While it is not zero, the
    /// connection is checked: callers wait for responses, handlers must notice the loss of the caller, and senders the
    /// loss of the receiver.
    pub(crate) fn calls_open(&mut self, calls: usize, now: Instant) {
        if calls > 0 {
            self.mark_outstanding(now);
        }
        self.calls = calls;
    }

    pub(crate) fn pong(&mut self, seq: u64, now: Instant) {
        self.on_packet(now);
        if seq == self.ping_seq && !self.has_written_since_ping && self.calls == 0 && !self.is_stopping() {
            self.outstanding_since = None;
        }
    }

    /// Starts the graceful close, unless it has started already.
    pub(crate) fn start_goaway(&mut self, code: CloseCode, now: Instant) -> Option<Output> {
        if let Some(current) = self.goaway.code {
            // A code that ends the session replaces one that keeps it.
            if current.keeps_session() && !code.keeps_session() {
                self.goaway.code = Some(code);
            }
            return None;
        }
        self.goaway.code = Some(code);
        self.mark_outstanding(now);
        Some(Output::FinishStreams)
    }

    /// Whether a response of the peer is outstanding.
    pub(crate) fn is_waiting(&self) -> bool {
        self.outstanding_since.is_some()
    }

    /// Whether this side has read all data of the peer and finished its own streams.
    pub(crate) fn is_goaway_complete(&self) -> bool {
        self.goaway.is_ack_sent
    }

    /// Returns the reason for the graceful close.
    pub(crate) fn stop_code(&self) -> CloseCode {
        self.goaway.code.unwrap_or(CloseCode::IDLE)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.goaway.code.is_some()
    }

    /// Called when all streams of this side are finished. `streams` is the number that it had opened.
    pub(crate) fn streams_finished(&mut self, streams: u64) -> Vec<Output> {
        let code = self.stop_code();
        self.goaway.is_sent = true;
        let mut outputs = vec![Output::SendGoAway { code, streams }];
        outputs.extend(self.advance_goaway());
        outputs
    }

    /// Handles the peer's GOAWAY. `streams` is the number of streams that the peer had opened.
    pub(crate) fn on_goaway(&mut self, code: CloseCode, streams: u64, now: Instant) -> Vec<Output> {
        self.goaway.peer_streams = Some(streams);
        let mut outputs: Vec<_> = self.start_goaway(code, now).into_iter().collect();
        outputs.extend(self.advance_goaway());
        outputs
    }

    /// Called when one of the peer's streams was read to its end.
    pub(crate) fn stream_read(&mut self) -> Vec<Output> {
        self.goaway.streams_read += 1;
        self.advance_goaway()
    }

    pub(crate) fn on_goaway_ack(&mut self) -> Vec<Output> {
        self.goaway.is_ack_received = true;
        self.advance_goaway()
    }

    fn advance_goaway(&mut self) -> Vec<Output> {
        let goaway = &mut self.goaway;
        let mut outputs = Vec::new();
        if !goaway.is_ack_sent && goaway.is_sent && goaway.peer_streams.is_some_and(|all| goaway.streams_read >= all) {
            goaway.is_ack_sent = true;
            outputs.push(Output::SendGoAwayAck);
        }
        if goaway.is_ack_sent && goaway.is_ack_received {
            outputs.push(Output::Close(goaway.code.unwrap_or(CloseCode::IDLE)));
        }
        outputs
    }

    fn mark_outstanding(&mut self, now: Instant) {
        if self.outstanding_since.is_none() {
            self.outstanding_since = Some(now);
        }
    }

    /// Returns the time of the next call to [`handle_timeout`](Self::handle_timeout).
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        match self.outstanding_since {
            Some(since) => Some(self.next_ping_at(since).min(self.lost_at(since))),
            None if self.is_stopping() => None,
            None => Some(self.last_used + self.timeouts.idle.after()),
        }
    }

    /// Returns the time of the next ping. While a pong or an acknowledgement is missing, pings follow at a short interval,
    /// so that a healed path is noticed at once, although QUIC's own probes have backed off.
    fn next_ping_at(&self, since: Instant) -> Instant {
        let last_response = self.last_packet.max(since);
        let regular = match self.last_ping {
            Some(last_ping) if last_ping > last_response => last_ping + self.timeouts.ping_retry_interval,
            Some(last_ping) => last_ping.max(since) + self.timeouts.ping_interval,
            None => since + self.timeouts.ping_interval,
        };
        let Some(ack_due) = self.ack_due else { return regular };
        let last_attempt = self.last_ping.map_or(ack_due, |last_ping| last_ping.max(ack_due));
        regular.min(last_attempt + self.timeouts.ping_retry_interval)
    }

    fn lost_at(&self, since: Instant) -> Instant {
        self.last_packet.max(since) + self.timeouts.liveness_timeout
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) -> Vec<Output> {
        let Some(since) = self.outstanding_since else {
            if self.is_stopping() || now < self.last_used + self.timeouts.idle.after() {
                return vec![];
            }
            return match self.timeouts.idle {
                Idle::Close(_) => self.start_goaway(CloseCode::IDLE, now).into_iter().collect(),
                Idle::KeepAlive(_) => {
                    self.on_write(now);
                    self.send_ping(now)
                }
            };
        };
        if now >= self.lost_at(since) {
            // If both sides agreed to end the session, it ends normally even if the peer's last packets are lost.
            let has_session_ended = self.goaway.is_ack_sent && !self.stop_code().keeps_session();
            return vec![Output::Close(if has_session_ended { self.stop_code() } else { CloseCode::LIVENESS_TIMEOUT })];
        }
        if now < self.next_ping_at(since) { vec![] } else { self.send_ping(now) }
    }

    fn send_ping(&mut self, now: Instant) -> Vec<Output> {
        self.ping_seq += 1;
        self.has_written_since_ping = false;
        self.last_ping = Some(now);
        vec![Output::SendPing { seq: self.ping_seq }]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUTS: Timeouts = Timeouts {
        ping_interval: Duration::from_secs(3),
        ping_retry_interval: Duration::from_millis(500),
        liveness_timeout: Duration::from_secs(10),
        idle: Idle::Close(Duration::from_secs(60)),
    };

    fn secs(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    #[test]
    fn unused_connection_sends_no_pings_and_closes_when_idle() {
        let t0 = Instant::now();
        let mut connection = ConnectionTimers::new(TIMEOUTS, t0);
        assert_eq!(connection.poll_timeout(), Some(t0 + secs(60)));
        assert_eq!(connection.handle_timeout(t0 + secs(60) - Duration::from_nanos(1)), vec![]);
        assert_eq!(connection.handle_timeout(t0 + secs(60)), vec![Output::FinishStreams]);
    }

    #[test]
    fn membership_traffic_postpones_idle_timeout_without_pings() {
        let t0 = Instant::now();
        let mut connection = ConnectionTimers::new(TIMEOUTS, t0);
        connection.on_use(t0 + secs(50));
        assert!(!connection.is_waiting());
        assert_eq!(connection.last_received(), None);
        assert_eq!(connection.handle_timeout(t0 + secs(110) - Duration::from_nanos(1)), vec![]);
        assert_eq!(connection.handle_timeout(t0 + secs(110)), vec![Output::FinishStreams]);
        connection.received(t0 + secs(111));
        assert_eq!(connection.last_received(), Some(t0 + secs(111)));
    }

    #[test]
    fn overdue_acknowledgement_causes_pings_although_packets_of_the_peer_arrive() {
        let t0 = Instant::now();
        let at = |millis| t0 + Duration::from_millis(millis);
        let mut connection = ConnectionTimers::new(TIMEOUTS, t0);
        connection.on_write(t0);
        connection.expect_ack(Some(at(40)));
        assert_eq!(connection.handle_timeout(at(539)), vec![]);
        assert_eq!(connection.handle_timeout(at(540)), vec![Output::SendPing { seq: 1 }]);
        connection.on_packet(at(600));
        connection.postpone_ping(at(600));
        assert_eq!(connection.poll_timeout(), Some(at(1040)));
        connection.expect_ack(None);
        assert_eq!(connection.poll_timeout(), Some(at(3540)));
    }

    #[test]
    fn keep_alive_connection_sends_periodic_pings() {
        let t0 = Instant::now();
        let mut connection = ConnectionTimers::new(Timeouts { idle: Idle::KeepAlive(secs(20)), ..TIMEOUTS }, t0);
        for n in 1..10 {
            let now = t0 + n * secs(20);
            assert_eq!(connection.poll_timeout(), Some(now));
            assert_eq!(connection.handle_timeout(now), vec![Output::SendPing { seq: n.into() }]);
            connection.pong(n.into(), now);
        }
    }

    #[test]
    fn unacknowledged_write_sends_pings_until_liveness_timeout() {
        let t0 = Instant::now();
        let mut connection = ConnectionTimers::new(TIMEOUTS, t0);
        connection.on_write(t0);
        let mut pings = Vec::new();
        loop {
            let now = connection.poll_timeout().unwrap();
            match connection.handle_timeout(now)[..] {
                [Output::SendPing { .. }] => pings.push((now - t0).as_millis()),
                [Output::Close(code)] => {
                    assert_eq!((code, now), (CloseCode::LIVENESS_TIMEOUT, t0 + secs(10)));
                    break;
                }
                ref other => panic!("{other:?}"),
            }
        }
        assert_eq!(pings, (3000..10_000).step_by(500).collect::<Vec<_>>());
    }

    #[test]
    fn liveness_timeout_after_session_end_keeps_close_code() {
        let t0 = Instant::now();
        for (code, expected) in [
            (CloseCode::SHUTDOWN, CloseCode::SHUTDOWN),
            (CloseCode::NORMAL, CloseCode::NORMAL),
            (CloseCode::IDLE, CloseCode::LIVENESS_TIMEOUT),
        ] {
            let mut connection = ConnectionTimers::new(TIMEOUTS, t0);
            connection.on_goaway(code, 0, t0);
            assert!(connection.streams_finished(0).contains(&Output::SendGoAwayAck));
            assert_eq!(connection.handle_timeout(t0 + TIMEOUTS.liveness_timeout), vec![Output::Close(expected)]);
        }
    }

    #[test]
    fn responsive_peer_is_pinged_at_normal_interval() {
        let t0 = Instant::now();
        let mut connection = ConnectionTimers::new(TIMEOUTS, t0);
        connection.calls_open(1, t0);
        for n in 1..20 {
            let now = connection.poll_timeout().unwrap();
            assert_eq!(
                (now, connection.handle_timeout(now)),
                (t0 + n * secs(3), vec![Output::SendPing { seq: n.into() }])
            );
            connection.pong(n.into(), now);
        }
    }

    #[test]
    fn liveness_timeout_starts_when_data_is_written() {
        let t0 = Instant::now();
        let mut connection = ConnectionTimers::new(TIMEOUTS, t0);
        connection.on_write(t0 + secs(50));
        assert_eq!(connection.handle_timeout(t0 + secs(53)), vec![Output::SendPing { seq: 1 }]);
        let last = t0 + secs(60);
        assert_eq!(connection.handle_timeout(last - Duration::from_nanos(1)), vec![Output::SendPing { seq: 2 }]);
        assert_eq!(connection.handle_timeout(last), vec![Output::Close(CloseCode::LIVENESS_TIMEOUT)]);
    }

    #[test]
    fn pong_confirms_only_writes_before_its_ping() {
        let t0 = Instant::now();
        let mut connection = ConnectionTimers::new(TIMEOUTS, t0);
        connection.on_write(t0);
        connection.handle_timeout(t0 + secs(3));
        connection.pong(1, t0 + secs(3));
        assert_eq!(connection.poll_timeout(), Some(t0 + secs(60)));

        connection.on_write(t0 + secs(4));
        connection.handle_timeout(t0 + secs(7));
        connection.on_write(t0 + secs(8));
        connection.pong(2, t0 + secs(8));
        assert_eq!(connection.poll_timeout(), Some(t0 + secs(10)), "the second write is newer than the ping");
        connection.handle_timeout(t0 + secs(10));
        connection.pong(3, t0 + secs(10));
        assert_eq!(connection.poll_timeout(), Some(t0 + secs(68)));
    }

    /// For any order of events, a caller that follows `poll_timeout` is never called twice for the same time. An
    /// unresponsive peer is detected after the liveness timeout, and a responsive one is never declared lost.
    #[test]
    fn connection_timers_detect_loss_without_busy_loop() {
        'seeds: for seed in 0..2000 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let t0 = Instant::now();
            let idle = if rng.bool() { Idle::Close(secs(60)) } else { Idle::KeepAlive(secs(20)) };
            let mut connection = ConnectionTimers::new(Timeouts { idle, ..TIMEOUTS }, t0);
            let (mut now, mut last_packet, mut waiting_since) = (t0, t0, None);
            for _ in 0..200 {
                let event = now + Duration::from_millis(rng.u64(0..4000));
                while let Some(due) = connection.poll_timeout().filter(|due| *due <= event) {
                    // The idle time can pass during the wait for a pong.
                    let has_become_idle = !connection.is_waiting() && last_packet == now;
                    assert!(due >= now || has_become_idle, "seed {seed}: the timeout is in the past");
                    now = now.max(due);
                    let outputs = connection.handle_timeout(now);
                    assert_eq!(outputs.len(), 1, "seed {seed}: a timeout must have one output");
                    if let [Output::Close(code)] = outputs[..] {
                        assert_eq!(code, CloseCode::LIVENESS_TIMEOUT, "seed {seed}");
                        let unresponsive_since = last_packet.max(waiting_since.expect("something was outstanding"));
                        assert_eq!(now, unresponsive_since + TIMEOUTS.liveness_timeout, "seed {seed}");
                        continue 'seeds;
                    }
                    waiting_since = waiting_since.or_else(|| connection.is_waiting().then_some(now));
                    assert!(
                        connection.poll_timeout().is_none_or(|next| next > now),
                        "seed {seed}: the timer is due again at once"
                    );
                }
                now = event;
                match rng.u8(0..13) {
                    12 => connection.on_use(now),
                    0..=2 => connection.on_write(now),
                    3 => connection.calls_open(rng.u32(0..2) as usize, now),
                    4 => drop(connection.start_goaway(CloseCode::IDLE, now)),
                    5..=7 => {
                        connection.pong(connection.ping_seq, now);
                        last_packet = now;
                    }
                    8 => {
                        connection.received(now);
                        last_packet = now;
                    }
                    _ => {}
                }
                waiting_since = if connection.is_waiting() { waiting_since.or(Some(now)) } else { None };
            }
        }
    }

    /// For any order of the eight steps of a graceful close, both sides close gracefully, and neither closes before
    /// both have read all streams.
    #[test]
    fn graceful_close_waits_until_all_streams_are_read() {
        let t0 = Instant::now();
        for seed in 0..2000 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut side = [ConnectionTimers::new(TIMEOUTS, t0), ConnectionTimers::new(TIMEOUTS, t0)];
            let opened = [rng.u64(0..3), rng.u64(0..3)];
            // Data in flight to each side. Streams arrive in any order, control frames in the order in which they were
            // sent.
            let mut unread = opened;
            let mut control = [std::collections::VecDeque::new(), std::collections::VecDeque::new()];
            let mut finishing = [false, false];
            let mut closed = [None, None];
            let both = rng.bool();
            let first = rng.usize(0..2);
            let apply = |index: usize,
                         outputs: Vec<Output>,
                         control: &mut [std::collections::VecDeque<Output>; 2],
                         finishing: &mut [bool; 2],
                         closed: &mut [Option<CloseCode>; 2]| {
                for output in outputs {
                    match output {
                        Output::FinishStreams => finishing[index] = true,
                        Output::Close(code) => closed[index] = Some(code),
                        other => control[1 - index].push_back(other),
                    }
                }
            };
            let out = side[first].start_goaway(CloseCode::IDLE, t0).into_iter().collect();
            apply(first, out, &mut control, &mut finishing, &mut closed);
            if both {
                let out = side[1 - first].start_goaway(CloseCode::DUPLICATE_CONNECTION, t0).into_iter().collect();
                apply(1 - first, out, &mut control, &mut finishing, &mut closed);
            }
            for _ in 0..200 {
                let index = rng.usize(0..2);
                if closed[index].is_some() {
                    continue;
                }
                let out = match rng.u8(0..3) {
                    0 if finishing[index] => {
                        finishing[index] = false;
                        side[index].streams_finished(opened[index])
                    }
                    1 if unread[1 - index] > 0 && side[1 - index].is_stopping() => {
                        unread[1 - index] -= 1;
                        side[index].stream_read()
                    }
                    2 => match control[index].pop_front() {
                        Some(Output::SendGoAway { code, streams }) => side[index].on_goaway(code, streams, t0),
                        Some(Output::SendGoAwayAck) => side[index].on_goaway_ack(),
                        _ => vec![],
                    },
                    _ => vec![],
                };
                apply(index, out, &mut control, &mut finishing, &mut closed);
                if closed.iter().any(Option::is_some) {
                    assert_eq!(unread, [0, 0], "seed {seed}: closed with a stream unread");
                }
            }
            for code in closed {
                assert!(code.is_some_and(CloseCode::keeps_session), "seed {seed}: {closed:?}");
            }
        }
    }
}
