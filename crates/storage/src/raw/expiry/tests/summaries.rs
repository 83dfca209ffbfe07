//! Sweeps the `lsm` engine, whose slices overlap and outlive their values.

use std::collections::BTreeSet;

use base::{ByteSize, StoreId};
use engine::keys::data_key;
use engine::kv::{RegionView, SnapshotRef};
use engine::summary::{Slice, Summary};
use engine::{Cursor, Snapshot};

use super::*;

const CF: Cf = Cf::RawDefault;

/// One hibernated region.
struct Store {
    raw: Raw,
    kv: Arc<MemKv>,
    engine: Arc<LsmEngine>,
    applied: u64,
    unsummarized: BTreeSet<u64>,
    _dir: tempfile::TempDir,
}

/// A snapshot in which these SSTs have no summaries, like those that earlier releases have written.
struct Unsummarized(Arc<dyn Snapshot>, BTreeSet<u64>);

impl Snapshot for Unsummarized {
    fn get(&self, cf: Cf, key: &[u8]) -> engine::Result<Option<Bytes>> {
        self.0.get(cf, key)
    }

    fn cursor(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<Box<dyn Cursor>> {
        self.0.cursor(cf, start, end)
    }

    fn slices(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<Vec<Slice>> {
        let mut slices = self.0.slices(cf, start, end)?;
        for slice in slices
            .iter_mut()
            .filter(|slice| slice.sst.is_some_and(|sst| self.1.contains(&sst)))
        {
            slice.summary = Summary {
                entries: slice.summary.entries,
                bytes: slice.summary.bytes,
                ..Summary::unknown()
            };
        }
        Ok(slices)
    }
}

impl LedRegions for Store {
    fn regions(&self) -> Vec<LeaderRegion> {
        AppliedUpTo(self.applied).regions()
    }

    fn hibernated_view(&self, _: &kv::Context) -> Option<SnapshotRef> {
        Some(Arc::new(self.view()))
    }
}

impl Store {
    fn new(api: ApiVersion, memtable_bytes: u64) -> Store {
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let config = EngineConfig {
            memtable_size: ByteSize(memtable_bytes),
            blob_threshold: ByteSize(80),
            ..EngineConfig::default()
        };
        let engine = Arc::new(LsmEngine::open_inline(dir.path(), &config).unwrap());
        let kv = Arc::new(MemKv::new(engine.clone(), StoreId(1), vec![memory::region(1, b"", b"")]));
        Store {
            raw: Raw::new(kv.clone(), api),
            kv,
            engine,
            applied: 0,
            unsummarized: BTreeSet::new(),
            _dir: dir,
        }
    }

    fn view(&self) -> RegionView {
        let snapshot = Unsummarized(self.engine.snapshot(), self.unsummarized.clone());
        RegionView::new(Arc::new(snapshot), Arc::new(memory::region(1, b"", b"")), 0)
    }

    fn key(&self, number: u64) -> Bytes {
        api::region_key(self.raw.api, format!("r\0\0\0{number:05}").into()).unwrap()
    }

    /// Each row has a key's number, its expiry and the length of its value.
    fn ingest(&mut self, rows: impl IntoIterator<Item = (u64, u64, u64)>) {
        let mut pairs = rows.into_iter().map(|(number, expiry, len)| {
            let user = vec![7; len as usize].into();
            (
                data_key(&self.key(number)),
                encode_value(self.raw.api, Value { user, expiry }),
            )
        });
        self.engine.ingest(CF, &mut pairs).unwrap();
        drop(pairs);
        self.applied += 1;
    }

    /// Scans for the pairs that are live at a time.
    fn live_at(&self, second: u64) -> Vec<(Bytes, Bytes)> {
        let mut cursor = self.view().cursor(CF, b"", b"").unwrap();
        let is_live = |value: &Bytes| {
            api::decode_value(self.raw.api, value.clone(), WallTime(second * 1000))
                .unwrap()
                .is_some()
        };
        std::iter::from_fn(|| cursor.next().unwrap())
            .filter(|(_, value)| is_live(value))
            .collect()
    }

    async fn sweep(&self, second: u64) -> usize {
        round(&self.raw, self, Duration::ZERO, WallTime(second * 1000)).await
    }

    /// Counts the pairs in the plan of the next sweep, which then starts as after a restart.
    fn planned_pairs(&self, second: u64) -> usize {
        let (api, view, previous) = (self.raw.api, self.view(), self.raw.sweeps.begin(&memory::context(1)));
        let count = |part: &Part| {
            let mut cursor = view.cursor(part.cf, &part.range.start, &part.range.end).unwrap();
            if let Some(last) = part.skips_after {
                cursor.skip_expiries_after(last, api == V2);
            }
            std::iter::from_fn(|| cursor.next().unwrap()).count()
        };
        Plan::new(api, &view, &previous, WallTime(second * 1000))
            .unwrap()
            .parts
            .iter()
            .map(count)
            .sum()
    }
}

#[tokio::test]
async fn a_sweep_leaves_what_a_scan_finds_live() {
    for seed in 1..=6u64 {
        let mut draw = seed;
        let mut random = move |below: u64| {
            draw = draw.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (draw >> 33) % below
        };
        let (mut store, mut removed) = (Store::new([V1Ttl, V2][seed as usize % 2], 4 << 10), 0);
        store.ingest((0..600).map(|number| (number, 0, 10)));
        for now in 100..260 {
            if seed > 4 && now <= 180 {
                let slices = store.engine.snapshot().slices(CF, b"z", b"{").unwrap();
                store.unsummarized.extend(slices.iter().filter_map(|slice| slice.sst));
            }
            let (first, count) = (random(600), 1 + random(40));
            let [start, end] = [first, first + count].map(|number| data_key(&store.key(number)));
            match random(16) {
                0 => store.engine.delete_range(CF, &start, &end).unwrap(),
                1 => store.engine.compact_range(CF, &start, &end).unwrap(),
                2 if now > 180 => {}
                2 => store.raw = Raw::new(store.kv.clone(), store.raw.api),
                kind @ 3..=9 => {
                    // A few pairs go to the memtable.
                    let (count, stride) = (if kind < 6 { count } else { 2 }, 1 + random(12));
                    store.ingest((0..count).map(|n| (first + n * stride, random(2) * (now - 20 + random(80)), random(120))));
                }
                _ => {
                    let expected = store.live_at(now);
                    removed += store.sweep(now).await;
                    assert!(store.live_at(0) == expected, "seed {seed} at {now}");
                }
            }
        }
        assert!(removed > 50, "seed {seed}: {removed}");
    }
}

#[tokio::test]
async fn a_sweep_reads_only_the_slices_with_expired_values_and_those_only_once() {
    for api in [V1Ttl, V2] {
        let mut store = Store::new(api, 64 << 10);
        store.ingest((0..10_000).map(|number| (number, number % 2 * 900, 40)));
        store.ingest((0..100).map(|number| (number * 100, 200, 40)));
        assert_eq!([199, 200].map(|second| store.planned_pairs(second)), [0, 100]);
        assert_eq!(store.sweep(200).await, 100);
        assert_eq!(store.planned_pairs(899), 0);

        // Only a sweep with something to delete reaches the region, and meets this error.
        store.kv.fail_next([kv::Error::StaleCommand]);
        assert_eq!(store.sweep(899).await, 0);
        assert!(
            store
                .raw
                .sweeps
                .due(store.regions(), Duration::ZERO, WallTime(899_000))
                .is_empty()
        );
        assert_eq!(store.sweep(900).await, 0);
    }
}
