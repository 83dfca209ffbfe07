//! `meta_storagepb.MetaStorage`: a second gRPC interface to the etcd store. TiDB reads and watches resource groups through it.
//!
//! Errors of the store are returned in the response header. Only the leader serves `Get`, `Put` and `Delete`.

use futures::StreamExt;
use net::tenants::Caller;
use pd::Handle;
use pd::etcd::Changes;
use proto::meta_storagepb::meta_storage_server::MetaStorage;
use proto::meta_storagepb::*;
use proto::{etcdserverpb as etcd, mvccpb};
use tonic::codegen::BoxStream;
use tonic::{Request as Call, Response, Status};

use super::error::to_status;
use crate::access::checked;
use crate::etcd::local;

type Outcome<T> = Result<Response<T>, Status>;

#[derive(Clone)]
pub(super) struct MetaStorageService(pub Handle);

#[tonic::async_trait]
impl MetaStorage for MetaStorageService {
    async fn get(&self, call: Call<GetRequest>) -> Outcome<GetResponse> {
        let request = checked(call)?;
        self.check_cluster(request.header)?;
        let range = etcd::RangeRequest {
            key: request.key,
            range_end: request.range_end,
            limit: request.limit,
            revision: request.revision,
            ..etcd::RangeRequest::default()
        };
        let (found, error) = split(local::range(&self.0, range).await)?;
        Ok(Response::new(GetResponse {
            header: self.header(local::revision(found.header), error),
            kvs: found.kvs.into_iter().map(pair).collect(),
            more: found.more,
            count: found.count,
        }))
    }

    async fn put(&self, call: Call<PutRequest>) -> Outcome<PutResponse> {
        let (caller, request) = (Caller::of(&call), checked(call)?);
        self.check_cluster(request.header)?;
        let put = etcd::PutRequest {
            key: request.key,
            value: request.value,
            lease: request.lease,
            prev_kv: request.prev_kv,
            ..etcd::PutRequest::default()
        };
        let (done, error) = split(local::put(&self.0, &caller, put).await)?;
        Ok(Response::new(PutResponse {
            header: self.header(local::revision(done.header), error),
            prev_kv: done.prev_kv.map(pair),
        }))
    }

    async fn delete(&self, call: Call<DeleteRequest>) -> Outcome<DeleteResponse> {
        let request = checked(call)?;
        self.check_cluster(request.header)?;
        let delete = etcd::DeleteRangeRequest {
            key: request.key,
            range_end: request.range_end,
            prev_kv: request.prev_kv,
        };
        let (done, error) = split(local::delete(&self.0, delete).await)?;
        Ok(Response::new(DeleteResponse {
            header: self.header(local::revision(done.header), error),
            deleted: done.deleted,
            prev_kvs: done.prev_kvs.into_iter().map(pair).collect(),
        }))
    }

    async fn watch(&self, call: Call<WatchRequest>) -> Outcome<BoxStream<WatchResponse>> {
        let request = checked(call)?;
        self.check_cluster(request.header)?;
        let range = (&request.key, &request.range_end);
        let changes = local::watch(&self.0, range, request.start_revision, request.prev_kv).await;
        let service = self.clone();
        let responses = changes
            .map_err(to_status)?
            .map(move |changes| changes.map(|changes| service.watch_response(changes)).map_err(to_status));
        Ok(Response::new(Box::pin(responses)))
    }
}

impl MetaStorageService {
    /// The Go client sends no header, so only a cluster id that is present is checked.
    fn check_cluster(&self, header: Option<RequestHeader>) -> Result<(), Status> {
        match header.map_or(0, |header| header.cluster_id) {
            0 => Ok(()),
            cluster_id => super::check_cluster_id(&self.0, cluster_id),
        }
    }

    fn header(&self, revision: i64, error: Option<pd::etcd::Error>) -> Option<ResponseHeader> {
        let error = error.map(|error| Error {
            r#type: match error {
                pd::etcd::Error::Compacted => ErrorType::DataCompacted,
                _ => ErrorType::Unknown,
            } as i32,
            message: error.to_string(),
        });
        Some(ResponseHeader {
            cluster_id: self.0.cluster().0,
            error,
            revision,
        })
    }

    fn watch_response(&self, changes: Changes) -> WatchResponse {
        let event = |event: mvccpb::Event| Event {
            r#type: event.r#type,
            kv: event.kv.map(pair),
            prev_kv: event.prev_kv.map(pair),
        };
        let error = changes.compacted.map(|_| pd::etcd::Error::Compacted);
        WatchResponse {
            header: self.header(changes.revision, error),
            compact_revision: changes.compacted.unwrap_or(0),
            events: changes.events.into_iter().map(event).collect(),
        }
    }
}

/// Separates the store's errors, which belong in the header, from those that make the client look for the leader.
fn split<T: Default>(outcome: Result<T, pd::Error>) -> Result<(T, Option<pd::etcd::Error>), Status> {
    match outcome {
        Ok(response) => Ok((response, None)),
        Err(pd::Error::Etcd(error)) => Ok((T::default(), Some(error))),
        Err(error) => Err(to_status(error)),
    }
}

fn pair(pair: mvccpb::KeyValue) -> KeyValue {
    KeyValue {
        key: pair.key,
        create_revision: pair.create_revision,
        mod_revision: pair.mod_revision,
        version: pair.version,
        value: pair.value,
        lease: pair.lease,
    }
}
