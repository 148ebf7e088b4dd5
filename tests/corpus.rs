//! Runs the program `oracle`.

use std::process::Command;

#[test]
fn corpus_is_read_as_through_serde_json() {
    let output = Command::new(env!("CARGO_BIN_EXE_oracle")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}
