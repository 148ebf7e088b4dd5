//! Cost of a cluster per node, by its size. The nodes have default settings. They start together, join one group, and
//! register one name each.
//!
//! `cargo bench --bench cluster -- [OPTION].. [SIZE]..` runs whole nodes on the in-memory network, in virtual time. The
//! default sizes are 10, 100, 200 and 1,000. The last one needs about 8 GB of memory. Progress goes to standard error.
//!
//! | option | effect |
//! |---|---|
//! | `--quick` | the default sizes are 10 and 100 |
//! | `--loss` | 1 % of the packets are lost |
//! | `--nat` | a quarter of the members are outbound-only, each behind its own NAT |
//! | `--partitions` | also measures how the halves of the cluster find each other after three partitions |
//! | `--processes` | instead, runs processes on loopback, by default 200, and restarts each of them under calls |

mod processes;
mod simulated;

#[global_allocator]
static HEAP: cap::Cap<std::alloc::System> = cap::Cap::new(std::alloc::System, usize::MAX);

fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let has = |option: &str| arguments.iter().any(|argument| argument == option);
    if has(processes::CHILD) {
        return processes::child(&arguments[1..]);
    }
    let mut sizes: Vec<usize> = arguments.iter().filter_map(|argument| argument.parse().ok()).collect();
    if has("--processes") {
        return processes::run(sizes.first().copied().unwrap_or(200));
    }
    if sizes.is_empty() {
        sizes = if has("--quick") { vec![10, 100] } else { vec![10, 100, 200, 1000] };
    }
    let options =
        simulated::Options { has_loss: has("--loss"), has_nats: has("--nat"), has_partitions: has("--partitions") };
    let columns: Vec<_> = sizes.iter().map(|size| simulated::run(*size, options)).collect();
    println!("| per node |{}", sizes.iter().map(|size| format!(" {size} nodes |")).collect::<String>());
    println!("|---|{}", "---:|".repeat(sizes.len()));
    for (row, (title, _)) in columns[0].iter().enumerate() {
        println!("| {title} |{}", columns.iter().map(|column| format!(" {} |", column[row].1)).collect::<String>());
    }
}
