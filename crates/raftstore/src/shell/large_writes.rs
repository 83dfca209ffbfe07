//! Makes large writes wait until the [budget for Raft entries](super::memory) has room for them.
//!
//! client-go sleeps for over a second after a "busy" error, while the memory is usually free again within milliseconds. A waiting
//! write takes no memory beyond that of its request, which has its own budget.
//!
//! Writes are admitted in order of arrival. A region also has a limit of its own, below the one at which Raft drops proposals, and
//! its writes hold up no others while they wait for that. A write that has [waited too long](memory_wait) is rejected as busy.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::thread::JoinHandle;

use base::{ByteSize, MonoTime, RegionId};
use engine::kv::{Context, Error, Modify, Reply, memory_wait};
use parking_lot::{Condvar, Mutex};

use super::{Shared, memory};
use crate::peer::Event;
use crate::{command, metrics};

/// Further writes are rejected as busy.
const WAITING_MAX: usize = 4096;
/// A region's limit, in units of `raft.entry-max`. Raft allows eight, which leaves room for the last large write and small ones.
const REGION_ENTRIES_MAX: u64 = 6;

/// The arguments of [`Kv::write`](engine::kv::Kv::write).
pub(super) struct Write {
    pub ctx: Context,
    pub changes: Vec<Modify>,
    pub deadline: MonoTime,
    pub reply: Reply<()>,
}

pub(super) struct LargeWrites {
    bytes_max: u64,
    region_bytes_max: u64,
    /// No reply is called or dropped under this lock.
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The size of the admitted writes.
    bytes: u64,
    by_region: BTreeMap<RegionId, u64>,
    waiting: VecDeque<Waiting>,
    is_closed: bool,
}

struct Waiting {
    write: Write,
    bytes: u64,
    until: MonoTime,
}

/// Counts a write until it is dropped.
struct Share {
    owner: Arc<LargeWrites>,
    region: RegionId,
    bytes: u64,
}

/// Starts the thread that submits the waiting writes. The threads that free their memory may hold any lock.
pub(super) fn start(shared: Arc<Shared>) -> JoinHandle<()> {
    base::thread::spawn("raft-admit", move || {
        while let Some(write) = shared.large_writes.wait_for_next() {
            match shared.full_store(&write.ctx, &write.changes) {
                Some(store) => (write.reply)(Err(Error::DiskFull { store: store.0 })),
                None => shared.send_write(write),
            }
        }
    })
}

impl Shared {
    /// Passes a write to its peer, at once or when there is memory for it.
    pub(super) fn submit_write(&self, write: Write) {
        if let Some(write) = self.large_writes.admit(write) {
            self.send_write(write);
        }
    }

    fn send_write(&self, write: Write) {
        let region = write.ctx.region;
        let event = Event::Write {
            ctx: write.ctx,
            changes: write.changes,
            deadline: write.deadline,
            reply: write.reply,
        };
        self.send_request(region, event);
    }
}

impl LargeWrites {
    pub fn new(entry_memory: ByteSize, entry_max: ByteSize) -> Arc<LargeWrites> {
        Arc::new(LargeWrites {
            bytes_max: entry_memory.0 / 4,
            region_bytes_max: REGION_ENTRIES_MAX * entry_max.0,
            state: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    /// Rejects the waiting writes, and ends the thread.
    pub fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_one();
    }

    /// Returns the write if it may proceed now. Otherwise queues or rejects it.
    fn admit(self: &Arc<Self>, write: Write) -> Option<Write> {
        let bytes = memory::counted(write.changes.iter().map(command::weight).sum());
        if bytes == 0 {
            return Some(write);
        }
        let mut state = self.state.lock();
        if self.fits(&state, &write) && !state.waiting.iter().any(|earlier| self.fits(&state, &earlier.write)) {
            return Some(self.count(&mut state, write, bytes));
        }
        if state.waiting.len() >= WAITING_MAX || state.is_closed {
            drop(state);
            reject(write);
            return None;
        }
        let now = MonoTime::now();
        let until = now + memory_wait(now, write.deadline);
        state.waiting.push_back(Waiting { write, bytes, until });
        self.changed.notify_one();
        None
    }

    /// Blocks until a waiting write may proceed, and meanwhile rejects those whose time is up. Returns `None` once closed.
    fn wait_for_next(self: &Arc<Self>) -> Option<Write> {
        loop {
            let (mut state, now) = (self.state.lock(), MonoTime::now());
            let is_late = |waiting: &Waiting| state.is_closed || waiting.until <= now;
            let is_due = |waiting: &Waiting| is_late(waiting) || self.fits(&state, &waiting.write);
            if let Some(index) = state.waiting.iter().position(is_due) {
                let is_rejected = is_late(&state.waiting[index]);
                let Waiting { write, bytes, .. } = state.waiting.remove(index).expect("the index was just found");
                if !is_rejected {
                    return Some(self.count(&mut state, write, bytes));
                }
                drop(state);
                reject(write);
            } else if let Some(until) = state.waiting.iter().map(|waiting| waiting.until).min() {
                self.changed.wait_for(&mut state, until.since(now));
            } else if state.is_closed {
                return None;
            } else {
                self.changed.wait(&mut state);
            }
        }
    }

    fn fits(&self, state: &State, write: &Write) -> bool {
        let is_below_limit = |bytes: &u64| *bytes < self.region_bytes_max;
        state.bytes < self.bytes_max && state.by_region.get(&write.ctx.region).is_none_or(is_below_limit)
    }

    /// Counts the write until its reply is called or dropped.
    fn count(self: &Arc<Self>, state: &mut State, write: Write, bytes: u64) -> Write {
        let (owner, region, reply) = (self.clone(), write.ctx.region, write.reply);
        state.bytes += bytes;
        *state.by_region.entry(region).or_default() += bytes;
        let share = Share { owner, region, bytes };
        let reply: Reply<()> = Box::new(move |outcome| {
            drop(share);
            reply(outcome)
        });
        Write { reply, ..write }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let state = &mut *self.owner.state.lock();
        state.bytes -= self.bytes;
        let of_region = state.by_region.get_mut(&self.region).expect("the share was counted");
        *of_region -= self.bytes;
        if *of_region == 0 {
            state.by_region.remove(&self.region);
        }
        if !state.waiting.is_empty() {
            self.owner.changed.notify_one();
        }
    }
}

fn reject(write: Write) {
    metrics::MEMORY_REJECTIONS.with_label_values(&["write"]).inc();
    let reason = "too many large writes are in flight";
    (write.reply)(Err(Error::Busy { reason }));
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn write(region: u64, kib: usize) -> Write {
        let (cf, key, value) = (engine::Cf::Default, "k".into(), vec![0_u8; kib << 10].into());
        Write {
            ctx: engine::kv::memory::context(region),
            changes: vec![Modify::Put { cf, key, value }],
            deadline: MonoTime::now() + Duration::from_secs(60),
            reply: Box::new(drop),
        }
    }

    /// The store's limit is 100 KiB, and a region's 60 KiB.
    fn queue() -> Arc<LargeWrites> {
        LargeWrites::new(ByteSize(400 << 10), ByteSize(10 << 10))
    }

    #[test]
    fn writes_wait_in_order_and_not_for_another_region() {
        let queue = queue();
        let next_region = || queue.wait_for_next().map(|write| write.ctx.region.0);
        let first = queue.admit(write(1, 70)).expect("one write may exceed a limit");
        assert!(queue.admit(write(1, 10)).is_none());
        let second = queue.admit(write(2, 70)).expect("only region 1 is at its limit");
        assert!(queue.admit(write(3, 10)).is_none());
        assert!(queue.admit(write(1, 1)).is_some(), "small writes never wait");
        (second.reply)(Ok(()));
        assert!(queue.admit(write(4, 10)).is_none(), "an earlier write comes first");
        assert_eq!([next_region(), next_region()], [Some(3), Some(4)]);
        drop(first);
        assert_eq!(next_region(), Some(1));
        assert!(queue.state.lock().by_region.is_empty());
    }

    #[test]
    fn a_write_is_rejected_as_busy_after_half_of_its_time() {
        let (queue, (sender, outcomes)) = (queue(), crossbeam_channel::unbounded());
        let (_first, closing) = (queue.admit(write(1, 100)), queue.clone());
        let hurried = Write {
            deadline: MonoTime::now() + Duration::from_millis(20),
            reply: Box::new(move |outcome| {
                sender.send(outcome).expect("the test listens");
                closing.close();
            }),
            ..write(2, 10)
        };
        assert!(queue.admit(write(2, 10)).is_none() && queue.admit(hurried).is_none());
        assert!(queue.wait_for_next().is_none());
        assert!(matches!(outcomes.try_recv(), Ok(Err(Error::Busy { .. }))));
    }
}
