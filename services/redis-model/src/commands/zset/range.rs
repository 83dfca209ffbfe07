//! Commands on a range of a sorted set, given by rank, by score or by name.
//!
//! A range of names is one part of the score index if all scores are equal. Otherwise the whole index is read, and each name is
//! compared. That agrees with Redis while scores and names have the same order. Beyond that, its result is undefined.

use bytes::Bytes;

use super::{
    NAME_OFFSET, Scored, decode_score, encode_score, index_span, index_subkey, members_reply, parse_index, remove, store,
};
use crate::Reply;
use crate::collection::{after, at};
use crate::commands::args::{SYNTAX, index_range, integer, is, parse_lenient_float};
use crate::commands::members::save_removal;
use crate::context::{Context, Outcome};
use crate::layout::Direction::{self, Backward, Forward};
use crate::layout::{FOLD_BYTES, Span};
use crate::value::{Kind, Value};

/// The size of the first page of a search by name. Later pages double.
const NAMES_EXPECTED: usize = 128;

/// What the bounds of a range mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum By {
    Rank,
    Score,
    Name,
}

enum Range {
    Ranks(i64, i64),
    /// A range of the score index.
    Scores(Span),
    Names(NameBound, NameBound),
}

/// A position between names.
enum NameBound {
    First,
    Before(Bytes),
    After(Bytes),
    Last,
}

impl Range {
    fn parse(by: By, min: &Bytes, max: &Bytes) -> Outcome<Range> {
        Ok(match by {
            By::Rank => Range::Ranks(integer(min)?, integer(max)?),
            By::Score => Range::Scores(Span::new(score_bound(min, false)?, score_bound(max, true)?)),
            By::Name => Range::Names(NameBound::parse(min, false)?, NameBound::parse(max, true)?),
        })
    }

    /// Returns the part of the score index that has exactly the members of a range of scores or names, if there is one.
    fn span(&self, cx: &mut Context<'_>, zset: &Value) -> Outcome<Option<Span>> {
        let (min, max) = match self {
            Range::Ranks(..) | Range::Names(NameBound::First, NameBound::Last) => return Ok(Some(index_span())),
            Range::Scores(span) => return Ok(Some(span.clone())),
            Range::Names(min, max) => (min, max),
        };
        let mut end_score = |direction| {
            let entry = zset.first(cx, &index_span(), direction);
            entry.map(|entry| entry.map_or(0.0, |(subkey, _)| decode_score(&subkey[1..])))
        };
        let score = end_score(Forward)?;
        if end_score(Backward)? != score {
            return Ok(None);
        }
        let bounds = min.position(score).zip(max.position(score));
        Ok(bounds.map(|(start, end)| Span::new(start, end)))
    }

    /// Calls `visit` for each member of a range that has no [span](Range::span), until it returns false.
    fn visit_names(
        &self,
        cx: &mut Context<'_>,
        zset: &Value,
        direction: Direction,
        mut visit: impl FnMut(&mut Context<'_>, Scored) -> Outcome<bool>,
    ) -> Outcome<()> {
        let Range::Names(min, max) = self else {
            unreachable!("any other range has a span");
        };
        zset.visit(cx, &index_span(), direction, NAMES_EXPECTED, |cx, entry| {
            let member = parse_index(entry);
            if min.precedes(&member.0) && !max.precedes(&member.0) {
                visit(cx, member)
            } else {
                Ok(true)
            }
        })
    }

    /// Like [`Range::members`], for a range that has no span.
    fn matching(
        &self,
        cx: &mut Context<'_>,
        zset: &Value,
        direction: Direction,
        offset: i64,
        count: i64,
    ) -> Outcome<Vec<Scored>> {
        let (mut members, mut skip, mut bytes) = (Vec::new(), offset, 0);
        if offset >= 0 && count != 0 {
            self.visit_names(cx, zset, direction, |cx, member| {
                if skip > 0 {
                    skip -= 1;
                    return Ok(true);
                }
                bytes += NAME_OFFSET + member.0.len();
                cx.check_reply_size(bytes)?;
                members.push(member);
                Ok(count < 0 || (members.len() as i64) < count)
            })?;
        }
        Ok(members)
    }

    /// Returns the members in the range. `offset` and `count` do not apply to ranks.
    fn members(&self, cx: &mut Context<'_>, zset: &Value, direction: Direction, offset: i64, count: i64) -> Outcome<Vec<Scored>> {
        let Some(span) = self.span(cx, zset)? else {
            return self.matching(cx, zset, direction, offset, count);
        };
        let entries = match *self {
            Range::Ranks(start, stop) => {
                let ranks = index_range(start, stop, zset.len);
                let (before, count, behind) = (
                    ranks.start as usize,
                    (ranks.end - ranks.start) as usize,
                    (zset.len - ranks.end) as usize,
                );
                if before <= behind {
                    zset.slice_scores(cx, &span, direction, before, count)?
                } else {
                    zset.slice_scores(cx, &span, direction.reversed(), behind, count)?
                        .into_iter()
                        .rev()
                        .collect()
                }
            }
            _ if offset < 0 => Vec::new(),
            _ => zset.slice_scores(
                cx,
                &span,
                direction,
                offset as usize,
                usize::try_from(count).unwrap_or(usize::MAX),
            )?,
        };
        Ok(entries.into_iter().map(parse_index).collect())
    }
}

impl NameBound {
    fn parse(arg: &Bytes, is_max: bool) -> Outcome<NameBound> {
        match (&arg[..], is_max) {
            (b"-", _) => Ok(NameBound::First),
            (b"+", _) => Ok(NameBound::Last),
            ([b'[', ..], false) | ([b'(', ..], true) => Ok(NameBound::Before(arg.slice(1..))),
            ([b'(', ..], false) | ([b'[', ..], true) => Ok(NameBound::After(arg.slice(1..))),
            _ => Err("ERR min or max not valid string range item".into()),
        }
    }

    /// Returns the position in the score index among the members with `score`. Folded names are out of order, so they have none.
    fn position(&self, score: f64) -> Option<Bytes> {
        match self {
            NameBound::First => Some(index_span().start),
            NameBound::Before(name) | NameBound::After(name) if NAME_OFFSET + name.len() > FOLD_BYTES => None,
            NameBound::Before(name) => Some(at(&index_subkey(score, name))),
            NameBound::After(name) => Some(after(&index_subkey(score, name))),
            NameBound::Last => Some(index_span().end),
        }
    }

    fn precedes(&self, member: &Bytes) -> bool {
        match self {
            NameBound::First => true,
            NameBound::Before(name) => name <= member,
            NameBound::After(name) => name < member,
            NameBound::Last => false,
        }
    }
}

/// Converts a bound such as `1.5` or `(1.5` to a position in the score index.
fn score_bound(arg: &[u8], is_max: bool) -> Outcome<Bytes> {
    let exclusive = arg.strip_prefix(b"(");
    let score = parse_lenient_float(exclusive.unwrap_or(arg)).ok_or("ERR min or max is not a float")?;
    let position = u64::from_be_bytes(encode_score(score)) + u64::from(is_max != exclusive.is_some());
    Ok([&b"s"[..], &position.to_be_bytes()].concat().into())
}

/// `ZRANGE` if `fixed` is `None`, and otherwise an older command whose name decides the kind of range and the direction.
pub fn zrange(cx: &mut Context<'_>, args: &[Bytes], fixed: Option<(By, Direction)>) -> Outcome {
    let (members, with_scores) = select(cx, &args[1..], fixed, true)?;
    Ok(members_reply(cx.protocol, members, with_scores))
}

pub fn zrangestore(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (members, _) = select(cx, &args[2..], None, false)?;
    store(cx, &args[1], members)
}

/// `ZCOUNT` and `ZLEXCOUNT`.
pub fn zcount(cx: &mut Context<'_>, args: &[Bytes], by: By) -> Outcome {
    let range = Range::parse(by, &args[2], &args[3])?;
    let zset = cx.open_or_new(&args[1], Kind::SortedSet)?;
    let Some(span) = range.span(cx, &zset)? else {
        let mut count = 0_u64;
        range.visit_names(cx, &zset, Forward, |_, _| {
            count += 1;
            Ok(true)
        })?;
        return Ok(Reply::count(count));
    };
    let is_whole = span.start <= index_subkey(f64::NEG_INFINITY, &[]) && span.end >= score_bound(b"inf", true)?;
    Ok(Reply::count(if is_whole { zset.len } else { zset.count_scores(cx, &span)? }))
}

/// `ZREMRANGEBYRANK`, `ZREMRANGEBYSCORE` and `ZREMRANGEBYLEX`.
pub fn zremrange(cx: &mut Context<'_>, args: &[Bytes], by: By) -> Outcome {
    let range = Range::parse(by, &args[2], &args[3])?;
    let mut zset = cx.open_or_new(&args[1], Kind::SortedSet)?;
    let (len, removed) = (zset.len, range.members(cx, &zset, Forward, 0, -1)?);
    if removed.len() as u64 == len {
        return cx.save(&args[1], Value::new(Kind::SortedSet)).map(|()| Reply::count(len));
    }
    removed.iter().try_for_each(|member| remove(cx, &mut zset, member))?;
    save_removal(cx, &args[1], zset, len)
}

/// Parses `key min max options...`. Returns the members, and whether the reply has scores.
fn select(
    cx: &mut Context<'_>,
    args: &[Bytes],
    fixed: Option<(By, Direction)>,
    allows_scores: bool,
) -> Outcome<(Vec<Scored>, bool)> {
    let (mut by, mut direction) = fixed.unzip();
    let (mut with_scores, mut offset, mut count, mut options) = (false, 0, -1, args[3..].iter());
    while let Some(word) = options.next() {
        match options.as_slice() {
            _ if is(word, "withscores") && allows_scores => with_scores = true,
            [first, second, ..] if is(word, "limit") => {
                (offset, count) = (integer(first)?, integer(second)?);
                options.nth(1);
            }
            _ if is(word, "rev") && direction.is_none() => direction = Some(Backward),
            _ if is(word, "byscore") && by.is_none() => by = Some(By::Score),
            _ if is(word, "bylex") && by.is_none() => by = Some(By::Name),
            _ => return Err(SYNTAX.into()),
        }
    }
    let (by, direction) = (by.unwrap_or(By::Rank), direction.unwrap_or(Forward));
    if count != -1 && by == By::Rank {
        return Err("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX".into());
    }
    if with_scores && by == By::Name {
        return Err("ERR syntax error, WITHSCORES not supported in combination with BYLEX".into());
    }
    let (min, max) = if direction == Backward && by != By::Rank {
        (&args[2], &args[1])
    } else {
        (&args[1], &args[2])
    };
    let range = Range::parse(by, min, max)?;
    let zset = cx.open_or_new(&args[0], Kind::SortedSet)?;
    Ok((range.members(cx, &zset, direction, offset, count)?, with_scores))
}
