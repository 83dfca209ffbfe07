//! Vector functions. Distances add their terms as `f32` and in order, so that they round as in TiDB.

use crate::error::code;
use crate::expression::Row;
use crate::vector::elements;
use crate::{Context, Error, Result, Value};

pub fn dimensions(_: &mut Context, row: &Row) -> Result<Value> {
    Ok(Value::Int(elements(row.bytes(0)).len() as i64))
}

pub fn l2_norm(_: &mut Context, row: &Row) -> Result<Value> {
    nan_to_null(elements(row.bytes(0)).map(f64::from).fold(0.0, |sum, x| sum + x * x).sqrt())
}

pub fn l1_distance(_: &mut Context, row: &Row) -> Result<Value> {
    nan_to_null(sum(row, |a, b| (a - b).abs())?)
}

pub fn l2_distance(_: &mut Context, row: &Row) -> Result<Value> {
    nan_to_null(sum(row, |a, b| (a - b) * (a - b))?.sqrt())
}

pub fn negative_inner_product(_: &mut Context, row: &Row) -> Result<Value> {
    nan_to_null(-sum(row, |a, b| a * b)?)
}

pub fn cosine_distance(_: &mut Context, row: &Row) -> Result<Value> {
    let similarity = sum(row, |a, b| a * b)? / (sum(row, |a, _| a * a)? * sum(row, |_, b| b * b)?).sqrt();
    nan_to_null(1.0 - similarity.clamp(-1.0, 1.0))
}

fn sum(row: &Row, term: impl Fn(f32, f32) -> f32) -> Result<f64> {
    let (a, b) = (elements(row.bytes(0)), elements(row.bytes(1)));
    if a.len() != b.len() {
        return Err(Error::new(
            code::UNKNOWN,
            format!("vectors have different dimensions: {} and {}", a.len(), b.len()),
        ));
    }
    Ok(a.zip(b).fold(0f32, |sum, (a, b)| sum + term(a, b)).into())
}

fn nan_to_null(value: f64) -> Result<Value> {
    Ok((!value.is_nan()).then_some(value).into())
}
