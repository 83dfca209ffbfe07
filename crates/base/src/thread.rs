//! Named threads. Linux keeps only 15 bytes of a name, so names are short: `raft-0`, `apply-1`, `raft-tick`.

use std::thread::{Builder, JoinHandle};
use std::time::Duration;

/// How long a panic may take to print its message and backtrace.
const PANIC_TIMEOUT: Duration = Duration::from_secs(5);

/// Spawns a thread called `name`. After `abort_on_panic`, a panic in it aborts the process, because a store that has lost a
/// thread is worse than one that is down.
#[allow(clippy::disallowed_methods)] // This is the only place that spawns threads.
pub fn spawn<F, T>(name: &str, body: F) -> JoinHandle<T>
where
    F: FnOnce() -> T + Send + 'static,
    T: Send + 'static,
{
    assert!(
        name.len() <= 15,
        "thread name {name:?} is longer than the 15 bytes that Linux keeps"
    );
    Builder::new()
        .name(name.to_owned())
        .spawn(body)
        .expect("the system refuses another thread")
}

/// Makes a panic on any thread abort the process after it flushes the log and prints the usual message. Binaries call this
/// once at startup.
pub fn abort_on_panic() {
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        // Printing blocks on a full pipe. Nothing unparks this thread.
        let _watchdog = Builder::new().name("panic".to_owned()).spawn(|| {
            std::thread::park_timeout(PANIC_TIMEOUT);
            std::process::abort();
        });
        crate::log::flush();
        usual(info);
        std::process::abort();
    }));
}
