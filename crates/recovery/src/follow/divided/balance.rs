//! Measures the work of a feed, and cuts its keys into ranges of equal work. It is pure.

use bytes::Bytes;
use proto::ferrite_backup::LogLoad;

/// One sample must be enough to cut 64 ranges. It has at least half this many keys.
const SAMPLES_MAX: usize = 2048;
/// Longer keys are truncated, which keeps a round small.
const KEY_BYTES_MAX: usize = 512;
/// This many bytes count as much as one more change.
const BYTES_PER_UNIT: usize = 1024;

/// Samples a key after each equal amount of work, on average.
#[derive(Default)]
pub struct Meter {
    load: LogLoad,
    /// The sample was thinned this often.
    halvings: u32,
    next_sample: u64,
}

impl Meter {
    pub fn add(&mut self, key: &[u8], value_bytes: usize) {
        self.load.work += 1 + ((key.len() + value_bytes) / BYTES_PER_UNIT) as u64;
        while self.next_sample < self.load.work {
            self.load
                .keys
                .push(Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]));
            if self.load.keys.len() == SAMPLES_MAX {
                let pairs = self.load.keys.chunks(2).zip(self.load.work..);
                self.load.keys = pairs
                    .map(|(pair, seed)| pair[(scramble(seed) % 2) as usize].clone())
                    .collect();
                self.halvings += 1;
            }
            // A fixed step would see only one table if each transaction writes the same number of keys.
            self.next_sample += 1 + scramble(self.next_sample) % ((2 << self.halvings) - 1);
        }
    }

    /// Returns the load since the last call.
    pub fn take(&mut self) -> LogLoad {
        std::mem::take(self).load
    }
}

/// Returns ascending keys that divide the work into at most `parts` ranges. Each range has a sampled key.
pub fn cuts(loads: &[LogLoad], parts: usize) -> Vec<Bytes> {
    let mut samples = Vec::new();
    for load in loads {
        samples.extend(load.keys.iter().map(|key| (key, load.work as f64 / load.keys.len() as f64)));
    }
    samples.sort_by_key(|(key, _)| *key);
    let total: f64 = samples.iter().map(|(_, work)| work).sum();
    let (mut cuts, mut below) = (Vec::new(), 0.0);
    for equal in samples.chunk_by(|a, b| a.0 == b.0) {
        let next = cuts.len() + 1;
        if next < parts && below >= total * next as f64 / parts as f64 {
            cuts.push(equal[0].0.clone());
        }
        below += equal.iter().map(|(_, work)| work).sum::<f64>();
    }
    cuts
}

fn scramble(number: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(keys: impl IntoIterator<Item = u8>, value_bytes: usize) -> LogLoad {
        let mut meter = Meter::default();
        keys.into_iter().for_each(|key| meter.add(&[key], value_bytes));
        meter.take()
    }

    #[test]
    fn periodic_writes_are_cut_evenly_from_a_bounded_sample() {
        let periodic = load((0..=255).cycle().take(200_000), 10);
        assert!(periodic.work == 200_000 && periodic.keys.len() < SAMPLES_MAX);
        let found = Vec::from_iter(cuts(&[periodic], 4).iter().map(|cut| cut[0]));
        assert_eq!(found.len(), 3);
        assert!(
            found.iter().zip([64, 128, 192]).all(|(cut, even)| cut.abs_diff(even) < 32),
            "{found:?}"
        );
    }

    #[test]
    fn large_values_weigh_more() {
        let found = cuts(&[load(0..100, 0), load(100..200, 100 << 10)], 2);
        assert!((135..165).contains(&found[0][0]), "{found:?}");
    }

    #[test]
    fn no_range_is_without_a_key() {
        assert!(cuts(&[load([], 0), load([7; 50], 0)], 8).is_empty());
        assert_eq!(cuts(&[load([1, 2], 0)], 8), [Bytes::from_static(&[2])]);
    }
}
