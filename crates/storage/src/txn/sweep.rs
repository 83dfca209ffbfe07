//! Deletes the expired keys of the regions that this store leads. Reads already ignore them. The deletes let watches see the
//! expiry, and let GC free the space.
//!
//! Each round reads the keys and regions that [`expiries`] reports, one slice at a time. The expired keys of a slice are deleted
//! by an ordinary 1PC transaction of [`Op::Expire`], which checks each key again under its latch. So a key that was written
//! meanwhile stays. So does a locked one, unless its lock is abandoned and can be resolved. The next round reads those again.
//!
//! The keys of a standby or of an unfinished restore are left alone. A standby gets its deletes from its source, and a restore
//! compares its keys with the backup.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::expiry::{Expiry, Ttl};
use base::{Ts, runtime};
use bytes::Bytes;
use engine::kv::expiries::{self, Due};
use engine::kv::{self, Tap};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use proto::kvrpcpb::LockInfo;
use tracing::debug;
use txn::command::{Assertion, AssertionLevel, Mutation, Op, PessimisticCheck, Prewrite};
use txn::lock::Locked;
use txn::mvcc::{ExpiredSlice, ExpirySearch};
use txn::{Command, Key};

use super::read::{region, run_blocking_read};
use super::wire::lock_info;
use super::{Result, Txn};
use crate::call::{Call, internal_call};
use crate::led::{self, LedRegions};
use crate::stamps::NO_TIMESTAMP;

static FOUND: LazyLock<prometheus::IntCounter> = LazyLock::new(|| {
    base::metrics::counter(
        "ferrite_txn_expired_keys_total",
        "Expired transactional keys that the sweep has found. It counts a key again if it could not delete it.",
    )
});

/// The longest time between the starts of two rounds. It leaves time for a failed round within the minute that a delete may take.
pub const INTERVAL_MAX: Duration = Duration::from_secs(15);
/// The regions that are swept at once. Each has one read or one write in flight.
const CONCURRENCY: usize = 4;
const SLICE_TIMEOUT: Duration = Duration::from_secs(10);
/// A slice resolves at most this many locks, for at most this long. The others wait for the next round.
const LOCKS_MAX: usize = 128;
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Releases a lock if its transaction has ended or has expired at the timestamp.
pub type ResolveLock = Arc<dyn Fn(LockInfo, Ts) -> BoxFuture<'static, ()> + Send + Sync>;

/// The keys of a region to read.
#[derive(Clone)]
enum Selection {
    /// Encoded, and in order.
    Keys(Arc<[Bytes]>),
    Search(Arc<ExpirySearch>),
}

/// The sweep of one store.
pub struct Sweep {
    pub txn: Arc<Txn>,
    pub tap: Arc<Tap>,
    pub resolve_lock: ResolveLock,
}

impl Sweep {
    /// Sweeps until aborted.
    pub async fn run(self, led: Arc<dyn LedRegions>, interval: Duration) {
        let mut next_round = runtime::now() + interval;
        loop {
            runtime::sleep(next_round.since(runtime::now())).await;
            next_round = runtime::now() + interval;
            self.round(&*led).await;
        }
    }

    async fn round(&self, led: &dyn LedRegions) {
        let mut due = self.tap.expiries().take_due(self.txn.expiry_time(runtime::now()));
        if due.is_empty() {
            return;
        }
        let queue = Mutex::new(Vec::from_iter(
            led.regions()
                .into_iter()
                .filter_map(|led| Some((due.remove(&led.ctx.region)?, led.ctx))),
        ));
        // A follower stops listing keys, and searches its region once it leads.
        for region in due.into_keys() {
            self.tap.expiries().lower_horizon(region, expiries::UNKNOWN);
        }
        let workers = Vec::from_iter((0..CONCURRENCY).map(|_| self.drain(led, &queue)));
        join_all(workers).await;
    }

    async fn drain(&self, led: &dyn LedRegions, queue: &Mutex<Vec<(Due, kv::Context)>>) {
        loop {
            let Some((due, ctx)) = queue.lock().pop() else { return };
            if let Err(error) = self.sweep_region(led, &ctx, &due).await {
                debug!(region_id = ctx.region.0, error = %base::log::chain(&error), "sweep of expired keys failed");
                let noted = self.tap.expiries();
                noted.lower_horizon(ctx.region, due.horizon.unwrap_or(Expiry::NEVER));
                due.keys.iter().for_each(|key| noted.list(ctx.region, key, expiries::UNKNOWN));
            }
        }
    }

    async fn sweep_region(&self, led: &dyn LedRegions, ctx: &kv::Context, due: &Due) -> Result<()> {
        if !due.keys.is_empty() {
            let keys = BTreeSet::from_iter(&due.keys).into_iter().cloned().collect();
            self.sweep_selection(led, ctx, Selection::Keys(keys)).await?;
        }
        let Some(horizon) = due.horizon else { return Ok(()) };
        let call = internal_call(ctx.clone(), runtime::now() + SLICE_TIMEOUT);
        let view = led::view(led, &*self.txn.kv, &call).await.map_err(region)?;
        let now = self.txn.expiry_time(call.now);
        let search = run_blocking_read(move || Ok(ExpirySearch::plan(&*view, horizon, now)?)).await?;
        if search.new_horizon.is_some() {
            runtime::reach("expiry_search_postponed");
            self.tap.expiries().lower_horizon(ctx.region, search.new_horizon);
        }
        self.sweep_selection(led, ctx, Selection::Search(Arc::new(search))).await
    }

    async fn sweep_selection(&self, led: &dyn LedRegions, ctx: &kv::Context, keys: Selection) -> Result<()> {
        let mut next = Some(Bytes::new());
        while let Some(from) = next {
            let call = internal_call(ctx.clone(), runtime::now() + SLICE_TIMEOUT);
            let slice = self.read_slice(led, &call, keys.clone(), from).await?;
            if !slice.expired.is_empty() {
                FOUND.inc_by(slice.expired.len() as u64);
                let start_ts = (self.txn.timestamps)(call.deadline).await;
                let start_ts = start_ts.ok_or_else(|| region(NO_TIMESTAMP))?;
                self.resolve_abandoned_locks(&call, &slice.expired, start_ts).await?;
                let found = slice.expired.iter().map(|(key, _)| key.encoded().clone()).collect();
                self.delete(&call, slice.expired, start_ts).await?;
                for (left, _) in self
                    .read_slice(led, &call, Selection::Keys(found), Bytes::new())
                    .await?
                    .expired
                {
                    self.tap.expiries().list(ctx.region, left.encoded(), expiries::UNKNOWN);
                }
            }
            next = slice.next;
        }
        Ok(())
    }

    /// Also lists the keys of the slice that expire later.
    async fn read_slice(&self, led: &dyn LedRegions, call: &Call, keys: Selection, from: Bytes) -> Result<ExpiredSlice> {
        let snapshot = led::view(led, &*self.txn.kv, call).await.map_err(region)?;
        let (now, tap, region) = (self.txn.expiry_time(call.now), self.tap.clone(), call.ctx.region);
        run_blocking_read(move || {
            let slice = match keys {
                Selection::Search(search) => ExpiredSlice::read(&*snapshot, &search, from, now)?,
                Selection::Keys(keys) => ExpiredSlice::read_keys(&*snapshot, &keys, from, now)?,
            };
            for (key, expires_at) in &slice.later {
                tap.expiries().list(region, key.encoded(), *expires_at);
            }
            Ok(slice)
        })
        .await
    }

    /// Resolves the expired locks on the sorted `keys`. No client may ever read those keys again.
    async fn resolve_abandoned_locks(&self, call: &Call, keys: &[(Key, Ts)], now: Ts) -> Result<()> {
        let (first, keys) = (
            keys[0].0.encoded().clone(),
            BTreeSet::from_iter(keys.iter().map(|(key, _)| key.clone())),
        );
        let is_abandoned = move |locked: &Locked| locked.lock.is_expired(now) && keys.contains(&locked.key);
        let locks = self.txn.find_locks(call, first, LOCKS_MAX, Arc::new(is_abandoned)).await?;
        let mut resolving = Vec::new();
        for locked in &locks {
            resolving.push((self.resolve_lock)(lock_info(locked)?, now));
        }
        let _is_late = runtime::timeout_at(runtime::now() + RESOLVE_TIMEOUT, join_all(resolving)).await;
        Ok(())
    }

    /// `expired` must not be empty.
    async fn delete(&self, call: &Call, expired: Vec<(Key, Ts)>, start_ts: Ts) -> Result<()> {
        let mutation = |(key, commit_ts)| Mutation {
            key,
            op: Op::Expire { commit_ts },
            ttl: Ttl::Never,
            read_ts: Ts(0),
            assertion: Assertion::None,
            check: PessimisticCheck::Skip,
            expected_for_update_ts: None,
        };
        let prewrite = Prewrite {
            primary: expired[0].0.user()?,
            txn_size: expired.len() as u64,
            mutations: expired.into_iter().map(mutation).collect(),
            start_ts,
            // Without a `max_commit_ts`, a 1PC never falls back to locks.
            one_phase: true,
            max_commit_ts: Ts(0),
            ttl_ms: SLICE_TIMEOUT.as_millis() as u64,
            for_update_ts: Ts(0),
            min_commit_ts: Ts(0),
            secondaries: None,
            skip_constraint_check: false,
            assertion_level: AssertionLevel::Off,
            is_retry: false,
            generation: 0,
            txn_source: 0,
            reads: None,
            conflicts_after: Ts(0),
        };
        self.txn.run(call, Command::Prewrite(prewrite)).await?;
        runtime::reach("expired_key_swept");
        Ok(())
    }
}
