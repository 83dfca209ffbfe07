//! A fake of TiKV's PD for one store with one region. It serves only TiKV's RPCs, and notes every use of Ferrite's extensions.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::Request as HttpRequest;
use base::WallTime;
use futures::StreamExt;
use net::listen::{self, Listener};
use parking_lot::Mutex;
use proto::metapb::{Peer, Region, Store};
use proto::pdpb::pd_server::{Pd, PdServer};
use proto::pdpb::*;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

const CLUSTER: u64 = 77;

type Reply<T> = Result<Response<T>, Status>;

#[derive(Clone, Default)]
pub struct TikvPd(pub Arc<Mutex<State>>);

#[derive(Default)]
pub struct State {
    url: String,
    last_id: u64,
    last_physical: i64,
    stores: BTreeMap<u64, Store>,
    region: Option<Region>,
    /// Makes it pass for Ferrite's PD.
    pub has_tso_frames: bool,
    /// From the region's last heartbeat.
    pub leader: Option<Peer>,
    /// What TiKV's PD would have rejected, or ignored to the store's harm.
    pub extensions: Vec<String>,
}

impl TikvPd {
    pub fn start() -> (TikvPd, Listener) {
        let (pd, port) = (
            TikvPd::default(),
            listen::bind(([127, 0, 0, 1], 0).into(), "--pd-addr").unwrap(),
        );
        pd.0.lock().url = format!("http://{}", port.local_addr().unwrap());
        let state = pd.0.clone();
        let unknown = move |request: HttpRequest| async move {
            state.lock().extensions.push(request.uri().path().to_owned());
            Status::unimplemented("unknown service").into_http::<axum::body::Body>()
        };
        let routes = tonic::service::Routes::new(PdServer::new(pd.clone())).into_axum_router();
        (pd, listen::serve(port, routes.fallback(unknown), 100, None).unwrap())
    }

    fn region(&self) -> Reply<GetRegionResponse> {
        let state = self.0.lock();
        Ok(Response::new(GetRegionResponse {
            header: header(),
            region: state.region.clone(),
            leader: state.leader,
            ..Default::default()
        }))
    }
}

fn header() -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id: CLUSTER,
        ..Default::default()
    })
}

#[tonic::async_trait]
impl Pd for TikvPd {
    async fn get_members(&self, _: Request<GetMembersRequest>) -> Reply<GetMembersResponse> {
        let state = self.0.lock();
        let member = Member {
            name: "pd".to_owned(),
            member_id: 1,
            client_urls: vec![state.url.clone()],
            ferrite_tso_frames: state.has_tso_frames,
            ..Default::default()
        };
        Ok(Response::new(GetMembersResponse {
            header: header(),
            leader: Some(member.clone()),
            members: vec![member],
            ..Default::default()
        }))
    }

    async fn tso(&self, requests: Request<Streaming<TsoRequest>>) -> Reply<BoxStream<TsoResponse>> {
        let state = self.0.clone();
        let respond = move |request: Result<TsoRequest, Status>| {
            let (count, mut state) = (request?.count, state.lock());
            state.last_physical = (state.last_physical + 1).max(WallTime::now().0 as i64);
            let timestamp = Timestamp {
                physical: state.last_physical,
                logical: count.into(),
                ..Default::default()
            };
            Ok(TsoResponse {
                header: header(),
                count,
                timestamp: Some(timestamp),
            })
        };
        Ok(Response::new(requests.into_inner().map(respond).boxed()))
    }

    async fn is_bootstrapped(&self, _: Request<IsBootstrappedRequest>) -> Reply<IsBootstrappedResponse> {
        Ok(Response::new(IsBootstrappedResponse {
            header: header(),
            bootstrapped: self.0.lock().region.is_some(),
            ..Default::default()
        }))
    }

    async fn bootstrap(&self, request: Request<BootstrapRequest>) -> Reply<BootstrapResponse> {
        let (request, mut state) = (request.into_inner(), self.0.lock());
        if !request.ferrite_regions.is_empty() {
            state.extensions.push("several first regions".to_owned());
        }
        state.region = request.region;
        Ok(Response::new(BootstrapResponse {
            header: header(),
            ..Default::default()
        }))
    }

    async fn alloc_id(&self, request: Request<AllocIdRequest>) -> Reply<AllocIdResponse> {
        let (count, mut state) = (request.get_ref().count.max(1), self.0.lock());
        state.last_id += u64::from(count);
        Ok(Response::new(AllocIdResponse {
            header: header(),
            id: state.last_id,
            count,
        }))
    }

    async fn put_store(&self, request: Request<PutStoreRequest>) -> Reply<PutStoreResponse> {
        let store = request.into_inner().store.unwrap();
        // TiKV's PD stores only the fields that it knows.
        let known = Store {
            ferrite_log_mark: None,
            ..store
        };
        self.0.lock().stores.insert(known.id, known);
        Ok(Response::new(PutStoreResponse {
            header: header(),
            ..Default::default()
        }))
    }

    async fn get_store(&self, request: Request<GetStoreRequest>) -> Reply<GetStoreResponse> {
        Ok(Response::new(GetStoreResponse {
            header: header(),
            store: self.0.lock().stores.get(&request.get_ref().store_id).cloned(),
            ..Default::default()
        }))
    }

    async fn get_all_stores(&self, _: Request<GetAllStoresRequest>) -> Reply<GetAllStoresResponse> {
        Ok(Response::new(GetAllStoresResponse {
            header: header(),
            stores: self.0.lock().stores.values().cloned().collect(),
        }))
    }

    async fn store_heartbeat(&self, _: Request<StoreHeartbeatRequest>) -> Reply<StoreHeartbeatResponse> {
        Ok(Response::new(StoreHeartbeatResponse {
            header: header(),
            ..Default::default()
        }))
    }

    async fn region_heartbeat(
        &self,
        requests: Request<Streaming<RegionHeartbeatRequest>>,
    ) -> Reply<BoxStream<RegionHeartbeatResponse>> {
        let state = self.0.clone();
        let note = move |request: Result<RegionHeartbeatRequest, Status>| {
            if let Ok(heartbeat) = request {
                let mut state = state.lock();
                if heartbeat.ferrite_ends_batch {
                    state.extensions.push("a wait for a receipt".to_owned());
                }
                (state.region, state.leader) = (heartbeat.region, heartbeat.leader);
            }
            std::future::ready(None)
        };
        Ok(Response::new(requests.into_inner().filter_map(note).boxed()))
    }

    async fn get_region(&self, _: Request<GetRegionRequest>) -> Reply<GetRegionResponse> {
        self.region()
    }

    async fn get_region_by_id(&self, _: Request<GetRegionByIdRequest>) -> Reply<GetRegionResponse> {
        self.region()
    }

    async fn get_gc_safe_point(&self, _: Request<GetGcSafePointRequest>) -> Reply<GetGcSafePointResponse> {
        Ok(Response::new(GetGcSafePointResponse {
            header: header(),
            safe_point: 0,
        }))
    }
}
