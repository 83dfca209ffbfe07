//! Draws random members of a hash, a set or a sorted set, each independently and with equal probability.
//!
//! A draw of many members picks their positions, and scans the collection once. A draw of a few uses rejection sampling. An
//! attempt picks a random *window* of hashes that holds 8 members on average, and one of 20 positions in it. It fails if the
//! window has no member at that position. Every member lies in equally many windows, so it has the same chance however close its
//! neighbors are. Only a window with more than 20 members is unfair to the rest, and one in 10,000 is that full.

use std::collections::BTreeSet;

use bytes::Bytes;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use super::members::{SCANNED_PER_REQUEST, named, span};
use crate::context::{Context, Outcome};
use crate::layout::{Direction, Span};
use crate::storage::Pair;
use crate::value::Value;

const HASHES: u64 = 1 << 32;
const WINDOW_MEMBERS: u64 = 8;
const WINDOW_POSITIONS: usize = 20;
/// The average number of attempts for one member, rounded up.
const ATTEMPTS_PER_MEMBER: usize = WINDOW_POSITIONS.div_ceil(WINDOW_MEMBERS as usize);
/// The attempts that share a round trip.
const ROUND_ATTEMPTS_MAX: usize = 16;

/// Whether a draw can return a member more than once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeats {
    No,
    Yes,
}

/// The windows of one collection.
struct Windows {
    /// The subkeys outside the gaps.
    parts: Vec<Span>,
    width: u64,
}

impl Value {
    /// Returns `count` random members with their values, or all members if there are too few.
    pub fn sample(&self, cx: &mut Context<'_>, count: u64, repeats: Repeats) -> Outcome<Vec<Pair>> {
        if count == 0 || self.len == 0 {
            return Ok(Vec::new());
        }
        if repeats == Repeats::No && count >= self.len {
            return self.members(cx);
        }
        let pairs = match self.sample_windows(cx, count as usize, repeats)? {
            Some(pairs) => pairs,
            None => self.sample_positions(cx, count as usize, repeats)?,
        };
        Ok(pairs.into_iter().map(named).collect())
    }

    /// Returns `None` if a scan is cheaper. That also ends a draw from members whose hashes are far from evenly spread.
    fn sample_windows(&self, cx: &mut Context<'_>, count: usize, repeats: Repeats) -> Outcome<Option<Vec<Pair>>> {
        let Some(id) = self.external_id() else { return Ok(None) };
        let (windows, mut random) = (Windows::of(self), cx.random());
        let (mut pairs, mut seen, mut bytes) = (Vec::new(), BTreeSet::new(), 0);
        let mut budget = (self.len / SCANNED_PER_REQUEST) as usize;
        while pairs.len() < count {
            let needed = (count - pairs.len()) * ATTEMPTS_PER_MEMBER;
            if needed > budget {
                return Ok(None);
            }
            let round = needed.min(ROUND_ATTEMPTS_MAX);
            budget -= round;
            let attempts: Vec<(Span, usize)> = (0..round).filter_map(|_| windows.choose(&mut random)).collect();
            let scan = |(window, position): &(Span, usize)| (cx.layout().element_span(id, window), position + 1);
            let scans = attempts.iter().map(scan).collect();
            cx.records.prefetch_spans(scans)?;
            for (window, position) in attempts {
                if pairs.len() < count
                    && let Some(pair) = self.slice(cx, &window, Direction::Forward, position, 1)?.pop()
                {
                    let pair = keep(cx, &pair, &mut bytes)?;
                    if repeats == Repeats::Yes || seen.insert(pair.0.clone()) {
                        pairs.push(pair);
                    }
                }
            }
        }
        Ok(Some(pairs))
    }

    fn sample_positions(&self, cx: &mut Context<'_>, count: usize, repeats: Repeats) -> Outcome<Vec<Pair>> {
        let (len, mut random) = (self.len as usize, cx.random());
        let mut positions = match repeats {
            Repeats::No => rand::seq::index::sample(&mut random, len, count).into_vec(),
            Repeats::Yes => (0..count).map(|_| random.random_range(0..len)).collect(),
        };
        positions.sort_unstable();
        let (mut pairs, mut position, mut bytes) = (Vec::with_capacity(count), 0, 0);
        self.visit(cx, &span(), Direction::Forward, positions[count - 1] + 1, |cx, pair| {
            let times = positions[pairs.len()..]
                .iter()
                .take_while(|drawn| **drawn == position)
                .count();
            if times > 0 {
                pairs.extend(std::iter::repeat_n(keep(cx, &pair, &mut bytes)?, times));
            }
            position += 1;
            Ok(pairs.len() < count)
        })?;
        pairs.shuffle(&mut random);
        Ok(pairs)
    }
}

impl Windows {
    fn of(value: &Value) -> Windows {
        let parts = value.occupied(&span());
        let width = (parts.iter().map(hashes_in).sum::<u64>() * WINDOW_MEMBERS / value.len).max(1);
        Windows { parts, width }
    }

    /// Returns a window and a position in it. A window can overhang its part, so that members at the edges are in as many.
    fn choose(&self, random: &mut SmallRng) -> Option<(Span, usize)> {
        let windows_in = |part: &Span| hashes_in(part) + self.width - 1;
        let part = self.parts.choose_weighted(random, windows_in).ok()?;
        let end = hash_at(&part.start) + random.random_range(1..=windows_in(part));
        let window = Span::new(bound_at(end.saturating_sub(self.width)), bound_at(end));
        Some((window.intersect(part), random.random_range(0..WINDOW_POSITIONS)))
    }
}

/// Counts a drawn element towards the reply, and copies it. A slice would keep its whole page in memory.
fn keep(cx: &Context<'_>, (subkey, value): &Pair, bytes: &mut usize) -> Outcome<Pair> {
    *bytes += subkey.len() + value.len();
    cx.check_reply_size(*bytes)?;
    Ok((Bytes::copy_from_slice(subkey), Bytes::copy_from_slice(value)))
}

fn hashes_in(part: &Span) -> u64 {
    hash_at(&part.end).saturating_sub(hash_at(&part.start)) + 1
}

/// Returns the hash at a bound within [`span`]. That of its end is the highest.
fn hash_at(bound: &[u8]) -> u64 {
    match bound {
        [b'm', hash @ ..] => u32::from_be_bytes(std::array::from_fn(|at| hash.get(at).copied().unwrap_or(0))).into(),
        _ => HASHES - 1,
    }
}

fn bound_at(hash: u64) -> Bytes {
    u32::try_from(hash).map_or(span().end, |hash| [&b"m"[..], &hash.to_be_bytes()].concat().into())
}
