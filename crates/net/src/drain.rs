//! Waits for a leader transfer during a graceful shutdown.

use std::time::Duration;

use base::MonoTime;

/// How long one successor may take before the next is asked: a few round trips and syncs, on a busy machine.
const PATIENCE: Duration = Duration::from_millis(700);
/// Between two looks whether it took over.
const PAUSE: Duration = Duration::from_millis(5);

/// Whether something comes true within the time that one transfer may take.
pub async fn soon(is_true: impl Fn() -> bool) -> bool {
    let deadline = MonoTime::now() + PATIENCE;
    while !is_true() {
        if MonoTime::now() >= deadline {
            return false;
        }
        tokio::time::sleep(PAUSE).await;
    }
    true
}
