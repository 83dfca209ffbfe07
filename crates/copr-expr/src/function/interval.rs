//! `DATE_ADD` and `DATE_SUB`, for every type of start value and of interval.

use crate::error::{code, excerpt};
use crate::expression::{Prepared, Row};
use crate::time::{DAY, Fields, HOUR, MINUTE, SECOND, days_in_month, is_date_only};
use crate::{Context, Decimal, Duration, Error, EvalType, Result, Time, TimeKind, Value, ValueRef, text};

const WEEK: i64 = 7 * DAY;
/// In months.
const QUARTER: i64 = 3;

/// The unit of an interval.
#[derive(Clone, Copy)]
pub struct Unit {
    /// The size of each field, in months or in microseconds.
    pub sizes: &'static [i64],
    pub counts_months: bool,
}

impl Unit {
    pub fn of(ctx: &mut Context, row: &Row, index: usize) -> Result<Unit> {
        row.prepared(ctx, &[index], |_| Unit::parse(&row.text(index).to_ascii_uppercase()))
            .map(|unit| *unit)
    }

    fn parse(name: &str) -> Result<Unit> {
        static CLOCK_SIZES: [i64; 5] = [DAY, HOUR, MINUTE, SECOND, 1];
        let field = |name| {
            ["DAY", "HOUR", "MINUTE", "SECOND", "MICROSECOND"]
                .iter()
                .position(|&field| field == name)
        };
        let (first, last) = name.split_once('_').unwrap_or((name, name));
        let (sizes, counts_months): (&[i64], _) = match (name, field(first), field(last)) {
            ("YEAR", ..) => (&[12], true),
            ("YEAR_MONTH", ..) => (&[12, 1], true),
            ("QUARTER", ..) => (&[QUARTER], true),
            ("MONTH", ..) => (&[1], true),
            ("WEEK", ..) => (&[WEEK], false),
            (_, Some(first), Some(last)) if first <= last => (&CLOCK_SIZES[first..=last], false),
            _ => return Err(Error::unsupported(format!("interval unit '{}'", excerpt(&name)))),
        };
        Ok(Unit { sizes, counts_months })
    }

    fn has_time_of_day(self) -> bool {
        !self.counts_months && self.sizes.iter().any(|&size| size < DAY)
    }
}

impl Prepared for Unit {
    fn heap_bytes(&self) -> usize {
        0
    }
}

/// A number of months or of microseconds.
struct Interval {
    amount: i128,
    /// What remains of a fraction that has wrapped around. The result is rounded to microseconds.
    nanos: i64,
    /// The argument was invalid, and `amount` is the closest value.
    is_inexact: bool,
}

impl Interval {
    fn new(count: i128, size: i64) -> Interval {
        let clamped = count.clamp(i64::MIN.into(), i64::MAX.into());
        // TiDB converts weeks to days and quarters to months in 64 bits, and ignores an overflow.
        let amount = match size {
            WEEK => i128::from((clamped as i64).wrapping_mul(7)) * i128::from(DAY),
            QUARTER => (clamped as i64).wrapping_mul(QUARTER).into(),
            _ => clamped * i128::from(size),
        };
        Interval {
            amount,
            nanos: 0,
            is_inexact: clamped != count,
        }
    }

    /// Reads the second argument, and reports it if it is invalid.
    fn read(ctx: &mut Context, row: &Row, unit: Unit) -> Result<Interval> {
        let text = || match (row.values[1], usize::try_from(row.call.arg_type(1).decimal)) {
            (ValueRef::Int(_), _) => row.number(1).to_string().into(),
            (ValueRef::Real(value), Ok(scale)) => format!("{value:.*}", scale.min(31)).into(),
            (ValueRef::Real(value), _) => value.to_string().into(),
            (ValueRef::Decimal(value), _) => value.displayed().to_string().into(),
            _ => row.text(1),
        };
        let (interval, is_truncated) = match (unit.sizes, row.values[1]) {
            (&[size], ValueRef::Int(_)) => (Interval::new(row.number(1), size), false),
            (&[SECOND], value) => {
                let (seconds, loss) = Decimal::parse_prefix(&text());
                let amount = Interval::new(seconds.to_scaled(6), 1).amount;
                (
                    Interval {
                        amount,
                        ..Interval::new(seconds.to_scaled(0), 1)
                    },
                    loss.is_some() && matches!(value, ValueRef::Bytes(_)),
                )
            }
            (&[size], ValueRef::Decimal(value)) => {
                let interval = Interval::new(value.round(0).to_scaled(0), size);
                (
                    Interval {
                        is_inexact: false,
                        ..interval
                    },
                    interval.is_inexact,
                )
            }
            (&[size], ValueRef::Real(_)) => {
                let mut interval = Interval::new(Decimal::parse_prefix(&text()).0.round(0).to_scaled(0), size);
                interval.is_inexact |= text().contains('.');
                (interval, false)
            }
            (&[size], _) => match text::integer_prefix(text().trim()) {
                Some((count, rest)) => (Interval::new(count, size), !rest.is_empty()),
                None => (Interval::new(0, size), true),
            },
            _ => (Interval::parse_fields(&text(), unit), false),
        };
        if is_truncated {
            ctx.report(Error::truncated("DECIMAL", &text()))?;
        }
        if interval.is_inexact {
            ctx.report(Error::wrong_datetime(&text()))?;
        }
        Ok(interval)
    }

    /// Reads a text such as `1 12:30`. If fields are missing, they are the leading ones.
    fn parse_fields(text: &str, unit: Unit) -> Interval {
        let sign = if text.trim_start().starts_with('-') { -1 } else { 1 };
        let mut fields = text.rsplit(|c: char| !c.is_ascii_digit()).filter(|digits| !digits.is_empty());
        let mut total = Interval::new(0, 1);
        // TiDB sums the clock fields as seconds and then as nanoseconds, both in 64 bits, and ignores an overflow.
        let (mut seconds, mut micros) = (0i64, 0i64);
        for (&size, digits) in unit.sizes.iter().rev().zip(&mut fields) {
            let field = Interval::new(sign * digits.parse().unwrap_or(i128::MAX), 1);
            total.is_inexact |= field.is_inexact;
            match size {
                _ if unit.counts_months || size == DAY => total.amount += field.amount * i128::from(size),
                1 => micros = field.amount as i64 * 10i64.pow(6 - digits.len().min(6) as u32),
                _ => seconds = seconds.wrapping_add((field.amount as i64).wrapping_mul(size / SECOND)),
            }
        }
        if fields.next().is_some() {
            return Interval {
                is_inexact: true,
                ..Interval::new(0, 1)
            };
        }
        let (days, seconds) = (seconds / (DAY / SECOND), seconds % (DAY / SECOND));
        let nanos = (seconds * SECOND).wrapping_add(micros).wrapping_mul(1000);
        total.amount += i128::from(days) * i128::from(DAY) + i128::from(nanos / 1000);
        total.nanos = nanos % 1000;
        total
    }
}

pub fn add(ctx: &mut Context, row: &Row) -> Result<Value> {
    apply(ctx, row, 1)
}

pub fn subtract(ctx: &mut Context, row: &Row) -> Result<Value> {
    apply(ctx, row, -1)
}

/// The start value is checked first, so an invalid one is reported even if the interval is NULL.
fn apply(ctx: &mut Context, row: &Row, sign: i128) -> Result<Value> {
    if row.is_null(0) || row.is_null(2) {
        return Ok(Value::Null);
    }
    let (unit, eval_type) = (Unit::of(ctx, row, 2)?, row.call.result.eval_type());
    if eval_type == EvalType::Duration {
        return shift_duration(ctx, row, sign, unit);
    }
    let start = match start(ctx, row) {
        // Unlike a cast, these fail the statement in TiDB.
        Err(problem) if problem.code() == code::OUT_OF_RANGE => return Err(problem),
        Err(problem) if problem.code() == code::DATETIME_SYNTAX => return Err(Error::new(code::UNKNOWN, problem.message())),
        Err(problem) => return ctx.report_null(problem),
        Ok(start) if eval_type == EvalType::Bytes && start.fields().has_zero_part() => {
            return ctx.report_null(Error::wrong_datetime(&start));
        }
        Ok(_) if row.is_null(1) => return Ok(Value::Null),
        Ok(start) => start,
    };
    let kind = if start.kind() == TimeKind::Date && !unit.has_time_of_day() {
        TimeKind::Date
    } else {
        TimeKind::DateTime
    };
    let Interval { amount, nanos, .. } = Interval::read(ctx, row, unit)?;
    match shift(start, sign * amount + (sign * i128::from(nanos) + 500).div_euclid(1000), unit) {
        Ok(fields) if eval_type == EvalType::Time => Ok(Time::new(fields, kind, row.call.result.fsp()).into()),
        Ok(fields) => Ok(Time::new(fields, kind, if fields.micro == 0 { 0 } else { 6 })
            .to_string()
            .into()),
        Err(problem) => ctx.report_null(problem),
    }
}

fn shift_duration(ctx: &mut Context, row: &Row, sign: i128, unit: Unit) -> Result<Value> {
    if row.is_null(1) {
        return Ok(Value::Null);
    }
    let Interval {
        amount,
        is_inexact: false,
        ..
    } = Interval::read(ctx, row, unit)?
    else {
        return Ok(Value::Null);
    };
    if unit.counts_months || amount.abs() >= (Duration::MAX_MICROS + SECOND).into() {
        return ctx.report_null(overflow("time"));
    }
    Ok(Duration::from_micros(row.duration(0).micros() + (sign * amount) as i64).into())
}

/// Reads the first argument.
fn start(ctx: &mut Context, row: &Row) -> Result<Time> {
    let (number, micro) = match row.values[0] {
        ValueRef::Time(time) => return Ok(time),
        ValueRef::Duration(duration) => return duration.today(ctx),
        ValueRef::Int(number) => (number, 0),
        ValueRef::Real(number) => (number as i64, (number.fract() * 1e6).round() as i64),
        ValueRef::Decimal(number) => {
            let integer = i64::try_from(number.to_scaled(0)).map_err(|_| Error::overflow("BIGINT", number))?;
            (integer, (number.to_scaled(6) % i128::from(SECOND)) as i64)
        }
        _ => {
            let text = row.text(0);
            let time = Time::parse(
                ctx,
                &text,
                if is_date_only(&text) {
                    TimeKind::Date
                } else {
                    TimeKind::DateTime
                },
                6,
            )?;
            return if time.fields().year == 0 {
                Err(Error::wrong_datetime(&text))
            } else {
                Ok(time)
            };
        }
    };
    let time = Time::from_number(ctx, number)?;
    Ok(Time::new(
        Fields {
            micro: micro.clamp(0, SECOND - 1),
            ..time.fields()
        },
        time.kind(),
        6,
    ))
}

fn shift(start: Time, amount: i128, unit: Unit) -> Result<Fields> {
    let (micros, fields) = (start.micros()?, start.fields());
    // Any amount beyond this overflows the year, and this bound keeps the sums within 64 bits.
    let amount = amount.clamp(-1 << 60, 1 << 60) as i64;
    let shifted = if unit.counts_months {
        let months = fields.year * 12 + fields.month - 1 + amount;
        let (year, month) = (months.div_euclid(12), months.rem_euclid(12) + 1);
        Fields {
            year,
            month,
            day: fields.day.min(days_in_month(year, month)),
            ..fields
        }
    } else {
        Fields::from_micros(micros + amount)
    };
    match shifted.year {
        0 => Ok(Fields {
            month: 0,
            day: 0,
            ..shifted
        }),
        1..=9999 => Ok(shifted),
        _ => Err(overflow("datetime")),
    }
}

fn overflow(type_name: &str) -> Error {
    Error::new(
        code::DATETIME_OVERFLOW,
        format!("Datetime function: {type_name} field overflow"),
    )
}
