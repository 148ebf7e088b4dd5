//! Handshake of a connection after TLS: HELLO in both directions, then HELLO_ACK.
//!
//! ```text
//! dialler                                   responder
//!    |-- HELLO(proof over this TLS channel) ----->|   checks certificate, name and proof; the node decides (sessions)
//!    |<------------------- HELLO(proof) ----------|   sent only after the dialler is authenticated
//!    |-- HELLO_ACK (opens the control stream) --->|   both sides are up
//! ```
//!
//! TLS has already authenticated the peer. If there is a cookie, the HELLO exchange authenticates it a second time and
//! independently: each proof is keyed by a secret derived from the cookie and bound to the TLS channel by its exporter
//! ([RFC 5705], [RFC 9266]), so it can be neither relayed nor replayed. No other data is read or delivered before the
//! handshake is complete, and no order of inputs completes it without both proofs.
//!
//! [RFC 5705]: https://www.rfc-editor.org/rfc/rfc5705
//! [RFC 9266]: https://www.rfc-editor.org/rfc/rfc9266

use std::fmt;
use std::net::SocketAddr;

use bytes::Bytes;

use crate::codec::{BINCODE, NAMED};
use crate::id::{ClusterName, NodeId, NodeName, is_virtual, max_generation};
use crate::identity::{HandshakeRole, HelloKey, ProofInput};
use crate::proto::peer::{Rejection, SessionCounters, VerifiedPeer};
use crate::wire::credit::MailboxLimits;
use crate::wire::{
    CAPABILITIES, CloseCode, Frame, Hello, MINOR, Mode, NodeFlags, Purpose, WireError, frame_budget_capability,
};

/// Formats of bodies that each node reads.
const CODECS: [u8; 2] = [BINCODE, NAMED];

/// Properties of the TLS connection.
pub(crate) struct TlsContext {
    pub(crate) exporter: [u8; 32],
    /// SHA-256 of the public keys of both certificates.
    pub(crate) own_spki: [u8; 32],
    pub(crate) peer_spki: [u8; 32],
    /// Distinguishes nodes with the same name and generation.
    pub(crate) peer_id: [u8; 32],
    /// Hash of the peer's certificate.
    pub(crate) peer_certificate: [u8; 32],
    pub(crate) peer_address: SocketAddr,
    pub(crate) mode: Mode,
    /// Key for the proof of this side. `None` if certificates are the only authentication.
    pub(crate) own_key: Option<HelloKey>,
    /// Keys that are accepted for the peer's proof.
    pub(crate) peer_keys: Vec<HelloKey>,
    /// Returns an error if the peer's certificate is not valid for the node name, or if that node is not allowed.
    pub(crate) check_name: NameCheck,
}

type NameCheck = Box<dyn Fn(&NodeName) -> Result<(), CloseCode> + Send>;

impl fmt::Debug for TlsContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TlsContext([redacted])")
    }
}

/// Fields of a HELLO that do not depend on the peer.
#[derive(Clone, Debug)]
pub(crate) struct LocalHello {
    pub(crate) id: NodeId,
    pub(crate) cluster: ClusterName,
    pub(crate) max_message: u32,
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) flags: NodeFlags,
    pub(crate) initial_window: u32,
    pub(crate) mailbox_limits: MailboxLimits,
    /// Memory for the incomplete frames of one session, in bytes.
    pub(crate) frame_budget: usize,
    /// Use of the connection. The responder repeats the purpose of the dialler.
    pub(crate) purpose: Purpose,
    /// Impairment of the gate that a guest wants to leave, or 0.
    pub(crate) gate_impairment: u8,
}

#[derive(Debug)]
pub(crate) enum Input {
    /// The peer's first frame, or the error while reading it.
    Frame(Result<Frame, WireError>),
    /// The node's decision about an authenticated peer. The responder sends these counters in its HELLO.
    Decision(Result<SessionCounters, Rejection>),
    /// HELLO_ACK was received.
    HelloAck,
    /// The time limit of the handshake has passed.
    Deadline,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Output {
    Send(Bytes),
    /// The peer is authenticated. The node must decide whether to accept it.
    Decide(Box<VerifiedPeer>),
    SendHelloAck,
    Up,
    Reject(Rejection),
}

#[derive(Debug)]
enum State {
    AwaitHello,
    AwaitDecision,
    AwaitHelloAck,
    Up,
    Rejected,
}

/// One side of the handshake of one connection.
#[derive(Debug)]
pub(crate) struct Handshake {
    role: HandshakeRole,
    /// The node that the dialler wants to reach.
    expected: Option<NodeName>,
    local: LocalHello,
    tls: TlsContext,
    state: State,
    /// The key that verified the peer's proof.
    proved_by: Option<HelloKey>,
}

impl Handshake {
    /// Starts the handshake on the dialling side, which sends the first HELLO.
    pub(crate) fn dial(
        local: LocalHello,
        tls: TlsContext,
        expected: NodeName,
        counters: SessionCounters,
    ) -> (Self, Output) {
        let this = Self::new(HandshakeRole::Dialler, Some(expected), local, tls);
        let hello = this.hello(counters);
        (this, Output::Send(hello))
    }

    /// Starts the handshake on a dialling side that accepts any node name, in order to learn it.
    pub(crate) fn identify(local: LocalHello, tls: TlsContext, counters: SessionCounters) -> (Self, Output) {
        let this = Self::new(HandshakeRole::Dialler, None, local, tls);
        let hello = this.hello(counters);
        (this, Output::Send(hello))
    }

    /// Starts the handshake on the responding side, which sends nothing until the dialler is authenticated.
    pub(crate) fn respond(local: LocalHello, tls: TlsContext) -> Self {
        Self::new(HandshakeRole::Responder, None, local, tls)
    }

    fn new(role: HandshakeRole, expected: Option<NodeName>, local: LocalHello, tls: TlsContext) -> Self {
        Self { role, expected, local, tls, state: State::AwaitHello, proved_by: None }
    }

    /// Returns the key that verified the peer's proof. `None` before that, and if certificates are the only
    /// authentication.
    pub(crate) fn proved_by(&self) -> Option<&HelloKey> {
        self.proved_by.as_ref()
    }

    pub(crate) fn handle(&mut self, input: Input) -> Vec<Output> {
        match (std::mem::replace(&mut self.state, State::Rejected), input) {
            (State::AwaitHello, Input::Frame(frame)) => match self.verify(frame) {
                Ok(peer) => {
                    self.state = State::AwaitDecision;
                    vec![Output::Decide(Box::new(peer))]
                }
                Err(code) => vec![Output::Reject(code.into())],
            },
            (State::AwaitDecision, Input::Decision(Ok(counters))) => match self.role {
                HandshakeRole::Dialler => {
                    self.state = State::Up;
                    vec![Output::SendHelloAck, Output::Up]
                }
                HandshakeRole::Responder => {
                    self.state = State::AwaitHelloAck;
                    vec![Output::Send(self.hello(counters))]
                }
            },
            (State::AwaitDecision, Input::Decision(Err(rejection))) => vec![Output::Reject(rejection)],
            (State::AwaitHelloAck, Input::HelloAck) => {
                self.state = State::Up;
                vec![Output::Up]
            }
            // The deadline has no effect on an established connection, and a rejection is sent only once.
            (State::Up, Input::Deadline) => {
                self.state = State::Up;
                vec![]
            }
            (State::Rejected, _) => vec![],
            (_, Input::Deadline) => vec![Output::Reject(CloseCode::HELLO_TIMEOUT.into())],
            _ => vec![Output::Reject(CloseCode::PROTOCOL_VIOLATION.into())],
        }
    }

    fn hello(&self, counters: SessionCounters) -> Bytes {
        let LocalHello {
            id,
            cluster,
            max_message,
            addresses,
            flags,
            initial_window,
            mailbox_limits,
            frame_budget,
            purpose,
            gate_impairment,
        } = &self.local;
        let input = ProofInput {
            exporter: &self.tls.exporter,
            role: self.role,
            name: id.name(),
            generation: id.born(),
            own_spki: &self.tls.own_spki,
            peer_spki: &self.tls.peer_spki,
        };
        let proof = self.tls.own_key.as_ref().map_or([0; 32], |key| key.proof(&input));
        let hello = Hello {
            minor: MINOR,
            role: self.role as u8,
            generation: id.born(),
            capabilities: CAPABILITIES | frame_budget_capability(*frame_budget),
            max_message: *max_message,
            codecs: CODECS.to_vec(),
            cluster: cluster.as_str().to_owned(),
            name: id.name().clone(),
            addresses: addresses.clone(),
            flags: *flags,
            known_generation: counters.known_generation,
            sessions_ended: counters.ended,
            peer_sessions_ended: counters.seen_ended,
            initial_window: *initial_window,
            max_mailboxes: mailbox_limits.flows,
            mailbox_limits: *mailbox_limits,
            mode: self.tls.mode,
            proof,
            observed_address: Some(self.tls.peer_address).filter(|address| !is_virtual(address.ip())),
            purpose: *purpose,
        };
        let mut bytes = Vec::with_capacity(512);
        hello.with_gate_impairment(*gate_impairment).encode(&mut bytes);
        bytes.into()
    }

    /// Runs all checks that depend only on this connection. The close code tells the peer whether its proof or its name
    /// is wrong. This leaks nothing, because TLS has already authenticated the peer.
    fn verify(&mut self, frame: Result<Frame, WireError>) -> Result<VerifiedPeer, CloseCode> {
        let hello = supported_hello(frame)?;
        let peer_role = match self.role {
            HandshakeRole::Dialler => HandshakeRole::Responder,
            HandshakeRole::Responder => HandshakeRole::Dialler,
        };
        if hello.role != peer_role as u8 {
            return Err(CloseCode::PROTOCOL_VIOLATION);
        }
        if hello.mode != self.tls.mode {
            return Err(CloseCode::MODE_MISMATCH);
        }
        if hello.cluster != self.local.cluster.as_str() {
            return Err(CloseCode::NAME_MISMATCH);
        }
        match self.role {
            HandshakeRole::Responder => self.local.purpose = hello.purpose,
            HandshakeRole::Dialler if hello.purpose != self.local.purpose => return Err(CloseCode::PROTOCOL_VIOLATION),
            HandshakeRole::Dialler => {}
        }
        if self.expected.as_ref().is_some_and(|expected| *expected != hello.name) {
            return Err(CloseCode::NAME_MISMATCH);
        }
        (self.tls.check_name)(&hello.name)?;
        let proof = ProofInput {
            exporter: &self.tls.exporter,
            role: peer_role,
            name: &hello.name,
            generation: hello.generation,
            own_spki: &self.tls.peer_spki,
            peer_spki: &self.tls.own_spki,
        };
        if self.tls.mode != Mode::Pki {
            let key = self.tls.peer_keys.iter().find(|key| key.verify(&proof, &hello.proof));
            self.proved_by = Some(key.ok_or(CloseCode::INVALID_PROOF)?.clone());
        }
        let certificate = self.proved_by.as_ref().map_or(self.tls.peer_certificate, |key| {
            // A fixed role and key, so that the hash does not depend on the role or the credentials of this side.
            let role = HandshakeRole::Dialler;
            let exporter = &self.tls.peer_certificate;
            let peer_spki = &[0; 32];
            key.proof(&ProofInput { exporter, role, peer_spki, ..proof })
        });
        // 0 means that no generation is known.
        if hello.generation == 0 || hello.generation > max_generation(self.local.id.born()) {
            return Err(CloseCode::PROTOCOL_VIOLATION);
        }
        // The counters rise by one per ended session, so a greater value is not a real counter.
        if [hello.sessions_ended, hello.peer_sessions_ended].into_iter().any(|count| count >= SESSION_COUNTER_LIMIT) {
            return Err(CloseCode::PROTOCOL_VIOLATION);
        }
        Ok(VerifiedPeer {
            #[cfg(feature = "guests")]
            grant: None,
            #[cfg(feature = "guests")]
            gate_impairment: hello.gate_impairment(),
            frame_budget: hello.frame_budget(),
            id: NodeId::new(hello.name, hello.generation),
            fingerprint: self.tls.peer_id,
            certificate,
            source: self.tls.peer_address.ip().into(),
            counters: SessionCounters {
                known_generation: hello.known_generation,
                ended: hello.sessions_ended,
                seen_ended: hello.peer_sessions_ended,
            },
            addresses: hello.addresses,
            flags: hello.flags,
            max_message: hello.max_message,
            initial_window: hello.initial_window,
            mailbox_limits: hello.mailbox_limits,
            observed_address: hello.observed_address,
            purpose: hello.purpose,
        })
    }
}

/// Decodes the peer's first frame. This is the only place that refuses a node for its version.
fn supported_hello(frame: Result<Frame, WireError>) -> Result<Hello, CloseCode> {
    let is_supported = |hello: &Hello| {
        hello.capabilities & CAPABILITIES == CAPABILITIES && CODECS.iter().all(|codec| hello.codecs.contains(codec))
    };
    match frame.and_then(Hello::decode) {
        Ok(hello) if is_supported(&hello) => Ok(hello),
        Ok(_) | Err(WireError::OldVersion(_)) => Err(CloseCode::UNSUPPORTED_VERSION),
        Err(WireError::TooLong(_)) => Err(CloseCode::FRAME_TOO_LARGE),
        Err(_) => Err(CloseCode::PROTOCOL_VIOLATION),
    }
}

/// Limit that no session counter reaches.
const SESSION_COUNTER_LIMIT: u64 = 1 << 62;

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;
    use crate::identity::{ClusterKeys, Cookie};
    use crate::wire::{FrameReader, MAX_HELLO};

    const COOKIE: &str = "pk1-aaaqeayeaudaocajbifqydiob4ibceqtcqkrmfyydenbwha5dypqeeggyf";
    const EXPORTER: [u8; 32] = [0xee; 32];

    /// Inputs of both sides. Tests modify them and check the result of the handshake.
    struct Pair {
        dialler: (LocalHello, TlsContext),
        responder: (LocalHello, TlsContext),
        expected: NodeName,
    }

    #[test]
    fn valid_handshake_completes_on_both_sides() {
        let (mut dialler, hello) = pair().dialler();
        let mut responder = pair().responder();
        let counters = SessionCounters { known_generation: 1, ended: 2, seen_ended: 3 };

        let outputs = responder.handle(frame(&hello));
        let [Output::Decide(peer)] = &outputs[..] else { panic!("{outputs:?}") };
        assert_eq!((&peer.id, peer.fingerprint), (&id("a@h", 5), [0xaa; 32]));
        assert_eq!(peer.counters, SessionCounters { known_generation: 6, ended: 0, seen_ended: 1 });
        assert_eq!((peer.max_message, peer.initial_window, peer.mailbox_limits.flows), (1000, 100, 7));
        assert_eq!(peer.frame_budget, 1 << 20);

        let sent = responder.handle(Input::Decision(Ok(counters)));
        let [Output::Send(response)] = &sent[..] else { panic!("{sent:?}") };
        let outputs = dialler.handle(frame(response));
        let [Output::Decide(peer)] = &outputs[..] else { panic!("{outputs:?}") };
        assert_eq!((&peer.id, peer.fingerprint, peer.counters), (&id("b@h", 6), [0xbb; 32], counters));

        assert_eq!(dialler.handle(Input::Decision(Ok(counters))), [Output::SendHelloAck, Output::Up]);
        assert_eq!(responder.handle(Input::HelloAck), [Output::Up]);
        for machine in [&mut dialler, &mut responder] {
            assert_eq!(machine.handle(Input::Deadline), [], "the deadline does not affect an established connection");
        }
    }

    /// Both sides receive the same invalid HELLO, and both must reject it.
    #[test]
    fn invalid_hello_is_rejected_with_its_close_code() {
        type Modification = fn(&mut Hello);
        let modifications: [(&str, CloseCode, Modification); 21] = [
            ("a proof with one wrong bit", CloseCode::INVALID_PROOF, |hello| hello.proof[31] ^= 1),
            ("no proof", CloseCode::INVALID_PROOF, |hello| hello.proof = [0; 32]),
            ("a proof for another generation", CloseCode::INVALID_PROOF, |hello| hello.generation += 1),
            ("another cluster", CloseCode::NAME_MISMATCH, |hello| hello.cluster = "other".to_owned()),
            ("a name that is not the certificate's", CloseCode::NAME_MISMATCH, |hello| hello.name = name("c@h")),
            ("the own role", CloseCode::PROTOCOL_VIOLATION, |hello| hello.role = 3 - hello.role),
            ("no role", CloseCode::PROTOCOL_VIOLATION, |hello| hello.role = 0),
            ("another mode", CloseCode::MODE_MISMATCH, |hello| hello.mode = Mode::Pki),
            ("both modes", CloseCode::MODE_MISMATCH, |hello| hello.mode = Mode::Both),
            ("an unknown codec", CloseCode::UNSUPPORTED_VERSION, |hello| hello.codecs = vec![99]),
            ("no codec", CloseCode::UNSUPPORTED_VERSION, |hello| hello.codecs = vec![]),
            ("no named bodies", CloseCode::UNSUPPORTED_VERSION, |hello| hello.codecs = vec![BINCODE]),
            ("a missing capability", CloseCode::UNSUPPORTED_VERSION, |hello| hello.capabilities &= !0x40),
            ("an old minor version", CloseCode::UNSUPPORTED_VERSION, |hello| hello.minor = 1),
            ("no generation", CloseCode::PROTOCOL_VIOLATION, |hello| prove(hello, |hello| hello.generation = 0)),
            ("the maximum generation", CloseCode::PROTOCOL_VIOLATION, |hello| {
                prove(hello, |hello| hello.generation = u64::MAX)
            }),
            ("a generation in the far future", CloseCode::PROTOCOL_VIOLATION, |hello| {
                prove(hello, |hello| hello.generation = max_generation(6) + 1);
            }),
            ("an implausible session counter", CloseCode::PROTOCOL_VIOLATION, |hello| {
                hello.sessions_ended = SESSION_COUNTER_LIMIT
            }),
            ("an implausible counter of the peer", CloseCode::PROTOCOL_VIOLATION, |hello| {
                hello.peer_sessions_ended = u64::MAX
            }),
            ("an exporter of another channel", CloseCode::INVALID_PROOF, |hello| {
                hello.proof = proof_of(hello, &[0xef; 32], true);
            }),
            ("a proof of the other role", CloseCode::INVALID_PROOF, |hello| {
                hello.proof = proof_of(hello, &EXPORTER, false);
            }),
        ];
        for (case, code, modify) in modifications {
            let (_, hello) = pair().dialler();
            let rejected = pair().responder().handle(frame(&modified(&hello, modify)));
            assert_eq!(rejected, [Output::Reject(code.into())], "{case}, sent by the dialler");

            let (mut dialler, _) = pair().dialler();
            let rejected = dialler.handle(frame(&modified(&responder_hello(), modify)));
            assert_eq!(rejected, [Output::Reject(code.into())], "{case}, sent by the responder");
        }
    }

    #[test]
    fn responder_repeats_purpose_of_dialler() {
        for purpose in Purpose::ALL {
            let dial = || {
                let mut pair = pair();
                pair.dialler.0.purpose = purpose;
                pair.dialler()
            };
            let (mut dialler, hello) = dial();
            let mut responder = pair().responder();
            let outputs = responder.handle(frame(&hello));
            assert_matches!(&outputs[..], [Output::Decide(peer)] if peer.purpose == purpose);
            let sent = responder.handle(Input::Decision(Ok(SessionCounters::default())));
            let [Output::Send(response)] = &sent[..] else { panic!("{sent:?}") };
            let other = modified(response, |hello| {
                hello.purpose = if purpose == Purpose::Relay { Purpose::Session } else { Purpose::Relay };
            });
            assert_eq!(dial().0.handle(frame(&other)), [Output::Reject(CloseCode::PROTOCOL_VIOLATION.into())]);
            assert_matches!(&dialler.handle(frame(response))[..], [Output::Decide(peer)] if peer.purpose == purpose);
        }
    }

    #[test]
    fn unknown_fields_of_later_versions_are_accepted() {
        let later: fn(&mut Hello) = |hello| {
            hello.minor = MINOR + 1;
            hello.capabilities = u64::MAX;
            hello.codecs = vec![99, NAMED, BINCODE];
            prove(hello, |hello| hello.generation = max_generation(5));
        };
        let (mut dialler, hello) = pair().dialler();
        assert_matches!(pair().responder().handle(frame(&modified(&hello, later)))[..], [Output::Decide(_)]);
        assert_matches!(dialler.handle(frame(&modified(&responder_hello(), later)))[..], [Output::Decide(_)]);
    }

    #[test]
    fn proof_for_another_tls_context_is_rejected() {
        let modifications: [fn(&mut TlsContext); 4] = [
            |tls| tls.exporter = [0; 32],
            |tls| tls.own_spki = [0; 32],
            |tls| tls.peer_spki = [0; 32],
            |tls| tls.peer_keys = vec![keys(&Cookie::generate())],
        ];
        for modify in modifications {
            let (_, hello) = pair().dialler();
            let mut other = pair();
            modify(&mut other.responder.1);
            assert_eq!(other.responder().handle(frame(&hello)), [Output::Reject(CloseCode::INVALID_PROOF.into())]);

            let mut other = pair();
            modify(&mut other.dialler.1);
            assert_eq!(
                other.dialler().0.handle(frame(&responder_hello())),
                [Output::Reject(CloseCode::INVALID_PROOF.into())]
            );
        }
    }

    /// With certificates alone, no proof is created or checked.
    #[test]
    fn handshake_without_cookie_uses_no_proof() {
        let pki = || {
            let mut pair = pair();
            for (_, tls) in [&mut pair.dialler, &mut pair.responder] {
                (tls.mode, tls.own_key, tls.peer_keys) = (Mode::Pki, None, vec![]);
            }
            pair
        };
        let (mut dialler, hello) = pki().dialler();
        let decoded = Hello::decode(parse_frame(&hello)).unwrap();
        assert_eq!((decoded.mode, decoded.proof), (Mode::Pki, [0; 32]));
        let mut responder = pki().responder();
        assert_matches!(responder.handle(frame(&hello))[..], [Output::Decide(_)]);
        assert!(responder.proved_by().is_none());
        let sent = responder.handle(Input::Decision(Ok(SessionCounters::default())));
        let [Output::Send(response)] = &sent[..] else { panic!("{sent:?}") };
        assert_matches!(dialler.handle(frame(response))[..], [Output::Decide(_)]);
        // The checks of the node name and the mode still apply.
        for (code, modify) in [
            (CloseCode::NAME_MISMATCH, (|hello| hello.name = name("c@h")) as fn(&mut Hello)),
            (CloseCode::MODE_MISMATCH, |hello| hello.mode = Mode::Both),
            (CloseCode::MODE_MISMATCH, |hello| hello.mode = Mode::Cookie),
        ] {
            assert_eq!(pki().responder().handle(frame(&modified(&hello, modify))), [Output::Reject(code.into())]);
            assert_eq!(pki().dialler().0.handle(frame(&modified(response, modify))), [Output::Reject(code.into())]);
        }
    }

    /// With certificates, a changed cookie also changes the hash of the peer's credentials.
    #[test]
    fn credentials_hash_changes_with_the_cookie() {
        let (one, other) = (keys(&Cookie::generate()), keys(&Cookie::generate()));
        let presented = |own: &HelloKey| {
            let mut pair = pair();
            pair.dialler.1.mode = Mode::Both;
            pair.dialler.1.own_key = Some(own.clone());
            (pair.responder.1.mode, pair.responder.1.peer_keys) = (Mode::Both, vec![one.clone(), other.clone()]);
            let responder = pair.responder;
            let (_, hello) =
                Pair { responder: (local("b@h", 6), tls_context("a@h", [0; 32], [0; 32])), ..pair }.dialler();
            let mut responder = Handshake::respond(responder.0, responder.1);
            match &responder.handle(frame(&hello))[..] {
                [Output::Decide(peer)] => peer.certificate,
                rejected => panic!("{rejected:?}"),
            }
        };
        assert_eq!(presented(&one), presented(&one));
        assert_ne!(presented(&one), presented(&other));
    }

    /// With certificates, any accepted cookie is valid, and a cookie is still required.
    #[test]
    fn peer_with_certificate_still_needs_accepted_cookie() {
        let other = keys(&Cookie::generate());
        let good = keys(&Cookie::from_text(COOKIE).expect("a cookie"));
        for (accepted, code) in [
            (vec![good.clone()], None),
            (vec![other.clone(), good.clone()], None),
            (vec![other], Some(CloseCode::INVALID_PROOF)),
            (vec![], Some(CloseCode::INVALID_PROOF)),
        ] {
            let mut pair = pair();
            pair.dialler.1.mode = Mode::Both;
            (pair.responder.1.mode, pair.responder.1.peer_keys) = (Mode::Both, accepted);
            let responder = pair.responder;
            let (_, hello) =
                Pair { responder: (local("b@h", 6), tls_context("a@h", [0; 32], [0; 32])), ..pair }.dialler();
            let mut responder = Handshake::respond(responder.0, responder.1);
            let outputs = responder.handle(frame(&hello));
            match code {
                None => assert_matches!(outputs[..], [Output::Decide(_)]),
                Some(code) => assert_eq!(outputs, [Output::Reject(code.into())]),
            }
            assert_eq!(responder.proved_by().is_some_and(|key| key.is(&good)), code.is_none());
        }
    }

    /// A node that is not allowed receives its own close code, not the one for a wrong name.
    #[test]
    fn node_outside_the_allow_list_receives_not_allowed() {
        let (_, hello) = pair().dialler();
        let mut closed = pair();
        closed.responder.1.check_name = Box::new(|_| Err(CloseCode::NOT_ALLOWED));
        assert_eq!(closed.responder().handle(frame(&hello)), [Output::Reject(CloseCode::NOT_ALLOWED.into())]);
    }

    #[test]
    fn echoed_hello_is_rejected() {
        let (mut dialler, hello) = pair().dialler();
        assert_eq!(dialler.handle(frame(&hello)), [Output::Reject(CloseCode::PROTOCOL_VIOLATION.into())]);
        // Even with a matching role and name, an echoed proof is invalid.
        for expected in ["a@h", "b@h"] {
            let (mut dialler, _) = Pair { expected: name(expected), ..pair() }.dialler();
            let echo =
                modified(&hello, |hello| (hello.role, hello.name) = (HandshakeRole::Responder as u8, name(expected)));
            let rejected = dialler.handle(frame(&echo));
            let code = if expected == "b@h" { CloseCode::INVALID_PROOF } else { CloseCode::NAME_MISMATCH };
            assert_eq!(rejected, [Output::Reject(code.into())]);
        }
        let echo = modified(&responder_hello(), |hello| {
            (hello.role, hello.name) = (HandshakeRole::Dialler as u8, name("a@h"))
        });
        assert_eq!(pair().responder().handle(frame(&echo)), [Output::Reject(CloseCode::INVALID_PROOF.into())]);
    }

    #[test]
    fn dial_fails_if_another_node_responds() {
        let mut pair = pair();
        pair.expected = name("c@h");
        pair.dialler.1.check_name = Box::new(|_| Ok(()));
        assert_eq!(
            pair.dialler().0.handle(frame(&responder_hello())),
            [Output::Reject(CloseCode::NAME_MISMATCH.into())]
        );
    }

    #[test]
    fn truncated_hello_is_rejected() {
        let hello = responder_hello();
        let whole = parse_frame(&hello);
        for len in 0..whole.body.len() {
            let cut = Frame { kind: whole.kind, body: whole.body.slice(..len) };
            let (mut dialler, _) = pair().dialler();
            let rejected = dialler.handle(Input::Frame(Ok(cut)));
            assert_matches!(&rejected[..], [Output::Reject(_)], "{rejected:?} at {len}");
        }
        for (error, code) in [
            (WireError::Truncated, CloseCode::PROTOCOL_VIOLATION),
            (WireError::TooLong(MAX_HELLO as u64 + 1), CloseCode::FRAME_TOO_LARGE),
            (WireError::UnknownFrame(9), CloseCode::PROTOCOL_VIOLATION),
        ] {
            let (mut dialler, _) = pair().dialler();
            assert_eq!(dialler.handle(Input::Frame(Err(error))), [Output::Reject(code.into())]);
        }
    }

    #[test]
    fn rejection_by_the_node_keeps_its_code_and_reason() {
        let (_, hello) = pair().dialler();
        let mut responder = pair().responder();
        responder.handle(frame(&hello));
        let rejection = Rejection { code: CloseCode::NAME_IN_USE, reason: vec![1, 2, 3] };
        assert_eq!(responder.handle(Input::Decision(Err(rejection.clone()))), [Output::Reject(rejection)]);
        assert_eq!(responder.handle(Input::HelloAck), []);
    }

    #[test]
    fn out_of_order_handshake_steps_are_rejected() {
        let protocol = || [Output::Reject(CloseCode::PROTOCOL_VIOLATION.into())];
        let (_, hello) = pair().dialler();
        let ok = || Input::Decision(Ok(SessionCounters::default()));

        assert_eq!(pair().responder().handle(Input::HelloAck), protocol(), "HELLO_ACK before HELLO");
        assert_eq!(pair().responder().handle(ok()), protocol(), "a decision before HELLO");

        let mut responder = pair().responder();
        responder.handle(frame(&hello));
        assert_eq!(responder.handle(frame(&hello)), protocol(), "HELLO twice");

        let mut responder = pair().responder();
        responder.handle(frame(&hello));
        assert_eq!(responder.handle(Input::HelloAck), protocol(), "HELLO_ACK before the responder's HELLO");

        let mut responder = pair().responder();
        responder.handle(frame(&hello));
        responder.handle(ok());
        assert_eq!(responder.handle(frame(&hello)), protocol(), "HELLO in place of HELLO_ACK");

        let (mut dialler, _) = pair().dialler();
        assert_eq!(dialler.handle(Input::HelloAck), protocol(), "HELLO_ACK from the responder");

        let (mut dialler, _) = pair().dialler();
        dialler.handle(frame(&responder_hello()));
        dialler.handle(ok());
        assert_eq!(dialler.handle(frame(&responder_hello())), protocol(), "HELLO on a connection that is up");
    }

    #[test]
    fn deadline_ends_only_unfinished_handshakes() {
        let (_, hello) = pair().dialler();
        let steps = [frame(&hello), Input::Decision(Ok(SessionCounters::default())), Input::HelloAck];
        for taken in 0..=steps.len() {
            let mut responder = pair().responder();
            let steps = [frame(&hello), Input::Decision(Ok(SessionCounters::default())), Input::HelloAck];
            steps.into_iter().take(taken).for_each(|step| drop(responder.handle(step)));
            let expected = if taken == 3 { vec![] } else { vec![Output::Reject(CloseCode::HELLO_TIMEOUT.into())] };
            assert_eq!(responder.handle(Input::Deadline), expected, "after {taken} steps");
            assert_eq!(responder.handle(Input::Deadline), [], "a rejection is sent only once");
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Valid,
        FlippedBit(u8),
        Echo,
        Garbage(Vec<u8>),
        Truncated,
        Decision(bool),
        HelloAck,
        Deadline,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            3 => Just(Step::Valid),
            1 => any::<u8>().prop_map(Step::FlippedBit),
            1 => Just(Step::Echo),
            1 => proptest::collection::vec(any::<u8>(), 0..300).prop_map(Step::Garbage),
            1 => Just(Step::Truncated),
            3 => any::<bool>().prop_map(Step::Decision),
            3 => Just(Step::HelloAck),
            1 => Just(Step::Deadline),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        /// A handshake completes only after a valid HELLO, the node's approval and, on the responder, HELLO_ACK, in
        /// this order. Nothing is sent after a rejection.
        #[test]
        fn handshake_completes_only_after_a_valid_proof(
            is_dialler in any::<bool>(),
            has_key in any::<bool>(),
            steps in proptest::collection::vec(step(), 0..12),
        ) {
            let (dialler, own_hello) = pair().dialler();
            let (mut machine, good, own) = if is_dialler {
                (dialler, responder_hello(), own_hello)
            } else {
                (pair().responder(), own_hello, responder_hello())
            };
            // Number of completed steps of the only valid order, or 255 after any other step.
            let mut progress = 0;
            let mut is_rejected = false;
            for step in steps {
                let next = match (&step, progress) {
                    (Step::Valid, 0) if has_key => 1,
                    (Step::Decision(true), 1) => 2,
                    (Step::HelloAck, 2) if !is_dialler => 3,
                    (Step::Deadline, at) if at == if is_dialler { 2 } else { 3 } => at,
                    _ => 255,
                };
                let input = match step {
                    Step::Valid if has_key => frame(&good),
                    // An attacker without the key can send everything except the proof.
                    Step::Valid => frame(&modified(&good, |hello| hello.proof = [7; 32])),
                    Step::FlippedBit(bit) => {
                        frame(&modified(&good, |hello| hello.proof[usize::from(bit / 8)] ^= 1 << (bit % 8)))
                    }
                    Step::Echo => frame(&own),
                    Step::Garbage(body) => Input::Frame(Ok(Frame { kind: crate::wire::HELLO, body: body.into() })),
                    Step::Truncated => Input::Frame(Err(WireError::Truncated)),
                    Step::Decision(true) => Input::Decision(Ok(SessionCounters::default())),
                    Step::Decision(false) => Input::Decision(Err(CloseCode::LIMIT_REACHED.into())),
                    Step::HelloAck => Input::HelloAck,
                    Step::Deadline => Input::Deadline,
                };
                let outputs = machine.handle(input);
                let is_up = outputs.contains(&Output::Up);
                prop_assert_eq!(is_up, next != progress && next == if is_dialler { 2 } else { 3 });
                prop_assert!(!is_rejected || outputs.is_empty(), "{:?} after a rejection", outputs);
                let decides = outputs.iter().any(|output| matches!(output, Output::Decide(_)));
                prop_assert_eq!(decides, progress == 0 && next == 1);
                let rejects = outputs.iter().any(|output| matches!(output, Output::Reject(_)));
                prop_assert_eq!(rejects, next == 255 && !is_rejected);
                is_rejected |= rejects;
                progress = next;
            }
        }
    }

    impl Pair {
        fn dialler(self) -> (Handshake, Bytes) {
            let (local, tls) = self.dialler;
            let counters = SessionCounters { known_generation: 6, ended: 0, seen_ended: 1 };
            match Handshake::dial(local, tls, self.expected, counters) {
                (machine, Output::Send(hello)) => (machine, hello),
                (_, other) => panic!("{other:?}"),
            }
        }

        fn responder(self) -> Handshake {
            Handshake::respond(self.responder.0, self.responder.1)
        }
    }

    fn pair() -> Pair {
        Pair {
            dialler: (local("a@h", 5), tls_context("b@h", [0xaa; 32], [0xbb; 32])),
            responder: (local("b@h", 6), tls_context("a@h", [0xbb; 32], [0xaa; 32])),
            expected: name("b@h"),
        }
    }

    fn local(own: &str, generation: u64) -> LocalHello {
        LocalHello {
            gate_impairment: 0,
            id: id(own, generation),
            cluster: ClusterName::default(),
            max_message: 1000,
            addresses: vec![],
            flags: NodeFlags::default(),
            initial_window: 100,
            mailbox_limits: MailboxLimits { flows: 7, ..MailboxLimits::default() },
            frame_budget: 1 << 20,
            purpose: Purpose::Session,
        }
    }

    fn tls_context(certified_name: &str, own_spki: [u8; 32], peer_spki: [u8; 32]) -> TlsContext {
        let certified_name = name(certified_name);
        let key = keys(&Cookie::from_text(COOKIE).expect("a cookie"));
        TlsContext {
            exporter: EXPORTER,
            own_spki,
            peer_spki,
            peer_id: peer_spki,
            peer_certificate: peer_spki,
            peer_address: ([10, 0, 0, 1], 4370).into(),
            mode: Mode::Cookie,
            own_key: Some(key.clone()),
            peer_keys: vec![key],
            check_name: Box::new(
                move |name| if *name == certified_name { Ok(()) } else { Err(CloseCode::NAME_MISMATCH) },
            ),
        }
    }

    /// Returns the responder's HELLO to a valid dialler.
    fn responder_hello() -> Bytes {
        let (_, hello) = pair().dialler();
        let mut responder = pair().responder();
        responder.handle(frame(&hello));
        match responder.handle(Input::Decision(Ok(SessionCounters::default()))).pop() {
            Some(Output::Send(response)) => response,
            other => panic!("{other:?}"),
        }
    }

    fn parse_frame(bytes: &Bytes) -> Frame {
        let mut reader = FrameReader::new(MAX_HELLO);
        reader.push(bytes.clone());
        reader.next_frame().expect("a frame").expect("the frame is complete")
    }

    fn frame(bytes: &Bytes) -> Input {
        Input::Frame(Ok(parse_frame(bytes)))
    }

    fn modified(bytes: &Bytes, modify: impl FnOnce(&mut Hello)) -> Bytes {
        let mut hello = Hello::decode(parse_frame(bytes)).expect("a HELLO");
        modify(&mut hello);
        let mut bytes = Vec::new();
        hello.encode(&mut bytes);
        bytes.into()
    }

    /// Changes a HELLO and signs it with the valid key.
    fn prove(hello: &mut Hello, change: impl FnOnce(&mut Hello)) {
        change(hello);
        hello.proof = proof_of(hello, &EXPORTER, true);
    }

    fn proof_of(hello: &Hello, exporter: &[u8; 32], own_role: bool) -> [u8; 32] {
        let is_dialler = hello.role == HandshakeRole::Dialler as u8;
        let (own, peer) = if is_dialler { ([0xaa; 32], [0xbb; 32]) } else { ([0xbb; 32], [0xaa; 32]) };
        keys(&Cookie::from_text(COOKIE).expect("a cookie")).proof(&ProofInput {
            exporter,
            role: if is_dialler == own_role { HandshakeRole::Dialler } else { HandshakeRole::Responder },
            name: &hello.name,
            generation: hello.generation,
            own_spki: &own,
            peer_spki: &peer,
        })
    }

    fn keys(cookie: &Cookie) -> HelloKey {
        ClusterKeys::derive(cookie, &ClusterName::default()).hello
    }

    fn name(text: &str) -> NodeName {
        NodeName::parse(text).expect("a name")
    }

    fn id(text: &str, generation: u64) -> NodeId {
        NodeId::new(name(text), generation)
    }
}
