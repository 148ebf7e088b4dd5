//! Checks the structure of the crate: layers, import cycles, and items that are allowed in some places only. The checks
//! read text, not types: paths in `use` declarations, and all other paths that begin with `crate`, `self`, `super`, a
//! module or the name of a crate. Comments and strings are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// Layers from the bottom up. Each string is a unit: a file with its folder, or several of them. A file imports only
/// from its own unit and from lower layers. It belongs to the unit with the longest matching path.
type Layers = &'static [&'static [&'static str]];

const LAYERS: Layers = &[
    &["id names config identity trace error util"],
    &["codec"],
    &["wire"],
    &["proto/deadlines", "proto/peer", "proto/rendezvous", "proto/restarts"],
    &[
        "proto/hello",
        "proto/guest",
        "proto/sessions",
        "proto/connection",
        "proto/admission",
        "proto/relay",
        "proto/callback",
        "proto/punch",
        "proto/flow",
        "proto/balance",
        "proto/streams",
        "proto/monitor",
        "proto/membership",
        "proto/registry",
        "proto/replication",
        "proto/bootstrap",
        "proto/election",
        "proto/supervisor",
        "transport",
    ],
    &["proto/node"],
    &["proto/membership_sim"],
    &["event_log", "vote_store"],
    &["session", "views"],
    &["shared"],
    &["connection"],
    &["control"],
    &["api"],
    &["lib peer_tests internals"],
];

/// Layers of `entities/src`.
const LAYERS_OF_ENTITIES: Layers = &[
    &["departed error excess key phase protocol stats queue/stats warnings"],
    &["store", "ownership", "router"],
    &["shards"],
    // Values and formats of queues.
    &["queue/cause queue/clock queue/error queue/item queue/name queue/protocol queue/stored queue/outgoing"],
    &["context"],
    &["client entity"],
    &["queue/guest queue/requests queue/outbox"],
    &["host", "queue"],
    &["entities"],
    &["lib"],
];

/// Items that only one module may use.
const CONFINED: &[(&str, &str)] = &[
    ("quinn", "transport"),
    ("rustls", "transport"),
    ("rcgen", "transport"),
    ("webpki", "transport"),
    ("bincode", "codec"),
];

/// Items that `proto` must not use. Protocols receive time and randomness as arguments, and share no mutable state.
const NOT_IN_PROTO: &[&str] = &[
    "tokio",
    "quinn",
    "getrandom",
    "std::sync",
    "std::thread",
    "std::net::UdpSocket",
    "std::time::SystemTime",
    "SystemTime",
    "Instant::now",
    "std::time::Instant::now",
    "crate::util::random",
    "crate::util::sync",
    "crate::util::clock::now",
    "crate::util::clock::Clock",
];

/// Exception to `std::sync`: `Arc` is allowed for immutable data.
const SHARED_IN_PROTO: &str = "std::sync::Arc";

/// Files that may declare thread-locals or task-locals. These are hidden arguments, so prefer a real one.
const HIDDEN_STATE: &[&str] = &[
    // The running code of the user.
    "src/shared/current.rs",
    "entities/src/context.rs",
    "entities/src/queue/sending.rs",
    // Context that the traits of serde cannot pass.
    "src/shared/decoding.rs",
    "src/api/message/reply_guard.rs",
    "src/codec.rs",
    "src/codec/budget.rs",
    "src/codec/shape/trace.rs",
    "src/codec/stop.rs",
    "http/src/rules/aliases.rs",
    // Work that is collected during one poll.
    "src/connection/calls.rs",
    "src/util/handoff.rs",
    "src/transport/socket/batches.rs",
    // The limit for warnings in `IntoResponse`, which has no context.
    "http/src/warnings.rs",
    // Only in unit tests.
    "entities/src/queue/clock.rs",
    // Caches.
    "src/api/message/types.rs",
    "src/util/buffers.rs",
];

/// Every file imports from its own unit and from lower layers only.
#[test]
fn imports_obey_layers() {
    let imports = Sources::of_crate().imports();
    let violations: Vec<_> = imports.iter().filter_map(|import| layer_violation(LAYERS, import)).collect();
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

#[test]
fn imports_of_entities_obey_layers() {
    let mut imports = Sources::read_directory("entities/src").imports();
    // A module may use the items that the modules around it define.
    imports.retain(|import| import.to != "lib.rs" && !import.from.starts_with(&import.to.replace(".rs", "/")));
    let violations: Vec<_> = imports.iter().filter_map(|import| layer_violation(LAYERS_OF_ENTITIES, import)).collect();
    assert!(violations.is_empty(), "in entities:\n{}\n", violations.join("\n"));
}

/// The imports of files form no cycle. A module may import from the modules that contain it, even if they use it. Unit
/// tests are not considered, because nothing depends on them.
#[test]
fn imports_form_no_cycle() {
    let cycles = cycles(&Sources::of_crate().imports());
    assert!(cycles.is_empty(), "\n{}\n", cycles.join("\n\n"));
}

#[test]
fn imports_of_entities_form_no_cycle() {
    let mut imports = Sources::read_directory("entities/src").imports();
    // The root contains all modules, so they may use the items that it defines.
    imports.retain(|import| import.to != "lib.rs");
    let exceptions = [
        // The traits of generated code name the client, which is generic over them.
        ("entity.rs", "client.rs"),
        ("entity.rs", "client/view.rs"),
    ];
    imports.retain(|import| !exceptions.contains(&(import.from.as_str(), import.to.as_str())));
    let cycles = cycles(&imports);
    assert!(cycles.is_empty(), "in entities:\n{}\n", cycles.join("\n\n"));
}

#[test]
fn state_machines_of_queues_have_no_io() {
    let is_machine = |file: &str| {
        let is_part = file.starts_with("queue/outbox") || file.starts_with("queue/section");
        is_part && !file.starts_with("queue/outbox/driver")
    };
    let sources = Sources::read_directory("entities/src");
    for Source { file, paths } in sources.files.values().filter(|source| is_machine(&source.file)) {
        for path in paths.iter().filter(|path| !path.is_test()) {
            let text = path.segments.join("::");
            let is_impure = ["MessageId::random", "system_time"].iter().any(|item| text.ends_with(item));
            let is_forbidden = NOT_IN_PROTO.iter().any(|item| text.starts_with(item));
            assert!(!is_impure && !is_forbidden, "entities/src/{file}:{}: {text}", path.line);
        }
    }
}

#[test]
fn imports_of_feeds_form_no_cycle() {
    let mut imports = Sources::read_directory("feeds/src").imports();
    imports.retain(|import| import.to != "lib.rs");
    assert_eq!(cycles(&imports), [""; 0]);
}

#[test]
fn only_listed_files_have_hidden_state() {
    let root = repository();
    let mut violations = Vec::new();
    let libraries = ["src", "entities/src", "feeds/src", "http/src"];
    for file in libraries.iter().flat_map(|directory| files_below(&root.join(directory))) {
        let code = strip_comments_and_strings(&fs::read_to_string(&file).unwrap());
        let has_state = code.contains("thread_local!") || code.contains("task_local!");
        if has_state != HIDDEN_STATE.iter().any(|listed| root.join(listed) == file) {
            violations.push(file);
        }
    }
    assert!(violations.is_empty(), "HIDDEN_STATE in tests/it/tidy.rs disagrees with {violations:?}");
}

/// Logs escape a string, but not what `Display` writes. An error may quote a peer, a client or a database.
#[test]
fn errors_are_logged_as_strings() {
    let libraries = ["src", "entities/src", "feeds/src", "http/src", "cli/src"];
    let mut files: Vec<_> = libraries.iter().flat_map(|directory| files_below(&repository().join(directory))).collect();
    files.retain(|file| {
        let code = strip_comments_and_strings(&fs::read_to_string(file).unwrap());
        ["%error", "%cause", "%reason", "%violation", "error = &"].iter().any(|field| code.contains(field))
    });
    assert!(files.is_empty(), "{files:?} need `error = error.to_string()`");
}

/// Some crates and items are used in one place only, and protocols are free of I/O.
#[test]
fn confined_items_stay_in_their_place() {
    let violations = Sources::of_crate().misplaced_items();
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

/// Each rule reports violations with their location.
#[test]
fn layer_check_reports_violations() {
    let violations = |files: &[(&str, &str)]| -> Vec<String> {
        Sources::read(files).imports().iter().filter_map(|import| layer_violation(LAYERS, import)).collect()
    };
    let none: [&str; 0] = [];
    let lib = ("lib.rs", "mod api;\npub use crate::api::node::{Builder, Node};\npub mod sim { }");
    let (node, shared) = (("api/node.rs", ""), ("shared.rs", "pub use crate::control::Command;"));
    let (control, wire) = (("control.rs", "fn f(n: &crate::Node) {}"), ("wire.rs", ""));

    assert_eq!(violations(&[wire, ("id.rs", ""), ("wire/frame.rs", "use crate::{id::NodeId, wire};")]), none);
    assert_eq!(
        violations(&[lib, node, control]),
        ["src/control.rs:1: crate::api::node::Node: `control` must not import from `api`"]
    );
    assert_eq!(
        violations(&[shared, ("control.rs", ""), ("wire.rs", "\nuse crate::shared::Command;")]),
        [
            "src/shared.rs:1: crate::control::Command: `shared` must not import from `control`",
            "src/wire.rs:2: crate::control::Command: `wire` must not import from `control`",
        ]
    );
    assert_eq!(
        violations(&[("attic.rs", ""), ("id.rs", "use crate::attic::Box;")]),
        ["src/id.rs:1: crate::attic::Box: `attic.rs` is in no layer: add it to LAYERS in tests/it/tidy.rs"]
    );
    let (hello, flow) = (("proto/hello.rs", ""), ("proto/flow.rs", "mod tests {\n    use super::super::hello::X;\n}"));
    assert_eq!(
        violations(&[hello, flow]),
        ["src/proto/flow.rs:2: crate::proto::hello::X: `proto/flow` must not import from `proto/hello`"]
    );
    assert_eq!(
        violations(&[hello, ("transport/socket.rs", "let x = super::super::proto::hello::x();")]),
        ["src/transport/socket.rs:1: crate::proto::hello::x: `transport` must not import from `proto/hello`"]
    );
}

/// Cycles are found across modules and re-exports.
#[test]
fn cycle_check_reports_files_and_names() {
    let cycles = |files: &[(&str, &str)]| cycles(&Sources::read(files).imports());
    let none: [&str; 0] = [];
    let parent = ("a.rs", "mod b;\nmod c;\npub use b::B;\nstruct A;");
    assert_eq!(cycles(&[parent, ("a/b.rs", "use super::A;"), ("a/c.rs", "use crate::a::{A, B};")]), none);
    assert_eq!(
        cycles(&[parent, ("a/b.rs", "mod tests {\n    use super::super::c::C;\n}"), ("a/c.rs", "use super::B;")]),
        none
    );
    assert_eq!(
        cycles(&[parent, ("a/b.rs", "use super::c;\nfn f() { c::C }"), ("a/c.rs", "use super::B;")]),
        ["src/a/b.rs:1 imports crate::a::c\nsrc/a/c.rs:1 imports crate::a::b::B"]
    );
}

/// The rules for single items report violations with their location.
#[test]
fn misplaced_items_are_reported() {
    let misplaced = |file, source| Sources::read(&[(file, source)]).misplaced_items();
    let none: [&str; 0] = [];
    assert_eq!(
        misplaced("proto/peer.rs", "use std::{sync::Mutex, time::Instant};\nlet now = Instant::now();"),
        [
            "src/proto/peer.rs:1: std::sync::Mutex: `proto` must not use `std::sync`",
            "src/proto/peer.rs:2: Instant::now: `proto` must not use `Instant::now`",
        ]
    );
    assert_eq!(misplaced("proto/peer.rs", "mod tests {\n    let start = Instant::now();\n}"), none);
    assert_eq!(misplaced("proto/peer.rs", "use std::sync::Arc;"), none);
    assert_eq!(
        misplaced("proto/peer.rs", "use std::sync::atomic::AtomicU8;"),
        ["src/proto/peer.rs:1: std::sync::atomic::AtomicU8: `proto` must not use `std::sync`"]
    );
    assert_eq!(
        misplaced("control.rs", "fn f() -> quinn::Endpoint {}"),
        ["src/control.rs:1: quinn::Endpoint: `quinn` is used only in src/transport"]
    );
    assert_eq!(
        misplaced("wire.rs", "use bincode as b;"),
        ["src/wire.rs:1: bincode: `bincode` is used only in src/codec"]
    );
    let words = [
        "// use quinn::x;",
        "/* bincode::y */ let s = \"crate::node::Node\";",
        "let r = r#\"rcgen::\"z\"\"#; let c = ['\"', '\\'', 'x'];",
    ];
    assert_eq!(misplaced("id.rs", &words.join("\n")), none);
}

/// `ARCHITECTURE.md` is short, and its index of the code names every unit.
#[test]
fn architecture_names_every_unit() {
    let root = repository();
    let text = fs::read_to_string(root.join("ARCHITECTURE.md")).unwrap();
    assert!(text.lines().count() <= 200, "ARCHITECTURE.md has {} lines", text.lines().count());
    let text = fs::read_to_string(root.join("docs/contributing/code.md")).unwrap();
    let units = LAYERS.iter().copied().flatten().flat_map(|unit| unit.split(' '));
    let is_missing = |unit: &&str| !["`", ".rs", "/"].iter().any(|end| text.contains(&format!("`{unit}{end}")));
    assert_eq!(units.filter(is_missing).collect::<Vec<_>>(), [""; 0]);
}

/// The crate root has few names, and `lib.rs` exports each item once.
#[test]
fn each_public_item_has_one_path() {
    let lib = &Sources::of_crate().files[&Vec::new()];
    let is_public =
        |path: &&SourcePath| path.is_use && path.module.first().is_none_or(|module| !module.starts_with("__"));
    let exports: Vec<_> = lib.paths.iter().filter(is_public).collect();
    let root: BTreeSet<_> =
        exports.iter().filter(|path| path.module.is_empty()).filter_map(|path| path.segments.last()).collect();
    assert!((20..=30).contains(&root.len()), "the root has {} names: {root:?}", root.len());

    let mut seen = BTreeSet::new();
    let names = exports.iter().filter(|path| path.segments[0] == "crate").filter_map(|path| path.segments.last());
    let twice: Vec<_> = names.filter(|name| !seen.insert(*name)).collect();
    assert!(twice.is_empty(), "exported twice: {twice:?}");
}

/// Without the line, a test passes although one of its tasks has panicked.
#[test]
fn each_crate_with_asynchronous_tests_uses_strict_tokio() {
    let has = |file: &Path, line: &str| {
        fs::read_to_string(file).is_ok_and(|source| source.lines().any(|it| it.trim_start().starts_with(line)))
    };
    let folders = ["src", "cli", "entities", "examples", "feeds", "http", "tests"];
    let mut files: Vec<_> = folders.iter().flat_map(|folder| files_below(&repository().join(folder))).collect();
    files.retain(|file| has(file, "#[tokio::test"));
    assert!(files.contains(&repository().join("tests/it/task_panics.rs")));
    // This one is a module of the example.
    files
        .iter_mut()
        .filter(|file| file.ends_with("tests/shops.rs"))
        .for_each(|file| *file = repository().join("examples/shops/main.rs"));
    files.retain(|file| {
        let mut roots = file.ancestors().flat_map(|folder| [folder.join("main.rs"), folder.join("lib.rs")]);
        let root = roots.find(|root| root.exists());
        !has(root.as_ref().unwrap_or(file), "extern crate strict_tokio as tokio;")
    });
    assert!(files.is_empty(), "the crates of these files lack `extern crate strict_tokio as tokio;`: {files:?}");
}

/// Every example is run by `.ci/long`, and explained in the README beside it.
#[test]
fn every_example_is_run_and_explained() {
    let root = repository();
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap();
    let entries = fs::read_dir(root.join("examples")).unwrap();
    let mut examples: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    examples.retain(|name| !matches!(name.as_str(), "Cargo.toml" | "README.md" | "common"));
    assert!(examples.contains(&"node.rs".to_owned()) && examples.contains(&"two_nodes".to_owned()), "{examples:?}");
    assert_eq!(unlisted_examples(&examples, &read("examples/README.md"), &read(".ci/long")), [""; 0]);

    let found = unlisted_examples(
        &["one.rs".into(), "two.sh".into(), "three".into()],
        "`one`(one.rs), three",
        "example one\n# three",
    );
    assert_eq!(
        found,
        ["two.sh is not explained in examples/README.md", "two.sh is not run by CI", "three is not run by CI"]
    );
}

fn unlisted_examples(examples: &[String], explained: &str, run: &str) -> Vec<String> {
    let code: String =
        run.lines().filter(|line| !line.starts_with('#')).fold(String::new(), |code, line| code + line + "\n");
    let mentions =
        |text: &str, name: &str| text.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == name);
    let violations = examples.iter().flat_map(|example| {
        let name = example.split('.').next().unwrap_or_default();
        let explained =
            (!mentions(explained, name)).then(|| format!("{example} is not explained in examples/README.md"));
        let run = (!mentions(&code, name)).then(|| format!("{example} is not run by CI"));
        explained.into_iter().chain(run)
    });
    violations.collect()
}

/// The source files of the crate, by the path of their module.
struct Sources {
    files: BTreeMap<Vec<String>, Source>,
    /// Absolute paths that `use` declarations define, with the paths that they stand for.
    aliases: BTreeMap<Vec<String>, Vec<String>>,
}

struct Source {
    /// Path below `src`.
    file: String,
    paths: Vec<SourcePath>,
}

/// Import of one file from another.
struct Import {
    from: String,
    to: String,
    line: usize,
    /// The imported path, after re-exports.
    path: String,
    is_test: bool,
}

impl Sources {
    fn of_crate() -> &'static Self {
        static SOURCES: LazyLock<Sources> = LazyLock::new(|| Sources::read_directory("src"));
        &SOURCES
    }

    fn read_directory(directory: &str) -> Self {
        let root = repository().join(directory);
        let name = |file: &PathBuf| file.strip_prefix(&root).unwrap().to_string_lossy().replace('\\', "/");
        let files: Vec<_> =
            files_below(&root).iter().map(|file| (name(file), fs::read_to_string(file).unwrap())).collect();
        Self::read(&files.iter().map(|(name, source)| (name.as_str(), source.as_str())).collect::<Vec<_>>())
    }

    fn read(files: &[(&str, &str)]) -> Self {
        let files = files.iter().map(|(file, source)| {
            let stem = file.strip_suffix(".rs").unwrap();
            let module: Vec<String> = stem.split('/').filter(|part| *part != "lib").map(str::to_owned).collect();
            let paths = paths(&strip_comments_and_strings(source), &module);
            (module, Source { file: (*file).to_owned(), paths })
        });
        let mut sources = Self { files: files.collect(), aliases: BTreeMap::new() };
        let uses = sources.files.values().flat_map(|source| &source.paths).filter(|path| path.is_use);
        let aliases = uses.filter_map(|path| {
            let absolute = sources.absolute(path)?;
            let alias: Vec<String> = path.module.iter().chain(path.segments.last()).cloned().collect();
            (alias != absolute).then_some((alias, absolute))
        });
        sources.aliases = aliases.collect();
        sources
    }

    /// Resolves a path to start at the root of the crate. Returns `None` for paths of other crates and local items.
    fn absolute(&self, path: &SourcePath) -> Option<Vec<String>> {
        let mut segments = path.segments.iter().map(String::as_str).peekable();
        let mut base = path.module.clone();
        match *segments.peek()? {
            "crate" => base.clear(),
            "self" | "super" => {}
            first => {
                base.push(first.to_owned());
                if !self.files.contains_key(&base) && !self.aliases.contains_key(&base) {
                    return None;
                }
                base.pop();
            }
        }
        while let Some(up) = segments.next_if(|segment| matches!(*segment, "crate" | "self" | "super")) {
            if up == "super" {
                base.pop();
            }
        }
        base.extend(segments.map(str::to_owned));
        Some(base)
    }

    /// Replaces re-exports by the definition's own path.
    fn origin(&self, mut path: Vec<String>) -> Vec<String> {
        // A limit, because aliases may form a cycle in code that does not compile.
        for _ in 0..10 {
            let Some(alias) = (1..=path.len()).find_map(|len| self.aliases.get_key_value(&path[..len])) else { break };
            path.splice(..alias.0.len(), alias.1.iter().cloned());
        }
        path
    }

    /// Returns the imports between files, each once.
    fn imports(&self) -> Vec<Import> {
        let mut seen = BTreeSet::new();
        let mut imports = Vec::new();
        for source in self.files.values() {
            for path in &source.paths {
                let Some(absolute) = self.absolute(path) else { continue };
                let absolute = self.origin(absolute);
                let to = (0..=absolute.len()).rev().find_map(|len| self.files.get(&absolute[..len]));
                // `lib.rs` includes this module from the test kit.
                let is_kit = absolute.first().is_some_and(|module| module == "test_env");
                let Some(to) = to.filter(|to| to.file != source.file && !is_kit) else { continue };
                let is_test = path.is_test();
                if seen.insert((&source.file, &to.file, is_test)) {
                    let (from, to) = (source.file.clone(), to.file.clone());
                    let path_text = format!("crate::{}", absolute.join("::"));
                    imports.push(Import { from, to, line: path.line, path: path_text, is_test });
                }
            }
        }
        imports
    }

    /// Returns the violations of [`CONFINED`] and [`NOT_IN_PROTO`].
    fn misplaced_items(&self) -> Vec<String> {
        let mut violations = Vec::new();
        for Source { file, paths } in self.files.values() {
            for path in paths {
                let text = match self.absolute(path) {
                    Some(absolute) => format!("crate::{}", self.origin(absolute).join("::")),
                    None => path.segments.join("::"),
                };
                // Tests need `Instant::now` as the start of virtual time, because `Instant` has no other constructor.
                // The long search also measures its duration.
                let is_test = path.is_test() || file == "proto/membership_sim/search.rs";
                if let Some(rule) = misplaced(file, &text).filter(|_| !(is_test && text == "Instant::now")) {
                    violations.push(format!("src/{file}:{}: {text}: {rule}", path.line));
                }
            }
        }
        violations
    }
}

/// Returns the layer of a file and its unit.
fn unit(layers: Layers, file: &str) -> Option<(usize, &'static str)> {
    let contains = |unit: &str| {
        let rest = file.strip_prefix(unit);
        rest.is_some_and(|rest| rest.starts_with('/') || rest == ".rs")
    };
    let units = layers.iter().enumerate().flat_map(|(layer, units)| units.iter().map(move |unit| (layer, *unit)));
    let matching_len = |unit: &str| unit.split(' ').filter(|path| contains(path)).map(str::len).max();
    units.filter(|(_, unit)| matching_len(unit).is_some()).max_by_key(|(_, unit)| matching_len(unit))
}

fn layer_violation(layers: Layers, import: &Import) -> Option<String> {
    let Import { from, to, line, path, .. } = import;
    let violation = |rule: String| Some(format!("src/{from}:{line}: {path}: {rule}"));
    let unplaced = |file| violation(format!("`{file}` is in no layer: add it to LAYERS in tests/it/tidy.rs"));
    let Some((from_layer, from_unit)) = unit(layers, from) else { return unplaced(from) };
    let Some((to_layer, to_unit)) = unit(layers, to) else { return unplaced(to) };
    if from_unit == to_unit || to_layer < from_layer {
        return None;
    }
    violation(format!("`{from_unit}` must not import from `{to_unit}`"))
}

/// Returns the cycles among the imports, as one line per import.
fn cycles(imports: &[Import]) -> Vec<String> {
    fn visit<'a>(
        file: &'a str,
        graph: &BTreeMap<&'a str, Vec<&'a Import>>,
        path: &mut Vec<&'a Import>,
        done: &mut BTreeSet<&'a str>,
        cycles: &mut Vec<String>,
    ) {
        for import in graph.get(file).into_iter().flatten() {
            path.push(import);
            if let Some(start) = path.iter().position(|earlier| earlier.from == import.to) {
                let line = |import: &&Import| format!("src/{}:{} imports {}", import.from, import.line, import.path);
                cycles.push(path[start..].iter().map(line).collect::<Vec<_>>().join("\n"));
            } else if !done.contains(import.to.as_str()) {
                visit(&import.to, graph, path, done, cycles);
            }
            path.pop();
        }
        done.insert(file);
    }
    let is_inside = |inner: &str, outer: &str| {
        outer
            .strip_suffix(".rs")
            .and_then(|module| inner.strip_prefix(module))
            .is_some_and(|rest| rest.starts_with('/'))
    };
    let mut graph = BTreeMap::<_, Vec<_>>::new();
    for import in imports.iter().filter(|import| !import.is_test && !is_inside(&import.from, &import.to)) {
        graph.entry(import.from.as_str()).or_default().push(import);
    }
    let (mut done, mut cycles) = (BTreeSet::new(), Vec::new());
    for file in graph.keys() {
        if !done.contains(file) {
            visit(file, &graph, &mut Vec::new(), &mut done, &mut cycles);
        }
    }
    cycles
}

/// Returns the rule that forbids this file to use the item, if any.
fn misplaced(file: &str, text: &str) -> Option<String> {
    let is_in = |item: &str| text.strip_prefix(item).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"));
    if let Some((item, module)) = CONFINED.iter().find(|(item, module)| is_in(item) && !file.starts_with(module)) {
        return Some(format!("`{item}` is used only in src/{module}"));
    }
    let in_proto = file.starts_with("proto/") && !is_in(SHARED_IN_PROTO);
    let item = NOT_IN_PROTO.iter().find(|item| in_proto && is_in(item))?;
    Some(format!("`proto` must not use `{item}`"))
}

/// A path in the source.
struct SourcePath {
    line: usize,
    /// The module that contains the path, also if it is an inline module.
    module: Vec<String>,
    segments: Vec<String>,
    is_use: bool,
}

impl SourcePath {
    fn is_test(&self) -> bool {
        self.module.iter().any(|module| module == "tests" || module == "peer_tests")
    }
}

/// Returns all paths of a file, ordered by line.
fn paths(code: &str, file: &[String]) -> Vec<SourcePath> {
    let mut found = Vec::new();
    let (mut rest, mut counted, mut line) = (code, code, 1);
    let mut module = file.to_vec();
    let mut before = None;
    while let Some(first) = rest.chars().next() {
        line += counted[..counted.len() - rest.len()].matches('\n').count();
        counted = rest;
        let is_line_start = code[..code.len() - rest.len()].ends_with('\n');
        // Inline modules begin and end at column 0, because rustfmt formats the code.
        if is_line_start && first == '}' {
            module.truncate(file.len());
        } else if (is_line_start || line == 1)
            && let Some((head, _)) = rest.split_once('\n')
            && let Some((_, name)) = head.strip_suffix('{').and_then(|head| head.trim_end().rsplit_once("mod "))
        {
            module.truncate(file.len());
            module.push(name.to_owned());
        }
        let (word, after) = split_word(rest);
        if word.is_empty() {
            before = Some(first);
            rest = &rest[first.len_utf8()..];
            continue;
        }
        let starts_path = !matches!(before, Some(':' | '.'));
        if word == "use" && after.starts_with(char::is_whitespace) {
            let (tree, tail) = after.split_once(';').unwrap_or((after, ""));
            let tree: String = tree.split_whitespace().collect::<Vec<_>>().join(" ");
            found.extend(expand(&tree).into_iter().map(|segments| SourcePath {
                line,
                module: module.clone(),
                segments,
                is_use: true,
            }));
            rest = tail;
        } else {
            let mut segments = vec![word.to_owned()];
            rest = after;
            while let (word, after) = split_word(rest.strip_prefix("::").unwrap_or_default())
                && !word.is_empty()
            {
                segments.push(word.to_owned());
                rest = after;
            }
            if starts_path && segments.len() > 1 {
                found.push(SourcePath { line, module: module.clone(), segments, is_use: false });
            }
        }
        before = Some('a');
    }
    found
}

fn split_word(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len()))
}

/// Expands a `use` tree: `a::{b, c::{self, d}}` becomes `a::b`, `a::c`, `a::c::d`.
fn expand(tree: &str) -> Vec<Vec<String>> {
    let tree = tree.trim().trim_start_matches("::");
    let Some((prefix, group)) = tree.split_once('{') else {
        let path = tree.split(" as ").next().unwrap_or_default().trim();
        return vec![path.split("::").map(|segment| segment.trim().to_owned()).collect()];
    };
    let prefix: Vec<String> = prefix.split("::").map(|s| s.trim().to_owned()).filter(|s| !s.is_empty()).collect();
    let group = group.rsplit_once('}').map_or(group, |(inside, _)| inside);
    let mut depth = 0;
    let parts = group.split(|c| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        c == ',' && depth == 0
    });
    let parts = parts.map(str::trim).filter(|part| !part.is_empty());
    let paths = parts.flat_map(expand).map(|path| {
        let inner = if path == ["self"] { Vec::new() } else { path };
        [prefix.clone(), inner].concat()
    });
    paths.collect()
}

/// Replaces comments and strings by blanks and keeps the line numbers.
fn strip_comments_and_strings(source: &str) -> String {
    let mut code = String::new();
    let mut rest = source;
    while let Some(first) = rest.chars().next() {
        let end = match first {
            '/' if rest.starts_with("//") => Some(rest.find('\n').unwrap_or(rest.len())),
            '/' if rest.starts_with("/*") => rest.find("*/").map(|at| at + 2),
            '"' => string_end(rest),
            'r' if !code.ends_with(|c: char| c.is_alphanumeric() || c == '_') => raw_string_end(rest),
            // A character literal, not a lifetime.
            '\'' if rest.starts_with("'\\") => rest.get(3..).and_then(|tail| tail.find('\'')).map(|at| at + 4),
            '\'' => rest.char_indices().nth(2).filter(|(_, c)| *c == '\'').map(|(at, _)| at + 1),
            _ => None,
        };
        if let Some(end) = end {
            code.extend(rest[..end].chars().map(|c| if c == '\n' { '\n' } else { ' ' }));
            rest = &rest[end..];
        } else {
            code.push(first);
            rest = &rest[first.len_utf8()..];
        }
    }
    code
}

fn string_end(text: &str) -> Option<usize> {
    let mut is_escaped = true; // Skips the opening quote.
    let end = text.bytes().position(|b| {
        let ends = b == b'"' && !is_escaped;
        is_escaped = b == b'\\' && !is_escaped;
        ends
    });
    end.map(|at| at + 1)
}

fn raw_string_end(text: &str) -> Option<usize> {
    let hashes = text[1..].bytes().take_while(|b| *b == b'#').count();
    let body = text[1 + hashes..].strip_prefix('"')?;
    let end = body.find(&format!("\"{}", "#".repeat(hashes)))?;
    Some(1 + hashes + 1 + end + 1 + hashes)
}

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files_below(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found.sort();
    found
}
