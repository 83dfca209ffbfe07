//! `Limit`: the first rows of the input, or of each partition of it.

use copr_expr::{Context, Expression};

use super::build::Input;
use super::keys::{Runs, evaluate, with_columns_of};
use super::{Batch, Operator};
use crate::{Error, Result, tipb};

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Plain,
    /// The limit applies to each run of equal keys.
    PerRun,
    /// The run in which the limit is reached is returned whole. TiDB sorts it, because the index orders only a prefix.
    WholeRuns,
}

pub struct Limit {
    mode: Mode,
    keys: Vec<Expression>,
    runs: Runs,
    limit: usize,
    remaining: usize,
    is_done: bool,
    memory_max: usize,
}

impl Limit {
    pub fn new(pb: &tipb::Limit, input: Input) -> Result<Limit> {
        let (mode, keys) = match (pb.partition_by.as_slice(), pb.truncate_key_expr.as_slice()) {
            ([], []) => (Mode::Plain, Vec::new()),
            (items, []) => (Mode::PerRun, input.items(items)?),
            ([], keys) => (Mode::WholeRuns, input.expressions(keys)?),
            _ => return Err(Error::unsupported("a limit with both partitions and a truncation key")),
        };
        Ok(Limit {
            mode,
            keys,
            runs: Runs::default(),
            limit: pb.limit as usize,
            remaining: pb.limit as usize,
            is_done: pb.limit == 0,
            memory_max: input.memory_max,
        })
    }
}

impl Operator for Limit {
    fn prune(&mut self, used: Vec<usize>) -> Vec<usize> {
        with_columns_of(&self.keys, used)
    }

    fn push(&mut self, ctx: &mut Context, mut batch: Batch) -> Result<Option<Batch>> {
        if self.mode == Mode::Plain {
            batch.rows.truncate(self.remaining);
            self.remaining -= batch.rows.len();
            return Ok(Some(batch));
        }
        let values = evaluate(&self.keys, ctx, &batch, self.memory_max)?;
        let mut kept = Vec::new();
        for (position, &row) in batch.rows.iter().enumerate() {
            match (self.runs.starts_run(&self.keys, &values, position), self.mode) {
                (true, Mode::PerRun) => self.remaining = self.limit,
                (true, _) => self.is_done |= self.remaining == 0,
                (false, _) => {}
            }
            if self.remaining > 0 || (self.mode == Mode::WholeRuns && !self.is_done) {
                self.remaining = self.remaining.saturating_sub(1);
                kept.push(row);
            }
        }
        batch.rows = kept;
        Ok(Some(batch))
    }

    fn rows_needed(&self) -> usize {
        match self.mode {
            Mode::Plain => self.remaining,
            _ if self.is_done => 0,
            _ => usize::MAX,
        }
    }
}
