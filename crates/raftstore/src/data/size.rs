//! Measures a region's size and chooses its split keys.
//!
//! `samples` estimates the data near each possible split key. In key order, the samples show where each part reaches the target
//! size. A split key never separates the versions of one user key.

mod samples;

use std::collections::BTreeMap;

use base::codec;
use bytes::Bytes;
use engine::{Cf, Engine, keys};
use proto::metapb::Region;

use crate::config::Config;
use samples::Samples;

/// A split key is not shortened below this length, so that it keeps its keyspace and stays recognizable.
const SHORT_KEY_BYTES: usize = 32;

/// The estimated size of a region.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Measured {
    /// The region's version when it was measured.
    pub version: u64,
    /// The uncompressed size of the keys and values.
    pub bytes: u64,
    /// The number of keys, counting each version.
    pub keys: u64,
    /// The split keys in ascending order. Empty if the region should not split.
    pub cuts: Vec<Bytes>,
}

/// The target size of a split's parts, and the size above which a region splits.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub bytes: u64,
    pub bytes_max: u64,
    pub keys: u64,
    pub keys_max: u64,
}

impl Limits {
    pub fn of(config: &Config) -> Limits {
        Limits {
            bytes: config.region_split_size.0,
            bytes_max: config.region_max_size.0,
            keys: config.region_split_keys,
            keys_max: config.region_max_keys,
        }
    }

    pub fn exceeds(&self, bytes: u64, keys: u64) -> bool {
        bytes > self.bytes_max || keys > self.keys_max
    }
}

#[derive(Clone, Copy, Default)]
struct Weight {
    bytes: u64,
    keys: u64,
}

impl Weight {
    /// Locks do not count as keys. A transactional value that is stored apart from its commit record does.
    fn new(cf: Cf, bytes: u64, pairs: u64) -> Weight {
        let keys = if cf == Cf::Lock { 0 } else { pairs };
        Weight { bytes, keys }
    }

    fn without(self, part: Weight) -> Weight {
        Weight {
            bytes: self.bytes - part.bytes,
            keys: self.keys - part.keys,
        }
    }

    /// Reduces this by the ratio of `part` to `whole`.
    fn scaled(self, part: Weight, whole: Weight) -> Weight {
        let scale = |count: u64, part: u64, whole: u64| {
            if part < whole {
                (count as f64 * part as f64 / whole as f64).round() as u64
            } else {
                count
            }
        };
        Weight {
            bytes: scale(self.bytes, part.bytes, whole.bytes),
            keys: scale(self.keys, part.keys, whole.keys),
        }
    }

    fn add(&mut self, other: Weight) {
        self.bytes += other.bytes;
        self.keys += other.keys;
    }

    /// Returns true if this is at least the target size of a part, divided by `divisor`.
    fn reaches(&self, limits: &Limits, divisor: u64) -> bool {
        self.bytes >= limits.bytes / divisor || self.keys >= limits.keys / divisor
    }
}

/// Estimates the space that a region's data takes on this store, without a scan. What the engine cannot estimate counts as zero.
pub fn stored_bytes(engine: &dyn Engine, region: &Region) -> u64 {
    let (start, end) = (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key));
    let sizes = Cf::DATA.into_iter().map(|cf| engine.approximate_size(cf, &start, &end));
    sizes.map(|bytes| bytes.unwrap_or(0)).sum()
}

/// Measures a region from the engine's summaries. This can wait for the disk, so call it from a background thread.
pub fn measure(engine: &dyn Engine, region: &Region, limits: &Limits) -> engine::Result<Measured> {
    let Samples { by_key, total } = Samples::of(&*engine.snapshot(), region, limits)?;
    let should_split = limits.exceeds(total.bytes, total.keys);
    Ok(Measured {
        version: crate::region::epoch(region).version,
        bytes: total.bytes,
        keys: total.keys,
        cuts: if should_split {
            cuts(region, limits, total, &by_key)
        } else {
            Vec::new()
        },
    })
}

/// Chooses a split key wherever a part reaches the target size, unless the remainder would be too small.
fn cuts(region: &Region, limits: &Limits, total: Weight, samples: &BTreeMap<Bytes, Weight>) -> Vec<Bytes> {
    let mut cuts: Vec<Bytes> = Vec::new();
    let (mut part, mut seen) = (Weight::default(), Weight::default());
    for (key, weight) in samples {
        part.add(*weight);
        seen.add(*weight);
        let enough_left = total.without(seen).reaches(limits, 2);
        let is_inside = *key > region.start_key && (region.end_key.is_empty() || *key < region.end_key);
        if part.reaches(limits, 1) && enough_left && is_inside && cuts.len() < crate::region::split::SPLIT_MAX {
            let cut = prefer_encoded(key, limits, samples);
            let earlier = cuts.last().unwrap_or(&region.start_key);
            let floor = samples
                .range(..key.clone())
                .next_back()
                .map(|(previous, _)| previous.max(earlier));
            cuts.push(floor.and_then(|floor| shorten(&cut, floor)).unwrap_or(cut));
            part = Weight::default();
        }
    }
    cuts
}

/// Moves a split key up to the next memcomparable key, which transactional clients can decode, if that changes the size of the
/// parts by at most a quarter. Raw keys with a long common prefix have no such key between them.
fn prefer_encoded(cut: &Bytes, limits: &Limits, samples: &BTreeMap<Bytes, Weight>) -> Bytes {
    let encoded = Bytes::from(codec::encode_bytes(&codec::first_key_from(cut)));
    let mut moved = Weight::default();
    for (key, weight) in samples.range(cut.clone()..).skip(1) {
        if *key >= encoded {
            return encoded;
        }
        moved.add(*weight);
        if moved.bytes > limits.bytes / 4 || moved.keys > limits.keys / 4 {
            break;
        }
    }
    cut.clone()
}

/// Returns a prefix of a long split key that is still above `floor`, because every heartbeat, route and backup repeats a boundary.
///
/// A memcomparable key stays one. TiDB's keys stay whole, because it decodes row handles from boundaries.
fn shorten(cut: &[u8], floor: &[u8]) -> Option<Bytes> {
    let is_encoded = codec::is_encoded(cut);
    let key = if is_encoded {
        codec::first_key_from(cut)
    } else {
        cut.to_vec()
    };
    if matches!(key[..], [b't', 0x80, ..] | [b'x', _, _, _, b't', 0x80, ..]) {
        return None;
    }
    let lengths = std::iter::successors(Some(SHORT_KEY_BYTES), |length| Some(2 * length));
    let prefixes = lengths.take_while(|length| *length < key.len()).map(|length| &key[..length]);
    let mut boundaries = prefixes.map(|prefix| {
        if is_encoded {
            codec::encode_bytes(prefix)
        } else {
            prefix.to_vec()
        }
    });
    boundaries.find(|boundary| boundary[..] > *floor).map(Bytes::from)
}

/// Returns a key that splits the region into two halves of equal size, if there is one.
pub fn middle(engine: &dyn Engine, region: &Region) -> engine::Result<Option<Bytes>> {
    let halves = |total_bytes: u64| Limits {
        bytes: (total_bytes / 2).max(1),
        bytes_max: 0,
        keys: u64::MAX,
        keys_max: u64::MAX,
    };
    // The first estimate decides how fine the samples must be.
    let snapshot = engine.snapshot();
    let whole = Samples::of(&*snapshot, region, &halves(u64::MAX))?.total;
    let Samples { by_key, total } = Samples::of(&*snapshot, region, &halves(whole.bytes))?;
    Ok(cuts(region, &halves(total.bytes), total, &by_key).into_iter().next())
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::{Batch, EngineConfig, LsmEngine, MemEngine};

    fn limits(bytes: u64, bytes_max: u64) -> Limits {
        Limits {
            bytes,
            bytes_max,
            keys: u64::MAX,
            keys_max: u64::MAX,
        }
    }

    fn region(start: &str, end: &str) -> Region {
        Region {
            id: 1,
            start_key: start.to_owned().into(),
            end_key: end.to_owned().into(),
            ..Region::default()
        }
    }

    fn filled(keys: impl Iterator<Item = (Cf, Vec<u8>)>) -> MemEngine {
        let engine = MemEngine::new();
        let mut batch = Batch::new();
        keys.for_each(|(cf, key)| batch.put(cf, keys::data_key(&key), vec![0; 90]));
        engine.write(batch).expect("memory writes");
        engine
    }

    #[test]
    fn split_parts_are_nearly_equal() {
        let engine = filled((0..1000).map(|n| (Cf::Default, format!("k{n:04}").into_bytes())));
        let measured = measure(&engine, &region("", ""), &limits(20_000, 30_000)).expect("memory reads");
        assert_eq!((measured.bytes, measured.keys), (96_000, 1000));
        assert_eq!(measured.cuts.len(), 4);
        let first = String::from_utf8(codec::decode_bytes(&measured.cuts[0]).expect("encoded").0).expect("text");
        let at: u64 = first[1..].parse().expect("a number");
        assert!((205..=215).contains(&at), "{first}");
        let small = measure(&engine, &region("k0100", "k0200"), &limits(20_000, 30_000)).expect("memory reads");
        assert_eq!((small.bytes, small.cuts.len()), (9_600, 0));
    }

    #[test]
    fn long_split_keys_keep_only_what_distinguishes_them() {
        let cases: [(&[u8], usize); 4] = [
            (b"common prefix", 32),
            (&[b'p'; 100], 128),
            (&[b'p'; 600], 1000),
            (b"t\x80 a table", 1000),
        ];
        for ((prefix, expected), is_encoded) in cases.into_iter().flat_map(|case| [(case, false), (case, true)]) {
            let keys = Vec::from_iter((0..100).map(|number| {
                let mut key = [prefix, &[number]].concat();
                key.resize(1000, b'x');
                if is_encoded { codec::encode_bytes(&key) } else { key }
            }));
            let engine = filled(keys.iter().map(|key| (Cf::RawDefault, key.clone())));
            let cut = middle(&engine, &region("", "")).expect("memory reads").expect("a middle");
            let length = if is_encoded {
                codec::decode_bytes(&cut).expect("encoded").0.len()
            } else {
                cut.len()
            };
            let left = keys.iter().filter(|key| key[..] < cut[..]).count();
            assert!(
                length == expected && (45..=55).contains(&left),
                "{length} bytes after {left} keys"
            );
        }
    }

    #[test]
    fn a_size_check_reads_no_blob_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = LsmEngine::open_inline(dir.path(), &EngineConfig::default()).expect("opens");
        let mut batch = Batch::new();
        (0..10).for_each(|n| batch.put(Cf::Default, keys::data_key(&[n]), vec![0; 19_998]));
        engine.write(batch).expect("writes");
        engine.compact_range(Cf::Default, b"", b"").expect("compacts");
        let [blob] = &engine.blob_paths(Cf::Default)[..] else {
            panic!("expected one blob file")
        };
        std::fs::write(blob, "").expect("truncates");
        let measured = measure(&engine, &region("", ""), &limits(400_000, 600_000)).expect("reads only keys");
        assert_eq!((measured.bytes, measured.keys), (200_000, 10));
    }

    /// Returns an engine on disk whose slices have 16 KiB.
    fn summarizing(dir: &std::path::Path) -> LsmEngine {
        let config = EngineConfig {
            memtable_size: base::ByteSize::mib(2),
            ..EngineConfig::default()
        };
        LsmEngine::open_inline(dir, &config).expect("opens")
    }

    fn row_key(row: u32) -> Bytes {
        keys::data_key(format!("k{row:04}").as_bytes())
    }

    /// Adds a run with rows of 200 bytes.
    fn ingest(engine: &LsmEngine, rows: std::ops::Range<u32>) {
        let mut pairs = rows.map(|row| (row_key(row), vec![0; 194].into()));
        engine.ingest(Cf::RawDefault, &mut pairs).expect("ingests");
    }

    fn row_of(cut: &Bytes) -> u32 {
        String::from_utf8_lossy(&cut[1..5]).parse().expect("a number")
    }

    #[test]
    fn a_region_is_measured_and_split_without_reading_its_data() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = summarizing(dir.path());
        ingest(&engine, 0..9000);
        assert!(engine.flip_bit(&[Cf::RawDefault], 8 * 5000).expect("corrupts a data block"));
        let measured = measure(&engine, &region("", ""), &limits(600_000, 900_000)).expect("reads only the summary");
        assert_eq!((measured.bytes, measured.keys), (1_800_000, 9000));
        let half = middle(&engine, &region("", "")).expect("reads only the summary");
        let rows = Vec::from_iter(measured.cuts.iter().chain(&half).map(row_of));
        assert!(matches!(rows[..], [2900..3100, 5900..6200, 4400..4600]), "{rows:?}");
    }

    #[test]
    fn overwritten_and_deleted_pairs_do_not_count_while_they_wait_for_a_compaction() {
        let dir = tempfile::tempdir().expect("a directory");
        let (engine, all) = (summarizing(dir.path()), region("", ""));
        [0..4000, 10..2000, 30..2000]
            .into_iter()
            .for_each(|rows| ingest(&engine, rows));
        let measured = |bytes_max| measure(&engine, &all, &limits(600_000, bytes_max)).expect("reads");
        assert!(measured(u64::MAX).bytes > 1_500_000, "the runs were not compacted");
        let live = measured(900_000);
        assert!(live.cuts.is_empty() && live.bytes.abs_diff(800_000) < 80_000, "{live:?}");
        let half = row_of(&middle(&engine, &all).expect("reads").expect("a middle"));
        assert!(half.abs_diff(2000) < 300, "{half}");

        let mut batch = Batch::new();
        (0..4000)
            .filter(|row| row % 4 > 0)
            .for_each(|row| batch.delete(Cf::RawDefault, row_key(row)));
        engine.write(batch).expect("writes");
        let live = measured(u64::MAX);
        assert!(live.bytes.abs_diff(200_000) < 50_000, "{live:?}");
    }

    #[test]
    fn key_limit_triggers_split() {
        let engine = filled((0..1000).map(|n| (Cf::Default, format!("k{n:04}").into_bytes())));
        let limits = Limits {
            keys: 300,
            keys_max: 500,
            ..limits(u64::MAX, u64::MAX)
        };
        let measured = measure(&engine, &region("", ""), &limits).expect("memory reads");
        assert_eq!(measured.cuts.len(), 2, "a third split key would leave too few keys");
    }

    #[test]
    fn versions_of_a_key_stay_together() {
        let versioned = |ts: u64| {
            let mut key = codec::encode_bytes(b"only");
            key.extend_from_slice(&ts.to_be_bytes());
            (Cf::Write, key)
        };
        let engine = filled((0..100).map(versioned));
        let all = measure(&engine, &region("", ""), &limits(1_000, 2_000)).expect("memory reads");
        let key = Bytes::from(codec::encode_bytes(b"only"));
        assert_eq!(all.cuts, [] as [Bytes; 0], "the versions of one key cannot be split");
        let own = Region {
            start_key: key,
            ..region("", "")
        };
        let measured = measure(&engine, &own, &limits(1_000, 2_000)).expect("memory reads");
        assert_eq!(measured.cuts, [] as [Bytes; 0], "the versions of one key cannot be split");
    }

    #[test]
    fn middle_key_halves_region() {
        let engine = filled((0..100).map(|n| (Cf::Default, format!("k{n:04}").into_bytes())));
        let key = middle(&engine, &region("", "")).expect("memory reads").expect("a middle");
        let (key, _) = codec::decode_bytes(&key).expect("encoded");
        assert!(
            (*b"k0045"..=*b"k0055").contains(&<[u8; 5]>::try_from(&key[..]).expect("five bytes")),
            "{key:?}"
        );
        assert_eq!(middle(&engine, &region("a", "b")).expect("memory reads"), None);
    }
}
