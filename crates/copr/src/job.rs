//! [`Job`]: one request, executed a batch at a time.

use std::time::Duration;

use base::MonoTime;
pub(crate) use copr_expr::limits::check_memory;
use prost::Message;

use crate::scan::{Access, Pairs, Scan};
use crate::{Error, Result, analyze, checksum, dag, footprint};

/// Batches double from the first size to the largest, so that a small `LIMIT` reads little.
const BATCH_ROWS_FIRST: usize = 32;
pub(crate) const BATCH_ROWS_MAX: usize = 1024;
/// A batch ends once its keys and values reach this size.
const BATCH_BYTES: usize = 1 << 20;
/// A page ends once the response and the state of the executors reach this size.
const PAGE_MEMORY_BYTES: usize = 16 << 20;

/// The types of request, numbered as in the `tp` field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Dag = 103,
    Analyze = 104,
    Checksum = 105,
}

impl Kind {
    pub fn from_wire(tp: i64) -> Option<Kind> {
        [Kind::Dag, Kind::Analyze, Kind::Checksum]
            .into_iter()
            .find(|kind| *kind as i64 == tp)
    }
}

/// When a plan returns before its ranges end. Zero disables a criterion. Without `rows` and `read_bytes` there are no pages.
#[derive(Clone, Copy, Debug, Default)]
pub struct Paging {
    /// Rows in the response.
    pub rows: u64,
    /// Size of the keys and values that were read.
    pub read_bytes: u64,
    /// The page ends after reading more than this many pairs.
    pub read_pairs: u64,
}

/// The settings of a job that are not part of the request's payload.
pub struct Options {
    pub paging: Paging,
    /// The job fails if its plan, state and response exceed this many bytes.
    pub memory_max: usize,
    /// Seeds the sampling of `ANALYZE`.
    pub seed: u64,
    /// Polled during expensive expressions. If it returns true, the statement fails with error 1317.
    pub should_stop: Option<Box<dyn Fn() -> bool + Send + Sync>>,
}

/// The result of a job.
#[derive(Debug, Default)]
pub struct Output {
    /// The encoded response. That of a plan can hold a SQL error.
    pub data: Vec<u8>,
    /// The last key that was read, if the page ended before the ranges did.
    pub last_key: Option<Vec<u8>>,
    pub read_pairs: u64,
    pub read_bytes: u64,
}

/// Why a job has no output.
#[derive(Debug)]
pub enum Failure<E> {
    Scan(E),
    Request(Error),
}

/// The part of a job that depends on the type of request.
pub(crate) trait Consumer: Send {
    fn access(&self) -> Access {
        Access::default()
    }

    /// Returns an upper bound on the pairs that can still change the result.
    fn pairs_needed(&self) -> usize {
        usize::MAX
    }

    /// Returns the number of rows in the response so far.
    fn output_rows(&self) -> u64 {
        0
    }

    /// Processes a batch, which took `read_time` to read.
    fn consume(&mut self, pairs: &Pairs, read_time: Duration) -> Result<()>;

    /// Estimates the memory of the response and the state, which the end of a page releases.
    fn memory_bytes(&self) -> usize;

    /// Estimates the memory of what the expressions have compiled.
    fn compiled_bytes(&self) -> usize {
        0
    }

    /// Returns the encoded response.
    fn finish(&mut self) -> Result<Vec<u8>>;

    /// Returns a response that reports `error`, if the type of response has a field for it.
    fn fail(&mut self, error: Error) -> Result<Vec<u8>> {
        Err(error)
    }
}

/// A request in progress.
pub struct Job {
    consumer: Box<dyn Consumer>,
    paging: Paging,
    memory_max: usize,
    plan_bytes: usize,
    pairs: Pairs,
    batch_rows: usize,
    last_key: Vec<u8>,
    read_pairs: u64,
    read_bytes: u64,
}

impl Job {
    /// Decodes the payload of a request. Rejects unknown executors, aggregates, signatures and types.
    pub fn new(kind: Kind, data: &[u8], options: Options) -> Result<Job> {
        let paging = if kind == Kind::Dag {
            options.paging
        } else {
            Paging::default()
        };
        let memory_max = options.memory_max;
        let plan_bytes = footprint::estimate(data, memory_max);
        check_memory(plan_bytes, memory_max)?;
        let consumer: Box<dyn Consumer> = match kind {
            Kind::Dag => Box::new(dag::Plan::new(&decode(data)?, options)?),
            Kind::Analyze => analyze::new(&decode(data)?, &options)?,
            Kind::Checksum => Box::new(checksum::Checksum::new(decode(data)?)?),
        };
        Ok(Job {
            consumer,
            paging,
            memory_max,
            plan_bytes,
            pairs: Pairs::default(),
            batch_rows: BATCH_ROWS_FIRST,
            last_key: Vec::new(),
            read_pairs: 0,
            read_bytes: 0,
        })
    }

    pub fn access(&self) -> Access {
        self.consumer.access()
    }

    /// Estimates the memory that the job holds between steps.
    pub fn memory_bytes(&self) -> usize {
        self.limited_bytes() + self.pairs.bytes()
    }

    /// Estimates the memory that counts towards `memory_max`.
    fn limited_bytes(&self) -> usize {
        self.plan_bytes + self.consumer.compiled_bytes() + self.consumer.memory_bytes()
    }

    /// Processes one batch. Returns the output after the last one.
    pub fn step<S: Scan>(&mut self, scan: &mut S) -> std::result::Result<Option<Output>, Failure<S::Error>> {
        let rows = self.batch_rows.min(self.consumer.pairs_needed());
        self.batch_rows = (self.batch_rows * 2).min(BATCH_ROWS_MAX);
        let (pairs, started) = (&mut self.pairs, MonoTime::now());
        pairs.clear();
        let has_more = rows > 0
            && scan
                .read(&mut |pair| {
                    pairs.push(pair);
                    pairs.len() < rows && pairs.bytes() < BATCH_BYTES
                })
                .map_err(Failure::Scan)?;
        match self.process(has_more, MonoTime::now().since(started)) {
            Ok(output) => Ok(output),
            Err(error) => match self.consumer.fail(error) {
                Ok(data) => Ok(Some(self.output(data, None))),
                Err(error) => Err(Failure::Request(error)),
            },
        }
    }

    fn process(&mut self, has_more: bool, read_time: Duration) -> Result<Option<Output>> {
        if let Some(last) = self.pairs.iter().next_back() {
            last.key.clone_into(&mut self.last_key);
        }
        self.read_pairs += self.pairs.len() as u64;
        self.read_bytes += self.pairs.bytes() as u64;
        self.consumer.consume(&self.pairs, read_time)?;
        check_memory(self.limited_bytes(), self.memory_max)?;
        let last_key = if !has_more || self.consumer.pairs_needed() == 0 {
            None
        } else if self.is_page_full() {
            Some(std::mem::take(&mut self.last_key))
        } else {
            return Ok(None);
        };
        let data = self.consumer.finish()?;
        Ok(Some(self.output(data, last_key)))
    }

    fn is_page_full(&self) -> bool {
        let Paging {
            rows,
            read_bytes,
            read_pairs,
        } = self.paging;
        let reaches = |amount: u64, limit: u64| limit > 0 && amount >= limit;
        (rows > 0 || read_bytes > 0)
            && self.read_pairs > 0
            && (reaches(self.consumer.output_rows(), rows)
                || reaches(self.read_bytes, read_bytes)
                || reaches(self.read_pairs - 1, read_pairs)
                || self.consumer.memory_bytes() >= PAGE_MEMORY_BYTES.min(self.memory_max / 4))
    }

    fn output(&self, data: Vec<u8>, last_key: Option<Vec<u8>>) -> Output {
        Output {
            data,
            last_key,
            read_pairs: self.read_pairs,
            read_bytes: self.read_bytes,
        }
    }
}

fn decode<M: Message + Default>(data: &[u8]) -> Result<M> {
    M::decode(data).map_err(|error| Error::malformed(format_args!("request: {error}")))
}
