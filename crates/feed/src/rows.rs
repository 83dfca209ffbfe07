//! Converts commit records, journal entries and range events to the rows of the protocol.
//!
//! Every row is `COMMITTED`. Sending prewrites too would double the traffic, and make each consumer match them with their
//! commits. Rows own their bytes, because a slice would keep a whole Raft entry or block in memory.

use std::sync::Arc;

use base::{Ts, codec};
use bytes::Bytes;
use engine::Cf;
use engine::kv::{Range, RegionSnapshot, breaks, journal};
use proto::cdcpb::event::row::OpType;
use proto::cdcpb::event::{LogType, Row};
use proto::ferrite_raft::RangeEvent;
use proto::ferrite_raft::range_event::Kind;
use txn::mvcc::{self, Isolation, ReadOptions};
use txn::{Key, Write, WriteKind};

use crate::{Error, Registration};

/// How the store's API version encodes raw pairs.
#[derive(Clone)]
pub struct RawFormat {
    /// Whether region keys are memcomparable.
    pub encodes_keys: bool,
    /// Returns the user's value and its expiry in Unix seconds, or `None` if the stored value is corrupt.
    pub decode_value: Arc<dyn Fn(Bytes) -> Option<(Bytes, u64)> + Send + Sync>,
}

/// Returns the row of a commit record that is a put or a delete.
pub fn of_commit(snapshot: &dyn RegionSnapshot, key: &Key, commit_ts: Ts, write: &Write) -> Result<Row, Error> {
    let is_put = write.kind == WriteKind::Put;
    let value = match &write.short_value {
        None if is_put => snapshot
            .get(Cf::Default, &key.at(write.start_ts))?
            .ok_or_else(|| corrupt("value"))?,
        short => short.clone().unwrap_or_default(),
    };
    let (expire_ts_unix_secs, expire_ts_unix_ms) = write.expires_at.to_wire();
    Ok(Row {
        start_ts: write.start_ts.0,
        txn_source: write.txn_source,
        expire_ts_unix_secs,
        expire_ts_unix_ms,
        is_expiry: write.is_expiry,
        key: key.user()?,
        value: Bytes::copy_from_slice(&value),
        ..committed(if is_put { OpType::Put } else { OpType::Delete }, commit_ts)
    })
}

/// Adds the value that the row's key had before its commit, even an expired one, because a feed reports an expiry only with
/// the sweep's delete.
pub fn with_old_value(snapshot: &dyn RegionSnapshot, key: &Key, row: Row) -> Result<Row, Error> {
    let before = ReadOptions {
        isolation: Isolation::ReadCommitted,
        ..ReadOptions::snapshot(Ts(row.commit_ts - 1))
    };
    let old = mvcc::get(snapshot, key, &before)?;
    Ok(Row {
        has_old_value: old.is_some(),
        old_value: old.map_or_else(Bytes::new, |old| Bytes::copy_from_slice(&old.value)),
        ..row
    })
}

pub fn of_journal(format: &RawFormat, entry: journal::Entry) -> Result<Row, Error> {
    let key = if format.encodes_keys {
        Key::from_encoded(entry.key).user()?
    } else {
        entry.key
    };
    let Some(stored) = entry.value else {
        return Ok(Row {
            key,
            ..committed(OpType::Delete, entry.ts)
        });
    };
    let (value, expire_ts_unix_secs) = (format.decode_value)(stored).ok_or_else(|| corrupt("raw value"))?;
    Ok(Row {
        key,
        value: Bytes::copy_from_slice(&value),
        expire_ts_unix_secs,
        ..committed(OpType::Put, entry.ts)
    })
}

/// Returns the row of a range deletion or an ingestion if it concerns the subscription.
///
/// `is_caught_up` says that the subscription has sent every earlier change of the range. Otherwise a transactional deletion may
/// have erased some. Its row then has the checkpoint as its `start_ts`, and is sent even if it is above `end_ts`.
pub fn of_range_event(format: &RawFormat, event: &RangeEvent, subscribed: &Registration, is_caught_up: bool) -> Option<Row> {
    let (ts, checkpoint) = (Ts(event.ts), subscribed.checkpoint);
    let range = overlap(event, subscribed).filter(|_| ts > checkpoint)?;
    let op = match event.kind() {
        Kind::Delete => OpType::DeleteRange,
        Kind::Ingest => OpType::Ingest,
        Kind::Forgotten => return None,
    };
    let range = user_keys(format, event.raw, range)?;
    let has_gap = erases_history(event) && !is_caught_up;
    (has_gap || subscribed.covers(ts)).then(|| Row {
        start_ts: if has_gap { checkpoint.0 } else { ts.0 },
        key: range.start,
        end_key: range.end,
        ..committed(op, ts)
    })
}

/// Returns the region keys of a subscription that an event concerns.
fn overlap(event: &RangeEvent, subscribed: &Registration) -> Option<Range> {
    let range = breaks::range_of(event).intersection(&subscribed.range);
    range.filter(|_| event.raw == subscribed.is_raw)
}

/// Returns true if the event removes versions and locks. A raw deletion leaves the journal as it is.
pub fn erases_history(event: &RangeEvent) -> bool {
    event.kind() == Kind::Delete && !event.raw
}

pub fn initialized() -> Row {
    Row {
        r#type: LogType::Initialized.into(),
        ..Row::default()
    }
}

pub fn memory_of(row: &Row) -> usize {
    size_of::<Row>() + row.key.len() + row.value.len() + row.old_value.len() + row.end_key.len()
}

/// Returns the user keys of a range of region keys, or `None` if there are none.
pub fn user_keys(format: &RawFormat, is_raw: bool, range: Range) -> Option<Range> {
    if is_raw && !format.encodes_keys {
        return Some(range);
    }
    let [start, end] = [&range.start, &range.end].map(|bound| Bytes::from(codec::first_key_from(bound)));
    (range.end.is_empty() || start < end).then_some(Range { start, end })
}

pub fn committed(op: OpType, ts: Ts) -> Row {
    Row {
        start_ts: ts.0,
        commit_ts: ts.0,
        r#type: LogType::Committed.into(),
        op_type: op.into(),
        ..Row::default()
    }
}

fn corrupt(what: &'static str) -> Error {
    txn::Error::Corrupt { what }.into()
}
