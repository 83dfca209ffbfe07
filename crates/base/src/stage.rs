//! The stages in which a request waits, for execution details and the slow-request log.

use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Waits for admission, or backs off from a full queue.
    Queue,
    /// Waits for PD to issue or confirm a timestamp.
    Tso,
    /// Waits for earlier requests on the same keys.
    Latch,
    /// Waits for another transaction's lock.
    LockWait,
    /// Waits for a consistent snapshot, which takes a ReadIndex round without a lease.
    Snapshot,
    /// Is queued or runs in the read pool.
    ReadPool,
    /// Waits until Raft has synced, committed and applied its write.
    Replicate,
    /// Is in the transaction scheduler, which reports the other stages only when the command completes.
    Scheduler,
}

/// In the order of the variants.
const NAMES: [&str; 8] = [
    "queue",
    "tso",
    "latch",
    "lock_wait",
    "snapshot",
    "read_pool",
    "replicate",
    "scheduler",
];

/// Time per stage. Every request carries one, so it stores microseconds, which saturate after an hour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StageTimes([u32; NAMES.len()]);

impl StageTimes {
    pub fn add(&mut self, stage: Stage, time: Duration) {
        let micros = &mut self.0[stage as usize];
        *micros = micros.saturating_add(u32::try_from(time.as_micros()).unwrap_or(u32::MAX));
    }

    pub fn get(&self, stage: Stage) -> Duration {
        Duration::from_micros(self.0[stage as usize].into())
    }

    /// Replaces the time in `stage` with a finer breakdown.
    pub fn refine(&mut self, stage: Stage, parts: StageTimes) {
        self.0[stage as usize] = 0;
        for (micros, part) in self.0.iter_mut().zip(parts.0) {
            *micros = micros.saturating_add(part);
        }
    }

    /// The stages that took any time, by name.
    pub fn named(self) -> impl Iterator<Item = (&'static str, Duration)> {
        let used = NAMES.into_iter().zip(self.0).filter(|(_, micros)| *micros > 0);
        used.map(|(name, micros)| (name, Duration::from_micros(micros.into())))
    }
}
