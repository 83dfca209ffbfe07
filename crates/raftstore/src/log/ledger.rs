//! Decides whether a store's Raft log is older than one that the store has reported.
//!
//! A store regularly syncs a *mark* to its Raft log, and only then reports it. PD and the other stores keep the latest mark as
//! their *record*. A crash cannot lose a synced mark, so a store that lacks a record has lost synced data.
//!
//! A mark is a run, which is new at each start, and a count within the run. The ledger lists the last mark of each recent run.
//!
//! # Example
//!
//! A disk is copied at mark 7.40, and the store continues to 7.90. The copy starts run 8, so its ledger is `[7.40, 8.1]`. It
//! lacks the record 7.90 however long it runs and however often it restarts. A single counter would soon pass the record.

use std::collections::BTreeSet;

use base::StoreId;
use proto::ferrite_rescue as wire;
use proto::metapb::LogMark;

/// Older runs are forgotten, and a record of one proves nothing.
const RUNS_MAX: usize = 64;

/// A store's own marks, and its records of the other stores.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ledger(pub wire::Ledger);

/// Returns true if `mark` was made after `record`.
pub fn is_later(mark: LogMark, record: Option<LogMark>) -> bool {
    record.is_none_or(|record| (mark.run, mark.count) > (record.run, record.count))
}

impl Ledger {
    pub fn latest(&self) -> LogMark {
        self.0.runs.last().copied().unwrap_or_default()
    }

    /// Returns true if the store is known to have lost synced data, and has not quarantined its peers yet.
    pub fn is_behind(&self) -> bool {
        self.0.is_behind
    }

    pub fn set_behind(&mut self) {
        self.0.is_behind = true;
    }

    /// Returns true if the store has once synced `record`, and its log does not have it.
    pub fn lacks(&self, record: LogMark) -> bool {
        let has_record = |last: &LogMark| last.run == record.run && last.count >= record.count;
        record.run >= self.0.first_run && !self.0.runs.iter().any(has_record)
    }

    /// Starts a run at the timestamp `now`. `records` are those that others have of this store. If the store is behind, returns
    /// true, and the caller must make a quarantine durable before it saves the ledger.
    pub fn start_run(&mut self, now: u64, records: &[LogMark]) -> bool {
        let is_behind = self.is_behind() || records.iter().any(|record| self.lacks(*record));
        // Timestamps can go back if PD was rolled back too.
        let known = records.iter().chain(&self.0.runs);
        let run = known.map(|mark| mark.run.saturating_add(1)).fold(now, u64::max);
        if is_behind {
            // The quarantine answers for all earlier runs.
            (self.0.runs, self.0.first_run, self.0.is_behind) = (Vec::new(), run, false);
        }
        if self.0.runs.len() >= RUNS_MAX {
            self.0.first_run = self.0.runs.remove(0).run + 1;
        }
        self.0.runs.push(LogMark { run, count: 0 });
        is_behind
    }

    /// Makes the next mark. It must be synced before it is reported.
    pub fn advance(&mut self) {
        if let Some(last) = self.0.runs.last_mut() {
            last.count += 1;
        }
    }

    pub fn record_of(&self, store: StoreId) -> Option<LogMark> {
        self.0.records.get(&store.0).copied()
    }

    /// Updates the record of another store from its ledger. A record that the store lacks is evidence, and stays.
    pub fn observe(&mut self, store: StoreId, theirs: &Ledger) {
        let record = self.record_of(store);
        if is_later(theirs.latest(), record) && !record.is_some_and(|record| theirs.lacks(record)) {
            self.0.records.insert(store.0, theirs.latest());
        }
    }

    /// Drops the records of removed stores.
    pub fn retain(&mut self, stores: &BTreeSet<StoreId>) {
        self.0.records.retain(|store, _| stores.contains(&StoreId(*store)));
    }
}

#[cfg(test)]
mod tests;
