//! Keeps file I/O and compression off tokio's workers.

/// Runs `work` on a thread of its own. Callers limit how many run at once.
pub async fn unblock<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if base::runtime::is_simulated() {
        return work();
    }
    let (sender, receiver) = tokio::sync::oneshot::channel();
    base::thread::spawn("backup", move || drop(sender.send(work())));
    receiver.await.expect("a panic in a thread ends the process")
}
