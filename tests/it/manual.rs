//! Checks the size of the manual, and the links of all Markdown files.

use std::fs;
use std::path::{Path, PathBuf};

/// A newcomer can read this many words in one evening. They are counted as by `wc -w`, including code.
const MAX_WORDS: usize = 30_000;

#[test]
fn manual_stays_short() {
    let mut pages = markdown_below(&root().join("docs"));
    pages.retain(|page| !page.starts_with(root().join("docs/contributing")));
    pages.push(root().join("README.md"));
    assert!(pages.contains(&root().join("docs/guide/start.md")));
    let words: usize = pages.iter().map(|page| read(page).split_whitespace().count()).sum();
    assert!(
        words < MAX_WORDS,
        "The README and docs/ have {words} words, and must stay below {MAX_WORDS}.\n\
         Do not compress sentences. Leave a subject out, and put it where its readers look for it:\n\
         - a default, limit, error or rare case: the rustdoc of its item, or the `--help` of its command\n\
         - a tuning constant and its reason: a comment in the code\n\
         - the protocol, the tests, or how a mechanism works: docs/contributing/\n\
         - a measurement that compares no other product: benches/README.md\n\
         Keep a sentence in the guide if one reader in ten would write a wrong program without it."
    );
}

#[test]
fn links_resolve() {
    let pages = markdown_below(root());
    assert!(pages.contains(&root().join("docs/guide/start.md")));
    let mut broken = Vec::new();
    for page in &pages {
        let text = read(page);
        for link in links(&text) {
            if !resolves(page, link) {
                broken.push(format!("{}: {link}", page.strip_prefix(root()).unwrap().display()));
            }
        }
    }
    assert!(broken.is_empty(), "these links lead nowhere:\n{}\n", broken.join("\n"));
}

#[test]
fn missing_files_and_headings_do_not_resolve() {
    let page = root().join("docs/guide/start.md");
    for link in ["services.md", "../images", "#start", "services.md#services", "https://example.com/#x"] {
        assert!(resolves(&page, link), "{link}");
    }
    for link in ["missing.md", "#services", "services.md#start"] {
        assert!(!resolves(&page, link), "{link}");
    }
}

#[test]
fn links_and_headings_are_found_outside_of_code() {
    let text =
        "# How do I…\n[a](a.md#x) and ![b](b.svg)\n```sh\n# comment\nc[0](1)\n```\n## Nodes of `0.1.0`, all-in\n";
    assert_eq!(links(text), ["a.md#x", "b.svg"]);
    assert_eq!(anchors(text), ["how-do-i", "nodes-of-010-all-in"]);
}

/// Links to other sites count as resolved, because tests use no network.
fn resolves(page: &Path, link: &str) -> bool {
    if link.contains("://") {
        return true;
    }
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.parent().unwrap().join(file) };
    if anchor.is_empty() {
        return target.exists();
    }
    target.is_file() && anchors(&read(&target)).iter().any(|found| found == anchor)
}

fn links(text: &str) -> Vec<&str> {
    let starts = prose(text).flat_map(|line| line.split("](").skip(1));
    starts.filter_map(|rest| rest.split(')').next()).collect()
}

/// Returns the anchors that GitHub gives to the headings.
fn anchors(text: &str) -> Vec<String> {
    let headings = prose(text).filter(|line| line.starts_with('#'));
    headings.map(anchor).collect()
}

fn anchor(heading: &str) -> String {
    let mut anchor = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    anchor.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
    anchor
}

/// Returns the lines outside of blocks of code.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("\n```").step_by(2).flat_map(str::lines)
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap()
}

/// Leaves out hidden directories, and the output of builds.
fn markdown_below(directory: &Path) -> Vec<PathBuf> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || name == "target" || path.join("CACHEDIR.TAG").exists() {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            pages.extend(markdown_below(&path));
        } else if name.ends_with(".md") {
            pages.push(path);
        }
    }
    pages
}
