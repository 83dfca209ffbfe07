//! The wait of a client's blocking command, which a client on any thread can count or end.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A client counts as blocked while its command holds this.
#[derive(Debug, Default)]
pub struct Wait {
    end: Notify,
    is_error: AtomicBool,
}

/// The last [`Wait`] of a client.
#[derive(Debug, Default)]
pub struct Blocked(Mutex<Weak<Wait>>);

impl Wait {
    /// Makes the command reply as after a timeout, or with an error.
    pub fn end(&self, is_error: bool) {
        self.is_error.fetch_or(is_error, Ordering::SeqCst);
        self.end.notify_one();
    }

    /// Completes once [`Wait::end`] has been called. Only the command may wait for that.
    pub async fn ended(&self) {
        self.end.notified().await;
    }

    /// Returns true if the wait was ended with an error.
    pub fn is_error(&self) -> bool {
        self.is_error.load(Ordering::SeqCst)
    }
}

impl Blocked {
    /// Starts a wait, which lasts until the result is dropped.
    pub fn begin(&self) -> Arc<Wait> {
        let wait = Arc::new(Wait::default());
        *self.0.lock() = Arc::downgrade(&wait);
        wait
    }

    pub fn is_waiting(&self) -> bool {
        self.0.lock().strong_count() > 0
    }

    /// Ends the wait, and returns true if there was one.
    pub fn unblock(&self, is_error: bool) -> bool {
        let wait = std::mem::take(&mut *self.0.lock()).upgrade();
        wait.inspect(|wait| wait.end(is_error)).is_some()
    }
}
