//! CPU time of a call through a generated client, compared with a call with a `Method` constant.
//!
//! `cargo bench --bench clients`. One side uses the generated client and server, the other `Node::call` and
//! `Node::handle`. Both make the same number of calls in turn, and the median of the ratios within the rounds is
//! printed. The node calls itself on one thread, so that no network hides the cost of the generated code.

use distribute::{Cookie, Method, Node};
use rustix::time::{ClockId, clock_gettime};

#[path = "measure/mod.rs"]
#[expect(dead_code, reason = "other benchmarks use the rest")]
mod measure;

const ROUNDS: usize = 201;
/// Number of calls of each kind in a round.
const CALLS: u64 = 2_000;

/// The name is as long as `Echo.echo`, because each call hashes it.
const PLAIN: Method<(String, u64), (String, u64)> = Method::new("echo.echo");

#[distribute::service]
trait Echo {
    async fn echo(&self, text: String, number: u64) -> (String, u64);
}

struct MyEcho;

impl Echo for MyEcho {
    async fn echo(&self, text: String, number: u64) -> (String, u64) {
        (text, number)
    }
}

/// Returns the CPU time of this thread in nanoseconds.
fn cpu_time() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 * 1e9 + time.tv_nsec as f64
}

/// Returns the CPU time per call in nanoseconds.
async fn measure(call: impl AsyncFn(String, u64) -> (String, u64)) -> f64 {
    let start = cpu_time();
    for number in 0..CALLS {
        assert_eq!(call("a short text".to_owned(), number).await.1, number);
    }
    (cpu_time() - start) / CALLS as f64
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let node = Node::builder("here@127.0.0.1:0").cookie(Cookie::generate()).start().await.unwrap();
    node.serve(EchoServer::new(MyEcho)).await.unwrap();
    node.handle(PLAIN, |request| async move { request }).unwrap();
    let client = EchoClient::new(&node, node.name());
    let with_method = async |text, number| node.call(node.name(), PLAIN, (text, number)).await.unwrap();
    let with_client = async |text, number| client.echo(text, number).await.unwrap();
    let (mut times, mut ratios) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        // The order alternates, because the second measurement of a round finds warmer caches.
        let (method, client) = if round % 2 == 0 {
            let method = measure(with_method).await;
            (method, measure(with_client).await)
        } else {
            let client = measure(with_client).await;
            (measure(with_method).await, client)
        };
        times.push(method);
        ratios.push(client / method);
    }
    ratios.sort_by(f64::total_cmp);
    let (low, high) = (ratios[ROUNDS / 4], ratios[3 * ROUNDS / 4]);
    let (time, ratio) = (measure::median(times) / 1e3, measure::median(ratios));
    println!("{time:.2} µs per call with a method; with a client {ratio:.3} times as long (target: at most 1.03)");
    println!("quartiles of the ratio in {ROUNDS} rounds: {low:.3} and {high:.3}");
    node.shutdown().await;
}
