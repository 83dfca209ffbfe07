//! Commands on lists.
//!
//! The items have consecutive indexes, and the head stores the first one. A push or pop touches one record at a known key, so it
//! never passes a tombstone. An insertion or removal in the middle moves the items on its shorter side.

use std::ops::Range;

use bytes::Bytes;

use super::args::{self, MultiPop, NO_SUCH_KEY, SYNTAX, at_least, index_range, integer, is, non_negative, timeout_ms};
use crate::Reply;
use crate::context::{Context, Failure, Outcome};
use crate::layout::Direction::{self, Backward, Forward};
use crate::layout::Span;
use crate::pubsub::keyspace::Event;
use crate::value::{Kind, Value};

const ENDS: [&str; 2] = ["left", "right"];
/// Up to this many items are read by key, which finds prefetched ones. More are read with a scan.
const LOOKUPS_MAX: u64 = 4;

/// Returns the subkey of the item at `position`, counted from the left.
fn subkey(list: &Value, position: u64) -> Bytes {
    // The first index is a signed number. Flipping the sign bit makes the bytes sort like it.
    let index = list.numbers[0].wrapping_add(position) ^ (1 << 63);
    [&b"i"[..], &index.to_be_bytes()].concat().into()
}

/// Returns the subkey of the item at `position`, counted from the end at which `direction` starts.
pub fn subkey_from(list: &Value, direction: Direction, position: u64) -> Bytes {
    subkey(list, from_left(list, direction, position..position + 1).start)
}

/// Returns the subkeys of the items at `positions`, counted from the left.
pub fn span(list: &Value, positions: Range<u64>) -> Span {
    Span::new(subkey(list, positions.start), subkey(list, positions.end))
}

fn pop_event(direction: Direction) -> Event {
    Event::list(if direction == Forward { "lpop" } else { "rpop" })
}

fn from_left(list: &Value, direction: Direction, positions: Range<u64>) -> Range<u64> {
    match direction {
        Forward => positions,
        Backward => list.len - positions.end..list.len - positions.start,
    }
}

/// Returns the items at `positions`, which count in `direction`, in that order.
pub fn items(cx: &mut Context<'_>, list: &Value, direction: Direction, positions: Range<u64>) -> Outcome<Vec<Bytes>> {
    let count = positions.end - positions.start;
    let items: Vec<Bytes> = if count <= LOOKUPS_MAX {
        let subkeys = positions.map(|position| subkey_from(list, direction, position));
        list.prefetch(cx, subkeys.clone())?;
        subkeys
            .filter_map(|subkey| list.get(cx, &subkey).transpose())
            .collect::<Outcome<_>>()?
    } else {
        let span = span(list, from_left(list, direction, positions));
        list.slice(cx, &span, direction, 0, count as usize)?
            .into_iter()
            .map(|(_, item)| item)
            .collect()
    };
    if items.len() as u64 != count {
        return Err(Failure::corrupt("list"));
    }
    Ok(items)
}

/// Adds an item at the end at which `direction` starts.
pub fn push_item(cx: &mut Context<'_>, list: &mut Value, direction: Direction, item: Bytes) -> Outcome<()> {
    if direction == Forward {
        list.numbers[0] = list.numbers[0].wrapping_sub(1);
    }
    list.len += 1;
    list.put(cx, subkey_from(list, direction, 0), item)
}

/// Removes `count` items from the end at which `direction` starts, without reading them.
fn drop_items(cx: &mut Context<'_>, list: &mut Value, direction: Direction, count: u64) -> Outcome<()> {
    for position in 0..count {
        list.remove_unscanned(cx, &subkey_from(list, direction, position))?;
    }
    if direction == Forward {
        list.numbers[0] = list.numbers[0].wrapping_add(count);
    }
    list.len -= count;
    Ok(())
}

/// Replaces the first `count` items in `direction` with `items`, which are in that order.
fn replace_end(cx: &mut Context<'_>, list: &mut Value, direction: Direction, count: u64, items: Vec<Bytes>) -> Outcome<()> {
    drop_items(cx, list, direction, count)?;
    items
        .into_iter()
        .rev()
        .try_for_each(|item| push_item(cx, list, direction, item))
}

/// Calls `found` with the position of each item that equals `item` among the first `limit`, until it returns false.
fn find(
    cx: &mut Context<'_>,
    list: &Value,
    direction: Direction,
    limit: u64,
    item: &[u8],
    mut found: impl FnMut(u64) -> bool,
) -> Outcome<()> {
    let range = from_left(list, direction, 0..limit.min(list.len));
    let (span, mut position) = (span(list, range), 0);
    list.visit(cx, &span, direction, 64, |_, (_, other)| {
        position += 1;
        Ok(other != item || found(position - 1))
    })
}

/// Pops up to `count` items. Returns `None` if the key is missing.
fn pop_items(cx: &mut Context<'_>, name: &Bytes, direction: Direction, count: u64) -> Outcome<Option<Vec<Bytes>>> {
    let Some(mut list) = cx.open(name, Kind::List)? else {
        return Ok(None);
    };
    let count = count.min(list.len);
    let popped = items(cx, &list, direction, 0..count)?;
    if count > 0 {
        drop_items(cx, &mut list, direction, count)?;
        cx.save_as(name, list, Some(pop_event(direction)))?;
    }
    Ok(Some(popped))
}

/// `LPUSH`, `RPUSH`, and with `if_present`, `LPUSHX` and `RPUSHX`.
pub fn push(cx: &mut Context<'_>, args: &[Bytes], direction: Direction, if_present: bool) -> Outcome {
    let mut list = cx.open_or_new(&args[1], Kind::List)?;
    if if_present && list.len == 0 {
        return Ok(Reply::Integer(0));
    }
    for item in &args[2..] {
        push_item(cx, &mut list, direction, item.clone())?;
    }
    super::members::store(cx, &args[1], list)
}

/// `LPOP` and `RPOP`.
pub fn pop(cx: &mut Context<'_>, args: &[Bytes], direction: Direction) -> Outcome {
    match &args[2..] {
        [] => Ok(pop_items(cx, &args[1], direction, 1)?
            .and_then(|mut items| items.pop())
            .into()),
        [count] => Ok(pop_items(cx, &args[1], direction, non_negative(count)?)?.map_or(Reply::NullArray, Reply::bulks)),
        _ => Err(args::wrong_arity(args)),
    }
}

/// `BLPOP` and `BRPOP`.
pub fn blocking_pop(cx: &mut Context<'_>, args: &[Bytes], direction: Direction) -> Outcome {
    timeout_ms(&args[args.len() - 1])?;
    for name in &args[1..args.len() - 1] {
        if let Some(items) = pop_items(cx, name, direction, 1)? {
            return Ok(Reply::bulks([name.clone()].into_iter().chain(items)));
        }
    }
    Ok(cx.block(args, Reply::NullArray))
}

/// `LMPOP` and `BLMPOP`.
pub fn lmpop(cx: &mut Context<'_>, args: &[Bytes], is_blocking: bool) -> Outcome {
    let pop = MultiPop::parse(&args[1 + usize::from(is_blocking)..], ENDS)?;
    if is_blocking {
        timeout_ms(&args[1])?;
    }
    for name in pop.keys {
        if let Some(items) = pop_items(cx, name, pop.direction, pop.count)? {
            return Ok(Reply::Array(vec![Reply::Bulk(name.clone()), Reply::bulks(items)]));
        }
    }
    Ok(if is_blocking {
        cx.block(args, Reply::NullArray)
    } else {
        Reply::NullArray
    })
}

/// `LMOVE`, `BLMOVE`, `RPOPLPUSH` and `BRPOPLPUSH`, which differ in their number of arguments.
pub fn lmove(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (from, to, timeout) = match &args[3..] {
        [from, to, timeout @ ..] => (args::end(from, ENDS)?, args::end(to, ENDS)?, timeout.first()),
        timeout => (Backward, Forward, timeout.first()),
    };
    timeout.map(|timeout| timeout_ms(timeout)).transpose()?;
    let Some(mut source) = cx.open(&args[1], Kind::List)? else {
        return Ok(if timeout.is_some() {
            cx.block(args, Reply::Null)
        } else {
            Reply::Null
        });
    };
    let mut destination = cx.open_or_new(&args[2], Kind::List)?;
    let item = items(cx, &source, from, 0..1)?.remove(0);
    drop_items(cx, &mut source, from, 1)?;
    let (pushed, popped) = (Event::list(if to == Forward { "lpush" } else { "rpush" }), pop_event(from));
    if args[1] == args[2] {
        push_item(cx, &mut source, to, item.clone())?;
        cx.notify(pushed, &args[2])?;
    } else {
        push_item(cx, &mut destination, to, item.clone())?;
        cx.save_as(&args[2], destination, Some(pushed))?;
    }
    cx.save_as(&args[1], source, Some(popped)).map(|()| Reply::Bulk(item))
}

pub fn lrange(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (start, stop) = (integer(&args[2])?, integer(&args[3])?);
    let list = cx.open_or_new(&args[1], Kind::List)?;
    items(cx, &list, Forward, index_range(start, stop, list.len)).map(Reply::bulks)
}

pub fn lindex(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let Some(list) = cx.open(&args[1], Kind::List)? else {
        return Ok(Reply::Null);
    };
    match position(&list, &args[2])? {
        Some(position) => list.get(cx, &subkey(&list, position)).map(Reply::from),
        None => Ok(Reply::Null),
    }
}

pub fn lset(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let mut list = cx.open(&args[1], Kind::List)?.ok_or(NO_SUCH_KEY)?;
    let position = position(&list, &args[2])?.ok_or("ERR index out of range")?;
    list.put(cx, subkey(&list, position), args[3].clone())?;
    cx.save(&args[1], list).map(|()| Reply::OK)
}

pub fn ltrim(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (start, stop) = (integer(&args[2])?, integer(&args[3])?);
    let Some(mut list) = cx.open(&args[1], Kind::List)? else {
        return Ok(Reply::OK);
    };
    let (kept, len) = (index_range(start, stop, list.len), list.len);
    if (kept.end - kept.start) * 8 < len {
        // Copying the few that stay is cheaper. The sweeper deletes the rest.
        let items = items(cx, &list, Forward, kept)?;
        list = Value {
            expires: list.expires,
            ..Value::new(Kind::List)
        };
        replace_end(cx, &mut list, Forward, 0, items)?;
    } else {
        drop_items(cx, &mut list, Forward, kept.start)?;
        drop_items(cx, &mut list, Backward, len - kept.end)?;
    }
    cx.save(&args[1], list).map(|()| Reply::OK)
}

pub fn linsert(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let is_after = args::end(&args[2], ["before", "after"])? == Backward;
    let Some(mut list) = cx.open(&args[1], Kind::List)? else {
        return Ok(Reply::Integer(0));
    };
    let mut pivot = None;
    find(cx, &list, Forward, u64::MAX, &args[3], |position| {
        pivot.replace(position).is_some()
    })?;
    let Some(before) = pivot.map(|pivot| pivot + u64::from(is_after)) else {
        return Ok(Reply::Integer(-1));
    };
    let (direction, count) = if before <= list.len / 2 {
        (Forward, before)
    } else {
        (Backward, list.len - before)
    };
    let mut moved = items(cx, &list, direction, 0..count)?;
    moved.push(args[4].clone());
    replace_end(cx, &mut list, direction, count, moved)?;
    super::members::store(cx, &args[1], list)
}

pub fn lrem(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let count = integer(&args[2])?;
    let mut list = cx.open_or_new(&args[1], Kind::List)?;
    let (search, len) = (if count < 0 { Backward } else { Forward }, list.len);
    let mut removed = Vec::new();
    find(cx, &list, search, u64::MAX, &args[3], |position| {
        removed.push(position);
        removed.len() as u64 != count.unsigned_abs()
    })?;
    let (Some(&first), Some(&last)) = (removed.first(), removed.last()) else {
        return Ok(Reply::Integer(0));
    };
    let (direction, rewritten) = if last < len - first {
        (search, last + 1)
    } else {
        removed = removed.iter().rev().map(|position| len - 1 - position).collect();
        (search.reversed(), len - first)
    };
    let positioned = (0..).zip(items(cx, &list, direction, 0..rewritten)?);
    let kept = positioned.filter(|(position, _)| removed.binary_search(position).is_err());
    replace_end(cx, &mut list, direction, rewritten, kept.map(|(_, item)| item).collect())?;
    super::members::save_removal(cx, &args[1], list, len)
}

pub fn lpos(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (mut rank, mut count, mut limit, mut options) = (1, None, 0, args[3..].iter());
    while let Some(word) = options.next() {
        let value = options.next().ok_or(SYNTAX)?;
        match word {
            _ if is(word, "rank") => rank = integer(value)?,
            _ if is(word, "count") => count = Some(at_least(value, 0, "ERR COUNT can't be negative")?),
            _ if is(word, "maxlen") => limit = at_least(value, 0, "ERR MAXLEN can't be negative")?,
            _ => return Err(SYNTAX.into()),
        }
        if rank == 0 {
            return Err(
                "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to \
                        start from the end of the list"
                    .into(),
            );
        }
    }
    let list = cx.open_or_new(&args[1], Kind::List)?;
    let (direction, mut matches, mut found) = (if rank < 0 { Backward } else { Forward }, 0, Vec::new());
    find(
        cx,
        &list,
        direction,
        if limit == 0 { u64::MAX } else { limit },
        &args[2],
        |position| {
            matches += 1;
            if matches < rank.unsigned_abs() {
                return true;
            }
            found.push(Reply::count(from_left(&list, direction, position..position + 1).start));
            found.len() as u64 != count.unwrap_or(1)
        },
    )?;
    Ok(if count.is_some() {
        Reply::Array(found)
    } else {
        found.pop().unwrap_or(Reply::Null)
    })
}

/// Converts an index, which counts from the end if negative. Returns `None` if the list has no such item.
fn position(list: &Value, arg: &[u8]) -> Outcome<Option<u64>> {
    let index = integer(arg)?;
    let position = u64::try_from(if index < 0 { index + list.len as i64 } else { index }).ok();
    Ok(position.filter(|position| *position < list.len))
}
