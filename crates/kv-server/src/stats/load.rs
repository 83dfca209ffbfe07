//! Tracks the load of each region, for load-based splitting and for the read statistics reported to PD.
//!
//! [`LoadTrackingKv`] wraps the regions. It samples about one access in 32, with its key. For one snapshot in 32, it also
//! measures the CPU time spent until the snapshot is dropped. Rates are estimated from these samples.
//!
//! A region that exceeds a limit in ten consecutive checks is split at the median sampled key, provided that both sides get a
//! fair share of the accesses. A single hot key therefore causes no split. Moving the new regions to other stores is left to PD.

mod samples;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::thread::ThreadId;
use std::time::Duration;

use base::time::thread_time;
use base::{MonoTime, RegionId, codec};
use bytes::Bytes;
use engine::dead_ranges::Stretch;
use engine::kv::{Context, Kv, Modify, RegionSnapshot, Reply, SnapshotRef};
use engine::{Cf, Cursor, Result as EngineResult, VisitSize};
use parking_lot::Mutex;
use proto::metapb::Region;
use raftstore::region::split::safe_boundary;

pub use self::samples::{Access, Samples};

/// The average number of accesses per sample.
const SAMPLE_PERIOD: u64 = 32;
/// The maximum number of sampled keys kept per region.
const SAMPLED_KEYS_MAX: usize = 128;
/// The interval between load checks.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive checks in which a region must be busy before it is split.
const HOT_CHECKS: u32 = 10;
/// The number of checks over which CPU time is averaged. Expensive requests are rare, and only one in [`SAMPLE_PERIOD`] is timed.
const CPU_WINDOW_CHECKS: u32 = 10;
/// The minimum share of the accesses on each side of a split key.
const SPLIT_SHARE_MIN: f64 = 0.25;

/// The rates per second above which a region is busy. Zero disables a limit.
#[derive(Clone, Copy, Debug)]
pub struct SplitThresholds {
    pub requests: u64,
    pub bytes: u64,
    /// CPU time, in percent of one core.
    pub cpu: u32,
}

impl SplitThresholds {
    fn is_exceeded_by(&self, load: &Load, span: Duration) -> bool {
        let rate = |count: u64| (count as f64 / span.as_secs_f64()) as u64;
        let is_over = |count: u64, limit: u64| limit > 0 && rate(count) > limit;
        let is_cpu_bound = self.cpu > 0 && load.cpu * 100 > span * self.cpu * CPU_WINDOW_CHECKS;
        is_cpu_bound || is_over(load.requests, self.requests) || is_over(load.bytes, self.bytes)
    }
}

#[derive(Default)]
struct Load {
    /// Counted since the last check.
    requests: u64,
    bytes: u64,
    /// Decays exponentially with each check.
    cpu: Duration,
    sampled: u64,
    /// A sample of the keys accessed since the region became busy.
    keys: Vec<Bytes>,
    checks: u32,
    /// Counted since the last report to PD.
    read_keys: u64,
    read_bytes: u64,
}

impl Load {
    /// Adds a key by reservoir sampling, so that every key is kept with equal probability.
    fn sample_key(&mut self, key: Bytes, random: u64) {
        self.sampled += 1;
        if self.keys.len() < SAMPLED_KEYS_MAX {
            self.keys.push(key)
        } else {
            if let Some(kept) = self.keys.get_mut((random % self.sampled) as usize) {
                *kept = key;
            }
        }
    }

    /// Returns a key that splits the accesses roughly in half, if there is one.
    fn median_key(&mut self) -> Option<Bytes> {
        self.keys.sort_unstable();
        let median_key = self.keys.get(self.keys.len() / 2)?.clone();
        let is_balanced = |split: &Bytes| {
            let share = self.keys.partition_point(|key| key < split) as f64 / self.keys.len() as f64;
            (SPLIT_SHARE_MIN..=1.0 - SPLIT_SHARE_MIN).contains(&share)
        };
        // Transactional clients can decode only memcomparable boundaries.
        let encoded = codec::encode_bytes(&codec::first_key_from(&median_key));
        [encoded.into(), median_key].into_iter().find(is_balanced)
    }

    fn reset_samples(&mut self) {
        (self.sampled, self.checks) = (0, 0);
        self.keys.clear();
    }
}

/// The load statistics of all regions of a store.
#[derive(Default)]
pub struct LoadStats {
    regions: Mutex<BTreeMap<RegionId, Load>>,
    pub samples: Samples,
}

/// Keys and bytes read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reads {
    pub keys: u64,
    pub bytes: u64,
}

thread_local! {
    /// The number of accesses until the next sample, and the generator state. Random gaps avoid aliasing with request patterns.
    static SAMPLER: Cell<(u64, u64)> = const { Cell::new((0, 0x9e37_79b9_7f4a_7c15)) };
}

/// Returns a random number if this access should be sampled.
fn draw_sample() -> Option<u64> {
    SAMPLER.with(|random| {
        let (left, mut state) = random.get();
        if left > 0 {
            random.set((left - 1, state));
            return None;
        }
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        random.set((state % (2 * SAMPLE_PERIOD - 1), state));
        Some(state >> 16)
    })
}

impl LoadStats {
    fn record(&self, region: RegionId, key: &[u8], bytes: usize, is_read: bool) {
        let Some(random) = draw_sample() else { return };
        let (key, bytes) = (safe_boundary(Bytes::copy_from_slice(key)), bytes as u64 * SAMPLE_PERIOD);
        self.samples.offer(random, || Access {
            region,
            key: key.clone(),
            bytes: bytes / SAMPLE_PERIOD,
            is_read,
        });
        let mut regions = self.regions.lock();
        let load = regions.entry(region).or_default();
        load.requests += SAMPLE_PERIOD;
        load.bytes += bytes;
        load.sample_key(key, random);
        if is_read {
            load.read_keys += SAMPLE_PERIOD;
            load.read_bytes += bytes;
        }
    }

    fn record_cpu_time(&self, region: RegionId, spent: Duration) {
        self.regions.lock().entry(region).or_default().cpu += spent * SAMPLE_PERIOD as u32;
    }

    /// Returns the reads of a region since the last call.
    pub fn take_reads(&self, region: RegionId) -> Reads {
        let mut regions = self.regions.lock();
        let Some(load) = regions.get_mut(&region) else {
            return Reads::default();
        };
        Reads {
            keys: std::mem::take(&mut load.read_keys),
            bytes: std::mem::take(&mut load.read_bytes),
        }
    }

    /// Checks the load of the last `span`. Returns the regions to split, each with its split key.
    pub fn check(&self, span: Duration, thresholds: &SplitThresholds) -> Vec<(RegionId, Bytes)> {
        let mut split_keys = Vec::new();
        self.regions.lock().retain(|region, load| {
            let was_used = load.requests > 0 || load.read_keys > 0 || !load.cpu.is_zero();
            if thresholds.is_exceeded_by(load, span) {
                load.checks += 1
            } else {
                load.reset_samples()
            }
            (load.requests, load.bytes) = (0, 0);
            load.cpu = load.cpu * (CPU_WINDOW_CHECKS - 1) / CPU_WINDOW_CHECKS;
            if load.checks == HOT_CHECKS {
                split_keys.extend(load.median_key().map(|key| (*region, key)));
                load.reset_samples();
            }
            was_used
        });
        split_keys
    }
}

/// Checks the load until aborted, and calls `split` with each region to split and its split key.
pub async fn split_hot_regions(loads: Arc<LoadStats>, thresholds: impl Fn() -> SplitThresholds, split: impl Fn(RegionId, Bytes)) {
    let mut checks = tokio::time::interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    checks.tick().await;
    let mut last = MonoTime::now();
    loop {
        checks.tick().await;
        let now = MonoTime::now();
        for (region, key) in loads.check(now.since(last), &thresholds()) {
            split(region, key);
        }
        last = now;
    }
}

/// A wrapper around the regions that samples their accesses.
pub struct LoadTrackingKv {
    kv: Arc<dyn Kv>,
    loads: Arc<LoadStats>,
}

impl LoadTrackingKv {
    pub fn new(kv: Arc<dyn Kv>, loads: Arc<LoadStats>) -> LoadTrackingKv {
        LoadTrackingKv { kv, loads }
    }

    fn tracked(&self, reply: Reply<SnapshotRef>) -> Reply<SnapshotRef> {
        let loads = self.loads.clone();
        Box::new(move |outcome| reply(outcome.map(|inner| TrackingSnapshot::wrap(inner, loads))))
    }
}

impl Kv for LoadTrackingKv {
    fn snapshot(&self, ctx: &Context, now: MonoTime, reply: Reply<SnapshotRef>) {
        self.kv.snapshot(ctx, now, self.tracked(reply));
    }

    fn local_snapshot(&self, ctx: &Context, now: MonoTime) -> Option<SnapshotRef> {
        Some(TrackingSnapshot::wrap(self.kv.local_snapshot(ctx, now)?, self.loads.clone()))
    }

    fn snapshot_at(&self, ctx: &Context, index: u64, reply: Reply<SnapshotRef>) {
        self.kv.snapshot_at(ctx, index, self.tracked(reply));
    }

    fn write(&self, ctx: &Context, changes: Vec<Modify>, deadline: MonoTime, reply: Reply<()>) {
        for change in &changes {
            match change {
                Modify::Put { key, value, .. } => self.loads.record(ctx.region, key, key.len() + value.len(), false),
                Modify::Delete { key, .. } | Modify::DeleteRange { start: key, .. } => {
                    self.loads.record(ctx.region, key, key.len(), false);
                }
            }
        }
        self.kv.write(ctx, changes, deadline, reply);
    }
}

/// A snapshot that samples its reads. Lock lookups are not counted, so that a transactional read is not counted twice.
struct TrackingSnapshot {
    inner: SnapshotRef,
    loads: Arc<LoadStats>,
    is_timed: bool,
    /// The reading thread, and its CPU time at the first read.
    started: OnceLock<(ThreadId, Duration)>,
}

/// Measures CPU time until the snapshot is dropped, so that the processing of the data counts too.
impl Drop for TrackingSnapshot {
    fn drop(&mut self) {
        if let Some((thread, started)) = self.started.take()
            && thread == std::thread::current().id()
        {
            self.loads
                .record_cpu_time(self.region_id(), thread_time().saturating_sub(started));
        }
    }
}

impl TrackingSnapshot {
    fn wrap(inner: SnapshotRef, loads: Arc<LoadStats>) -> SnapshotRef {
        Arc::new(TrackingSnapshot {
            inner,
            loads,
            is_timed: draw_sample().is_some(),
            started: OnceLock::new(),
        })
    }

    fn region_id(&self) -> RegionId {
        RegionId(self.inner.region().id)
    }

    fn begin(&self) {
        if self.is_timed {
            self.started.get_or_init(|| (std::thread::current().id(), thread_time()));
        }
    }
}

impl RegionSnapshot for TrackingSnapshot {
    fn region(&self) -> &Region {
        self.inner.region()
    }

    fn term(&self) -> u64 {
        self.inner.term()
    }

    fn applied(&self) -> EngineResult<u64> {
        self.inner.applied()
    }

    fn feed_state(&self) -> EngineResult<engine::kv::FeedState> {
        self.inner.feed_state()
    }

    fn slices(&self, cf: Cf, start: &[u8], end: &[u8]) -> EngineResult<Vec<engine::summary::Slice>> {
        self.inner.slices(cf, start, end)
    }

    fn get(&self, cf: Cf, key: &[u8]) -> EngineResult<Option<Bytes>> {
        self.begin();
        let found = self.inner.get(cf, key)?;
        if cf != Cf::Lock {
            let bytes = key.len() + found.as_ref().map_or(0, Bytes::len);
            self.loads.record(self.region_id(), key, bytes, true);
        }
        Ok(found)
    }

    fn cursor(&self, cf: Cf, start: &[u8], end: &[u8]) -> EngineResult<Box<dyn Cursor>> {
        self.begin();
        let inner = self.inner.cursor(cf, start, end)?;
        if cf == Cf::Lock {
            return Ok(inner);
        }
        Ok(Box::new(TrackingCursor {
            inner,
            region: self.region_id(),
            loads: self.loads.clone(),
        }))
    }
}

/// A cursor that samples the pairs that it returns.
struct TrackingCursor {
    inner: Box<dyn Cursor>,
    region: RegionId,
    loads: Arc<LoadStats>,
}

impl TrackingCursor {
    fn sampled(&self, pair: Option<(Bytes, Bytes)>) -> Option<(Bytes, Bytes)> {
        if let Some((key, value)) = &pair {
            self.loads.record(self.region, key, key.len() + value.len(), true);
        }
        pair
    }
}

impl Cursor for TrackingCursor {
    fn seek(&mut self, key: &[u8]) -> EngineResult<Option<(Bytes, Bytes)>> {
        let pair = self.inner.seek(key)?;
        Ok(self.sampled(pair))
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> EngineResult<Option<(Bytes, Bytes)>> {
        let pair = self.inner.seek_for_prev(key)?;
        Ok(self.sampled(pair))
    }

    fn next(&mut self) -> EngineResult<Option<(Bytes, Bytes)>> {
        let pair = self.inner.next()?;
        Ok(self.sampled(pair))
    }

    fn prev(&mut self) -> EngineResult<Option<(Bytes, Bytes)>> {
        let pair = self.inner.prev()?;
        Ok(self.sampled(pair))
    }

    fn bypass_cache(&mut self) {
        self.inner.bypass_cache();
    }

    fn omit_values(&mut self) {
        self.inner.omit_values();
    }

    fn skip_versions_up_to(&mut self, ts: u64) {
        self.inner.skip_versions_up_to(ts);
    }

    fn skip_expiries_after(&mut self, time: base::expiry::Expiry, is_v2: bool) {
        self.inner.skip_expiries_after(time, is_v2);
    }

    fn dead_range_step(&self) -> usize {
        self.inner.dead_range_step()
    }

    fn pass_dead_ranges(&self, stretch: &Stretch<'_>) -> Option<Bytes> {
        self.inner.pass_dead_ranges(stretch)
    }

    fn walk(&mut self, forward: bool, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> EngineResult<()> {
        self.inner.walk(forward, &mut |key, value| {
            self.loads.record(self.region, key, key.len() + value.len(), true);
            visit(key, value)
        })
    }

    fn walk_sizes(&mut self, visit: &mut VisitSize<'_>) -> EngineResult<()> {
        self.inner.walk_sizes(&mut |key, value_bytes, tail| {
            self.loads.record(self.region, key, key.len() + tail.len(), true);
            visit(key, value_bytes, tail)
        })
    }
}

#[cfg(test)]
mod tests {
    use engine::kv::{MemKv, memory};

    use super::*;

    const THRESHOLDS: SplitThresholds = SplitThresholds {
        requests: 10_000,
        bytes: 0,
        cpu: 50,
    };

    fn key(number: u64) -> Vec<u8> {
        format!("key{number:04}").into_bytes()
    }

    /// Records one second of reads of a region. `which` maps the number of an access to the number of its key.
    fn second(loads: &LoadStats, accesses: u64, which: impl Fn(u64) -> u64) {
        for number in 0..accesses {
            loads.record(RegionId(1), &key(which(number)), 100, true);
        }
    }

    fn after(seconds: u32, loads: &LoadStats, accesses: u64, which: impl Fn(u64) -> u64) -> Vec<(RegionId, Bytes)> {
        let checks = (0..seconds).map(|_| {
            second(loads, accesses, &which);
            loads.check(Duration::from_secs(1), &THRESHOLDS)
        });
        checks.flatten().collect()
    }

    #[test]
    fn a_region_that_stays_busy_is_split_at_the_median_key() {
        let loads = LoadStats::default();
        let spread = |number: u64| number * 7 % 1000;
        assert_eq!(after(9, &loads, 20_000, spread), []);
        let split_keys = after(1, &loads, 20_000, spread);
        let [(RegionId(1), border)] = &split_keys[..] else {
            panic!("{split_keys:?}")
        };
        assert!(**border > *key(250) && **border < *key(750), "{border:?}");
        assert_eq!(
            after(9, &loads, 20_000, spread),
            [],
            "the rate holds until the next adjustment"
        );
    }

    #[test]
    fn an_idle_check_resets_the_busy_count() {
        let loads = LoadStats::default();
        let spread = |number: u64| number * 7 % 1000;
        assert_eq!(after(9, &loads, 20_000, spread), []);
        assert_eq!(after(1, &loads, 5_000, spread), []);
        assert_eq!(after(9, &loads, 20_000, spread), []);
        assert_eq!(after(1, &loads, 20_000, spread).len(), 1);
    }

    /// Nine in ten accesses go to one key, so any split would leave nearly all of them on one side.
    #[test]
    fn a_single_hot_key_causes_no_split() {
        let loads = LoadStats::default();
        let one = |number: u64| if number.is_multiple_of(10) { number % 1000 } else { 500 };
        assert_eq!(after(30, &loads, 20_000, one), []);
    }

    #[test]
    fn a_few_expensive_requests_make_a_region_busy() {
        let loads = LoadStats::default();
        let expensive = |millis: u64| {
            second(&loads, 1_000, |number| number * 7 % 1000);
            loads.record_cpu_time(RegionId(1), Duration::from_millis(millis) / SAMPLE_PERIOD as u32);
            loads.check(Duration::from_secs(1), &THRESHOLDS).len()
        };
        let expensive_for = |checks: u32, millis: u64| (0..checks).map(|_| expensive(millis)).sum::<usize>();
        assert_eq!(expensive_for(20, 400), 0);
        assert_eq!(expensive_for(10, 600), 0, "not for long yet");
        assert_eq!(expensive_for(10, 600), 1, "more than half of a core");
    }

    /// Reads one key `reads` times, each from a new snapshot and followed by `rounds` iterations of CPU work.
    fn work(tracked: &LoadTrackingKv, reads: u64, rounds: u64) {
        for _ in 0..reads {
            let reply = Box::new(move |view: Result<SnapshotRef, engine::kv::Error>| {
                let view = view.expect("serves");
                view.get(Cf::Default, b"key").expect("memory");
                std::hint::black_box((0..rounds).fold(0u64, |sum, round| std::hint::black_box(sum ^ round)));
            });
            tracked.snapshot(&memory::context(1), MonoTime(0), reply);
        }
    }

    #[test]
    fn cpu_time_while_holding_a_snapshot_is_charged_to_the_region() {
        let loads = Arc::new(LoadStats::default());
        let tracked = LoadTrackingKv::new(Arc::new(MemKv::whole()), loads.clone());
        let before = thread_time();
        work(&tracked, 5_000, 5_000);
        let spent = thread_time() - before;
        let sampled = loads.regions.lock()[&RegionId(1)].cpu;
        assert!(sampled > spent / 2 && sampled < spent * 2, "noted {sampled:?} of {spent:?}");
    }

    #[test]
    fn read_estimates_are_close_and_reported_once() {
        let loads = Arc::new(LoadStats::default());
        let memory = Arc::new(MemKv::whole());
        let tracked = LoadTrackingKv::new(memory, loads.clone());
        let ctx = memory::context(1);
        let put = Modify::Put {
            cf: Cf::Default,
            key: Bytes::from_static(b"key"),
            value: Bytes::from(vec![0; 97]),
        };
        tracked.write(
            &ctx,
            vec![put],
            MonoTime(u64::MAX),
            Box::new(|outcome| outcome.expect("memory")),
        );
        let (send, receive) = std::sync::mpsc::channel();
        let reply = move |view| send.send(view).unwrap_or_else(|_| panic!("it is waited for"));
        tracked.snapshot(&ctx, MonoTime(0), Box::new(reply));
        let view = receive.try_recv().expect("at once").expect("serves");
        for _ in 0..20_000 {
            assert!(view.get(Cf::Default, b"key").expect("memory").is_some());
        }
        let Reads { keys, bytes } = loads.take_reads(RegionId(1));
        assert!(
            (15_000..25_000).contains(&keys) && bytes == 100 * keys,
            "{keys} keys, {bytes} bytes"
        );
        assert_eq!(loads.take_reads(RegionId(1)), Reads::default());
        loads.check(CHECK_INTERVAL, &THRESHOLDS);
        loads.check(CHECK_INTERVAL, &THRESHOLDS);
        assert!(loads.regions.lock().is_empty(), "the region is idle");
    }
}
