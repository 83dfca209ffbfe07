//! Waits for a leader transfer during a graceful shutdown.

use std::time::Duration;

use base::MonoTime;

/// The timeout of one leader transfer before the next candidate is tried. It allows a few round trips and syncs on a busy
/// machine.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(700);
/// The interval between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Polls `is_true`, and returns false if it does not hold within the timeout of one transfer.
pub async fn poll_until(is_true: impl Fn() -> bool) -> bool {
    let deadline = MonoTime::now() + TRANSFER_TIMEOUT;
    while !is_true() {
        if MonoTime::now() >= deadline {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}
