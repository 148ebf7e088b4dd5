//! The events that stop a process of the examples with a page.

pub(crate) fn signal() -> std::io::Result<impl Future<Output = ()>> {
    #[cfg(unix)]
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    #[cfg(not(unix))]
    let mut terminate = tokio::signal::windows::ctrl_close()?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
    })
}

/// Reads in a thread, because the runtime would wait for a read of its own.
pub(crate) async fn end_of_input() {
    let (report, ended) = tokio::sync::oneshot::channel();
    std::thread::spawn(|| report.send(std::io::copy(&mut std::io::stdin(), &mut std::io::sink())));
    let _ = ended.await;
}
