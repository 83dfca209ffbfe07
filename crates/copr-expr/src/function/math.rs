//! Mathematical functions.

use std::cmp::Ordering;

use num_bigint::BigInt;

use super::elementary;
use crate::error::code;
use crate::expression::Row;
use crate::{Context, Decimal, Error, EvalType, Result, Value, ValueRef, text};

/// Applies a function that is NULL outside its domain.
pub fn real(row: &Row, function: fn(f64) -> f64) -> Result<Value> {
    Ok(Some(function(row.real(0))).filter(|result| !result.is_nan()).into())
}

/// Checks the result of a function that can overflow.
pub fn finite(row: &Row, name: &str, result: f64) -> Result<Value> {
    if result.is_finite() {
        return Ok(result.into());
    }
    let args: Vec<_> = (0..row.len()).map(|index| row.real(index).to_string()).collect();
    Err(Error::overflow("DOUBLE", format!("{name}({})", args.join(", "))))
}

/// Checks the arguments of a logarithm.
pub fn logarithm(ctx: &mut Context, row: &Row, result: f64) -> Result<Value> {
    if row.real(0) > 0.0 && result.is_finite() {
        return Ok(result.into());
    }
    ctx.warn(Error::new(code::INVALID_LOGARITHM, "Invalid argument for logarithm"));
    Ok(Value::Null)
}

pub fn log_with_base(ctx: &mut Context, row: &Row) -> Result<Value> {
    logarithm(ctx, row, elementary::ln(row.real(1)) / elementary::ln(row.real(0)))
}

pub fn abs(_: &mut Context, row: &Row) -> Result<Value> {
    match row.values[0] {
        ValueRef::Real(value) => Ok(value.abs().into()),
        ValueRef::Decimal(value) => Ok(Value::Decimal(if value.is_negative() { value.negated() } else { *value })),
        _ => row
            .int(0)
            .checked_abs()
            .map(Value::Int)
            .ok_or_else(|| Error::overflow("BIGINT", format!("abs({})", row.int(0)))),
    }
}

pub fn ceil(_: &mut Context, row: &Row) -> Result<Value> {
    round_towards(row, Ordering::Greater)
}

pub fn floor(_: &mut Context, row: &Row) -> Result<Value> {
    round_towards(row, Ordering::Less)
}

fn round_towards(row: &Row, direction: Ordering) -> Result<Value> {
    let ValueRef::Decimal(value) = row.values[0] else {
        return Ok(Value::Decimal(row.number(0).into()));
    };
    let truncated = value.truncate(0);
    let step = if value.cmp(&truncated) == direction {
        direction as i64
    } else {
        0
    };
    let rounded = truncated
        .checked_add(&Decimal::from(step))
        .expect("a number with a fraction has space for a carry");
    match row.call.result.eval_type() {
        EvalType::Int => i64::try_from(rounded.to_scaled(0))
            .map(Value::Int)
            .map_err(|_| Error::overflow("BIGINT", value)),
        _ => Ok(rounded.into()),
    }
}

pub fn sign(_: &mut Context, row: &Row) -> Result<Value> {
    Ok(Value::Int(crate::value::compare_reals(row.real(0), 0.0) as i64))
}

/// Returns the first number of MySQL's random sequence for a seed.
pub fn rand(_: &mut Context, row: &Row) -> Result<Value> {
    const MODULUS: u64 = (1 << 30) - 1;
    let seed = row.int_or(0, 0) as u32;
    let state = 3 * u64::from(seed.wrapping_mul(0x10001).wrapping_add(55_555_555)) + u64::from(seed.wrapping_mul(0x1000_0001));
    Ok(Value::Real((state % MODULUS) as f64 / MODULUS as f64))
}

/// A negative base means that the number is signed.
pub fn conv(_: &mut Context, row: &Row) -> Result<Value> {
    let (from @ 2..=36, to @ 2..=36) = (row.int(1).unsigned_abs(), row.int(2).unsigned_abs()) else {
        return Ok(Value::Null);
    };
    let text = row.text(0);
    let (negative, rest) = text::split_sign(text.trim());
    let digits = rest
        .split(|c: char| !c.is_digit(from as u32))
        .next()
        .filter(|digits| !digits.is_empty())
        .unwrap_or("0");
    let magnitude = i128::from(u64::from_str_radix(digits, from as u32).map_err(|_| Error::overflow("BIGINT UNSIGNED", digits))?);
    let number = if negative { -magnitude } else { magnitude };
    let bits = if row.int(1) < 0 {
        number.clamp(i64::MIN.into(), i64::MAX.into())
    } else {
        number
    } as i64;
    let result = if row.int(2) < 0 {
        BigInt::from(bits)
    } else {
        BigInt::from(bits as u64)
    };
    Ok(result.to_str_radix(to as u32).to_ascii_uppercase().into())
}
