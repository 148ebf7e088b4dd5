//! The end of a child process, whose parent closes its input.

/// Reads in a thread, because the runtime would wait for a read of its own.
pub(crate) async fn end_of_input() {
    let (report, ended) = tokio::sync::oneshot::channel();
    std::thread::spawn(|| report.send(std::io::copy(&mut std::io::stdin(), &mut std::io::sink())));
    let _ = ended.await;
}
