//! Commands on a value of any type as a whole: `OBJECT`, `MEMORY USAGE`, `DUMP` and `RESTORE`.

use bytes::Bytes;

use super::args::{SYNTAX, integer, is, parse_integer};
use super::rdb::Object;
use super::string::{TimeUnit, invalid_expiry};
use super::{list, members, set, stream, table, zset};
use crate::Reply;
use crate::context::{Context, Outcome};
use crate::layout::Direction::{Backward, Forward};
use crate::value::{Body, Kind, Value};

/// Redis calls a longer string `raw`.
const EMBEDDED_BYTES_MAX: usize = 44;
/// The elements that `MEMORY USAGE` reads by default, and at most.
const SAMPLES: u64 = 5;
const SAMPLES_MAX: u64 = 1024;
/// The approximate size of a record in addition to its name and content.
const RECORD_OVERHEAD: u64 = 40;

pub fn object(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let [_, subcommand, name] = args else {
        return Ok(table::help("object"));
    };
    let Some(value) = cx.get(name)? else {
        return Ok(Reply::Null);
    };
    match &subcommand.to_ascii_lowercase()[..] {
        b"encoding" => encoding(cx, &value).map(Reply::bulk),
        b"refcount" => Ok(Reply::Integer(1)),
        // Reads write nothing, so no time of access is known.
        b"idletime" => Ok(Reply::Integer(0)),
        _ => Err(
            "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching between \
             policies at runtime LRU and LFU data will take some time to adjust."
                .into(),
        ),
    }
}

/// `MEMORY USAGE` estimates the size of a key's records in one replica, before compression.
pub fn memory(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let [_, _usage, name, options @ ..] = args else {
        return Ok(table::help("memory"));
    };
    let mut samples = SAMPLES;
    for option in options.chunks(2) {
        samples = match option {
            [word, count] if is(word, "samples") => match integer(count)? {
                ..0 => return Err(SYNTAX.into()),
                0 => SAMPLES_MAX,
                count => SAMPLES_MAX.min(count as u64),
            },
            _ => return Err(SYNTAX.into()),
        };
    }
    let Some(value) = cx.get(name)? else {
        return Ok(Reply::Null);
    };
    let content = match (value.external_id(), value.kind) {
        (None, _) => value.inline_len() as u64,
        (Some(_), Kind::String) => value.len,
        (Some(_), kind) => {
            let records = if kind == Kind::SortedSet { 2 } else { 1 };
            records * value.len * (RECORD_OVERHEAD + average_element(cx, &value, samples.min(value.len))?)
        }
    };
    Ok(Reply::count(RECORD_OVERHEAD + name.len() as u64 + content))
}

pub fn dump(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let Some(value) = cx.get(&args[1])? else {
        return Ok(Reply::Null);
    };
    let object = match value.kind {
        Kind::Placeholder | Kind::String => Object::String(value.string(cx)?),
        Kind::Hash => Object::Hash(value.members(cx)?),
        Kind::Set => Object::Set(set::names(cx, &value)?),
        Kind::List => Object::List(list::items(cx, &value, Forward, 0..value.len)?),
        Kind::SortedSet => Object::SortedSet(zset::scored_members(cx, &value)?),
        Kind::Stream => Object::Stream(stream::dump::load(cx, &value)?),
    };
    Ok(Reply::Bulk(object.encode()))
}

pub fn restore(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (replaces, unit) = restore_options(&args[4..])?;
    if !replaces && cx.get(&args[1])?.is_some() {
        return Err("BUSYKEY Target key name already exists.".into());
    }
    let expires = match integer(&args[2])? {
        ..0 => return Err("ERR Invalid TTL value, must be >= 0".into()),
        0 => 0,
        time => unit.resolve(time, cx.now_ms()).ok_or_else(|| invalid_expiry(&args[0]))? as u64,
    };
    let value = build(cx, Object::decode(&args[3])?)?;
    cx.save(&args[1], Value { expires, ..value }).map(|()| Reply::OK)
}

/// Returns whether an existing key is replaced, and the unit of the time. `IDLETIME` and `FREQ` are only checked.
fn restore_options(mut options: &[Bytes]) -> Outcome<(bool, TimeUnit)> {
    let (mut replaces, mut unit, mut has_idle_time, mut has_frequency) = (false, TimeUnit::Millis, false, false);
    while let [word, rest @ ..] = options {
        options = rest;
        match rest {
            _ if is(word, "replace") => replaces = true,
            _ if is(word, "absttl") => unit = TimeUnit::UnixMillis,
            [seconds, rest @ ..] if is(word, "idletime") && !has_frequency => {
                if integer(seconds)? < 0 {
                    return Err("ERR Invalid IDLETIME value, must be >= 0".into());
                }
                (has_idle_time, options) = (true, rest);
            }
            [frequency, rest @ ..] if is(word, "freq") && !has_idle_time => {
                if !(0..=255).contains(&integer(frequency)?) {
                    return Err("ERR Invalid FREQ value, must be >= 0 and <= 255".into());
                }
                (has_frequency, options) = (true, rest);
            }
            _ => return Err(SYNTAX.into()),
        }
    }
    Ok((replaces, unit))
}

fn build(cx: &mut Context<'_>, object: Object) -> Outcome<Value> {
    let (kind, pairs) = match object {
        Object::String(data) => return Ok(Value::from_string(data)),
        Object::SortedSet(members) => return zset::build(cx, members),
        Object::Stream(source) => return stream::dump::build(cx, source),
        Object::List(items) => {
            let mut value = Value::new(Kind::List);
            for item in items {
                list::push_item(cx, &mut value, Backward, item)?;
            }
            return Ok(value);
        }
        Object::Hash(fields) => (Kind::Hash, fields),
        Object::Set(members) => (Kind::Set, members.into_iter().map(|member| (member, Bytes::new())).collect()),
    };
    let mut value = Value::new(kind);
    for (member, data) in pairs {
        value.put_member(cx, &member, data)?;
    }
    Ok(value)
}

/// Returns the name of Redis's compact encoding for a value that is part of its head, and otherwise that of the general one.
fn encoding(cx: &mut Context<'_>, value: &Value) -> Outcome<&'static str> {
    let is_integer = |text: &Bytes| parse_integer(text).is_some();
    Ok(match (value.kind, &value.body) {
        (_, Body::Bytes(data)) if is_integer(data) => "int",
        (_, Body::Bytes(data)) if data.len() <= EMBEDDED_BYTES_MAX => "embstr",
        (Kind::Placeholder | Kind::String, _) => "raw",
        (Kind::Hash | Kind::SortedSet, Body::Inline(_)) => "listpack",
        (Kind::Set, Body::Inline(_)) if set::names(cx, value)?.iter().all(is_integer) => "intset",
        (Kind::Hash | Kind::Set, _) => "hashtable",
        (Kind::SortedSet, _) => "skiplist",
        (Kind::List, _) => "quicklist",
        (Kind::Stream, _) => "stream",
    })
}

/// Returns the average size of the first `count` items, members or entries of a collection, which has at least as many.
fn average_element(cx: &mut Context<'_>, value: &Value, count: u64) -> Outcome<u64> {
    let span = match value.kind {
        Kind::List => list::span(value, 0..count),
        Kind::Stream => stream::entry_span(),
        _ => members::span(),
    };
    let (mut seen, mut bytes) = (0u64, 0);
    value.visit(cx, &span, Forward, count as usize, |_, (subkey, data)| {
        (seen, bytes) = (seen + 1, bytes + (subkey.len() + data.len()) as u64);
        Ok(seen < count)
    })?;
    Ok(bytes / seen.max(1))
}
