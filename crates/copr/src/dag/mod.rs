//! Plans: a scan followed by a chain of operators, through which batches are pushed.

mod aggregate;
mod build;
mod filter;
mod group;
mod keys;
mod limit;
mod response;
mod top_n;

use std::time::Duration;

use base::MonoTime;
use copr_expr::{Column, Context};

use crate::codec::Decoder;
use crate::job::Consumer;
use crate::scan::{Access, Pairs};
use crate::{Error, Result, tipb};
use response::Response;

/// Rows in columnar form. A column that no later operator uses may be empty.
struct Batch {
    columns: Vec<Column>,
    /// The rows that belong to the batch, ascending.
    rows: Vec<u32>,
}

impl Batch {
    /// A batch of the first `len` rows of `columns`.
    fn dense(columns: Vec<Column>, len: usize) -> Batch {
        Batch {
            columns,
            rows: (0..len as u32).collect(),
        }
    }
}

/// An executor other than the scan.
trait Operator: Send {
    /// Takes the output columns that later operators use, and returns the input columns that this requires.
    fn prune(&mut self, used: Vec<usize>) -> Vec<usize>;

    /// Consumes a batch that has rows. Returns the rows that are ready.
    fn push(&mut self, ctx: &mut Context, batch: Batch) -> Result<Option<Batch>>;

    /// Returns the remaining rows after the input has ended.
    fn finish(&mut self) -> Result<Option<Batch>> {
        Ok(None)
    }

    /// Returns an upper bound on the input rows that can still change the output.
    fn rows_needed(&self) -> usize {
        usize::MAX
    }

    /// Estimates the memory that the operator holds between batches.
    fn memory_bytes(&self) -> usize {
        0
    }
}

/// What `EXPLAIN ANALYZE` shows of one executor.
#[derive(Clone, Copy, Default)]
struct Summary {
    time: Duration,
    rows: u64,
    batches: u64,
}

impl Summary {
    fn record(&mut self, started: MonoTime, batch: Option<&Batch>) {
        self.time += MonoTime::now().since(started);
        self.rows += batch.map_or(0, |batch| batch.rows.len() as u64);
        self.batches += u64::from(batch.is_some());
    }
}

pub struct Plan {
    ctx: Context,
    decoder: Decoder,
    access: Access,
    /// The columns that are decoded for all rows.
    early_columns: Vec<usize>,
    /// The columns that are decoded only for the rows that pass the first operator, which is then a filter.
    late_columns: Vec<usize>,
    operators: Vec<Box<dyn Operator>>,
    /// For the scan and each operator.
    summaries: Vec<Summary>,
    /// The number of summaries that the response must have. It includes executors that were left to TiDB.
    reported_summaries: usize,
    response: Response,
}

impl Plan {
    fn run_operator(&mut self, index: usize, batch: Option<Batch>) -> Result<Option<Batch>> {
        let Some(batch) = batch.filter(|batch| !batch.rows.is_empty()) else {
            return Ok(None);
        };
        let started = MonoTime::now();
        let output = self.operators[index].push(&mut self.ctx, batch)?;
        self.summaries[index + 1].record(started, output.as_ref());
        Ok(output)
    }

    /// Pushes a batch through the operators from `first` on, and into the response.
    fn run_from(&mut self, first: usize, mut batch: Option<Batch>) -> Result<()> {
        for index in first..self.operators.len() {
            batch = self.run_operator(index, batch)?;
        }
        batch.map_or(Ok(()), |batch| self.response.push(&batch, &self.ctx.zone))
    }

    /// Returns the parts of the response other than its rows.
    fn trailer(&mut self) -> tipb::SelectResponse {
        let mut time = Duration::ZERO;
        let summary = |index: usize| {
            let summary = self.summaries.get(index).copied().unwrap_or_default();
            time += summary.time;
            tipb::ExecutionSummary {
                time_processed_ns: Some(time.as_nanos() as u64),
                num_produced_rows: Some(summary.rows),
                num_iterations: Some(summary.batches),
            }
        };
        tipb::SelectResponse {
            execution_summaries: (0..self.reported_summaries).map(summary).collect(),
            warnings: self.ctx.take_warnings().iter().map(sql_error).collect(),
            warning_count: Some(self.ctx.warning_count() as i64),
            ..Default::default()
        }
    }
}

impl Consumer for Plan {
    fn access(&self) -> Access {
        self.access
    }

    fn pairs_needed(&self) -> usize {
        if self.operators.iter().any(|operator| operator.rows_needed() == 0) {
            0
        } else {
            self.operators.first().map_or(usize::MAX, |first| first.rows_needed())
        }
    }

    fn output_rows(&self) -> u64 {
        self.response.rows()
    }

    fn consume(&mut self, pairs: &Pairs, read_time: Duration) -> Result<()> {
        let started = MonoTime::now();
        let mut batch = Batch::dense(self.decoder.empty_columns(), pairs.len());
        self.decoder
            .decode(pairs, &batch.rows, &self.early_columns, &mut batch.columns)?;
        self.summaries[0].record(started, Some(&batch));
        self.summaries[0].time += read_time;
        if self.late_columns.is_empty() {
            return self.run_from(0, Some(batch));
        }
        let Some(Batch { mut columns, rows }) = self.run_operator(0, Some(batch))? else {
            return Ok(());
        };
        let started = MonoTime::now();
        if rows.len() < pairs.len() {
            self.early_columns
                .iter()
                .for_each(|&index| columns[index] = columns[index].take(&rows));
        }
        self.decoder.decode(pairs, &rows, &self.late_columns, &mut columns)?;
        self.summaries[0].record(started, None);
        self.run_from(1, Some(Batch::dense(columns, rows.len())))
    }

    fn memory_bytes(&self) -> usize {
        self.response.memory_bytes() + self.operators.iter().map(|operator| operator.memory_bytes()).sum::<usize>()
    }

    fn compiled_bytes(&self) -> usize {
        self.ctx.retained_bytes()
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        for index in 0..self.operators.len() {
            let started = MonoTime::now();
            let rest = self.operators[index].finish()?;
            self.summaries[index + 1].record(started, rest.as_ref());
            self.run_from(index + 1, rest)?;
        }
        let trailer = self.trailer();
        Ok(self.response.finish(trailer))
    }

    fn fail(&mut self, error: Error) -> Result<Vec<u8>> {
        let response = tipb::SelectResponse {
            error: Some(sql_error(&error)),
            ..self.trailer()
        };
        Ok(prost::Message::encode_to_vec(&response))
    }
}

fn sql_error(error: &Error) -> tipb::SqlError {
    tipb::SqlError {
        code: error.code(),
        msg: error.message().to_owned(),
    }
}
