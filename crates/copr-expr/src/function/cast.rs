//! Casts to strings, times, durations, JSON and vectors.

use crate::error::code;
use crate::expression::Row;
use crate::json::{self, Json};
use crate::time::Fields;
use crate::{Charset, Context, Duration, Error, FieldType, Result, SqlType, Time, TimeKind, Value, ValueRef, text, vector};

pub fn to_string(ctx: &mut Context, row: &Row) -> Result<Value> {
    let (source, target) = (row.call.arg_type(0), row.call.result);
    let mut bytes = match row.values[0] {
        ValueRef::Int(bits) => integer_text(bits, source)?,
        ValueRef::Real(value) if source.tp == SqlType::Float => (value as f32).to_string().into(),
        ValueRef::Real(value) => value.to_string().into(),
        ValueRef::Decimal(value) => value.to_string().into(),
        ValueRef::Time(value) => value.to_string().into(),
        ValueRef::Duration(value) => value.to_text(source.fsp()).into(),
        ValueRef::Json(value) => json::to_text(value).into(),
        ValueRef::Vector(value) => vector::to_text(value).into(),
        _ => row.bytes(0).to_vec(),
    };
    let Ok(length) = usize::try_from(target.flen) else {
        return Ok(bytes.into());
    };
    truncate(ctx, &mut bytes, length, target)?;
    if is_fixed_binary(target) && !matches!(source.tp, SqlType::Json | SqlType::Vector) {
        return Ok(pad(ctx, bytes, length)?.into());
    }
    Ok(bytes.into())
}

fn integer_text(bits: i64, source: &FieldType) -> Result<Vec<u8>> {
    Ok(match source.tp {
        SqlType::Year if bits == 0 => "0000".into(),
        SqlType::Bit => bits.to_be_bytes()[8 - (source.flen as usize).div_ceil(8).min(8)..].into(),
        SqlType::Enum | SqlType::Set => {
            let mut names = Vec::new();
            source.write_member_names(bits as u64, &mut names)?;
            names
        }
        _ => source.widen(bits).to_string().into(),
    })
}

fn truncate(ctx: &mut Context, bytes: &mut Vec<u8>, length: usize, target: &FieldType) -> Result<()> {
    let is_binary = target.charset == Charset::Binary;
    let end = if is_binary { length } else { text::prefix_len(bytes, length) };
    if end < bytes.len() {
        let actual = if is_binary {
            bytes.len()
        } else {
            text::lossy(bytes).chars().count()
        };
        let lengths = format!("field len {length}, data len {actual}");
        let loses_only_spaces = !is_binary && bytes[end..].trim_ascii().is_empty();
        match target.tp {
            SqlType::String if loses_only_spaces => {}
            SqlType::VarChar if loses_only_spaces => {
                ctx.warn(Error::new(code::DATA_TRUNCATED, format!("Data truncated, {lengths}")))
            }
            _ => ctx.report(Error::new(code::DATA_TOO_LONG, format!("Data Too Long, {lengths}")))?,
        }
        bytes.truncate(end);
    }
    Ok(())
}

/// Returns true for `BINARY(n)`, which is padded with NUL bytes.
fn is_fixed_binary(field_type: &FieldType) -> bool {
    field_type.tp == SqlType::String && field_type.charset == Charset::Binary && field_type.flen > 0
}

fn pad(ctx: &mut Context, mut bytes: Vec<u8>, length: usize) -> Result<Option<Vec<u8>>> {
    Ok(ctx.allows_string("cast_as_binary", length)?.then(|| {
        bytes.resize(length, 0);
        bytes
    }))
}

pub fn to_time(ctx: &mut Context, row: &Row) -> Result<Value> {
    convert_to_time(ctx, row).map_or_else(|problem| ctx.report_null(problem), |time| Ok(time.into()))
}

fn convert_to_time(ctx: &mut Context, row: &Row) -> Result<Time> {
    let (kind, fsp) = (row.call.result.time_kind(), row.call.result.fsp());
    let convert = |ctx: &Context, time: Time| {
        let time = if time.kind() == kind {
            time
        } else {
            Time::checked(ctx, time.fields(), kind, time.fsp())?
        };
        time.round(&ctx.zone, fsp)
    };
    match row.values[0] {
        // TiDB ignores the target type for a YEAR and for the float 0.
        ValueRef::Int(year @ 0..=9999) if row.call.arg_type(0).tp == SqlType::Year => {
            let kind = if year == 0 { TimeKind::Date } else { TimeKind::DateTime };
            Ok(Time::new(Fields::date(year, 0, 0), kind, 0))
        }
        ValueRef::Real(zero @ 0.0) if zero.is_sign_positive() => Ok(Time::default()),
        ValueRef::Int(0) => Ok(Time::default().with_type(kind, 0)),
        ValueRef::Int(number) => Time::checked(ctx, Time::from_number(ctx, number)?.fields(), kind, fsp),
        ValueRef::Real(number) => Time::parse_number(ctx, &number.to_string(), kind, fsp),
        ValueRef::Decimal(number) => Time::parse_number(ctx, &number.to_string(), kind, fsp),
        ValueRef::Time(time) => convert(ctx, time),
        ValueRef::Duration(duration) => convert(
            ctx,
            duration.today(ctx)?.with_type(TimeKind::DateTime, row.call.arg_type(0).fsp()),
        ),
        ValueRef::Json(_) => match row.json(0) {
            Json::Time(time) => Ok(time.with_type(kind, fsp)),
            Json::Duration(duration) => convert(ctx, duration.today(ctx)?),
            Json::String(bytes) => Time::parse(ctx, &text::lossy(bytes), kind, fsp),
            other => Err(Error::truncated("datetime", &other)),
        },
        // Requests do not carry the SQL mode. The default has NO_ZERO_DATE.
        _ => match Time::parse(ctx, &row.text(0), kind, fsp)? {
            time if time.is_zero() => Err(Error::wrong_datetime(&time)),
            time => Ok(time),
        },
    }
}

pub fn to_duration(ctx: &mut Context, row: &Row) -> Result<Value> {
    let fsp = row.call.result.fsp();
    // What replaces an invalid text depends on the source type.
    let mut parse = |text: &str, fallback: fn(Option<Duration>) -> Option<Duration>| match Duration::parse(ctx, text, fsp) {
        Ok(duration) => Ok(duration.into()),
        Err(closest) => ctx.report(Error::truncated("time", &text)).map(|()| fallback(closest).into()),
    };
    match row.values[0] {
        ValueRef::Int(number) => Duration::from_number(number)
            .map(Value::from)
            .or_else(|problem| ctx.report_null(problem)),
        ValueRef::Real(number) => parse(&number.to_string(), |_| None),
        ValueRef::Decimal(number) => parse(&number.to_string(), |_| None),
        ValueRef::Time(time) => Ok(time.time_of_day().round(fsp).into()),
        ValueRef::Duration(duration) => Ok(duration.round(fsp).into()),
        ValueRef::Json(_) => match row.json(0) {
            Json::Time(time) => Ok(time.time_of_day().into()),
            Json::Duration(duration) => Ok(duration.into()),
            Json::String(bytes) => parse(&text::lossy(bytes), |closest| Some(closest.unwrap_or_default())),
            other => ctx.report_null(Error::truncated("TIME", &other)),
        },
        _ => parse(&row.text(0), |closest| closest),
    }
}

pub fn to_json(ctx: &mut Context, row: &Row) -> Result<Value> {
    let source = row.call.arg_type(0);
    let json = match row.values[0] {
        ValueRef::Int(value) if source.flag & FieldType::BOOLEAN != 0 => Json::Bool(value != 0),
        ValueRef::Int(bits) if source.is_unsigned() || source.tp == SqlType::Year => Json::Uint(bits as u64),
        ValueRef::Int(value) => Json::Int(value),
        ValueRef::Real(value) => Json::Double(value),
        ValueRef::Decimal(value) => Json::Double(value.to_f64()),
        ValueRef::Time(value) => Json::Time(value),
        ValueRef::Duration(value) => Json::Duration(value),
        ValueRef::Bytes(bytes) if is_fixed_binary(source) => {
            let padded = pad(ctx, bytes.to_vec(), source.flen as usize)?;
            return Ok(padded
                .map(|bytes| Value::Json(Json::Opaque(source.tp as u8, &bytes).encode()))
                .into());
        }
        ValueRef::Bytes(bytes) if source.charset == Charset::Binary => Json::Opaque(source.tp as u8, bytes),
        ValueRef::Bytes(bytes) if row.call.result.flag & FieldType::PARSE_TO_JSON == 0 => Json::String(bytes),
        ValueRef::Bytes(_) => return json::parse(ctx, &row.text(0)).map(Value::Json),
        _ => row.json(0),
    };
    Ok(Value::Json(json.encode()))
}

pub fn to_vector(_: &mut Context, row: &Row) -> Result<Value> {
    let (actual, expected) = (vector::elements(row.bytes(0)).len(), row.call.result.flen);
    if expected >= 0 && actual != expected as usize {
        return Err(Error::new(
            code::UNKNOWN,
            format!("vector has {actual} dimensions, does not fit VECTOR({expected})"),
        ));
    }
    Ok(row.values[0].to_value())
}
