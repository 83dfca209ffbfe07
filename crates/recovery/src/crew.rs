//! [`Crew`]: the helpers that PD runs for the coordinator of a log or a standby (RFC 40).

use std::cell::{Cell, RefCell};

/// The coordinator's heartbeats carry the request to PD, and bring the list of helpers back.
#[derive(Default)]
pub struct Crew {
    requested: Cell<Option<u32>>,
    helpers: RefCell<Vec<u64>>,
}

impl Crew {
    /// Asks for this many helpers. PD starts at most one on each other agent.
    pub fn request(&self, helpers: u32) {
        self.requested.set(Some(helpers));
    }

    /// Returns the IDs of the helpers' runs. One that has left this list never returns, but its process may only be paused.
    pub fn helpers(&self) -> Vec<u64> {
        self.helpers.borrow().clone()
    }

    pub(crate) fn requested(&self) -> Option<u32> {
        self.requested.get()
    }

    pub(crate) fn set_helpers(&self, mut ids: Vec<u64>) {
        ids.sort_unstable();
        self.helpers.replace(ids);
    }
}
