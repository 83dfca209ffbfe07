//! Expression trees and their evaluation over a batch of rows.

mod build;
pub(crate) mod literal;
mod operand;
mod row;

use std::any::Any;
use std::borrow::Cow;
use std::cell::OnceCell;

use crate::function::{Kernel, logic};
use crate::{Column, Context, Data, FieldType, Result, SqlType, ValueRef};
pub(crate) use build::too_deep;
use operand::Index;
pub(crate) use operand::{Element, Operand, zip, zip_into};
pub(crate) use row::{Prepared, Row};

/// A type-checked expression.
pub struct Expression {
    node: Node,
    field_type: FieldType,
    /// What the calling function derived from this constant argument, such as a compiled pattern.
    prepared: OnceCell<Box<dyn Any + Send>>,
}

enum Node {
    Column(usize),
    /// A column with one row.
    Constant(Box<Column>),
    Call {
        kernel: Kernel,
        args: Vec<Expression>,
        in_union: bool,
    },
}

/// What a kernel knows about the function call that it evaluates.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub args: &'a [Expression],
    pub result: &'a FieldType,
    /// Marks a cast that aligns the branches of a `UNION`. It clamps negative values to zero if the result is unsigned.
    pub in_union: bool,
}

impl Expression {
    pub fn field_type(&self) -> &FieldType {
        &self.field_type
    }

    /// Returns the column index if the expression is only a column reference.
    pub fn as_column(&self) -> Option<usize> {
        if let Node::Column(index) = self.node {
            Some(index)
        } else {
            None
        }
    }

    pub(crate) fn as_constant(&self) -> Option<ValueRef<'_>> {
        if let Node::Constant(column) = &self.node {
            Some(column.get(0))
        } else {
            None
        }
    }

    /// Returns the arguments of a call. A column or a constant has none.
    pub(crate) fn args(&self) -> &[Expression] {
        if let Node::Call { args, .. } = &self.node { args } else { &[] }
    }

    /// Appends the indexes of the columns that the expression reads, unless they are already in the list.
    pub fn collect_columns(&self, columns: &mut Vec<usize>) {
        match &self.node {
            Node::Column(index) if !columns.contains(index) => columns.push(*index),
            Node::Call { args, .. } => args.iter().for_each(|arg| arg.collect_columns(columns)),
            _ => {}
        }
    }

    /// Returns one value for each of `rows`, which are strictly ascending indexes into `columns`.
    ///
    /// The columns must have the types of the schema. Those that the expression does not read may be empty.
    pub fn eval<'a>(&'a self, ctx: &mut Context, columns: &'a [Column], rows: &[u32]) -> Result<Cow<'a, Column>> {
        let column = self.eval_unrounded(ctx, columns, rows)?;
        Ok(match column.data() {
            // TiDB computes a FLOAT as a double, and rounds it when it passes it to an aggregate or a sort.
            Data::Real(values) if self.field_type.tp == SqlType::Float && self.as_column().is_none() => {
                let rounded = values.iter().map(|&value| f64::from(value as f32)).collect();
                Cow::Owned(Column::from_parts(Data::Real(rounded), column.nulls().to_vec()))
            }
            _ => column,
        })
    }

    fn eval_unrounded<'a>(&'a self, ctx: &mut Context, columns: &'a [Column], rows: &[u32]) -> Result<Cow<'a, Column>> {
        ctx.held_bytes = 0;
        let Operand { column, index } = self.operand(ctx, columns, rows)?;
        Ok(match index {
            Index::Dense => column,
            Index::Selected(rows) => Cow::Owned(column.take(rows)),
            Index::Constant => {
                ctx.hold(column.memory_bytes() * rows.len())?;
                Cow::Owned(column.take(&vec![0; rows.len()]))
            }
        })
    }

    /// Keeps the `rows` for which the expression is true.
    pub fn filter(&self, ctx: &mut Context, columns: &[Column], rows: &mut Vec<u32>) -> Result<()> {
        let conditions = self.eval_unrounded(ctx, columns, rows)?;
        let mut kept = 0;
        // Copying unconditionally avoids a branch that depends on the data.
        let mut keep_if = |position: usize, is_true: bool| {
            rows[kept] = rows[position];
            kept += usize::from(is_true);
        };
        if let Data::Int(values) = conditions.data() {
            for (position, (&value, &is_null)) in values.iter().zip(conditions.nulls()).enumerate() {
                keep_if(position, (value != 0) & !is_null);
            }
        } else {
            for position in 0..conditions.len() {
                keep_if(position, logic::truth(ctx, conditions.get(position))? == Some(true));
            }
        }
        rows.truncate(kept);
        Ok(())
    }

    /// Evaluates without copying input columns or constants.
    pub(crate) fn operand<'a, 'r>(
        &'a self,
        ctx: &mut Context,
        columns: &'a [Column],
        rows: &'r [u32],
    ) -> Result<Operand<'a, 'r>> {
        let (column, index) = match &self.node {
            Node::Column(index) if columns[*index].len() == rows.len() => (Cow::Borrowed(&columns[*index]), Index::Dense),
            Node::Column(index) => (Cow::Borrowed(&columns[*index]), Index::Selected(rows)),
            Node::Constant(column) => (Cow::Borrowed(&**column), Index::Constant),
            Node::Call { kernel, args, in_union } => {
                let call = Call {
                    args,
                    result: &self.field_type,
                    in_union: *in_union,
                };
                (Cow::Owned(call.run(*kernel, ctx, columns, rows)?), Index::Dense)
            }
        };
        Ok(Operand { column, index })
    }

    /// Returns the value that `prepare` computed on the first successful call.
    pub(crate) fn prepared<T: Any + Send>(&self, prepare: impl FnOnce() -> Result<T>) -> Result<&T> {
        let prepared = match self.prepared.get() {
            Some(prepared) => prepared,
            None => prepare().map(|value| self.prepared.get_or_init(|| Box::new(value)))?,
        };
        Ok(prepared.downcast_ref().expect("only one function prepares an argument"))
    }
}

impl<'a> Call<'a> {
    fn run(self, kernel: Kernel, ctx: &mut Context, columns: &[Column], rows: &[u32]) -> Result<Column> {
        if rows.is_empty() {
            return Ok(Column::new(self.result.eval_type()));
        }
        let held_bytes = ctx.held_bytes;
        let mut args = Vec::new();
        if !matches!(kernel, Kernel::Lazy(_)) {
            for arg in self.args {
                args.push(arg.operand(ctx, columns, rows)?);
            }
        }
        let result = match kernel {
            Kernel::Strict(function) => row::map(ctx, self, &args, &args, rows.len(), function),
            Kernel::Nullable(function) => row::map(ctx, self, &args, &[], rows.len(), function),
            Kernel::Batch(function) => function(self, &args, rows.len()),
            Kernel::Lazy(function) => function(ctx, self, columns, rows),
        }?;
        ctx.held_bytes = held_bytes;
        ctx.hold(result.memory_bytes())?;
        Ok(result)
    }

    pub fn arg_type(self, index: usize) -> &'a FieldType {
        &self.args[index].field_type
    }
}
