//! Casts to integers, reals and decimals.

use std::fmt::Display;

use crate::decimal::Loss;
use crate::error::code;
use crate::expression::Row;
use crate::json::Json;
use crate::text::{self, NumberPrefix};
use crate::{Context, Decimal, Error, FieldType, Result, SqlType, Value, ValueRef};

/// Returns true if a `UNION` replaces this negative argument with zero.
fn clamps_to_zero(row: &Row) -> bool {
    let is_negative = || match row.values[0] {
        ValueRef::Int(_) => row.number(0) < 0,
        ValueRef::Real(value) => value < 0.0,
        ValueRef::Decimal(value) => value.is_negative(),
        ValueRef::Bytes(value) => value.trim_ascii_start().starts_with(b"-"),
        _ => false,
    };
    row.call.in_union && row.call.result.is_unsigned() && is_negative()
}

/// Returns an argument of an exact type as a decimal. A cast to an unsigned type reinterprets a negative integer.
fn exact(row: &Row) -> Decimal {
    match row.values[0] {
        ValueRef::Int(bits) if row.call.result.is_unsigned() => (bits as u64).into(),
        ValueRef::Int(_) => row.number(0).into(),
        ValueRef::Time(time) => time.to_number(),
        ValueRef::Duration(duration) => duration.to_number(row.call.arg_type(0).fsp()),
        _ => *row.decimal(0),
    }
}

/// Reports a number that is out of range. MySQL calls it an overflow in an error, and a truncation in a warning.
fn report_overflow(ctx: &mut Context, type_name: &str, value: &dyn Display) -> Result<()> {
    ctx.report(if ctx.is_strict() {
        Error::overflow(type_name, value)
    } else {
        Error::truncated(type_name, value)
    })
}

/// Returns the bits of the closest integer of a type, and whether the number was out of range.
fn saturate(number: i128, unsigned: bool) -> (i64, bool) {
    let closest = if unsigned {
        number.clamp(0, u64::MAX.into())
    } else {
        number.clamp(i64::MIN.into(), i64::MAX.into())
    };
    (closest as i64, closest != number)
}

fn saturate_and_report(ctx: &mut Context, number: i128, unsigned: bool, source: &dyn Display) -> Result<i64> {
    let (bits, overflows) = saturate(number, unsigned);
    if overflows {
        ctx.report(Error::overflow("BIGINT", source))?;
    }
    Ok(bits)
}

pub fn to_int(ctx: &mut Context, row: &Row) -> Result<Value> {
    let unsigned = row.call.result.is_unsigned();
    Ok(Value::Int(match row.values[0] {
        _ if clamps_to_zero(row) => 0,
        ValueRef::Real(value) => real_to_int(ctx, value, unsigned)?,
        ValueRef::Bytes(_) => text_to_int(ctx, row.text(0).trim(), unsigned)?,
        ValueRef::Json(_) => json_to_int(ctx, row.json(0), unsigned)?,
        ValueRef::Time(time) => time.to_integer(&ctx.zone)?,
        ValueRef::Duration(duration) if row.call.result.tp == SqlType::Year => duration.today(ctx)?.fields().year,
        ValueRef::Duration(duration) if row.call.arg_type(0).decimal == 0 => duration.to_number(0).to_scaled(0) as i64,
        ValueRef::Duration(duration) => duration.round(0).to_number(0).to_scaled(0) as i64,
        ValueRef::Decimal(value) => {
            let (bits, overflows) = saturate(value.round(0).to_scaled(0), unsigned);
            if overflows {
                report_overflow(ctx, "DECIMAL", value)?;
            }
            bits
        }
        _ => row.int(0),
    }))
}

fn real_to_int(ctx: &mut Context, value: f64, unsigned: bool) -> Result<i64> {
    let rounded = value.round_ties_even();
    // The largest integer converts to this double, so it converts back without a warning.
    if !unsigned && rounded == i64::MAX as f64 {
        return Ok(i64::MAX);
    }
    let bits = saturate_and_report(ctx, rounded as i128, unsigned, &value)?;
    Ok(if rounded < 0.0 && !ctx.has_flag(Context::IN_INSERT) {
        rounded as i64
    } else {
        bits
    })
}

fn text_to_int(ctx: &mut Context, text: &str, unsigned: bool) -> Result<i64> {
    let prefix = text::integer_prefix(text);
    let negative = text.len() > 1 && text.starts_with('-');
    let (bits, overflows) = saturate(prefix.map_or(0, |(number, _)| number), !negative);
    if overflows {
        report_overflow(ctx, "INTEGER", &text)?;
    }
    if !matches!(prefix, Some((_, ""))) {
        ctx.report(Error::truncated("INTEGER", &text))?;
    }
    if !overflows && negative && unsigned {
        ctx.warn(Error::new(
            code::CAST_TO_UNSIGNED,
            "Cast to unsigned converted negative integer to its positive complement",
        ));
    } else if !overflows && !negative && !unsigned && bits < 0 {
        let message = "Cast to signed converted positive out-of-range integer to its negative complement";
        ctx.warn(Error::new(code::CAST_TO_SIGNED, message));
    }
    Ok(bits)
}

fn json_to_int(ctx: &mut Context, json: Json, unsigned: bool) -> Result<i64> {
    match json {
        Json::Bool(value) => Ok(value.into()),
        Json::Int(value) => saturate_and_report(ctx, value.into(), unsigned && ctx.has_flag(Context::IN_INSERT), &json),
        Json::Uint(value) => saturate_and_report(ctx, value.into(), unsigned, &json),
        Json::Double(value) => real_to_int(ctx, value, unsigned),
        Json::String(bytes) => {
            let text = text::lossy(bytes);
            let prefix = real_prefix(ctx, &text).map_err(|truncated| json_truncation_error(&text, truncated))?;
            let (number, _) = Decimal::parse_prefix(prefix);
            saturate_and_report(ctx, number.round(0).to_scaled(0), !bytes.starts_with(b"-"), &json)
        }
        _ => ctx.report(Error::truncated("INTEGER", &json)).map(|()| 0),
    }
}

/// When truncation is an error, TiDB parses the prefix as an integer without rounding it, and reports a failure as an overflow.
fn json_truncation_error(text: &str, truncated: Error) -> Error {
    let trimmed = text.trim();
    let prefix = NumberPrefix::scan(trimmed).map_or("0", |number| &trimmed[..trimmed.len() - number.rest.len()]);
    match prefix.parse() {
        Ok(number) if !saturate(number, !text.starts_with('-')).1 => truncated,
        _ => Error::overflow("BIGINT", prefix),
    }
}

pub fn to_real(ctx: &mut Context, row: &Row) -> Result<Value> {
    Ok(Value::Real(match row.values[0] {
        _ if clamps_to_zero(row) => 0.0,
        ValueRef::Real(value) => value,
        ValueRef::Int(bits) if row.call.result.is_unsigned() || row.call.arg_type(0).is_unsigned() => bits as u64 as f64,
        ValueRef::Int(value) => value as f64,
        ValueRef::Bytes(bytes) if bytes.trim_ascii().is_empty() => 0.0,
        ValueRef::Bytes(_) => fit_real(parse_real(ctx, &row.text(0))?, row.call.result)?,
        ValueRef::Json(_) => match row.json(0) {
            Json::Bool(value) => value.into(),
            Json::Int(value) => value as f64,
            Json::Uint(value) => value as f64,
            Json::Double(value) => value,
            Json::String(bytes) => parse_real(ctx, &text::lossy(bytes))?,
            other => ctx.report(Error::truncated("FLOAT", &other)).map(|()| 0.0)?,
        },
        _ => exact(row).to_f64(),
    }))
}

/// Returns the part of `text` that is a number, and reports the rest. TiDB accepts a final `e`, and stops at a NUL byte.
fn real_prefix<'a>(ctx: &mut Context, text: &'a str) -> Result<&'a str> {
    let text = text.trim();
    let rest = NumberPrefix::scan(text).map(|number| number.rest);
    if !matches!(rest.map(str::as_bytes), Some([] | [b'e' | b'E'] | [0, ..])) {
        ctx.report(Error::truncated("DOUBLE", &text))?;
    }
    Ok(rest.map_or("0", |rest| &text[..text.len() - rest.len()]))
}

pub fn parse_real(ctx: &mut Context, text: &str) -> Result<f64> {
    let value: f64 = real_prefix(ctx, text)?.parse().expect("the prefix is a valid float");
    if value.is_infinite() {
        ctx.report(Error::truncated("DOUBLE", &text))?;
    }
    Ok(value.clamp(f64::MIN, f64::MAX))
}

fn fit_real(mut value: f64, target: &FieldType) -> Result<f64> {
    let mut max = if target.tp == SqlType::Float {
        f32::MAX.into()
    } else {
        f64::MAX
    };
    if target.flen >= 0 && target.decimal >= 0 {
        let unit = 10f64.powi(target.decimal);
        value = Some((value * unit).round_ties_even() / unit)
            .filter(|rounded| rounded.is_finite())
            .unwrap_or(value);
        max = max.min(10f64.powi(target.flen - target.decimal) - unit.recip());
    }
    if value.abs() > max || (target.is_unsigned() && value < 0.0) {
        Err(Error::overflow("DOUBLE", value))
    } else {
        Ok(value)
    }
}

pub fn to_decimal(ctx: &mut Context, row: &Row) -> Result<Value> {
    let value = match row.values[0] {
        _ if clamps_to_zero(row) => Decimal::ZERO,
        ValueRef::Bytes(_) => parse_decimal(ctx, row.text(0).trim(), code::WRONG_VALUE)?,
        ValueRef::Real(value) => {
            let (decimal, loss) = Decimal::parse_prefix(&format!("{value:e}"));
            if loss == Some(Loss::Overflow) {
                report_overflow(ctx, "DECIMAL", &value)?;
            }
            decimal
        }
        ValueRef::Json(_) => match row.json(0) {
            Json::Bool(value) => value.into(),
            Json::Int(value) => value.into(),
            Json::Uint(value) => value.into(),
            Json::Double(value) => parse_decimal(ctx, &format!("{value:e}"), code::DATA_TRUNCATED)?,
            Json::String(bytes) => parse_decimal(ctx, &text::lossy(bytes), code::DATA_TRUNCATED)?,
            other => ctx.report(Error::truncated("DECIMAL", &other)).map(|()| Decimal::ZERO)?,
        },
        _ => exact(row),
    };
    let value = fit_decimal(ctx, value, row.call.result)?;
    Ok(Value::Decimal(if row.call.result.is_unsigned() && value.is_negative() {
        Decimal::ZERO
    } else {
        value
    }))
}

fn parse_decimal(ctx: &mut Context, text: &str, truncation_code: i32) -> Result<Decimal> {
    let (value, loss) = Decimal::parse_prefix(text);
    match loss {
        Some(Loss::NoNumber) => ctx.report(Error::truncated("DECIMAL", &text))?,
        Some(Loss::Truncated) => ctx.report(Error::new(truncation_code, Error::truncated("DECIMAL", &text).message()))?,
        Some(Loss::Overflow) => ctx.report(Error::overflow("DECIMAL", text))?,
        None => {}
    }
    Ok(value)
}

fn fit_decimal(ctx: &mut Context, value: Decimal, target: &FieldType) -> Result<Decimal> {
    let (Ok(precision), Ok(scale)) = (usize::try_from(target.flen), usize::try_from(target.decimal)) else {
        return Ok(value);
    };
    if scale > precision {
        return Err(Error::malformed(format!("type DECIMAL({precision}, {scale})")));
    }
    let rounded = if usize::from(value.scale()) == scale {
        value
    } else {
        value.round(target.decimal)
    };
    if rounded.integer_digits() > precision - scale {
        ctx.report(Error::overflow("DECIMAL", format!("({precision}, {scale})")))?;
        return Ok(Decimal::extreme(value.is_negative(), precision, scale));
    }
    if rounded != value {
        ctx.warn(Error::truncated("DECIMAL", &value.displayed()));
    }
    Ok(rounded)
}
