//! `distribute describe`, `call`, `keys` and `entity`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use distribute::rpc::{StreamResult, StreamSender};
use distribute::tower::{PermissionDenied, ServedCall};
use distribute::{Bytes, Group, Message};
use distribute_entities::{Entities, MemoryStore, entity};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tower::filter::FilterLayer;
use uuid::Uuid;

use crate::Cluster;

#[derive(Serialize, Deserialize)]
struct Order {
    id: Uuid,
    from: IpAddr,
    lines: BTreeMap<u32, Line>,
    payment: Payment,
    wait: Duration,
    file: Bytes,
    extra: Value,
}

#[derive(Serialize, Deserialize)]
struct Line {
    weight: f32,
    note: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "by")]
enum Payment {
    Card { number: u64 },
}

#[derive(Serialize, Deserialize)]
struct Part {
    count: u128,
    price: Option<Value>,
    weight: Option<f64>,
    inner: Option<Box<Self>>,
}

#[distribute::service]
trait Shop {
    async fn stock(&self, part: Part) -> BTreeMap<(u8, String), u128>;
    async fn place(&self, item: String, count: u8, buyer: Option<Uuid>) -> Result<u32, String>;
    async fn echo(&self, order: Order) -> Order;
    async fn copy(&self, file: Bytes) -> Bytes;
    async fn count(&self, up_to: u8, numbers: StreamSender<u8>) -> StreamResult;
    async fn open(&self);
    async fn secret(&self);
}

struct Orders(Arc<AtomicU32>);

impl Shop for Orders {
    async fn stock(&self, part: Part) -> BTreeMap<(u8, String), u128> {
        [((1, "a".to_owned()), part.count)].into()
    }

    async fn place(&self, item: String, count: u8, _: Option<Uuid>) -> Result<u32, String> {
        if item == "tea" { Ok(self.0.fetch_add(count.into(), SeqCst)) } else { Err(item) }
    }

    async fn echo(&self, order: Order) -> Order {
        order
    }

    async fn copy(&self, file: Bytes) -> Bytes {
        file
    }

    async fn count(&self, up_to: u8, mut numbers: StreamSender<u8>) -> StreamResult {
        for number in 1..=up_to {
            numbers.send(number).await.unwrap();
        }
        Ok(())
    }

    async fn open(&self) {}

    async fn secret(&self) {}
}

/// Runs each command, and compares its status and a part of its output.
fn assert_prints(cluster: &Cluster, cases: &[(&str, i32, &str)]) {
    let check = |(command, expected, text): &(&str, i32, &str)| {
        let (status, out, error) = cluster.run(command);
        let printed = out + &error;
        let has_control = printed.contains(|letter: char| letter.is_control() && letter != '\n');
        (status != *expected || !printed.contains(text) || has_control)
            .then(|| format!("{command}: {status}\n{printed}"))
    };
    let faults: String = cases.iter().filter_map(check).collect();
    assert!(faults.is_empty(), "{faults}");
}

#[tokio::test(flavor = "multi_thread")]
async fn service_is_described_and_called() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    let node = cluster.join(cluster.member("b@127.0.0.1:0")).await;
    let placed = Arc::<AtomicU32>::default();
    let guard = |call: ServedCall| if call.method() == "Shop.secret" { Err(PermissionDenied) } else { Ok(call) };
    let serving = node.serve(ShopServer::new(Orders(placed.clone()))).layer(FilterLayer::new(guard));
    serving.in_group(Group::new("shops")).await.unwrap();
    cluster.until("groups shops", |groups| !groups.is_empty());

    let order = json!({
        "id": Uuid::max(), "from": "::1", "lines": { "7": { "weight": 0.1, "note": null } }, "file": [0, 255],
        "payment": { "by": "Card", "number": u64::MAX }, "wait": { "secs": 1, "nanos": 2 }, "extra": [{ "a": -1.5 }],
    });
    let order = order.to_string();
    let cases = [
        ("describe Shop", 0, "Shop.place(item: string, count: u8, buyer: bytes | null) -> {Ok: u32} | {Err: string}"),
        ("describe Shop.count", 0, "Shop.count(up_to: u8) -> stream of u8"),
        ("describe Shop.echo", 0, "from: address as string"),
        ("describe Shpo", 1, "no member serves"),
        (r#"call Shop.place {"item":"tea","count":2}"#, 0, "{\"Ok\":0}\n"),
        (r#"call Shop.place {"count":3,"item":"tea"} --group shops"#, 0, "{\"Ok\":2}\n"),
        (r#"call Shop.place {"item":"\u001b\u009b","count":1} --to b"#, 1, r#"{"Err":"\u001b\u009b"}"#),
        (r#"call Shop.place {"item":"tea"}"#, 2, "error: count: it is missing"),
        (r#"call Shop.place {"item":"tea","count":256}"#, 2, "error: count: expected u8"),
        (r#"call Shop.place {"item":"tea","count":true}"#, 2, "error: count: expected"),
        (r#"call Shop.place {"item":"tea","count":1,"buyer":"x"}"#, 2, "error: buyer: "),
        (r#"call Shop.place {"item":"tea","count":1,"byer":"x"}"#, 2, "error: byer: there is no such field"),
        ("call Shop.place {item:tea}", 2, "invalid JSON"),
        (&format!("call Shop.echo {order}"), 0, &order),
        (&format!("call Shop.echo {{\"order\":{order}}}"), 0, &order),
        (&format!("call Shop.echo {}", order.replace("note", "nte")), 2, "order.lines.7.nte: there is no such field"),
        (&format!("call Shop.echo {}", order.replace("::1", "x")), 2, "error: Order.from: "),
        ("call Shop.copy [1,2]", 0, "[1,2]\n"),
        ("call Shop.count 3", 0, "1\n2\n3\n"),
        (r#"call Shop.copy {"file":[1,2]}"#, 0, "[1,2]\n"),
        (r#"call Shop.stock {"count":18446744073709551617}"#, 0, r#"{"[1,\"a\"]":18446744073709551617}"#),
        (r#"call Shop.stock {"count":1,"price":19.90,"weight":0.1234567890123456789}"#, 0, ":1}"),
        (r#"call Shop.stock {"count":1,"price":0.1234567890123456789}"#, 2, "part.price: the number would become"),
        (
            r#"call Shop.stock {"count":1,"inner":{"count":1,"inner":{"count":1,"prce":1}}}"#,
            2,
            "inner.inner.prce: there",
        ),
        (r#"call Shop.stock {"count":1,"inner":{"count":1,"inner":{"count":1,"price":1}}}"#, 0, ":1}"),
        ("call Shop.count -3", 2, "error: up_to: expected u8"),
        ("call Shop.open", 0, "null\n"),
        ("call Shop.open --to a", 1, "no selected node serves"),
        ("call Shop.secret", 1, "callee denies"),
    ];
    assert_prints(&cluster, &cases);
    assert_eq!(placed.load(SeqCst), 5);
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "test.room")]
struct Room {
    guests: Vec<Uuid>,
}

#[entity]
impl Room {
    fn enter(&mut self, guest: Uuid) -> Result<usize, String> {
        if guest.is_nil() {
            return Err("no guest".to_owned());
        }
        self.guests.push(guest);
        Ok(self.guests.len())
    }

    fn size(&self) -> usize {
        self.guests.len()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn entities_are_called_listed_and_shown_if_their_host_allows() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    let owner = cluster.join(cluster.member("c@127.0.0.1:0")).await;
    let successor = cluster.join(cluster.member("b@127.0.0.1:0")).await;
    let store = MemoryStore::new();
    Entities::<Room>::new(&owner).host(store.clone()).max_moves(0).await.unwrap();
    Entities::<Room>::new(&successor).host(store).show_state().await.unwrap();
    Entities::<Room>::new(&owner).get("\u{1b}[2J").enter(Uuid::max()).await.unwrap().unwrap();
    cluster.until("entities", |hosts| hosts.len() == 2 && hosts.iter().all(|host| !host["stats"].is_null()));

    let enter = |guest: Uuid| format!("call test.room.enter \"{guest}\" --entity lobby");
    let cases = [
        ("describe test.room", 0, "test.room.size() -> u64"),
        (&enter(Uuid::max()), 0, "{\"Ok\":1}\n"),
        (&enter(Uuid::nil()), 1, "no guest"),
        ("call test.room.size --entity lobby", 0, "1\n"),
        ("call test.room.size", 2, "add `--entity KEY`"),
        ("keys test.room", 0, "\u{fffd}[2J\nlobby\n"),
        ("keys test.rom", 1, "no member hosts"),
        ("entity test.room lobby", 0, "does not show state"),
    ];
    assert_prints(&cluster, &cases);
    let methods = cluster.json("services c --interval 0.01");
    let method = methods.iter().find(|method| method["method"] == "test.room.enter").unwrap();
    let shown = json!(["request", "response", "failures"].map(|field| &method[field]));
    assert_eq!(shown, json!(["(guest: Uuid)", "Result<usize, String>", 1]));

    owner.shutdown().await;
    Entities::<Room>::new(&successor).get("lobby").size().await.unwrap();
    let cases = [
        (r#"call test.room.enter {"guest":"x"} --entity lobby"#, 2, "error: enter.guest: "),
        ("entity test.room lobby", 0, &Uuid::max().to_string()),
        ("entity test.room lobby", 0, successor.name().as_str()),
        ("entity test.room empty", 0, "\"state\": null"),
    ];
    assert_prints(&cluster, &cases);
}

#[tokio::test(flavor = "multi_thread")]
async fn outbound_only_node_is_called_by_its_own_and_by_a_registered_name() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    let node = cluster.join(cluster.member("b@shop.invalid:0").bind(([127, 0, 0, 1], 0).into()).outbound_only()).await;
    let placed = Arc::<AtomicU32>::default();
    node.serve(ShopServer::new(Orders(placed.clone()))).await.unwrap();
    let till = node.mailbox::<()>();
    node.registry().register(distribute::Name::new("till/7"), &till).everywhere().await.unwrap();
    let cases = [
        (r#"call Shop.place {"item":"tea","count":2} --to b"#, 0, r#"{"Ok":0}"#),
        (r#"call Shop.place {"item":"tea","count":2} --to till/7"#, 0, r#"{"Ok":2}"#),
        ("call Shop.count 3", 0, "1\n2\n3\n"),
        ("call Shop.open --to till/", 4, "knows no member"),
    ];
    assert_prints(&cluster, &cases);
    assert_eq!(placed.load(SeqCst), 4);
    assert!(!cluster.run("members").1.contains("cli-"));
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_fails_for_a_rejected_type_and_only_warns_of_that_of_a_guest() {
    use distribute::guest::{GATE, GuestCredential, Revocations};
    use distribute::{Cookie, Method, Node};

    #[derive(Clone, Serialize, Deserialize, Message)]
    #[message(tag = "order")]
    struct Old {
        item: u8,
    }

    #[derive(Serialize, Deserialize, Message)]
    #[message(tag = "order")]
    struct New {
        item: u8,
        coupon: String,
    }

    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    let server = cluster.join(cluster.member("b@127.0.0.1:0")).await;
    let cookie = Cookie::generate();
    let credential = GuestCredential::builder("till@shop", Duration::from_hours(24 * 30)).call("place").issue(&cookie);
    let gate = server.gate("gate@127.0.0.1:0", cookie).start().await.unwrap();
    gate.set_revocations(Revocations::default());
    for node in [&server, gate.node()] {
        node.handle_inline(Method::new("place"), |_: New| ()).unwrap();
    }
    let finding = |cause: &str| {
        let finding = cluster.json("doctor").into_iter().find(|finding| finding["cause"] == cause)?;
        assert!(["`place`", "New.coupon"].iter().all(|part| finding.to_string().contains(part)), "{finding}");
        Some(finding["severity"].clone())
    };
    let place = Method::<Old, ()>::new("place");

    let guest = Node::guest(credential.unwrap()).join(gate.node().name()).start().await.unwrap();
    guest.ready().await.unwrap();
    guest.call(GATE, place.clone(), Old { item: 1 }).await.unwrap_err();
    assert_eq!((finding("type-outdated"), finding("type-rejected")), (Some(json!("warning")), None));

    let caller = cluster.join(cluster.member("c@127.0.0.1:0")).await;
    caller.call(server.name(), place, Old { item: 1 }).await.unwrap_err();
    assert_eq!((finding("type-rejected"), cluster.run("doctor").0), (Some(json!("problem")), 1));
}
