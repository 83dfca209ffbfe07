//! The union, intersection and difference of sorted sets. A set counts as a sorted set whose scores are 1.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Scored, decode_score, encode_score, members_reply, store};
use crate::Reply;
use crate::commands::args::{SYNTAX, at_least, integer, is, parse_float, text};
use crate::commands::set::Operation;
use crate::context::{Context, Outcome, WRONG_TYPE};
use crate::value::{Kind, Value};

/// What a command does with the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    Reply,
    Store,
    Count,
}

type Aggregate = fn(f64, f64) -> f64;

struct Source {
    value: Value,
    weight: f64,
}

impl Source {
    /// Returns the weighted score of a member with this stored value.
    fn score(&self, stored: &[u8]) -> f64 {
        self.weight
            * if self.value.kind == Kind::Set {
                1.0
            } else {
                decode_score(stored)
            }
    }

    fn members(&self, cx: &mut Context<'_>) -> Outcome<Vec<Scored>> {
        let members = self.value.members(cx)?.into_iter();
        Ok(members
            .map(|(member, stored)| (member, zero_if_nan(self.score(&stored))))
            .collect())
    }
}

pub fn combine(cx: &mut Context<'_>, args: &[Bytes], operation: Operation, output: Output) -> Outcome {
    let rest = &args[1 + usize::from(output == Output::Store)..];
    let count = integer(&rest[0])?;
    if count < 1 {
        return Err(format!(
            "ERR at least 1 input key is needed for '{}' command",
            text(&args[0]).to_ascii_lowercase()
        )
        .into());
    }
    let (keys, mut options) = rest[1..].split_at_checked(count as usize).ok_or(SYNTAX)?;
    let mut sources = open_sources(cx, keys)?;
    let has_weights = operation != Operation::Difference && output != Output::Count;
    let (mut aggregate, mut with_scores, mut limit) = (parse_aggregate(b"sum")?, false, 0);
    while let [word, rest @ ..] = options {
        options = match rest {
            _ if is(word, "weights") && has_weights && rest.len() >= keys.len() => {
                for (source, weight) in sources.iter_mut().zip(rest) {
                    source.weight = parse_float(weight).ok_or("ERR weight value is not a float")?;
                }
                &rest[keys.len()..]
            }
            [name, rest @ ..] if is(word, "aggregate") && has_weights => {
                aggregate = parse_aggregate(name)?;
                rest
            }
            _ if is(word, "withscores") && output == Output::Reply => {
                with_scores = true;
                rest
            }
            [value, rest @ ..] if is(word, "limit") && output == Output::Count => {
                limit = at_least(value, 0, "ERR LIMIT can't be negative")? as usize;
                rest
            }
            _ => return Err(SYNTAX.into()),
        };
    }
    if operation != Operation::Difference {
        // Redis adds scores in this order, which affects their rounding.
        sources.sort_by_key(|source| source.value.len);
    }
    let mut members = match operation {
        Operation::Union => union(cx, &sources, aggregate)?,
        Operation::Intersection => filter(cx, &sources, Some(aggregate))?,
        Operation::Difference => filter(cx, &sources, None)?,
    };
    members.sort_by(|a, b| (encode_score(a.1), &a.0).cmp(&(encode_score(b.1), &b.0)));
    match output {
        Output::Reply => Ok(members_reply(cx.protocol, members, with_scores)),
        Output::Store => store(cx, &args[1], members),
        Output::Count => Ok(Reply::count(if limit == 0 {
            members.len()
        } else {
            members.len().min(limit)
        })),
    }
}

fn open_sources(cx: &mut Context<'_>, keys: &[Bytes]) -> Outcome<Vec<Source>> {
    cx.prefetch(keys)?;
    let open = |name: &Bytes| match cx.get(name)?.unwrap_or_else(|| Value::new(Kind::Set)) {
        value if matches!(value.kind, Kind::Set | Kind::SortedSet) => Ok(Source { value, weight: 1.0 }),
        _ => Err(WRONG_TYPE.into()),
    };
    keys.iter().map(open).collect()
}

fn parse_aggregate(name: &[u8]) -> Outcome<Aggregate> {
    match name {
        _ if is(name, "sum") => Ok(|a, b| zero_if_nan(a + b)),
        _ if is(name, "min") => Ok(f64::min),
        _ if is(name, "max") => Ok(f64::max),
        _ => Err(SYNTAX.into()),
    }
}

fn union(cx: &mut Context<'_>, sources: &[Source], aggregate: Aggregate) -> Outcome<Vec<Scored>> {
    let (mut scores, mut bytes) = (BTreeMap::new(), 0);
    for source in sources {
        for (member, score) in source.members(cx)? {
            bytes += if scores.contains_key(&member) { 0 } else { member.len() };
            scores
                .entry(member)
                .and_modify(|total| *total = aggregate(*total, score))
                .or_insert(score);
        }
        cx.check_reply_size(bytes)?;
    }
    Ok(scores.into_iter().collect())
}

/// Returns the members of the first source that are in all others, or without `aggregate`, in none of them.
fn filter(cx: &mut Context<'_>, sources: &[Source], aggregate: Option<Aggregate>) -> Outcome<Vec<Scored>> {
    let mut members = sources[0].members(cx)?;
    for source in &sources[1..] {
        let names: Vec<Bytes> = members.iter().map(|(member, _)| member.clone()).collect();
        let keep = |((member, score), found): (Scored, Option<Bytes>)| match (aggregate, found) {
            (Some(aggregate), Some(stored)) => Some((member, aggregate(score, source.score(&stored)))),
            (None, None) => Some((member, score)),
            _ => None,
        };
        members = members
            .into_iter()
            .zip(source.value.lookup_members(cx, &names)?)
            .filter_map(keep)
            .collect();
    }
    Ok(members)
}

fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}
