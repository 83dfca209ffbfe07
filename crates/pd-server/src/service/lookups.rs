//! Serves region lookups by key and by id, in the form that the caller needs.

use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId, runtime};
use net::tenants::Caller;
use pd::{Lookup, RegionInfo};
use proto::ferrite_tenant::Access;
use proto::pdpb::*;
use tonic::{Request as Call, Response, Status};

use super::PdService;
use super::convert::found;
use super::error::to_status;
use super::regions::Regions;
use super::txn_view::Client;

/// How long a key without a region is retried, and the pause between retries. Clients treat an empty result as final.
const GAP_WAIT: Duration = Duration::from_millis(200);
const GAP_PAUSE: Duration = Duration::from_millis(20);

/// What decides how a caller sees the regions.
#[derive(Clone)]
pub(super) struct Viewer {
    pub client: Arc<Client>,
    pub regions: Regions,
}

impl PdService {
    pub(super) fn viewer<T>(&self, call: &Call<T>) -> Viewer {
        let (client, regions) = (Client::of(call), Regions::new(&self.handle, Caller::of(call)));
        Viewer { client, regions }
    }

    pub(super) async fn region(
        &self,
        viewer: &Viewer,
        header: Option<RequestHeader>,
        lookup: Lookup,
    ) -> Result<Response<GetRegionResponse>, Status> {
        self.check_cluster(header.clone())?;
        let deadline = MonoTime::now() + GAP_WAIT;
        loop {
            let infos = viewer
                .client
                .find(&viewer.regions, header.as_ref(), vec![lookup.clone()])
                .await;
            let answer = self.respond(infos.map(|mut infos| match infos.pop().flatten() {
                Some(info) => found!(&info => GetRegionResponse),
                None => GetRegionResponse::default(),
            }))?;
            let found = answer.get_ref();
            let has_error = found.header.as_ref().is_some_and(|header| header.error.is_some());
            // After a split, part of the range has no region until both leaders have reported.
            let is_gap = found.region.is_none() && !has_error && matches!(lookup, Lookup::Key(_));
            if !is_gap || MonoTime::now() >= deadline {
                return Ok(answer);
            }
            runtime::sleep(GAP_PAUSE).await;
        }
    }

    pub(super) async fn query(&self, viewer: &Viewer, request: QueryRegionRequest) -> Result<QueryRegionResponse, Status> {
        let QueryRegionRequest {
            header,
            ids,
            keys,
            prev_keys,
            ..
        } = request;
        let (keys_len, prev_keys_len) = (keys.len(), prev_keys.len());
        let keys = keys.into_iter().map(Lookup::Key);
        let lookups = keys
            .chain(prev_keys.into_iter().map(Lookup::Previous))
            .chain(ids.into_iter().map(|id| Lookup::Id(RegionId(id))));
        let lookups: Vec<Lookup> = lookups.collect();
        self.check_cluster(header.clone())?;
        let infos = viewer.client.find(&viewer.regions, header.as_ref(), lookups).await;
        let response = infos.map(|infos| {
            let id = |info: &Option<Arc<RegionInfo>>| info.as_ref().map_or(0, |info| info.region.id);
            QueryRegionResponse {
                key_id_map: infos[..keys_len].iter().map(id).collect(),
                prev_key_id_map: infos[keys_len..keys_len + prev_keys_len].iter().map(id).collect(),
                regions_by_id: infos
                    .iter()
                    .flatten()
                    .map(|info| (info.region.id, found!(info => RegionResponse)))
                    .collect(),
                header: None,
            }
        });
        self.respond(response).map(Response::into_inner)
    }

    /// A tenant may scatter the regions that hold keys which it may write. An unknown region fails later.
    pub(super) async fn check_may_scatter(&self, caller: Caller, ids: &[RegionId]) -> Result<(), Status> {
        if !caller.is_tenant() {
            return Ok(());
        }
        let lookups = ids.iter().copied().map(Lookup::Id).collect();
        let found = Regions::new(&self.handle, Caller::default())
            .find(lookups)
            .await
            .map_err(to_status)?;
        caller.require("pdpb.PD/ScatterRegion", "scatter these regions", |rights| {
            let keys = rights.region_keys(Access::Write);
            let is_own = |info: &Arc<RegionInfo>| keys.overlaps(&info.region.start_key, &info.region.end_key);
            found.iter().all(|info| info.as_ref().is_none_or(is_own))
        })
    }
}
