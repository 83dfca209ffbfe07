//! What hashes, sets and sorted sets have in common: elements that are found by a member's name.
//!
//! A member's subkey is `m`, a 4-byte hash of the name, and the name. The hash spreads members evenly, which `random` relies on.

use bytes::Bytes;

use super::args::{SYNTAX, is, within};
use super::random::Repeats;
use crate::Reply;
use crate::context::{Context, Outcome};
use crate::layout::Span;
use crate::storage::Pair;
use crate::value::{Kind, Value};

const NAME_OFFSET: usize = 5;
/// A scan passes about this many members for the cost of one more request.
pub const SCANNED_PER_REQUEST: u64 = 64;
/// The members that one round trip looks up.
const LOOKUPS_MAX: usize = 4096;
/// The most members in a reply that may repeat them.
const REPEATS_MAX: i64 = 1 << 20;

type ToReply = fn(Bytes) -> Reply;

pub fn subkey(member: &[u8]) -> Bytes {
    [b"m", &crate::layout::hash(member).to_be_bytes()[..], member].concat().into()
}

/// Returns the subkeys of all members.
pub fn span() -> Span {
    Span::new("m", "n")
}

/// Replaces the subkey of an element with the member's name.
pub fn named((subkey, value): Pair) -> Pair {
    (subkey.slice(NAME_OFFSET.min(subkey.len())..), value)
}

impl Value {
    pub fn member(&self, cx: &mut Context<'_>, member: &[u8]) -> Outcome<Option<Bytes>> {
        self.get(cx, &subkey(member))
    }

    /// Reads several members in one round trip, so that later calls find them in the cache.
    pub fn prefetch_members<'a>(&self, cx: &mut Context<'_>, members: impl IntoIterator<Item = &'a Bytes>) -> Outcome<()> {
        self.prefetch(cx, members.into_iter().map(|member| subkey(member)))
    }

    /// Returns the value of each of `members`, with few round trips.
    pub fn lookup_members(&self, cx: &mut Context<'_>, members: &[Bytes]) -> Outcome<Vec<Option<Bytes>>> {
        let mut values = Vec::with_capacity(members.len());
        for page in members.chunks(LOOKUPS_MAX) {
            self.prefetch_members(cx, page)?;
            for member in page {
                values.push(self.member(cx, member)?);
            }
        }
        Ok(values)
    }

    /// Sets the value of a member, and returns the old one.
    pub fn put_member(&mut self, cx: &mut Context<'_>, member: &[u8], value: Bytes) -> Outcome<Option<Bytes>> {
        let subkey = subkey(member);
        let old = self.get(cx, &subkey)?;
        if old.as_ref() != Some(&value) {
            self.put(cx, subkey, value)?;
        }
        self.len += u64::from(old.is_none());
        Ok(old)
    }

    /// Removes a member if it exists, and returns its value.
    pub fn remove_member(&mut self, cx: &mut Context<'_>, member: &[u8]) -> Outcome<Option<Bytes>> {
        let subkey = subkey(member);
        let old = self.get(cx, &subkey)?;
        if old.is_some() {
            self.remove(cx, &subkey)?;
            self.len -= 1;
        }
        Ok(old)
    }

    /// Returns all members with their values.
    pub fn members(&self, cx: &mut Context<'_>) -> Outcome<Vec<Pair>> {
        Ok(self.unordered(cx, &span())?.into_iter().map(named).collect())
    }
}

/// `HDEL` and `SREM`.
pub fn remove(cx: &mut Context<'_>, args: &[Bytes], kind: Kind) -> Outcome {
    let mut value = cx.open_or_new(&args[1], kind)?;
    let len = value.len;
    value.prefetch_members(cx, &args[2..])?;
    for member in &args[2..] {
        value.remove_member(cx, member)?;
    }
    save_removal(cx, &args[1], value, len)
}

/// Saves a collection that had `len` elements if it has fewer now, and replies with the difference.
pub fn save_removal(cx: &mut Context<'_>, name: &Bytes, value: Value, len: u64) -> Outcome {
    let removed = len - value.len;
    if removed > 0 {
        cx.save(name, value)?;
    }
    Ok(Reply::count(removed))
}

/// Replaces a key with the result of a command, which can be empty, and replies with its length.
pub fn store(cx: &mut Context<'_>, name: &Bytes, value: Value) -> Outcome {
    let len = value.len;
    cx.save(name, value).map(|()| Reply::count(len))
}

/// `HEXISTS` and `SISMEMBER`.
pub fn contains(cx: &mut Context<'_>, args: &[Bytes], kind: Kind) -> Outcome {
    Ok(Reply::count(cx.open_or_new(&args[1], kind)?.member(cx, &args[2])?.is_some()))
}

/// `HMGET`, `SMISMEMBER` and `ZMSCORE`. `reply` converts the value of each member.
pub fn get_many(cx: &mut Context<'_>, args: &[Bytes], kind: Kind, reply: fn(Option<Bytes>) -> Reply) -> Outcome {
    let value = cx.open_or_new(&args[1], kind)?;
    Ok(Reply::Array(
        value.lookup_members(cx, &args[2..])?.into_iter().map(reply).collect(),
    ))
}

/// `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER`. `values` is the option that adds values, and how to convert one.
pub fn random(cx: &mut Context<'_>, args: &[Bytes], kind: Kind, values: Option<(&str, ToReply)>) -> Outcome {
    if values.is_none() && args.len() > 3 {
        return Err(SYNTAX.into());
    }
    let Some(count) = args.get(2) else {
        return Ok(cx
            .open_or_new(&args[1], kind)?
            .sample(cx, 1, Repeats::No)?
            .pop()
            .map(|(member, _)| member)
            .into());
    };
    let count = within(count, -i64::MAX..=i64::MAX)?;
    let convert = match (&args[3..], values) {
        ([], _) => None,
        ([word], Some((option, _))) if is(word, option) && count.abs() > i64::MAX / 2 => {
            return Err("ERR value is out of range".into());
        }
        ([word], Some((option, convert))) if is(word, option) => Some(convert),
        _ => return Err(SYNTAX.into()),
    };
    let value = cx.open_or_new(&args[1], kind)?;
    if value.len > 0 && count < -REPEATS_MAX {
        return Err(format!("ERR a count of {count} is out of range: ask for at most {REPEATS_MAX} members").into());
    }
    let repeats = if count < 0 { Repeats::Yes } else { Repeats::No };
    let pairs = value.sample(cx, count.unsigned_abs(), repeats)?.into_iter();
    Ok(match convert {
        Some(convert) => Reply::pairs(
            cx.protocol,
            pairs.map(|(member, value)| [Reply::Bulk(member), convert(value)]),
        ),
        None => Reply::bulks(pairs.map(|(member, _)| member)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_of_a_member_is_stable() {
        assert_eq!(hex::encode(subkey(b"a")), "6d82b19d9c61");
    }
}
