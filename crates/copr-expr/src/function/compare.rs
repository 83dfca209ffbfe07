//! Comparisons, `IN` and `FIELD`.

use std::cmp::Ordering;

use crate::expression::{Call, Operand, Row, zip};
use crate::value::compare_reals;
use crate::{Column, Context, Decimal, EvalType, Result, Time, Value, ValueRef};

macro_rules! comparisons {
    ($($name:ident = $outcomes:expr;)*) => {$(
        pub fn $name(call: Call, args: &[Operand], len: usize) -> Result<Column> {
            compare(call, args, len, $outcomes)
        }
    )*};
}

// The results for less, equal and greater.
comparisons! {
    lt = [1, 0, 0];
    le = [1, 1, 0];
    gt = [0, 0, 1];
    ge = [0, 1, 1];
    eq = [0, 1, 0];
    ne = [1, 0, 1];
    strcmp = [-1, 0, 1];
}

fn compare(call: Call, args: &[Operand], len: usize, outcomes: [i64; 3]) -> Result<Column> {
    let outcome = |order: Ordering| Ok(outcomes[(order as isize + 1) as usize]);
    let (left, right) = (call.arg_type(0), call.arg_type(1));
    match left.eval_type() {
        EvalType::Int if !left.is_unsigned() && !right.is_unsigned() => zip(args, len, |a: &i64, b| outcome(a.cmp(b))),
        EvalType::Int => zip(args, len, |&a, &b| outcome(left.widen(a).cmp(&right.widen(b)))),
        EvalType::Real => zip(args, len, |&a, &b| outcome(compare_reals(a, b))),
        EvalType::Decimal => zip(args, len, |a: &Decimal, b| outcome(a.cmp(b))),
        EvalType::Time => zip(args, len, |a: &Time, b| outcome(a.cmp(b))),
        _ => {
            let mut results = Column::with_capacity(EvalType::Int, len);
            for position in 0..len {
                match (args[0].get(position), args[1].get(position)) {
                    (ValueRef::Null, _) | (_, ValueRef::Null) => results.push_null(),
                    (a, b) => results.push_int(outcome(order(call, (0, a), (1, b)))?),
                }
            }
            Ok(results)
        }
    }
}

/// Compares two arguments, each given with its index. Integers can differ in signedness.
#[inline]
fn order(call: Call, (i, a): (usize, ValueRef), (j, b): (usize, ValueRef)) -> Ordering {
    match (a, b) {
        (ValueRef::Int(a), ValueRef::Int(b)) => call.arg_type(i).widen(a).cmp(&call.arg_type(j).widen(b)),
        _ => a.compare(b, call.result),
    }
}

pub fn null_safe_eq(_: &mut Context, row: &Row) -> Result<Value> {
    Ok(order(row.call, (0, row.values[0]), (1, row.values[1])).is_eq().into())
}

pub fn is_null(_: Call, args: &[Operand], len: usize) -> Result<Column> {
    let mut nulls = vec![false; len];
    args[0].mark_nulls(&mut nulls);
    Ok(Column::from_parts(
        crate::Data::Int(nulls.into_iter().map(i64::from).collect()),
        vec![false; len],
    ))
}

/// The indexes of the list arguments of `IN`.
struct List {
    /// Sorted by value, so NULL is first.
    constants: Vec<usize>,
    others: Vec<usize>,
}

pub fn is_in(call: Call, args: &[Operand], len: usize) -> Result<Column> {
    let arg = |index: usize, position| (index, args[index].get(position));
    let list = call.args[0].prepared(|| {
        // The comparison of JSON values is not transitive, so they cannot be sorted.
        let is_sortable = |value| !matches!(value, ValueRef::Json(_));
        let (mut constants, others): (Vec<_>, _) =
            (1..args.len()).partition(|&index| call.args[index].as_constant().is_some_and(is_sortable));
        constants.sort_unstable_by(|&a, &b| order(call, arg(a, 0), arg(b, 0)));
        Ok(List { constants, others })
    })?;
    let mut results = Column::with_capacity(EvalType::Int, len);
    for position in 0..len {
        let needle = arg(0, position);
        let probe = |&index: &usize| order(call, arg(index, position), needle);
        let found = list.constants.binary_search_by(probe).is_ok() || list.others.iter().any(|index| probe(index).is_eq());
        let has_null = || {
            list.others
                .iter()
                .chain(list.constants.first())
                .any(|&index| args[index].get(position).is_null())
        };
        if needle.1.is_null() || (!found && has_null()) {
            results.push_null()
        } else {
            results.push_int(found.into())
        }
    }
    Ok(results)
}

pub fn field(_: &mut Context, row: &Row) -> Result<Value> {
    let matches = |&index: &usize| !row.is_null(0) && row.values[0].compare(row.values[index], row.call.result).is_eq();
    Ok(Value::Int((1..row.len()).find(matches).unwrap_or(0) as i64))
}
