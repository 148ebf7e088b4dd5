//! The spans that the SDK of OpenTelemetry exports for one request across three nodes.

extern crate strict_tokio as tokio;

use distribute::rpc::StreamSender;
use distribute::trace::{TraceContext, TraceId};
use distribute::{Message, Method};
use distribute_entities::{Entities, EntityContext, MemoryStore, entity};
use kit::World;
use opentelemetry::KeyValue;
use opentelemetry::trace::{SpanId, SpanKind, Status, TracerProvider};
use opentelemetry_sdk::trace::{InMemorySpanExporter, Sampler, SdkTracerProvider, SpanData};
use serde::{Deserialize, Serialize};
use tracing::level_filters::LevelFilter;
use tracing::{Instrument, debug_span, info_span};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

const ORDER: Method<(), ()> = Method::new("order");
const ITEMS: Method<(), ()> = Method::new("items");

struct Stock;

#[distribute::actor]
impl Stock {
    fn take(&self) {
        info_span!("query").in_scope(|| ());
    }
}

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "cart")]
struct Cart;

#[entity]
impl Cart {
    async fn pay(&self, context: &EntityContext) -> Result<(), ()> {
        context.shared::<StockClient>().unwrap().take().await.unwrap();
        Err(())
    }
}

/// Shows the span of a caller as `>`.
fn tree(spans: &[SpanData], parent: SpanId) -> String {
    let children = spans.iter().filter(|span| span.parent_span_id == parent);
    let text = |span: &SpanData| match tree(spans, span.span_context.span_id()) {
        inner if span.span_kind == SpanKind::Client => format!(">{inner}"),
        inner => format!("{}({inner})", span.name),
    };
    children.map(text).collect()
}

#[tokio::test(start_paused = true)]
async fn current_span_is_the_parent_of_calls_streams_entities_and_actors() {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
    let spans = tracing_opentelemetry::layer().with_tracer(provider.tracer("test")).with_filter(LevelFilter::INFO);
    let logs = tracing_subscriber::fmt::layer().with_writer(std::io::sink).with_filter(LevelFilter::DEBUG);
    let _subscriber = tracing_subscriber::registry().with(spans).with(logs).set_default();

    let [a, b, c] = World::new(1).cluster(3).await.try_into().unwrap();
    let stock = a.spawn(Stock).await.unwrap();
    Entities::<Cart>::new(&b).host(MemoryStore::new()).shared(StockClient::new(&b, &stock)).await.unwrap();
    let cart = Entities::<Cart>::new(&c).get("ann");
    let items = move |(), _: StreamSender<()>| {
        let call = cart.pay();
        async {
            assert_eq!(call.await, Ok(Err(())));
            Ok(())
        }
        .instrument(debug_span!("only in the log"))
    };
    c.handle_stream(ITEMS, items).unwrap();
    let (node, callee) = (b.clone(), c.id());
    let order = move |()| {
        let call = node.call_stream(&callee, ITEMS, ());
        async { assert_eq!(call.await.unwrap().next().await, None) }.instrument(info_span!("check"))
    };
    b.handle(ORDER, order).unwrap();

    let request = async {
        a.call(b.name(), ORDER, ()).await.unwrap();
        let other = TraceId::generate();
        assert_eq!(other.scope(async { TraceId::current() }).await, Some(other));
    };
    request.instrument(info_span!("request")).await;
    tokio::join!(a.shutdown(), b.shutdown(), c.shutdown());

    let spans = exporter.get_finished_spans().unwrap();
    assert_eq!(tree(&spans, SpanId::INVALID), "request(>order(check(>items(>cart.pay(>Stock.take(query()))))))");
    assert!(spans.iter().all(|span| span.span_context.trace_id() == spans[0].span_context.trace_id()));
    for method in ["order", "items", "cart.pay", "Stock.take"] {
        let span = spans.iter().find(|span| span.name == method && span.span_kind == SpanKind::Server).unwrap();
        assert!(span.attributes.contains(&KeyValue::new("rpc.system.name", "distribute")));
        assert!(span.attributes.contains(&KeyValue::new("rpc.method", method)));
        assert_eq!(span.attributes.contains(&KeyValue::new("key", "ann")), method == "cart.pay");
        assert_eq!(span.status == Status::Unset, method != "cart.pay");
    }
}

/// Returns the spans of some work on a node, whose peer serves `ORDER` and hosts carts.
async fn spans_of(
    filter: &str,
    sampler: Sampler,
    work: impl AsyncFnOnce(&distribute::Node, &distribute::Node),
) -> Vec<SpanData> {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_sampler(sampler).with_simple_exporter(exporter.clone()).build();
    let spans = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let _subscriber =
        tracing_subscriber::registry().with(spans.with_filter(filter.parse::<Targets>().unwrap())).set_default();
    let [a, b] = World::new(1).cluster(2).await.try_into().unwrap();
    b.handle(ORDER, |()| async { info_span!("check").in_scope(|| ()) }).unwrap();
    b.handle_inline(ITEMS, |()| info_span!("list").in_scope(|| ())).unwrap();
    let stock = a.spawn(Stock).await.unwrap();
    Entities::<Cart>::new(&b).host(MemoryStore::new()).shared(StockClient::new(&b, &stock)).await.unwrap();
    work(&a, &b).await;
    tokio::join!(a.shutdown(), b.shutdown());
    exporter.get_finished_spans().unwrap()
}

fn by_parent(root: Sampler) -> Sampler {
    Sampler::ParentBased(root.into())
}

async fn shop(a: &distribute::Node, b: &distribute::Node) {
    a.call(b.name(), ORDER, ()).await.unwrap();
    a.call(b.name(), ITEMS, ()).await.unwrap();
    assert_eq!(Entities::<Cart>::new(a).get("ann").pay().await, Ok(Err(())));
}

#[tokio::test(start_paused = true)]
async fn trace_continues_without_the_spans_of_the_library() {
    let parent = TraceContext::new(TraceId::generate(), [7; 8], 1).unwrap();
    let work = async |a: &_, b: &_| parent.scope(async { shop(a, b).instrument(info_span!("request")).await }).await;
    let spans = spans_of("warn,telemetry=info", by_parent(Sampler::AlwaysOn), work).await;
    assert_eq!(tree(&spans, SpanId::from_bytes([7; 8])), "request(check()list()query())");
}

#[tokio::test(start_paused = true)]
async fn sampler_decides_for_a_trace_id() {
    for filter in ["info", "warn,telemetry=info"] {
        for (sampler, is_exported) in [(Sampler::AlwaysOn, true), (Sampler::AlwaysOff, false)] {
            let id = TraceId::generate();
            let spans = spans_of(filter, by_parent(sampler), async |a, b| id.scope(shop(a, b)).await).await;
            let found =
                spans.iter().find(|span| span.name == "query").map(|span| span.span_context.trace_id().to_bytes());
            assert_eq!(found, is_exported.then_some(id.to_bytes()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn own_calls_have_no_span_with_any_sampler() {
    let spans = spans_of("info", Sampler::AlwaysOn, shop).await;
    assert!(spans.iter().any(|span| span.name == "cart.pay"));
    assert!(!spans.iter().any(|span| span.name.starts_with("distribute.")));
}

#[tokio::test(start_paused = true)]
async fn calls_to_a_stopped_node_leave_errors() {
    let fail = async |a: &distribute::Node, b: &distribute::Node| {
        let stock = StockClient::new(a, b.spawn(Stock).await.unwrap());
        b.shutdown().await;
        a.call(b.name(), ORDER, ()).await.unwrap_err();
        a.call(b.name(), ORDER, ()).cast().await.unwrap_err();
        a.call_stream(b.name(), ITEMS, ()).await.unwrap_err();
        Entities::<Cart>::new(a).get("ann").pay().await.unwrap_err();
        stock.take().await.unwrap_err();
    };
    let work = async |a: &_, b: &_| fail(a, b).instrument(info_span!("request")).await;
    let spans = spans_of("info", by_parent(Sampler::AlwaysOn), work).await;
    assert_eq!(tree(&spans, SpanId::INVALID), "request(>>>>>)");
    assert!(spans.iter().all(|span| (span.status == Status::Unset) == (span.name == "request")));
}
