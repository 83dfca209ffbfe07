//! `resource_manager.ResourceManager`: TiDB's resource groups and their token buckets.
//!
//! A group's settings are a protobuf value in the etcd store, under the key where clients watch for changes. The group `default`
//! exists without a key and is unlimited until it is modified. Token buckets ([`pd::tokens`]) and consumption are in the leader's
//! memory.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::MonoTime;
use base::metrics::float_counter;
use futures::StreamExt;
use net::tenants::Caller;
use parking_lot::Mutex;
use pd::Handle;
use pd::tokens::{GroupTokens, effective_limit};
use prometheus::Counter;
use prost::Message;
use proto::NULL_KEYSPACE;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use proto::resource_manager::resource_manager_server::ResourceManager;
use proto::resource_manager::*;
use tonic::codegen::BoxStream;
use tonic::{Request as Call, Response, Status, Streaming};

use super::error::to_status;
use crate::access::{self, checked};
use crate::etcd::local;

type Outcome<T> = Result<Response<T>, Status>;

const DEFAULT_GROUP: &str = "default";
/// TiDB shows this fill rate as `UNLIMITED`.
const UNLIMITED_RATE: u64 = i32::MAX as u64;
const MEDIUM_PRIORITY: u32 = 8;
const PRIORITY_MAX: u32 = 16;
const NAME_BYTES_MAX: usize = 32;
const GROUP_BYTES_MAX: usize = 4096;
/// Groups in one token request, and groups whose usage is kept in memory.
const GROUPS_MAX: usize = 16_384;
const PERIOD_MS_MIN: u64 = 1_000;
const PERIOD_MS_MAX: u64 = 60_000;
const SUCCESS: &str = "Success!";

static READ_UNITS: LazyLock<Counter> = LazyLock::new(|| {
    float_counter(
        "resource_manager_resource_unit_read_request_unit_sum",
        "Request units that all resource groups used for reads, under the name that TiDB's CALIBRATE RESOURCE queries.",
    )
});

static WRITE_UNITS: LazyLock<Counter> = LazyLock::new(|| {
    float_counter(
        "resource_manager_resource_unit_write_request_unit_sum",
        "Request units that all resource groups used for writes, under the name that TiDB's CALIBRATE RESOURCE queries.",
    )
});

#[derive(Clone)]
pub(super) struct ResourceGroups {
    handle: Handle,
    /// By the group's etcd key.
    usage: Arc<Mutex<HashMap<String, Usage>>>,
}

#[derive(Default)]
struct Usage {
    bucket: GroupTokens,
    consumed: Consumption,
}

#[tonic::async_trait]
impl ResourceManager for ResourceGroups {
    async fn list_resource_groups(&self, call: Call<ListResourceGroupsRequest>) -> Outcome<ListResourceGroupsResponse> {
        let request = checked(call)?;
        let stored = local::range(&self.handle, local::prefix_range(key(request.keyspace_id, ""))).await;
        let stored = stored.map_err(to_status)?.kvs;
        let mut groups: Vec<ResourceGroup> = stored.iter().filter_map(|pair| decode(&pair.value)).collect();
        if !groups.iter().any(|group| group.name == DEFAULT_GROUP) {
            groups.push(default_group(request.keyspace_id));
        }
        groups.sort_by(|a, b| a.name.cmp(&b.name));
        if request.with_ru_stats {
            groups.iter_mut().for_each(|group| self.add_stats(group));
        }
        Ok(Response::new(ListResourceGroupsResponse { error: None, groups }))
    }

    async fn get_resource_group(&self, call: Call<GetResourceGroupRequest>) -> Outcome<GetResourceGroupResponse> {
        let request = checked(call)?;
        let mut group = self.find(request.keyspace_id, &request.resource_group_name).await?;
        if let Some(group) = group.as_mut().filter(|_| request.with_ru_stats) {
            self.add_stats(group);
        }
        let error = group.is_none().then(|| not_found(&request.resource_group_name));
        Ok(Response::new(GetResourceGroupResponse { error, group }))
    }

    /// Replaces a group of the same name, because TiDB repeats the call when it retries a DDL job.
    async fn add_resource_group(&self, call: Call<PutResourceGroupRequest>) -> Outcome<PutResourceGroupResponse> {
        self.put(call.into_inner().group.unwrap_or_default(), false).await
    }

    async fn modify_resource_group(&self, call: Call<PutResourceGroupRequest>) -> Outcome<PutResourceGroupResponse> {
        let group = call.into_inner().group.unwrap_or_default();
        let must_exist = group.name != DEFAULT_GROUP;
        self.put(group, must_exist).await
    }

    /// Succeeds if the group does not exist, for the same reason.
    async fn delete_resource_group(&self, call: Call<DeleteResourceGroupRequest>) -> Outcome<DeleteResourceGroupResponse> {
        let request = call.into_inner();
        if request.resource_group_name == DEFAULT_GROUP {
            let message = "the default resource group cannot be deleted".to_owned();
            return Ok(Response::new(DeleteResourceGroupResponse {
                error: Some(Error { message }),
                body: String::new(),
            }));
        }
        let key = key(request.keyspace_id, &request.resource_group_name);
        let delete = DeleteRangeRequest {
            key: key.clone().into(),
            ..DeleteRangeRequest::default()
        };
        local::delete(&self.handle, delete).await.map_err(to_status)?;
        self.usage.lock().remove(&key);
        Ok(Response::new(DeleteResourceGroupResponse {
            error: None,
            body: SUCCESS.to_owned(),
        }))
    }

    async fn acquire_token_buckets(
        &self,
        call: Call<Streaming<TokenBucketsRequest>>,
    ) -> Outcome<BoxStream<TokenBucketsResponse>> {
        let (service, caller) = (self.clone(), Caller::of(&call));
        let responses = call.into_inner().then(move |request| {
            let request = request.and_then(|request| access::check(&caller, &request).map(|()| request));
            let service = service.clone();
            async move { service.acquire(request?).await }
        });
        Ok(Response::new(Box::pin(responses)))
    }
}

impl ResourceGroups {
    pub(super) fn new(handle: Handle) -> ResourceGroups {
        let usage = Arc::default();
        ResourceGroups { handle, usage }
    }

    async fn find(&self, keyspace: Option<KeyspaceIdValue>, name: &str) -> Result<Option<ResourceGroup>, Status> {
        let found = local::range(&self.handle, local::key_range(key(keyspace, name))).await;
        let stored = found.map_err(to_status)?.kvs.pop().and_then(|pair| decode(&pair.value));
        Ok(stored.or_else(|| (name == DEFAULT_GROUP).then(|| default_group(keyspace))))
    }

    async fn put(&self, mut group: ResourceGroup, must_exist: bool) -> Outcome<PutResourceGroupResponse> {
        let response = |error: Option<Error>| {
            let body = if error.is_none() { SUCCESS } else { "" }.to_owned();
            Ok(Response::new(PutResourceGroupResponse { error, body }))
        };
        group.ru_stats = None;
        if let Err(message) = check(&group) {
            return response(Some(Error { message }));
        }
        if (group.background_settings.as_ref()).is_some_and(|background| *background != BackgroundSettings::default()) {
            let message = "Ferrite does not throttle background tasks: set BACKGROUND = NULL".to_owned();
            return response(Some(Error { message }));
        }
        let put = PutRequest {
            key: key(group.keyspace_id, &group.name).into(),
            value: group.encode_to_vec().into(),
            ..PutRequest::default()
        };
        let exists = Compare {
            key: put.key.clone(),
            target: CompareTarget::Version as i32,
            result: CompareResult::Greater as i32,
            target_union: Some(TargetUnion::Version(0)),
            ..Compare::default()
        };
        let txn = TxnRequest {
            compare: must_exist.then_some(exists).into_iter().collect(),
            success: vec![RequestOp {
                request: Some(Op::RequestPut(put)),
            }],
            failure: Vec::new(),
        };
        let is_written = local::txn(&self.handle, txn).await.map_err(to_status)?.succeeded;
        response((!is_written).then(|| not_found(&group.name)))
    }

    /// Unknown groups are left out of the response. The Go client never completes a request whose response has an error.
    async fn acquire(&self, batch: TokenBucketsRequest) -> Result<TokenBucketsResponse, Status> {
        if batch.requests.len() > GROUPS_MAX {
            return Err(Status::invalid_argument(format!(
                "the request names {} resource groups; the limit is {GROUPS_MAX}",
                batch.requests.len()
            )));
        }
        let period = Duration::from_millis(batch.target_request_period_ms.clamp(PERIOD_MS_MIN, PERIOD_MS_MAX));
        let mut responses = Vec::new();
        for request in batch.requests {
            if let Some(group) = self.find(request.keyspace_id, &request.resource_group_name).await? {
                responses.extend(self.grant(&group, request, batch.client_unique_id, period));
            }
        }
        Ok(TokenBucketsResponse { error: None, responses })
    }

    /// Records the reported consumption. Returns `None` if the request only reports.
    fn grant(
        &self,
        group: &ResourceGroup,
        request: TokenBucketRequest,
        client: u64,
        period: Duration,
    ) -> Option<TokenBucketResponse> {
        let key = key(request.keyspace_id, &request.resource_group_name);
        let mut all = self.usage.lock();
        if all.len() >= GROUPS_MAX && !all.contains_key(&key) {
            all.clear();
        }
        let usage = all.entry(key).or_default();
        accumulate(
            &mut usage.consumed,
            &request.consumption_since_last_request.unwrap_or_default(),
        );
        let Some(token_bucket_request::Request::RuItems(items)) = request.request.filter(|_| !request.is_background) else {
            return None;
        };
        let limit = limit(group)?;
        let requested = items.request_r_u.iter().map(|item| item.value).sum();
        let grant = usage.bucket.acquire(MonoTime::now(), limit, client, requested, period);
        // The client adds the fill rate of a grant to the trickle, so it must be zero.
        let settings = TokenLimitSettings {
            burst_limit: effective_limit(*limit).burst_limit,
            ..TokenLimitSettings::default()
        };
        Some(TokenBucketResponse {
            resource_group_name: request.resource_group_name,
            keyspace_id: request.keyspace_id,
            granted_r_u_tokens: vec![GrantedRuTokenBucket {
                r#type: RequestUnitType::Ru as i32,
                granted_tokens: Some(TokenBucket {
                    settings: Some(settings),
                    tokens: grant.tokens,
                }),
                trickle_time_ms: grant.trickle.as_millis() as i64,
            }],
            granted_resource_tokens: Vec::new(),
        })
    }

    fn add_stats(&self, group: &mut ResourceGroup) {
        let usage = self.usage.lock();
        let usage = usage.get(&key(group.keyspace_id, &group.name));
        group.ru_stats = Some(usage.map(|usage| usage.consumed).unwrap_or_default());
    }
}

pub(crate) fn key(keyspace: Option<KeyspaceIdValue>, name: &str) -> String {
    match keyspace.map_or(NULL_KEYSPACE, |keyspace| keyspace.value) {
        NULL_KEYSPACE => format!("resource_group/settings/{name}"),
        id => format!("resource_group/keyspace/settings/{id}/{name}"),
    }
}

/// An etcd client can store anything under a group's key. Such a value is not a group.
fn decode(value: &[u8]) -> Option<ResourceGroup> {
    ResourceGroup::decode(value).ok().filter(|group| check(group).is_ok())
}

fn limit(group: &ResourceGroup) -> Option<&TokenLimitSettings> {
    group.r_u_settings.as_ref()?.r_u.as_ref()?.settings.as_ref()
}

fn check(group: &ResourceGroup) -> Result<(), String> {
    if group.name.is_empty() || group.name.len() > NAME_BYTES_MAX {
        return Err(format!("a resource group name must have 1 to {NAME_BYTES_MAX} bytes"));
    }
    let problem = if group.mode() != GroupMode::RuMode || limit(group).is_none_or(|limit| limit.fill_rate == 0) {
        "requires RU mode and a fill rate above zero".to_owned()
    } else if group.priority > PRIORITY_MAX {
        format!("has priority {}; the maximum is {PRIORITY_MAX}", group.priority)
    } else if group.encoded_len() > GROUP_BYTES_MAX {
        format!("exceeds {GROUP_BYTES_MAX} bytes")
    } else {
        return Ok(());
    };
    Err(format!("resource group `{}` {problem}", group.name))
}

fn default_group(keyspace_id: Option<KeyspaceIdValue>) -> ResourceGroup {
    let settings = TokenLimitSettings {
        fill_rate: UNLIMITED_RATE,
        burst_limit: -1,
        ..TokenLimitSettings::default()
    };
    let bucket = TokenBucket {
        settings: Some(settings),
        tokens: 0.0,
    };
    ResourceGroup {
        name: DEFAULT_GROUP.to_owned(),
        mode: GroupMode::RuMode as i32,
        r_u_settings: Some(GroupRequestUnitSettings { r_u: Some(bucket) }),
        priority: MEDIUM_PRIORITY,
        keyspace_id,
        ..ResourceGroup::default()
    }
}

fn not_found(name: &str) -> Error {
    // The Go client matches this text.
    let message = format!("resource group does not exist: {name}");
    Error { message }
}

/// Adds the request units in `report`, which is untrusted, to `total`.
fn accumulate(total: &mut Consumption, report: &Consumption) {
    for (counter, units) in [(&*READ_UNITS, report.r_r_u), (&*WRITE_UNITS, report.w_r_u)] {
        if units > 0.0 && (counter.get() + units).is_finite() {
            counter.inc_by(units);
        }
    }
    for (sum, units) in [
        (&mut total.r_r_u, report.r_r_u),
        (&mut total.w_r_u, report.w_r_u),
        (&mut total.tikv_r_u_v2, report.tikv_r_u_v2),
        (&mut total.tidb_r_u_v2, report.tidb_r_u_v2),
    ] {
        if units > 0.0 && (*sum + units).is_finite() {
            *sum += units;
        }
    }
}
