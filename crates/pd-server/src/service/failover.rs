//! `ferrite_pd.Failover`: lists the regions of a failed store that clients are waiting for.

use base::StoreId;
use pd::{ClusterRequest, Reply};
use proto::ferrite_pd::failover_server::Failover;
use proto::ferrite_pd::{WantedRegions, WantedRegionsRequest};
use tonic::{Request as Call, Response, Status};

use super::rpc::mismatch;
use super::{PdService, ask, check_cluster_id, check_is_leader, error};

#[tonic::async_trait]
impl Failover for PdService {
    async fn get_wanted_regions(&self, call: Call<WantedRegionsRequest>) -> Result<Response<WantedRegions>, Status> {
        let request = call.into_inner();
        check_is_leader(&self.handle)?;
        check_cluster_id(&self.handle, request.cluster_id)?;
        let request = ClusterRequest::WantedRegions {
            store: StoreId(request.store_id),
            leaders: request.leader_store_ids.into_iter().map(StoreId).collect(),
        };
        let region_ids = match ask(&self.handle, request).await.map_err(error::to_status)? {
            Reply::WantedRegions(regions) => regions.into_iter().map(|region| region.0).collect(),
            other => mismatch(other),
        };
        Ok(Response::new(WantedRegions { region_ids }))
    }
}
