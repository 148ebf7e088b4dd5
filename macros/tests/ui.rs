//! Each mistake that the macros detect, with the text and the position of its error.
//! Rejected input generates no code that needs the library, so each case uses this crate under the name `distribute`.
//!
//! `TRYBUILD=overwrite cargo test -p distribute-macros` updates the expected errors.

#[test]
fn compile_errors_say_what_to_write() {
    trybuild::TestCases::new().compile_fail("tests/cases/*.rs");
}
