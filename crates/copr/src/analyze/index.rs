//! Builds the histogram, the sketches and the most frequent values of an index, whose keys arrive in order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use prost::Message;

use super::sketch::{DistinctSketch, FrequencySketch};
use crate::codec::{TableKey, datum};
use crate::job::Consumer;
use crate::scan::{Access, Pairs};
use crate::{Result, tipb};

pub struct IndexStatistics {
    /// The index is the clustered primary key, so the keys are those of rows.
    is_primary: bool,
    column_count: usize,
    histogram: Histogram,
    distinct: DistinctSketch,
    frequencies: FrequencySketch,
    top_size: usize,
    /// The most frequent values so far, with their counts.
    top: BinaryHeap<Reverse<(u64, Vec<u8>)>>,
    /// The latest value, and how often it has occurred.
    value: Vec<u8>,
    repeats: u64,
    longest_value: usize,
}

impl IndexStatistics {
    pub fn new(request: &tipb::AnalyzeIndexRequest, is_primary: bool) -> Result<IndexStatistics> {
        Ok(IndexStatistics {
            is_primary,
            column_count: request.num_columns.max(0) as usize,
            histogram: Histogram {
                pb: tipb::Histogram::default(),
                buckets_max: request.bucket_size.max(1) as usize,
                bucket_rows: 1,
            },
            distinct: DistinctSketch::new(request.sketch_size),
            frequencies: FrequencySketch::new(request.cmsketch_depth, request.cmsketch_width)?,
            top_size: if request.version >= 2 {
                request.top_n_size.max(0) as usize
            } else {
                0
            },
            top: BinaryHeap::new(),
            value: Vec::new(),
            repeats: 0,
            longest_value: 0,
        })
    }

    /// Records the latest value once all its entries were seen.
    fn end_run(&mut self) {
        let repeats = std::mem::take(&mut self.repeats);
        if repeats == 0 {
            return;
        }
        self.longest_value = self.longest_value.max(self.value.len());
        self.histogram.append(&self.value, repeats as i64);
        self.distinct.insert(&self.value);
        if self.top.len() < self.top_size || self.top.peek().is_some_and(|Reverse((least, _))| repeats > *least) {
            self.top.push(Reverse((repeats, self.value.clone())));
        }
        if self.top.len() > self.top_size {
            self.top.pop();
        }
    }
}

impl Consumer for IndexStatistics {
    fn access(&self) -> Access {
        Access {
            key_only: true,
            ..Access::default()
        }
    }

    fn consume(&mut self, pairs: &Pairs, _: Duration) -> Result<()> {
        for pair in pairs.iter() {
            let datums = if self.is_primary {
                TableKey::of_row(pair.key)
            } else {
                TableKey::of_index(pair.key)
            }?
            .rest;
            let mut rest = datums;
            for _ in 0..self.column_count {
                datum::split(&mut rest)?;
                self.frequencies.add(&datums[..datums.len() - rest.len()], 1);
            }
            let value = &datums[..datums.len() - rest.len()];
            if value != self.value {
                self.end_run();
                value.clone_into(&mut self.value);
            }
            self.repeats += 1;
        }
        Ok(())
    }

    fn memory_bytes(&self) -> usize {
        let values = 2 * self.histogram.pb.buckets.len() + self.top.len();
        values * (self.longest_value + size_of::<tipb::Bucket>()) + self.distinct.memory_bytes() + self.frequencies.memory_bytes()
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        self.end_run();
        let mut top_n = Vec::new();
        for Reverse((count, data)) in std::mem::take(&mut self.top).into_sorted_vec() {
            self.frequencies.add(&data, -(count as i64));
            top_n.push(tipb::CmSketchTopN { data, count });
        }
        let rows = std::mem::take(&mut self.frequencies.rows);
        let response = tipb::AnalyzeIndexResponse {
            hist: Some(std::mem::take(&mut self.histogram.pb)),
            cms: Some(tipb::CmSketch { rows, top_n }),
            collector: Some(tipb::SampleCollector {
                fm_sketch: Some(self.distinct.to_pb()),
            }),
        };
        Ok(response.encode_to_vec())
    }
}

/// An equi-depth histogram. When all buckets are full, neighbors are merged and the depth doubles.
struct Histogram {
    pb: tipb::Histogram,
    buckets_max: usize,
    /// A bucket with this many rows takes no further values.
    bucket_rows: i64,
}

impl Histogram {
    /// Adds a value that is greater than all before it.
    fn append(&mut self, value: &[u8], repeats: i64) {
        self.pb.ndv += 1;
        while self.is_last_full() && self.pb.buckets.len() == self.buckets_max {
            self.merge_neighbors();
        }
        let bucket = tipb::Bucket {
            count: self.pb.buckets.last().map_or(0, |last| last.count) + repeats,
            lower_bound: value.to_vec(),
            upper_bound: value.to_vec(),
            repeats,
            ndv: Some(1),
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
