//! The operators without state: `Selection` and `Projection`.

use copr_expr::{Context, Expression, FieldType};

use super::build::Input;
use super::keys::{evaluate, with_columns_of};
use super::{Batch, Operator};
use crate::{Result, tipb};

pub struct Selection {
    conditions: Vec<Expression>,
}

impl Selection {
    pub fn new(pb: &tipb::Selection, input: Input) -> Result<Selection> {
        let conditions = input.expressions(&pb.conditions)?;
        Ok(Selection { conditions })
    }
}

impl Operator for Selection {
    fn prune(&mut self, used: Vec<usize>) -> Vec<usize> {
        with_columns_of(&self.conditions, used)
    }

    fn push(&mut self, ctx: &mut Context, mut batch: Batch) -> Result<Option<Batch>> {
        for condition in &self.conditions {
            condition.filter(ctx, &batch.columns, &mut batch.rows)?;
        }
        Ok(Some(batch))
    }
}

pub struct Projection {
    expressions: Vec<Expression>,
    memory_max: usize,
}

impl Projection {
    pub fn new(pb: &tipb::Projection, input: Input) -> Result<Projection> {
        Ok(Projection {
            expressions: input.expressions(&pb.exprs)?,
            memory_max: input.memory_max,
        })
    }

    pub fn schema(&self) -> Vec<FieldType> {
        self.expressions
            .iter()
            .map(|expression| expression.field_type().clone())
            .collect()
    }
}

impl Operator for Projection {
    fn prune(&mut self, _: Vec<usize>) -> Vec<usize> {
        with_columns_of(&self.expressions, Vec::new())
    }

    fn push(&mut self, ctx: &mut Context, batch: Batch) -> Result<Option<Batch>> {
        let columns = evaluate(&self.expressions, ctx, &batch, self.memory_max)?;
        let columns = columns.into_iter().map(|column| column.into_owned()).collect();
        Ok(Some(Batch::dense(columns, batch.rows.len())))
    }
}
