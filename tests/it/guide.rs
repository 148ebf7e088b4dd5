//! Checks that the guide names the public modules and only existing methods of `Node` and `NodeBuilder`, and that the
//! nodes of all documents have strict names. The checks read text, and rely on the layout of rustfmt.
//!
//! Only a path counts as a mention, such as `distribute::registry` or `Node::name`, because many of the names are also
//! common words.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const PACKAGES: [&str; 4] = [".", "entities", "feeds", "http"];

/// Types whose methods must exist if the guide names them.
const TYPES: [&str; 2] = ["Node", "NodeBuilder"];

/// Public modules that the guide does not name, with the reasons.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("distribute::__companion", "hidden; only entities, feeds and the tool use it"),
    ("distribute::__private", "hidden; only generated code uses it"),
    ("distribute::internals", "hidden; only the benchmarks use it"),
];

#[test]
fn guide_names_public_modules_and_no_missing_method() {
    let mut items = public_modules(&fs::read_to_string(root().join("src/lib.rs")).unwrap());
    items.extend(texts_below(&root().join("src"), "rs").iter().flat_map(|source| public_methods(source)));
    for known in ["distribute::config", "distribute::sim", "Node::call", "Node::ready", "NodeBuilder::start"] {
        assert!(items.contains(known), "{known} was not found in the source");
    }
    let guide = texts_below(&root().join("docs/guide"), "md").join("\n");
    let faults = faults(&items, &guide, EXCEPTIONS);
    assert!(faults.is_empty(), "\n{}\n", faults.join("\n"));
}

#[test]
fn page_of_node_lists_each_method_by_task() {
    let page = fs::read_to_string(root().join("src/api/node/handle.rs")).unwrap();
    let rows: String = page.lines().filter(|line| line.contains(" | ")).collect();
    let methods = texts_below(&root().join("src"), "rs").into_iter().flat_map(|source| public_methods(&source));
    let mut methods: Vec<_> = methods.filter_map(|path| Some(path.strip_prefix("Node::")?.to_owned())).collect();
    assert!(methods.len() > 40);
    methods.retain(|method| !rows.contains(&format!("(Self::{method})")));
    assert!(methods.is_empty(), "the table in the documentation of `Node` lacks {methods:?}");
}

/// A chapter that no `lib.rs` includes has untested examples.
#[test]
fn every_chapter_is_listed_and_compiled() {
    let read = |path: &str| fs::read_to_string(root().join(path)).unwrap();
    let summary = read("docs/guide/SUMMARY.md");
    let lib = PACKAGES.map(|package| read(&format!("{package}/src/lib.rs"))).concat();
    let files = fs::read_dir(root().join("docs/guide")).unwrap();
    let files = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    for chapter in files.filter(|file| file.ends_with(".md") && file != "SUMMARY.md") {
        assert!(summary.contains(&format!("]({chapter})")), "SUMMARY.md does not list {chapter}");
        assert!(lib.contains(&format!("docs/guide/{chapter}\"")), "`documents!` in lib.rs does not list {chapter}");
    }
}

#[test]
fn words_and_longer_paths_are_no_mention() {
    let items = BTreeSet::from(["Node::call", "Node::name", "distribute::actor"].map(str::to_owned));
    let guide = "An actor: `actor`, WeakNode::upgrade, Node::names, distribute::actors, #[distribute::actor]";
    assert_eq!(
        faults(&items, guide, &[]),
        ["distribute::actor is not named in the guide", "Node::names is named in the guide, but is no public method",]
    );
    assert_eq!(faults(&items, "`Node::call`, distribute::Node::name(..), use distribute::actor::Exit;", &[]), [""; 0]);
}

#[test]
fn stale_exceptions_are_reported() {
    let items = BTreeSet::from(["distribute::a", "distribute::b"].map(str::to_owned));
    let exceptions = [("distribute::a", "rare"), ("distribute::b", "rare"), ("distribute::c", "rare")];
    assert_eq!(
        faults(&items, "`distribute::a`", &exceptions),
        [
            "distribute::a is an exception, but is named in the guide",
            "distribute::c is an exception, but is not public"
        ]
    );
}

#[test]
fn only_public_items_are_found() {
    let lib = "mod api;\npub mod config;\npub(crate) mod own;\npub mod node {\n    pub use a::B;\n}\n";
    assert_eq!(Vec::from_iter(public_modules(lib)), ["distribute::config", "distribute::node"]);
    let source = [
        "impl crate::Node {\n    pub fn a<M>(&self) {\n    }\n    pub(crate) fn b() {}\n    pub async fn c(\n}",
        "impl WeakNode {\n    pub fn d() {}\n}",
        "mod inner {\n    impl NodeBuilder {\n        pub const fn e() {}\n    }\n    pub fn f() {}\n}",
    ];
    assert_eq!(public_methods(&source.join("\n")), ["Node::a", "Node::c", "NodeBuilder::e"]);
}

fn faults(items: &BTreeSet<String>, guide: &str, exceptions: &[(&str, &str)]) -> Vec<String> {
    let named = mentions(guide);
    let excepted: BTreeSet<_> = exceptions.iter().map(|(item, _reason)| (*item).to_owned()).collect();
    let missing = items.difference(&named).filter(|item| item.starts_with("distribute::") && !excepted.contains(*item));
    let unknown = named.difference(items).filter(|path| !path.starts_with("distribute::"));
    (missing.map(|item| format!("{item} is not named in the guide")))
        .chain(unknown.map(|path| format!("{path} is named in the guide, but is no public method")))
        .chain(excepted.intersection(&named).map(|item| format!("{item} is an exception, but is named in the guide")))
        .chain(excepted.difference(items).map(|item| format!("{item} is an exception, but is not public")))
        .collect()
}

/// Returns each `a::b` of a text in which `a` is the crate or one of [`TYPES`]. Attributes name macros, not modules.
fn mentions(text: &str) -> BTreeSet<String> {
    let text = text.replace("#[distribute::", "");
    let mut found = BTreeSet::new();
    for path in text.split(|c| !is_identifier(c) && c != ':') {
        let segments: Vec<_> = path.trim_end_matches(':').split("::").collect();
        let pairs = segments.windows(2).filter(|pair| pair[0] == "distribute" || TYPES.contains(&pair[0]));
        found.extend(pairs.map(|pair| pair.join("::")));
    }
    found
}

fn public_modules(lib: &str) -> BTreeSet<String> {
    let modules = lib.lines().filter_map(|line| line.strip_prefix("pub mod "));
    modules.map(|rest| format!("distribute::{}", identifier(rest))).collect()
}

fn public_methods(source: &str) -> Vec<String> {
    let mut methods = Vec::new();
    let mut lines = source.lines();
    while let Some(line) = lines.next() {
        let Some((indent, head)) = line.split_once("impl ").filter(|(indent, _)| indent.trim().is_empty()) else {
            continue;
        };
        let Some(name) = head.strip_suffix(" {").and_then(|path| path.rsplit("::").next()) else { continue };
        if TYPES.contains(&name) {
            let block = lines.by_ref().take_while(|line| line.strip_prefix(indent) != Some("}"));
            let functions = block.filter_map(|line| line.trim_start().strip_prefix("pub ")?.split_once("fn "));
            methods.extend(functions.map(|(_, rest)| format!("{name}::{}", identifier(rest))));
        }
    }
    methods
}

fn is_identifier(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the identifier at the start of a text.
fn identifier(text: &str) -> &str {
    text.split(|c| !is_identifier(c)).next().unwrap_or_default()
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn texts_below(directory: &Path, extension: &str) -> Vec<String> {
    let mut texts = Vec::new();
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            texts.extend(texts_below(&path, extension));
        } else if path.extension().is_some_and(|found| found == extension) {
            texts.push(fs::read_to_string(path).unwrap());
        }
    }
    texts
}
