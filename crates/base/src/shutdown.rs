//! A process-wide shutdown flag.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A flag that is shared by its clones and is never reset.
#[derive(Clone, Debug, Default)]
pub struct Shutdown(Arc<AtomicBool>);

impl Shutdown {
    /// Requests the shutdown.
    pub fn stop(&self) {
        self.0.store(true, Ordering::Release);
    }

    /// Returns whether a shutdown was requested.
    pub fn is_stopped(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}
