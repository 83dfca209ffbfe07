//! How far an engine's background work is behind its writes. A store uses this to slow writes down before the engine stalls.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// A measure of pending work, with its limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    pub current: u64,
    /// An engine that keeps up stays at or below this.
    pub normal: u64,
    /// Writes should have stopped at this.
    pub limit: u64,
}

impl Backlog {
    /// Returns 0 up to `normal`, and rises linearly to 1 at `limit`.
    pub fn severity(&self) -> f64 {
        let range = self.limit.saturating_sub(self.normal).max(1);
        (self.current.saturating_sub(self.normal) as f64 / range as f64).min(1.0)
    }
}

/// The result of [`Engine::pressure`](crate::Engine::pressure). The fields can be from different moments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pressure {
    /// The bytes that compactions must rewrite until every level is within its target. The engine does not stall at the limit.
    pub debt_bytes: Backlog,
    /// The largest number of level 0 runs in any column family. The engine stalls at the limit.
    pub level0_runs: Backlog,
    /// The bytes in the active memtables. They exceed `normal` only while the sealed ones are being flushed. The engine stalls
    /// at the limit.
    pub memtable_bytes: Backlog,
    /// The memtable bytes that writes have added since the engine was opened: keys, values and an overhead for each change.
    pub written_bytes: u64,
    /// The part of `written_bytes` that has been flushed.
    pub flushed_bytes: u64,
    /// The stored bytes that compactions have read since the engine was opened. It has the unit of `debt_bytes`.
    pub compacted_bytes: u64,
}

impl Pressure {
    /// The highest [severity](Backlog::severity) of the three backlogs.
    pub fn severity(&self) -> f64 {
        let backlogs = [self.debt_bytes, self.level0_runs, self.memtable_bytes];
        backlogs.iter().map(Backlog::severity).fold(0.0, f64::max)
    }
}

/// A [`Backlog`] that is read without a lock.
#[derive(Default)]
pub(crate) struct SharedBacklog([AtomicU64; 3]);

impl SharedBacklog {
    pub fn set(&self, backlog: Backlog) {
        for (field, value) in self.0.iter().zip([backlog.current, backlog.normal, backlog.limit]) {
            field.store(value, Relaxed);
        }
    }

    pub fn get(&self) -> Backlog {
        let [current, normal, limit] = self.0.each_ref().map(|field| field.load(Relaxed));
        Backlog { current, normal, limit }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn severity_rises_from_the_normal_size_to_the_limit() {
        let severity = |current| {
            let (normal, limit) = (20, 36);
            Backlog { current, normal, limit }.severity()
        };
        assert_eq!([0, 20, 28, 36, 99].map(severity), [0.0, 0.0, 0.5, 1.0, 1.0]);
        assert_eq!(Pressure::default().severity(), 0.0);
    }
}
