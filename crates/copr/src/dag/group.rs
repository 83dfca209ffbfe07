//! `Aggregation` and `StreamAgg`: assigns rows to groups, and returns the partial aggregates that TiDB merges.
//!
//! The output has the aggregates first and the group's keys last. Input without rows has no groups, even without `GROUP BY`.

use copr_expr::{Column, Context, Expression, FieldType};

use super::aggregate::{Accumulator, Aggregate};
use super::build::{Input, check_list};
use super::keys::{Numbering, Runs, evaluate, with_columns_of, write_key};
use super::{Batch, Operator};
use crate::job::check_memory;
use crate::{Result, tipb};

enum Grouping {
    /// All rows form one group.
    Single,
    Hashed(Numbering),
    /// The rows of a group are adjacent, so a group is complete when the next one starts.
    Streamed(Runs),
}

pub struct Aggregation {
    aggregates: Vec<Aggregate>,
    group_by: Vec<Expression>,
    /// The first value of each key in each group.
    keys: Vec<Accumulator>,
    grouping: Grouping,
    /// The number of groups that were not returned yet.
    groups: usize,
    memory_max: usize,
}

impl Aggregation {
    pub fn new(pb: &tipb::Aggregation, is_streamed: bool, input: Input) -> Result<Aggregation> {
        check_list(pb.agg_func.len())?;
        let mut aggregates = Vec::new();
        for function in &pb.agg_func {
            aggregates.extend(Aggregate::build(function, input)?);
        }
        let group_by = input.expressions(&pb.group_by)?;
        Ok(Aggregation {
            aggregates,
            keys: group_by.iter().map(|key| Accumulator::first(key.field_type())).collect(),
            grouping: if group_by.is_empty() {
                Grouping::Single
            } else if is_streamed {
                Grouping::Streamed(Runs::default())
            } else {
                Grouping::Hashed(Numbering::default())
            },
            group_by,
            groups: 0,
            memory_max: input.memory_max,
        })
    }

    pub fn schema(&self) -> Vec<FieldType> {
        self.accumulators()
            .map(|accumulator| accumulator.result_type().clone())
            .collect()
    }

    fn accumulators(&self) -> impl Iterator<Item = &Accumulator> {
        self.aggregates
            .iter()
            .map(|aggregate| &aggregate.accumulator)
            .chain(&self.keys)
    }

    /// Removes the first `count` groups and returns their rows.
    fn emit(&mut self, count: usize) -> Result<Option<Batch>> {
        self.groups -= count;
        let accumulators = self.aggregates.iter_mut().map(|aggregate| &mut aggregate.accumulator);
        let columns = accumulators.chain(&mut self.keys).map(|accumulator| accumulator.drain(count));
        Ok(Some(Batch::dense(columns.collect::<Result<Vec<Column>>>()?, count)))
    }
}

impl Operator for Aggregation {
    fn prune(&mut self, _: Vec<usize>) -> Vec<usize> {
        let used = with_columns_of(&self.group_by, Vec::new());
        self.aggregates.iter().fold(used, |used, aggregate| {
            with_columns_of(std::slice::from_ref(&aggregate.argument), used)
        })
    }

    fn push(&mut self, ctx: &mut Context, batch: Batch) -> Result<Option<Batch>> {
        let values = evaluate(&self.group_by, ctx, &batch, self.memory_max)?;
        let mut groups = vec![0; batch.rows.len()];
        match &mut self.grouping {
            Grouping::Single => self.groups = 1,
            Grouping::Hashed(numbering) => {
                let mut key = Vec::new();
                for (position, group) in groups.iter_mut().enumerate() {
                    write_key(&self.group_by, &values, position, &mut key);
                    *group = numbering.number(&key);
                    self.groups = self.groups.max(*group as usize + 1);
                }
            }
            Grouping::Streamed(runs) => {
                for (position, group) in groups.iter_mut().enumerate() {
                    self.groups += usize::from(runs.starts_run(&self.group_by, &values, position));
                    *group = self.groups as u32 - 1;
                }
            }
        }
        for (key, values) in self.keys.iter_mut().zip(&values) {
            key.update(values, &groups, self.groups)?;
        }
        let mut bytes = 0;
        for Aggregate { argument, accumulator } in &mut self.aggregates {
            accumulator.update(
                argument.eval(ctx, &batch.columns, &batch.rows)?.as_ref(),
                &groups,
                self.groups,
            )?;
            bytes += accumulator.memory_bytes();
            check_memory(bytes, self.memory_max)?;
        }
        match self.grouping {
            Grouping::Streamed(_) => self.emit(self.groups - 1),
            Grouping::Single | Grouping::Hashed(_) => Ok(None),
        }
    }

    fn finish(&mut self) -> Result<Option<Batch>> {
        self.emit(self.groups)
    }

    fn memory_bytes(&self) -> usize {
        let table = match &self.grouping {
            Grouping::Hashed(numbering) => numbering.memory_bytes(),
            Grouping::Single | Grouping::Streamed(_) => 0,
        };
        table + self.accumulators().map(Accumulator::memory_bytes).sum::<usize>()
    }
}
