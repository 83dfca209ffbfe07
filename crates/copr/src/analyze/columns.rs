//! Version 1: samples each column of a table separately, and counts its values in sketches. The primary key gets a histogram.

use std::time::Duration;

use copr_expr::{Column, FieldType, TimeZone};
use prost::Message;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::histogram::Histogram;
use super::index::IndexStatistics;
use super::sketch::{DistinctSketch, FrequencySketch};
use crate::codec::{Decoder, datum};
use crate::job::{Consumer, check_memory};
use crate::scan::Pairs;
use crate::{Options, Result, tipb};

/// TiDB discards longer samples.
const SAMPLE_BYTES_MAX: usize = 32_767;

pub struct Sampler {
    decoder: Decoder,
    /// Set if the first column is an integer primary key. That column has no collector.
    int_key: Option<Histogram>,
    /// Set if the request also analyzes a clustered primary key of another type.
    clustered_key: Option<IndexStatistics>,
    collectors: Vec<Collector>,
    rng: SmallRng,
}

/// The statistics of one column.
#[derive(Clone)]
struct Collector {
    nulls: i64,
    values: i64,
    bytes: i64,
    distinct: DistinctSketch,
    frequencies: FrequencySketch,
    /// A uniform sample of at most `sample_size` datums, each with its position among the values.
    samples: Vec<(i64, Vec<u8>)>,
    sample_size: usize,
    sample_bytes: usize,
}

impl Sampler {
    pub fn new(
        request: &tipb::AnalyzeColumnsRequest,
        clustered_key: Option<&tipb::AnalyzeIndexRequest>,
        options: &Options,
    ) -> Result<Sampler> {
        let columns = &request.columns_info;
        let decoder = Decoder::table(columns, &request.primary_column_ids, TimeZone::utc(), options.memory_max)?;
        let has_int_key = columns.first().is_some_and(|column| column.pk_handle);
        let empty = Collector {
            nulls: 0,
            values: 0,
            bytes: 0,
            distinct: DistinctSketch::new(request.sketch_size),
            frequencies: FrequencySketch::new(request.cmsketch_depth, request.cmsketch_width)?,
            samples: Vec::new(),
            sample_size: request.sample_size.max(0) as usize,
            sample_bytes: 0,
        };
        let count = columns.len() - usize::from(has_int_key);
        check_memory(count * empty.memory_bytes(), options.memory_max)?;
        Ok(Sampler {
            decoder,
            int_key: has_int_key.then(|| Histogram::new(request.bucket_size, false)),
            clustered_key: clustered_key.map(|key| IndexStatistics::new(key, true)).transpose()?,
            collectors: vec![empty; count],
            rng: SmallRng::seed_from_u64(options.seed),
        })
    }
}

impl Consumer for Sampler {
    fn consume(&mut self, pairs: &Pairs, read_time: Duration) -> Result<()> {
        if let Some(key) = &mut self.clustered_key {
            key.consume(pairs, read_time)?;
        }
        let mut columns = self.decoder.empty_columns();
        let (rows, all): (Vec<u32>, Vec<usize>) = ((0..pairs.len() as u32).collect(), (0..columns.len()).collect());
        self.decoder.decode(pairs, &rows, &all, &mut columns)?;
        let mut columns = columns.iter().zip(self.decoder.schema());
        if let Some(histogram) = &mut self.int_key
            && let Some((column, field)) = columns.next()
        {
            for_each_datum(column, field, |datum| histogram.append(datum, 1))?;
        }
        for (collector, (column, field)) in self.collectors.iter_mut().zip(columns) {
            collector.nulls += column.nulls().iter().filter(|is_null| **is_null).count() as i64;
            for_each_datum(column, field, |datum| collector.add(datum, &mut self.rng))?;
        }
        Ok(())
    }

    fn memory_bytes(&self) -> usize {
        self.int_key.as_ref().map_or(0, Histogram::memory_bytes)
            + self.clustered_key.as_ref().map_or(0, IndexStatistics::memory_bytes)
            + self.collectors.iter().map(Collector::memory_bytes).sum::<usize>()
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        let columns = tipb::AnalyzeColumnsResponse {
            collectors: self.collectors.drain(..).map(Collector::into_pb).collect(),
            pk_hist: self.int_key.as_mut().map(Histogram::take),
            row_collector: None,
        };
        let Some(key) = &mut self.clustered_key else {
            return Ok(columns.encode_to_vec());
        };
        let response = tipb::AnalyzeMixedResponse {
            columns_resp: Some(columns),
            index_resp: Some(key.response()),
        };
        Ok(response.encode_to_vec())
    }
}

impl Collector {
    fn add(&mut self, datum: &[u8], rng: &mut SmallRng) {
        self.values += 1;
        // The flag byte does not count.
        self.bytes += datum.len() as i64 - 1;
        self.distinct.insert(datum);
        self.frequencies.add(datum, 1);
        if datum.len() > SAMPLE_BYTES_MAX {
            return;
        }
        let size = |datum: &[u8]| size_of::<(i64, Vec<u8>)>() + datum.len();
        if self.samples.len() < self.sample_size {
            self.sample_bytes += size(datum);
            self.samples.push((self.values, datum.to_vec()));
        } else if let Some(replaced) = self.samples.get_mut(rng.random_range(0..self.values) as usize) {
            self.sample_bytes = self.sample_bytes + size(datum) - size(&replaced.1);
            *replaced = (self.values, datum.to_vec());
        }
    }

    fn memory_bytes(&self) -> usize {
        self.sample_bytes + self.distinct.memory_bytes() + self.frequencies.memory_bytes()
    }

    fn into_pb(mut self) -> tipb::SampleCollector {
        // TiDB derives a column's correlation with the primary key from the order of its samples.
        self.samples.sort_unstable_by_key(|(position, _)| *position);
        let rows = self.frequencies.rows;
        tipb::SampleCollector {
            samples: self.samples.into_iter().map(|(_, datum)| datum).collect(),
            null_count: self.nulls,
            count: self.values,
            fm_sketch: Some(self.distinct.to_pb()),
            cm_sketch: Some(tipb::CmSketch { rows, top_n: Vec::new() }),
            total_size: self.bytes,
        }
    }
}

/// Encodes the values other than NULL.
fn for_each_datum(column: &Column, field: &FieldType, mut visit: impl FnMut(&[u8])) -> Result<()> {
    let mut encoded = Vec::new();
    for row in (0..column.len()).filter(|&row| !column.is_null(row)) {
        encoded.clear();
        datum::encode_for_sketch(column.get(row), field, &mut encoded)?;
        visit(&encoded);
    }
    Ok(())
}
