//! Commands on hashes. Each field is a member whose value is the field's value.

use bytes::Bytes;

use super::args::{NOT_A_FLOAT, OVERFLOW, integer, parse_integer, wrong_arity};
use super::long_double::LongDouble;
use super::string::NOT_FINITE;
use crate::Reply;
use crate::context::{Context, Outcome};
use crate::storage::Pair;
use crate::value::Kind;

pub fn hset(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let (pairs, []) = args[2..].as_chunks() else {
        return Err(wrong_arity(args));
    };
    let mut hash = cx.open_or_new(&args[1], Kind::Hash)?;
    let len = hash.len;
    hash.prefetch_members(cx, pairs.iter().map(|[field, _]| field))?;
    for [field, value] in pairs {
        hash.put_member(cx, field, value.clone())?;
    }
    let added = hash.len - len;
    cx.save(&args[1], hash).map(|()| Reply::count(added))
}

pub fn hsetnx(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    match field(cx, args)? {
        Some(_) => Ok(Reply::Integer(0)),
        None => hset(cx, args),
    }
}

pub fn hget(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    field(cx, args).map(Reply::from)
}

pub fn hstrlen(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    Ok(Reply::count(field(cx, args)?.map_or(0, |value| value.len())))
}

pub fn hgetall(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let pairs = fields(cx, args)?.map(|(field, value)| (Reply::Bulk(field), Reply::Bulk(value)));
    Ok(Reply::Map(pairs.collect()))
}

pub fn hkeys(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    Ok(Reply::bulks(fields(cx, args)?.map(|(field, _)| field)))
}

pub fn hvals(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    Ok(Reply::bulks(fields(cx, args)?.map(|(_, value)| value)))
}

pub fn hincrby(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let increment = integer(&args[3])?;
    let old = field(cx, args)?.map_or(Some(0), |old| parse_integer(&old));
    let sum = old
        .ok_or("ERR hash value is not an integer")?
        .checked_add(increment)
        .ok_or(OVERFLOW)?;
    set_field(cx, args, sum.to_string().into()).map(|()| Reply::Integer(sum))
}

pub fn hincrbyfloat(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let increment = LongDouble::parse(&args[3]).ok_or(NOT_A_FLOAT)?;
    if matches!(increment, LongDouble::Infinite) {
        return Err("ERR value is NaN or Infinity".into());
    }
    let old = field(cx, args)?.map_or(Some(LongDouble::zero()), |old| LongDouble::parse(&old));
    let sum = Bytes::from(
        old.ok_or("ERR hash value is not a float")?
            .add(&increment)
            .ok_or(NOT_FINITE)?,
    );
    set_field(cx, args, sum.clone()).map(|()| Reply::Bulk(sum))
}

fn field(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome<Option<Bytes>> {
    cx.open_or_new(&args[1], Kind::Hash)?.member(cx, &args[2])
}

fn set_field(cx: &mut Context<'_>, args: &[Bytes], value: Bytes) -> Outcome<()> {
    let mut hash = cx.open_or_new(&args[1], Kind::Hash)?;
    hash.put_member(cx, &args[2], value)?;
    cx.save(&args[1], hash)
}

fn fields(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome<std::vec::IntoIter<Pair>> {
    Ok(cx.open_or_new(&args[1], Kind::Hash)?.members(cx)?.into_iter())
}
