//! Arithmetic operators. An integer result is computed exactly and then checked against the result type.

use std::fmt::Display;

use crate::error::code;
use crate::expression::{Call, Element, Operand, Row, zip, zip_into};
use crate::{Column, Context, Decimal, Error, EvalType, Expression, FieldType, Result, Value, ValueRef};

macro_rules! operator {
    ($name:ident, $symbol:tt, $checked:ident, $signed:path, $short:expr, $decimal:path) => {
        pub fn $name(call: Call, args: &[Operand], len: usize) -> Result<Column> {
            let (left, right, result, symbol) = (call.arg_type(0), call.arg_type(1), call.result, stringify!($symbol));
            match result.eval_type() {
                EvalType::Real => checked(args, len, "DOUBLE", symbol, |a: &f64, b| Some(a $symbol b).filter(|x| x.is_finite())),
                EvalType::Decimal => decimals(call, args, len, $short, $decimal),
                _ if [left, right, result].into_iter().any(FieldType::is_unsigned) => zip(args, len, |&a, &b| {
                    let (a, b) = (left.widen(a), right.widen(b));
                    a.$checked(b).and_then(|x| result.narrow(x)).ok_or_else(|| overflow(result.integer_name(), &a, symbol, &b))
                }),
                _ => checked(args, len, "BIGINT", symbol, |&a, &b| $signed(a, b)),
            }
        }
    };
}
operator!(add, +, checked_add, i64::checked_add, |a, b| a.combine_narrow(b, i128::checked_add), decimal_sum);
operator!(subtract, -, checked_sub, signed_difference, |a, b| a.combine_narrow(b, i128::checked_sub), decimal_difference);
operator!(multiply, *, checked_mul, i64::checked_mul, Decimal::multiply_short, decimal_product);

/// TiDB misses the overflow of 0 minus the smallest integer.
#[inline]
fn signed_difference(a: i64, b: i64) -> Option<i64> {
    a.checked_sub(b).or((a == 0).then_some(b))
}

/// `short` handles the common operands, and `general` those for which it returns `None`.
fn decimals(
    call: Call,
    args: &[Operand],
    len: usize,
    short: impl Fn(&Decimal, &Decimal) -> Option<Decimal>,
    general: fn(Call, &Decimal, &Decimal) -> Result<Decimal>,
) -> Result<Column> {
    zip_into(args, len, |a, b, result: &mut Decimal| {
        match short(a, b) {
            Some(value) => *result = value,
            None => *result = general(call, a, b)?,
        }
        Ok(())
    })
}

#[inline(never)]
fn decimal_sum(_: Call, a: &Decimal, b: &Decimal) -> Result<Decimal> {
    with_all_digits(a.checked_add(b), a, "+", b)
}

#[inline(never)]
fn decimal_difference(_: Call, a: &Decimal, b: &Decimal) -> Result<Decimal> {
    with_all_digits(a.checked_sub(b), a, "-", b)
}

fn with_all_digits(result: Option<Decimal>, a: &Decimal, symbol: &str, b: &Decimal) -> Result<Decimal> {
    match result {
        Some(result) if result.scale() < a.scale().max(b.scale()) => Err(lost_digits(a, symbol, b)),
        result => result.ok_or_else(|| overflow("DECIMAL", a, symbol, b)),
    }
}

#[inline(never)]
fn decimal_product(call: Call, a: &Decimal, b: &Decimal) -> Result<Decimal> {
    let product = a.checked_mul_in_words(b, reserved_digits(&call.args[0], a) + reserved_digits(&call.args[1], b));
    product.ok_or_else(|| overflow("DECIMAL", a, "*", b))
}

/// The integer digits that TiDB holds for a value, including leading zeros. It takes those of a column from the store's chunk
/// ([`Decimal::to_chunk`]), parses a time's number from text, and computes in whole words.
fn reserved_digits(source: &Expression, value: &Decimal) -> usize {
    let is_computed = match source.args() {
        [only] => !matches!(only.field_type().eval_type(), EvalType::Time | EvalType::Duration),
        args => !args.is_empty(),
    };
    if is_computed {
        value.integer_digits().next_multiple_of(Decimal::WORD_DIGITS)
    } else {
        value.integer_digits().max(1)
    }
}

fn checked<T: Element + Display>(
    args: &[Operand],
    len: usize,
    type_name: &str,
    symbol: &str,
    operation: impl Fn(&T, &T) -> Option<T>,
) -> Result<Column> {
    zip(args, len, |a, b| {
        operation(a, b).ok_or_else(|| overflow(type_name, a, symbol, b))
    })
}

#[cold]
fn lost_digits(a: &Decimal, symbol: &str, b: &Decimal) -> Error {
    Error::new(code::DATA_TRUNCATED, format!("Data truncated in '({a} {symbol} {b})'"))
}

#[cold]
fn overflow(type_name: &str, a: &dyn Display, symbol: &str, b: &dyn Display) -> Error {
    Error::overflow(type_name, format!("({a} {symbol} {b})"))
}

/// TiDB treats both factors as unsigned, even if one is negative.
pub fn multiply_unsigned(_: Call, args: &[Operand], len: usize) -> Result<Column> {
    zip(args, len, |&a: &i64, &b| {
        let (a, b) = (a as u64, b as u64);
        a.checked_mul(b)
            .map(u64::cast_signed)
            .ok_or_else(|| overflow("BIGINT UNSIGNED", &a, "*", &b))
    })
}

pub fn divide_real(ctx: &mut Context, row: &Row) -> Result<Value> {
    match (row.real(0), row.real(1)) {
        (_, 0.0) => ctx.division_by_zero(),
        (a, b) if (a / b).is_infinite() => Err(overflow("DOUBLE", &a, "/", &b)),
        (a, b) => Ok((a / b).into()),
    }
}

fn decimal_quotient(ctx: &mut Context, a: &Decimal, b: &Decimal) -> Result<Decimal> {
    let quotient = a
        .checked_div(b, ctx.div_precision_increment)
        .ok_or_else(|| overflow("DECIMAL", a, "/", b))?;
    if !a.is_zero() && usize::from(quotient.scale()) < a.quotient_scale(b, ctx.div_precision_increment) {
        ctx.report(Error::truncated("DECIMAL", &quotient.displayed()))?;
    }
    Ok(quotient)
}

pub fn divide_decimal(ctx: &mut Context, row: &Row) -> Result<Value> {
    if row.decimal(1).is_zero() {
        return ctx.division_by_zero();
    }
    let (quotient, scale) = (
        decimal_quotient(ctx, row.decimal(0), row.decimal(1))?,
        row.call.result.decimal,
    );
    Ok(Value::Decimal(if i32::from(quotient.scale()) < scale {
        quotient.round(scale)
    } else {
        quotient
    }))
}

/// `DIV`
pub fn integer_divide(ctx: &mut Context, row: &Row) -> Result<Value> {
    let (a, b, quotient) = match *row.values {
        [ValueRef::Decimal(a), ValueRef::Decimal(b)] if !b.is_zero() => (*a, *b, decimal_quotient(ctx, a, b)?.to_scaled(0)),
        [_, ValueRef::Int(b)] if b != 0 => (row.number(0).into(), row.number(1).into(), row.number(0) / row.number(1)),
        _ => return ctx.division_by_zero(),
    };
    let result = row.call.result;
    result
        .narrow(quotient)
        .map(Value::Int)
        .ok_or_else(|| overflow(result.integer_name(), &a, "DIV", &b))
}

pub fn modulo(ctx: &mut Context, row: &Row) -> Result<Value> {
    let remainder = match *row.values {
        [ValueRef::Real(a), ValueRef::Real(b)] => (b != 0.0).then(|| Value::Real(a % b)),
        [ValueRef::Decimal(a), ValueRef::Decimal(b)] => a.checked_rem(b).map(Value::Decimal),
        _ => row
            .number(0)
            .checked_rem(row.number(1))
            .map(|remainder| Value::Int(remainder as i64)),
    };
    remainder.map_or_else(|| ctx.division_by_zero(), Ok)
}

pub fn negate(_: &mut Context, row: &Row) -> Result<Value> {
    match row.values[0] {
        ValueRef::Real(value) => Ok((-value).into()),
        ValueRef::Decimal(value) => Ok(value.negated().into()),
        _ => i64::try_from(-row.number(0))
            .map(Value::Int)
            .map_err(|_| Error::overflow("BIGINT", format!("-{}", row.number(0)))),
    }
}
