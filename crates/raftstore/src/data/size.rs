//! Measures a region's size and chooses its split keys.
//!
//! A scan of each column family, and of the raw journal, takes samples of about equal size. Merged in key order, they show where each part reaches the
//! target size. A split key never separates the versions of one user key.

use std::collections::BTreeMap;

use base::codec;
use bytes::Bytes;
use engine::kv::{journal, region_range};
use engine::{Cf, Engine, keys};
use proto::metapb::Region;

use crate::config::Config;
use crate::region::split::safe_boundary;

/// The result of scanning a region.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Measured {
    /// The region's version when the scan started.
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

/// The samples per part: enough for nearly equal parts, and few enough to merge in memory.
const SAMPLES: u64 = 64;

#[derive(Clone, Copy, Default)]
struct Weight {
    bytes: u64,
    keys: u64,
}

impl Weight {
    fn add(&mut self, other: Weight) {
        self.bytes += other.bytes;
        self.keys += other.keys;
    }

    fn reaches(&self, bytes: u64, keys: u64) -> bool {
        self.bytes >= bytes || self.keys >= keys
    }
}

/// Estimates the space that a region's data takes on this store, without a scan. What the engine cannot estimate counts as zero.
pub fn stored_bytes(engine: &dyn Engine, region: &Region) -> u64 {
    let (start, end) = (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key));
    let sizes = Cf::DATA.into_iter().map(|cf| engine.approximate_size(cf, &start, &end));
    sizes.map(|bytes| bytes.unwrap_or(0)).sum()
}

/// Scans the keys of a region, without reading large values. This is slow, so call it from a background thread.
pub fn measure(engine: &dyn Engine, region: &Region, limits: &Limits) -> engine::Result<Measured> {
    let data = (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key));
    let journal = (journal::CF, journal::engine_range(&region_range(region)));
    let snapshot = engine.snapshot();
    let mut samples: BTreeMap<Bytes, Weight> = BTreeMap::new();
    let mut total = Weight::default();
    for (cf, (start, end)) in Cf::DATA.map(|cf| (cf, data.clone())).into_iter().chain([journal]) {
        let mut cursor = snapshot.cursor(cf, &start, &end)?;
        cursor.bypass_cache();
        let mut since = Weight::default();
        let mut last = Vec::new();
        let mut sample = |key: &[u8], weight| {
            let key = journal::region_key(key).unwrap_or_else(|| keys::region_key(&Bytes::copy_from_slice(key)));
            samples.entry(safe_boundary(key)).or_default().add(weight);
        };
        cursor.walk_sizes(&mut |key, value_bytes, _| {
            let entry = Weight {
                bytes: (key.len() + value_bytes) as u64,
                // Locks are not counted. A transactional value that is stored apart from its commit record counts as another key.
                keys: u64::from(cf != Cf::Lock),
            };
            total.add(entry);
            since.add(entry);
            if since.reaches(limits.bytes / SAMPLES, limits.keys / SAMPLES) {
                sample(key, std::mem::take(&mut since));
            }
            key.clone_into(&mut last);
            true
        })?;
        if since.bytes > 0 {
            sample(&last, since);
        }
    }
    let should_split = limits.exceeds(total.bytes, total.keys);
    Ok(Measured {
        version: crate::region::epoch(region).version,
        bytes: total.bytes,
        keys: total.keys,
        cuts: if should_split {
            cuts(region, limits, total, &samples)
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
        let left = Weight {
            bytes: total.bytes - seen.bytes,
            keys: total.keys - seen.keys,
        };
        let enough_left = left.reaches(limits.bytes / 2, limits.keys / 2);
        let is_inside = *key > region.start_key && (region.end_key.is_empty() || *key < region.end_key);
        if part.reaches(limits.bytes, limits.keys) && enough_left && is_inside && cuts.len() < crate::region::split::SPLIT_MAX {
            cuts.push(prefer_encoded(key, limits, samples));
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

/// Returns a key that splits the region into two halves of equal size, if there is one.
pub fn middle(engine: &dyn Engine, region: &Region) -> engine::Result<Option<Bytes>> {
    let fine = |bytes: u64| Limits {
        bytes,
        bytes_max: 0,
        keys: u64::MAX,
        keys_max: u64::MAX,
    };
    // The first scan measures the total size.
    let whole = measure(engine, region, &fine(u64::MAX))?;
    let halves = measure(engine, region, &fine((whole.bytes / 2).max(1)))?;
    Ok(halves.cuts.into_iter().next())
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
    fn a_size_check_reads_no_blob_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = LsmEngine::open_inline(dir.path(), &EngineConfig::default()).expect("opens");
        engine.set_cluster_level(base::ClusterLevel::NEWEST);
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
