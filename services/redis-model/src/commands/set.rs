//! Commands on sets. Each member has an empty value.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::args::{SYNTAX, at_least, is, non_negative, parse_integer};
use super::members;
use super::random::Repeats;
use crate::Reply;
use crate::context::{Context, Outcome};
use crate::pubsub::keyspace::Event;
use crate::value::{Kind, Value};

/// Redis keeps a set of up to this many integers in numeric order.
const SORTED_INTEGERS_MAX: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Union,
    Intersection,
    Difference,
}

pub fn sadd(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    add(cx, &args[1], &args[2..]).map(Reply::count)
}

pub fn smembers(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let set = cx.open_or_new(&args[1], Kind::Set)?;
    names(cx, &set).map(reply)
}

pub fn smove(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    if cx.get(&args[1])?.is_none() {
        return Ok(Reply::Integer(0));
    }
    let mut source = cx.open_or_new(&args[1], Kind::Set)?;
    cx.open(&args[2], Kind::Set)?;
    let is_member = source.member(cx, &args[3])?.is_some();
    if is_member && args[1] != args[2] {
        source.remove_member(cx, &args[3])?;
        cx.save_as(&args[1], source, Some(Event::set("srem")))?;
        add(cx, &args[2], &args[3..])?;
    }
    Ok(Reply::count(is_member))
}

pub fn spop(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    if args.len() > 3 {
        return Err(SYNTAX.into());
    }
    let count = args.get(2).map(|count| non_negative(count)).transpose()?;
    let mut set = cx.open_or_new(&args[1], Kind::Set)?;
    let drawn = set.sample(cx, count.unwrap_or(1), Repeats::No)?;
    let mut popped: Vec<Bytes> = drawn.into_iter().map(|(member, _)| member).collect();
    if popped.len() as u64 == set.len {
        cx.save(&args[1], Value::new(Kind::Set))?;
        if count.is_some() {
            return Ok(reply(popped));
        }
    } else if !popped.is_empty() {
        set.prefetch_members(cx, &popped)?;
        for member in &popped {
            set.remove_member(cx, member)?;
        }
        cx.save(&args[1], set)?;
    }
    Ok(match count {
        Some(_) => Reply::Set(popped.into_iter().map(Reply::Bulk).collect()),
        None => popped.pop().into(),
    })
}

/// `SUNION`, `SINTER` and `SDIFF`.
pub fn combine(cx: &mut Context<'_>, args: &[Bytes], operation: Operation) -> Outcome {
    combined(cx, &args[1..], operation).map(reply)
}

/// `SUNIONSTORE`, `SINTERSTORE` and `SDIFFSTORE`.
pub fn combine_and_store(cx: &mut Context<'_>, args: &[Bytes], operation: Operation) -> Outcome {
    let mut set = Value::new(Kind::Set);
    for member in combined(cx, &args[2..], operation)? {
        set.put_member(cx, &member, Bytes::new())?;
    }
    members::store(cx, &args[1], set)
}

pub fn sintercard(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let count = at_least(&args[1], 1, "ERR numkeys should be greater than 0")?;
    let split = args[2..].split_at_checked(count as usize);
    let (keys, mut options) = split.ok_or("ERR Number of keys can't be greater than number of args")?;
    let mut limit = 0;
    while let [word, value, rest @ ..] = options
        && is(word, "limit")
    {
        (limit, options) = (at_least(value, 0, "ERR LIMIT can't be negative")?, rest);
    }
    if !options.is_empty() {
        return Err(SYNTAX.into());
    }
    let len = combined(cx, keys, Operation::Intersection)?.len() as u64;
    Ok(Reply::count(if limit == 0 { len } else { len.min(limit) }))
}

/// Returns the members of a set.
pub fn names(cx: &mut Context<'_>, set: &Value) -> Outcome<Vec<Bytes>> {
    Ok(set.members(cx)?.into_iter().map(|(member, _)| member).collect())
}

fn add(cx: &mut Context<'_>, name: &Bytes, members: &[Bytes]) -> Outcome<u64> {
    let mut set = cx.open_or_new(name, Kind::Set)?;
    let len = set.len;
    set.prefetch_members(cx, members)?;
    for member in members {
        set.put_member(cx, member, Bytes::new())?;
    }
    let added = set.len - len;
    if added > 0 {
        cx.save_as(name, set, Some(Event::set("sadd")))?;
    }
    Ok(added)
}

fn combined(cx: &mut Context<'_>, keys: &[Bytes], operation: Operation) -> Outcome<Vec<Bytes>> {
    cx.prefetch(keys)?;
    let mut sets: Vec<Value> = keys
        .iter()
        .map(|name| cx.open_or_new(name, Kind::Set))
        .collect::<Outcome<_>>()?;
    if operation == Operation::Union {
        let (mut union, mut bytes) = (BTreeSet::new(), 0);
        for set in &sets {
            for member in names(cx, set)? {
                let len = member.len();
                bytes += if union.insert(member) { len } else { 0 };
            }
            cx.check_reply_size(bytes)?;
        }
        return Ok(union.into_iter().collect());
    }
    if operation == Operation::Intersection {
        sets.sort_by_key(|set| set.len);
    }
    // Only the first set is read whole. Its members are looked up in the others.
    let mut result = names(cx, &sets[0])?;
    for set in &sets[1..] {
        let found = set.lookup_members(cx, &result)?;
        let kept = result
            .into_iter()
            .zip(found)
            .filter(|(_, found)| found.is_some() == (operation == Operation::Intersection));
        result = kept.map(|(member, _)| member).collect();
    }
    Ok(result)
}

fn reply(mut members: Vec<Bytes>) -> Reply {
    if members.len() <= SORTED_INTEGERS_MAX && members.iter().all(|member| parse_integer(member).is_some()) {
        members.sort_by_key(|member| parse_integer(member));
    }
    Reply::Set(members.into_iter().map(Reply::Bulk).collect())
}
