//! `TopN`: the first rows in a given order, of the whole input or of each partition of it.
//!
//! Candidates are appended to columns. When their number has doubled, they are sorted and cut to the limit. The last row that
//! remains then rejects most later rows with one comparison. Equal rows keep their input order.

use std::borrow::Borrow;
use std::cmp::Ordering;

use copr_expr::{Column, Context, EvalType, Expression};

use super::build::Input;
use super::keys::{Runs, evaluate, with_columns_of};
use super::{Batch, Operator};
use crate::{Result, tipb};

/// Candidates below which sorting is not worthwhile.
const SORT_ROWS_MIN: usize = 64;

pub struct TopN {
    order: Vec<Expression>,
    descending: Vec<bool>,
    partition_by: Vec<Expression>,
    runs: Runs,
    limit: usize,
    /// The columns that later operators use.
    used: Vec<usize>,
    memory_max: usize,
    /// The candidates: their columns, their sort keys, and the number of their partition.
    columns: Vec<Column>,
    keys: Vec<Column>,
    partitions: Vec<u64>,
    current_partition: u64,
    /// The number of candidates after the last sort.
    sorted: usize,
    /// The last candidate of the current partition, if that partition had reached the limit in the last sort.
    threshold: Option<usize>,
}

impl TopN {
    pub fn new(pb: &tipb::TopN, input: Input) -> Result<TopN> {
        let order = input.items(&pb.order_by)?;
        Ok(TopN {
            keys: order.iter().map(|key| Column::new(key.field_type().eval_type())).collect(),
            order,
            descending: pb.order_by.iter().map(|item| item.desc).collect(),
            partition_by: input.items(&pb.partition_by)?,
            runs: Runs::default(),
            limit: pb.limit as usize,
            used: Vec::new(),
            memory_max: input.memory_max,
            columns: input.schema.iter().map(|field| Column::new(field.eval_type())).collect(),
            partitions: Vec::new(),
            current_partition: 0,
            sorted: 0,
            threshold: None,
        })
    }

    /// Compares `row` of `keys` with a candidate.
    #[inline]
    fn compare(&self, keys: &[impl Borrow<Column>], row: usize, candidate: usize) -> Ordering {
        for (index, expression) in self.order.iter().enumerate() {
            let order = keys[index]
                .borrow()
                .get(row)
                .compare(self.keys[index].get(candidate), expression.field_type());
            if order.is_ne() {
                return if self.descending[index] { order.reverse() } else { order };
            }
        }
        Ordering::Equal
    }

    fn sort_and_cut(&mut self) {
        let mut rows: Vec<u32> = (0..self.partitions.len() as u32).collect();
        let mut kept = Vec::new();
        for partition in rows.chunk_by_mut(|&a, &b| self.partitions[a as usize] == self.partitions[b as usize]) {
            let compare = |a: &u32, b: &u32| self.compare(&self.keys, *a as usize, *b as usize);
            if self.keys.iter().any(|key| key.eval_type() == EvalType::Json) {
                merge_sort(partition, &compare);
            } else {
                partition.sort_by(compare);
            }
            kept.extend_from_slice(&partition[..partition.len().min(self.limit)]);
            self.threshold = kept.len().checked_sub(1).filter(|_| partition.len() >= self.limit);
        }
        self.used
            .iter()
            .for_each(|&index| self.columns[index] = self.columns[index].take(&kept));
        self.keys.iter_mut().for_each(|key| *key = key.take(&kept));
        self.partitions = kept.iter().map(|&row| self.partitions[row as usize]).collect();
        self.sorted = kept.len();
    }
}

impl Operator for TopN {
    fn prune(&mut self, used: Vec<usize>) -> Vec<usize> {
        self.used.clone_from(&used);
        with_columns_of(&self.order, with_columns_of(&self.partition_by, used))
    }

    fn push(&mut self, ctx: &mut Context, batch: Batch) -> Result<Option<Batch>> {
        let keys = evaluate(&self.order, ctx, &batch, self.memory_max)?;
        let partition_keys = evaluate(&self.partition_by, ctx, &batch, self.memory_max)?;
        for (position, &row) in batch.rows.iter().enumerate() {
            if !partition_keys.is_empty() && self.runs.starts_run(&self.partition_by, &partition_keys, position) {
                self.current_partition += 1;
                self.threshold = None;
            }
            if self.threshold.is_some_and(|last| self.compare(&keys, position, last).is_ge()) {
                continue;
            }
            self.used
                .iter()
                .for_each(|&index| self.columns[index].push(batch.columns[index].get(row as usize)));
            self.keys
                .iter_mut()
                .zip(&keys)
                .for_each(|(kept, key)| kept.push(key.get(position)));
            self.partitions.push(self.current_partition);
        }
        if self.partitions.len() >= self.sorted.max(self.limit).saturating_mul(2).max(SORT_ROWS_MIN) {
            self.sort_and_cut();
        }
        Ok(None)
    }

    fn finish(&mut self) -> Result<Option<Batch>> {
        self.sort_and_cut();
        Ok(Some(Batch::dense(std::mem::take(&mut self.columns), self.sorted)))
    }

    fn rows_needed(&self) -> usize {
        if self.limit == 0 { 0 } else { usize::MAX }
    }

    fn memory_bytes(&self) -> usize {
        let columns = self.columns.iter().chain(&self.keys).map(Column::memory_bytes);
        columns.sum::<usize>() + size_of_val(self.partitions.as_slice())
    }
}

/// A stable sort that accepts the order of JSON numbers, which is not total. The standard library's sorts may panic on that.
fn merge_sort(rows: &mut [u32], compare: &impl Fn(&u32, &u32) -> Ordering) {
    if rows.len() < 2 {
        return;
    }
    let mut halves = rows.to_vec();
    let (left, right) = halves.split_at_mut(rows.len() / 2);
    merge_sort(left, compare);
    merge_sort(right, compare);
    let (mut left, mut right) = (left.iter().peekable(), right.iter().peekable());
    for row in rows {
        let earlier = right.next_if(|b| left.peek().is_none_or(|a| compare(b, a).is_lt()));
        *row = *earlier.or_else(|| left.next()).expect("the halves have all rows");
    }
}
