//! One budget for the Raft logs of all regions on a store, for their files and for the memory of their index.
//!
//! # Problem
//!
//! A leader keeps the entries that an absent follower lacks, so that a restart costs no snapshot. Each region has a limit, but the
//! sum of those limits is far more than a disk holds.
//!
//! # Rules
//!
//! After each purge, the store compares the log with its budget:
//!
//! | The log takes | What is compacted |
//! |---|---|
//! | Half of it | The entries that no follower needs, in the regions that hold the oldest files |
//! | Three quarters, or the disk is about to reject writes | The same in all regions. Large logs also give up absent followers |
//! | All of it | All logs give up absent followers. Large logs also give up those that wait for [their turn](super::catch_up) |
//! | All of it, at three purges in a row | Everything that is applied, also if a slow follower needs it |
//!
//! Giving up a follower costs one snapshot however long its log was, so small logs keep their entries longest. Every step is safe,
//! because a peer compacts only what its engine has synced.
//!
//! # Example
//!
//! The budget is 4 GiB, and a store is down. At 3 GiB, 1,000 regions have entries. Those with more than 1 MiB give up their absent
//! follower, which leaves at most 1 GiB. When the store returns, only they send it snapshots.

use std::time::Duration;

use base::{MonoTime, RegionId};

use crate::log::{self, RaftLog, Usage};
use crate::peer::{Event, LogSize};

/// The bounds of the budget, in purge thresholds. Up to one threshold and a few files hold only garbage.
const THRESHOLDS_MIN: u64 = 3;
const THRESHOLDS_MAX: u64 = 16;
/// The log takes at most one part in this many of the space that it could get. A purge copies entries before it frees their files.
const ROOM_PARTS: u64 = 3;
/// The memory of one entry in the log's index.
const INDEX_BYTES: u64 = 64;
/// A compaction frees its files only at the next purge, so fewer would not show that it was too little.
const OVERRUNS_MAX: u32 = 3;
/// The entries of all logs are counted this often while as many are written as the budget allows.
const CENSUSES_PER_BUDGET: u64 = 8;
/// `raft-engine` copies the entries that have held the oldest files at ten purges in a row. Nine such pauses outlast the minute
/// for which a follower keeps its entries. Without them, a busy follower would write most entries twice.
const PURGE_PAUSE: Duration = Duration::from_secs(8);

/// What the log of a store may use.
#[derive(Clone, Copy, Debug)]
pub struct Allowance {
    /// The log keeps this much garbage before it frees any.
    pub threshold_bytes: u64,
    /// The disk space that is left until the store rejects writes.
    pub spare_bytes: u64,
    pub memory_bytes: u64,
}

#[derive(Default)]
pub struct LogBudget {
    /// The consecutive checks at which the log has exceeded its budget.
    overruns: u32,
    census: Option<Census>,
    purges_paused_until: MonoTime,
}

/// The result of the last visit of all logs.
#[derive(Clone, Copy)]
struct Census {
    entries: u64,
    /// [`Usage::appended`] just before it.
    appended: u64,
}

impl Allowance {
    /// Returns the budget of a log whose files take `used_bytes`.
    pub fn budget(&self, used_bytes: u64) -> LogSize {
        let [least, most] = [THRESHOLDS_MIN, THRESHOLDS_MAX].map(|times| self.threshold_bytes.max(1).saturating_mul(times));
        LogSize {
            bytes: (used_bytes.saturating_add(self.spare_bytes) / ROOM_PARTS).clamp(least, most),
            entries: (self.memory_bytes / INDEX_BYTES).max(1),
        }
    }
}

impl LogBudget {
    /// Purges the log. While entries hold its oldest files and the budget has room for them, most calls only measure it.
    pub fn purge(&mut self, log: &dyn RaftLog, now: MonoTime) -> log::Result<Option<Usage>> {
        if now < self.purges_paused_until {
            return log.usage();
        }
        let usage = log.purge()?;
        if usage.as_ref().is_some_and(|usage| !usage.oldest.is_empty()) {
            self.purges_paused_until = now + PURGE_PAUSE;
        }
        Ok(usage)
    }

    /// Returns the events that bring the log within its budget. `usage` is the result of a purge.
    pub fn check(&mut self, log: &dyn RaftLog, usage: &Usage, allowance: Allowance) -> Vec<(RegionId, Event)> {
        let budget = allowance.budget(usage.bytes);
        let quarters_with = |entries: u64| (4 * usage.bytes / budget.bytes).max(4 * entries / budget.entries);
        let is_cramped = allowance.spare_bytes < allowance.threshold_bytes && usage.bytes > allowance.threshold_bytes;
        // Only the steps that concern all logs need their list. For the others, a close upper bound of the entries is enough.
        let bound = self.census.and_then(|census| {
            let added = usage.appended.checked_sub(census.appended)?;
            (added <= budget.entries / CENSUSES_PER_BUDGET).then_some(census.entries + added)
        });
        let (quarters, logs) = match bound.map(quarters_with) {
            Some(quarters @ 0..=2) if !is_cramped => (quarters, Vec::new()),
            _ => {
                let (logs, appended) = (log.lengths(), usage.appended);
                let entries = logs.iter().map(|(_, entries)| entries).sum();
                self.census = Some(Census { entries, appended });
                (quarters_with(entries), logs)
            }
        };
        self.overruns = if quarters >= 4 { self.overruns.saturating_add(1) } else { 0 };
        if quarters < 2 && !is_cramped {
            return Vec::new();
        }
        self.purges_paused_until = MonoTime::default();
        let share = |total: u64| total / 4 / logs.len().max(1) as u64;
        let share = LogSize {
            bytes: share(budget.bytes),
            entries: share(budget.entries),
        };
        if quarters == 2 && !is_cramped {
            return usage.oldest.iter().map(|region| (*region, Event::TrimLog)).collect();
        }
        let event = || match quarters {
            _ if self.is_exhausted() => Event::DiscardLog,
            0..=3 => Event::LimitLog(share),
            4.. => Event::CutLog(share),
        };
        logs.iter().map(|(region, _)| (*region, event())).collect()
    }

    /// Returns true if giving up the absent followers has not been enough.
    pub fn is_exhausted(&self) -> bool {
        self.overruns >= OVERRUNS_MAX
    }
}

#[cfg(test)]
mod tests {
    use base::ByteSize;

    use super::*;
    use crate::log::{EngineLog, Entry, LogConfig, MemLog, RaftWrite};

    const ROOMY: Allowance = Allowance {
        threshold_bytes: 100,
        spare_bytes: u64::MAX,
        memory_bytes: 1 << 20,
    };

    /// Checks a log of two regions with ten entries each.
    fn check(budget: &mut LogBudget, bytes: u64, allowance: Allowance) -> String {
        let (log, entry) = (MemLog::new(), |index| Entry {
            index,
            ..Entry::default()
        });
        let write = |id| RaftWrite {
            region: RegionId(id),
            entries: (1..=10).map(entry).collect(),
            ..RaftWrite::default()
        };
        log.write(&[write(1), write(2)], true).unwrap();
        let usage = Usage {
            bytes,
            oldest: vec![RegionId(2)],
            appended: 20,
        };
        let describe = |(region, event)| match event {
            Event::TrimLog => format!("trim {region}"),
            Event::LimitLog(share) => format!("limit {region} to {}", share.bytes),
            Event::CutLog(share) => format!("cut {region} to {}", share.bytes),
            _ => format!("discard {region}"),
        };
        Vec::from_iter(budget.check(&log, &usage, allowance).into_iter().map(describe)).join(", ")
    }

    #[test]
    fn more_is_given_up_as_the_log_grows() {
        let mut budget = LogBudget::default();
        for (bytes, expected) in [
            (799, ""),
            (800, "trim 2"),
            (1200, "limit 1 to 200, limit 2 to 200"),
            (1600, "cut 1 to 200, cut 2 to 200"),
            (1600, "cut 1 to 200, cut 2 to 200"),
            (1600, "discard 1, discard 2"),
            (100, ""),
            (1600, "cut 1 to 200, cut 2 to 200"),
        ] {
            assert_eq!(check(&mut budget, bytes, ROOMY), expected);
        }
    }

    /// A follower fills a file every two seconds, and every 30 s compacts what it had 30 s before. Returns whether a purge has
    /// copied entries.
    fn copies_entries(allowance: Allowance) -> bool {
        let (dir, mut budget) = (tempfile::tempdir().unwrap(), LogBudget::default());
        let config = LogConfig {
            file_size: ByteSize::kib(4),
            purge_threshold: ByteSize::kib(32),
        };
        let log = EngineLog::open(dir.path(), &config, Box::new(|error| panic!("{error}"))).unwrap();
        let entry = |index| Entry {
            index,
            data: vec![1; 100].into(),
            ..Entry::default()
        };
        let copies = || std::fs::read(dir.path().join("0000000000000001.rewrite")).ok();
        let before = copies().unwrap();
        for file in 0..45_u64 {
            let write = RaftWrite {
                region: RegionId(1),
                entries: (1..=40).map(|n| entry(40 * file + n)).collect(),
                compact_to: file.is_multiple_of(15).then(|| 40 * file.saturating_sub(15)),
                ..RaftWrite::default()
            };
            log.write(&[write], false).unwrap();
            let usage = budget.purge(&log, MonoTime::default() + Duration::from_secs(2 * file));
            budget.check(&log, &usage.unwrap().unwrap(), allowance);
        }
        copies() != Some(before)
    }

    #[test]
    fn a_busy_follower_writes_its_entries_once_unless_space_is_short() {
        let allowance = |spare_bytes| Allowance {
            threshold_bytes: 32 << 10,
            spare_bytes,
            ..ROOMY
        };
        assert!(!copies_entries(allowance(u64::MAX)));
        assert!(copies_entries(allowance(0)));
    }

    #[test]
    fn the_logs_are_visited_only_after_many_writes() {
        let (mut budget, log) = (LogBudget::default(), MemLog::new());
        let mut counted_at = |appended| {
            let usage = Usage {
                appended,
                ..Usage::default()
            };
            assert!(budget.check(&log, &usage, ROOMY).is_empty());
            budget.census.unwrap().appended
        };
        assert_eq!([0, 1, 2048, 2049, 2050].map(&mut counted_at), [0, 0, 0, 2049, 2049]);
    }

    #[test]
    fn a_small_log_yields_to_a_filling_disk_and_to_its_memory_limit() {
        for (bytes, spare_bytes, memory_bytes) in [(400, 800, 1 << 20), (101, 99, 1 << 20), (0, u64::MAX, 20 * INDEX_BYTES)] {
            let allowance = Allowance {
                spare_bytes,
                memory_bytes,
                ..ROOMY
            };
            assert!(
                check(&mut LogBudget::default(), bytes, allowance).contains(" to "),
                "{allowance:?}"
            );
        }
    }
}
