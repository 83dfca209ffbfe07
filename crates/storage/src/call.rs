//! What raw and transactional requests share: the request context, snapshots with retries, and deadlines.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use base::{MonoTime, WallTime, runtime};
use engine::kv::{self, Kv, SnapshotRef};
use tokio::sync::oneshot;

use crate::trace::{self, Stage};

/// How long the server retries a request that a full internal queue has rejected.
const BUSY_WAIT_MAX: Duration = Duration::from_millis(500);
/// The first backoff of those retries. It doubles each time.
const BUSY_PAUSE: Duration = Duration::from_millis(2);

/// The kind of operation that failed with a region error. It determines whether the client may retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpKind {
    /// Changes nothing.
    Read,
    /// An idempotent write.
    Write,
    /// A write that depends on a read, and is not idempotent.
    Swap,
}

/// The context of a request: everything except its keys and values.
#[derive(Clone, Debug)]
pub struct Call {
    pub ctx: kv::Context,
    /// The API version in the request, as on the wire.
    pub version: i32,
    /// Whether this is a stale read, which any replica may serve up to its resolved timestamp.
    pub stale: bool,
    /// A clock reading from after the request arrived.
    pub now: MonoTime,
    /// The time for TTL checks. It is read once, so that it is the same for the whole request.
    pub wall: WallTime,
    /// When the client stops waiting.
    pub deadline: MonoTime,
}

/// Returns the call of an internal request.
pub(crate) fn internal_call(ctx: kv::Context, deadline: MonoTime) -> Call {
    Call {
        ctx,
        version: 0,
        stale: false,
        now: runtime::now(),
        wall: runtime::wall(),
        deadline,
    }
}

/// Returns a snapshot of the call's region that contains every write acknowledged before `now`.
pub async fn snapshot(kv: &dyn Kv, call: &Call, now: MonoTime) -> Result<SnapshotRef, kv::Error> {
    if let Some(snapshot) = kv.local_snapshot(&call.ctx, now) {
        return Ok(snapshot);
    }
    // Boxed, so that its timers do not enlarge every request.
    Box::pin(request_snapshot(kv, call, now)).await
}

async fn request_snapshot(kv: &dyn Kv, call: &Call, now: MonoTime) -> Result<SnapshotRef, kv::Error> {
    let mut backoff = Backoff::of(call);
    loop {
        let (sender, receiver) = oneshot::channel();
        kv.snapshot(&call.ctx, now, Box::new(move |snapshot| drop(sender.send(snapshot))));
        match trace::wait(Stage::Snapshot, pin!(await_reply(call, receiver)))
            .await
            .unwrap_or_else(Err)
        {
            Err(error) if backoff.should_retry(&error).await => {}
            outcome => return outcome,
        }
    }
}

/// Returns a snapshot of the call's region once this replica has applied the log up to `index`.
pub async fn snapshot_at(kv: &dyn Kv, call: &Call, index: u64) -> Result<SnapshotRef, kv::Error> {
    let mut backoff = Backoff::of(call);
    loop {
        let (sender, receiver) = oneshot::channel();
        kv.snapshot_at(&call.ctx, index, Box::new(move |snapshot| drop(sender.send(snapshot))));
        match trace::wait(Stage::Snapshot, pin!(await_reply(call, receiver)))
            .await
            .unwrap_or_else(Err)
        {
            Err(error) if backoff.should_retry(&error).await => {}
            outcome => return outcome,
        }
    }
}

/// Waits for a response from the Raft layer until the call's deadline. If the response is already there, it uses neither a timer
/// nor the executor.
pub async fn await_reply<T>(call: &Call, mut receiver: oneshot::Receiver<T>) -> Result<T, kv::Error> {
    match receiver.try_recv() {
        Ok(answer) => Ok(answer),
        // The sender was dropped without a response, so the store's threads have stopped.
        Err(oneshot::error::TryRecvError::Closed) => Err(kv::Error::Shutdown),
        Err(oneshot::error::TryRecvError::Empty) => match with_deadline(call, receiver).await {
            Some(answer) => answer.map_err(|_| kv::Error::Shutdown),
            None => Err(kv::Error::Deadline),
        },
    }
}

/// Returns the output of `work`, or `None` if the call's deadline comes first.
pub async fn with_deadline<F: Future>(call: &Call, work: F) -> Option<F::Output> {
    runtime::timeout_at(call.deadline, work).await
}

/// A bounded exponential backoff for requests that a lower layer rejects as busy. Nothing was proposed in that case, and the
/// client could only retry too.
pub struct Backoff {
    until: MonoTime,
    pause: Duration,
}

impl Backoff {
    pub fn of(call: &Call) -> Backoff {
        Backoff {
            until: call.deadline.min(call.now + BUSY_WAIT_MAX),
            pause: BUSY_PAUSE,
        }
    }

    /// Backs off and returns true if `error` is worth a retry and there is time left.
    pub async fn should_retry(&mut self, error: &kv::Error) -> bool {
        matches!(error, kv::Error::Busy { .. }) && self.pause().await
    }

    /// Sleeps for the next backoff. Returns false immediately if there is no time left.
    pub async fn pause(&mut self) -> bool {
        if runtime::now() + self.pause > self.until {
            return false;
        }
        // Boxed, so that this rare path does not enlarge every request.
        trace::wait(Stage::Queue, Box::pin(runtime::sleep(self.pause))).await;
        self.pause *= 2;
        true
    }
}
