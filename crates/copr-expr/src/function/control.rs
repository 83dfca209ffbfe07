//! `CASE`, `IF`, `ELT`, `IFNULL` and `COALESCE`. Each branch is evaluated only for the rows that reach it.

use std::borrow::Cow;

use super::logic::conditions;
use crate::expression::Call;
use crate::{Column, Context, Expression, Result, ValueRef};

/// The arguments are pairs of a condition and a value, and then an optional default. `IF` has the same form.
pub fn case(ctx: &mut Context, call: Call, columns: &[Column], rows: &[u32]) -> Result<Column> {
    let mut branches = Branches::new(columns, rows);
    let mut open: Vec<usize> = (0..rows.len()).collect();
    let (pairs, default) = call.args.as_chunks();
    for [condition, value] in pairs {
        let mut outcomes = conditions(condition.operand(ctx, columns, &branches.rows_at(&open))?, open.len()).into_iter();
        let taken: Vec<usize> = open.extract_if(.., |_| outcomes.next().flatten() == Some(true)).collect();
        branches.evaluate(ctx, value, &taken)?;
    }
    if let [value] = default {
        branches.evaluate(ctx, value, &open)?;
    }
    branches.assemble(ctx, call, None)
}

/// The first argument is the number of the branch, from 1.
pub fn elt(ctx: &mut Context, call: Call, columns: &[Column], rows: &[u32]) -> Result<Column> {
    let mut branches = Branches::new(columns, rows);
    let numbers = call.args[0].operand(ctx, columns, rows)?;
    for (number, value) in (1..).zip(&call.args[1..]) {
        let is_taken = |position: &usize| numbers.get(*position) == ValueRef::Int(number);
        let taken: Vec<usize> = (0..rows.len()).filter(is_taken).collect();
        branches.evaluate(ctx, value, &taken)?;
    }
    branches.assemble(ctx, call, None)
}

pub fn if_null(ctx: &mut Context, call: Call, columns: &[Column], rows: &[u32]) -> Result<Column> {
    first_not_null(ctx, call, columns, rows, None)
}

/// Unlike `IFNULL`, this gives times the precision of the result type.
pub fn coalesce(ctx: &mut Context, call: Call, columns: &[Column], rows: &[u32]) -> Result<Column> {
    first_not_null(ctx, call, columns, rows, Some(call.result.fsp()))
}

fn first_not_null(ctx: &mut Context, call: Call, columns: &[Column], rows: &[u32], fsp: Option<u8>) -> Result<Column> {
    let mut branches = Branches::new(columns, rows);
    let mut open: Vec<usize> = (0..rows.len()).collect();
    for value in call.args {
        branches.evaluate(ctx, value, &open)?;
        open.retain(|&position| branches.get(position).is_null());
    }
    branches.assemble(ctx, call, fsp)
}

/// The results of the branches that were evaluated so far.
struct Branches<'a> {
    columns: &'a [Column],
    rows: &'a [u32],
    results: Vec<Cow<'a, Column>>,
    /// For each position in the batch, an index into `results` and a row of that column.
    sources: Vec<Option<(u32, u32)>>,
}

impl<'a> Branches<'a> {
    fn new(columns: &'a [Column], rows: &'a [u32]) -> Branches<'a> {
        Branches {
            columns,
            rows,
            results: Vec::new(),
            sources: vec![None; rows.len()],
        }
    }

    fn rows_at(&self, positions: &[usize]) -> Vec<u32> {
        positions.iter().map(|&position| self.rows[position]).collect()
    }

    fn evaluate(&mut self, ctx: &mut Context, branch: &'a Expression, positions: &[usize]) -> Result<()> {
        let rows = self.rows_at(positions);
        let operand = branch.operand(ctx, self.columns, &rows)?;
        for (nth, &position) in positions.iter().enumerate() {
            self.sources[position] = Some((self.results.len() as u32, operand.index.row(nth) as u32));
        }
        self.results.push(operand.column);
        Ok(())
    }

    fn get(&self, position: usize) -> ValueRef<'_> {
        self.sources[position].map_or(ValueRef::Null, |(result, row)| {
            self.results[result as usize].get(row as usize)
        })
    }

    fn assemble(&self, ctx: &mut Context, call: Call, fsp: Option<u8>) -> Result<Column> {
        let mut column = Column::with_capacity(call.result.eval_type(), self.rows.len());
        for value in (0..self.rows.len()).map(|position| self.get(position)) {
            ctx.hold(value.heap_bytes())?;
            match (value, fsp) {
                (ValueRef::Time(time), Some(fsp)) => column.push_time(time.with_type(time.kind(), fsp)),
                _ => column.push(value),
            }
        }
        Ok(column)
    }
}
