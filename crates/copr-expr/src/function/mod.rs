//! The scalar functions. To add one, write its kernel in the module of its family and add a line to `table.rs`.

mod arithmetic;
mod cast;
mod cast_number;
mod compare;
mod control;
mod date;
mod digest;
mod elementary;
mod interval;
mod json;
mod like;
pub(crate) mod logic;
mod math;
mod pattern;
mod regexp;
pub(crate) mod string;
mod table;
mod vector;

use crate::expression::{Call, Operand, Row};
use crate::{Column, Context, Error, EvalType, Result, Value};
pub use table::SIGNATURES;

pub(crate) type RowFunction = fn(&mut Context, &Row) -> Result<Value>;

/// The implementation of a signature. Signatures that differ only in their types usually share one.
#[derive(Clone, Copy)]
pub(crate) enum Kernel {
    /// Computes one row. The result is NULL without a call if any argument is NULL.
    Strict(RowFunction),
    /// Computes one row, and handles NULL arguments itself.
    Nullable(RowFunction),
    /// Computes a batch of the given length in its own loop.
    Batch(fn(Call, &[Operand], usize) -> Result<Column>),
    /// Evaluates its own arguments, so that a branch that is not taken raises no error.
    Lazy(fn(&mut Context, Call, &[Column], &[u32]) -> Result<Column>),
}

/// A function for specific argument types, with its name and number in TiDB's protocol.
pub struct Signature {
    pub number: i32,
    pub name: &'static str,
    pub result: EvalType,
    required: &'static [EvalType],
    repeated: &'static [EvalType],
    optional: &'static [EvalType],
    pub(crate) kernel: Kernel,
}

impl Signature {
    pub(crate) fn by_number(number: i32) -> Result<&'static Signature> {
        match SIGNATURES.binary_search_by_key(&number, |signature| signature.number) {
            Ok(index) => Ok(&SIGNATURES[index]),
            Err(_) => Err(Error::unsupported(format!(
                "function signature {number}; add the function to mysql.expr_pushdown_blacklist"
            ))),
        }
    }

    pub(crate) fn cast(source: EvalType, target: EvalType) -> Result<&'static Signature> {
        let mut casts = SIGNATURES.iter().filter(|signature| signature.name.starts_with("Cast"));
        let found = casts.find(|cast| cast.required == [source] && cast.result == target);
        found.ok_or_else(|| Error::unsupported(format!("a cast from {source:?} to {target:?}")))
    }

    /// Returns the argument types of a call with `count` arguments. Fails if the signature does not take that many.
    pub fn arg_types(&self, count: usize) -> Result<Vec<EvalType>> {
        let repeats = count
            .saturating_sub(self.required.len())
            .checked_div(self.repeated.len())
            .unwrap_or(0);
        let mut types = [self.required, &self.repeated.repeat(repeats), self.optional].concat();
        if !(self.required.len()..=types.len()).contains(&count) {
            return Err(Error::malformed(format!(
                "call of {}: it does not take {count} arguments",
                self.name
            )));
        }
        types.truncate(count);
        Ok(types)
    }
}

fn identity(_: &mut Context, row: &Row) -> Result<Value> {
    Ok(row.values[0].to_value())
}
