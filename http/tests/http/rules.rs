//! A request obeys its schema.

#![allow(dead_code, reason = "the handlers do not read their requests")]

use std::collections::{BTreeMap, BTreeSet};

use distribute_http::Empty;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::{bridge, node, post};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct Order {
    #[schemars(range(min = 1, max = 9_007_199_254_740_992_i64))]
    pieces: i64,
    #[schemars(length(min = 2, max = 3), pattern("^[^x]*$"))]
    code: Option<String>,
    #[schemars(length(max = 2), inner(range(max = 0.1)))]
    shares: Vec<f32>,
    tags: BTreeSet<u8>,
    shapes: BTreeMap<u8, Shape>,
    size: Option<Größe>,
    any: Option<Untagged>,
    #[serde(alias = "children")]
    parts: Vec<Self>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(tag = "kind")]
enum Shape {
    Line {
        #[schemars(range(max = 5))]
        size: f64,
    },
    Circle {
        size: f32,
    },
}

#[derive(Deserialize, JsonSchema)]
#[serde(untagged)]
enum Untagged {
    Size(Größe),
    Character(char),
    Name(#[schemars(length(max = 5))] String),
    Pair([u8; 2]),
    Triple(u8, u8, #[schemars(range(max = 3))] u8),
    Short(i16),
    Long(#[schemars(range(min = 0))] i64),
    Numbered {
        id: u32,
        #[schemars(range(max = 5))]
        size: u32,
    },
    Named {
        id: String,
        size: u32,
    },
}

#[derive(Deserialize, JsonSchema)]
enum Größe {
    Any,
    Small(#[schemars(range(max = 5))] u32),
    Large(#[schemars(range(min = 6))] u32),
}

#[tokio::test(start_paused = true)]
async fn each_rule_holds_on_both_sides_of_its_limit() {
    let router = bridge(&node().await).call("order", async |_, _: Order| Ok(())).router();
    let shape = |kind: &str, size: f64| json!({ "1": { "kind": kind, "size": size } });
    for (field, valid, invalid, message) in [
        ("pieces", json!(1), json!(0), "pieces: expected at least 1"),
        ("pieces", json!(1_i64 << 53), json!((1_i64 << 53) + 1), "pieces: expected at most"),
        ("code", json!("éé"), json!("é"), "code: expected at least 2 characters"),
        ("code", json!("ééé"), json!("aaaa"), "code: expected at most 3 characters"),
        ("code", Value::Null, json!("ax"), "code: expected the pattern"),
        ("shares", json!([0, 0]), json!([0, 0, 0]), "shares: expected at most 2 items"),
        ("shares", json!([0.1]), json!([0, 0.11]), "shares[1]: expected at most 0.1"),
        ("tags", json!([1, 2]), json!([1, 1]), "tags: expected no equal items"),
        ("shapes", shape("Circle", 3e38), shape("Circle", 1e39), "shapes.1.size: expected a number that fits"),
        ("shapes", shape("Line", 5.0), shape("Line", 5.5), "shapes.1.size: expected at most 5"),
        ("size", json!({ "Small": 5 }), json!({ "Small": 6 }), "size.Small: expected at most 5"),
        ("size", json!({ "Large": 6 }), json!({ "Large": 5 }), "size.Large: expected at least 6"),
        ("parts", json!([{}]), json!([[-5]]), "parts[0]: expected an object"),
        ("any", json!("Enter"), json!("Escape"), "any: expected at most"),
        ("any", json!([1, 2, 3]), json!([1, 2, 4]), "expected at most"),
        ("any", json!(40_000), json!(-40_000), "any: expected at least"),
        ("any", json!({ "id": "x", "size": 9 }), json!({ "id": 1, "size": 9 }), "any.size: expected at most 5"),
        ("parts", json!([{ "size": "Any" }]), json!([{}, { "pieces": -5 }]), "parts[1].pieces: expected at least 1"),
    ] {
        let reply = post(&router, "order", json!({ field: valid })).await;
        assert_eq!(reply.status, 200, "{valid}: {reply:?}");
        let reply = post(&router, "order", json!({ field: invalid })).await;
        assert!(reply.status == 400 && reply.message().contains(message), "{invalid}: {reply:?}");
    }
    assert_eq!(post(&router, "order", json!({ "children": [], "unknown": 1 })).await.status, 200);
    let nested = r#"{"parts":["#.repeat(60) + &"]}".repeat(60);
    assert_eq!(post(&router, "order", nested).await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn rule_holds_under_each_name() {
    #[derive(Deserialize, JsonSchema)]
    struct Payment {
        #[serde(alias = "sum", alias = "value")]
        #[schemars(range(min = 1))]
        amount: i64,
        #[serde(default, alias = "pieces")]
        #[schemars(range(max = 9))]
        count: i64,
    }

    #[derive(Deserialize, JsonSchema)]
    #[serde(tag = "kind")]
    enum Tagged {
        #[serde(alias = "Credit")]
        Pay(Payment),
        Wait {
            #[schemars(range(max = 9))]
            seconds: u8,
        },
    }

    #[derive(Deserialize, JsonSchema)]
    enum External {
        #[serde(alias = "Credit")]
        Pay(Payment),
        Wait(#[schemars(range(max = 9))] u8),
    }

    #[derive(Deserialize, JsonSchema)]
    #[serde(untagged)]
    enum Either {
        Pay(Payment),
        Text(String),
    }

    #[derive(Deserialize, JsonSchema)]
    struct Request {
        #[serde(default, alias = "older")]
        list: Vec<Payment>,
        by_number: Option<BTreeMap<u8, Payment>>,
        tagged: Option<Tagged>,
        external: Option<External>,
        either: Option<Either>,
        #[serde(flatten)]
        flat: Option<Payment>,
    }

    let router = bridge(&node().await).call("pay", async |_, _: Request| Ok(())).router();
    for template in [
        "{*}",
        r#"{"list": [{"amount": 1}, {*}]}"#,
        r#"{"older": [{"value": 1}, {*}]}"#,
        r#"{"by_number": {"7": {*}}}"#,
        r#"{"tagged": {"kind": "Pay", *}}"#,
        r#"{"tagged": {"kind": "Credit", *}}"#,
        r#"{"external": {"Pay": {*}}}"#,
        r#"{"external": {"Credit": {*}}}"#,
        r#"{"either": {*}}"#,
    ] {
        for (fields, status) in [
            (r#""sum": 5000"#, 200),
            (r#""value": 5000, "pieces": -3, "unknown": -70, "other": 70"#, 200),
            (r#""sum": -5000"#, 400),
            (r#""value": 0, "unknown": 1"#, 400),
            (r#""amount": 1, "pieces": 10"#, 400),
        ] {
            let body = template.replace('*', fields);
            let reply = post(&router, "pay", body.clone()).await;
            assert_eq!(reply.status, status, "{body}: {reply:?}");
        }
    }
    let unknown: String = (0..5000).map(|number| format!(r#""field{number}": -1, "#)).collect();
    assert_eq!(post(&router, "pay", format!(r#"{{{unknown} "sum": 1}}"#)).await.status, 200);
    assert!(
        post(&router, "pay", format!(r#"{{{unknown} "sum": 0}}"#)).await.message().contains("sum: expected at least 1")
    );
}

#[tokio::test(start_paused = true)]
async fn rules_are_those_of_the_variant_that_serde_takes() {
    macro_rules! change {
        ($name:ident $(, $($tagging:tt)*)?) => {
            #[derive(Deserialize, JsonSchema)]
            $(#[serde($($tagging)*)])?
            enum $name {
                #[serde(alias = "Put")]
                Deposit {
                    #[schemars(range(min = 1))]
                    n: i64,
                    kind: Option<Kind>,
                },
                #[serde(alias = "Fix")]
                Adjust {
                    #[schemars(range(max = 0))]
                    n: i64,
                },
            }
        };
    }
    change!(External);
    change!(Internal, tag = "t");
    change!(Adjacent, tag = "t", content = "c");

    #[derive(PartialEq, Eq, PartialOrd, Ord, Deserialize, JsonSchema)]
    enum Kind {
        #[serde(alias = "old")]
        New,
    }

    #[derive(Deserialize, JsonSchema)]
    struct Count(#[schemars(range(min = 1))] i32);

    #[derive(Deserialize, JsonSchema)]
    #[serde(untagged)]
    enum First {
        Pay { n: Count },
        Other { note: Option<String> },
    }

    #[derive(Deserialize, JsonSchema)]
    struct Request {
        external: Option<External>,
        internal: Option<Internal>,
        adjacent: Option<Adjacent>,
        first: Option<First>,
        map: Option<BTreeMap<Kind, Count>>,
        #[serde(flatten)]
        flat: Option<Internal>,
    }

    let router = bridge(&node().await).call("change", async |_, _: Request| Ok(())).router();
    for (template, valid, invalid) in [
        (r#"{"external": {"Put": {"n": *, "kind": "old"}}}"#, 5, -5),
        (r#"{"external": {"Fix": {"n": *}}}"#, -5, 5),
        (r#"{"internal": {"t": "Put", "n": *, "kind": "old"}}"#, 5, -5),
        (r#"{"internal": {"t": "Fix", "n": *}}"#, -5, 5),
        (r#"{"adjacent": {"t": "Put", "c": {"n": *}}}"#, 5, -5),
        (r#"{"adjacent": {"t": "Fix", "c": {"n": *}}}"#, -5, 5),
        (r#"{"first": {"n": *, "note": "x"}}"#, -5_000_000_000_i64, -5),
        (r#"{"map": {"old": *}}"#, 1, 0),
        (r#"{"t": "Deposit", "n": *}"#, 5, -5),
    ] {
        for (number, status) in [(valid, 200), (invalid, 400)] {
            let body = template.replace('*', &number.to_string());
            assert_eq!(post(&router, "change", body.clone()).await.status, status, "{body}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn formats_and_keys_are_checked() {
    #[derive(PartialEq, Eq, PartialOrd, Ord, Deserialize, JsonSchema)]
    struct Code(#[schemars(pattern("^[a-z]+$"))] String);

    #[derive(Deserialize, JsonSchema)]
    struct Links {
        typed: Option<url::Url>,
        #[schemars(url)]
        plain: Option<String>,
        #[schemars(ipv4)]
        address: Option<String>,
        prices: Option<BTreeMap<Code, u8>>,
    }

    let router = bridge(&node().await).call("links", async |_, _: Links| Ok(())).router();
    for (field, valid, invalid) in [
        ("typed", json!("https://bücher.example/a b"), json!("page")),
        ("plain", json!("mailto:ann@example.org"), json!("https://")),
        ("address", json!("10.0.0.1"), json!("10.0.0")),
        ("prices", json!({ "tea": 1 }), json!({ "Tea": 1 })),
    ] {
        assert_eq!(post(&router, "links", json!({ field: valid })).await.status, 200, "{valid}");
        assert_eq!(post(&router, "links", json!({ field: invalid })).await.status, 400, "{invalid}");
    }
}

#[tokio::test(start_paused = true)]
#[should_panic = r#"route "join" has rules that the bridge cannot check: format: "email", pattern: ^(?!root)"#]
async fn rule_that_cannot_be_checked_is_refused() {
    #[derive(Deserialize, JsonSchema)]
    struct Account {
        #[schemars(email)]
        address: String,
        #[schemars(pattern("^(?!root)"))]
        name: String,
    }

    let _ = bridge(&node().await).call("order", async |_, _: Order| Ok(())).call("join", async |_, _: Account| Ok(()));
}

#[tokio::test(start_paused = true)]
#[should_panic = "add it with `try_call`"]
async fn plain_route_with_a_result_is_refused() {
    let _ = bridge(&node().await).call("pay", async |_, (): ()| Ok(Box::new(Err::<u8, _>("no money".to_owned()))));
}

#[tokio::test(start_paused = true)]
async fn route_without_arguments_accepts_each_way_to_send_nothing() {
    let router = bridge(&node().await)
        .call("unit", async |_, (): ()| Ok(()))
        .call("empty", async |_, _: Empty| Ok(()))
        .call("optional", async |_, _: Option<u8>| Ok(()))
        .router();
    for route in ["unit", "empty"] {
        for (body, status) in
            [("", 200), ("\n", 200), ("null", 200), ("{ }", 200), ("[]", 200), ("0", 400), ("nu ll", 400)]
        {
            assert_eq!(post(&router, route, body).await.status, status, "{route}: {body:?}");
        }
    }
    assert_eq!(post(&router, "optional", "{}").await.status, 400);
}

#[tokio::test]
async fn number_is_no_name_of_a_variant() {
    #[derive(Deserialize, JsonSchema)]
    struct Payment {
        cents: u64,
        #[serde(flatten)]
        method: Way,
        refund: Option<Box<Self>>,
    }

    #[derive(Deserialize, JsonSchema)]
    #[serde(tag = "method")]
    enum Way {
        Cash,
        Card { number: Option<u64> },
    }

    let node = node().await;
    let router = bridge(&node).call("pay", async |_, _: Payment| Ok(())).router();
    for (method, status) in [(json!("Cash"), 200), (json!("Card"), 200), (json!(0), 400), (json!(1), 400)] {
        let payment = json!({ "cents": 1, "method": method });
        for body in [json!({ "cents": 1, "method": "Cash", "refund": payment }), payment] {
            assert_eq!(post(&router, "pay", &body).await.status, status, "{body}");
        }
    }
}

#[tokio::test]
async fn number_is_no_name_of_a_variant_beside_another_alternative() {
    #[derive(Deserialize, JsonSchema)]
    #[serde(tag = "method")]
    enum Way {
        Cash,
        Card { number: u64 },
    }

    #[derive(Deserialize, JsonSchema)]
    struct Optional {
        #[serde(flatten)]
        way: Option<Way>,
    }

    #[derive(Deserialize, JsonSchema)]
    #[serde(untagged)]
    enum Either {
        Named(Way),
        Numbered { method: u8 },
    }

    let node = node().await;
    let bridge = bridge(&node).call("optional", async |_, request: Optional| Ok(request.way.is_some()));
    let router = bridge.call("either", async |_, request: Either| Ok(matches!(request, Either::Named(_)))).router();
    // serde reads the last two as no `Way`.
    let bodies = [
        (json!({ "method": "Cash" }), 200),
        (json!({ "method": 0 }), 400),
        (json!({ "method": 1, "number": 5 }), 400),
        (json!({ "method": 1 }), 200),
        (json!({ "method": 2 }), 200),
    ];
    for route in ["optional", "either"] {
        for (body, status) in &bodies {
            assert_eq!(post(&router, route, body).await.status, *status, "{route}: {body}");
        }
    }
}
