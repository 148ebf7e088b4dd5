//! The spans that the SDK of OpenTelemetry exports for one request across three nodes.

use distribute::rpc::StreamSender;
use distribute::trace::TraceId;
use distribute::{Message, Method};
use distribute_entities::{Entities, EntityContext, MemoryStore, entity};
use kit::World;
use opentelemetry::KeyValue;
use opentelemetry::trace::{SpanId, SpanKind, Status, TracerProvider};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};
use serde::{Deserialize, Serialize};
use tracing::level_filters::LevelFilter;
use tracing::{Instrument, debug_span, info_span};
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

fn tree(spans: &[SpanData], parent: SpanId) -> String {
    let children = spans.iter().filter(|span| span.parent_span_id == parent);
    children.map(|span| format!("{}({})", span.name, tree(spans, span.span_context.span_id()))).collect()
}

#[tokio::test(start_paused = true)]
async fn current_span_is_the_parent_of_calls_streams_entities_and_actors() {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
    let spans = tracing_opentelemetry::layer().with_tracer(provider.tracer("test")).with_filter(LevelFilter::INFO);
    let logs = tracing_subscriber::fmt::layer().with_writer(std::io::sink).with_filter(LevelFilter::DEBUG);
    tracing_subscriber::registry().with(spans).with(logs).init();

    let [a, b, c] = World::new(1).cluster(3).await.try_into().unwrap();
    let stock = a.spawn(Stock).await.unwrap();
    Entities::<Cart>::new(&b).host(MemoryStore::new()).shared(StockClient::new(&b, &stock)).await.unwrap();
    let cart = Entities::<Cart>::new(&c).get("ann");
    let items = move |(), _: StreamSender<()>| {
        let call = cart.pay();
        async { assert_eq!(call.await, Ok(Err(()))) }.instrument(debug_span!("only in the log"))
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
    assert_eq!(tree(&spans, SpanId::INVALID), "request(order(check(items(cart.pay(Stock.take(query()))))))");
    assert!(spans.iter().all(|span| span.span_context.trace_id() == spans[0].span_context.trace_id()));
    for method in ["order", "items", "cart.pay", "Stock.take"] {
        let span = spans.iter().find(|span| span.name == method).unwrap();
        assert_eq!(span.span_kind, SpanKind::Server);
        assert!(span.attributes.contains(&KeyValue::new("rpc.system.name", "distribute")));
        assert!(span.attributes.contains(&KeyValue::new("rpc.method", method)));
        assert_eq!(span.attributes.contains(&KeyValue::new("key", "ann")), method == "cart.pay");
        assert_eq!(span.status == Status::Unset, method != "cart.pay");
    }
}
