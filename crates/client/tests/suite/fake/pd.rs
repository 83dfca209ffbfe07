//! The PD members of the fake cluster.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::StreamExt;
use proto::pdpb::pd_server::Pd;
use proto::{metapb, pdpb};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use super::{CLUSTER, Fake, holds};

#[derive(Clone)]
pub(super) struct FakePd {
    pub number: usize,
    pub fake: Arc<Fake>,
}

impl FakePd {
    /// Hangs if this member is not the leader, and otherwise waits for PD's latency.
    async fn maybe_hang(&self) {
        let latency = *self.fake.pd_latency.lock();
        if !latency.is_zero() {
            base::runtime::sleep(latency).await;
        }
        if self.fake.pd_leads.load(Ordering::SeqCst) != self.number {
            std::future::pending::<()>().await;
        }
    }

    fn answer(&self, region: Option<metapb::Region>) -> Result<Response<pdpb::GetRegionResponse>, Status> {
        self.fake.lookups.fetch_add(1, Ordering::SeqCst);
        let Some(region) = region else {
            return Ok(Response::new(pdpb::GetRegionResponse {
                header: self.fake.header(),
                ..Default::default()
            }));
        };
        let leader = self.fake.state.lock().leader_of(&region);
        Ok(Response::new(pdpb::GetRegionResponse {
            header: self.fake.header(),
            region: Some(region),
            leader,
            ..Default::default()
        }))
    }

    fn scan(&self, ranges: &[pdpb::KeyRange], limit: i32) -> Vec<pdpb::Region> {
        self.fake.lookups.fetch_add(1, Ordering::SeqCst);
        let state = self.fake.state.lock();
        let within = |region: &&metapb::Region| {
            let next = ranges.partition_point(|range| !range.end_key.is_empty() && range.end_key <= region.start_key);
            ranges
                .get(next)
                .is_some_and(|range| region.end_key.is_empty() || region.end_key > range.start_key)
        };
        let with_leader = |region: &metapb::Region| pdpb::Region {
            region: Some(region.clone()),
            leader: state.leader_of(region),
            ..Default::default()
        };
        state
            .regions
            .iter()
            .filter(within)
            .take(limit as usize)
            .map(with_leader)
            .collect()
    }

    fn check<T>(&self, request: &Request<T>, header: impl Fn(&T) -> Option<&pdpb::RequestHeader>) -> Result<(), Status> {
        if self.fake.pd_follows.load(Ordering::SeqCst) {
            return Err(Status::unavailable("not leader"));
        }
        match header(request.get_ref()).map(|header| header.cluster_id) {
            Some(CLUSTER) => Ok(()),
            other => Err(Status::failed_precondition(format!("mismatch cluster id, got {other:?}"))),
        }
    }
}

#[tonic::async_trait]
impl Pd for FakePd {
    async fn get_members(&self, _: Request<pdpb::GetMembersRequest>) -> Result<Response<pdpb::GetMembersResponse>, Status> {
        self.maybe_hang().await;
        let member = |(url, member_id)| pdpb::Member {
            name: format!("pd-{member_id}"),
            member_id,
            client_urls: vec![url],
            ferrite_tso_frames: !self.fake.is_tikv(),
            ..Default::default()
        };
        let members: Vec<_> = self.fake.pd_urls().into_iter().zip(1..).map(member).collect();
        Ok(Response::new(pdpb::GetMembersResponse {
            header: self.fake.header(),
            leader: members.get(self.number).cloned(),
            members,
            ..Default::default()
        }))
    }

    async fn is_bootstrapped(
        &self,
        _: Request<pdpb::IsBootstrappedRequest>,
    ) -> Result<Response<pdpb::IsBootstrappedResponse>, Status> {
        self.fake.level_reads.fetch_add(1, Ordering::SeqCst);
        Ok(Response::new(pdpb::IsBootstrappedResponse {
            header: self.fake.header(),
            bootstrapped: true,
            ferrite_cluster_level: self.fake.pd_level.lock().map_or(0, u32::from),
            ..Default::default()
        }))
    }

    async fn get_region(&self, request: Request<pdpb::GetRegionRequest>) -> Result<Response<pdpb::GetRegionResponse>, Status> {
        self.maybe_hang().await;
        self.check(&request, |request| request.header.as_ref())?;
        let key = request.into_inner().region_key;
        let region = self
            .fake
            .state
            .lock()
            .regions
            .iter()
            .find(|region| holds(region, &key))
            .cloned();
        self.answer(region)
    }

    async fn get_prev_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> Result<Response<pdpb::GetRegionResponse>, Status> {
        self.check(&request, |request| request.header.as_ref())?;
        let key = request.into_inner().region_key;
        let regions = self.fake.state.lock().regions.clone();
        let at = regions
            .iter()
            .position(|region| holds(region, &key))
            .expect("regions cover all keys");
        self.answer(at.checked_sub(1).map(|at| regions[at].clone()))
    }

    async fn scan_regions(
        &self,
        request: Request<pdpb::ScanRegionsRequest>,
    ) -> Result<Response<pdpb::ScanRegionsResponse>, Status> {
        self.maybe_hang().await;
        self.check(&request, |request| request.header.as_ref())?;
        let query = request.into_inner();
        let range = pdpb::KeyRange {
            start_key: query.start_key,
            end_key: query.end_key,
        };
        Ok(Response::new(pdpb::ScanRegionsResponse {
            header: self.fake.header(),
            regions: self.scan(&[range], query.limit),
            ..Default::default()
        }))
    }

    async fn batch_scan_regions(
        &self,
        request: Request<pdpb::BatchScanRegionsRequest>,
    ) -> Result<Response<pdpb::BatchScanRegionsResponse>, Status> {
        self.maybe_hang().await;
        self.check(&request, |request| request.header.as_ref())?;
        self.fake.batch_scans.fetch_add(1, Ordering::SeqCst);
        if let Some(code) = *self.fake.batch_scan_error.lock() {
            return Err(Status::new(code, "rejected"));
        }
        let query = request.into_inner();
        assert!(
            query
                .ranges
                .is_sorted_by(|a, b| !a.end_key.is_empty() && a.end_key <= b.start_key)
        );
        Ok(Response::new(pdpb::BatchScanRegionsResponse {
            header: self.fake.header(),
            regions: self.scan(&query.ranges, query.limit),
        }))
    }

    async fn get_store(&self, request: Request<pdpb::GetStoreRequest>) -> Result<Response<pdpb::GetStoreResponse>, Status> {
        self.check(&request, |request| request.header.as_ref())?;
        let id = request.into_inner().store_id;
        let address = self.fake.addresses[id as usize - 1].clone();
        let label = (!self.fake.is_tikv()).then(|| metapb::StoreLabel {
            key: proto::API_LABEL.into(),
            value: "v1".into(),
        });
        let store = Some(metapb::Store {
            id,
            address,
            labels: label.into_iter().collect(),
            ..Default::default()
        });
        Ok(Response::new(pdpb::GetStoreResponse {
            header: self.fake.header(),
            store,
            ..Default::default()
        }))
    }

    async fn get_gc_safe_point(
        &self,
        request: Request<pdpb::GetGcSafePointRequest>,
    ) -> Result<Response<pdpb::GetGcSafePointResponse>, Status> {
        self.check(&request, |request| request.header.as_ref())?;
        Ok(Response::new(pdpb::GetGcSafePointResponse {
            header: self.fake.header(),
            safe_point: self.fake.safe_point.load(Ordering::SeqCst),
        }))
    }

    async fn update_gc_safe_point(
        &self,
        request: Request<pdpb::UpdateGcSafePointRequest>,
    ) -> Result<Response<pdpb::UpdateGcSafePointResponse>, Status> {
        self.check(&request, |request| request.header.as_ref())?;
        let target = request.into_inner().safe_point;
        let before = self.fake.safe_point.fetch_max(target, Ordering::SeqCst);
        Ok(Response::new(pdpb::UpdateGcSafePointResponse {
            header: self.fake.header(),
            new_safe_point: before.max(target),
        }))
    }

    async fn update_service_gc_safe_point(
        &self,
        request: Request<pdpb::UpdateServiceGcSafePointRequest>,
    ) -> Result<Response<pdpb::UpdateServiceGcSafePointResponse>, Status> {
        self.check(&request, |request| request.header.as_ref())?;
        let held = self.fake.held_by_service.load(Ordering::SeqCst);
        Ok(Response::new(pdpb::UpdateServiceGcSafePointResponse {
            header: self.fake.header(),
            min_safe_point: held.min(request.into_inner().safe_point),
            ..Default::default()
        }))
    }

    async fn tso(
        &self,
        requests: Request<Streaming<pdpb::TsoRequest>>,
    ) -> Result<Response<BoxStream<pdpb::TsoResponse>>, Status> {
        let (fake, member) = (self.fake.clone(), self.clone());
        let requests = requests.into_inner().take_while(move |_| {
            let member = member.clone();
            async move {
                member.maybe_hang().await;
                true
            }
        });
        let answers = requests.map(move |request| {
            let count = request?.count;
            let last = fake.ts.fetch_add(count.into(), Ordering::SeqCst) + u64::from(count) - 1;
            let ts = base::Ts(last);
            let timestamp = pdpb::Timestamp {
                physical: ts.physical_ms() as i64,
                logical: ts.logical() as i64,
                suffix_bits: 0,
            };
            Ok(pdpb::TsoResponse {
                header: fake.header(),
                count,
                timestamp: Some(timestamp),
            })
        });
        // Like gRPC in Go, send the headers with the first response.
        let (first, rest) = answers.boxed().into_future().await;
        Ok(Response::new(Box::pin(futures::stream::iter(first).chain(rest))))
    }
}
