//! The keys at which compactions prefer to start a new SST. See [`Engine::set_boundaries`](crate::Engine::set_boundaries).

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::sst::Output;
use crate::Result;

#[derive(Default)]
pub struct Boundaries(Mutex<Arc<Vec<Bytes>>>);

/// Follows ascending keys through the boundaries.
pub struct BoundaryCursor {
    keys: Arc<Vec<Bytes>>,
    next: usize,
    /// True if the open file started between two boundaries.
    is_tail: bool,
}

impl Boundaries {
    pub fn set(&self, mut keys: Vec<Bytes>) {
        keys.sort();
        // The previous list is freed after the lock is released.
        let _previous = std::mem::replace(&mut *self.0.lock(), Arc::new(keys));
    }

    /// Starts before the boundaries at or after `start`.
    pub fn cursor(&self, start: &[u8]) -> BoundaryCursor {
        let keys = self.0.lock().clone();
        let next = keys.partition_point(|boundary| **boundary < *start);
        BoundaryCursor {
            keys,
            next,
            is_tail: true,
        }
    }
}

impl BoundaryCursor {
    /// Moves to `key`, and returns the last boundary at or before it, or else the empty key.
    pub fn interval_of(&mut self, key: &[u8]) -> &[u8] {
        self.pass(key);
        self.keys[..self.next].last().map_or(&[], |boundary| boundary)
    }

    /// Ends the open file if a boundary is after the previous key, and at or before `key`. A small file continues if it
    /// started at a boundary, so that small regions share files.
    #[inline]
    pub fn cut_before(&mut self, key: &[u8], output: &mut Output<'_>) -> Result<()> {
        if self.pass(key) {
            if std::mem::take(&mut self.is_tail) || !output.is_file_small() {
                output.finish_file()?;
            }
        } else {
            self.is_tail |= output.is_between_files();
        }
        Ok(())
    }

    /// Passes the boundaries up to and including `key`. Returns true if there were any.
    #[inline]
    fn pass(&mut self, key: &[u8]) -> bool {
        let rest = &self.keys[self.next..];
        let has_passed = rest.first().is_some_and(|next| **next <= *key);
        if has_passed {
            self.next += rest.partition_point(|boundary| **boundary <= *key);
        }
        has_passed
    }
}
