//! Drives etcd's leader over one connection, with linearizable reads and etcd's own lock service.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::response_op::Response;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use tonic::Streaming;
use tonic::transport::Channel;

use super::Read;
use crate::interfaces::job::{Call, Input, Work};

const WINDOW_BYTES: u32 = 16 << 20;

#[derive(Clone)]
pub struct Member {
    channel: Channel,
    kv: KvClient<Channel>,
}

/// The requests of the lock service. Its `Unlock` takes the key that `Lock` has returned as the name.
#[derive(Clone, PartialEq, prost::Message)]
struct LockRequest {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(int64, tag = "2")]
    lease: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LockResponse {
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
}

impl Member {
    pub async fn connect(address: &str) -> Result<Member> {
        let endpoint = Channel::from_shared(format!("http://{address}"))?.initial_stream_window_size(WINDOW_BYTES);
        let channel = endpoint.initial_connection_window_size(WINDOW_BYTES).connect().await?;
        let kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        Ok(Member { channel, kv })
    }

    pub async fn run(mut self, work: Arc<Work>, caller: u64) -> Read {
        let (mut read, mut watch, mut lease) = (0, None, 0);
        match work.job.call {
            Call::Watch => watch = Some(self.watch(&work, 0).await?),
            Call::Expire | Call::Lock | Call::Guard => {
                let grant = LeaseGrantRequest { ttl: 3600, id: 0 };
                lease = LeaseClient::new(self.channel.clone())
                    .lease_grant(grant)
                    .await?
                    .into_inner()
                    .id;
            }
            _ => {}
        }
        for input in Vec::from_iter(work.inputs(caller)) {
            let Some(bytes) = self.call(&input, lease).await? else {
                return Ok(None);
            };
            read += bytes;
            if let Some(watch) = &mut watch {
                read += changes(watch, 1).await?;
            }
        }
        Ok(Some(read))
    }

    async fn call(&mut self, input: &Input<'_>, lease: i64) -> Read {
        let (job, key, end) = (&input.work.job, Bytes::from(input.key()), Bytes::from(input.work.end()));
        let (prefix, own) = (
            Bytes::from(job.prefix.clone()),
            PutRequest {
                lease,
                ..put(key.clone(), input.value())
            },
        );
        match job.call {
            Call::Get | Call::Entry | Call::Holder => return Ok(Some(size(&self.range(get(key)).await?))),
            Call::Many => {
                let gets = input.keys().into_iter().map(|key| Request::RequestRange(get(key.into())));
                let found = self
                    .txn(None, Vec::from_iter(gets))
                    .await?
                    .responses
                    .into_iter()
                    .map(|op| match op.response {
                        Some(Response::ResponseRange(range)) => size(&range),
                        _ => 0,
                    });
                return Ok(Some(found.sum()));
            }
            Call::Snapshot => {
                let (mut revision, mut read) = (0, 0);
                for key in input.keys() {
                    let found = self
                        .range(RangeRequest {
                            revision,
                            ..get(key.into())
                        })
                        .await?;
                    (read, revision) = (
                        read + size(&found),
                        found.header.context("a response has no header")?.revision,
                    );
                }
                return Ok(Some(read));
            }
            Call::Scan => {
                let scan = RangeRequest {
                    range_end: end,
                    limit: job.items as i64,
                    ..get(input.scan_start().into())
                };
                return Ok(Some(size(&self.range(scan).await?)));
            }
            Call::Put | Call::Expire | Call::Watch => _ = self.kv.put(own).await?,
            Call::Delete | Call::Insert => {
                self.txn(
                    (job.call == Call::Insert).then(|| unchanged(key.clone(), 0)),
                    vec![Request::RequestPut(own)],
                )
                .await?;
                self.kv
                    .delete_range(DeleteRangeRequest {
                        key,
                        ..Default::default()
                    })
                    .await?;
            }
            Call::Apply | Call::Fill | Call::Clear => {
                let puts = input
                    .pairs()
                    .into_iter()
                    .map(|(key, value)| Request::RequestPut(put(key.into(), value)));
                self.txn(Some(unchanged(end.clone(), 0)), Vec::from_iter(puts)).await?;
                if job.call == Call::Clear {
                    self.kv
                        .delete_range(DeleteRangeRequest {
                            key: prefix,
                            range_end: end,
                            prev_kv: false,
                        })
                        .await?;
                }
            }
            Call::Run => loop {
                let old = self.range(get(key.clone())).await?;
                let check = unchanged(key.clone(), old.kvs.first().map_or(0, |pair| pair.mod_revision));
                if self.txn(Some(check), vec![Request::RequestPut(own.clone())]).await?.succeeded {
                    return Ok(Some(size(&old)));
                }
            },
            Call::Lock | Call::Guard => {
                let name = self.lock("/v3lockpb.Lock/Lock", LockRequest { name: key, lease }).await?;
                if job.call == Call::Guard {
                    self.txn(Some(unchanged(end, 0)), vec![Request::RequestPut(put(prefix, input.value()))])
                        .await?;
                }
                self.lock("/v3lockpb.Lock/Unlock", LockRequest { name, lease: 0 }).await?;
            }
            Call::Backlog => {
                return Ok(Some(
                    changes(&mut self.watch(input.work, 1).await?, job.items as usize).await?,
                ));
            }
            _ => return Ok(None),
        }
        Ok(Some(0))
    }

    async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse> {
        Ok(self.kv.range(request).await?.into_inner())
    }

    async fn txn(&mut self, check: Option<Compare>, requests: Vec<Request>) -> Result<TxnResponse> {
        let success = Vec::from_iter(requests.into_iter().map(|request| RequestOp { request: Some(request) }));
        let request = TxnRequest {
            compare: Vec::from_iter(check),
            success,
            failure: Vec::new(),
        };
        Ok(self.kv.txn(request).await?.into_inner())
    }

    async fn lock(&mut self, path: &'static str, request: LockRequest) -> Result<Bytes> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await?;
        let codec = tonic_prost::ProstCodec::<_, LockResponse>::default();
        Ok(grpc
            .unary(tonic::Request::new(request), path.parse()?, codec)
            .await?
            .into_inner()
            .key)
    }

    async fn watch(&mut self, work: &Work, start_revision: i64) -> Result<Streaming<WatchResponse>> {
        let (key, range_end) = (work.job.prefix.clone().into(), work.end().into());
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision,
            ..Default::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let mut client = WatchClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut watch = client
            .watch(stream::iter([request]).chain(stream::pending()))
            .await?
            .into_inner();
        watch
            .message()
            .await?
            .filter(|first| first.created)
            .context("the watch was not created")?;
        Ok(watch)
    }
}

fn get(key: Bytes) -> RangeRequest {
    RangeRequest {
        key,
        ..Default::default()
    }
}

fn put(key: Bytes, value: Bytes) -> PutRequest {
    PutRequest {
        key,
        value,
        ..Default::default()
    }
}

/// An absent key has the revision 0.
fn unchanged(key: Bytes, revision: i64) -> Compare {
    let (target, target_union) = (CompareTarget::Mod.into(), Some(TargetUnion::ModRevision(revision)));
    Compare {
        key,
        target,
        target_union,
        ..Default::default()
    }
}

fn size(found: &RangeResponse) -> usize {
    found.kvs.iter().map(|pair| pair.value.len()).sum()
}

async fn changes(watch: &mut Streaming<WatchResponse>, count: usize) -> Result<usize> {
    let (mut seen, mut read) = (0, 0);
    while seen < count {
        let events = watch.message().await?.context("the watch has ended")?.events;
        seen += events.len();
        read += events
            .iter()
            .filter_map(|event| Some(event.kv.as_ref()?.value.len()))
            .sum::<usize>();
    }
    Ok(read)
}
