//! Translates a store's requests to PD's unary RPCs, and their responses to replies.

use std::sync::Arc;

use base::{ClockMap, ClusterLevel, RegionId};
use pd::{ClusterRequest, Liveness, RegionInfo, Reply, Request, StoreLimits, StoreView};
use proto::ferrite_clock::GetJumpsRequest;
use proto::ferrite_clock::clock_client::ClockClient;
use proto::ferrite_pd::WantedRegionsRequest;
use proto::ferrite_pd::failover_client::FailoverClient;
use proto::ferrite_tenant::tenants_client::TenantsClient;
use proto::metapb::Store;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::*;
use tonic::Status;
use tonic::transport::Channel;

use super::{Error, unsupported};

/// Why a request to the leader failed.
pub enum CallError {
    Header(proto::pdpb::Error),
    Status(Status),
}

impl From<Status> for CallError {
    fn from(status: Status) -> CallError {
        CallError::Status(status)
    }
}

pub fn of_header(error: proto::pdpb::Error) -> Error {
    match error.r#type() {
        ErrorType::AlreadyBootstrapped => Error::AlreadyBootstrapped,
        ErrorType::NotBootstrapped => Error::NotBootstrapped,
        ErrorType::StoreTombstone => Error::StoreTombstone,
        _ => Error::Rejected { reason: error.message },
    }
}

pub fn check(header: Option<ResponseHeader>) -> Result<(), CallError> {
    header
        .and_then(|header| header.error)
        .map_or(Ok(()), |error| Err(CallError::Header(error)))
}

/// Like [`call`], for TiKV's PD. The requests that only Ferrite's PD serves get the reply of a cluster without that feature. They
/// still make a round trip, from which a store knows that it reaches PD.
pub async fn call_tikv(channel: Channel, header: RequestHeader, request: Request) -> Result<Reply, CallError> {
    let reply = match request {
        Request::ClusterLevel => Reply::ClusterLevel(ClusterLevel::OLDEST),
        Request::ClockMap => Reply::Done,
        Request::Cluster(ClusterRequest::WantedRegions { .. }) => Reply::WantedRegions(Vec::new()),
        Request::Tenants(_) => Reply::TenantSync(Box::default()),
        other => return call(channel, header, other).await,
    };
    call(channel, header, Request::IsBootstrapped).await.map(|_| reply)
}

pub async fn call(channel: Channel, header: RequestHeader, request: Request) -> Result<Reply, CallError> {
    let (mut client, header) = (PdClient::new(channel.clone()), Some(header));
    match request {
        Request::IsBootstrapped => {
            let response = client.is_bootstrapped(IsBootstrappedRequest { header }).await?.into_inner();
            check(response.header).map(|()| Reply::Bootstrapped(response.bootstrapped))
        }
        Request::ClusterLevel => {
            let response = client.is_bootstrapped(IsBootstrappedRequest { header }).await?.into_inner();
            check(response.header).map(|()| Reply::ClusterLevel(response.ferrite_cluster_level.into()))
        }
        Request::SplitKeys => {
            let response = client.is_bootstrapped(IsBootstrappedRequest { header }).await?.into_inner();
            let (raw, txn) = (response.ferrite_split_keys, response.ferrite_split_txn_keys);
            check(response.header).map(|()| Reply::SplitKeys(pd::SplitKeys { raw, txn }))
        }
        Request::Bootstrap { store, regions } => {
            let mut regions = regions.into_iter();
            let (store, region) = (Some(store), regions.next());
            let request = BootstrapRequest {
                header,
                store,
                region,
                ferrite_regions: regions.collect(),
            };
            check(client.bootstrap(request).await?.into_inner().header).map(|()| Reply::Done)
        }
        Request::AllocIds { count } => {
            let count = u32::try_from(count).unwrap_or(u32::MAX);
            let response = client.alloc_id(AllocIdRequest { header, count }).await?.into_inner();
            // The response contains the last id of the range.
            check(response.header).map(|()| Reply::Ids {
                first: response.id + 1 - u64::from(count),
                count: count.into(),
            })
        }
        Request::PutStore(store) => {
            let request = PutStoreRequest {
                header,
                store: Some(store),
            };
            check(client.put_store(request).await?.into_inner().header).map(|()| Reply::Done)
        }
        Request::Cluster(ClusterRequest::StoreHeartbeat(stats)) => {
            let request = StoreHeartbeatRequest {
                header,
                stats: Some(stats),
                ..StoreHeartbeatRequest::default()
            };
            let response = client.store_heartbeat(request).await?.into_inner();
            unsupported::log_for_store(&response);
            let (own, max) = (response.ferrite_store_limit, response.ferrite_store_limit_max);
            check(response.header).map(|()| Reply::StoreLimits(StoreLimits { own, max }))
        }
        Request::Cluster(ClusterRequest::Store(id)) => {
            let response = client
                .get_store(GetStoreRequest { header, store_id: id.0 })
                .await?
                .into_inner();
            let view = view(response.store.unwrap_or_default(), response.stats);
            check(response.header).map(|()| Reply::Store(Box::new(view)))
        }
        Request::Cluster(ClusterRequest::AllStores) => {
            let request = GetAllStoresRequest {
                header,
                exclude_tombstone_stores: true,
            };
            let response = client.get_all_stores(request).await?.into_inner();
            let views = response.stores.into_iter().map(|store| view(store, None));
            check(response.header).map(|()| Reply::Stores(views.collect()))
        }
        Request::Cluster(ClusterRequest::Regions(lookups)) => {
            let mut found = Vec::new();
            for lookup in lookups {
                let header = header.clone();
                let response = match lookup {
                    pd::Lookup::Id(id) => {
                        let request = GetRegionByIdRequest {
                            header,
                            region_id: id.0,
                            need_buckets: false,
                        };
                        client.get_region_by_id(request).await?.into_inner()
                    }
                    pd::Lookup::Key(region_key) => {
                        let request = GetRegionRequest {
                            header,
                            region_key,
                            need_buckets: false,
                        };
                        client.get_region(request).await?.into_inner()
                    }
                    pd::Lookup::Previous(_) => unreachable!("stores look up regions by id or key"),
                };
                check(response.header)?;
                let info = |region| RegionInfo {
                    region,
                    leader: response.leader.unwrap_or_default(),
                    ..RegionInfo::default()
                };
                found.push(response.region.map(info).map(Arc::new));
            }
            Ok(Reply::Regions(found))
        }
        Request::Cluster(ClusterRequest::WantedRegions { store, leaders }) => {
            let request = WantedRegionsRequest {
                cluster_id: header.map_or(0, |header| header.cluster_id),
                store_id: store.0,
                leader_store_ids: leaders.iter().map(|store| store.0).collect(),
            };
            let response = FailoverClient::new(channel).get_wanted_regions(request).await?.into_inner();
            Ok(Reply::WantedRegions(response.region_ids.into_iter().map(RegionId).collect()))
        }
        Request::ClockMap => {
            let response = ClockClient::new(channel)
                .get_jumps(GetJumpsRequest { header })
                .await?
                .into_inner();
            check(response.header)?;
            Ok(Reply::ClockMap(ClockMap::new(pd::tso::decode_jumps(&response.jumps))))
        }
        Request::Gc(pd::GcRequest::DistinctSafePoints) => {
            let request = GetAllKeyspacesGcStatesRequest {
                header: header.clone(),
                ferrite_only_distinct: true,
            };
            let mut all = proto::ferrite_raft::SafePoints::default();
            match client
                .get_all_keyspaces_gc_states(request)
                .await
                .map(|response| response.into_inner())
            {
                Ok(response) => {
                    check(response.header)?;
                    for state in response.gc_states {
                        match state.keyspace_scope.filter(|_| state.is_keyspace_level_gc) {
                            Some(scope) => _ = all.keyspaces.insert(scope.keyspace_id, state.gc_safe_point),
                            None => all.shared = all.shared.max(state.gc_safe_point),
                        }
                    }
                }
                // TiKV's PD before version 9.
                Err(status) if status.code() == tonic::Code::Unimplemented => {
                    let response = client.get_gc_safe_point(GetGcSafePointRequest { header }).await?.into_inner();
                    check(response.header)?;
                    all.shared = response.safe_point;
                }
                Err(status) => return Err(status.into()),
            }
            Ok(Reply::SafePoints(all))
        }
        Request::Tenants(pd::TenantRequest::Sync(report)) => {
            let response = TenantsClient::new(channel).sync(report).await?;
            Ok(Reply::TenantSync(Box::new(response.into_inner())))
        }
        other => unreachable!("stores do not send {other:?}"),
    }
}

/// Builds a view from the store fields that a response contains.
fn view(store: Store, stats: Option<StoreStats>) -> StoreView {
    StoreView {
        store,
        stats,
        liveness: Liveness::Up,
        load: Default::default(),
    }
}
