//! [`Driver`]: a single-threaded test harness that executes a scheduler's effects on an in-memory store. Tests control the clock,
//! can delay writes and timestamps, and can change the leader's term.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::priority::Priority;
use base::{MonoTime, Ts};
use bytes::Bytes;
use engine::kv::{self, Kv, MemKv, Modify, RegionSnapshot, SnapshotRef, memory};
use engine::{Cf, Cursor};
use parking_lot::Mutex;
use proto::metapb::Region;

use crate::command::*;
use crate::concurrency::ConcurrencyManager;
use crate::deadlock::Detector;
use crate::error::{Error, Result};
use crate::key::Key;
use crate::mvcc::{self, ReadOptions};
use crate::scheduler::{CommitTimestampRequest, Config, Detect, Effects, Event, Scheduler, TaskId, WriteTask};

/// The timeout of each command.
pub const DEADLINE: Duration = Duration::from_secs(20);

/// Identifies a submitted command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Call(u64);

pub struct Driver {
    pub scheduler: Scheduler,
    pub concurrency: Arc<ConcurrencyManager>,
    pub kv: Arc<MemKv>,
    pub now: MonoTime,
    /// The term in which this store leads the region.
    pub term: u64,
    /// The response to timestamp requests. If `None`, the requests wait in `tso_requests`.
    pub tso: Option<Ts>,
    pub tso_requests: Vec<TaskId>,
    /// Wait for [`Driver::issue`].
    pub commit_timestamps: VecDeque<CommitTimestampRequest>,
    pub hold_writes: bool,
    pub held: VecDeque<WriteTask>,
    pub detector: Detector,
    pub detector_messages: Vec<Detect>,
    /// The priority of new commands.
    pub priority: Priority,
    /// The events for other stripes.
    pub messages: Vec<(usize, Event)>,
    responses: Arc<Mutex<BTreeMap<u64, Result<Output>>>>,
    calls: u64,
    wake_at: Option<MonoTime>,
}

impl Driver {
    pub fn new(config: Config) -> Driver {
        let concurrency = Arc::new(ConcurrencyManager::new(Ts(1), Default::default()));
        Driver {
            scheduler: Scheduler::stripes(&Config { stripes: 1, ..config }, &concurrency).remove(0),
            concurrency,
            kv: Arc::new(MemKv::whole()),
            now: MonoTime(1_000_000_000),
            term: 6,
            tso: Some(Ts(1)),
            tso_requests: Vec::new(),
            commit_timestamps: VecDeque::new(),
            hold_writes: false,
            held: VecDeque::new(),
            detector: Detector::default(),
            detector_messages: Vec::new(),
            priority: Priority::default(),
            messages: Vec::new(),
            responses: Arc::default(),
            calls: 0,
            wake_at: None,
        }
    }

    pub fn ctx() -> kv::Context {
        memory::context(1)
    }

    pub fn submit(&mut self, command: Command) -> Call {
        let call = Call(self.calls);
        self.calls += 1;
        let responses = self.responses.clone();
        let reply = move |result, _details| {
            let before = responses.lock().insert(call.0, result);
            assert!(before.is_none(), "{call:?} got two responses");
        };
        self.step(Event::Submit {
            ctx: kv::Context {
                priority: self.priority,
                ..Driver::ctx()
            },
            command: Arc::new(command),
            deadline: self.now + DEADLINE,
            reply: Box::new(reply),
        });
        call
    }

    /// Takes the response to `call`, if it has arrived.
    pub fn response(&mut self, call: Call) -> Option<Result<Output>> {
        self.responses.lock().remove(&call.0)
    }

    pub fn is_pending(&self, call: Call) -> bool {
        !self.responses.lock().contains_key(&call.0)
    }

    pub fn try_run(&mut self, command: Command) -> Result<Output> {
        let call = self.submit(command);
        self.response(call).expect("the command finishes immediately")
    }

    pub fn must(&mut self, command: Command) -> Output {
        self.try_run(command).expect("the command succeeds")
    }

    pub fn advance(&mut self, millis: u64) {
        let until = self.now + Duration::from_millis(millis);
        while let Some(at) = self.wake_at.filter(|at| *at <= until) {
            self.now = self.now.max(at);
            self.step(Event::Tick);
        }
        self.now = until;
    }

    pub fn step(&mut self, event: Event) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let effects = self.scheduler.step(self.now, event);
            self.apply_effects(effects, &mut events);
        }
    }

    fn apply_effects(&mut self, effects: Effects, events: &mut VecDeque<Event>) {
        self.wake_at = effects.wake_at;
        self.messages.extend(effects.messages);
        effects.responses.into_iter().for_each(|response| response.send());
        for (task, ctx) in effects.snapshots {
            let result = self.snapshot(&ctx);
            events.push_back(Event::Snapshot { task, result });
        }
        events.extend(effects.jobs.into_iter().map(|job| Event::JobDone(job.run())));
        for write in effects.writes {
            if self.hold_writes {
                self.held.push_back(write)
            } else {
                events.push_back(self.write(write))
            }
        }
        for task in effects.timestamps {
            match self.tso {
                Some(ts) => events.push_back(Event::Timestamp { task, ts: Some(ts) }),
                None => self.tso_requests.push(task),
            }
        }
        self.commit_timestamps.extend(effects.commit_timestamps);
        for detect in effects.detect {
            self.detector_messages.push(detect.clone());
            match detect {
                Detect::Wait(wait) => events.extend(self.detector.detect(self.now, &wait).map(Event::Deadlock)),
                Detect::CleanUpWait(wait) => self.detector.clean_up_wait(&wait),
            }
        }
    }

    fn snapshot(&self, ctx: &kv::Context) -> std::result::Result<SnapshotRef, kv::Error> {
        let slot = Arc::new(Mutex::new(None));
        let filled = slot.clone();
        let reply = move |result| *filled.lock() = Some(result);
        self.kv.snapshot(ctx, self.now, Box::new(reply));
        let inner = slot.lock().take().expect("MemKv responds synchronously")?;
        let term = self.term;
        Ok(Arc::new(View { inner, term }))
    }

    fn write(&self, write: WriteTask) -> Event {
        let slot = Arc::new(Mutex::new(None));
        let filled = slot.clone();
        if write.ctx.term == self.term {
            let reply = move |result| *filled.lock() = Some(result);
            self.kv.write(&write.ctx, write.changes, write.deadline, Box::new(reply));
        } else {
            *slot.lock() = Some(Err(kv::Error::StaleCommand));
        }
        let result = slot.lock().take().expect("MemKv responds synchronously");
        Event::Written {
            task: write.task,
            result,
            stages: Default::default(),
        }
    }

    /// Gives the oldest waiting group or one-step commit the timestamps from `first` on, and returns their number.
    pub fn issue(&mut self, first: u64) -> u32 {
        let request = self.commit_timestamps.pop_front().expect("a group waits for timestamps");
        let issued = Some(Ts(first));
        let task = request.task;
        self.step(Event::CommitTimestamps { task, issued });
        request.count
    }

    /// Applies the oldest delayed write.
    pub fn release_write(&mut self) {
        let write = self.held.pop_front().expect("a write is held back");
        let event = self.write(write);
        self.step(event);
    }

    /// Fails the oldest delayed write with `error`. If `done` is true, the write is applied anyway.
    pub fn fail_write(&mut self, error: kv::Error, done: bool) {
        let write = self.held.pop_front().expect("a write is held back");
        let task = write.task;
        if done {
            drop(self.write(write));
        }
        self.step(Event::Written {
            task,
            result: Err(error),
            stages: Default::default(),
        });
    }

    /// Applies all delayed writes and stops delaying new ones.
    pub fn release_writes(&mut self) {
        self.hold_writes = false;
        while !self.held.is_empty() {
            self.release_write();
        }
    }

    /// Writes directly to the store, bypassing the scheduler.
    pub fn store(&self, changes: Vec<Modify>) {
        let done = |result: std::result::Result<(), kv::Error>| result.expect("MemKv accepts the write");
        self.kv.write(&Driver::ctx(), changes, self.now + DEADLINE, Box::new(done));
    }

    pub fn view(&self) -> SnapshotRef {
        self.snapshot(&Driver::ctx()).expect("memory has the region")
    }

    pub fn read(&self, user: &str, ts: u64) -> Result<Option<Bytes>> {
        let (key, options) = (key(user), ReadOptions::snapshot(Ts(ts)));
        self.concurrency.raise_max_ts(Ts(ts));
        self.concurrency.check_key(&key, &options)?;
        let found = mvcc::get(&*self.view(), &key, &options)?;
        Ok(found.map(|found| found.value))
    }
}

/// A snapshot that reports the given term.
struct View {
    inner: SnapshotRef,
    term: u64,
}

impl RegionSnapshot for View {
    fn region(&self) -> &Region {
        self.inner.region()
    }

    fn term(&self) -> u64 {
        self.term
    }

    fn applied(&self) -> engine::Result<u64> {
        self.inner.applied()
    }

    fn feed_state(&self) -> engine::Result<engine::kv::FeedState> {
        self.inner.feed_state()
    }

    fn slices(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<Vec<engine::summary::Slice>> {
        self.inner.slices(cf, start, end)
    }

    fn get(&self, cf: Cf, key: &[u8]) -> engine::Result<Option<Bytes>> {
        self.inner.get(cf, key)
    }

    fn cursor(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<Box<dyn Cursor>> {
        self.inner.cursor(cf, start, end)
    }
}

pub fn key(user: &str) -> Key {
    Key::from_user(user.as_bytes())
}

/// Builds a prewrite that puts `v<start_ts>` on each key. The first key is the primary.
pub fn prewrite(start_ts: u64, users: &[&str]) -> Prewrite {
    let mutation = |user: &&str| Mutation {
        key: key(user),
        op: Op::Put(format!("v{start_ts}").into()),
        assertion: Assertion::None,
        check: PessimisticCheck::Skip,
        read_ts: Ts(0),
        expected_for_update_ts: None,
        ttl: Default::default(),
    };
    Prewrite {
        mutations: users.iter().map(mutation).collect(),
        primary: Bytes::copy_from_slice(users[0].as_bytes()),
        start_ts: Ts(start_ts),
        ttl_ms: 3000,
        txn_size: 1,
        for_update_ts: Ts(0),
        min_commit_ts: Ts(0),
        max_commit_ts: Ts(0),
        secondaries: None,
        one_phase: false,
        skip_constraint_check: false,
        assertion_level: AssertionLevel::Off,
        is_retry: false,
        generation: 0,
        txn_source: 0,
        reads: None,
        conflicts_after: Ts(0),
    }
}

/// Builds a prewrite of keys that have pessimistic locks.
pub fn prewrite_locked(start_ts: u64, for_update_ts: u64, users: &[&str]) -> Command {
    let mut prewrite = prewrite(start_ts, users);
    prewrite.for_update_ts = Ts(for_update_ts);
    prewrite
        .mutations
        .iter_mut()
        .for_each(|mutation| mutation.check = PessimisticCheck::Locked);
    Command::Prewrite(prewrite)
}

pub fn commit(start_ts: u64, commit_ts: u64, users: &[&str]) -> Command {
    Command::Commit(Commit {
        keys: users.iter().map(|user| key(user)).collect(),
        start_ts: Ts(start_ts),
        commit_ts: Ts(commit_ts),
    })
}

/// Builds a pessimistic lock request with `for_update_ts = start_ts` and the default wait timeout.
pub fn lock(start_ts: u64, users: &[&str]) -> PessimisticLock {
    let lock_key = |user: &&str| LockKey {
        key: key(user),
        should_not_exist: false,
        is_shared: false,
    };
    PessimisticLock {
        keys: users.iter().map(lock_key).collect(),
        primary: Bytes::copy_from_slice(users[0].as_bytes()),
        start_ts: Ts(start_ts),
        ttl_ms: 3000,
        for_update_ts: Ts(start_ts),
        is_first_lock: false,
        wait: Wait::Default,
        return_values: false,
        check_existence: false,
        lock_only_if_exists: false,
        min_commit_ts: Ts(0),
        allow_conflict: false,
        expiry_time: base::WallTime(0),
        resource_group_tag: Bytes::new(),
    }
}

pub fn unlock(start_ts: u64, users: &[&str]) -> Command {
    Command::PessimisticRollback {
        keys: users.iter().map(|user| key(user)).collect(),
        start_ts: Ts(start_ts),
        for_update_ts: Ts(start_ts),
        scan: None,
    }
}

/// Returns the `start_ts` of the lock that an error reports.
pub fn holder(result: Option<Result<Output>>) -> Ts {
    match result.expect("answered") {
        Err(Error::Locked(locked)) => locked.lock.start_ts,
        other => panic!("expected a lock error, got {other:?}"),
    }
}
