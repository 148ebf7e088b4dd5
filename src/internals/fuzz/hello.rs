//! HELLO and the checks of the handshake. An input is the body of a HELLO.

use std::sync::LazyLock;

use bytes::Bytes;

use super::name;
use crate::id::{ClusterName, NodeId, max_generation};
use crate::identity::{ClusterKeys, Cookie, HelloKey};
use crate::proto::hello::{Handshake, Input, LocalHello, Output, TlsContext};
use crate::proto::peer::SessionCounters;
use crate::wire::{Frame, FrameReader, HELLO, Hello, MAX_HELLO, MINOR, Mode, NodeFlags, Purpose};

/// Cookie of the cluster.
pub const COOKIE: &str = "pk1-aaaqeayeaudaocajbifqydiob4ibceqtcqkrmfyydenbwha5dypqeeggyf";

const GENERATION: u64 = 5;

static KEY: LazyLock<HelloKey> = LazyLock::new(|| {
    ClusterKeys::derive(&Cookie::from_text(COOKIE).expect("a valid cookie"), &ClusterName::default()).hello
});

pub fn check(input: &[u8]) {
    let frame = Frame { kind: HELLO, body: Bytes::copy_from_slice(input) };
    let hello = Hello::decode(frame.clone()).ok();
    if let Some(hello) = &hello {
        let mut out = Vec::new();
        hello.encode(&mut out);
        let encoded = only_frame(out.into());
        assert!(encoded.body.len() <= input.len());
        assert_eq!(Hello::decode(encoded).as_ref(), Ok(hello));
        // Only a later minor version may add fields.
        let longer = Frame { kind: HELLO, body: [input, &[0]].concat().into() };
        assert_eq!(Hello::decode(longer).is_ok(), hello.minor > MINOR);
    }
    let mode = hello.as_ref().map_or(Mode::Cookie, |hello| hello.mode);
    for (mut handshake, peer_role, proved) in [(responder(mode), 1, "a@h"), (dialler(mode).0, 2, "b@h")] {
        match &handshake.handle(Input::Frame(Ok(frame.clone())))[..] {
            [Output::Decide(peer)] => {
                let hello = hello.as_ref().expect("only a HELLO authenticates a peer");
                assert_eq!((hello.role, &hello.cluster[..]), (peer_role, ClusterName::default().as_str()));
                assert_eq!(peer.id, NodeId::new(hello.name.clone(), hello.generation));
                assert!((1..=max_generation(GENERATION)).contains(&hello.generation));
                // The seeds contain the only valid proofs.
                assert!(mode == Mode::Pki || peer.id == NodeId::new(name(proved), GENERATION), "{hello:?}");
            }
            [Output::Reject(_)] => {
                let later = [Input::Decision(Ok(SessionCounters::default())), Input::HelloAck];
                assert!(later.into_iter().all(|input| handshake.handle(input).is_empty()), "a rejection is final");
            }
            outputs => panic!("{outputs:?}"),
        }
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let sent = |output: &Output| match output {
        Output::Send(bytes) => only_frame(bytes.clone()),
        other => panic!("{other:?} is no HELLO"),
    };
    let exchange = |mode| {
        let first = sent(&dialler(mode).1);
        let mut responder = responder(mode);
        responder.handle(Input::Frame(Ok(first.clone())));
        let second = sent(&responder.handle(Input::Decision(Ok(SessionCounters::default())))[0]);
        [first.body.to_vec(), second.body.to_vec()]
    };
    Mode::ALL.into_iter().flat_map(exchange).collect()
}

fn only_frame(bytes: Bytes) -> Frame {
    let mut reader = FrameReader::new(MAX_HELLO);
    reader.push(bytes);
    let frame = reader.next_frame().expect("a HELLO within its limit").expect("a whole frame");
    assert_eq!((reader.next_frame(), reader.has_partial_frame()), (Ok(None), false));
    frame
}

fn dialler(mode: Mode) -> (Handshake, Output) {
    Handshake::dial(local("a@h"), tls(mode), name("b@h"), SessionCounters::default())
}

fn responder(mode: Mode) -> Handshake {
    Handshake::respond(local("b@h"), tls(mode))
}

fn local(own: &str) -> LocalHello {
    LocalHello {
        gate_impairment: 0,
        id: NodeId::new(name(own), GENERATION),
        cluster: ClusterName::default(),
        max_message: 1000,
        addresses: vec![([127, 0, 0, 1], 4370).into()],
        flags: NodeFlags::default(),
        initial_window: 100,
        mailbox_limits: Default::default(),
        frame_budget: 1 << 20,
        purpose: Purpose::Session,
    }
}

/// Returns a channel whose certificates are valid for all names.
fn tls(mode: Mode) -> TlsContext {
    let key = (mode != Mode::Pki).then(|| KEY.clone());
    TlsContext {
        exporter: [1; 32],
        own_spki: [2; 32],
        peer_spki: [2; 32],
        peer_id: [3; 32],
        peer_certificate: [4; 32],
        peer_address: ([127, 0, 0, 1], 4370).into(),
        mode,
        peer_keys: key.iter().cloned().collect(),
        own_key: key,
        check_name: Box::new(|_| Ok(())),
    }
}
