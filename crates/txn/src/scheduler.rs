//! [`Scheduler`]: runs commands, one at a time per key.
//!
//! The scheduler is a pure state machine. Its caller, the shell, takes snapshots, runs jobs, replicates writes, contacts the TSO
//! and the deadlock detector, and supplies the time. A command passes through these stages:
//!
//! ```text
//! admission -> latches -> snapshot -> job -> write -> response -> release of the latches
//! ```
//!
//! A store has several schedulers, each for some of its regions (`stripe`).
//!
//! The job runs the command's action outside of the scheduler's lock. A pessimistic lock request that meets another transaction's
//! lock gives up its latches and its admission quota, waits in the key's queue, and starts again when the lock is released. A
//! command that sweeps a region repeats the stages for each batch of keys. Atomic batches that wait for one latch share the
//! remaining stages (`group`). A prewrite that validates reads takes a timestamp and a second snapshot (`one_step`).
//!
//! Latches are held until replication responds, even if the client has gone, because no other command may read the keys while a
//! write is in flight. A write from a term that has ended is eventually reported with an unknown outcome. That is safe because
//! the next leader reads only after all earlier entries are applied or discarded. Each write carries the term of its snapshot, so
//! a store that loses and regains leadership cannot overwrite what other leaders wrote in between.

mod admission;
mod flow;
mod group;
mod invariants;
mod job;
mod latch;
mod lock_wait;
mod map;
mod memory;
mod one_step;
mod rollbacks;
mod stripe;
mod task;
mod wait_queue;
mod waiting;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::stage::StageTimes;
use base::{MonoTime, RegionId, Ts};
use bytes::Bytes;
use engine::kv::{self, Modify, SnapshotRef, WriteStages};
use proto::metapb::Region;

use crate::command::{Command, Output};
use crate::concurrency::ConcurrencyManager;
use crate::error::{Result, WaitFor};
use crate::metrics;
use crate::mvcc::ReadStats;
use crate::recent::Recent;

pub use group::CommitTimestampRequest;
pub use job::{Job, JobResult};
use latch::Latches;
use map::FastMap;
pub use memory::MemoryLockSnapshot;
use memory::MemoryLocks;
pub(crate) use memory::TermAndEpoch;
use stripe::Shared;
pub use stripe::stripe_of;
use task::Task;
use wait_queue::WaitQueues;

/// The interval at which a waiting request checks the lock again and resends its wait to the deadlock detector.
pub const WAIT_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The number of hints of each kind that a stripe remembers.
const HINTS_MAX: usize = 2048;

/// Identifies a command in flight within its stripe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TaskId(pub u64);

/// Called exactly once with the outcome, on any thread; must not block.
pub type Reply = Box<dyn FnOnce(Result<Output>, CommandDetails) + Send>;

/// Where a command spent its time, and what it read.
#[derive(Clone, Copy, Debug, Default)]
pub struct CommandDetails {
    pub waits: StageTimes,
    /// The time of its jobs.
    pub process: Duration,
    /// The parts of the time in which its writes were replicated.
    pub write: WriteStages,
    pub read: ReadStats,
}

/// An input to the scheduler.
pub enum Event {
    /// A client's command. It gets exactly one response in [`Effects::responses`], at the latest shortly after `deadline`.
    Submit {
        ctx: kv::Context,
        command: Arc<Command>,
        deadline: MonoTime,
        reply: Reply,
    },
    /// The response to [`Effects::snapshots`].
    Snapshot {
        task: TaskId,
        result: std::result::Result<SnapshotRef, kv::Error>,
    },
    /// The result of a job from [`Effects::jobs`].
    JobDone(JobResult),
    /// The response to [`Effects::writes`].
    Written {
        task: TaskId,
        result: std::result::Result<(), kv::Error>,
        stages: WriteStages,
    },
    /// The response to [`Effects::timestamps`]: a timestamp that the TSO issued after the request, or `None` if it did not
    /// respond.
    Timestamp { task: TaskId, ts: Option<Ts> },
    /// The response to [`Effects::commit_timestamps`], or `None` if the TSO did not respond.
    CommitTimestamps { task: TaskId, issued: Option<Ts> },
    /// The response to [`Effects::detect`] if the wait would close a cycle. It names no region, so every stripe gets it.
    Deadlock(Deadlock),
    /// From [`Effects::messages`]: a queued command was given its quota.
    Admitted { task: TaskId, bytes: u64 },
    /// From [`Effects::messages`]: a region of another stripe has this range, which may be new.
    RangeChanged(Arc<Region>),
    /// Ends a [`Command::Hold`] that has succeeded.
    Release { task: TaskId },
    /// The timer event, due no later than [`Effects::wake_at`].
    Tick,
}

/// The work that the shell must do after a step. Each list is in the order in which its items arose.
#[must_use] // dropping an effect loses a write or a response
#[derive(Default)]
pub struct Effects {
    /// Linearizable snapshots to take, now or later. Each must produce exactly one event, even if it fails.
    pub snapshots: Vec<(TaskId, kv::Context)>,
    /// Jobs to run with [`Job::run`], on any thread and outside of any lock.
    pub jobs: Vec<Job>,
    /// Writes to replicate. `ctx.term` restricts each to the leader that took the snapshot. Each must produce exactly one event
    /// when it has finished, and its latches are held until then.
    pub writes: Vec<WriteTask>,
    /// Requests for a TSO timestamp, which `max_ts` must reach before this leader's first async commit. Each must produce exactly
    /// one event.
    pub timestamps: Vec<TaskId>,
    /// Requests for the commit timestamps of atomic batches. Each must produce exactly one event.
    pub commit_timestamps: Vec<CommitTimestampRequest>,
    /// Messages for the deadlock detector. They may be lost.
    pub detect: Vec<Detect>,
    /// Responses to deliver with [`Response::send`], outside of any lock.
    pub responses: Vec<Response>,
    /// Events for other stripes, by index. They must not be lost.
    pub messages: Vec<(usize, Event)>,
    /// The command whose write in `writes` commits a transaction.
    pub committing: Option<Arc<Command>>,
    /// A command whose write has just removed locks, stored or in memory. Requests that met them can try again.
    pub unlocked: Option<Arc<Command>>,
    /// When the next [`Event::Tick`] is due. It replaces the previous value.
    pub wake_at: Option<MonoTime>,
}

/// Changes to replicate as one entry.
pub struct WriteTask {
    pub task: TaskId,
    pub ctx: kv::Context,
    pub changes: Vec<Modify>,
    pub deadline: MonoTime,
}

/// A response that is ready to be delivered to the client.
pub struct Response {
    reply: Reply,
    result: Result<Output>,
    details: CommandDetails,
}

impl Response {
    pub fn send(self) {
        (self.reply)(self.result, self.details);
    }
}

/// A message for the cluster's deadlock detector.
#[derive(Clone, Debug, PartialEq)]
pub enum Detect {
    /// Adds a wait. It is resent periodically, because the detector may have moved or lost it.
    Wait(WaitFor),
    /// Removes a wait that has ended.
    CleanUpWait(WaitFor),
}

/// A wait that would close a cycle.
#[derive(Clone, Debug, PartialEq)]
pub struct Deadlock {
    pub wait: WaitFor,
    /// The hash of the key that the waiter holds and another transaction in the cycle waits for.
    pub deadlock_key_hash: u64,
    /// That key, as a user key.
    pub deadlock_key: Bytes,
    /// The edges from the holder back to the waiter, followed by `wait`.
    pub chain: Vec<WaitFor>,
}

/// The limits and timeouts of a store's commands. The limits apply to all stripes together.
#[derive(Clone, Debug)]
pub struct Config {
    /// The number of schedulers. An idle one costs about a kilobyte.
    pub stripes: usize,
    /// The maximum number of commands in flight, not counting those that wait for a lock. Further commands are queued.
    pub commands_max: usize,
    /// The maximum of their memory. A larger command is still admitted, but runs alone. The stored locks and values that they
    /// return may take half as much again, and one command at a time may exceed that.
    pub bytes_max: u64,
    /// The size limit of one replicated write.
    pub write_bytes_max: u64,
    /// The limit on the stored locks and values that one command returns.
    pub response_bytes_max: u64,
    /// The maximum number of commands that wait for admission. Further commands are rejected as busy.
    pub queue_max: usize,
    /// How long a command waits for admission, or retries while a lower layer is busy, before it is rejected as busy.
    pub busy_wait: Duration,
    /// The default and maximum time that a pessimistic lock request waits for a lock. It is short because only the client can
    /// find out that the holder has died.
    pub lock_wait_max: Duration,
    /// The maximum number of waiting lock requests. Further requests fail immediately with the lock that they met.
    pub lock_waiters_max: usize,
    /// How long a client that gets a conflict has to retry with a newer timestamp, before the next one on the key gets its turn.
    pub conflict_pause: Duration,
    /// How long a point read or an optimistic prewrite waits for a transaction to finish its commit, before it reports the lock.
    pub commit_wait_max: Duration,
    /// How long the response to an optimistic prewrite that lost a conflict waits for earlier losers on the key to retry.
    pub conflict_delay_max: Duration,
    /// Whether to keep pessimistic locks in memory while there is capacity.
    pub in_memory_pessimistic: bool,
    /// The maximum size of those locks. Further locks are replicated.
    pub memory_lock_bytes_max: usize,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            stripes: 64,
            commands_max: 8192,
            bytes_max: 128 << 20,
            write_bytes_max: 8 << 20,
            response_bytes_max: 1 << 30,
            queue_max: 16384,
            busy_wait: Duration::from_millis(500),
            lock_wait_max: Duration::from_secs(1),
            lock_waiters_max: 10_000,
            conflict_pause: Duration::from_millis(10),
            commit_wait_max: Duration::from_millis(25),
            conflict_delay_max: Duration::from_millis(100),
            in_memory_pessimistic: true,
            memory_lock_bytes_max: 64 << 20,
        }
    }
}

/// The state machine that runs the transactional commands of one stripe.
pub struct Scheduler {
    /// The index of its stripe.
    index: usize,
    config: Config,
    shared: Arc<Shared>,
    concurrency: Arc<ConcurrencyManager>,
    next_task: u64,
    tasks: FastMap<TaskId, Box<Task>>,
    latches: Latches,
    memory: MemoryLocks,
    /// For each region, the latest leader term and epoch in which `max_ts` was raised to a fresh timestamp.
    synced: BTreeMap<RegionId, TermAndEpoch>,
    /// The latest range version of each region.
    versions: FastMap<RegionId, u64>,
    /// The requests that wait for other transactions' locks.
    waits: WaitQueues,
    /// The optimistic transactions whose prewrite met a lock or a conflict, and whether that prewrite had the primary key.
    contended: Recent<Ts, bool>,
    /// The expired locks that were reported without a wait, by the `start_ts` of waiter and holder and the hash of the key.
    reported_expired: Recent<(Ts, Ts, u64), ()>,
    /// The number of commands that wait for admission.
    queued: usize,
    /// This stripe's part of the admitted commands.
    quota: Quota,
    /// The tasks that wait for a TSO timestamp. The first task in each list sent the request.
    syncing: BTreeMap<TermAndEpoch, Vec<TaskId>>,
    /// The timers, at most one per task.
    timers: BTreeSet<(MonoTime, TaskId)>,
    metrics: metrics::CommandMetrics,
}

#[derive(Default)]
struct Quota {
    commands: usize,
    bytes: u64,
}

impl Scheduler {
    fn new(index: usize, config: Config, concurrency: Arc<ConcurrencyManager>, shared: Arc<Shared>) -> Scheduler {
        Scheduler {
            index,
            concurrency,
            next_task: 0,
            tasks: FastMap::default(),
            latches: Latches::default(),
            memory: MemoryLocks::new(shared.memory_bytes.clone(), config.memory_lock_bytes_max),
            synced: BTreeMap::new(),
            versions: FastMap::default(),
            waits: WaitQueues::new(shared.lock_waiters.clone()),
            contended: Recent::new(HINTS_MAX),
            reported_expired: Recent::new(HINTS_MAX),
            queued: 0,
            quota: Quota::default(),
            syncing: BTreeMap::new(),
            timers: BTreeSet::new(),
            metrics: metrics::CommandMetrics::default(),
            config,
            shared,
        }
    }

    /// Processes one event deterministically. The cost depends on the command's keys, not on the number of commands in flight.
    pub fn step(&mut self, now: MonoTime, event: Event) -> Effects {
        let mut fx = Effects::default();
        match event {
            Event::Submit {
                ctx,
                command,
                deadline,
                reply,
            } => {
                let bytes = command.memory_bytes(self.config.write_bytes_max);
                self.on_submit(now, Task::new(now, ctx, command, bytes, deadline, reply).into(), &mut fx);
            }
            Event::Snapshot { task, result } => self.on_snapshot(now, task, result, &mut fx),
            Event::JobDone(job_result) => self.on_job_done(now, job_result, &mut fx),
            Event::Written { task, result, stages } => self.on_written(now, task, result, stages, &mut fx),
            Event::Timestamp { task, ts } => self.on_timestamp(now, task, ts, &mut fx),
            Event::CommitTimestamps { task, issued } => self.on_commit_timestamps(now, task, issued, &mut fx),
            Event::Deadlock(deadlock) => self.on_deadlock(now, deadlock, &mut fx),
            Event::Admitted { task, bytes } => self.on_admitted(now, task, bytes, &mut fx),
            Event::RangeChanged(region) => self.on_range_changed(now, &region, &mut fx),
            Event::Release { task } => self.end(now, task, &mut fx),
            Event::Tick => {}
        }
        self.fire_timers(now, &mut fx);
        self.admit_queued(now, &mut fx);
        self.check_invariants(now, &fx);
        fx.wake_at = self.timers.first().map(|(at, _)| *at);
        fx
    }

    /// Returns true if no command is in flight.
    pub fn is_idle(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Returns the in-memory pessimistic locks of `region` in the encoded range `[start, end)`. An empty end is unbounded.
    ///
    /// To see every lock in a range, call this before taking the snapshot. Locks move from memory to the lock column family,
    /// never back.
    pub fn memory_locks(&self, region: RegionId, start: &[u8], end: &[u8]) -> MemoryLockSnapshot {
        self.memory.in_range(region, start, end)
    }

    /// Returns the lock waits in this stripe, in key order.
    pub fn waits(&self) -> Vec<WaitFor> {
        self.waits.all().flat_map(|task| self.tasks[&task].wait_edges()).collect()
    }
}
