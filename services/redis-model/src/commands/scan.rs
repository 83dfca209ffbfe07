//! `SCAN`, `HSCAN`, `SSCAN` and `ZSCAN`.
//!
//! A position is a key, which does not fit the 64 bits of a cursor. The cursor is therefore a hash of the position, and a hidden
//! key with an expiry maps it back. Any proxy can continue any scan.

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::args::{SYNTAX, integer, is};
use super::members;
use crate::Reply;
use crate::collection::after;
use crate::context::{CURSOR_DB, Context, Outcome};
use crate::glob::{glob_matches, literal_prefix};
use crate::layout::Direction;
use crate::value::{Kind, Value};

/// A cursor is valid for at least this long after it was returned, and for at most twice as long.
const CURSOR_MS: u64 = 1_800_000;
/// The most keys or members that one page examines.
const COUNT_MAX: usize = 10_000;

struct Options<'a> {
    pattern: Option<&'a Bytes>,
    count: usize,
    kind: Option<&'a Bytes>,
}

impl<'a> Options<'a> {
    fn parse(options: &'a [Bytes], allows_type: bool) -> Outcome<Options<'a>> {
        let mut parsed = Options {
            pattern: None,
            count: 10,
            kind: None,
        };
        for option in options.chunks(2) {
            match option {
                [word, pattern] if is(word, "match") => parsed.pattern = Some(pattern),
                [word, kind] if is(word, "type") && allows_type => parsed.kind = Some(kind),
                [word, count] if is(word, "count") && integer(count)? > 0 => {
                    parsed.count = COUNT_MAX.min(integer(count)? as usize)
                }
                _ => return Err(SYNTAX.into()),
            }
        }
        Ok(parsed)
    }

    fn matches(&self, name: &[u8]) -> bool {
        self.pattern.is_none_or(|pattern| glob_matches(pattern, name))
    }
}

pub fn scan(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let cursor = parse_cursor(&args[1])?;
    let options = Options::parse(&args[2..], true)?;
    let prefix = options.pattern.map(|pattern| literal_prefix(pattern)).unwrap_or_default();
    let mut span = cx.layout().heads(cx.db, &prefix);
    if cursor != 0 {
        span.start = span.start.max(find_position(cx, cursor)?);
    }
    let page = if span.is_empty() {
        Vec::new()
    } else {
        cx.list(&mut span, options.count)?
    };
    let has_type = |kind: Kind| options.kind.is_none_or(|name| is(name, kind.name()));
    let names = page
        .into_iter()
        .filter(|listed| has_type(listed.kind) && options.matches(&listed.name));
    let names = Reply::bulks(names.map(|listed| listed.name));
    reply(cx, (!span.is_empty()).then_some(span.start), names)
}

/// `HSCAN`, `SSCAN` and `ZSCAN`. A small collection is returned whole, as in Redis.
pub fn scan_members(cx: &mut Context<'_>, args: &[Bytes], kind: Kind) -> Outcome {
    let cursor = parse_cursor(&args[2])?;
    let Some(value) = cx.open(&args[1], kind)? else {
        return reply(cx, None, Reply::Array(Vec::new()));
    };
    let options = Options::parse(&args[3..], false)?;
    let (pairs, next) = if value.is_inline() && kind == Kind::SortedSet {
        (super::zset::members_by_score(cx, &value)?, None)
    } else if value.is_inline() {
        (value.members(cx)?, None)
    } else {
        let mut span = members::span();
        if cursor != 0 {
            span.start = span.start.max(find_position(cx, cursor)?);
        }
        let page = value.slice(cx, &span, Direction::Forward, 0, options.count)?;
        let next = page.get(options.count - 1).map(|(last, _)| after(last));
        (page.into_iter().map(members::named).collect(), next)
    };
    let mut items = Vec::new();
    for (member, value) in pairs.into_iter().filter(|(member, _)| options.matches(member)) {
        items.push(member);
        match kind {
            Kind::Hash => items.push(value),
            Kind::SortedSet => items.push(crate::format_double(super::zset::decode_score(&value)).into()),
            _ => {}
        }
    }
    reply(cx, next, Reply::bulks(items))
}

/// Parses a cursor like C's `strtoul`.
fn parse_cursor(arg: &[u8]) -> Outcome<u64> {
    let text = std::str::from_utf8(arg).map_err(|_| "ERR invalid cursor")?;
    let negative = || text.strip_prefix('-')?.parse().ok().map(u64::wrapping_neg);
    let cursor = if text.is_empty() {
        Some(0)
    } else {
        text.parse().ok().or_else(negative)
    };
    cursor.ok_or_else(|| "ERR invalid cursor".into())
}

fn find_position(cx: &mut Context<'_>, cursor: u64) -> Outcome<Bytes> {
    let item = cx.unchecked(CURSOR_DB, |cx| cx.item(&cursor.to_string().into()))?;
    Ok(item
        .ok_or("ERR invalid cursor: it is unknown or has expired, so restart the scan at 0")?
        .data)
}

fn reply(cx: &mut Context<'_>, next: Option<Bytes>, items: Reply) -> Outcome {
    let cursor = next.map_or(Ok("0".into()), |position| store_position(cx, position))?;
    Ok(Reply::Array(vec![Reply::Bulk(cursor), items]))
}

/// Returns the cursor of a position. It has 53 bits, because some clients convert it to a double.
fn store_position(cx: &mut Context<'_>, position: Bytes) -> Outcome<Bytes> {
    let digest = Sha256::digest(&position);
    let mut cursor = u64::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes")) >> 11;
    cx.write_aside(CURSOR_DB, |cx| {
        loop {
            let name = Bytes::from(cursor.to_string());
            match cx.item(&name)? {
                _ if cursor == 0 => cursor = 1,
                Some(item) if item.data != position => cursor += 1,
                Some(item) if item.expires > cx.now_ms() + CURSOR_MS => return Ok(name),
                _ => {
                    let value = Value {
                        expires: cx.now_ms() + 2 * CURSOR_MS,
                        ..Value::from_string(position)
                    };
                    return cx.save(&name, value).map(|()| name);
                }
            }
        }
    })
}
