//! Each mistake that the macros detect, with the text and the position of its error.
//!
//! `TRYBUILD=overwrite cargo test -p distribute-ui-tests` updates the expected errors.

#[test]
fn compile_errors_say_what_to_write() {
    trybuild::TestCases::new().compile_fail("cases/*.rs");
}
