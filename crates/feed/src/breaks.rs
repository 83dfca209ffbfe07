//! Decides what a [break in history](engine::kv::breaks) means for a subscription: rows, its end, or nothing.
//!
//! | Cause | TiKV's clients | A watch | A follower, which accepts breaks |
//! |---|---|---|---|
//! | Range deletion, ingestion | Nothing | A row | A row |
//! | Restore, unsafe recovery | Ends | Ends | Rows |
//! | Recovery of PD, jump, promotion | Nothing | Ends | A row |
//! | Creation, forgotten | Nothing | Ends | Ends |

use base::Ts;
use engine::kv::{Range, breaks};
use proto::cdcpb::event::Row;
use proto::cdcpb::event::row::OpType;
use proto::ferrite_raft::range_event::Kind;
use proto::ferrite_raft::{Cause, RangeEvent};

use crate::{Dialect, Error, RawFormat, Registration, rows};

/// An earlier checkpoint, from before September 2001, means "from the beginning". It does not stem from another cluster.
const PLAUSIBLE_MS_MIN: u64 = 1_000_000_000_000;

/// Returns the error with which the break ends the subscription. `can_notify` is false if the consumer would discard its rows.
pub fn ending(event: &RangeEvent, subscribed: &Registration, dialect: Dialect, can_notify: bool) -> Option<Error> {
    let (cause, checkpoint) = (event.cause(), subscribed.checkpoint);
    let is_plausible = checkpoint.physical_ms() >= PLAUSIBLE_MS_MIN;
    let ends = match cause {
        _ if can_notify && dialect.has_extensions && subscribed.accepts_breaks && has_rows(cause) => false,
        Cause::Restore | Cause::UnsafeRecovery => true,
        Cause::Creation | Cause::Promotion => dialect.has_extensions && is_plausible,
        _ => dialect.has_extensions && event.kind() == Kind::Forgotten,
    };
    let oldest = position(event.ts, subscribed);
    (ends && affected(event, subscribed).is_some()).then_some(Error::Broken {
        checkpoint,
        oldest,
        cause,
    })
}

/// Returns the rows that announce a break to a follower. Unless it `knows_opening`, a restore that has ended also gets that row.
pub fn rows_of(format: &RawFormat, event: &RangeEvent, subscribed: &Registration, knows_opening: bool) -> Vec<Row> {
    let range = affected(event, subscribed).filter(|_| subscribed.accepts_breaks && has_rows(event.cause()));
    let Some(range) = range.and_then(|range| rows::user_keys(format, event.raw, range)) else {
        return Vec::new();
    };
    let row = |op: OpType, start_ts: u64, ts: u64| Row {
        start_ts,
        key: range.start.clone(),
        end_key: range.end.clone(),
        cause: event.cause,
        ..rows::committed(op, position(ts, subscribed))
    };
    let opens = event.is_open || (event.cause() == Cause::Restore && !knows_opening);
    let opened = opens.then(|| row(OpType::BreakOpened, event.opened_ts, event.opened_ts));
    let ended = (!event.is_open).then(|| row(OpType::Break, event.from_ts, event.ts));
    opened.into_iter().chain(ended).collect()
}

/// Returns the keys of the subscription whose history after the checkpoint is broken.
fn affected(event: &RangeEvent, subscribed: &Registration) -> Option<Range> {
    let is_pending = event.is_open || Ts(event.ts) > subscribed.checkpoint;
    let range = breaks::range_of(event).intersection(&subscribed.range);
    range.filter(|_| is_pending && event.raw == subscribed.is_raw)
}

/// Returns the timestamp at which the subscription learns of something that happened at `ts`.
fn position(ts: u64, subscribed: &Registration) -> Ts {
    Ts(ts.max(subscribed.checkpoint.0.saturating_add(1)))
}

fn has_rows(cause: Cause) -> bool {
    matches!(
        cause,
        Cause::Restore | Cause::UnsafeRecovery | Cause::PdRecovery | Cause::TimestampJump | Cause::Promotion
    )
}
