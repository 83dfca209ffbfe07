//! Closed ranges. A job that replaces data, or whose keys belong to another cluster, has a *claim* on them, and only it may use them.
//!
//! # Rule
//!
//! A request that carries the claim's owner as its token is served. Any other write fails, and so does any other read, except:
//!
//! - a read of a snapshot from before the closing, unless a restore is replacing that snapshot too;
//! - a read that says that it is at the recovery point of a standby or a fenced cluster.
//!
//! Commits, rollbacks and lock resolution only finish what began earlier, so they pass.
//!
//! # Why this is safe
//!
//! The owner is a timestamp, so a later job can take a claim over, and a delayed request of an earlier one changes nothing. A write
//! with a token needs that claim, so it also fails once the range is open again.
//!
//! The leader checks a write against the claims that it knows, and puts their [`digest`] into the entry. Every replica rejects the
//! entry if the region has other claims by then, so the log's order decides. [`Tap`](super::Tap) orders reads and claims.

use std::fmt;

use base::Ts;
use bytes::Bytes;
use proto::error_code::ErrorCode;
use proto::ferrite_raft::{Claim, Holder};

use super::{Context, Error, Range};

/// A range of raw or of transactional region keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub raw: bool,
    pub range: Range,
}

/// The job because of which a request has failed. It is displayed with the way out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Closure {
    pub holder: Holder,
    /// Empty if the claim does not name its job.
    pub job: String,
}

impl Closure {
    pub fn of(claim: &Claim) -> Closure {
        Closure {
            holder: claim.holder(),
            job: claim.job.clone(),
        }
    }

    pub fn code(&self) -> ErrorCode {
        match self.holder {
            Holder::Restore => ErrorCode::Closed,
            Holder::Fence | Holder::Standby | Holder::Switchover => ErrorCode::Fenced,
        }
    }
}

impl fmt::Display for Closure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const PRIMARY: &str = "use the primary, which `ferrite ctl status` names";
        const STALE: &str = "only transactional keys also allow a stale read";
        let job = &self.job;
        match self.holder {
            Holder::Restore if job.is_empty() => f.write_str(
                "the keys are closed because they are only partly restored; restore them, or open them as they are with `ferrite \
                 ctl job remove`",
            ),
            Holder::Restore => write!(
                f,
                "the keys are closed until restore job {job} has finished; if `ferrite ctl job` shows that it has stopped, repeat \
                 its command, or open the keys as they are with `ferrite ctl job remove {job} --yes`"
            ),
            Holder::Standby => write!(f, "the keys belong to a standby (job {job}); {PRIMARY}; {STALE}"),
            Holder::Switchover => write!(
                f,
                "a switchover has fenced the keys (job {job}); {PRIMARY}, or ask for a stale read"
            ),
            Holder::Fence => write!(f, "the keys belong to a standby or to a fenced cluster; {PRIMARY}; {STALE}"),
        }
    }
}

pub fn is_restore(claim: &Claim) -> bool {
    claim.holder() == Holder::Restore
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

/// Adds `new` in place of the claims that were `taken` from its range. Those keep their `since_ts`. Returns the other parts.
pub(super) fn acquire(claims: &mut Vec<Claim>, new: &Claim, taken: &[Claim]) -> Vec<Claim> {
    let rest = uncovered(&range_of(new), taken.iter().map(range_of));
    let added = Vec::from_iter(rest.into_iter().map(|range| with_range(new, range)));
    claims.extend(taken.iter().map(|old| Claim {
        since_ts: old.since_ts,
        ..with_range(new, range_of(old))
    }));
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
pub(super) fn check_write(claims: &[Claim], token: u64, target: &Target) -> Result<(), Error> {
    if token != 0 {
        return is_owned(claims, target, token).then_some(()).ok_or(Error::FenceLost);
    }
    within(claims, target).first().map_or(Ok(()), |claim| Err(closed_by(claim)))
}

/// Checks a read of `target` at `ts`. A raw read is at [`Ts::MAX`].
pub(super) fn check_read(claims: &[Claim], ctx: &Context, ts: Ts, target: &Target) -> Result<(), Error> {
    let admits = |claim: &Claim| {
        claim.owner == ctx.fence_token || (!is_restore(claim) && (ctx.reads_recovery_point || ts.0 < claim.since_ts))
    };
    match within(claims, target).iter().find(|claim| !admits(claim)) {
        None => Ok(()),
        Some(_) if ctx.fence_token != 0 => Err(Error::FenceLost),
        Some(claim) => Err(closed_by(claim)),
    }
}

/// Identifies a region's claims. It is part of the Raft log's format, and zero only if there are none.
pub fn digest(claims: &[Claim]) -> u32 {
    if claims.is_empty() {
        return 0;
    }
    let mut hasher = crc32fast::Hasher::new();
    for claim in claims {
        hasher.update(&[u8::from(claim.raw)]);
        hasher.update(&claim.owner.to_be_bytes());
        for bound in [&claim.start, &claim.end] {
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

fn closed_by(claim: &Claim) -> Error {
    Error::Closed(Box::new(Closure::of(claim)))
}

fn with_range(claim: &Claim, Range { start, end }: Range) -> Claim {
    Claim {
        start,
        end,
        ..claim.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn raw(start: &str, end: &str) -> Target {
        target_of(true, start.as_bytes(), end.as_bytes())
    }

    fn close(claims: &mut Vec<Claim>, target: &Target, owner: u64, since_ts: u64) -> Vec<Claim> {
        let new = Claim {
            raw: target.raw,
            owner,
            since_ts,
            ..with_range(&Claim::default(), target.range.clone())
        };
        let taken = release(claims, target);
        acquire(claims, &new, &taken)
    }

    #[test]
    fn a_claim_admits_exactly_the_writes_of_its_owner() {
        let mut claims = Vec::new();
        close(&mut claims, &raw("b", "d"), 7, 10);
        close(&mut claims, &raw("d", "f"), 8, 11);
        for (token, target, expected) in [
            (0, raw("a", "b"), Ok(())),
            (0, raw("a", "c"), Err(Error::Closed(Box::default()))),
            (0, target_of(false, b"", b""), Ok(())),
            (7, raw("b", "d"), Ok(())),
            (7, raw("c", "e"), Err(Error::FenceLost)),
            (7, raw("a", "c"), Err(Error::FenceLost)),
            (7, target_of(false, b"b", b"d"), Err(Error::FenceLost)),
        ] {
            assert_eq!(check_write(&claims, token, &target), expected, "{token}, {target:?}");
        }
        assert_eq!(check_write(&[], 7, &raw("b", "d")), Err(Error::FenceLost));
    }

    #[test]
    fn only_its_owner_reads_a_restore_and_a_standby_also_serves_valid_snapshots() {
        let mut claims = Vec::new();
        close(&mut claims, &target_of(false, b"b", b"d"), 7, 10);
        for (holder, expected) in [
            (Holder::Restore, [true, false, false, false, false]),
            (Holder::Standby, [true, false, false, true, true]),
            (Holder::Switchover, [true, false, false, true, true]),
        ] {
            claims[0].set_holder(holder);
            let reads = [(7, false, 20), (6, false, 20), (0, false, 10), (0, false, 9), (0, true, 20)];
            let served = reads.map(|(fence_token, reads_recovery_point, ts)| {
                let ctx = Context {
                    fence_token,
                    reads_recovery_point,
                    ..Context::default()
                };
                assert_eq!(check_read(&claims, &ctx, Ts(ts), &target_of(false, b"d", b"")), Ok(()));
                check_read(&claims, &ctx, Ts(ts), &target_of(false, b"a", b"c")).is_ok()
            });
            assert_eq!(served, expected, "{holder:?}");
        }
    }

    #[test]
    fn a_takeover_keeps_the_earliest_time_and_changes_the_digest() {
        let mut claims = Vec::new();
        close(&mut claims, &raw("b", "d"), 7, 10);
        let before = digest(&claims);
        let added = close(&mut claims, &raw("a", ""), 9, 20);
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
