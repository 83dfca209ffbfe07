//! The keys of records, and how often each is requested.

use bytes::Bytes;

pub const KEY_BYTES: u64 = 24;
/// YCSB's skew.
const THETA: f64 = 0.99;

/// Scatters the record numbers over the key space, so that neither loads nor popular records are sequential.
pub fn key(prefix: &str, record: u64) -> Bytes {
    // Each step is invertible, so different records have different keys.
    let mix = |bits: u64| (bits ^ (bits >> 31)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    format!("{prefix}{:016x}", mix(mix(mix(record + 1)))).into()
}

/// Gray and others' approximation of the Zipfian distribution, which YCSB also uses.
pub struct Zipfian {
    count: u64,
    zeta: f64,
    zeta_2: f64,
    eta: f64,
}

impl Zipfian {
    pub fn new(count: u64) -> Zipfian {
        let zeta = |count: u64| (1..=count).map(|rank| (rank as f64).powf(-THETA)).sum::<f64>();
        let (zeta, zeta_2) = (zeta(count), zeta(2));
        let eta = (1.0 - (2.0 / count as f64).powf(1.0 - THETA)) / (1.0 - zeta_2 / zeta);
        Zipfian {
            count,
            zeta,
            zeta_2,
            eta,
        }
    }

    /// Maps a uniform number in `[0, 1)` to a rank. Rank 0 is the most frequent.
    pub fn rank(&self, uniform: f64) -> u64 {
        if uniform * self.zeta < self.zeta_2 {
            return u64::from(uniform * self.zeta >= 1.0);
        }
        let share = (self.eta * (uniform - 1.0) + 1.0).powf(1.0 / (1.0 - THETA));
        ((self.count as f64 * share) as u64).min(self.count - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_follow_the_distribution() {
        let zipfian = Zipfian::new(10_000);
        for top in [1, 2, 100, 5_000] {
            let drawn = (0..1000).filter(|step| zipfian.rank(f64::from(*step) / 1000.0) < top).count();
            let exact = Zipfian::new(top).zeta / zipfian.zeta;
            assert!((drawn as f64 / 1000.0 - exact).abs() < 0.03, "{top}: {drawn}, {exact}");
        }
    }
}
