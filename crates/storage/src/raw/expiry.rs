//! Deletes expired values in the regions that this store leads. Readers already ignore them; this frees their space.
//!
//! A region is swept when the store starts to lead it, when its forecast says that much of it has expired, and otherwise at
//! a long interval. A sweep reads one slice at a time. It reads the expired keys again under their latches before it deletes
//! them, as a compare-and-swap does, so a value that was put meanwhile stays.
//!
//! A value must have expired by the store's clock and by PD's, so that one wrong clock destroys nothing. Sweeps pause without PD.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::{MonoTime, RegionId, Ts, WallTime, runtime};
use bytes::{BufMut, Bytes, BytesMut};
use engine::Cf;
use engine::kv::{self, Modify, RegionSnapshot};
use parking_lot::Mutex;
use tracing::{debug, info};

use super::api;
use super::forecast::Forecast;
use super::read::read_failed;
use super::{Raw, Result};
use crate::call::{Call, OpKind};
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
/// The maximum number of pairs and bytes that a slice examines.
const SLICE_ROWS: usize = 1_000;
const SLICE_BYTES: usize = 1 << 20;
/// The pause after a slice of a routine sweep, as a multiple of the time spent reading it. Urgent sweeps do not pause.
const SLEEP_FACTOR: u32 = 9;
/// The timeout of one slice, including retries.
const SLICE_TIMEOUT: Duration = Duration::from_secs(10);

/// What is known about each region that was swept since this store leads it.
#[derive(Default)]
pub(super) struct Schedule(Mutex<BTreeMap<RegionId, LastSweep>>);

struct LastSweep {
    /// The version of the region's range.
    version: u64,
    started: MonoTime,
    forecast: Forecast,
}

/// Why a region is swept, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    Expired,
    Unknown,
    Interval,
}

/// What a slice contains.
#[derive(Default)]
struct Slice {
    expired: Vec<Bytes>,
    live: Forecast,
    /// Where the next slice begins, unless the region ends here.
    next: Option<Bytes>,
}

impl Schedule {
    /// Returns the regions of `leader_regions` that need a sweep, and forgets all regions that are not in `leader_regions`.
    fn due(&self, leader_regions: Vec<kv::Context>, interval: Duration, wall: WallTime) -> Vec<(Reason, kv::Context)> {
        let mut regions = self.0.lock();
        let (mut known, mut due, now) = (std::mem::take(&mut *regions), Vec::new(), runtime::now());
        for ctx in leader_regions {
            let last = known.remove(&ctx.region).filter(|last| last.version == ctx.epoch.version);
            let reason = match &last {
                None => Some(Reason::Unknown),
                Some(last) if last.forecast.is_due(wall.seconds()) => Some(Reason::Expired),
                Some(last) => (now.since(last.started) >= interval).then_some(Reason::Interval),
            };
            due.extend(reason.map(|reason| (reason, last.as_ref().map(|last| last.started), ctx.clone())));
            regions.extend(last.map(|last| (ctx.region, last)));
        }
        due.sort_by_key(|(reason, started, _)| (*reason, *started));
        due.into_iter().map(|(reason, _, ctx)| (reason, ctx)).collect()
    }

    fn add(&self, region: RegionId, forecast: Forecast) {
        if let Some(last) = self.0.lock().get_mut(&region) {
            last.forecast.merge(forecast);
        }
    }
}

/// Sweeps the regions that `leader_regions` lists, each at least once per `interval`, until aborted. An `interval` of zero
/// disables it. `time_of` returns the time on PD's clock at which a timestamp was issued.
pub async fn run(
    raw: Arc<Raw>,
    leader_regions: impl Fn() -> Vec<kv::Context>,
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
        let removed = round(&raw, leader_regions(), interval, cutoff(time_of(ts), GRACE)).await;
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
pub async fn round(raw: &Raw, leader_regions: Vec<kv::Context>, interval: Duration, cutoff: WallTime) -> usize {
    let (mut removed, mut routine_start) = (0, None);
    for (reason, ctx) in raw.sweeps.due(leader_regions, interval, cutoff) {
        // Routine sweeps of a large store take long, and other regions may have become urgent.
        let now = runtime::now();
        if reason != Reason::Expired && now.since(*routine_start.get_or_insert(now)) > POLL_INTERVAL {
            break;
        }
        match raw.sweep(&ctx, reason, cutoff).await {
            Ok(count) => removed += count,
            Err(error) => {
                debug!(region_id = ctx.region.0, error = %base::log::chain(&error), "sweep of expired values failed");
                // Other errors would only recur, so they wait for the interval.
                if matches!(error, super::Error::Region { .. }) {
                    raw.forget_forecast(ctx.region);
                }
            }
        }
    }
    removed
}

/// Returns the column families whose values can expire.
fn families(api: ApiVersion) -> &'static [Cf] {
    match api {
        ApiVersion::V1 => &[],
        ApiVersion::V1Ttl => &Cf::RAW,
        ApiVersion::V2 => &[Cf::RawDefault],
    }
}

/// A call whose clock shows `cutoff`.
fn call(api: ApiVersion, ctx: kv::Context, now: MonoTime, cutoff: WallTime) -> Call {
    Call {
        ctx,
        version: api::wire_version(api) as i32,
        stale: false,
        now,
        wall: cutoff,
        deadline: now + SLICE_TIMEOUT,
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
                written.get_or_insert_default().add(decoded.expiry, key.len() + value.len());
            }
        }
        if let Some(written) = written {
            self.sweeps.add(call.ctx.region, written);
        }
    }

    /// Removes the expired values of a region, and rebuilds its forecast.
    async fn sweep(&self, ctx: &kv::Context, reason: Reason, cutoff: WallTime) -> Result<usize> {
        let sweep = LastSweep {
            version: ctx.epoch.version,
            started: runtime::now(),
            forecast: Forecast::default(),
        };
        self.sweeps.0.lock().insert(ctx.region, sweep);
        let mut removed = 0;
        for &cf in families(self.api) {
            let mut next = Some(Bytes::new());
            while let Some(from) = next {
                let call = call(self.api, ctx.clone(), runtime::now(), cutoff);
                let snapshot = self.snapshot(&call, call.now, OpKind::Read).await?;
                let (api, wall) = (self.api, call.wall);
                let read = move || read_slice(api, wall, &*snapshot, cf, &from);
                let slice = offload::blocking(call.deadline, read).await.map_err(read_failed)??;
                if reason != Reason::Expired && slice.next.is_some() {
                    runtime::sleep((runtime::now().since(call.now) * SLEEP_FACTOR).min(SLICE_TIMEOUT / 10)).await;
                }
                self.sweeps.add(ctx.region, slice.live);
                if !slice.expired.is_empty() {
                    removed += self.remove_expired(&call, cf, slice.expired).await?;
                }
                next = slice.next;
            }
        }
        Ok(removed)
    }

    /// Deletes those of `keys` whose values are still expired.
    async fn remove_expired(&self, call: &Call, cf: Cf, keys: Vec<Bytes>) -> Result<usize> {
        let latches = self.latches.swap(call.ctx.region, keys.iter().map(|key| &key[..]));
        let held = self.latched(call, OpKind::Read, latches).await?;
        let snapshot = self.snapshot(call, runtime::now(), OpKind::Read).await?;
        let (api, wall, view) = (self.api, call.wall, snapshot.clone());
        let read = move || -> Result<Vec<Modify>> {
            let (mut changes, mut cursor) = (Vec::with_capacity(keys.len()), view.cursor(cf, b"", b"")?);
            cursor.omit_values();
            for key in keys {
                if let Some((_, tail)) = cursor.seek(&key)?.filter(|(found, _)| *found == key)
                    && api::decode_value(api, tail, wall)?.is_none()
                {
                    changes.push(Modify::Delete { cf, key });
                }
            }
            Ok(changes)
        };
        let changes = offload::blocking(call.deadline, read).await.map_err(read_failed)??;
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

fn read_slice(api: ApiVersion, now: WallTime, snapshot: &dyn RegionSnapshot, cf: Cf, from: &[u8]) -> Result<Slice> {
    let (lower, upper) = api::raw_range(api);
    let mut cursor = snapshot.cursor(cf, from.max(&lower), &upper)?;
    cursor.bypass_cache();
    let (mut slice, mut rows, mut bytes) = (Slice::default(), Vec::new(), 0);
    cursor.walk_sizes(&mut |key, value_bytes, tail| {
        let tail = &tail[tail.len().saturating_sub(engine::VALUE_TAIL_BYTES)..];
        rows.push((
            Bytes::copy_from_slice(key),
            key.len() + value_bytes,
            Bytes::copy_from_slice(tail),
        ));
        bytes += key.len() + value_bytes;
        slice.next = (rows.len() == SLICE_ROWS || bytes >= SLICE_BYTES).then(|| successor(key));
        slice.next.is_none()
    })?;
    for (key, pair_bytes, tail) in rows {
        match api::decode_value(api, tail, now)? {
            Some(value) => slice.live.add(value.expiry, pair_bytes),
            None => slice.expired.push(key),
        }
    }
    Ok(slice)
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
