//! Builds the histogram, the sketches and the most frequent values of an index, whose keys arrive in order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use prost::Message;

use super::histogram::Histogram;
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
            histogram: Histogram::new(request.bucket_size, request.version >= 2),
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

    pub fn response(&mut self) -> tipb::AnalyzeIndexResponse {
        self.end_run();
        let mut top_n = Vec::new();
        for Reverse((count, data)) in std::mem::take(&mut self.top).into_sorted_vec() {
            self.frequencies.add(&data, -(count as i64));
            top_n.push(tipb::CmSketchTopN { data, count });
        }
        let rows = std::mem::take(&mut self.frequencies.rows);
        tipb::AnalyzeIndexResponse {
            hist: Some(self.histogram.take()),
            cms: Some(tipb::CmSketch { rows, top_n }),
            collector: Some(tipb::SampleCollector {
                fm_sketch: Some(self.distinct.to_pb()),
                ..Default::default()
            }),
        }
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
        let top = self.top.len() * (self.longest_value + size_of::<tipb::CmSketchTopN>());
        top + self.histogram.memory_bytes() + self.distinct.memory_bytes() + self.frequencies.memory_bytes()
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        Ok(self.response().encode_to_vec())
    }
}
