//! Writes the changes of the index to the journal, and makes the store read-only after a failed sync.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{Inner, Store};
use crate::Error;
use crate::config::SyncMode;
use crate::error::ignore_disk_full;
use crate::journal::{Record, USED_COST};
use crate::marker::{self, End};
use crate::usage::Reservation;

impl Store {
    /// Returns once all published blobs are as durable as the sync mode requires.
    pub fn settle(&self) -> Result<(), Error> {
        let inner = &self.0.inner;
        inner.with_space(inner.config.space_wait, || inner.flush_all())
    }
}

impl Inner {
    pub(crate) fn check_poison(&self) -> Result<(), Error> {
        if self.poisoned.load(Ordering::Acquire) {
            Err(Error::Poisoned)
        } else {
            Ok(())
        }
    }

    /// Returns `result`. If it is a failed sync, the store becomes read-only.
    pub(crate) fn guard<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        if let Err(Error::Poisoned) = &result
            && !self.poisoned.swap(true, Ordering::AcqRel)
        {
            tracing::error!(dir = %self.config.dir.display(), "fsync failed; the store is read-only until it is restarted");
            // The page cache may now hold data that is not on disk.
            let _best_effort = marker::write(&self.config.dir, End::Lost);
        }
        result
    }

    pub(crate) fn flush(&self, number: u64) -> Result<(), Error> {
        self.guard(self.journal.flush(number))
    }

    /// Returns once all published blobs are as durable as the sync mode requires.
    pub(crate) fn flush_all(&self) -> Result<(), Error> {
        self.flush(self.journal.last())
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.config.sync == SyncMode::Always
    }

    /// Writes the recent uses to the journal, so that a kill loses little of the eviction order. Skips them if there is no space.
    pub(crate) fn journal_uses(&self) -> Result<(), Error> {
        let mut reservation = Reservation::none(&self.usage);
        let number = {
            let mut state = self.state.lock();
            let keys = std::mem::take(&mut state.uses);
            let has_space = reservation.grow(keys.len() as u64 * USED_COST, Duration::ZERO).is_ok();
            let mut number = 0;
            for key in keys {
                state.index.update(&key, |entry| entry.set_use_queued(false));
                if let Some(entry) = state.index.get(&key).filter(|_| has_space) {
                    number = self.journal.queue(&Record::Used(key, entry.used_at));
                }
            }
            number
        };
        // The flush counts the written bytes, and the reservation is released afterwards.
        ignore_disk_full(self.flush(number))
    }

    /// Returns all entries as snapshot records, in chunks. Each chunk is read atomically.
    pub(crate) fn records(&self) -> impl Iterator<Item = Vec<Record>> {
        const CHUNK: u32 = 1024;
        let spaces = self.state.lock().spaces.records();
        let mut start = Some(0);
        let chunks = std::iter::from_fn(move || {
            let from = start?;
            let (entries, more) = self.state.lock().index.chunk(from, CHUNK);
            start = more.then_some(from + CHUNK);
            Some(entries.into_iter().map(Record::Put).collect())
        });
        std::iter::once(spaces).chain(chunks)
    }
}
