//! [`Stamper`]: gives timestamps to the writes that have none: journaled raw writes, and the breaks in history.
//!
//! # Rule
//!
//! The writer holds exclusive latches on what it changes. It confirms that this store leads the region, registers as in flight,
//! takes a timestamp from the TSO, and proposes in the confirmed term. It stays in flight until replication responds.
//!
//! # Why this is safe
//!
//! - The latches and the term order a key's timestamps as the log orders its writes.
//! - A resolved timestamp stays below the writes in flight, and a write that registers later gets a higher timestamp.
//! - The timestamp was issued during this leader's term, so it is above every resolved timestamp of an earlier leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use base::{MonoTime, RegionId, Ts, runtime};
use engine::kv::{self, Kv, Range, Tap, breaks, feed_state};
use engine::{Batch, Engine};
use feed::Event;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use proto::ferrite_raft::Cause;
use txn::concurrency::ConcurrencyManager;

use crate::call;
use crate::inbox::Inbox;

pub(crate) const NO_TIMESTAMP: kv::Error = kv::Error::Busy {
    reason: "failed to get a timestamp from PD",
};

/// Returns a timestamp that the TSO issued after the call, or `None` if it does not respond by the given deadline.
pub type Timestamps = Arc<dyn Fn(MonoTime) -> BoxFuture<'static, Option<Ts>> + Send + Sync>;

pub struct Stamper {
    pub tap: Arc<Tap>,
    kv: Arc<dyn Kv>,
    timestamps: Timestamps,
    concurrency: Arc<ConcurrencyManager>,
    inbox: Arc<Inbox>,
    in_flight: Mutex<InFlight>,
    /// Notified when a write is no longer in flight.
    ended: tokio::sync::Notify,
    /// The number of requests that were sent to the TSO.
    requests: AtomicU64,
    /// The number and the result of the last successful request. Held during a request.
    last: tokio::sync::Mutex<(u64, Ts)>,
}

#[derive(Default)]
struct InFlight {
    /// A timestamp that the TSO has issued.
    issued: Ts,
    /// For each write, its region and `issued` at the time that it registered.
    writes: BTreeMap<u64, (RegionId, Ts)>,
    last_id: u64,
}

/// A write in flight. Drop it only after the write is applied, or can no longer be applied in this term.
#[must_use]
pub struct Stamp {
    stamper: Arc<Stamper>,
    id: u64,
    ts: Ts,
}

impl Drop for Stamp {
    fn drop(&mut self) {
        self.stamper.in_flight.lock().writes.remove(&self.id);
        self.stamper.ended.notify_waiters();
    }
}

impl Stamper {
    pub(crate) fn new(
        tap: Arc<Tap>,
        kv: Arc<dyn Kv>,
        timestamps: Timestamps,
        concurrency: Arc<ConcurrencyManager>,
        inbox: Arc<Inbox>,
    ) -> Stamper {
        Stamper {
            tap,
            kv,
            timestamps,
            concurrency,
            inbox,
            in_flight: Mutex::default(),
            ended: Default::default(),
            requests: AtomicU64::new(0),
            last: tokio::sync::Mutex::default(),
        }
    }

    /// Sets the timestamp and the term of a write. After an error, nothing has been proposed.
    pub async fn stamp(self: &Arc<Self>, ctx: &mut kv::Context, deadline: MonoTime) -> Result<Stamp, kv::Error> {
        let mut call = call::internal_call(ctx.clone(), deadline);
        call.ctx.replica_read = false;
        let term = match call::snapshot(&*self.kv, &call, call.now).await {
            Ok(snapshot) => snapshot.term(),
            // To the writer, these would mean that the outcome is unknown.
            Err(kv::Error::Deadline | kv::Error::Shutdown) => return Err(kv::Error::StaleCommand),
            Err(error) => return Err(error),
        };
        let stamp = self.begin(ctx.region, deadline).await?;
        ctx.term = if ctx.term == 0 { term } else { ctx.term.min(term) };
        ctx.stamp = stamp.ts;
        Ok(stamp)
    }

    /// Stamps a write that bypasses Raft. It holds back the resolved timestamps of all regions.
    pub async fn stamp_store(self: &Arc<Self>, deadline: MonoTime) -> Result<Stamp, kv::Error> {
        self.begin(feed_state::STORE, deadline).await
    }

    /// Returns a timestamp that the TSO issued after the call, and raises `max_ts` to it. Concurrent callers share a request.
    pub(crate) async fn timestamp(&self, deadline: MonoTime) -> Option<Ts> {
        let sent_before = self.requests.load(SeqCst);
        let mut last = runtime::timeout_at(deadline, self.last.lock()).await?;
        if last.0 <= sent_before {
            let number = self.requests.fetch_add(1, SeqCst) + 1;
            *last = (number, (self.timestamps)(deadline).await?);
            self.concurrency.raise_max_ts_by_tso(last.1);
            self.in_flight.lock().issued = last.1;
        }
        Some(last.1)
    }

    /// Returns, for each write in flight, its region and a timestamp below its own.
    pub(crate) fn in_flight(&self) -> Vec<(RegionId, Ts)> {
        self.in_flight.lock().writes.values().copied().collect()
    }

    /// Waits for the writes in flight that concern `region` and may be dated at or before `ts`. Returns false at `until`.
    pub(crate) async fn wait_for_writes(&self, region: RegionId, ts: Ts, until: MonoTime) -> bool {
        let is_earlier = |(of, below): &(RegionId, Ts)| [region, feed_state::STORE].contains(of) && *below < ts;
        loop {
            let ended = self.ended.notified();
            if !self.in_flight.lock().writes.values().any(is_earlier) {
                return true;
            }
            if runtime::timeout_at(until, ended).await.is_none() {
                return false;
            }
        }
    }

    /// Returns the latest timestamp that the TSO has issued to this stamper.
    pub(crate) fn issued(&self) -> Ts {
        self.in_flight.lock().issued
    }

    async fn begin(self: &Arc<Self>, region: RegionId, deadline: MonoTime) -> Result<Stamp, kv::Error> {
        let mut stamp = {
            let mut in_flight = self.in_flight.lock();
            in_flight.last_id += 1;
            let (id, below) = (in_flight.last_id, in_flight.issued);
            in_flight.writes.insert(id, (region, below));
            let (stamper, ts) = (self.clone(), Ts(0));
            Stamp { stamper, id, ts }
        };
        stamp.ts = self.timestamp(deadline).await.ok_or(NO_TIMESTAMP)?;
        Ok(stamp)
    }
}

impl Stamp {
    /// Runs `destroy`, which deletes `range` on this store without Raft, and reports it to current and future feeds. May block.
    pub fn record_destruction(
        self,
        engine: &dyn Engine,
        cause: Cause,
        range: &Range,
        includes_raw: bool,
        destroy: impl FnOnce() -> engine::Result<()>,
    ) -> engine::Result<()> {
        let kinds = [false]
            .into_iter()
            .chain((includes_raw && self.stamper.tap.has_journals()).then_some(true));
        let events: Vec<_> = kinds.map(|raw| breaks::new(cause, raw, range, self.ts)).collect();
        let record = || self.stamper.tap.record_on_store(engine, &events, Batch::new()).map(drop);
        let result = match record() {
            Ok(()) => destroy(),
            // The disk is full, and the deletion may free the space for the record.
            Err(error) if error.is_transient() => destroy().and_then(|()| record()),
            Err(error) => return Err(error),
        };
        self.stamper.inbox.post(events.into_iter().map(Event::StoreBreak));
        result
    }
}
