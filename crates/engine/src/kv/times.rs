//! Where a replicated write spent its time.
//!
//! The times accompany the [`Reply`](super::Reply) of a write in a thread-local, so that a caller that does not need them pays
//! nothing. The writes of one Raft entry share them.

use std::cell::Cell;
use std::ops::AddAssign;
use std::time::Duration;

use base::MonoTime;

thread_local!(static CURRENT: Cell<Option<WriteTimes>> = const { Cell::new(None) });

/// When a write reached each stage of replication. All times are zero if they are unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteTimes {
    pub proposed: MonoTime,
    /// When the leader's own log was synced, or `committed` if the followers were faster.
    pub synced: MonoTime,
    pub committed: MonoTime,
    pub apply_started: MonoTime,
    pub applied: MonoTime,
}

/// The durations of a write's stages. `sync` overlaps `commit`, and the others add up to the whole write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteStages {
    pub propose_wait: Duration,
    /// From the proposal until the leader's log was synced.
    pub sync: Duration,
    /// From the proposal until a quorum had synced it.
    pub commit: Duration,
    pub apply_wait: Duration,
    pub apply: Duration,
}

impl AddAssign for WriteStages {
    fn add_assign(&mut self, other: WriteStages) {
        self.propose_wait += other.propose_wait;
        self.sync += other.sync;
        self.commit += other.commit;
        self.apply_wait += other.apply_wait;
        self.apply += other.apply;
    }
}

impl WriteTimes {
    /// Returns the times of the write whose reply is running on this thread.
    pub fn current() -> WriteTimes {
        CURRENT.get().unwrap_or_default()
    }

    /// Runs the reply of a write that has these times.
    pub fn scope(self, reply: impl FnOnce()) {
        let outer = CURRENT.replace(Some(self));
        reply();
        CURRENT.set(outer);
    }

    /// Returns the stages of a write that was passed to [`Kv::write`](super::Kv::write) at `submitted`.
    pub fn stages(self, submitted: MonoTime) -> WriteStages {
        // A reply can submit another write, which may fail at once and then sees the times of the first.
        if self.proposed == MonoTime::default() || self.applied < submitted {
            return WriteStages::default();
        }
        WriteStages {
            propose_wait: self.proposed.since(submitted),
            sync: self.synced.since(self.proposed),
            commit: self.committed.since(self.proposed),
            apply_wait: self.apply_started.since(self.committed),
            apply: self.applied.since(self.apply_started),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_reply_of_a_write_sees_its_stages() {
        let times = WriteTimes {
            proposed: MonoTime(11),
            synced: MonoTime(13),
            committed: MonoTime(14),
            apply_started: MonoTime(18),
            applied: MonoTime(23),
        };
        let nanos = |submitted| {
            let stages = WriteTimes::current().stages(MonoTime(submitted));
            [
                stages.propose_wait,
                stages.sync,
                stages.commit,
                stages.apply_wait,
                stages.apply,
            ]
            .map(|stage| stage.as_nanos())
        };
        times.scope(|| assert_eq!((nanos(10), nanos(30)), ([1, 2, 3, 4, 5], [0; 5])));
        assert_eq!(nanos(10), [0; 5]);
    }
}
