//! Tests of the log events and counters for a misbehaving peer.

use std::assert_matches;

use tracing::Level;

use super::captured::Log;
use super::fake::{FREE_CREDIT, message_frame, number_schema, schema_frame};
use super::*;
use crate::wire::put_varint;

const MESSAGES: &[u8] = &[2];
const DIRECTORY: &[u8] = &[7];

/// Bytes that end a session, and the expected log message.
struct Attack {
    name: &'static str,
    bytes: Vec<u8>,
    message: &'static str,
}

/// Each frame that ends a session causes one warning with the peer's name and one count. The lost session is counted
/// separately.
#[tokio::test(start_paused = true)]
async fn frame_that_ends_a_session_is_logged_once() {
    let mut world = World::new().await;
    let victim = world.victim.id().serial();
    let mut oversized = vec![0x7f];
    put_varint(&mut oversized, 1 << 40);
    let rejected = |name, parts: &[&[u8]]| Attack { name, bytes: parts.concat(), message: "frame rejected" };
    let attacks = [
        rejected("malformed message frame", &[MESSAGES, &[0x1d; 100]]),
        rejected("a message of a schema that was not declared", &[MESSAGES, &message_frame(victim, 0, 0, &[7])]),
        rejected(
            "a message above its credit",
            &[MESSAGES, &schema_frame(0, &number_schema()), &message_frame(victim, 0, 0, &vec![0; FREE_CREDIT])],
        ),
        rejected("a frame that is too large", &[MESSAGES, &oversized]),
        rejected("malformed directory frame", &[DIRECTORY, &[0x1d; 100]]),
        rejected("a stream of an unknown kind", &[&[0x3f, 1, 2, 3]]),
        Attack {
            name: "a schema id above the limit",
            bytes: [MESSAGES, &schema_frame(4096, &number_schema())].concat(),
            message: "disconnecting peer",
        },
    ];
    let fake = world.member("x@10.0.0.9:4370");
    for Attack { name, bytes, message } in attacks {
        let (log, _guard) = Log::capture(Level::INFO);
        let before = world.a.stats().events;
        let joined = fake.join(&world.a).await;
        let _stream = joined.open(&bytes).await;
        assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()), "{name}");
        assert_matches!(world.next_event().await, SessionChange::Down { node: id, .. } if id == fake.id, "{name}");
        let (cause, lost) = (log.only(message), log.only("session lost"));
        for line in [&cause, &lost] {
            assert_eq!((line.level, line.field("peer")), (Level::WARN, &*fake.id.to_string()), "{name}");
        }
        let warnings = log.lines().into_iter().filter(|line| line.level <= Level::WARN).count();
        assert_eq!(warnings, 2, "{name}: {log:?}");
        let after = world.a.stats().events;
        let counted = [
            after.frames_rejected - before.frames_rejected,
            after.forced_disconnects - before.forced_disconnects,
            after.sessions_lost - before.sessions_lost,
        ];
        let expected = if message == "frame rejected" { [1, 0, 1] } else { [0, 1, 1] };
        assert_eq!(counted, expected, "{name}");
    }
    world.assert_unharmed().await;
}

/// Frames that may be skipped are counted and cause no warning.
#[tokio::test(start_paused = true)]
async fn skipped_frames_are_counted_without_warning() {
    let mut world = World::new().await;
    let fake = world.member("x@10.0.0.9:4370");
    let mut joined = fake.join(&world.a).await;
    assert_eq!(world.next_event().await, SessionChange::Up(fake.id.clone()));
    let (log, _guard) = Log::capture(Level::TRACE);
    let skipped = [&[0x40, 0][..], &[0x41, 1, 7], &[0x7f, 0x4f, 0xff], &[0x55; 0xfff]].concat();
    let _streams = [joined.open(&[MESSAGES, &skipped].concat()).await, joined.open(&[0x40, 1, 2, 3]).await];
    joined.control.write(&skipped).await.unwrap();
    assert!(joined.responds_to_ping(7).await, "later frames are read");
    let counted = async {
        while world.a.stats().events.frames_skipped < 3 + 1 + 3 {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(secs(5), counted).await.expect("all skipped frames are counted");
    assert_eq!(log.with_message("unknown frame skipped").len(), 7);
    assert!(log.lines().iter().all(|line| line.level > Level::WARN), "{log:?}");
    world.wait_for_traffic().await;
}
