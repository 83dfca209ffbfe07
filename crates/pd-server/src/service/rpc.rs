//! The RPCs of `pdpb.PD`. Each method converts a request for `pd`, and converts its reply.

use std::sync::Arc;

use base::{RegionId, StoreId, Ts};
use futures::StreamExt;
use net::tenants::Caller;
use pd::{ClusterRequest, KeyRange, Lookup, RegionInfo, Reply, Request};
use proto::metapb;
use proto::pdpb::pd_server::Pd;
use proto::pdpb::*;
use tonic::codegen::BoxStream;
use tonic::{Request as Call, Response, Status, Streaming};

use super::convert::{found, hide_down_peers, in_lists, members};
use super::gc::{gc_states, scope_of, scope_of_id};
use super::operators::{operator_kind, operator_status, percentage};
use super::tso::{self, timestamp};
use super::txn_view::Client;
use super::{PdService, ask, error, gc, global_config};
use crate::access::checked;

/// The most concurrent requests per stream. Responses keep their order, and further requests wait in the stream's window.
const STREAM_PIPELINE: usize = 32;
const PAGE_REGIONS_MAX: usize = 1024;

type Outcome<T> = Result<Response<T>, Status>;

/// Panics, because each request has exactly one reply type.
pub(super) fn mismatch(reply: Reply) -> ! {
    unreachable!("unexpected reply type: {reply:?}")
}

macro_rules! fill {
    ($pattern:pat => $answer:expr) => {
        |reply: Reply| match reply {
            $pattern => $answer,
            other => mismatch(other),
        }
    };
}

#[tonic::async_trait]
impl Pd for PdService {
    async fn get_members(&self, _: Call<GetMembersRequest>) -> Outcome<GetMembersResponse> {
        self.answer_unchecked(
            Request::Members,
            fill!(Reply::Members { all, leader } => members(all, leader)),
        )
        .await
    }

    async fn get_cluster_info(&self, _: Call<GetClusterInfoRequest>) -> Outcome<GetClusterInfoResponse> {
        if !self.handle.cluster().is_some() {
            return Err(error::to_status(pd::Error::NotLeader));
        }
        let service_modes = vec![ServiceMode::PdSvcMode as i32];
        Ok(Response::new(GetClusterInfoResponse {
            header: Some(self.header(None)),
            service_modes,
            tso_urls: Vec::new(),
        }))
    }

    async fn tso(&self, call: Call<Streaming<TsoRequest>>) -> Outcome<BoxStream<TsoResponse>> {
        let (handle, client) = (self.handle.clone(), Client::of(&call));
        // One at a time, because the oracle nearly always replies on this thread.
        let answers = call.into_inner().then(move |request| {
            // Not when the stream opens: the raw Go client opens one too, and sends nothing.
            client.on_timestamp_request();
            let handle = handle.clone();
            async move { tso::timestamps(&handle, request?).await }
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn get_min_ts(&self, call: Call<GetMinTsRequest>) -> Outcome<GetMinTsResponse> {
        let GetMinTsRequest { header } = call.into_inner();
        let to_response =
            fill!(Reply::Timestamps { last, .. } => GetMinTsResponse { timestamp: Some(timestamp(last)), header: None });
        self.answer(header, Request::Tso { count: 1 }, to_response).await
    }

    async fn bootstrap(&self, call: Call<BootstrapRequest>) -> Outcome<BootstrapResponse> {
        let BootstrapRequest {
            header,
            store,
            region,
            ferrite_regions,
        } = call.into_inner();
        let regions = region.into_iter().chain(ferrite_regions).collect();
        let request = Request::Bootstrap {
            store: store.unwrap_or_default(),
            regions,
        };
        self.answer(header, request, fill!(Reply::Done => BootstrapResponse::default()))
            .await
    }

    async fn is_bootstrapped(&self, call: Call<IsBootstrappedRequest>) -> Outcome<IsBootstrappedResponse> {
        let IsBootstrappedRequest { header } = call.into_inner();
        self.check_cluster(header)?;
        let is_bootstrapped = ask(&self.handle, Request::IsBootstrapped).await;
        let plain = IsBootstrappedResponse {
            ferrite_cluster_level: self.handle.status().cluster_level.into(),
            ..IsBootstrappedResponse::default()
        };
        if is_bootstrapped != Ok(Reply::Bootstrapped(false)) {
            let to_response = fill!(Reply::Bootstrapped(bootstrapped) => IsBootstrappedResponse { bootstrapped, ..plain });
            return self.respond(is_bootstrapped.map(to_response));
        }
        let to_response = fill!(Reply::SplitKeys(keys) => {
            IsBootstrappedResponse { ferrite_split_keys: keys.raw, ferrite_split_txn_keys: keys.txn, ..plain }
        });
        self.answer_unchecked(Request::SplitKeys, to_response).await
    }

    async fn alloc_id(&self, call: Call<AllocIdRequest>) -> Outcome<AllocIdResponse> {
        let AllocIdRequest { header, count } = call.into_inner();
        let to_response = fill!(Reply::Ids { first, count } => {
            AllocIdResponse { id: first + count - 1, count: count as u32, header: None }
        });
        // TiKV's clients may send no count, which means one.
        self.answer(
            header,
            Request::AllocIds {
                count: count.max(1).into(),
            },
            to_response,
        )
        .await
    }

    /// Always returns false, because recovery from volume snapshots is not supported.
    async fn is_snapshot_recovering(&self, call: Call<IsSnapshotRecoveringRequest>) -> Outcome<IsSnapshotRecoveringResponse> {
        self.check_cluster(call.into_inner().header)?;
        Ok(Response::new(IsSnapshotRecoveringResponse {
            header: Some(self.header(None)),
            marked: false,
        }))
    }

    async fn get_store(&self, call: Call<GetStoreRequest>) -> Outcome<GetStoreResponse> {
        let GetStoreRequest { header, store_id } = call.into_inner();
        super::stores::wait_for_addresses(&self.handle, header.as_ref(), Some(store_id)).await?;
        let to_response = fill!(Reply::Store(view) => {
            GetStoreResponse { store: Some(super::stores::to_wire(view.store)), stats: view.stats, header: None }
        });
        self.answer(header, ClusterRequest::Store(StoreId(store_id)), to_response)
            .await
    }

    async fn put_store(&self, call: Call<PutStoreRequest>) -> Outcome<PutStoreResponse> {
        let PutStoreRequest { header, store } = call.into_inner();
        let request = Request::PutStore(store.unwrap_or_default());
        self.answer(header, request, fill!(Reply::Done => PutStoreResponse::default()))
            .await
    }

    async fn get_all_stores(&self, call: Call<GetAllStoresRequest>) -> Outcome<GetAllStoresResponse> {
        let GetAllStoresRequest {
            header,
            exclude_tombstone_stores,
        } = call.into_inner();
        super::stores::wait_for_addresses(&self.handle, header.as_ref(), None).await?;
        let to_response = fill!(Reply::Stores(views) => {
            let stores = views.into_iter().map(|view| super::stores::to_wire(view.store));
            let is_listed = |store: &metapb::Store| !(exclude_tombstone_stores && store.state() == metapb::StoreState::Tombstone);
            GetAllStoresResponse { stores: stores.filter(is_listed).collect(), header: None }
        });
        self.answer(header, ClusterRequest::AllStores, to_response).await
    }

    async fn store_heartbeat(&self, call: Call<StoreHeartbeatRequest>) -> Outcome<StoreHeartbeatResponse> {
        let StoreHeartbeatRequest { header, stats, .. } = call.into_inner();
        let to_response = fill!(Reply::StoreLimits(limits) => StoreHeartbeatResponse {
            cluster_version: crate::tikv_version::get().to_owned(),
            ferrite_store_limit: limits.own,
            ferrite_store_limit_max: limits.max,
            ..StoreHeartbeatResponse::default()
        });
        self.answer(header, ClusterRequest::StoreHeartbeat(stats.unwrap_or_default()), to_response)
            .await
    }

    async fn region_heartbeat(
        &self,
        call: Call<Streaming<RegionHeartbeatRequest>>,
    ) -> Outcome<BoxStream<RegionHeartbeatResponse>> {
        Ok(Response::new(self.heartbeat_stream(call.into_inner())))
    }

    async fn get_region(&self, call: Call<GetRegionRequest>) -> Outcome<GetRegionResponse> {
        let viewer = self.viewer(&call);
        let GetRegionRequest { header, region_key, .. } = call.into_inner();
        self.region(&viewer, header, Lookup::Key(region_key)).await
    }

    async fn get_prev_region(&self, call: Call<GetRegionRequest>) -> Outcome<GetRegionResponse> {
        let viewer = self.viewer(&call);
        let GetRegionRequest { header, region_key, .. } = call.into_inner();
        self.region(&viewer, header, Lookup::Previous(region_key)).await
    }

    async fn get_region_by_id(&self, call: Call<GetRegionByIdRequest>) -> Outcome<GetRegionResponse> {
        let viewer = self.viewer(&call);
        let GetRegionByIdRequest { header, region_id, .. } = call.into_inner();
        self.region(&viewer, header, Lookup::Id(RegionId(region_id))).await
    }

    async fn query_region(&self, call: Call<Streaming<QueryRegionRequest>>) -> Outcome<BoxStream<QueryRegionResponse>> {
        let (service, viewer) = (self.clone(), self.viewer(&call));
        let answers = call.into_inner().map(move |request| {
            let (service, viewer) = (service.clone(), viewer.clone());
            async move { service.query(&viewer, request?).await }
        });
        let answers = crate::offload::stream(answers.buffered(STREAM_PIPELINE), 1);
        Ok(Response::new(Box::pin(answers)))
    }

    async fn scan_regions(&self, call: Call<ScanRegionsRequest>) -> Outcome<ScanRegionsResponse> {
        let viewer = self.viewer(&call);
        let ScanRegionsRequest {
            header,
            start_key,
            limit,
            end_key,
            ferrite_is_paged: is_paged,
        } = call.into_inner();
        let ranges = vec![KeyRange {
            start: start_key,
            end: end_key,
        }];
        self.check_cluster(header.clone())?;
        let limit = if is_paged { Some(paged_limit(limit)) } else { limit_of(limit) };
        let found = viewer.client.scan(&viewer.regions, header.as_ref(), ranges, limit, false);
        self.respond(found.await.map(|infos| {
            let mut regions = if is_paged { first_page(&infos) } else { regions(&infos) };
            // Of the clients that call this, only PD's Go client sets a caller id.
            if header.as_ref().is_some_and(|header| !header.caller_id.is_empty()) {
                regions.iter_mut().for_each(hide_down_peers);
            }
            let (region_metas, leaders) = in_lists(&regions);
            ScanRegionsResponse {
                ferrite_has_more: regions.len() < infos.len(),
                region_metas,
                leaders,
                regions,
                header: None,
            }
        }))
    }

    async fn batch_scan_regions(&self, call: Call<BatchScanRegionsRequest>) -> Outcome<BatchScanRegionsResponse> {
        let viewer = self.viewer(&call);
        let BatchScanRegionsRequest {
            header,
            ranges,
            limit,
            contain_all_key_range,
            ..
        } = call.into_inner();
        let ranges = ranges
            .into_iter()
            .map(|range| pd::KeyRange {
                start: range.start_key,
                end: range.end_key,
            })
            .collect();
        self.check_cluster(header.clone())?;
        let found = viewer.client.scan(
            &viewer.regions,
            header.as_ref(),
            ranges,
            limit_of(limit),
            contain_all_key_range,
        );
        // Ferrite's clients only fill their cache with this, and look up what is missing.
        let is_paged = !contain_all_key_range
            && header
                .as_ref()
                .is_some_and(|header| header.caller_component == proto::CLIENT_COMPONENT);
        self.respond(found.await.map(|infos| BatchScanRegionsResponse {
            regions: if is_paged { first_page(&infos) } else { regions(&infos) },
            header: None,
        }))
    }

    async fn get_cluster_config(&self, call: Call<GetClusterConfigRequest>) -> Outcome<GetClusterConfigResponse> {
        let GetClusterConfigRequest { header } = call.into_inner();
        let id = self.handle.cluster().0;
        let to_response = fill!(Reply::MaxPeerCount(max_peer_count) => {
            GetClusterConfigResponse { cluster: Some(metapb::Cluster { id, max_peer_count }), header: None }
        });
        self.answer(header, ClusterRequest::MaxPeerCount, to_response).await
    }

    async fn put_cluster_config(&self, call: Call<PutClusterConfigRequest>) -> Outcome<PutClusterConfigResponse> {
        let PutClusterConfigRequest { header, cluster } = call.into_inner();
        let request = ClusterRequest::PutMaxPeerCount(cluster.unwrap_or_default().max_peer_count);
        self.answer(header, request, fill!(Reply::Done => PutClusterConfigResponse::default()))
            .await
    }

    /// The lowest of all scopes, because stores that predate keyspace-level GC apply it to every key.
    async fn get_gc_safe_point(&self, call: Call<GetGcSafePointRequest>) -> Outcome<GetGcSafePointResponse> {
        self.check_cluster(call.into_inner().header)?;
        self.respond(gc_states(&self.handle).await.map(|states| GetGcSafePointResponse {
            safe_point: states.lowest_gc_safe_point().0,
            header: None,
        }))
    }

    async fn update_gc_safe_point(&self, call: Call<UpdateGcSafePointRequest>) -> Outcome<UpdateGcSafePointResponse> {
        let caller = Caller::of(&call);
        let UpdateGcSafePointRequest { header, safe_point } = checked(call)?;
        self.check_cluster(header)?;
        let reached = self.update_gc(&caller, None, Ts(safe_point)).await;
        self.respond(reached.map(|ts| UpdateGcSafePointResponse {
            new_safe_point: ts.0,
            header: None,
        }))
    }

    async fn update_service_gc_safe_point(
        &self,
        call: Call<UpdateServiceGcSafePointRequest>,
    ) -> Outcome<UpdateServiceGcSafePointResponse> {
        let (caller, request) = (Caller::of(&call), checked(call)?);
        self.check_cluster(request.header)?;
        let lowest = self
            .put_service(&caller, None, &request.service_id, Ts(request.safe_point), request.ttl)
            .await;
        self.respond(lowest.map(|lowest| UpdateServiceGcSafePointResponse {
            service_id: lowest.service.into(),
            ttl: lowest.ttl_seconds,
            min_safe_point: lowest.ts.0,
            header: None,
        }))
    }

    async fn get_gc_safe_point_v2(&self, call: Call<GetGcSafePointV2Request>) -> Outcome<GetGcSafePointV2Response> {
        let GetGcSafePointV2Request { header, keyspace_id } = checked(call)?;
        self.check_cluster(header)?;
        self.respond(gc_states(&self.handle).await.map(|states| GetGcSafePointV2Response {
            safe_point: states.of(scope_of_id(keyspace_id)).gc_safe_point.0,
            header: None,
        }))
    }

    async fn update_gc_safe_point_v2(&self, call: Call<UpdateGcSafePointV2Request>) -> Outcome<UpdateGcSafePointV2Response> {
        let (caller, request) = (Caller::of(&call), checked(call)?);
        self.check_cluster(request.header)?;
        let reached = self
            .update_gc(&caller, scope_of_id(request.keyspace_id), Ts(request.safe_point))
            .await;
        self.respond(reached.map(|ts| UpdateGcSafePointV2Response {
            new_safe_point: ts.0,
            header: None,
        }))
    }

    async fn update_service_safe_point_v2(
        &self,
        call: Call<UpdateServiceSafePointV2Request>,
    ) -> Outcome<UpdateServiceSafePointV2Response> {
        let (caller, request) = (Caller::of(&call), checked(call)?);
        self.check_cluster(request.header)?;
        let scope = scope_of_id(request.keyspace_id);
        let lowest = self
            .put_service(&caller, scope, &request.service_id, Ts(request.safe_point), request.ttl)
            .await;
        self.respond(lowest.map(|lowest| UpdateServiceSafePointV2Response {
            service_id: lowest.service.into(),
            ttl: lowest.ttl_seconds,
            min_safe_point: lowest.ts.0,
            header: None,
        }))
    }

    async fn get_all_gc_safe_point_v2(&self, call: Call<GetAllGcSafePointV2Request>) -> Outcome<GetAllGcSafePointV2Response> {
        let caller = Caller::of(&call);
        self.check_cluster(call.into_inner().header)?;
        self.respond(self.gc_states_for(&caller).await.map(|states| GetAllGcSafePointV2Response {
            gc_safe_points: gc::all_safe_points(&states),
            ..GetAllGcSafePointV2Response::default()
        }))
    }

    async fn advance_gc_safe_point(&self, call: Call<AdvanceGcSafePointRequest>) -> Outcome<AdvanceGcSafePointResponse> {
        let request = checked(call)?;
        self.check_cluster(request.header)?;
        self.respond(self.advance_gc(scope_of(request.keyspace_scope), Ts(request.target)).await)
    }

    async fn advance_txn_safe_point(&self, call: Call<AdvanceTxnSafePointRequest>) -> Outcome<AdvanceTxnSafePointResponse> {
        let (caller, request) = (Caller::of(&call), checked(call)?);
        self.check_cluster(request.header)?;
        let (scope, target) = (scope_of(request.keyspace_scope), Ts(request.target));
        let moved = self.advance_txn_for(&caller, scope, target, request.ferrite_once).await;
        self.respond(moved.map(|moved| AdvanceTxnSafePointResponse {
            old_txn_safe_point: moved.old.0,
            new_txn_safe_point: moved.new.0,
            blocker_description: moved.blocker,
            header: None,
        }))
    }

    async fn set_gc_barrier(&self, call: Call<SetGcBarrierRequest>) -> Outcome<SetGcBarrierResponse> {
        let caller = Caller::of(&call);
        let SetGcBarrierRequest {
            header,
            keyspace_scope,
            barrier_id,
            barrier_ts,
            ttl_seconds,
        } = checked(call)?;
        self.check_cluster(header)?;
        let set = self
            .put_barrier(
                &caller,
                scope_of(keyspace_scope),
                barrier_id.clone(),
                Ts(barrier_ts),
                ttl_seconds,
            )
            .await;
        let new_barrier_info = Some(GcBarrierInfo {
            barrier_id,
            barrier_ts,
            ttl_seconds,
        });
        self.respond(set.map(|()| SetGcBarrierResponse {
            new_barrier_info,
            header: None,
        }))
    }

    async fn delete_gc_barrier(&self, call: Call<DeleteGcBarrierRequest>) -> Outcome<DeleteGcBarrierResponse> {
        let (caller, request) = (Caller::of(&call), checked(call)?);
        self.check_cluster(request.header)?;
        let deleted = self
            .delete_barrier(&caller, scope_of(request.keyspace_scope), request.barrier_id)
            .await;
        self.respond(deleted.map(|deleted| DeleteGcBarrierResponse {
            deleted_barrier_info: deleted.map(|pin| gc::barrier(&pin, 0)),
            header: None,
        }))
    }

    async fn set_global_gc_barrier(&self, call: Call<SetGlobalGcBarrierRequest>) -> Outcome<SetGlobalGcBarrierResponse> {
        let caller = Caller::of(&call);
        let SetGlobalGcBarrierRequest {
            header,
            barrier_id,
            barrier_ts,
            ttl_seconds,
        } = checked(call)?;
        self.check_cluster(header)?;
        let set = self
            .put_barrier(&caller, None, gc::global_name(&barrier_id), Ts(barrier_ts), ttl_seconds)
            .await;
        let new_barrier_info = Some(GlobalGcBarrierInfo {
            barrier_id,
            barrier_ts,
            ttl_seconds,
        });
        self.respond(set.map(|()| SetGlobalGcBarrierResponse {
            new_barrier_info,
            header: None,
        }))
    }

    async fn delete_global_gc_barrier(&self, call: Call<DeleteGlobalGcBarrierRequest>) -> Outcome<DeleteGlobalGcBarrierResponse> {
        let caller = Caller::of(&call);
        let DeleteGlobalGcBarrierRequest { header, barrier_id } = checked(call)?;
        self.check_cluster(header)?;
        let deleted = self.delete_barrier(&caller, None, gc::global_name(&barrier_id)).await;
        self.respond(deleted.map(|deleted| DeleteGlobalGcBarrierResponse {
            deleted_barrier_info: deleted.map(|pin| gc::global_barrier(&pin, 0)),
            header: None,
        }))
    }

    async fn get_gc_state(&self, call: Call<GetGcStateRequest>) -> Outcome<GetGcStateResponse> {
        let caller = Caller::of(&call);
        let GetGcStateRequest { header, keyspace_scope } = checked(call)?;
        self.check_cluster(header)?;
        self.respond(self.gc_states_for(&caller).await.map(|states| GetGcStateResponse {
            gc_state: Some(gc::state(&states, scope_of(keyspace_scope))),
            header: None,
        }))
    }

    async fn get_all_keyspaces_gc_states(
        &self,
        call: Call<GetAllKeyspacesGcStatesRequest>,
    ) -> Outcome<GetAllKeyspacesGcStatesResponse> {
        let caller = Caller::of(&call);
        let request = call.into_inner();
        self.check_cluster(request.header)?;
        let states = self.gc_states_for(&caller).await;
        self.respond(states.map(|states| gc::all_states(states, request.ferrite_only_distinct)))
    }

    async fn get_external_timestamp(&self, call: Call<GetExternalTimestampRequest>) -> Outcome<GetExternalTimestampResponse> {
        let fill = fill!(Reply::ExternalTs(ts) => GetExternalTimestampResponse { timestamp: ts.0, header: None });
        self.answer(call.into_inner().header, ClusterRequest::ExternalTs, fill).await
    }

    async fn set_external_timestamp(&self, call: Call<SetExternalTimestampRequest>) -> Outcome<SetExternalTimestampResponse> {
        let SetExternalTimestampRequest { header, timestamp } = call.into_inner();
        self.check_cluster(header)?;
        let outcome = self.set_external_ts(Ts(timestamp)).await;
        self.respond(outcome.map(|()| SetExternalTimestampResponse::default()))
    }

    async fn store_global_config(&self, call: Call<StoreGlobalConfigRequest>) -> Outcome<StoreGlobalConfigResponse> {
        global_config::store(&self.handle, call.into_inner()).await.map(Response::new)
    }

    async fn load_global_config(&self, call: Call<LoadGlobalConfigRequest>) -> Outcome<LoadGlobalConfigResponse> {
        global_config::load(&self.handle, checked(call)?).await.map(Response::new)
    }

    async fn watch_global_config(&self, call: Call<WatchGlobalConfigRequest>) -> Outcome<BoxStream<WatchGlobalConfigResponse>> {
        global_config::watch(&self.handle, checked(call)?).await.map(Response::new)
    }

    /// Allocates the ids for the new regions and peers of a split.
    async fn ask_batch_split(&self, call: Call<AskBatchSplitRequest>) -> Outcome<AskBatchSplitResponse> {
        let AskBatchSplitRequest {
            header,
            region,
            split_count,
            ..
        } = call.into_inner();
        let peers = region.map_or(0, |region| region.peers.len()) as u64;
        let count = u64::from(split_count);
        if peers == 0 || count == 0 {
            return Err(Status::invalid_argument(
                "the request requires a region with peers and a split count",
            ));
        }
        let ids = |first: u64| {
            let each = move |at: u64| first + at * (1 + peers);
            let split = move |at| SplitId {
                new_region_id: each(at),
                new_peer_ids: (each(at) + 1..each(at + 1)).collect(),
            };
            (0..count).map(split).collect()
        };
        let to_response = fill!(Reply::Ids { first, .. } => AskBatchSplitResponse { ids: ids(first), header: None });
        let request = Request::AllocIds {
            count: count * (1 + peers),
        };
        self.answer(header, request, to_response).await
    }

    /// Does nothing, because the new regions send their own heartbeats.
    async fn report_batch_split(&self, call: Call<ReportBatchSplitRequest>) -> Outcome<ReportBatchSplitResponse> {
        self.check_cluster(call.into_inner().header)?;
        let header = Some(self.header(None));
        Ok(Response::new(ReportBatchSplitResponse { header }))
    }

    async fn report_split(&self, call: Call<ReportSplitRequest>) -> Outcome<ReportSplitResponse> {
        self.check_cluster(call.into_inner().header)?;
        let header = Some(self.header(None));
        Ok(Response::new(ReportSplitResponse { header }))
    }

    /// Waits a few seconds at most for the splits.
    async fn split_regions(&self, call: Call<SplitRegionsRequest>) -> Outcome<SplitRegionsResponse> {
        let SplitRegionsRequest { header, split_keys, .. } = checked(call)?;
        self.check_cluster(header)?;
        Ok(Response::new(match self.split_at(&split_keys).await {
            Ok(regions_id) => SplitRegionsResponse {
                header: Some(self.header(None)),
                finished_percentage: percentage(regions_id.len(), split_keys.len()),
                regions_id,
            },
            Err(error) => SplitRegionsResponse {
                header: Some(self.header(Some(error::to_wire(error)?))),
                ..SplitRegionsResponse::default()
            },
        }))
    }

    /// Responds once the target stores are chosen. `GetOperator` reports when the regions have moved.
    async fn scatter_region(&self, call: Call<ScatterRegionRequest>) -> Outcome<ScatterRegionResponse> {
        let caller = Caller::of(&call);
        let ScatterRegionRequest {
            header,
            region_id,
            regions_id,
            group,
            ..
        } = call.into_inner();
        // Older clients name a single region.
        let one = Some(region_id).filter(|id| *id != 0 && regions_id.is_empty());
        let regions: Vec<RegionId> = regions_id.into_iter().chain(one).map(RegionId).collect();
        self.check_may_scatter(caller, &regions).await?;
        let requested = regions.len();
        let to_response = fill!(Reply::Scattered { failed } => ScatterRegionResponse {
            finished_percentage: percentage(requested - failed.len(), requested),
            failed_regions_id: failed.into_iter().map(|region| region.0).collect(),
            header: None,
        });
        self.answer(header, ClusterRequest::Scatter { regions, group }, to_response)
            .await
    }

    async fn split_and_scatter_regions(
        &self,
        call: Call<SplitAndScatterRegionsRequest>,
    ) -> Outcome<SplitAndScatterRegionsResponse> {
        let SplitAndScatterRegionsRequest {
            header,
            split_keys,
            group,
            ..
        } = call.into_inner();
        self.check_cluster(header)?;
        let done = match self.split_at(&split_keys).await {
            Ok(regions_id) => self
                .scatter(&regions_id, group)
                .await
                .map(|scattered| (regions_id, scattered)),
            Err(error) => Err(error),
        };
        Ok(Response::new(match done {
            Ok((regions_id, scattered)) => SplitAndScatterRegionsResponse {
                header: Some(self.header(None)),
                split_finished_percentage: percentage(regions_id.len(), split_keys.len()),
                scatter_finished_percentage: percentage(scattered, regions_id.len()),
                regions_id,
            },
            Err(error) => SplitAndScatterRegionsResponse {
                header: Some(self.header(Some(error::to_wire(error)?))),
                ..SplitAndScatterRegionsResponse::default()
            },
        }))
    }

    /// Returns the region's running operator, or the result of its last one.
    async fn get_operator(&self, call: Call<GetOperatorRequest>) -> Outcome<GetOperatorResponse> {
        let GetOperatorRequest { header, region_id } = call.into_inner();
        let found = fill!(Reply::OperatorOf(found) => found);
        let mut operator = None;
        let answer = |reply| {
            operator = found(reply);
            GetOperatorResponse::default()
        };
        let answer = self
            .answer(header, ClusterRequest::OperatorOf(RegionId(region_id)), answer)
            .await?;
        if answer.get_ref().header.as_ref().is_some_and(|header| header.error.is_some()) {
            return Ok(answer);
        }
        let error = operator.is_none().then(|| Error {
            r#type: ErrorType::RegionNotFound as i32,
            message: "Not Found".to_owned(),
        });
        let header = Some(self.header(error));
        Ok(Response::new(match operator {
            None => GetOperatorResponse {
                header,
                ..GetOperatorResponse::default()
            },
            Some((kind, progress)) => GetOperatorResponse {
                header,
                region_id,
                desc: kind.name().into(),
                status: operator_status(progress) as i32,
                kind: operator_kind(kind).into(),
            },
        }))
    }
}

impl PdService {
    /// The external timestamp never decreases, so one from the future would block all later updates.
    async fn set_external_ts(&self, ts: Ts) -> Result<(), pd::Error> {
        let now = fill!(Reply::Timestamps { last, .. } => last)(ask(&self.handle, Request::Tso { count: 1 }).await?);
        if ts > now {
            let reason = format!("external timestamp {ts} is in the future: the current timestamp is {now}");
            return Err(pd::Error::Invalid { reason });
        }
        ask(&self.handle, ClusterRequest::SetExternalTs(ts)).await.map(drop)
    }
}

fn regions(infos: &[Arc<RegionInfo>]) -> Vec<Region> {
    infos.iter().map(|info| found!(info => Region)).collect()
}

fn first_page(infos: &[Arc<RegionInfo>]) -> Vec<Region> {
    let mut regions = infos.iter().take(PAGE_REGIONS_MAX).map(|info| found!(info => Region));
    proto::page::take(&mut regions, prost::Message::encoded_len)
}

/// One region beyond the page shows that there are more.
fn paged_limit(limit: i32) -> usize {
    limit_of(limit).unwrap_or(usize::MAX).min(PAGE_REGIONS_MAX + 1)
}

/// A limit of zero or less means none.
fn limit_of(limit: i32) -> Option<usize> {
    usize::try_from(limit).ok().filter(|&limit| limit > 0)
}
