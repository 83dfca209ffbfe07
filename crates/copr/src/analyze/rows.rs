//! Version 2: samples the rows of a table, and counts the NULLs, bytes and distinct values of each column and column group.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use copr_expr::{TimeZone, ValueRef};
use prost::Message;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::sketch::DistinctSketch;
use crate::codec::{Decoder, datum};
use crate::job::{Consumer, check_memory};
use crate::scan::Pairs;
use crate::{Error, Options, Result, tipb};

/// Columns in all groups together. TiDB allows 512 indexes of 16 columns.
const GROUPED_COLUMNS_MAX: usize = 16_384;

#[derive(Clone)]
struct Statistics {
    nulls: i64,
    bytes: i64,
    distinct: DistinctSketch,
}

/// A weight and the datums of a row.
type Sample = (i64, Vec<Vec<u8>>);

pub struct Sampler {
    decoder: Decoder,
    rows: i64,
    columns: Vec<Statistics>,
    groups: Vec<(Vec<usize>, Statistics)>,
    /// If positive, this many rows with the greatest random weights are kept. Otherwise each is kept with probability `rate`.
    size: usize,
    rate: f64,
    rng: SmallRng,
    samples: BinaryHeap<Reverse<Sample>>,
    sample_bytes: usize,
    memory_max: usize,
}

impl Sampler {
    pub fn new(request: &tipb::AnalyzeColumnsRequest, options: &Options) -> Result<Sampler> {
        // Samples hold timestamps in UTC, as rows do.
        let decoder = Decoder::table(
            &request.columns_info,
            &request.primary_column_ids,
            TimeZone::utc(),
            options.memory_max,
        )?;
        let count = decoder.schema().len();
        let empty = Statistics {
            nulls: 0,
            bytes: 0,
            distinct: DistinctSketch::new(request.sketch_size),
        };
        let grouped: usize = request
            .column_groups
            .iter()
            .map(|group| group.column_offsets.len().max(1))
            .sum();
        if grouped > GROUPED_COLUMNS_MAX {
            return Err(Error::limit("the column groups", GROUPED_COLUMNS_MAX, "columns"));
        }
        let mut groups = Vec::new();
        for group in &request.column_groups {
            let offsets: Vec<usize> = group.column_offsets.iter().map(|&offset| offset as usize).collect();
            if offsets.iter().any(|&offset| offset >= count) {
                return Err(Error::malformed(format_args!(
                    "column group: the request has only {count} columns"
                )));
            }
            groups.push((offsets, empty.clone()));
        }
        Ok(Sampler {
            decoder,
            rows: 0,
            columns: vec![empty; count],
            groups,
            size: request.sample_size.max(0) as usize,
            rate: request.sample_rate,
            rng: SmallRng::seed_from_u64(options.seed),
            samples: BinaryHeap::new(),
            sample_bytes: 0,
            memory_max: options.memory_max,
        })
    }

    fn maybe_sample(&mut self, datums: &[Vec<u8>]) -> Result<()> {
        let size_of_row =
            |datums: &[Vec<u8>]| size_of::<Sample>() + size_of_val(datums) + datums.iter().map(Vec::len).sum::<usize>();
        let weight = if self.size > 0 {
            self.rng.random_range(0..i64::MAX)
        } else {
            0
        };
        let is_kept = match self.samples.peek() {
            _ if self.size == 0 => self.rng.random::<f64>() < self.rate,
            Some(Reverse((lightest, _))) if self.samples.len() == self.size => weight > *lightest,
            _ => true,
        };
        if is_kept {
            self.sample_bytes += size_of_row(datums);
            self.samples.push(Reverse((weight, datums.to_vec())));
        }
        if self.size > 0
            && self.samples.len() > self.size
            && let Some(Reverse((_, dropped))) = self.samples.pop()
        {
            self.sample_bytes -= size_of_row(&dropped);
        }
        check_memory(self.sample_bytes, self.memory_max)
    }
}

impl Consumer for Sampler {
    fn consume(&mut self, pairs: &Pairs, _: Duration) -> Result<()> {
        let count = self.columns.len();
        let (rows, all): (Vec<u32>, Vec<usize>) = ((0..pairs.len() as u32).collect(), (0..count).collect());
        let mut columns = self.decoder.empty_columns();
        self.decoder.decode(pairs, &rows, &all, &mut columns)?;
        let (mut datums, mut keys, mut group_key) = (vec![Vec::new(); count], vec![Vec::new(); count], Vec::new());
        let utc = TimeZone::utc();
        for row in 0..pairs.len() {
            for (index, field) in self.decoder.schema().iter().enumerate() {
                let (value, statistics) = (columns[index].get(row), &mut self.columns[index]);
                datums[index].clear();
                datum::encode(value, field, &utc, &mut datums[index])?;
                keys[index].clear();
                value.write_group_key(field, &mut keys[index]);
                if let ValueRef::Null = value {
                    statistics.nulls += 1;
                } else {
                    // The flag byte does not count.
                    statistics.bytes += datums[index].len() as i64 - 1;
                    statistics.distinct.insert(&keys[index]);
                }
            }
            for (offsets, statistics) in self.groups.iter_mut().filter(|(offsets, _)| offsets.len() != 1) {
                group_key.clear();
                for &offset in &*offsets {
                    group_key.extend_from_slice(&keys[offset]);
                    check_memory(group_key.len(), self.memory_max)?;
                    statistics.bytes += datums[offset].len() as i64 - 1;
                }
                statistics.distinct.insert(&group_key);
            }
            self.maybe_sample(&datums)?;
        }
        self.rows += pairs.len() as i64;
        Ok(())
    }

    fn memory_bytes(&self) -> usize {
        self.sample_bytes
            + self
                .statistics()
                .map(|statistics| statistics.distinct.memory_bytes())
                .sum::<usize>()
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        let samples = self
            .samples
            .drain()
            .map(|Reverse((weight, row))| tipb::RowSample { row, weight });
        let row_collector = Some(tipb::RowSampleCollector {
            samples: samples.collect(),
            null_counts: self.statistics().map(|statistics| statistics.nulls).collect(),
            count: self.rows,
            fm_sketch: self.statistics().map(|statistics| statistics.distinct.to_pb()).collect(),
            total_size: self.statistics().map(|statistics| statistics.bytes).collect(),
        });
        let response = tipb::AnalyzeColumnsResponse {
            row_collector,
            ..Default::default()
        };
        Ok(response.encode_to_vec())
    }
}

impl Sampler {
    /// Yields the statistics of the columns and then of the groups. A group of one column has those of that column.
    fn statistics(&self) -> impl Iterator<Item = &Statistics> {
        let groups = self.groups.iter().map(|(offsets, own)| match offsets[..] {
            [column] => &self.columns[column],
            _ => own,
        });
        self.columns.iter().chain(groups)
    }
}
