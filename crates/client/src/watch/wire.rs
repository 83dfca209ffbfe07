//! Converts between the `cdcpb` messages and the state machine's requests and rows.

use base::Ts;
use base::expiry::Expiry;
use bytes::Bytes;
use proto::cdcpb::change_data_request::{self as request, KvApi};
use proto::cdcpb::event::LogType;
use proto::cdcpb::event::row::OpType;
use proto::cdcpb::{self, ChangeDataRequest};
use proto::{errorpb, kvrpcpb};

use super::order::{Outcome, Request, Row, SpanId};
use super::{Break, Change, ChangeKind, Source, WatchError};
use crate::Error;
use crate::cache::Region;

/// TiKV enables the features of this TiCDC version: batched resolved timestamps and the check of the cluster ID.
const TICDC_VERSION: &str = "7.5.0";
/// The stores' default interval between resolved timestamps, and the shortest one that a watch asks for.
const RESOLVE_INTERVAL_MS: u128 = 1000;
const RESOLVE_INTERVAL_MS_MIN: u128 = 100;

/// What the end of a registration means for its watch.
pub(super) enum Ending {
    /// Register again, after updating the region cache with this error.
    Retry(errorpb::Error),
    /// The lowest checkpoint that the store accepts, and its reason.
    TooOld(Ts, String),
    Fatal(WatchError),
}

pub(super) fn register(source: &dyn Source, request: &Request) -> ChangeDataRequest {
    let Request { region, options, .. } = request;
    let range = source.router().form.boundaries(&request.range);
    // TiKV rejects `TxnKV`, but serves all transactional keys as TiDB's.
    let kv_api = if source.is_raw() { KvApi::RawKv } else { KvApi::TiDb };
    let extra_op = if options.old_values && !source.is_raw() {
        kvrpcpb::ExtraOp::ReadOldValue
    } else {
        kvrpcpb::ExtraOp::Noop
    };
    // All watches of a stream share its interval, and zero leaves it unchanged.
    let resolve_interval_ms = match options.progress_interval.as_millis() {
        RESOLVE_INTERVAL_MS.. => 0,
        millis => millis.max(RESOLVE_INTERVAL_MS_MIN) as u32,
    };
    let follower = *source.watches().follower.lock();
    ChangeDataRequest {
        region_id: region.meta.id,
        region_epoch: region.meta.region_epoch,
        request_id: request.span.0,
        checkpoint_ts: request.checkpoint.0,
        start_key: range.start,
        end_key: range.end,
        kv_api: kv_api.into(),
        extra_op: extra_op.into(),
        extensions: Some(cdcpb::Extensions {
            name: options.name.clone(),
            follower: follower.into(),
            accepts_breaks: follower != cdcpb::Follower::None,
            all_keyspaces: options.all_keyspaces,
            resolve_interval_ms,
            end_ts: request.end_ts.map_or(0, |ts| ts.0),
        }),
        ..envelope(source, request::Request::Register(request::Register {}))
    }
}

pub(super) fn deregister(source: &dyn Source, span: SpanId, region: &Region) -> ChangeDataRequest {
    ChangeDataRequest {
        region_id: region.meta.id,
        request_id: span.0,
        ..envelope(source, request::Request::Deregister(request::Deregister {}))
    }
}

pub(super) fn resolve(source: &dyn Source, ts: Ts, regions: Vec<u64>) -> ChangeDataRequest {
    let resolve = request::Resolve {
        ts: ts.0,
        accepts_idle_set: false,
        regions,
    };
    envelope(source, request::Request::Resolve(resolve))
}

pub(super) fn accept_idle_set(source: &dyn Source) -> ChangeDataRequest {
    let resolve = request::Resolve {
        accepts_idle_set: true,
        ..Default::default()
    };
    envelope(source, request::Request::Resolve(resolve))
}

/// Decodes rows. The error describes how one violates the protocol.
pub(super) fn rows(rows: &[cdcpb::event::Row]) -> Result<Vec<Row>, String> {
    // TiKV sends an empty row when a transaction commits a key that it has locked but not written.
    let is_empty = |sent: &cdcpb::event::Row| sent.r#type == i32::from(LogType::Unknown) && sent.key.is_empty();
    rows.iter().filter(|sent| !is_empty(sent)).map(row).collect()
}

/// Encodes a change as the row that [`change`] decodes.
pub(super) fn committed(change: &Change) -> cdcpb::event::Row {
    let op_type = match change.kind {
        ChangeKind::Put => OpType::Put,
        ChangeKind::Delete => OpType::Delete,
        ChangeKind::DeleteRange => OpType::DeleteRange,
        ChangeKind::Ingest => OpType::Ingest,
    };
    let (expire_ts_unix_secs, expire_ts_unix_ms) = Expiry::from(change.expires_at).to_wire();
    cdcpb::event::Row {
        r#type: LogType::Committed.into(),
        op_type: op_type.into(),
        key: change.key.clone(),
        end_key: change.end_key.clone(),
        value: change.value.clone(),
        has_old_value: change.old_value.is_some(),
        old_value: change.old_value.clone().unwrap_or_default(),
        commit_ts: change.commit_ts.0,
        start_ts: change.start_ts.0,
        expire_ts_unix_secs,
        expire_ts_unix_ms,
        is_expiry: change.is_expiry,
        ..Default::default()
    }
}

fn row(row: &cdcpb::event::Row) -> Result<Row, String> {
    let outcome = |commit| Outcome {
        key: copy(&row.key),
        start_ts: Ts(row.start_ts),
        commit,
    };
    Ok(match row.r#type() {
        LogType::Committed if row.op_type() == OpType::DeleteRange && row.start_ts < row.commit_ts => Row::Erasure(change(row)?),
        LogType::Committed if matches!(row.op_type(), OpType::Break | OpType::BreakOpened) => Row::Break(Break {
            ts: Ts(row.commit_ts),
            has_ended: row.op_type() == OpType::Break,
            key: copy(&row.key),
            end_key: copy(&row.end_key),
            cause: row.cause(),
            from_ts: Ts(row.start_ts),
        }),
        LogType::Committed => Row::Committed(change(row)?),
        LogType::Prewrite => Row::Prewrite {
            change: change(row)?,
            generation: row.generation,
        },
        LogType::Commit => Row::Outcome(outcome(Some(change(row)?))),
        LogType::Rollback => Row::Outcome(outcome(None)),
        LogType::Initialized => Row::Initialized,
        LogType::Unknown => return Err(format!("a change feed sent a row of unknown type {}", row.r#type)),
    })
}

pub(super) fn ending(address: &str, expected_cluster: u64, error: cdcpb::Error) -> Ending {
    if let Some(too_old) = error.checkpoint_too_old {
        return Ending::TooOld(Ts(too_old.oldest_ts), error.message);
    }
    if error.raw_feed_disabled.is_some() {
        return Ending::Fatal(WatchError::FeedDisabled);
    }
    if let Some(mismatch) = error.cluster_id_mismatch {
        return Ending::Fatal(WatchError::Client(Error::WrongCluster {
            address: address.to_owned(),
            expected: expected_cluster,
            actual: mismatch.current,
        }));
    }
    if error.compatibility.is_some() || error.duplicate_request.is_some() {
        let message = match error.compatibility {
            Some(compatibility) if error.message.is_empty() => {
                format!("the change feed requires version {}", compatibility.required_version)
            }
            _ => format!("cannot register the watch: {}", error.message),
        };
        return Ending::Fatal(Error::from_store(&message).into());
    }
    Ending::Retry(errorpb::Error {
        message: error.message,
        not_leader: error.not_leader,
        region_not_found: error.region_not_found,
        epoch_not_match: error.epoch_not_match,
        server_is_busy: error.server_is_busy.or(error.congested.map(|_| Default::default())),
        ..Default::default()
    })
}

fn envelope(source: &dyn Source, request: request::Request) -> ChangeDataRequest {
    ChangeDataRequest {
        header: Some(cdcpb::Header {
            cluster_id: source.router().pd.cluster_id(),
            ticdc_version: TICDC_VERSION.into(),
        }),
        request: Some(request),
        extensions: Some(cdcpb::Extensions::default()),
        ..Default::default()
    }
}

pub(super) fn change(row: &cdcpb::event::Row) -> Result<Change, String> {
    let kind = match row.op_type() {
        OpType::Put => ChangeKind::Put,
        OpType::Delete => ChangeKind::Delete,
        OpType::DeleteRange => ChangeKind::DeleteRange,
        OpType::Ingest => ChangeKind::Ingest,
        OpType::Unknown | OpType::Break | OpType::BreakOpened => {
            return Err(format!("a change feed sent a change of unknown kind {}", row.op_type));
        }
    };
    Ok(Change {
        kind,
        key: copy(&row.key),
        end_key: copy(&row.end_key),
        value: copy(&row.value),
        old_value: (row.has_old_value || !row.old_value.is_empty()).then(|| copy(&row.old_value)),
        commit_ts: Ts(row.commit_ts),
        start_ts: Ts(if kind.is_range() { row.commit_ts } else { row.start_ts }),
        expires_at: Expiry::from_wire(row.expire_ts_unix_secs, row.expire_ts_unix_ms).time(),
        is_expiry: row.is_expiry,
        value_ts: Ts(row.commit_ts),
    })
}

/// A slice would keep the whole message allocated, which the buffer's limit does not count.
fn copy(bytes: &Bytes) -> Bytes {
    Bytes::copy_from_slice(bytes)
}
