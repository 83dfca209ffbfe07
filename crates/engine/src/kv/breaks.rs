//! Breaks in history: operations after which some past states of a range can no longer be reproduced.
//!
//! A break is a [`RangeEvent`] in a [`FeedState`](super::FeedState). It has a range of raw or of transactional keys, the time
//! span `[from_ts, ts)`, and a [`Cause`]. This module decides what each cause means. `docs/internals/history.md` has the reasons.

use std::collections::BTreeMap;

use base::{Ts, codec};
use bytes::Bytes;
use prost::Message;
use proto::ferrite_raft::range_event::Kind;
use proto::ferrite_raft::{Cause, Claim, RangeEvent};

use super::{Range, claims};

/// Beyond this size, the oldest breaks of a state are replaced by wider ones that cover them.
pub(super) const BYTES_MAX: usize = 128 << 10;

/// Creates a break that spans all times before `ts`, with copies of the keys.
pub fn new(cause: Cause, raw: bool, range: &Range, ts: Ts) -> RangeEvent {
    let kind = match cause {
        Cause::RangeDeletion | Cause::Destruction | Cause::Drop => Kind::Delete,
        Cause::Ingestion | Cause::IndexBackfill => Kind::Ingest,
        Cause::Unknown
        | Cause::Restore
        | Cause::UnsafeRecovery
        | Cause::PdRecovery
        | Cause::TimestampJump
        | Cause::Promotion
        | Cause::Creation
        | Cause::Forgotten
        | Cause::Unrecorded => Kind::Forgotten,
    };
    RangeEvent {
        kind: kind.into(),
        cause: cause.into(),
        raw,
        start: Bytes::copy_from_slice(&range.start),
        end: Bytes::copy_from_slice(&range.end),
        ts: ts.0,
        ..RangeEvent::default()
    }
}

/// Creates the breaks of the transactional and of the raw keys in `range`.
pub fn of_all_data(cause: Cause, range: &Range, span: std::ops::Range<Ts>) -> [RangeEvent; 2] {
    [false, true].map(|raw| RangeEvent {
        from_ts: span.start.0,
        ..new(cause, raw, range, span.end)
    })
}

/// Creates the break of a restore, which is still open unless it has `ended`.
pub(super) fn of_restore(claim: &Claim, ended: Option<Ts>) -> RangeEvent {
    let ts = ended.unwrap_or(Ts(claim.since_ts));
    RangeEvent {
        opened_ts: claim.since_ts,
        is_open: ended.is_none(),
        ..new(Cause::Restore, claim.raw, &claims::range_of(claim), ts)
    }
}

pub fn range_of(event: &RangeEvent) -> Range {
    Range::new(&event.start, &event.end)
}

/// Returns the part of a break that is in `range`.
pub fn clip(event: &RangeEvent, range: &Range) -> Option<RangeEvent> {
    let Range { start, end } = range_of(event).intersection(range)?;
    Some(RangeEvent { start, end, ..*event })
}

/// Returns false if snapshot reads ignore the cause.
///
/// No snapshot refers to dropped data. TiDB's writers look into an index while it is ingested, and expect to see a part of it.
pub fn affects_reads(cause: Cause) -> bool {
    !matches!(
        cause,
        Cause::Drop | Cause::IndexBackfill | Cause::Creation | Cause::Unrecorded
    )
}

/// Returns true if the break makes a snapshot at `ts` unreadable.
pub fn prevents_read(event: &RangeEvent, ts: Ts) -> bool {
    affects_reads(event.cause()) && spans(event, ts)
}

/// Returns true if the versions above `base_ts` may not describe all that has changed since then.
pub fn prevents_increment(event: &RangeEvent, base_ts: Ts) -> bool {
    !matches!(event.cause(), Cause::Drop | Cause::Creation) && spans(event, base_ts)
}

/// Orders breaks by how well they explain a failure: a restore ranks above its own range deletions and ingestions.
pub fn rank(event: &RangeEvent) -> (bool, u64) {
    (merged_cause(event.cause()).is_none(), event.ts)
}

/// Returns the cause of an UnsafeDestroyRange of encoded keys. TiDB destroys a table only after GC has passed its removal.
pub fn cause_of_destruction(range: &Range) -> Cause {
    if has_table_bounds(range, b"") {
        Cause::Drop
    } else {
        Cause::Destruction
    }
}

/// Returns the cause of an ingestion of transactional keys, whose range reaches from its first key to its last.
pub fn cause_of_ingestion(range: &Range) -> Cause {
    if has_table_bounds(range, b"_i") {
        Cause::IndexBackfill
    } else {
        Cause::Ingestion
    }
}

/// Gives a cause to an event that release 0.3.0 has written or passed on.
pub(super) fn infer_cause(event: &mut RangeEvent) {
    if event.cause != 0 {
        return;
    }
    let cause = match event.kind() {
        Kind::Delete if cause_of_destruction(&range_of(event)) == Cause::Drop => Cause::Drop,
        Kind::Delete => Cause::RangeDeletion,
        Kind::Ingest => cause_of_ingestion(&range_of(event)),
        Kind::Forgotten => Cause::Unrecorded,
    };
    event.set_cause(cause);
}

/// Sorts the breaks by time, joins what splits have cut, and limits their size.
pub(super) fn normalize(events: &mut Vec<RangeEvent>) {
    let identity = |event: &RangeEvent| (event.ts, event.raw, event.cause, event.from_ts, event.opened_ts);
    events.sort_by(|left, right| (identity(left), &left.start).cmp(&(identity(right), &right.start)));
    events.dedup_by(|next, kept| {
        let continues = identity(kept) == identity(next) && (kept.end.is_empty() || next.start <= kept.end);
        if continues {
            kept.end = range_of(kept).hull(&range_of(next)).end;
        }
        continues
    });
    let bytes: usize = events.iter().map(Message::encoded_len).sum();
    if bytes > BYTES_MAX {
        shrink(events, bytes - BYTES_MAX);
    }
}

/// Replaces breaks of at least `excess` bytes by one for each cause. Range deletions and ingestions go first, from old to new.
fn shrink(events: &mut Vec<RangeEvent>, mut excess: usize) {
    events.sort_by_key(rank);
    let is_excess = |event: &&RangeEvent| {
        let is_over = excess > 0;
        excess = excess.saturating_sub(event.encoded_len());
        is_over
    };
    let count = events.iter().take_while(is_excess).count();
    let mut covers: BTreeMap<(bool, Cause), RangeEvent> = BTreeMap::new();
    for event in events.drain(..count) {
        let cause = merged_cause(event.cause()).unwrap_or(event.cause());
        let earlier = covers.get(&(event.raw, cause)).unwrap_or(&event);
        let range = range_of(earlier).hull(&range_of(&event));
        let cover = RangeEvent {
            from_ts: earlier.from_ts.min(event.from_ts),
            opened_ts: earlier.opened_ts.min(event.opened_ts),
            ..new(cause, event.raw, &range, Ts(earlier.ts.max(event.ts)))
        };
        covers.insert((event.raw, cause), cover);
    }
    events.splice(..0, covers.into_values());
    events.sort_by_key(|event| event.ts);
}

/// Returns the cause of the break that covers range deletions and ingestions, or `None` for the rare causes.
fn merged_cause(cause: Cause) -> Option<Cause> {
    match cause {
        Cause::RangeDeletion | Cause::Destruction | Cause::Ingestion | Cause::Forgotten => Some(Cause::Forgotten),
        Cause::Drop | Cause::IndexBackfill | Cause::Unrecorded => Some(Cause::Unrecorded),
        _ => None,
    }
}

fn spans(event: &RangeEvent, ts: Ts) -> bool {
    (event.from_ts..event.ts).contains(&ts.0)
}

/// Returns true if both bounds are keys of TiDB: an optional keyspace prefix, `t`, a table ID of eight bytes, and `suffix`.
fn has_table_bounds(range: &Range, suffix: &[u8]) -> bool {
    [&range.start, &range.end].into_iter().all(|bound| {
        let key = codec::first_key_from(bound);
        let table_key = match &key[..] {
            [b'x', _, _, _, rest @ ..] => rest,
            whole => whole,
        };
        table_key.starts_with(b"t\x80") && table_key.get(9..).is_some_and(|rest| rest.starts_with(suffix))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(start: &[u8], end: &[u8]) -> Range {
        Range::from(codec::encode_bytes(start)..codec::encode_bytes(end))
    }

    fn table_key(id: u8, rest: &str) -> Vec<u8> {
        [&b"t\x80\0\0\0\0\0\0"[..], &[id][..], rest.as_bytes()].concat()
    }

    #[test]
    fn tidb_is_recognized_by_its_keys() {
        let of_tables = |start, end| encoded(&table_key(5, start), &table_key(6, end));
        let in_keyspace = |key: Vec<u8>| [&b"x\0\0\x01"[..], &key[..]].concat();
        let of_keyspace = encoded(&in_keyspace(table_key(5, "")), &in_keyspace(table_key(6, "")));
        let destroyed = [of_tables("", ""), of_keyspace, encoded(b"table/1234", b"table/5678")];
        assert_eq!(
            destroyed.each_ref().map(cause_of_destruction),
            [Cause::Drop, Cause::Drop, Cause::Destruction]
        );
        let ingested = [of_tables("_i1", "_i2"), of_tables("_i1", "_r2"), encoded(b"a", b"b")];
        assert_eq!(
            ingested.each_ref().map(cause_of_ingestion),
            [Cause::IndexBackfill, Cause::Ingestion, Cause::Ingestion]
        );
    }

    #[test]
    fn an_index_backfill_prevents_increments_but_no_reads() {
        let prevents = |cause, ts| {
            let [event, _] = of_all_data(cause, &Range::default(), Ts(10)..Ts(20));
            (prevents_read(&event, Ts(ts)), prevents_increment(&event, Ts(ts)))
        };
        assert_eq!(
            [9, 10, 19, 20].map(|ts| prevents(Cause::Ingestion, ts)),
            [(false, false), (true, true), (true, true), (false, false)]
        );
        assert_eq!(prevents(Cause::IndexBackfill, 15), (false, true));
        assert_eq!(prevents(Cause::Drop, 15), (false, false));
    }

    #[test]
    fn the_size_limit_keeps_rare_causes_and_does_not_make_drops_affect_reads() {
        let of = |number: u8| Range::from(vec![number; 1000]..vec![number; 1001]);
        let mut events = vec![new(Cause::Restore, false, &of(0), Ts(1))];
        for number in 2..=200 {
            events.push(new(Cause::Drop, false, &of(number), Ts(number.into())));
            normalize(&mut events);
        }
        let causes = Vec::from_iter(events.iter().map(RangeEvent::cause));
        assert_eq!(causes[..3], [Cause::Restore, Cause::Unrecorded, Cause::Drop]);
        assert!(!events.iter().any(|event| prevents_read(event, Ts(1))));
    }
}
