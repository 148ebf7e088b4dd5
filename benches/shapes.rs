//! Time to decode a message of another build, compared with one of the same build, and the cost of named bodies.
//!
//! `cargo bench --bench shapes`. `benches/weight.py` measures the compile time and the program size.

use std::hint::black_box;
use std::time::{Duration, Instant};

use distribute::internals::read_as;
use distribute::message::Envelope;
use distribute::{Bytes, Message};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

macro_rules! messages {
    ($($tag:literal $item:item)*) => {$(
        #[derive(Clone, Serialize, Deserialize, Message)]
        #[message(tag = $tag)]
        $item
    )*};
}

messages! {
    "span" struct Span { from: u32, to: u32 }
    "span" struct Swapped { to: u32, from: u32 }
    "span" struct Renamed { start: u32, to: u32 }
    "span" struct Extended { from: u32, step: Option<u8>, to: u32 }
    "state" enum State { Open, Paid(u32) }
    "state" enum Inserted { Open, Held(u32), Paid(u32) }
    "order" struct Order {
        id: u64, customer: String, item: String, count: u32, price: f64, tags: Vec<u16>, state: State, span: Span,
        note: Option<String>, is_paid: bool,
    }
    "order" struct Edited {
        customer: String, id: u64, item: String, count: u64, extra: Option<u8>, price: f64, tags: Vec<u16>,
        state: Inserted, span: Swapped, note: Option<String>, is_paid: bool,
    }
    "flat" struct Flattened { #[serde(flatten)] order: Order }
    "noted" struct Noted { #[serde(skip_serializing_if = "Option::is_none")] note: Option<String>, order: Order }
}

/// Returns the time of one run, in nanoseconds.
fn time(mut work: impl FnMut()) -> f64 {
    let (start, mut runs) = (Instant::now(), 0);
    while start.elapsed() < Duration::from_millis(5) {
        (0..32).for_each(|_| work());
        runs += 32;
    }
    start.elapsed().as_nanos() as f64 / f64::from(runs)
}

/// Returns the best time of each work, in nanoseconds. The works take turns.
fn best_times<const N: usize>(works: [&dyn Fn(); N]) -> [f64; N] {
    let mut times = [f64::MAX; N];
    for _ in 0..60 {
        for (best, work) in times.iter_mut().zip(works) {
            *best = best.min(time(work));
        }
    }
    times
}

/// Prints the times to decode a `W` as itself and as an `R`.
fn compare<W: Message, R: Message>(subject: &str, value: W) {
    let mut body = Vec::new();
    value.encode(&mut body).unwrap();
    let body = Bytes::from(body);
    let same = read_as::<W, W>();
    let other = read_as::<W, R>();
    let decode_same = || drop(black_box(same(body.clone())));
    let decode_other = || drop(black_box(other(body.clone())));
    let [plain, edited] = best_times([&decode_same, &decode_other]);
    println!("| {subject} | {} | {plain:.0} ns | {edited:.0} ns | {:.1} |", body.len(), edited / plain);
}

/// Prints the times to encode and decode a value in an envelope, and their ratios to serde_json.
fn compare_with_json<M: Message + Serialize + DeserializeOwned>(subject: &str, value: M) {
    let envelope = Envelope::new(&value).unwrap();
    let json = serde_json::to_vec(&value).unwrap();
    let [encode, encode_json, decode, decode_json] = best_times([
        &|| drop(black_box(Envelope::new(&value).unwrap())),
        &|| drop(black_box(serde_json::to_vec(&value).unwrap())),
        &|| drop(black_box(envelope.decode::<M>().unwrap())),
        &|| drop(black_box(serde_json::from_slice::<M>(&json).unwrap())),
    ]);
    let cells = |ours: f64, json: f64| format!("{ours:.0} ns | {:.1}", ours / json);
    let bytes = envelope.body_len();
    println!("| {subject} | {bytes} | {} | {} |", cells(encode, encode_json), cells(decode, decode_json));
}

fn main() {
    let span = Span { from: 1, to: 2 };
    let order = Order {
        id: 1 << 40,
        customer: "Department of Tea, 1st".into(),
        item: "green tea, 250 grams".into(),
        count: 300,
        price: 9.5,
        tags: vec![1, 2, 3, 400],
        state: State::Paid(5),
        span: span.clone(),
        note: Some("leave it by the back door".into()),
        is_paid: true,
    };
    println!("| message | bytes | same shape | other shape | ratio |\n|---|---:|---:|---:|---:|");
    compare::<_, Edited>("an order with five edits", order.clone());
    compare::<_, Vec<Edited>>("1,000 of them", vec![order.clone(); 1000]);
    compare::<_, Swapped>("two numbers, swapped", span.clone());
    compare::<_, Vec<Swapped>>("1,000 of them", vec![span.clone(); 1000]);
    compare::<_, Vec<Extended>>("1,000 of them with a new field", vec![span.clone(); 1000]);
    compare::<_, Vec<Renamed>>("1,000 of them with a renamed field", vec![span; 1000]);

    println!("\n| message | bytes | encode | ratio to serde_json | decode | ratio to serde_json |");
    println!("|---|---:|---:|---:|---:|---:|");
    compare_with_json("an order (bincode)", order.clone());
    compare_with_json("beside a skipped field (named body)", Noted { note: None, order: order.clone() });
    compare_with_json("flattened (named body)", Flattened { order });
}
