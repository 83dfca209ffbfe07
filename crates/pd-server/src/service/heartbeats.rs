//! Serves a store's stream of region heartbeats. Those that arrive together become one request to the machine.

use std::future::ready;

use base::StoreId;
use futures::{StreamExt, stream};
use pd::cluster::outbox::{BATCH_MAX, Receipt};
use pd::wire::{heartbeat_of_wire, operator_to_wire, receipt_to_wire};
use pd::{ClusterRequest, HeartbeatRequest, Reply};
use proto::pdpb::{RegionHeartbeatRequest, RegionHeartbeatResponse};
use tokio_stream::wrappers::BroadcastStream;
use tokio_stream::wrappers::errors::BroadcastStreamRecvError;
use tonic::codegen::BoxStream;
use tonic::{Status, Streaming};

use super::rpc::mismatch;
use super::{PdService, ask, check_cluster_id, error};
use crate::offload;

impl PdService {
    pub(super) fn heartbeat_stream(&self, requests: Streaming<RegionHeartbeatRequest>) -> BoxStream<RegionHeartbeatResponse> {
        let service = self.clone();
        let (mut set_store, pushed) = self.pushes.open();
        let answers = requests.ready_chunks(BATCH_MAX).then(move |batch| {
            if let Some(leader) = batch.iter().flatten().find_map(|request| request.leader) {
                set_store(StoreId(leader.store_id));
            }
            let service = service.clone();
            async move { stream::iter(service.on_heartbeats(batch).await) }
        });
        // A response without a target peer requests a heartbeat of its region, if the store leads it. Region 0 means all regions.
        let header = self.header(None);
        let requested = BroadcastStream::new(self.reports_wanted.subscribe()).map(move |requested| {
            let region_id = match requested {
                Ok(HeartbeatRequest::Region(region)) => region.0,
                Ok(HeartbeatRequest::AllRegions) | Err(BroadcastStreamRecvError::Lagged(_)) => 0,
            };
            RegionHeartbeatResponse {
                region_id,
                ..RegionHeartbeatResponse::default()
            }
        });
        let unsolicited = stream::select(requested, pushed.map(operator_to_wire)).map(move |response| {
            let header = Some(header.clone());
            Some(Ok(RegionHeartbeatResponse { header, ..response }))
        });
        // The end of the request stream ends the merged stream.
        let answers = answers.flatten().map(Some).chain(stream::once(ready(None)));
        // After a leader change, stores must reconnect to the new leader, which knows no regions yet.
        let service = self.clone();
        let deposed = stream::once(async move {
            service.leadership_lost().await;
            Some(Err(error::to_status(pd::Error::NotLeader)))
        });
        let all = stream::select(stream::select(answers, unsolicited), deposed);
        Box::pin(offload::stream(all.scan((), |(), answer| ready(answer)), BATCH_MAX))
    }

    /// Returns the operators and the errors, and a receipt if the store waits for one. Most heartbeats need no response.
    async fn on_heartbeats(
        &self,
        batch: Vec<Result<RegionHeartbeatRequest, Status>>,
    ) -> Vec<Result<RegionHeartbeatResponse, Status>> {
        let (mut heartbeats, mut has_backlog) = (Vec::with_capacity(batch.len()), None);
        // The heartbeats before an invalid one still count.
        let end = self.check_is_leader().and_then(|()| {
            batch.into_iter().try_for_each(|request| {
                let request = request?;
                check_cluster_id(&self.handle, request.header.as_ref().map_or(0, |header| header.cluster_id))?;
                if request.ferrite_ends_batch {
                    has_backlog = Some(request.ferrite_has_backlog);
                }
                heartbeats.push(heartbeat_of_wire(request));
                Ok(())
            })
        });
        let senders = Vec::from_iter(heartbeats.iter().map(|info| (info.region.id, info.leader)));
        let (responses, receipt) = match ask(&self.handle, ClusterRequest::RegionHeartbeats { heartbeats, has_backlog }).await {
            Ok(Reply::RegionHeartbeats { responses, receipt }) => (responses, receipt),
            Ok(other) => mismatch(other),
            Err(error) => (
                vec![Err(error); senders.len()].into_iter().enumerate().collect(),
                Receipt::default(),
            ),
        };
        let responses = responses.into_iter().map(|(index, outcome)| {
            Ok(match outcome {
                Ok(dispatch) => RegionHeartbeatResponse {
                    header: Some(self.header(None)),
                    ..operator_to_wire(dispatch)
                },
                Err(error) => RegionHeartbeatResponse {
                    header: Some(self.header(Some(error::to_wire(error)?))),
                    region_id: senders[index].0,
                    target_peer: Some(senders[index].1),
                    ..RegionHeartbeatResponse::default()
                },
            })
        });
        let receipt = has_backlog.map(|_| RegionHeartbeatResponse {
            header: Some(self.header(None)),
            ferrite_receipt: Some(receipt_to_wire(&receipt)),
            ..RegionHeartbeatResponse::default()
        });
        responses.chain(receipt.map(Ok)).chain(end.err().map(Err)).collect()
    }
}
