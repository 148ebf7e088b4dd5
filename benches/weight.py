#!/usr/bin/env python3
"""Measures the compile time and the bytes that one more method adds to a program, compared with tarpc.

    benches/weight.py [ITEM..]     stripped release builds; prints a table
      --rounds N                   builds of each program, of which the fastest counts; default 3
      --check                      only counts the LLVM instructions of a debug build, and fails above `MAX_INSTRUCTIONS`;
                                   also compares the library with `MAX_LIBRARY_SIZE`
      --keep DIRECTORY             keeps the programs

Each method has a request of eight fields and a response of four. The program serves it and calls it once. All types
differ, so that LLVM cannot merge their code. Figures are slopes between a small and a large program.
"""

import argparse, json, pathlib, random, resource, subprocess, sys, tempfile

# About a tenth above the counts with Rust 1.100.
MAX_INSTRUCTIONS = {"service": 9_300, "stream": 11_700, "duplex": 11_300, "mailbox": 7_900, "actor": 11_700, "entity": 18_000}

# Bytes of machine code of the library with the profile `full`, just above those on x86-64. Each user compiles them.
# A map of sorted runs in place of `BTreeMap` shortens the release build by 19 %, but slows 100,000 registrations by 9 %.
# Keeping B-trees only for names saves 12 %, which does not justify a second map.
MAX_LIBRARY_SIZE = 12_700_000

FIELDS = ["u64", "String", "u32", "f64", "Vec<String>", "Option<String>", "bool", "i32"]

START = 'let node = Node::member("a@127.0.0.1:0", Cookie::generate()).start().await.unwrap();'

SERVICE = """
#[distribute::service]
trait Shop {
*   async fn method$(&self, %(signature)s;
}
struct Server;
impl Shop for Server {
*   async fn method$(&self, %(signature)s { %(body)s }
}
async fn run() {
    START
    node.serve(ShopServer::new(Server)).await.unwrap();
    let client = ShopClient::new(&node, node.name());
*   %(call)s
}"""

UNARY = "request: Request$) -> Response$"

# A line with `*` is repeated for each method, with its number in place of `$`.
PROGRAMS = {
    "tarpc": """
use tarpc::{context, serde_transport::Transport, server::{BaseChannel, Channel}, tokio_serde::formats::Bincode};
#[tarpc::service]
trait Shop {
*   async fn method$(request: Request$) -> Response$;
}
#[derive(Clone)]
struct Server;
impl Shop for Server {
*   async fn method$(self, _: context::Context, request: Request$) -> Response$ { answer(request) }
}
async fn run() {
    let (near, far) = tokio::io::duplex(4096);
    let calls = BaseChannel::with_defaults(Transport::from((far, Bincode::default()))).execute(Server.serve());
    tokio::spawn(futures_util::StreamExt::for_each(calls, |call| async { tokio::spawn(call); }));
    let client = ShopClient::new(Default::default(), Transport::from((near, Bincode::default()))).spawn();
*   black_box(client.method$(context::current(), value()).await.unwrap());
}""",
    "service": SERVICE % {
        "signature": UNARY,
        "body": "answer(request)",
        "call": "black_box(client.method$(value()).await.unwrap());",
    },
    "stream": SERVICE % {
        "signature": "request: Request$, responses: StreamSender<Response$>)",
        "body": "let mut to = responses; to.send(answer(request)).await.unwrap();",
        "call": "black_box(client.method$(value()).await.unwrap().next().await.unwrap().unwrap());",
    },
    "duplex": SERVICE % {
        "signature": "requests: RequestStream<Request$>, responses: StreamSender<Response$>)",
        "body": "let mut ends = (requests, responses); ends.1.send(answer(ends.0.next().await)).await.unwrap();",
        "call": "{ let mut ends = client.method$().await.unwrap(); ends.0.send(value()).await.unwrap();"
        " black_box(ends.1.next().await.unwrap().unwrap()); }",
    },
    "mailbox": """
async fn run() {
    START
*   { let mut it = node.mailbox::<Request$>(); it.address().send(value()).await.unwrap(); black_box(it.recv().await); }
}""",
    "actor": """
struct Shop;
#[distribute::actor]
impl Shop {
*   fn method$(&mut self, request: Request$) -> Response$ { answer(request) }
}
async fn run() {
    START
    let client = ShopClient::new(&node, &node.spawn(Shop).await.unwrap());
*   black_box(client.method$(value()).await.unwrap());
}""",
    "entity": """
use distribute_entities::{Entities, MemoryStore, entity};
#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "shop")]
struct Shop { calls: u64 }
#[entity]
impl Shop {
*   fn method$(&mut self, request: Request$) -> Response$ { answer(request) }
}
async fn run() {
    START
    let shops = Entities::<Shop>::new(&node);
    shops.host(MemoryStore::new()).await.unwrap();
    let client = shops.get("key");
*   black_box(client.method$(value()).await.unwrap());
}""",
}

COMMON = """
#![allow(unused)]
use distribute::{Cookie, Message, Node, rpc::{RequestStream, StreamSender}};
use serde::{Deserialize, Serialize};
use std::hint::black_box;
fn value<T: Default>() -> T { black_box(T::default()) }
fn answer<Q, R: Default>(request: Q) -> R { black_box(request); value() }
#[tokio::main]
async fn main() { run().await }
"""


def struct(item, name, count):
    types = random.Random(name).sample(FIELDS, count)
    fields = ", ".join(f"{name.lower()}_{at}: {kind}" for at, kind in enumerate(types))
    derive = "Debug" if item == "tarpc" else "Message"
    return f"#[derive(Default, Serialize, Deserialize, {derive})] struct {name} {{ {fields} }}"


def write_program(directory, item, methods):
    lines = [COMMON]
    for number in range(methods):
        lines.append(struct(item, f"Request{number}", 8))
        if item != "mailbox":
            lines.append(struct(item, f"Response{number}", 4))
    for line in PROGRAMS[item].replace("START", START).splitlines():
        lines += [line[1:].replace("$", str(number)) for number in range(methods)] if line.startswith("*") else [line]
    source = directory / f"{item}_{methods}.rs"
    source.write_text("\n".join(lines))
    return source


def build_dependencies(command):
    """Returns the command that compiles a program with the libraries that this command of Cargo builds."""
    cargo = ["cargo", *command, "--locked", "--message-format", "json-render-diagnostics"]
    output = subprocess.check_output(cargo, cwd=pathlib.Path(__file__).resolve().parent.parent)
    rustc = ["env", "CARGO_PKG_NAME=shop", "rustc", "--edition=2024"]
    for message in map(json.loads, output.splitlines()):
        rustc += [f"-L{path}" for path in message.get("linked_paths", [])]
        # Each crate has a directory of its own.
        files = [pathlib.Path(file) for file in message.get("filenames", [])]
        rustc += [f"-Ldependency={directory}" for directory in {file.parent for file in files}]
        name = message.get("target", {}).get("name")
        if name in ("distribute", "distribute_entities", "futures_util", "serde", "tarpc", "tokio"):
            rustc += [f"--extern={name}={file}" for file in files]
    return rustc


def count_instructions(rustc, source):
    code = source.with_suffix(".ll")
    subprocess.check_call([*rustc, "--emit=llvm-ir", "-o", code, source])
    return sum(line.startswith("  ") and line[2] != " " for line in code.read_text().splitlines())


def check_library(rustc):
    library = next(option for option in rustc if option.startswith("--extern=distribute=")).split("=", 2)[2]
    sections = subprocess.check_output(["size", "-A", library], text=True).splitlines()
    size = sum(int(line.split()[1]) for line in sections if line.startswith(".text"))
    print(f"library: {size} bytes of machine code, limit {MAX_LIBRARY_SIZE}", flush=True)
    if not 0 < size <= MAX_LIBRARY_SIZE:
        sys.exit("the code of the library is beyond its limit; look for generic code with many instances")


def check(directory, items):
    rustc = build_dependencies(["programs", "--test", "entities"])
    check_library(rustc)
    excessive = []
    for item in items:
        small, large = (count_instructions(rustc, write_program(directory, item, methods)) for methods in (4, 8))
        added = (large - small) // 4
        print(f"{item}: {added} instructions, limit {MAX_INSTRUCTIONS[item]}", flush=True)
        if added > MAX_INSTRUCTIONS[item]:
            excessive.append(item)
    if excessive:
        sys.exit(f"too much generic code for: {', '.join(excessive)}; move it to functions without type parameters")


def cpu_time():
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def build_program(rustc, source):
    """Returns the CPU seconds of a release build, and the bytes of the program."""
    program = source.with_suffix("")
    before = cpu_time()
    subprocess.check_call([*rustc, "-Copt-level=3", "-Cstrip=symbols", "-o", program, source])
    seconds = cpu_time() - before
    subprocess.check_call([program], timeout=60)
    return seconds, program.stat().st_size


def compare(directory, items, rounds):
    rustc = build_dependencies(["build", "--release", "--package=distribute-benches", "--package=distribute-entities",
                                "--bench", "ordinary", "--bench", "entities"])
    few, many = 2, 26
    builds = {(item, methods): [] for item in ["tarpc", *items] for methods in (few, many)}
    for number in range(rounds):
        print(f"round {number + 1} of {rounds}", file=sys.stderr)
        for (item, methods), results in builds.items():
            results.append(build_program(rustc, write_program(directory, item, methods)))

    def slope(item):
        return [(large - small) / (many - few) for small, large in zip(min(builds[item, few]), min(builds[item, many]))]

    base_seconds, base_size = slope("tarpc")
    print("| item | CPU seconds | ratio | kB | ratio |\n|---|---:|---:|---:|---:|")
    for item in ["tarpc", *items]:
        seconds, size = slope(item)
        print(f"| {item} | {seconds:.2f} | {seconds / base_seconds:.1f} | {size / 1000:.1f} | {size / base_size:.1f} |")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("items", nargs="*", default=list(MAX_INSTRUCTIONS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--check", action="store_true")
    parser.add_argument("--keep", type=pathlib.Path)
    options = parser.parse_args()
    if options.rounds < 1 or not set(options.items) <= set(MAX_INSTRUCTIONS):
        parser.error(f"needs at least one round, and items of: {', '.join(MAX_INSTRUCTIONS)}")
    with tempfile.TemporaryDirectory() as temporary:
        directory = (options.keep or pathlib.Path(temporary)).resolve()
        directory.mkdir(parents=True, exist_ok=True)
        if options.check:
            check(directory, options.items)
        else:
            compare(directory, options.items, options.rounds)


if __name__ == "__main__":
    main()
