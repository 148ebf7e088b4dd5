//! The released build accepts no streamed requests. `cluster` covers its streams of responses.

use serde_json::json;

use crate::harness::{Build, Cluster};

in_both_orders!(new_streams_fail_before_their_handler);

fn new_streams_fail_before_their_handler(caller_build: Build, callee: Build) {
    let cluster = Cluster::new();
    let caller = cluster.start(caller_build, "caller", "");
    let callee = cluster.join(callee, "callee", &caller, "");
    callee.run("streams");
    let unsupported = format!("{callee} does not accept streamed requests; upgrade it");
    let expected = match caller_build {
        // A released handler cannot report a response that was too large.
        Build::Current => json!(["None", {"upload": unsupported, "both": unsupported}]),
        Build::Released => json!([
            "Some(Err(ResponseTooLarge))",
            {"upload": r#"Err(StreamMismatch("upload"))"#, "aborted": "Some(Err(Cancelled))"},
        ]),
    };
    assert_eq!(caller.run(format!("streams {callee}")), expected);
    callee.stop();
    caller.stop();
}
