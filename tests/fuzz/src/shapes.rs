//! Shapes. The first byte of an input selects its format:
//! - a file of shapes;
//! - the index of a reader, the length of a body in one byte, the body, and the shape that its sender declares;
//! - the same with the shape as the lines of a file, in which mutations keep more shapes valid.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use distribute::internals::fuzz::shapes::{Reader, check_file, check_shape, from_text, to_text};
use distribute::message::{Envelope, Shapes};
use distribute::{Bytes, Message};
use serde::{Deserialize, Serialize};

const FILE: u8 = 0;
const ENCODED: u8 = 1;
const TEXT: u8 = 2;

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "order", version = 2, readable_since = 1, previous = OrderV1)]
struct Order {
    #[serde(alias = "n")]
    id: u32,
    items: Vec<Item>,
    note: Option<String>,
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "order")]
struct OrderV1 {
    id: u32,
    items: Vec<Item>,
}

impl From<OrderV1> for Order {
    fn from(OrderV1 { id, items }: OrderV1) -> Self {
        Self { id, items, note: None }
    }
}

#[derive(Serialize, Deserialize)]
enum Item {
    A,
    B(i8, u64),
    C {
        a: Option<i16>,
        b: Option<u8>,
        c: Bytes,
    },
    #[serde(other)]
    Other,
}

#[derive(Default, Serialize, Deserialize, Message)]
struct Scalars {
    a: u8,
    b: i128,
    c: (char, f32, bool),
    d: Option<u128>,
    e: Vec<u8>,
    f: (),
}

#[derive(Serialize, Deserialize, Message)]
enum Tree {
    Leaf,
    Pair { a: Option<Box<Tree>>, b: Option<i32> },
    Map(BTreeMap<u16, Tree>),
}

#[derive(Default, Serialize, Deserialize, Message)]
#[serde(default)]
struct Dynamic {
    a: u8,
    b: Option<serde_json::Value>,
    items: Vec<Item>,
    c: Vec<Order>,
}

#[distribute::service]
trait Shop {
    async fn buy(&self, a: Order, b: Option<u16>) -> Result<Tree, String>;
}

static SHAPES: LazyLock<Shapes> = LazyLock::new(|| Shapes::new().message::<Order>().client::<ShopClient>());

/// A reader, with the shape and a body of its own type.
struct Case {
    check: Box<Check>,
    shape: Vec<u8>,
    body: Vec<u8>,
}

type Check = dyn Fn(&[u8], &[u8]) + Send + Sync;

fn case<M: Message>(reader: Reader<M>, value: M) -> Case {
    let envelope = Envelope::new(&value).expect("a valid message");
    let bytes = envelope.to_bytes();
    let body = bytes[bytes.len() - envelope.body_len()..].to_vec();
    Case { shape: reader.shape(), body, check: Box::new(move |shape, body| reader.check(shape, body)) }
}

static CASES: LazyLock<[Case; 10]> = LazyLock::new(|| {
    let items = || vec![Item::B(-1, 300), Item::C { a: Some(2), b: None, c: Bytes::from_static(b"c") }];
    let pair = Tree::Pair { a: Some(Box::new(Tree::Leaf)), b: Some(-7) };
    [
        case(Reader::default(), Order { id: 7, items: items(), note: Some("note".into()) }),
        case(Reader::default(), OrderV1 { id: 7, items: items() }),
        case(Reader::default(), vec![Order::default()]),
        case(Reader::default(), vec![OrderV1::default()]),
        case(Reader::default(), Scalars::default()),
        case(Reader::default(), Tree::Map([(1, pair)].into())),
        case(Reader::default(), Ok::<_, String>(Some(Order::default()))),
        case(Reader::default(), Dynamic { a: 1, b: Some(7.into()), items: items(), c: vec![Order::default()] }),
        case(Reader::of_arguments(), (7u8, Dynamic { b: Some("b".into()), ..Dynamic::default() })),
        case(Reader::of_arguments(), (Order::default(), Some(1u16))),
    ]
});

pub fn check(input: &[u8]) {
    match *input {
        [FILE, ref file @ ..] => check_file(&SHAPES, file),
        [format @ (ENCODED | TEXT), reader, len, ref rest @ ..] => {
            let Some((body, shape)) = rest.split_at_checked(len.into()) else { return };
            let shape =
                if format == TEXT { str::from_utf8(shape).ok().and_then(from_text) } else { Some(shape.into()) };
            let Some(shape) = shape else { return };
            check_shape(&shape);
            (CASES[usize::from(reader) % CASES.len()].check)(&shape, body);
        }
        _ => {}
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = vec![[&[FILE], SHAPES.to_string().as_bytes()].concat()];
    // A struct that contains itself.
    seeds.push([&[TEXT, 1, 0][..], b"struct #1\n id: same #1\n a: u8\n b: u8\n c: u8\n"].concat());
    for Case { shape, body, .. } in &*CASES {
        let text = to_text(shape).expect("a valid shape");
        for reader in 0..CASES.len() as u8 {
            seeds.push([&[ENCODED, reader, body.len() as u8], &body[..], shape].concat());
            seeds.push([&[TEXT, reader, body.len() as u8], &body[..], text.as_bytes()].concat());
        }
    }
    seeds
}
