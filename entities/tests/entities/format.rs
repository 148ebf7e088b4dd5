//! Format 1 of the stores. The files in `format-1` never change: all later versions must open them.

use distribute::__companion::unmarked_envelope;
use distribute::error::CodecError;
use distribute::message::Envelope;
use distribute::{Bytes, Cookie, Message, Node};
use distribute_entities::store::Store;
use distribute_entities::{Entities, Key, MemoryStore, entity};
use kit::{millis, secs};
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, Message)]
#[message(tag = "format.room")]
struct Room {
    lines: Vec<(String, u32)>,
    topic: Option<String>,
    mode: Mode,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
enum Mode {
    #[default]
    Open,
    Slow {
        seconds: i16,
    },
}

#[entity]
impl Room {
    #[allow(clippy::use_self, reason = "`Self` is another type in the client")]
    fn replace(&mut self, room: Room) -> Room {
        std::mem::replace(self, room)
    }
}

/// The same state in a later build, so that the stored shape is needed.
#[derive(Debug, PartialEq, Serialize, Deserialize, Message)]
#[message(tag = "format.room")]
struct Reordered {
    mode: Mode,
    lines: Vec<(String, u64)>,
}

fn lobby() -> Room {
    Room { lines: vec![("hello".to_owned(), 300)], topic: Some("tea".to_owned()), mode: Mode::Slow { seconds: -5 } }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Checks a store with the content of the files: a state, a deleted one, and the rows of a host that has crashed.
pub(crate) async fn opens_format_1(store: impl Store + Clone) {
    let stored = store.load("format.room", &["lobby".into()]).await.unwrap().remove(0).unwrap();
    let later = Reordered { mode: lobby().mode, lines: vec![("hello".to_owned(), 300)] };
    assert_eq!(Envelope::from_bytes(stored).unwrap().decode(), Ok(later));

    let node = Node::member("a@127.0.0.1:0", Cookie::generate()).start().await.unwrap();
    let rooms = Entities::<Room>::new(&node);
    rooms.host(store).await.unwrap();
    let replace = |key| rooms.get(key).replace(Room::default()).timeout(secs(60));
    assert_eq!((replace("lobby").await, replace("lobby").await), (Ok(lobby()), Ok(Room::default())));
    assert_eq!(replace("deleted").await, Ok(Room::default()));
    assert_eq!(rooms.stats().unwrap().counters.evictions, 1);
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn hosts_write_the_bytes_of_format_1() {
    let (cluster, store) = (Cluster::new().await, MemoryStore::new());
    let builder = Node::member("old@10.0.0.1", Cookie::generate()).generation(7);
    let node = builder.network(&cluster.network.host([10, 0, 0, 1])).start().await.unwrap();
    let rooms = Entities::<Room>::new(&node);
    rooms.host(store.clone()).lease_duration(millis(500)).await.unwrap();
    rooms.get("lobby").replace(lobby()).await.unwrap();
    tokio::time::sleep(secs(1)).await;

    let rows = store.rows("format.room", "").await.unwrap();
    let (host, shard) = (&rows[0], &rows[1 + usize::from(Key::from("lobby").shard())]);
    assert_eq!(format!("host/{}", hex(&shard.value[..8])), host.name);
    let state = store.load("format.room", &["lobby".into()]).await.unwrap().remove(0).unwrap();
    // Its shape now has marks.
    let state = Envelope::from_bytes(state).unwrap();
    assert_eq!(Ok(&state), Envelope::new(&lobby()).as_ref());
    let state = unmarked_envelope(&lobby()).unwrap().with_body(state.body().clone()).to_bytes();
    let written =
        [hex(&host.value), shard.name.clone(), format!("0123456789abcdef{}", hex(&shard.value[8..])), hex(&state)];
    for file in [include_str!("format-1/sqlite.sql"), include_str!("format-1/postgres.sql")] {
        assert!(written.iter().all(|value| file.contains(&format!("{value}'"))), "{written:?}");
    }
}

#[test]
fn keys_keep_their_shards_and_fill_all_evenly() {
    assert_eq!(["", "lobby", "deleted", "user/42", "ä\0"].map(|key| Key::from(key).shard()), [155, 125, 178, 625, 68]);
    let mut counts = [0; 1024];
    (0..102_400).for_each(|number| counts[usize::from(Key::from(format!("user/{number}")).shard())] += 1);
    assert!(counts.iter().all(|count| (60..=140).contains(count)), "{counts:?}");
}

#[test]
fn envelope_with_a_shape_survives_any_truncation_or_changed_byte() {
    let envelope = Envelope::new(&lobby()).unwrap();
    let bytes = envelope.to_bytes();
    assert_eq!(Envelope::from_bytes(bytes.clone()), Ok(envelope));
    let read = |bytes: Bytes| -> Result<Room, CodecError> { Envelope::from_bytes(bytes)?.decode() };
    assert_eq!(read(bytes.clone()), Ok(lobby()));
    for at in 0..bytes.len() {
        assert!(read(bytes.slice(..at)).is_err(), "{at}");
        for flipped in [0x01, 0x80, 0xff] {
            let mut changed = bytes.to_vec();
            changed[at] ^= flipped;
            let _ = read(changed.into());
        }
    }
}
