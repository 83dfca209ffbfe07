//! Evaluates lists of expressions, and groups rows by their values.

use std::borrow::Cow;
use std::hash::BuildHasher;

use copr_expr::{Column, Context, Expression};
use foldhash::fast::RandomState;
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

use super::Batch;
use crate::Result;
use crate::job::check_memory;

/// Adds the columns that `expressions` read to `columns`.
pub fn with_columns_of(expressions: &[Expression], mut columns: Vec<usize>) -> Vec<usize> {
    expressions
        .iter()
        .for_each(|expression| expression.collect_columns(&mut columns));
    columns
}

/// Returns one column for each expression, with one value for each row of the batch.
pub(super) fn evaluate<'a>(
    expressions: &'a [Expression],
    ctx: &mut Context,
    batch: &'a Batch,
    memory_max: usize,
) -> Result<Vec<Cow<'a, Column>>> {
    let mut bytes = 0;
    let evaluate = |expression: &'a Expression| {
        let column = expression.eval(ctx, &batch.columns, &batch.rows)?;
        bytes += column.memory_bytes();
        check_memory(bytes, memory_max).map(|()| column)
    };
    expressions.iter().map(evaluate).collect()
}

/// Replaces `key` with bytes that are equal for two positions exactly if their values compare equal.
#[inline]
pub fn write_key(expressions: &[Expression], values: &[Cow<Column>], position: usize, key: &mut Vec<u8>) {
    key.clear();
    for (expression, column) in expressions.iter().zip(values) {
        column.get(position).write_group_key(expression.field_type(), key);
    }
}

/// Finds the runs of adjacent rows with equal keys, across batches.
#[derive(Default)]
pub struct Runs {
    previous: Option<Vec<u8>>,
    current: Vec<u8>,
}

impl Runs {
    /// Returns true if the row at `position` starts a run. Rows must be passed in order.
    #[inline]
    pub fn starts_run(&mut self, expressions: &[Expression], values: &[Cow<Column>], position: usize) -> bool {
        write_key(expressions, values, position, &mut self.current);
        let is_new = self.previous.as_ref() != Some(&self.current);
        if is_new {
            std::mem::swap(self.previous.get_or_insert_default(), &mut self.current);
        }
        is_new
    }
}

/// Numbers distinct keys from zero, in the order of their first appearance.
#[derive(Default)]
pub struct Numbering {
    table: HashTable<u32>,
    hasher: RandomState,
    keys: Vec<u8>,
    ends: Vec<usize>,
}

impl Numbering {
    #[inline]
    pub fn number(&mut self, key: &[u8]) -> u32 {
        let stored = |number: u32| {
            let start = number.checked_sub(1).map_or(0, |previous| self.ends[previous as usize]);
            &self.keys[start..self.ends[number as usize]]
        };
        let rehash = |&number: &u32| self.hasher.hash_one(stored(number));
        match self
            .table
            .entry(self.hasher.hash_one(key), |&number| stored(number) == key, rehash)
        {
            Entry::Occupied(entry) => *entry.get(),
            Entry::Vacant(entry) => {
                let number = *entry.insert(self.ends.len() as u32).get();
                self.keys.extend_from_slice(key);
                self.ends.push(self.keys.len());
                number
            }
        }
    }

    pub fn memory_bytes(&self) -> usize {
        self.table.allocation_size() + self.keys.len() + size_of_val(self.ends.as_slice())
    }
}
