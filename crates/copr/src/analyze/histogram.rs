//! The histogram of an index or a primary key, built from its values in order.

use crate::tipb;

/// An equi-depth histogram. When all buckets are full, neighbors are merged and the depth doubles.
pub struct Histogram {
    pb: tipb::Histogram,
    buckets_max: usize,
    /// A bucket with this many rows takes no further values.
    bucket_rows: i64,
    counts_distinct: bool,
    longest_value: usize,
}

impl Histogram {
    /// With `counts_distinct`, each bucket has its number of distinct values, as version 2 requires.
    pub fn new(buckets_max: i64, counts_distinct: bool) -> Histogram {
        Histogram {
            pb: tipb::Histogram::default(),
            buckets_max: buckets_max.max(1) as usize,
            bucket_rows: 1,
            counts_distinct,
            longest_value: 0,
        }
    }

    pub fn memory_bytes(&self) -> usize {
        self.pb.buckets.len() * (2 * self.longest_value + size_of::<tipb::Bucket>())
    }

    pub fn take(&mut self) -> tipb::Histogram {
        std::mem::take(&mut self.pb)
    }

    /// Adds a value that is greater than all before it.
    pub fn append(&mut self, value: &[u8], repeats: i64) {
        self.pb.ndv += 1;
        self.longest_value = self.longest_value.max(value.len());
        while self.is_last_full() && self.pb.buckets.len() == self.buckets_max {
            self.merge_neighbors();
        }
        let bucket = tipb::Bucket {
            count: self.pb.buckets.last().map_or(0, |last| last.count) + repeats,
            lower_bound: value.to_vec(),
            upper_bound: value.to_vec(),
            repeats,
            ndv: self.counts_distinct.then_some(1),
        };
        let is_last_full = self.is_last_full();
        match self.pb.buckets.last_mut() {
            Some(last) if !is_last_full => extend(last, bucket),
            _ => self.pb.buckets.push(bucket),
        }
    }

    fn is_last_full(&self) -> bool {
        let mut counts = self.pb.buckets.iter().rev().map(|bucket| bucket.count);
        counts.next().unwrap_or(0) - counts.next().unwrap_or(0) >= self.bucket_rows
    }

    fn merge_neighbors(&mut self) {
        let mut buckets = std::mem::take(&mut self.pb.buckets).into_iter();
        while let Some(mut left) = buckets.next() {
            if let Some(right) = buckets.next() {
                extend(&mut left, right);
            }
            self.pb.buckets.push(left);
        }
        self.bucket_rows = self.bucket_rows.saturating_mul(2);
    }
}

fn extend(left: &mut tipb::Bucket, right: tipb::Bucket) {
    *left = tipb::Bucket {
        lower_bound: std::mem::take(&mut left.lower_bound),
        ndv: left.ndv.zip(right.ndv).map(|(a, b)| a + b),
        ..right
    };
}
