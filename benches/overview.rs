//! Plain `cargo bench`: the table of the example `bench`, and then short runs of the main comparisons. It needs no root.
//!
//! Each comparison is another benchmark, which this program builds and runs through cargo after that table.

use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Instant;

const OTHERS: &str = "benches/README.md lists the other benchmarks. `cargo bench --bench NAME` runs one in full.";

struct Part {
    subject: &'static str,
    bench: &'static str,
    arguments: &'static str,
}

const PARTS: [Part; 4] = [
    Part {
        subject: "calls on loopback, compared with tarpc, tonic and raw quinn",
        bench: "ordinary",
        arguments: "--loopback --rounds 5",
    },
    Part {
        subject: "messages and broadcasts on loopback, compared with NATS",
        bench: "messages",
        arguments: "struct --loopback --rounds 5",
    },
    Part {
        subject: "feeds on loopback, compared with NATS",
        bench: "messages",
        arguments: "feeds --loopback --rounds 3",
    },
    Part {
        subject: "calls across a lossy network, compared with tarpc",
        bench: "wan",
        arguments: "alone,1 upload,1 --rounds 1",
    },
];

fn main() -> ExitCode {
    if std::env::args().skip(1).any(|argument| argument != "--bench") {
        eprintln!("Plain `cargo bench` takes no arguments. {OTHERS}");
        return ExitCode::FAILURE;
    }
    println!("Messages, calls and streams on loopback\n$ cargo run --release --bin bench");
    let own = Command::new(env!("CARGO_BIN_EXE_bench")).status().expect("cannot run the example");
    if !own.success() || !build() {
        return ExitCode::FAILURE;
    }
    let started = Instant::now();
    let mut code = ExitCode::SUCCESS;
    for (at, part) in PARTS.iter().enumerate() {
        println!("\n[{}/{}] {}", at + 1, PARTS.len(), part.subject);
        if !run(part) {
            code = ExitCode::FAILURE;
        }
    }
    println!(
        "\nFinished in {} s. These runs are short, so their figures are rough.\n{OTHERS}",
        started.elapsed().as_secs()
    );
    code
}

/// Builds the parts in parallel.
fn build() -> bool {
    println!("\nBuilding the comparisons with other products. They then run for several minutes.");
    let mut cargo = cargo_bench();
    for part in &PARTS {
        cargo.args(["--bench", part.bench]);
    }
    cargo.arg("--no-run").status().expect("cannot run cargo").success()
}

fn run(part: &Part) -> bool {
    println!("$ cargo bench --bench {} -- {}", part.bench, part.arguments);
    let mut cargo = cargo_bench();
    cargo.args(["--quiet", "--bench", part.bench, "--"]).args(part.arguments.split(' '));
    cargo.status().expect("cannot run cargo").success()
}

/// Returns a command that reuses the dependencies of this program.
fn cargo_bench() -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
    cargo.args(["bench", "--target-dir"]).arg(Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap());
    // Cargo has set these variables for this program. Build scripts that watch them would run again.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    cargo
}
