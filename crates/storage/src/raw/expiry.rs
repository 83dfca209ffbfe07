//! Deletes expired values in the regions that this store leads. Readers already ignore them; this frees their space.
//!
//! A region is swept when the store starts to lead it, when its forecast says that much of it has expired, and otherwise at
//! a long interval. A sweep reads only the parts whose summaries have an expired value (`plan`), one chunk at a time. It reads
//! the expired keys again under their latches before it deletes them, as a compare-and-swap does, so a value that was put
//! meanwhile stays. Only such a delete wakes a hibernated region.
//!
//! A value must have expired by the store's clock and by PD's, so that one wrong clock destroys nothing. Sweeps pause without PD.

mod plan;

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::expiry::Expiry;
use base::{MonoTime, RegionId, Ts, WallTime, runtime};
use bytes::{BufMut, Bytes, BytesMut};
use engine::Cf;
use engine::kv::{self, Modify, Range, RegionSnapshot};
use parking_lot::Mutex;
use tracing::{debug, info};
use txn::gc::LeaderRegion;

use self::plan::{Part, Plan, Swept};
use super::api;
use super::forecast::Forecast;
use super::read::read_failed;
use super::{Raw, Result};
use crate::call::{Call, OpKind};
use crate::led::{self, LedRegions};
use crate::stamps::Timestamps;
use crate::{ApiVersion, offload};

static EXPIRED_REMOVED: LazyLock<prometheus::IntCounter> = LazyLock::new(|| {
    base::metrics::counter(
        "ferrite_server_expired_removed_total",
        "Raw values removed after their TTL expired.",
    )
});

/// A value stays this long after it has expired, because the next leader's clock may be behind.
const GRACE: Duration = Duration::from_secs(30);
/// How often the forecasts are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of pairs and bytes that a chunk examines.
const CHUNK_ROWS: usize = 1_000;
const CHUNK_BYTES: usize = 1 << 20;
/// The pause after a chunk of a routine sweep, as a multiple of the time spent reading it. Urgent sweeps do not pause.
const SLEEP_FACTOR: u32 = 9;
/// The timeout of one chunk, including retries.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// What is known about each region that was swept since this store leads it.
#[derive(Default)]
pub(super) struct Schedule(Mutex<BTreeMap<RegionId, LastSweep>>);

struct LastSweep {
    /// The version of the region's range.
    version: u64,
    started: MonoTime,
    forecast: Forecast,
    /// The applied index before the sweep, and its result. `None` unless it has finished.
    finished: Option<(u64, Swept)>,
}

/// Why a region is swept, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    Expired,
    Unknown,
    Interval,
}

/// What a chunk contains.
#[derive(Default)]
struct Chunk {
    expired: Vec<Bytes>,
    forecast: Forecast,
    /// The earliest expiry of the other values.
    next_expiry: Expiry,
    /// Where the next chunk begins, unless the range ends here.
    next: Option<Bytes>,
}

impl Schedule {
    /// Returns the regions of `leader_regions` that need a sweep, and forgets all regions that are not in `leader_regions`.
    fn due(&self, leader_regions: Vec<LeaderRegion>, interval: Duration, wall: WallTime) -> Vec<(Reason, LeaderRegion)> {
        let mut regions = self.0.lock();
        let (mut known, mut due, now) = (std::mem::take(&mut *regions), Vec::new(), runtime::now());
        for led in leader_regions {
            let last = known
                .remove(&led.ctx.region)
                .filter(|last| last.version == led.ctx.epoch.version);
            let is_clean = |(applied, swept): &(u64, Swept)| *applied == led.applied && !swept.next_expiry.has_passed(wall);
            let reason = match &last {
                None => Some(Reason::Unknown),
                Some(last) if last.forecast.is_due(wall.seconds()) => Some(Reason::Expired),
                Some(last) if last.finished.as_ref().is_some_and(is_clean) => None,
                Some(last) => (now.since(last.started) >= interval).then_some(Reason::Interval),
            };
            due.extend(reason.map(|reason| (reason, last.as_ref().map(|last| last.started), led.clone())));
            regions.extend(last.map(|last| (led.ctx.region, last)));
        }
        due.sort_by_key(|(reason, started, _)| (*reason, *started));
        due.into_iter().map(|(reason, _, led)| (reason, led)).collect()
    }

    /// Clears the region's forecast, and returns the result of its previous sweep.
    fn begin(&self, ctx: &kv::Context) -> Swept {
        let sweep = LastSweep {
            version: ctx.epoch.version,
            started: runtime::now(),
            forecast: Forecast::default(),
            finished: None,
        };
        let previous = self.0.lock().insert(ctx.region, sweep);
        previous.and_then(|last| last.finished).unwrap_or_default().1
    }

    fn finish(&self, region: &LeaderRegion, swept: Swept) {
        if let Some(last) = self.0.lock().get_mut(&region.ctx.region) {
            last.finished = Some((region.applied, swept));
        }
    }

    fn add(&self, region: RegionId, forecast: Forecast) {
        if let Some(last) = self.0.lock().get_mut(&region) {
            last.forecast.merge(forecast);
        }
    }
}

/// Sweeps until aborted. An expired value waits for at most `interval`, of which zero disables the sweep.
/// `time_of` returns the time by which keys expire at a timestamp.
pub async fn run(
    raw: Arc<Raw>,
    led: Arc<dyn LedRegions>,
    timestamps: Timestamps,
    time_of: impl Fn(Ts) -> WallTime,
    interval: Duration,
) {
    if !api::has_ttl(raw.api) || interval.is_zero() {
        return;
    }
    let mut rounds = tokio::time::interval(POLL_INTERVAL.min(interval));
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let Some(ts) = timestamps(runtime::now() + POLL_INTERVAL).await else {
            continue;
        };
        let removed = round(&raw, &*led, interval, cutoff(time_of(ts), GRACE)).await;
        if removed > 0 {
            info!(removed, "removed expired values");
        }
    }
}

/// Returns the time that was at least `grace` ago, both by `pd_time` and by this store's clock.
pub fn cutoff(pd_time: WallTime, grace: Duration) -> WallTime {
    WallTime(runtime::wall().min(pd_time).0.saturating_sub(grace.as_millis() as u64))
}

/// Sweeps the regions that are due for the values that had expired at `cutoff`, and returns their number.
pub async fn round(raw: &Raw, led: &dyn LedRegions, interval: Duration, cutoff: WallTime) -> usize {
    let (mut removed, mut routine_start) = (0, None);
    for (reason, region) in raw.sweeps.due(led.regions(), interval, cutoff) {
        // Routine sweeps of a large store take long, and other regions may have become urgent.
        let now = runtime::now();
        if reason != Reason::Expired && now.since(*routine_start.get_or_insert(now)) > POLL_INTERVAL {
            break;
        }
        match raw.sweep(led, &region, reason, cutoff).await {
            Ok(count) => removed += count,
            Err(error) => {
                debug!(region_id = region.ctx.region.0, error = %base::log::chain(&error), "sweep of expired values failed");
                // Other errors would only recur, so they wait for the interval.
                if matches!(error, super::Error::Region { .. }) {
                    raw.forget_forecast(region.ctx.region);
                }
            }
        }
    }
    removed
}

/// A call whose clock shows `cutoff`.
fn call(api: ApiVersion, ctx: kv::Context, now: MonoTime, cutoff: WallTime) -> Call {
    Call {
        ctx,
        version: api::wire_version(api) as i32,
        stale: false,
        now,
        wall: cutoff,
        deadline: now + CHUNK_TIMEOUT,
    }
}

impl Raw {
    /// Schedules a sweep of a region whose forecast has missed some writes.
    pub(crate) fn forget_forecast(&self, region: RegionId) {
        self.sweeps.0.lock().remove(&region);
    }

    /// Adds applied writes to their region's forecast.
    pub(super) fn forecast_expiry(&self, call: &Call, changes: &[Modify]) {
        if !api::has_ttl(self.api) {
            return;
        }
        let mut written: Option<Forecast> = None;
        for change in changes {
            if let Modify::Put { key, value, .. } = change
                && let Ok(Some(decoded)) = api::decode_value(self.api, value.clone(), call.wall)
                && decoded.expiry > 0
            {
                let (written, bytes) = (written.get_or_insert_default(), key.len() + value.len());
                written.resize(bytes as i64);
                written.add(decoded.expiry, bytes as u64);
            }
        }
        if let Some(written) = written {
            self.sweeps.add(call.ctx.region, written);
        }
    }

    /// Removes the expired values of a region, and rebuilds its forecast.
    async fn sweep(&self, led: &dyn LedRegions, region: &LeaderRegion, reason: Reason, cutoff: WallTime) -> Result<usize> {
        let (api, ctx) = (self.api, &region.ctx);
        let (previous, planning) = (self.sweeps.begin(ctx), call(api, ctx.clone(), runtime::now(), cutoff));
        let view = led::view(led, &*self.kv, &planning).await.map_err(read_failed)?;
        let plan = offload::blocking(planning.deadline, move || Plan::new(api, &*view, &previous, cutoff));
        let Plan {
            parts,
            skipped,
            mut swept,
        } = plan.await.map_err(read_failed)??;
        self.sweeps.add(ctx.region, skipped);
        let mut removed = 0;
        for part in parts {
            let mut next = Some(part.range.start.clone());
            while let Some(from) = next {
                let call = call(api, ctx.clone(), runtime::now(), cutoff);
                let view = led::view(led, &*self.kv, &call).await.map_err(read_failed)?;
                let range = Range::new(&from, &part.range.end);
                let rest = Part { range, ..part };
                let read = move || read_chunk(api, cutoff, &*view, &rest);
                let chunk = offload::blocking(call.deadline, read).await.map_err(read_failed)??;
                if reason != Reason::Expired {
                    runtime::sleep((runtime::now().since(call.now) * SLEEP_FACTOR).min(CHUNK_TIMEOUT / 10)).await;
                }
                self.sweeps.add(ctx.region, chunk.forecast);
                swept.next_expiry = swept.next_expiry.min(chunk.next_expiry);
                if !chunk.expired.is_empty() {
                    removed += self.remove_expired(&call, part.cf, chunk.expired).await?;
                }
                next = chunk.next;
            }
        }
        self.sweeps.finish(region, swept);
        Ok(removed)
    }

    /// Deletes those of `keys` whose values are still expired.
    async fn remove_expired(&self, call: &Call, cf: Cf, keys: Vec<Bytes>) -> Result<usize> {
        let latches = self.latches.swap(call.ctx.region, keys.iter().map(|key| &key[..]));
        let held = self.latched(call, OpKind::Read, latches).await?;
        let snapshot = self.snapshot(call, runtime::now(), OpKind::Read).await?;
        let (api, wall, view) = (self.api, call.wall, snapshot.clone());
        let read = move || only_expired(api, wall, &*view, cf, keys);
        let keys = offload::blocking(call.deadline, read).await.map_err(read_failed)??;
        let changes = Vec::from_iter(keys.into_iter().map(|key| Modify::Delete { cf, key }));
        let removed = changes.len();
        if removed > 0 {
            let mut call = call.clone();
            (call.ctx.passes_fences, call.ctx.allow_full) = (true, true);
            self.write_after(&call, &*snapshot, OpKind::Swap, changes, held).await?;
            EXPIRED_REMOVED.inc_by(removed as u64);
        }
        Ok(removed)
    }
}

/// Returns those of the sorted `keys` whose values have expired.
fn only_expired(api: ApiVersion, now: WallTime, snapshot: &dyn RegionSnapshot, cf: Cf, keys: Vec<Bytes>) -> Result<Vec<Bytes>> {
    let (mut expired, mut cursor) = (Vec::with_capacity(keys.len()), snapshot.cursor(cf, b"", b"")?);
    cursor.omit_values();
    for key in keys {
        if let Some((_, tail)) = cursor.seek(&key)?.filter(|(found, _)| *found == key)
            && api::decode_value(api, tail, now)?.is_none()
        {
            expired.push(key);
        }
    }
    Ok(expired)
}

fn read_chunk(api: ApiVersion, now: WallTime, snapshot: &dyn RegionSnapshot, part: &Part) -> Result<Chunk> {
    let mut cursor = snapshot.cursor(part.cf, &part.range.start, &part.range.end)?;
    cursor.bypass_cache();
    if let Some(last) = part.skips_after {
        cursor.skip_expiries_after(last, api == ApiVersion::V2);
    }
    let (mut chunk, mut rows, mut bytes) = (Chunk::default(), Vec::new(), 0);
    cursor.walk_sizes(&mut |key, value_bytes, tail| {
        let tail = &tail[tail.len().saturating_sub(engine::VALUE_TAIL_BYTES)..];
        rows.push((
            Bytes::copy_from_slice(key),
            key.len() + value_bytes,
            Bytes::copy_from_slice(tail),
        ));
        bytes += key.len() + value_bytes;
        chunk.next = (rows.len() == CHUNK_ROWS || bytes >= CHUNK_BYTES).then(|| successor(key));
        chunk.next.is_none()
    })?;
    for (key, pair_bytes, tail) in rows {
        match api::decode_value(api, tail, now)? {
            Some(value) if value.expiry == 0 => {}
            Some(value) => {
                chunk.forecast.add(value.expiry, pair_bytes as u64);
                chunk.next_expiry = chunk.next_expiry.min(Expiry::from_seconds(value.expiry));
            }
            None => {
                chunk.forecast.resize(-(pair_bytes as i64));
                chunk.expired.push(key);
            }
        }
    }
    // The cursor may have skipped the entry that replaces a value. Finding that out under the latches would wake the region.
    if part.skips_after.is_some() {
        chunk.expired = only_expired(api, now, snapshot, part.cf, chunk.expired)?;
    }
    Ok(chunk)
}

/// Returns the smallest key after `key`.
fn successor(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

#[cfg(test)]
mod tests;
