//! What hashes, sets and sorted sets have in common: elements that are found by a member's name.
//!
//! A member's subkey is `m`, a 4-byte hash of the name, and the name. The hash spreads members evenly, so a random member is one
//! seek away.

use bytes::Bytes;
use rand::Rng as _;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use super::args::{SYNTAX, is, within};
use crate::Reply;
use crate::context::{Context, Outcome};
use crate::layout::{Direction, Span};
use crate::storage::Pair;
use crate::value::{Kind, Value};

const NAME_OFFSET: usize = 5;
/// A random choice is made among at least this many neighbors, which evens out the distances between hashes.
const SAMPLE_MIN: usize = 16;
/// The members that one round trip looks up.
const LOOKUPS_MAX: usize = 4096;
/// The most members in a reply that may repeat them.
const REPEATS_MAX: u64 = 1 << 20;

type ToReply = fn(Bytes) -> Reply;

pub fn subkey(member: &[u8]) -> Bytes {
    // FNV-1a, and a multiplication that carries the last bytes into the high bits.
    let hash = member.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    });
    let mixed = (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    [b"m", &mixed.to_be_bytes()[..NAME_OFFSET - 1], member].concat().into()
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

    /// Returns up to `count` distinct random members with their values.
    pub fn sample(&self, cx: &mut Context<'_>, count: u64) -> Outcome<Vec<Pair>> {
        if count >= self.len {
            return self.members(cx);
        }
        let mut random = cx.random();
        let mut pairs = self.members_from(cx, self.random_hash(&mut random), SAMPLE_MIN.max(count as usize))?;
        pairs.shuffle(&mut random);
        Ok(pairs.into_iter().take(count as usize).map(named).collect())
    }

    /// Returns the names of up to `count` members of a set, which the caller removes before it saves the set.
    ///
    /// Random removals scatter tombstones, and each later choice would pass more of them. A set that has too many is therefore
    /// emptied in the order of its hashes, so that the new tombstones stay behind and form one gap.
    pub fn choose_for_removal(&mut self, cx: &mut Context<'_>, count: u64) -> Outcome<Vec<Bytes>> {
        if count >= self.len || !self.is_sparse() {
            return Ok(self.sample(cx, count)?.into_iter().map(|(member, _)| member).collect());
        }
        let mut pairs = self.members_from(cx, self.numbers[0] as u32, count as usize + 1)?;
        self.numbers[0] = pairs.pop().map_or(0, |(next, _)| hash_at(&next));
        Ok(pairs.into_iter().map(|pair| named(pair).0).collect())
    }

    /// Returns up to `count` elements in the order of their hashes. They start at `hash`, and wrap around.
    fn members_from(&self, cx: &mut Context<'_>, hash: u32, count: usize) -> Outcome<Vec<Pair>> {
        let (pivot, Span { start, end }) = (Bytes::from([&b"m"[..], &hash.to_be_bytes()].concat()), span());
        let mut pairs = self.slice(cx, &Span::new(pivot.clone(), end), Direction::Forward, 0, count)?;
        pairs.extend(self.slice(cx, &Span::new(start, pivot), Direction::Forward, 0, count - pairs.len())?);
        Ok(pairs)
    }

    /// Returns a random hash outside the gaps. All hashes inside a gap would lead to the same members.
    fn random_hash(&self, random: &mut SmallRng) -> u32 {
        let parts = self.occupied(&span());
        let width = |part: &Span| hash_at(&part.end).saturating_sub(hash_at(&part.start)) + 1;
        let Ok(part) = parts.choose_weighted(random, width) else {
            return 0;
        };
        (hash_at(&part.start) + random.random_range(0..width(part))) as u32
    }
}

/// Returns the hash at a subkey or at a bound within [`span`]. That of its end is the highest.
fn hash_at(bound: &[u8]) -> u64 {
    match bound {
        [b'm', hash @ ..] => u32::from_be_bytes(std::array::from_fn(|at| hash.get(at).copied().unwrap_or(0))).into(),
        _ => u32::MAX.into(),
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
            .sample(cx, 1)?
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
    let pairs = if count < 0 {
        repeat(cx, &value, count.unsigned_abs())?
    } else {
        value.sample(cx, count as u64)?
    };
    let pairs = pairs.into_iter();
    Ok(match convert {
        Some(convert) => Reply::pairs(
            cx.protocol,
            pairs.map(|(member, value)| [Reply::Bulk(member), convert(value)]),
        ),
        None => Reply::bulks(pairs.map(|(member, _)| member)),
    })
}

/// Returns `count` random members, which can repeat.
fn repeat(cx: &mut Context<'_>, value: &Value, count: u64) -> Outcome<Vec<Pair>> {
    if value.len > 0 && count > REPEATS_MAX {
        return Err(format!("ERR a count of -{count} is out of range: ask for at most {REPEATS_MAX} members").into());
    }
    let (candidates, mut random) = (
        value.sample(cx, count.saturating_mul(SAMPLE_MIN as u64).min(count.max(1024)))?,
        cx.random(),
    );
    Ok((0..count).map_while(|_| candidates.choose(&mut random).cloned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_of_a_member_is_stable() {
        assert_eq!(hex::encode(subkey(b"a")), "6d82b19d9c61");
    }
}
