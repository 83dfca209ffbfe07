//! `SORT` and `SORT_RO`.

use std::cmp::Ordering;

use bytes::Bytes;

use super::args::{SYNTAX, integer, is, parse_lenient_float};
use super::{list, members, set, zset};
use crate::Reply;
use crate::context::{Context, Outcome, WRONG_TYPE};
use crate::layout::Direction;
use crate::value::{Kind, Value};

#[derive(Default)]
struct Options<'a> {
    by: Option<&'a Bytes>,
    /// True if a `BY` pattern has no `*`, which keeps the stored order.
    is_unsorted: bool,
    gets: Vec<&'a Bytes>,
    limit: Option<(i64, i64)>,
    is_descending: bool,
    is_alphabetic: bool,
    destination: Option<&'a Bytes>,
}

impl<'a> Options<'a> {
    fn parse(args: &'a [Bytes], is_read_only: bool) -> Outcome<Options<'a>> {
        let (mut options, mut args) = (Options::default(), args.iter());
        while let Some(word) = args.next() {
            let mut value = || args.next().ok_or(SYNTAX);
            match word {
                _ if is(word, "asc") || is(word, "desc") => options.is_descending = is(word, "desc"),
                _ if is(word, "alpha") => options.is_alphabetic = true,
                _ if is(word, "limit") => {
                    let (offset, count) = (value()?, value()?);
                    options.limit = Some((integer(offset)?, integer(count)?));
                }
                _ if is(word, "store") && !is_read_only => options.destination = Some(value()?),
                _ if is(word, "by") => options.is_unsorted |= !options.by.insert(value()?).contains(&b'*'),
                _ if is(word, "get") => options.gets.push(value()?),
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok(options)
    }
}

pub fn sort(cx: &mut Context<'_>, args: &[Bytes], is_read_only: bool) -> Outcome {
    let mut options = Options::parse(&args[2..], is_read_only)?;
    let value = cx.get(&args[1])?.unwrap_or_else(|| Value::new(Kind::List));
    let mut items = match value.kind {
        Kind::List => list::items(cx, &value, Direction::Forward, 0..value.len)?,
        Kind::Set => set::names(cx, &value)?,
        Kind::SortedSet => zset::members_by_score(cx, &value)?
            .into_iter()
            .map(|(member, _)| member)
            .collect(),
        _ => return Err(WRONG_TYPE.into()),
    };
    // A set has no order of its own.
    if options.is_unsorted && value.kind == Kind::Set {
        (options.is_unsorted, options.is_alphabetic, options.by) = (false, true, None);
    }
    if !options.is_unsorted {
        items = sorted(cx, items, &options)?;
    } else if options.is_descending {
        items.reverse();
    }
    if let Some((offset, count)) = options.limit {
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        items = items.into_iter().skip(offset.max(0) as usize).take(count).collect();
    }
    let mut columns = Vec::new();
    for pattern in &options.gets {
        columns.push(lookup(cx, pattern, &items)?);
    }
    let results: Vec<Option<Bytes>> = if columns.is_empty() {
        items.into_iter().map(Some).collect()
    } else {
        (0..items.len())
            .flat_map(|row| columns.iter().map(move |column| column[row].clone()))
            .collect()
    };
    let Some(destination) = options.destination else {
        return Ok(Reply::Array(results.into_iter().map(Reply::from).collect()));
    };
    let mut stored = Value::new(Kind::List);
    for result in results {
        list::push_item(cx, &mut stored, Direction::Backward, result.unwrap_or_default())?;
    }
    members::store(cx, destination, stored)
}

fn sorted(cx: &mut Context<'_>, items: Vec<Bytes>, options: &Options<'_>) -> Outcome<Vec<Bytes>> {
    let weights = lookup(cx, options.by.unwrap_or(&Bytes::from_static(b"#")), &items)?;
    let mut rows = Vec::new();
    for (item, weight) in items.into_iter().zip(weights) {
        rows.push(match weight {
            _ if options.is_alphabetic => (0.0, weight, item),
            None => (0.0, None, item),
            Some(weight) => {
                let number = parse_lenient_float(&weight).ok_or("ERR One or more scores can't be converted into double")?;
                (number, None, item)
            }
        });
    }
    rows.sort_by(|a, b| a.partial_cmp(b).unwrap_or(Ordering::Equal));
    if options.is_descending {
        rows.reverse();
    }
    Ok(rows.into_iter().map(|(_, _, item)| item).collect())
}

/// Returns for each item the string, or with `->` the hash field, whose key is `pattern` with the item in place of its first `*`.
fn lookup(cx: &mut Context<'_>, pattern: &[u8], items: &[Bytes]) -> Outcome<Vec<Option<Bytes>>> {
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else {
        return Ok(items.iter().map(|item| (pattern == b"#").then(|| item.clone())).collect());
    };
    let (before, after) = (&pattern[..star], &pattern[star + 1..]);
    let arrow = after
        .windows(2)
        .position(|pair| pair == b"->")
        .filter(|at| at + 2 < after.len());
    let (after, field) = arrow.map_or((after, None), |at| (&after[..at], Some(&after[at + 2..])));
    let names: Vec<Bytes> = items.iter().map(|item| [before, item, after].concat().into()).collect();
    cx.prefetch(&names)?;
    let read = |name: &Bytes| match (cx.get(name)?, field) {
        (Some(value), None) if value.kind == Kind::String => value.string(cx).map(Some),
        (Some(value), Some(field)) if value.kind == Kind::Hash => value.member(cx, field),
        _ => Ok(None),
    };
    names.iter().map(read).collect()
}
