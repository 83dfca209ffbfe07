//! Calls encoded as bytes, for languages whose native interface is slow or limited. One function starts every call, and many
//! completions are fetched at once.
//!
//! [`Hub::submit`] takes an operation number ([`op`]) and arguments in the encoding of `codec`. Completions queue as frames until
//! [`Hub::take`] or [`Hub::wait`] fetches them. Handles are numbers, so using a freed one is an error instead of a crash.
//!
//! Each submitted call produces exactly one frame, so the calls in flight bound the queue. Malformed arguments fail the call.

mod codec;
pub mod op;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex, RwLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::Notify;

use crate::{Call, Failure, Lease, Outcome, Raw, Reply, Scan, Snap, Txn, Txns, Watch, options};
use codec::{Reader, Writer};

/// How often a blocking call checks whether its thread was interrupted.
const INTERRUPTS_EVERY: Duration = Duration::from_millis(20);

/// The object behind a handle number.
#[derive(Clone)]
enum Handle {
    Raw(Raw),
    Txns(Txns),
    Snap(Snap),
    Txn(Txn),
    Scan(Scan),
    Watch(Watch),
    Lease(Lease),
}

/// One program's handles, calls in flight and queued completions.
pub struct Hub {
    handles: RwLock<HashMap<u64, Handle>>,
    calls: Mutex<HashMap<u64, Call>>,
    last: AtomicU64,
    /// Calls that were submitted and have not completed.
    in_flight: AtomicUsize,
    done: Mutex<Vec<u8>>,
    /// Signaled when a call starts on an idle hub, or the first completion is queued.
    changed: Condvar,
    /// Notified when the first completion is queued.
    arrived: Notify,
    /// Called when the first completion is queued. `None` if a thread waits in [`Hub::wait`] instead.
    wake: Option<Box<dyn Fn() + Send + Sync>>,
}

impl Hub {
    /// Creates a hub that calls `wake`, on a library thread, when its queue becomes non-empty. The language then calls
    /// [`Hub::take`].
    pub fn woken(wake: impl Fn() + Send + Sync + 'static) -> Hub {
        Hub {
            wake: Some(Box::new(wake)),
            ..Hub::awaited()
        }
    }

    /// Creates a hub for a language with a thread that loops on [`Hub::wait`]. That thread drives the runtime while it waits,
    /// which saves thread wake-ups for sequential calls.
    pub fn awaited() -> Hub {
        Hub {
            handles: RwLock::default(),
            calls: Mutex::default(),
            last: AtomicU64::new(0),
            in_flight: AtomicUsize::new(0),
            done: Mutex::default(),
            changed: Condvar::new(),
            arrived: Notify::new(),
            wake: None,
        }
    }

    /// Starts an operation on a handle, which is 0 if none is needed. If it completes immediately, this returns its frame.
    /// Otherwise the frame is queued later, with `id`.
    pub fn submit(&'static self, handle: u64, operation: u8, id: u64, arguments: &[u8]) -> Option<Vec<u8>> {
        let found = self.find(handle);
        // An operation on a freed handle fails immediately.
        let is_connect = matches!(operation, op::RAW_CONNECT | op::OPEN);
        let is_quick = found.as_ref().map_or(!is_connect, |handle| is_quick(handle, operation));
        let mut work = self.work(found, operation, arguments);
        if is_quick && let Some(outcome) = crate::poll_once(&mut work) {
            let mut frame = Vec::new();
            self.write(&mut frame, id, outcome);
            return Some(frame);
        }
        self.start(self.prepare(work, id));
        None
    }

    /// Starts a batch of operations. Each is `handle: u64, operation: u8, id: u64, length: u32` and `length` bytes of arguments.
    /// A truncated operation is ignored, and produces no frame.
    pub fn submit_all(&'static self, operations: &[u8]) {
        let mut read = Reader::new(operations);
        let mut runs = Vec::new();
        while let Ok((handle, operation, id, arguments)) = read.operation() {
            let work = self.work(self.find(handle), operation, arguments);
            runs.push(self.prepare(work, id));
        }
        match self.wake {
            Some(_) => crate::start_together(runs),
            // Spawn from inside the runtime, so that one wake-up serves all calls.
            None => crate::call::spawn_attended(async move { runs.into_iter().for_each(|run| drop(tokio::spawn(run))) }),
        }
    }

    fn start(&self, run: impl Future<Output = ()> + Send + 'static) {
        match self.wake {
            Some(_) => crate::call::spawn(run),
            None => crate::call::spawn_attended(run),
        }
    }

    fn prepare(&'static self, work: BoxFuture<'static, Outcome>, id: u64) -> impl Future<Output = ()> + Send + use<> {
        if self.in_flight.fetch_add(1, Ordering::Relaxed) == 0 {
            // Hold the lock, so that a thread that is about to wait does not miss the signal.
            let _done = self.done.lock().expect("the lock is not poisoned");
            self.changed.notify_one();
        }
        let (call, run) = crate::call::prepare(work, move |outcome| {
            self.calls.lock().expect("the lock is not poisoned").remove(&id);
            self.end(id, outcome);
            self.in_flight.fetch_sub(1, Ordering::Relaxed);
        });
        // Register the call before it starts, because its completion removes it.
        self.calls.lock().expect("the lock is not poisoned").insert(id, call);
        run
    }

    /// Runs an operation to completion on the caller's thread, and returns its frame. Cancels it if `is_interrupted` returns
    /// true, which is checked before it starts and every 20 ms. A rollback or release is never cancelled, because interrupted
    /// threads use it to clean up.
    pub fn call(
        &'static self,
        handle: u64,
        operation: u8,
        arguments: &[u8],
        mut is_interrupted: impl FnMut() -> bool,
    ) -> Vec<u8> {
        let mut work = self.work(self.find(handle), operation, arguments);
        let outcome = loop {
            if !matches!(operation, op::ROLLBACK | op::RELEASE) && is_interrupted() {
                break Err(Failure::interrupted());
            }
            if let Some(outcome) = crate::wait_for(&mut work, INTERRUPTS_EVERY) {
                break outcome;
            }
        };
        crate::call::in_runtime(|| drop(work));
        let mut frames = Vec::new();
        self.write(&mut frames, 0, outcome);
        frames
    }

    /// Cancels a call, unless it has completed.
    pub fn cancel(&self, id: u64) {
        // Release the lock first, because the completion takes it.
        let call = self.calls.lock().expect("the lock is not poisoned").get(&id).cloned();
        if let Some(call) = call {
            call.cancel();
        }
    }

    /// Frees a handle. An unfinished transaction is rolled back.
    pub fn free(&self, handle: u64) {
        let freed = self.handles.write().expect("the lock is not poisoned").remove(&handle);
        drop(freed);
    }

    /// Cancels all calls and frees all handles, for a program that ends while its process continues.
    pub fn clear(&self) {
        let calls: Vec<Call> = self
            .calls
            .lock()
            .expect("the lock is not poisoned")
            .values()
            .cloned()
            .collect();
        calls.iter().for_each(Call::cancel);
        let handles = std::mem::take(&mut *self.handles.write().expect("the lock is not poisoned"));
        drop(handles);
    }

    /// Returns the number of live handles.
    pub fn handles(&self) -> usize {
        self.handles.read().expect("the lock is not poisoned").len()
    }

    /// Takes the frames of all calls that have completed since the last fetch.
    pub fn take(&self) -> Vec<u8> {
        std::mem::take(&mut *self.done.lock().expect("the lock is not poisoned"))
    }

    /// Like [`Hub::take`], but waits for at least one frame.
    pub fn wait(&self) -> Vec<u8> {
        loop {
            let done = self.done.lock().expect("the lock is not poisoned");
            let idle = |done: &mut Vec<u8>| done.is_empty() && self.in_flight.load(Ordering::Relaxed) == 0;
            let mut done = self.changed.wait_while(done, idle).expect("the lock is not poisoned");
            if !done.is_empty() {
                return std::mem::take(&mut *done);
            }
            drop(done);
            crate::call::watch(self.arrived.notified());
        }
    }

    /// Like [`Hub::wait`], for a language that may run out of memory. `deliver` first receives all frames. If it fails, it
    /// receives only the first, and if that fails too, an out-of-memory failure in its place. Undelivered frames stay queued.
    pub fn wait_and_deliver<T, E>(&self, mut deliver: impl FnMut(&[u8]) -> Result<T, E>) -> Result<T, E> {
        let frames = self.wait();
        if let Ok(delivered) = deliver(&frames) {
            return Ok(delivered);
        }
        let (id, first) = codec::first(&frames);
        let delivered = deliver(&frames[..first]).or_else(|_| {
            let mut failure = Vec::new();
            self.write(&mut failure, id, Err(Failure::no_memory(first)));
            deliver(&failure)
        });
        let left = if delivered.is_ok() { first } else { 0 };
        let mut done = self.done.lock().expect("the lock is not poisoned");
        done.splice(..0, frames[left..].iter().copied());
        delivered
    }

    /// Like [`Hub::take`], but copies into a reusable buffer. Returns the length of the frames. If they do not fit, they stay
    /// queued.
    pub fn take_into(&self, page: &mut [u8]) -> usize {
        let mut done = self.done.lock().expect("the lock is not poisoned");
        let length = done.len();
        if let Some(page) = page.get_mut(..length) {
            page.copy_from_slice(&done);
            done.clear();
        }
        length
    }

    fn end(&'static self, id: u64, outcome: Outcome) {
        let mut done = self.done.lock().expect("the lock is not poisoned");
        let is_first = done.is_empty();
        self.write(&mut done, id, outcome);
        drop(done);
        if !is_first {
            return;
        }
        crate::wake_for_completions(self.in_flight.load(Ordering::Relaxed), move || match &self.wake {
            Some(wake) => wake(),
            None => {
                self.changed.notify_one();
                self.arrived.notify_one();
            }
        });
    }

    /// Appends the frame for a call's outcome.
    fn write(&self, frames: &mut Vec<u8>, id: u64, outcome: Outcome) {
        let mut writer = Writer::begin(frames, id);
        match outcome {
            Ok(reply) => self.write_reply(&mut writer, reply),
            Err(failure) => writer.failure(&failure),
        }
        writer.end();
    }

    fn write_reply(&self, writer: &mut Writer<'_>, reply: Reply) {
        match reply {
            Reply::Raw(raw) => writer.handle(self.keep(Handle::Raw(raw))),
            Reply::Txns(txns) => writer.handle(self.keep(Handle::Txns(txns))),
            Reply::Txn(txn) => writer.handle(self.keep(Handle::Txn(txn))),
            Reply::Watch(watch) => writer.watch(watch.start(), self.keep(Handle::Watch(watch))),
            Reply::Lease(lease) => writer.lease(self.keep(Handle::Lease(lease.clone())), &lease),
            other => writer.reply(other),
        }
    }

    fn keep(&self, handle: Handle) -> u64 {
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        self.handles.write().expect("the lock is not poisoned").insert(number, handle);
        number
    }

    fn find(&self, handle: u64) -> Option<Handle> {
        self.handles.read().expect("the lock is not poisoned").get(&handle).cloned()
    }

    fn work(&'static self, handle: Option<Handle>, operation: u8, arguments: &[u8]) -> BoxFuture<'static, Outcome> {
        match self.operate(handle, operation, &mut Reader::new(arguments)) {
            Ok(work) => work,
            Err(failure) => async move { Err(failure) }.boxed(),
        }
    }

    /// Dispatches an operation. Arguments are read in the order that [`op`] lists.
    fn operate(
        &'static self,
        handle: Option<Handle>,
        operation: u8,
        read: &mut Reader<'_>,
    ) -> Result<BoxFuture<'static, Outcome>, Failure> {
        let work = match (operation, handle) {
            (op::OPEN, _) => Txns::open(read.text()?, read.text()?).boxed(),
            (op::RAW_CONNECT, _) => Raw::connect(read.text()?, read.text()?).boxed(),
            (op::WITH_DEADLINE, Some(Handle::Raw(raw))) => {
                let raw = raw.with_deadline(read.time()?);
                async move { Ok(Reply::Raw(raw)) }.boxed()
            }
            (op::WITH_DEADLINE, Some(Handle::Txns(txns))) => {
                let txns = txns.with_deadline(read.time()?);
                async move { Ok(Reply::Txns(txns)) }.boxed()
            }
            (op::WITH_REPLICA_READS, Some(Handle::Raw(raw))) => {
                let raw = raw.with_replica_reads();
                async move { Ok(Reply::Raw(raw)) }.boxed()
            }
            (op::GET, Some(Handle::Raw(raw))) => raw.get(read.bytes()?).boxed(),
            (op::GET, Some(Handle::Txns(txns))) => txns.get(read.bytes()?).boxed(),
            (op::GET, Some(Handle::Snap(snap))) => snap.get(read.bytes()?).boxed(),
            (op::GET, Some(Handle::Txn(txn))) => txn.get(read.bytes()?).boxed(),
            (op::PUT, Some(Handle::Raw(raw))) => raw.put(read.bytes()?, read.bytes()?, read.optional_time()?).boxed(),
            (op::DELETE, Some(Handle::Raw(raw))) => raw.delete(read.bytes()?).boxed(),
            (op::DELETE, Some(Handle::Txns(txns))) => txns.delete(read.bytes()?).boxed(),
            (op::DELETE, Some(Handle::Txn(txn))) => txn.delete(read.bytes()?).boxed(),
            (op::BATCH_GET, Some(Handle::Raw(raw))) => raw.batch_get(read.keys()?).boxed(),
            (op::BATCH_GET, Some(Handle::Txns(txns))) => txns.batch_get(read.keys()?).boxed(),
            (op::BATCH_GET, Some(Handle::Snap(snap))) => snap.batch_get(read.keys()?).boxed(),
            (op::BATCH_GET, Some(Handle::Txn(txn))) => txn.batch_get(read.keys()?).boxed(),
            (op::BATCH_PUT, Some(Handle::Raw(raw))) => raw.batch_put(read.pairs()?, read.optional_time()?).boxed(),
            (op::BATCH_PUT, Some(Handle::Txn(txn))) => txn.batch_put(read.pairs()?).boxed(),
            (op::BATCH_DELETE, Some(Handle::Raw(raw))) => raw.batch_delete(read.keys()?).boxed(),
            (op::DELETE_RANGE, Some(Handle::Raw(raw))) => raw.delete_range(read.range()?).boxed(),
            (op::DELETE_RANGE, Some(Handle::Txn(txn))) => txn.delete_range(read.range()?).boxed(),
            (op::COMPARE_AND_SWAP, Some(Handle::Raw(raw))) => {
                let (key, expected, new) = (read.bytes()?, read.optional_bytes()?, read.optional_bytes()?);
                raw.compare_and_swap(key, expected, new).boxed()
            }
            (op::TTL, Some(Handle::Raw(raw))) => raw.ttl(read.bytes()?).boxed(),
            (op::CHECKSUM, Some(Handle::Raw(raw))) => raw.checksum(read.range()?).boxed(),
            (op::SCAN, Some(Handle::Raw(raw))) => self.keep_scan(raw.scan(read.request()?)),
            (op::SCAN, Some(Handle::Txns(txns))) => self.keep_scan(txns.scan(read.request()?)),
            (op::SCAN, Some(Handle::Snap(snap))) => self.keep_scan(snap.scan(read.request()?)),
            (op::SCAN, Some(Handle::Txn(txn))) => self.keep_scan(txn.scan(read.request()?)),
            (op::NEXT, Some(Handle::Scan(scan))) => scan.next(read.u32()? as usize).boxed(),
            (op::WATCH, Some(Handle::Raw(raw))) => raw.watch(read.range()?, read.text()?).boxed(),
            (op::WATCH, Some(Handle::Txns(txns))) => txns.watch(read.range()?, read.text()?).boxed(),
            (op::NEXT_BATCH, Some(Handle::Watch(watch))) => watch.next(Some(read.u64()?)).boxed(),
            (op::BEGIN, Some(Handle::Txns(txns))) => txns.begin(read.text()?).boxed(),
            (op::TIMESTAMP, Some(Handle::Txns(txns))) => txns.timestamp().boxed(),
            (op::SNAPSHOT, Some(Handle::Txns(txns))) => {
                self.keep_numbered(Handle::Snap(txns.snapshot(read.u64()?, options::read_from(&read.text()?)?)))
            }
            (op::STALE_SNAPSHOT, Some(Handle::Txns(txns))) => {
                self.keep_numbered(Handle::Snap(txns.stale_snapshot(read.range()?)))
            }
            (op::STALE_TIME, Some(Handle::Snap(snap))) => snap.stale_time().boxed(),
            (op::START_TS, Some(Handle::Txn(txn))) => txn.start_ts().boxed(),
            (op::GET_FOR_UPDATE, Some(Handle::Txn(txn))) => txn.get_for_update(read.bytes()?).boxed(),
            (op::BATCH_GET_FOR_UPDATE, Some(Handle::Txn(txn))) => txn.batch_get_for_update(read.keys()?).boxed(),
            (op::INSERT, Some(Handle::Txn(txn))) => txn.insert(read.bytes()?, read.bytes()?).boxed(),
            (op::LOCK_KEYS, Some(Handle::Txn(txn))) => txn.lock_keys(read.keys()?).boxed(),
            (op::SAVEPOINT, Some(Handle::Txn(txn))) => txn.savepoint().boxed(),
            (op::ROLLBACK_TO, Some(Handle::Txn(txn))) => txn.rollback_to(read.u64()?).boxed(),
            (op::COMMIT, Some(Handle::Txn(txn))) => txn.commit().boxed(),
            (op::ROLLBACK, Some(Handle::Txn(txn))) => txn.rollback().boxed(),
            (op::RUN, Some(Handle::Txns(txns))) => txns.run(read.text()?, read.u8()? != 0).boxed(),
            (op::COMMIT_ATTEMPT, Some(Handle::Txn(txn))) => txn.commit_attempt().boxed(),
            (op::ABORT_ATTEMPT, Some(Handle::Txn(txn))) => txn.abort_attempt().boxed(),
            (op::OUTCOME, Some(Handle::Txns(txns))) => txns.outcome(read.text()?).boxed(),
            (op::APPLY, Some(Handle::Txns(txns))) => txns.apply(read.checks()?, read.mutations()?).boxed(),
            (op::TRY_APPLY, Some(Handle::Txns(txns))) => txns.try_apply(read.checks()?, read.mutations()?).boxed(),
            (op::BATCH_GET_ENTRIES, Some(Handle::Txns(txns))) => txns.batch_get_entries(read.keys()?).boxed(),
            (op::SCAN_ENTRIES, Some(Handle::Txns(txns))) => self.keep_scan(txns.scan_entries(read.request()?)),
            (op::PUT_EXPIRING, Some(Handle::Txns(txns))) => txns.put(read.bytes()?, read.bytes()?, read.expiry()?).boxed(),
            (op::PUT_EXPIRING, Some(Handle::Txn(txn))) => txn.put(read.bytes()?, read.bytes()?, read.expiry()?).boxed(),
            (op::GET_ENTRY, Some(Handle::Txns(txns))) => txns.get_entry(read.bytes()?).boxed(),
            (op::GET_ENTRY, Some(Handle::Snap(snap))) => snap.get_entry(read.bytes()?).boxed(),
            (op::GET_ENTRY, Some(Handle::Txn(txn))) => txn.get_entry(read.bytes()?).boxed(),
            (op::BATCH_GET_ENTRIES, Some(Handle::Snap(snap))) => snap.batch_get_entries(read.keys()?).boxed(),
            (op::SCAN_ENTRIES, Some(Handle::Snap(snap))) => self.keep_scan(snap.scan_entries(read.request()?)),
            (op::LOCK, Some(Handle::Txns(txns))) => txns.lock(read.bytes()?, read.bytes()?, read.text()?).boxed(),
            (op::HOLDER, Some(Handle::Txns(txns))) => txns.holder(read.bytes()?).boxed(),
            (op::GUARD, Some(Handle::Txn(txn))) => txn.guard(read.bytes()?, read.bytes()?).boxed(),
            (op::IS_HELD, Some(Handle::Lease(lease))) => futures::future::ok(Reply::Flag(lease.is_held())).boxed(),
            (op::LOST, Some(Handle::Lease(lease))) => lease.lost().boxed(),
            (op::RELEASE, Some(Handle::Lease(lease))) => lease.release().boxed(),
            (op::METRICS, Some(Handle::Raw(raw))) => text(raw.metrics()?),
            (op::METRICS, Some(Handle::Txns(txns))) => text(txns.metrics()?),
            (op::CLOSE, Some(Handle::Raw(raw))) => done(|| raw.close()),
            (op::CLOSE, Some(Handle::Txns(txns))) => done(|| txns.close()),
            (op::FAIL_WRITE, Some(Handle::Txn(txn))) => read.text().map(|message| done(|| txn.fail_write(message)))?,
            (op::FAIL_IN_FLIGHT, Some(Handle::Txn(txn))) => done(|| txn.fail_in_flight()),
            (_, None) => return Err(Failure::freed()),
            (operation, Some(_)) => {
                return Err(Failure::configuration(format!(
                    "the handle does not support operation {operation}"
                )));
            }
        };
        read.end()?;
        Ok(work)
    }

    fn keep_scan(&'static self, scan: Scan) -> BoxFuture<'static, Outcome> {
        self.keep_numbered(Handle::Scan(scan))
    }

    fn keep_numbered(&'static self, handle: Handle) -> BoxFuture<'static, Outcome> {
        async move { Ok(Reply::Count(self.keep(handle))) }.boxed()
    }
}

/// Returns whether an operation usually completes without waiting. Writes of pessimistic transactions do wait for locks.
fn is_quick(handle: &Handle, operation: u8) -> bool {
    match operation {
        op::PUT_EXPIRING | op::DELETE | op::BATCH_PUT | op::INSERT | op::LOCK_KEYS | op::SAVEPOINT | op::ROLLBACK_TO => {
            matches!(handle, Handle::Txn(_))
        }
        op::BEGIN | op::SCAN | op::SNAPSHOT | op::WITH_DEADLINE | op::WITH_REPLICA_READS | op::METRICS => true,
        op::CLOSE | op::RUN | op::SCAN_ENTRIES | op::STALE_SNAPSHOT => true,
        op::GUARD | op::IS_HELD | op::FAIL_WRITE | op::FAIL_IN_FLIGHT => true,
        _ => false,
    }
}

/// Runs `action` now, and returns an empty reply.
fn done(action: impl FnOnce()) -> BoxFuture<'static, Outcome> {
    action();
    futures::future::ready(Ok(Reply::Done)).boxed()
}

/// Returns an immediate reply.
fn text(text: String) -> BoxFuture<'static, Outcome> {
    futures::future::ready(Ok(Reply::Value(Some(text.into())))).boxed()
}

#[cfg(test)]
mod tests;
