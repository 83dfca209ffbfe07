//! Commands on strings and counters.

use bytes::Bytes;

use super::args::{NOT_A_FLOAT, OVERFLOW, SYNTAX, integer, is, text, wrong_arity};
use super::long_double::LongDouble;
use crate::Reply;
use crate::chunks::STRING_BYTES_MAX;
use crate::context::{Context, Failure, Outcome};
use crate::pubsub::keyspace::Event;
use crate::value::{Kind, Value};

pub const NOT_FINITE: &str = "ERR increment would produce NaN or Infinity";

/// How a time argument is interpreted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeUnit {
    Seconds,
    Millis,
    UnixSeconds,
    UnixMillis,
}

/// The expiry option of `SET` and `GETEX`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Expiry<'a> {
    #[default]
    Absent,
    /// `KEEPTTL` for `SET`, `PERSIST` for `GETEX`.
    Keyword,
    Time(TimeUnit, &'a [u8]),
}

#[derive(Default)]
struct SetOptions<'a> {
    if_missing: bool,
    if_present: bool,
    returns_old: bool,
    expiry: Expiry<'a>,
}

impl TimeUnit {
    /// Converts `time` to Unix milliseconds. Returns `None` if that overflows.
    pub fn resolve(self, time: i64, now_ms: u64) -> Option<i64> {
        match self {
            TimeUnit::Seconds => time.checked_mul(1000)?.checked_add_unsigned(now_ms),
            TimeUnit::Millis => time.checked_add_unsigned(now_ms),
            TimeUnit::UnixSeconds => time.checked_mul(1000),
            TimeUnit::UnixMillis => Some(time),
        }
    }
}

impl Expiry<'_> {
    /// Returns the time in Unix milliseconds, or 0 if none is given.
    fn resolve(self, cx: &Context<'_>, command: &[u8]) -> Outcome<u64> {
        let Expiry::Time(unit, time) = self else { return Ok(0) };
        let millis = Some(integer(time)?)
            .filter(|time| *time > 0)
            .and_then(|time| unit.resolve(time, cx.now_ms()));
        millis.map(i64::unsigned_abs).ok_or_else(|| invalid_expiry(command))
    }
}

impl<'a> SetOptions<'a> {
    fn parse(options: &'a [Bytes], is_set: bool) -> Outcome<SetOptions<'a>> {
        use TimeUnit::{Millis, Seconds, UnixMillis, UnixSeconds};
        let (mut parsed, mut options) = (SetOptions::default(), options.iter());
        while let Some(word) = options.next() {
            let units = [("ex", Seconds), ("px", Millis), ("exat", UnixSeconds), ("pxat", UnixMillis)];
            match (units.into_iter().find(|(name, _)| is(word, name)), parsed.expiry) {
                (Some((_, unit)), Expiry::Absent) => parsed.expiry = Expiry::Time(unit, options.next().ok_or(SYNTAX)?),
                (Some((_, unit)), Expiry::Time(earlier, _)) if unit == earlier => {
                    parsed.expiry = Expiry::Time(unit, options.next().ok_or(SYNTAX)?);
                }
                (_, Expiry::Absent | Expiry::Keyword) if is(word, if is_set { "keepttl" } else { "persist" }) => {
                    parsed.expiry = Expiry::Keyword;
                }
                _ if is_set && is(word, "nx") && !parsed.if_present => parsed.if_missing = true,
                _ if is_set && is(word, "xx") && !parsed.if_missing => parsed.if_present = true,
                _ if is_set && is(word, "get") => parsed.returns_old = true,
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok(parsed)
    }

    fn apply(&self, cx: &mut Context<'_>, args: &[Bytes], data: &Bytes) -> Outcome {
        let expires = self.expiry.resolve(cx, &args[0])?;
        let old_reply = if self.returns_old { Some(get(cx, args)?) } else { None };
        let old = cx.get(&args[1])?;
        if (self.if_missing && old.is_some()) || (self.if_present && old.is_none()) {
            return Ok(old_reply.unwrap_or(Reply::Null));
        }
        let expires = old
            .filter(|_| self.expiry == Expiry::Keyword)
            .map_or(expires, |old| old.expires);
        let value = Value {
            expires,
            ..Value::from_string(data.clone())
        };
        cx.save(&args[1], value)?;
        if matches!(self.expiry, Expiry::Time(..)) && expires > cx.now_ms() {
            cx.notify(Event::EXPIRE, &args[1])?;
        }
        Ok(old_reply.unwrap_or(Reply::OK))
    }
}

pub fn invalid_expiry(command: &[u8]) -> Failure {
    format!("ERR invalid expire time in '{}' command", text(command).to_ascii_lowercase()).into()
}

pub fn get(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let value = cx.open(&args[1], Kind::String)?;
    Ok(value.map(|value| value.string(cx)).transpose()?.into())
}

pub fn set(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    SetOptions::parse(&args[3..], true)?.apply(cx, args, &args[2])
}

/// `SETEX` and `PSETEX`.
pub fn setex(cx: &mut Context<'_>, args: &[Bytes], unit: TimeUnit) -> Outcome {
    let options = SetOptions {
        expiry: Expiry::Time(unit, &args[2]),
        ..SetOptions::default()
    };
    options.apply(cx, args, &args[3])
}

pub fn getset(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let old = get(cx, args)?;
    cx.save(&args[1], Value::from_string(args[2].clone())).map(|()| old)
}

pub fn getdel(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let old = get(cx, args)?;
    cx.delete(&args[1]).map(|_| old)
}

pub fn getex(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let expiry = SetOptions::parse(&args[2..], false)?.expiry;
    let Some(value) = cx.open(&args[1], Kind::String)? else {
        return Ok(Reply::Null);
    };
    let expires = expiry.resolve(cx, &args[0])?;
    let data = value.string(cx)?;
    if expires != 0 || (expiry == Expiry::Keyword && value.expires != 0) {
        let event = if expires == 0 {
            Event::generic("persist")
        } else {
            Event::EXPIRE
        };
        cx.save_as(&args[1], Value { expires, ..value }, Some(event))?;
    }
    Ok(Reply::Bulk(data))
}

pub fn mget(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    cx.prefetch(&args[1..])?;
    let (mut replies, mut bytes) = (Vec::new(), 0);
    for name in &args[1..] {
        let data = cx.item(name)?.map(|item| item.data);
        bytes += data.as_ref().map_or(0, Bytes::len);
        cx.check_reply_size(bytes)?;
        replies.push(data.into());
    }
    Ok(Reply::Array(replies))
}

pub fn mset(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    for [name, data] in load_pairs(cx, args)? {
        cx.save(name, Value::from_string(data.clone()))?;
    }
    Ok(Reply::OK)
}

pub fn msetnx(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    for [name, _] in load_pairs(cx, args)? {
        if cx.get(name)?.is_some() {
            return Ok(Reply::Integer(0));
        }
    }
    mset(cx, args).map(|_| Reply::Integer(1))
}

pub fn append(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let value = cx.open_or_new(&args[1], Kind::String)?;
    let offset = value.len;
    write(cx, &args[1], value, offset, &args[2])
}

pub fn setrange(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let offset = u64::try_from(integer(&args[2])?).map_err(|_| "ERR offset is out of range")?;
    let value = cx.open_or_new(&args[1], Kind::String)?;
    if args[3].is_empty() {
        return Ok(Reply::count(value.len));
    }
    write(cx, &args[1], value, offset, &args[3])
}

pub fn getrange(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (start, end) = (integer(&args[2])?, integer(&args[3])?);
    let value = cx.open_or_new(&args[1], Kind::String)?;
    let range = if start < 0 && end < 0 && start > end {
        0..0
    } else {
        clamped_range(start, end, value.len)
    };
    value.substring(cx, range).map(Reply::Bulk)
}

/// Converts inclusive offsets to a range. Unlike in a list, an end before the start of the string stands for its first position.
pub fn clamped_range(start: i64, end: i64, len: u64) -> std::ops::Range<u64> {
    super::args::index_range(start, if end < 0 { (end + len as i64).max(0) } else { end }, len)
}

pub fn incrby(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    add(cx, args, integer(&args[2])?)
}

pub fn decrby(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    add(
        cx,
        args,
        integer(&args[2])?.checked_neg().ok_or("ERR decrement would overflow")?,
    )
}

pub fn add(cx: &mut Context<'_>, args: &[Bytes], increment: i64) -> Outcome {
    let (mut value, old) = open_number(cx, &args[1])?;
    let sum = old
        .map_or(Ok(0), |old| integer(&old))?
        .checked_add(increment)
        .ok_or(OVERFLOW)?;
    value.set_string(sum.to_string().into());
    cx.save(&args[1], value).map(|()| Reply::Integer(sum))
}

pub fn incrbyfloat(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (mut value, old) = open_number(cx, &args[1])?;
    let old = old.map_or(Some(LongDouble::zero()), |old| LongDouble::parse(&old));
    let (old, increment) = old.zip(LongDouble::parse(&args[2])).ok_or(NOT_A_FLOAT)?;
    let sum = Bytes::from(old.add(&increment).ok_or(NOT_FINITE)?);
    value.set_string(sum.clone());
    cx.save(&args[1], value).map(|()| Reply::Bulk(sum))
}

/// Returns a string, or a new one, and enough of its content to tell whether it is a number.
fn open_number(cx: &mut Context<'_>, name: &Bytes) -> Outcome<(Value, Option<Bytes>)> {
    const NUMBER_BYTES_MAX: u64 = 8 << 10;
    let Some(value) = cx.open(name, Kind::String)? else {
        return Ok((Value::new(Kind::String), None));
    };
    let data = value.substring(cx, 0..value.len.min(NUMBER_BYTES_MAX))?;
    Ok((value, Some(data)))
}

fn write(cx: &mut Context<'_>, name: &Bytes, mut value: Value, offset: u64, data: &[u8]) -> Outcome {
    if offset + data.len() as u64 > STRING_BYTES_MAX {
        return Err("ERR string exceeds maximum allowed size (proto-max-bulk-len)".into());
    }
    value.write_at(cx, offset, data)?;
    let len = value.len;
    cx.save(name, value).map(|()| Reply::count(len))
}

fn load_pairs<'a>(cx: &mut Context<'_>, args: &'a [Bytes]) -> Outcome<&'a [[Bytes; 2]]> {
    let (pairs, []) = args[1..].as_chunks() else {
        return Err(wrong_arity(args));
    };
    cx.prefetch(&pairs.iter().map(|[name, _]| name.clone()).collect::<Vec<_>>())?;
    Ok(pairs)
}
