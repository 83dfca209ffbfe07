//! Three-valued logic and bit shifts.

use super::cast_number;
use crate::expression::{Call, Element, Operand, Row};
use crate::json::Json;
use crate::{Column, Context, Data, Result, Value, ValueRef, text, vector};

/// Converts a value to a condition. NULL is `None`.
pub fn truth(ctx: &mut Context, value: ValueRef) -> Result<Option<bool>> {
    Ok(Some(match value {
        ValueRef::Null => return Ok(None),
        ValueRef::Int(value) => value != 0,
        ValueRef::Real(value) => value != 0.0,
        ValueRef::Decimal(value) => !value.is_zero(),
        ValueRef::Bytes(value) => cast_number::parse_real(ctx, &text::lossy(value))? != 0.0,
        ValueRef::Time(value) => !value.is_zero(),
        ValueRef::Duration(value) => value.nanos() != 0,
        ValueRef::Json(value) => Json::new(value).compare(Json::Int(0)).is_ne(),
        ValueRef::Vector(value) => vector::elements(value).len() > 0,
    }))
}

pub fn and(ctx: &mut Context, call: Call, columns: &[Column], rows: &[u32]) -> Result<Column> {
    short_circuit(ctx, call, columns, rows, false)
}

pub fn or(ctx: &mut Context, call: Call, columns: &[Column], rows: &[u32]) -> Result<Column> {
    short_circuit(ctx, call, columns, rows, true)
}

/// Evaluates the right side only for the rows where the left side is not `decisive`.
fn short_circuit(ctx: &mut Context, call: Call, columns: &[Column], rows: &[u32], decisive: bool) -> Result<Column> {
    let mut results = conditions(call.args[0].operand(ctx, columns, rows)?, rows.len());
    let open: Vec<u32> = rows
        .iter()
        .zip(&results)
        .filter(|(_, left)| **left != Some(decisive))
        .map(|(&row, _)| row)
        .collect();
    let right = conditions(call.args[1].operand(ctx, columns, &open)?, open.len());
    for (result, right) in results.iter_mut().filter(|left| **left != Some(decisive)).zip(right) {
        if right != Some(!decisive) {
            *result = right;
        }
    }
    let values = results.iter().map(|&result| i64::from(result == Some(true))).collect();
    Ok(Column::from_parts(
        Data::Int(values),
        results.iter().map(Option::is_none).collect(),
    ))
}

/// Converts an integer operand to conditions.
pub fn conditions(operand: Operand, len: usize) -> Vec<Option<bool>> {
    let (values, nulls) = (i64::slice(operand.column.data()), operand.column.nulls());
    (0..len)
        .map(|position| operand.index.row(position))
        .map(|row| (!nulls[row]).then_some(values[row] != 0))
        .collect()
}

pub fn is_true(ctx: &mut Context, row: &Row) -> Result<Value> {
    Ok((truth(ctx, row.values[0])? == Some(true)).into())
}

pub fn is_false(ctx: &mut Context, row: &Row) -> Result<Value> {
    Ok((truth(ctx, row.values[0])? == Some(false)).into())
}

pub fn shift(row: &Row, shift: fn(u64, u32) -> u64) -> Result<Value> {
    Ok(Value::Int(
        shift(row.int(0) as u64, u32::try_from(row.int(1)).unwrap_or(u32::MAX)) as i64,
    ))
}
