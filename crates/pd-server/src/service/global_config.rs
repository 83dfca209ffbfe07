//! The global configuration: named values that TiDB publishes for other components. Each is the etcd key `PATH/NAME`.

use bytes::Bytes;
use futures::StreamExt;
use pd::Handle;
use pd::etcd::{Changes, OPS_MAX};
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::response_op::Response as OpResponse;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use proto::mvccpb::KeyValue;
use proto::pdpb::*;
use tonic::Status;
use tonic::codegen::BoxStream;

use super::error::to_status;
use crate::etcd::local;

const DEFAULT_PATH: &str = "/global/config";

/// Applies all changes atomically.
pub(super) async fn store(handle: &Handle, request: StoreGlobalConfigRequest) -> Result<StoreGlobalConfigResponse, Status> {
    let prefix = prefix(&request.config_path);
    let change = |item: GlobalConfigItem| {
        let key = format!("{prefix}{}", item.name).into();
        match item.kind() {
            EventType::Put => Op::RequestPut(PutRequest {
                key,
                value: if item.value.is_empty() {
                    item.payload
                } else {
                    item.value.into()
                },
                ..PutRequest::default()
            }),
            EventType::Delete => Op::RequestDeleteRange(DeleteRangeRequest {
                key,
                ..DeleteRangeRequest::default()
            }),
        }
    };
    check_size(&prefix, request.changes.len())?;
    let changes = transaction(request.changes.into_iter().map(change));
    local::txn(handle, changes).await.map_err(to_status)?;
    Ok(StoreGlobalConfigResponse::default())
}

/// Returns the named items, or all items below the path under their full keys.
pub(super) async fn load(handle: &Handle, request: LoadGlobalConfigRequest) -> Result<LoadGlobalConfigResponse, Status> {
    let prefix = prefix(&request.config_path);
    if request.names.is_empty() {
        let found = local::range(handle, local::prefix_range(prefix)).await.map_err(to_status)?;
        return Ok(LoadGlobalConfigResponse {
            revision: local::revision(found.header),
            items: found.kvs.into_iter().map(|pair| item(EventType::Put, pair)).collect(),
        });
    }
    check_size(&prefix, request.names.len())?;
    let read = |name: &String| Op::RequestRange(local::key_range(format!("{prefix}{name}")));
    let reads = transaction(request.names.iter().map(read));
    let found = local::txn(handle, reads).await.map_err(to_status)?;
    let values = found.responses.into_iter().map(|response| match response.response {
        Some(OpResponse::ResponseRange(mut range)) => range.kvs.pop().map(|pair| pair.value),
        _ => None,
    });
    Ok(LoadGlobalConfigResponse {
        revision: local::revision(found.header),
        items: request.names.into_iter().zip(values).map(named_item).collect(),
    })
}

pub(super) async fn watch(
    handle: &Handle,
    request: WatchGlobalConfigRequest,
) -> Result<BoxStream<WatchGlobalConfigResponse>, Status> {
    let range = local::prefix_range(prefix(&request.config_path));
    let changes = local::watch(handle, (&range.key, &range.range_end), request.revision, true).await;
    let cluster_id = handle.cluster().0;
    let responses = changes
        .map_err(to_status)?
        .map(move |changes| changes.map(|changes| watch_response(cluster_id, changes)).map_err(to_status));
    Ok(Box::pin(responses))
}

fn watch_response(cluster_id: u64, changes: Changes) -> WatchGlobalConfigResponse {
    let error = changes.compacted.map(|oldest| Error {
        r#type: ErrorType::DataCompacted as i32,
        message: format!("the requested revision was compacted; the oldest one is {oldest}"),
    });
    // A deletion carries the last value.
    let items = changes.events.into_iter().filter_map(|event| match event.r#type() {
        proto::mvccpb::event::EventType::Put => Some(item(EventType::Put, event.kv?)),
        proto::mvccpb::event::EventType::Delete => Some(item(EventType::Delete, event.prev_kv.or(event.kv)?)),
    });
    WatchGlobalConfigResponse {
        changes: items.collect(),
        // A client that resumes after this revision must not miss events that did not fit into this response.
        revision: changes.compacted.unwrap_or(changes.next - 1),
        header: Some(ResponseHeader { cluster_id, error }),
    }
}

pub(crate) fn prefix(path: &str) -> String {
    let path = if path.is_empty() { DEFAULT_PATH } else { path };
    format!("{}/", path.trim_end_matches('/'))
}

/// The path is copied for each item, so the request's own size does not limit that of the transaction.
fn check_size(prefix: &str, items: usize) -> Result<(), Status> {
    const PATH_BYTES_MAX: usize = 1024;
    if items > OPS_MAX || prefix.len() > PATH_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "the request has {items} items and a path of {} bytes; the limits are {OPS_MAX} and {PATH_BYTES_MAX}",
            prefix.len()
        )));
    }
    Ok(())
}

fn transaction(ops: impl Iterator<Item = Op>) -> TxnRequest {
    TxnRequest {
        success: ops.map(|op| RequestOp { request: Some(op) }).collect(),
        ..TxnRequest::default()
    }
}

fn item(kind: EventType, pair: KeyValue) -> GlobalConfigItem {
    GlobalConfigItem {
        name: String::from_utf8_lossy(&pair.key).into_owned(),
        kind: kind as i32,
        payload: pair.value,
        ..GlobalConfigItem::default()
    }
}

fn named_item((name, value): (String, Option<Bytes>)) -> GlobalConfigItem {
    let error = value.is_none().then(|| Error {
        r#type: ErrorType::GlobalConfigNotFound as i32,
        message: format!("global config item `{name}` not found"),
    });
    let payload = value.unwrap_or_default();
    GlobalConfigItem {
        name,
        // Old clients read only this field.
        value: String::from_utf8(payload.to_vec()).unwrap_or_default(),
        error,
        kind: EventType::Put as i32,
        payload,
    }
}
