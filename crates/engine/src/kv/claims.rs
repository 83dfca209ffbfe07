//! Ranges that a job holds: those of an unfinished restore, and *write fences*. The claims of one list never overlap.
//!
//! A claim's owner is a timestamp, so a later job can take it over, and a delayed request of an earlier one changes nothing.
//!
//! A fence admits only the writes that carry its owner as their token, and a write with a token needs such a fence. The leader
//! checks a write against the fences that it knows, and puts their [`digest`] into the entry. Every replica rejects the entry if
//! the region has other fences by then, so the log's order decides. A region without fences has the digest zero.

use bytes::Bytes;
use proto::ferrite_raft::Claim;

use super::{Error, Range};

/// A range of raw or of transactional region keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub raw: bool,
    pub range: Range,
}

pub fn range_of(claim: &Claim) -> Range {
    Range::new(&claim.start, &claim.end)
}

/// Returns the parts of `claims` that are in `target`.
pub fn within(claims: &[Claim], target: &Target) -> Vec<Claim> {
    let of_kind = claims.iter().filter(|claim| claim.raw == target.raw);
    of_kind.filter_map(|claim| clip(claim, &target.range)).collect()
}

/// Returns the part of a claim that is in `range`.
pub(super) fn clip(claim: &Claim, range: &Range) -> Option<Claim> {
    Some(with_range(claim, range_of(claim).intersection(range)?))
}

/// Returns the parts of `range` that none of `others` covers.
pub(super) fn uncovered(range: &Range, others: impl IntoIterator<Item = Range>) -> Vec<Range> {
    let subtract = |rest: Vec<Range>, other: Range| rest.iter().flat_map(|part| part.without(&other)).collect::<Vec<_>>();
    others.into_iter().fold(vec![range.clone()], subtract)
}

/// Returns true if `owner` holds all of `target`.
pub(super) fn is_owned(claims: &[Claim], target: &Target, owner: u64) -> bool {
    let parts = within(claims, target);
    uncovered(&target.range, parts.iter().filter(|part| part.owner == owner).map(range_of)).is_empty()
}

/// Gives `target` to `owner`, and returns the parts that had no claim. The others keep their `since_ts`.
pub(super) fn acquire(claims: &mut Vec<Claim>, target: &Target, owner: u64, since_ts: u64) -> Vec<Claim> {
    let taken = release(claims, target);
    let claim = |range: Range| Claim {
        raw: target.raw,
        start: range.start,
        end: range.end,
        owner,
        since_ts,
    };
    let added = Vec::from_iter(uncovered(&target.range, taken.iter().map(range_of)).into_iter().map(claim));
    claims.extend(taken.into_iter().map(|old| Claim { owner, ..old }));
    claims.extend(added.iter().cloned());
    added
}

/// Removes and returns the parts of `claims` that are in `target`.
pub(super) fn release(claims: &mut Vec<Claim>, target: &Target) -> Vec<Claim> {
    let released = within(claims, target);
    for claim in std::mem::take(claims) {
        if claim.raw == target.raw {
            let rest = range_of(&claim).without(&target.range);
            claims.extend(rest.into_iter().map(|range| with_range(&claim, range)));
        } else {
            claims.push(claim);
        }
    }
    released
}

/// Sorts the claims, and joins the neighbors that have one owner.
pub(super) fn normalize(claims: &mut Vec<Claim>) {
    claims.sort_by(|left, right| (left.raw, &left.start).cmp(&(right.raw, &right.start)));
    claims.dedup_by(|next, kept| {
        let continues = (kept.raw, kept.owner) == (next.raw, next.owner) && kept.end == next.start;
        if continues {
            kept.end = next.end.clone();
            kept.since_ts = kept.since_ts.min(next.since_ts);
        }
        continues
    });
}

/// Checks a write of `target` that carries `token`, which may be zero.
pub(super) fn check_write(fences: &[Claim], token: u64, target: &Target) -> Result<(), Error> {
    if token == 0 {
        within(fences, target).is_empty().then_some(()).ok_or(Error::Fenced)
    } else {
        is_owned(fences, target, token).then_some(()).ok_or(Error::FenceLost)
    }
}

/// Identifies a region's fences. It is part of the Raft log's format, and zero only if there are none.
pub fn digest(fences: &[Claim]) -> u32 {
    if fences.is_empty() {
        return 0;
    }
    let mut hasher = crc32fast::Hasher::new();
    for fence in fences {
        hasher.update(&[u8::from(fence.raw)]);
        hasher.update(&fence.owner.to_be_bytes());
        for bound in [&fence.start, &fence.end] {
            hasher.update(&(bound.len() as u32).to_be_bytes());
            hasher.update(bound);
        }
    }
    hasher.finalize().max(1)
}

/// Copies the keys, so that the claim pins no request or Raft entry.
pub(super) fn target_of(raw: bool, start: &[u8], end: &[u8]) -> Target {
    let range = Range::from(Bytes::copy_from_slice(start)..Bytes::copy_from_slice(end));
    Target { raw, range }
}

fn with_range(claim: &Claim, Range { start, end }: Range) -> Claim {
    Claim { start, end, ..*claim }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raw(start: &str, end: &str) -> Target {
        target_of(true, start.as_bytes(), end.as_bytes())
    }

    #[test]
    fn a_fence_admits_exactly_the_writes_of_its_owner() {
        let mut fences = Vec::new();
        acquire(&mut fences, &raw("b", "d"), 7, 10);
        acquire(&mut fences, &raw("d", "f"), 8, 11);
        for (token, target, expected) in [
            (0, raw("a", "b"), Ok(())),
            (0, raw("a", "c"), Err(Error::Fenced)),
            (0, target_of(false, b"", b""), Ok(())),
            (7, raw("b", "d"), Ok(())),
            (7, raw("c", "e"), Err(Error::FenceLost)),
            (7, raw("a", "c"), Err(Error::FenceLost)),
            (7, target_of(false, b"b", b"d"), Err(Error::FenceLost)),
        ] {
            assert_eq!(check_write(&fences, token, &target), expected, "{token}, {target:?}");
        }
        assert_eq!(check_write(&[], 7, &raw("b", "d")), Err(Error::FenceLost));
    }

    #[test]
    fn a_takeover_keeps_the_earliest_time_and_changes_the_digest() {
        let mut claims = Vec::new();
        acquire(&mut claims, &raw("b", "d"), 7, 10);
        let before = digest(&claims);
        let added = acquire(&mut claims, &raw("a", ""), 9, 20);
        assert_eq!(
            Vec::from_iter(added.iter().map(range_of)),
            [raw("a", "b").range, raw("d", "").range]
        );
        normalize(&mut claims);
        let [claim] = &claims[..] else { panic!("{claims:?}") };
        assert_eq!((range_of(claim), claim.owner, claim.since_ts), (raw("a", "").range, 9, 10));
        assert_ne!(digest(&claims), before);
        release(&mut claims, &raw("", ""));
        assert_eq!(digest(&claims), 0);
    }
}
