//! Commands on sorted sets.
//!
//! Each member has two elements: the member with its score as the value, and an entry in the *score index*, whose subkey is `s`,
//! the score and the name. A large set also has a tree of counts, from which ranks follow (`collection::ranks`).

pub mod combine;
pub mod geo;
pub mod range;

use bytes::Bytes;

use super::args::{MultiPop, SYNTAX, float, is, non_negative, timeout_ms};
use super::members;
use crate::collection::ranks::index_span;
use crate::collection::{after, at};
use crate::context::{Context, Outcome};
use crate::layout::Direction;
use crate::pubsub::keyspace::Event;
use crate::storage::Pair;
use crate::value::{Kind, Value};
use crate::{Protocol, Reply};

const NAME_OFFSET: usize = 9;

/// A member and its score.
type Scored = (Bytes, f64);

/// Encodes a score so that the bytes sort like the numbers. Negative zero becomes zero.
fn encode_score(score: f64) -> [u8; 8] {
    let bits = (score + 0.0).to_bits();
    (if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }).to_be_bytes()
}

/// Decodes the score at the start of `bytes`.
pub fn decode_score(bytes: &[u8]) -> f64 {
    let bits = u64::from_be_bytes(bytes.first_chunk().copied().unwrap_or_default());
    f64::from_bits(if bits >> 63 == 1 { bits & !(1 << 63) } else { !bits })
}

/// Converts the stored value of a member, if it exists, to a reply.
pub fn optional_score(value: Option<Bytes>) -> Reply {
    value.map_or(Reply::Null, |value| Reply::Double(decode_score(&value)))
}

fn index_subkey(score: f64, member: &[u8]) -> Bytes {
    [b"s", &encode_score(score)[..], member].concat().into()
}

fn parse_index((subkey, _): Pair) -> Scored {
    (subkey.slice(NAME_OFFSET.min(subkey.len())..), decode_score(&subkey[1..]))
}

/// Returns all members in order.
pub fn scored_members(cx: &mut Context<'_>, zset: &Value) -> Outcome<Vec<Scored>> {
    Ok(zset.range(cx, &index_span())?.into_iter().map(parse_index).collect())
}

/// Returns all members in order, each with its encoded score.
pub fn members_by_score(cx: &mut Context<'_>, zset: &Value) -> Outcome<Vec<Pair>> {
    let scored = scored_members(cx, zset)?.into_iter();
    Ok(scored
        .map(|(member, score)| (member, encode_score(score).to_vec().into()))
        .collect())
}

fn score(cx: &mut Context<'_>, zset: &Value, member: &[u8]) -> Outcome<Option<f64>> {
    Ok(zset.member(cx, member)?.map(|value| decode_score(&value)))
}

fn set_score(cx: &mut Context<'_>, zset: &mut Value, member: &[u8], score: f64) -> Outcome<()> {
    if let Some(old) = zset.put_member(cx, member, encode_score(score).to_vec().into())? {
        remove_from_index(cx, zset, &index_subkey(decode_score(&old), member))?;
    }
    let subkey = index_subkey(score, member);
    zset.note_rank_change(cx, &subkey, 1);
    zset.put(cx, subkey, Bytes::new())
}

fn remove_from_index(cx: &mut Context<'_>, zset: &mut Value, subkey: &[u8]) -> Outcome<()> {
    zset.note_rank_change(cx, subkey, -1);
    zset.remove(cx, subkey)
}

/// Removes a member that exists.
fn remove(cx: &mut Context<'_>, zset: &mut Value, (member, score): &Scored) -> Outcome<()> {
    zset.len -= 1;
    zset.remove_unscanned(cx, &members::subkey(member))?;
    remove_from_index(cx, zset, &index_subkey(*score, member))
}

/// Returns a new sorted set, which the caller saves.
pub fn build(cx: &mut Context<'_>, members: Vec<Scored>) -> Outcome<Value> {
    let mut zset = Value::new(Kind::SortedSet);
    for (member, score) in members {
        set_score(cx, &mut zset, &member, score)?;
    }
    Ok(zset)
}

/// Replaces a key with a sorted set, and replies with its size.
fn store(cx: &mut Context<'_>, name: &Bytes, members: Vec<Scored>) -> Outcome {
    let zset = build(cx, members)?;
    members::store(cx, name, zset)
}

fn pair_reply((member, score): Scored) -> [Reply; 2] {
    [Reply::Bulk(member), Reply::Double(score)]
}

fn members_reply(protocol: Protocol, members: Vec<Scored>, with_scores: bool) -> Reply {
    if with_scores {
        Reply::pairs(protocol, members.into_iter().map(pair_reply))
    } else {
        Reply::bulks(members.into_iter().map(|(member, _)| member))
    }
}

/// `ZADD` and `ZINCRBY`.
pub fn zadd(cx: &mut Context<'_>, args: &[Bytes], is_zincrby: bool) -> Outcome {
    const FLAGS: [&str; 6] = ["nx", "xx", "gt", "lt", "ch", "incr"];
    let flags = args[2..]
        .iter()
        .take_while(|arg| FLAGS.iter().any(|flag| is(arg, flag)))
        .count();
    let (flags, rest) = args[2..].split_at(flags);
    let [nx, xx, gt, lt, ch, incr] = FLAGS.map(|flag| flags.iter().any(|arg| is(arg, flag)));
    let incr = incr || is_zincrby;
    let (pairs @ [_, ..], []) = rest.as_chunks() else {
        return Err(SYNTAX.into());
    };
    if nx && xx {
        return Err("ERR XX and NX options at the same time are not compatible".into());
    }
    if u8::from(nx) + u8::from(gt) + u8::from(lt) > 1 {
        return Err("ERR GT, LT, and/or NX options at the same time are not compatible".into());
    }
    if incr && pairs.len() > 1 {
        return Err("ERR INCR option supports a single increment-element pair".into());
    }
    let scores: Vec<f64> = pairs.iter().map(|[score, _]| float(score)).collect::<Outcome<_>>()?;
    let mut zset = cx.open_or_new(&args[1], Kind::SortedSet)?;
    zset.prefetch_members(cx, pairs.iter().map(|[_, member]| member))?;
    let (len, mut changed, mut result) = (zset.len, 0, Reply::Null);
    for ([_, member], given) in pairs.iter().zip(scores) {
        let old = score(cx, &zset, member)?;
        if (nx && old.is_some()) || (xx && old.is_none()) {
            continue;
        }
        let new = old.filter(|_| incr).map_or(given, |old| old + given);
        if new.is_nan() {
            return Err("ERR resulting score is not a number (NaN)".into());
        }
        if old.is_some_and(|old| (gt && new <= old) || (lt && new >= old)) {
            continue;
        }
        result = Reply::Double(new);
        if old != Some(new) {
            set_score(cx, &mut zset, member, new)?;
            changed += 1;
        }
    }
    let added = zset.len - len;
    if changed > 0 {
        cx.save_as(&args[1], zset, Some(Event::zset(if incr { "zincr" } else { "zadd" })))?;
    }
    Ok(if incr {
        result
    } else {
        Reply::count(if ch { changed } else { added })
    })
}

pub fn zrem(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let mut zset = cx.open_or_new(&args[1], Kind::SortedSet)?;
    let len = zset.len;
    zset.prefetch_members(cx, &args[2..])?;
    for member in &args[2..] {
        if let Some(score) = score(cx, &zset, member)? {
            remove(cx, &mut zset, &(member.clone(), score))?;
        }
    }
    members::save_removal(cx, &args[1], zset, len)
}

pub fn zscore(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let zset = cx.open_or_new(&args[1], Kind::SortedSet)?;
    Ok(score(cx, &zset, &args[2])?.map_or(Reply::Null, Reply::Double))
}

pub fn zrandmember(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    members::random(
        cx,
        args,
        Kind::SortedSet,
        Some(("withscores", |value| optional_score(Some(value)))),
    )
}

/// `ZRANK` and `ZREVRANK`.
pub fn zrank(cx: &mut Context<'_>, args: &[Bytes], direction: Direction) -> Outcome {
    let zset = cx.open_or_new(&args[1], Kind::SortedSet)?;
    let Some(score) = score(cx, &zset, &args[2])? else {
        return Ok(Reply::Null);
    };
    let (subkey, mut before) = (index_subkey(score, &args[2]), index_span());
    match direction {
        Direction::Forward => before.end = at(&subkey),
        Direction::Backward => before.start = after(&subkey),
    }
    zset.count_scores(cx, &before).map(Reply::count)
}

/// `ZPOPMIN` and `ZPOPMAX`.
pub fn pop(cx: &mut Context<'_>, args: &[Bytes], direction: Direction) -> Outcome {
    let (count, protocol) = match &args[2..] {
        // Without a count, the pair is flat in both protocols.
        [] => (1, Protocol::Resp2),
        [count] => (non_negative(count)?, cx.protocol),
        _ => return Err(SYNTAX.into()),
    };
    Ok(members_reply(protocol, pop_members(cx, &args[1], direction, count)?, true))
}

/// `BZPOPMIN` and `BZPOPMAX`.
pub fn blocking_pop(cx: &mut Context<'_>, args: &[Bytes], direction: Direction) -> Outcome {
    timeout_ms(&args[args.len() - 1])?;
    for name in &args[1..args.len() - 1] {
        if let Some((member, score)) = pop_members(cx, name, direction, 1)?.pop() {
            return Ok(Reply::Array(vec![
                Reply::Bulk(name.clone()),
                Reply::Bulk(member),
                Reply::Double(score),
            ]));
        }
    }
    Ok(cx.block(args, Reply::NullArray))
}

/// `ZMPOP` and `BZMPOP`.
pub fn zmpop(cx: &mut Context<'_>, args: &[Bytes], is_blocking: bool) -> Outcome {
    let pop = MultiPop::parse(&args[1 + usize::from(is_blocking)..], ["min", "max"])?;
    if is_blocking {
        timeout_ms(&args[1])?;
    }
    for name in pop.keys {
        let popped = pop_members(cx, name, pop.direction, pop.count)?;
        if !popped.is_empty() {
            return Ok(Reply::Array(vec![
                Reply::Bulk(name.clone()),
                members_reply(Protocol::Resp3, popped, true),
            ]));
        }
    }
    Ok(if is_blocking {
        cx.block(args, Reply::NullArray)
    } else {
        Reply::NullArray
    })
}

fn pop_members(cx: &mut Context<'_>, name: &Bytes, direction: Direction, count: u64) -> Outcome<Vec<Scored>> {
    let mut zset = cx.open_or_new(name, Kind::SortedSet)?;
    let entries = zset.slice(cx, &index_span(), direction, 0, count.min(zset.len) as usize)?;
    let popped: Vec<Scored> = entries.into_iter().map(parse_index).collect();
    if !popped.is_empty() {
        popped.iter().try_for_each(|member| remove(cx, &mut zset, member))?;
        let event = if direction == Direction::Forward {
            "zpopmin"
        } else {
            "zpopmax"
        };
        cx.save_as(name, zset, Some(Event::zset(event)))?;
    }
    Ok(popped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_scores_sort_like_numbers() {
        let scores = [f64::NEG_INFINITY, -1.5, -f64::MIN_POSITIVE, 0.0, 1e-300, 1.0, f64::INFINITY];
        assert!(scores.map(encode_score).is_sorted_by(|a, b| a < b));
        assert_eq!(scores.map(|score| decode_score(&encode_score(score))), scores);
        assert_eq!(encode_score(-0.0), encode_score(0.0));
        assert_eq!(index_subkey(1.0, b"m"), &b"s\xbf\xf0\0\0\0\0\0\0m"[..]);
    }
}
