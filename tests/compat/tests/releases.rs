//! The releases whose files are saved. The tests of the replicated store and of the tool also include this module.

use std::fs;
use std::path::{Path, PathBuf};

pub(crate) type Version = [u32; 3];

fn parse(text: &str) -> Version {
    let numbers: Vec<_> = text.split('.').map(|number| number.parse().unwrap()).collect();
    numbers.try_into().unwrap()
}

pub(crate) fn previous() -> Version {
    parse(include_str!("../previous-release").split_once(' ').unwrap().0)
}

/// Returns the version and the folder of each release in `tests/compat/files`. Fails unless the newest is the previous release.
pub(crate) fn saved(files: impl AsRef<Path>) -> Vec<(Version, PathBuf)> {
    let mut releases = Vec::new();
    for entry in fs::read_dir(files).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if name.starts_with(|first: char| first.is_ascii_digit()) {
            releases.push((parse(&name), entry.path()));
        }
    }
    releases.sort();
    let newest = releases.last().map(|(version, _)| *version);
    assert_eq!(newest, Some(previous()), "the previous release has no files; run `tests/compat/check.sh save-files`");
    releases
}
