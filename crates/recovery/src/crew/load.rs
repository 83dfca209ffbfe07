//! Samples the work on some keys, and cuts them into ranges of equal work. It is pure.

use backup::span;
use bytes::Bytes;
use proto::ferrite_backup::Span;

use super::Load;

/// One sample must be enough to cut 64 ranges. It has at least half this many keys.
const SAMPLES_MAX: usize = 2048;
/// Longer keys are truncated, which keeps a round small.
const KEY_BYTES_MAX: usize = 256;
/// This many bytes count as much as one more change.
const BYTES_PER_UNIT: usize = 1024;

/// Samples a key after each equal amount of work, on average.
#[derive(Default)]
pub struct Meter {
    load: Load,
    /// The sample was thinned this often.
    halvings: u32,
    next_sample: u64,
}

/// The keys of some loads in ascending order, each with the work that it stands for.
#[derive(Default)]
pub struct Sample(Vec<(Bytes, f64)>);

impl Meter {
    pub fn add(&mut self, key: &[u8], value_bytes: usize) {
        self.load.work += 1 + ((key.len() + value_bytes) / BYTES_PER_UNIT) as u64;
        while self.next_sample < self.load.work {
            self.load.keys.push(shorten_key(key));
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
    pub fn take(&mut self) -> Load {
        std::mem::take(self).load
    }
}

impl Sample {
    pub fn new(loads: Vec<Load>) -> Sample {
        let mut sample = Vec::new();
        for Load { work, keys } in loads {
            let weight = work as f64 / keys.len() as f64;
            sample.extend(keys.into_iter().map(|key| (key, weight)));
        }
        sample.sort_by(|a, b| a.0.cmp(&b.0));
        Sample(sample)
    }

    /// Returns ascending keys that divide the work into at most `parts` ranges. Each range has a sampled key.
    pub fn cuts(&self, parts: usize) -> Vec<Bytes> {
        let (total, mut cuts, mut below) = (work(&self.0), Vec::new(), 0.0);
        for equal in self.0.chunk_by(|a, b| a.0 == b.0) {
            let next = cuts.len() + 1;
            if next < parts && below >= total * next as f64 / parts as f64 {
                cuts.push(equal[0].0.clone());
            }
            below += work(equal);
        }
        cuts
    }

    pub fn fraction_in(&self, span: &Span) -> f64 {
        work(self.0.iter().filter(|(key, _)| span::contains(span, key))) / work(&self.0).max(1.0)
    }
}

pub fn shorten_key(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)])
}

fn work<'a>(keys: impl IntoIterator<Item = &'a (Bytes, f64)>) -> f64 {
    keys.into_iter().map(|(_, work)| work).sum()
}

fn scramble(number: u64) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(keys: impl IntoIterator<Item = u8>, value_bytes: usize) -> Load {
        let mut meter = Meter::default();
        keys.into_iter().for_each(|key| meter.add(&[key], value_bytes));
        meter.take()
    }

    fn cuts(loads: &[Load], parts: usize) -> Vec<Bytes> {
        Sample::new(loads.to_vec()).cuts(parts)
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
