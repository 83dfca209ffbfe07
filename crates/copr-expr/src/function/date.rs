//! Date and time functions, except interval arithmetic.
//!
//! Requests do not carry the SQL mode. These functions assume the default, which has `NO_ZERO_DATE` and `NO_ZERO_IN_DATE`.

use super::interval::Unit;
use crate::error::code;
use crate::expression::{Call, Row};
use crate::time::{DAY, Fields, HOUR, MINUTE, MONTH_NAMES, SECOND, full_year, round_micros};
use crate::{Column, Context, Decimal, Duration, Error, EvalType, FieldType, Result, Time, TimeKind, Value, ValueRef, limits};

/// 3001-01-19, the end of MySQL's Unix timestamps, in microseconds.
const UNIX_END: i64 = 32_536_771_200 * SECOND;
/// The day numbers of the years 1 to 9999.
const DAY_NUMBERS: std::ops::Range<i64> = 366..3_652_425;

/// Returns the fields of an argument. Reports it and returns `None` if its month or day is zero.
fn complete(ctx: &mut Context, row: &Row, index: usize) -> Result<Option<Fields>> {
    let time = row.time(index);
    if time.fields().has_zero_part() {
        ctx.report(Error::wrong_datetime(&time)).map(|()| None)
    } else {
        Ok(Some(time.fields()))
    }
}

/// Computes a number that is defined only for complete dates.
pub fn calendar(ctx: &mut Context, row: &Row, function: fn(Fields) -> i64) -> Result<Value> {
    Ok(complete(ctx, row, 0)?.map(function).into())
}

pub fn date(ctx: &mut Context, row: &Row) -> Result<Value> {
    Ok(complete(ctx, row, 0)?
        .map(|fields| Time::new(fields, TimeKind::Date, 0))
        .into())
}

pub fn week(ctx: &mut Context, row: &Row) -> Result<Value> {
    if row.is_null(0) {
        return Ok(Value::Null);
    }
    Ok(complete(ctx, row, 0)?.map(|fields| fields.week(row.int_or(1, 0)).1).into())
}

pub fn month_name(ctx: &mut Context, row: &Row) -> Result<Value> {
    match row.time(0).fields().month {
        0 if row.time(0).is_zero() => ctx.report_null(Error::wrong_datetime(&row.time(0))),
        0 => Ok(Value::Null),
        month => Ok(MONTH_NAMES[month as usize - 1].into()),
    }
}

pub fn format(ctx: &mut Context, row: &Row) -> Result<Value> {
    // TiDB checks these two cases before it validates the date.
    if row.bytes(1) == b"0" {
        return Ok("0".into());
    }
    if row.time(0).is_zero() && row.time(0).fsp() == 0 {
        return Ok(Value::Null);
    }
    complete(ctx, row, 0)?.map_or(Ok(Value::Null), |fields| formatted(ctx, fields, &row.text(1)))
}

fn formatted(ctx: &mut Context, fields: Fields, layout: &str) -> Result<Value> {
    let text = fields.format(layout, limits::VALUE_BYTES);
    Ok(ctx.allows_string("date_format", text.len())?.then_some(text).into())
}

pub fn date_diff(ctx: &mut Context, row: &Row) -> Result<Value> {
    Ok(complete(ctx, row, 0)?
        .zip(complete(ctx, row, 1)?)
        .map(|(a, b)| a.day_number() - b.day_number())
        .into())
}

pub fn timestamp_diff(ctx: &mut Context, row: &Row) -> Result<Value> {
    let unit = Unit::of(ctx, row, 0)?;
    let (Some(from), Some(to)) = (complete(ctx, row, 1)?, complete(ctx, row, 2)?) else {
        return Ok(Value::Null);
    };
    // If all months have the same length, a division counts the complete ones.
    const MONTH: i64 = 31 * DAY;
    let position = |f: Fields| {
        f.micros_of_day()
            + if unit.counts_months {
                (f.year * 12 + f.month) * MONTH + f.day * DAY
            } else {
                f.day_number() * DAY
            }
    };
    Ok(Value::Int(
        (position(to) - position(from)) / unit.sizes[0] / if unit.counts_months { MONTH } else { 1 },
    ))
}

fn date_of_day(number: i64) -> Option<Time> {
    DAY_NUMBERS
        .contains(&number)
        .then(|| Time::new(Fields::from_day_number(number), TimeKind::Date, 0))
}

pub fn from_days(_: &mut Context, row: &Row) -> Result<Value> {
    // MySQL returns the zero date outside the range, except for the first 75 days after it.
    if (DAY_NUMBERS.end..DAY_NUMBERS.end + 75).contains(&row.int(0)) {
        return Ok(Value::Null);
    }
    Ok(date_of_day(row.int(0))
        .unwrap_or_default()
        .with_type(TimeKind::Date, 0)
        .into())
}

pub fn make_date(_: &mut Context, row: &Row) -> Result<Value> {
    let (year @ 0..=9999, day @ 1..) = (row.int(0), row.int(1)) else {
        return Ok(Value::Null);
    };
    Ok(date_of_day(Fields::date(full_year(year), 1, 1).day_number().saturating_add(day - 1)).into())
}

pub fn make_time(_: &mut Context, row: &Row) -> Result<Value> {
    let (hour, minute @ 0..60, second @ 0.0..60.0) = (row.number(0), row.int(1), row.real(2)) else {
        return Ok(Value::Null);
    };
    let seconds = Decimal::parse_prefix(&second.to_string())
        .0
        .round(row.call.result.fsp().into());
    let micros = (hour.abs().min(839) as i64 * HOUR + minute * MINUTE + seconds.to_scaled(6) as i64).min(Duration::MAX_MICROS);
    Ok(Duration::from_micros(if hour < 0 { -micros } else { micros }).into())
}

/// Converts a period `[YY]YYMM` to months since the year 0.
fn period_months(period: i64, function: &str) -> Result<i64> {
    match period % 100 {
        month @ 1..=12 => Ok(full_year(period / 100) * 12 + month - 1),
        _ => Err(Error::new(
            code::WRONG_ARGUMENTS,
            format!("Incorrect arguments to {function}"),
        )),
    }
}

/// Wraps around on overflow, as MySQL does.
pub fn period_add(_: &mut Context, row: &Row) -> Result<Value> {
    Ok(Value::Int(
        match period_months(row.int(0), "period_add")?.wrapping_add(row.int(1)) as u64 {
            0 => 0,
            months => full_year((months / 12) as i64)
                .wrapping_mul(100)
                .wrapping_add((months % 12) as i64 + 1),
        },
    ))
}

pub fn period_diff(_: &mut Context, row: &Row) -> Result<Value> {
    Ok(Value::Int(
        period_months(row.int(0), "period_diff")? - period_months(row.int(1), "period_diff")?,
    ))
}

pub fn sysdate(ctx: &mut Context, row: &Row) -> Result<Value> {
    let fsp = row.int_or(0, 0).clamp(0, 6) as u8;
    Ok(Time::from_micros(ctx.zone.to_local(round_micros(ctx.now(), fsp)), TimeKind::DateTime, fsp)?.into())
}

pub fn from_unixtime(ctx: &mut Context, row: &Row) -> Result<Value> {
    let seconds = row.decimal(0);
    if seconds.is_negative() || *seconds >= Decimal::from(UNIX_END / SECOND) {
        return Ok(Value::Null);
    }
    let fsp = if row.call.result.decimal < 0 {
        6
    } else {
        row.call.result.fsp()
    };
    let fields = Fields::from_micros(ctx.zone.to_local(seconds.round(fsp.into()).to_scaled(6) as i64));
    if row.len() == 2 {
        formatted(ctx, fields, &row.text(1))
    } else {
        Ok(Time::new(fields, TimeKind::DateTime, fsp).into())
    }
}

/// As in TiDB, an error in the argument gives NULL, or 0 if the integer form gets an invalid time.
pub fn unix_timestamp(ctx: &mut Context, call: Call, columns: &[Column], rows: &[u32]) -> Result<Column> {
    let is_integer = call.result.eval_type() == EvalType::Int;
    map_fallible(ctx, call, columns, rows, &|ctx, argument| match argument {
        Ok(ValueRef::Time(time)) => to_unix(ctx, time, call.result),
        Err(error) if error.code() == code::WRONG_VALUE && is_integer => Value::Int(0),
        _ => Value::Null,
    })
}

/// Returns the field that counts `UNIT` microseconds. As in TiDB, an error in the argument gives NULL.
pub fn clock_field<const UNIT: i64>(ctx: &mut Context, call: Call, columns: &[Column], rows: &[u32]) -> Result<Column> {
    map_fallible(ctx, call, columns, rows, &|_, argument| match argument {
        Ok(ValueRef::Duration(duration)) => Value::Int(match UNIT {
            HOUR => duration.fields().hour,
            MINUTE => duration.fields().minute,
            SECOND => duration.fields().second,
            _ => duration.fields().micro,
        }),
        _ => Value::Null,
    })
}

/// Calls `function` with each row's first argument, or with its error. A batch that fails is repeated row by row.
fn map_fallible(
    ctx: &mut Context,
    call: Call,
    columns: &[Column],
    rows: &[u32],
    function: &impl Fn(&Context, Result<ValueRef>) -> Value,
) -> Result<Column> {
    let held_bytes = ctx.held_bytes;
    let mut results = Column::with_capacity(call.result.eval_type(), rows.len());
    match call.args[0].operand(ctx, columns, rows) {
        Ok(values) => (0..rows.len()).for_each(|position| results.push(function(ctx, Ok(values.get(position))).as_ref())),
        Err(error) if error.is_abort() => return Err(error),
        Err(_) if rows.len() > 1 => {
            for &row in rows {
                ctx.held_bytes = held_bytes;
                results.push(map_fallible(ctx, call, columns, &[row], function)?.get(0));
            }
        }
        Err(error) => results.push(function(ctx, Err(error)).as_ref()),
    }
    Ok(results)
}

/// Returns 0 for a time without a timestamp. Only the integer form maps a skipped time to the end of its gap.
fn to_unix(ctx: &Context, time: Time, result: &FieldType) -> Value {
    let is_integer = result.eval_type() == EvalType::Int;
    let to_utc = |local| {
        ctx.zone
            .to_utc(local)
            .or_else(|| ctx.zone.end_of_gap(local).filter(|_| is_integer))
    };
    let micros = time.micros().ok().and_then(to_utc);
    match micros.filter(|micros| (SECOND..UNIX_END).contains(micros)) {
        micros if is_integer => Value::Int(micros.unwrap_or(0) / SECOND),
        Some(micros) => Decimal::from_scaled(micros.into(), 6).truncate(result.decimal).into(),
        None => Decimal::ZERO.into(),
    }
}
