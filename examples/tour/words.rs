//! The words of the input file.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

const MAX_FILE: u64 = 8 << 20;
const MAX_WORD: usize = 100;

pub(super) fn default_file() -> PathBuf {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2);
    let readme = repository.map(|repository| repository.join("README.md"));
    readme.filter(|readme| readme.exists()).unwrap_or_else(|| "README.md".into())
}

/// Reads the words of any file. Invalid UTF-8 separates words, and long words are truncated.
pub(super) fn read(path: &Path) -> std::io::Result<Vec<String>> {
    let file = File::open(path)?;
    let mut bytes = Vec::new();
    file.take(MAX_FILE + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE {
        bytes.truncate(MAX_FILE as usize);
        say!("Only the first {} MiB of the file are read.", MAX_FILE >> 20);
    }
    let text = String::from_utf8_lossy(&bytes).to_lowercase();
    let words = text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty());
    Ok(words.map(|word| word.chars().take(MAX_WORD).collect()).collect())
}
