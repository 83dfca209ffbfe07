//! Tests the entry port between a real PD and stores that echo, hang or are dead.

mod import;
mod reach;
mod slow_leader;
mod slow_reader;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::channel::mpsc;
use net::listen::{self, Listener};
use proto::import_sstpb::import_sst_server::ImportSstServer;
use proto::kvrpcpb::{
    Context, GetHealthFeedbackRequest, GetHealthFeedbackResponse, HealthFeedback, PhysicalScanLockRequest, RawGetRequest,
    RawGetResponse, StoreSafeTsRequest, StoreSafeTsResponse, UnsafeDestroyRangeRequest, UnsafeDestroyRangeResponse,
};
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{BootstrapRequest, GetAllStoresRequest, GetMembersRequest, PutStoreRequest};
use proto::tikvpb::batch_commands_request::{self, request::Cmd};
use proto::tikvpb::batch_commands_response::{self, response::Cmd as Reply};
use proto::tikvpb::tikv_client::TikvClient;
use proto::tikvpb::tikv_server::{Tikv, TikvServer};
use proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use proto::{coprocessor, errorpb, metapb};
use test_pd::{TestPd, header};
use tokio::sync::Notify;
use tonic::codegen::BoxStream;
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use super::*;

/// The store of the entry's process, two with ports of their own, and one that does not listen.
const LOCAL: u64 = 1;
const REMOTE: u64 = 2;
const OTHER: u64 = 3;
const DEAD: u64 = 4;
const REGION: u64 = 10;
const MEMORY_BYTES: usize = 16 << 20;
/// A store stops reading its stream at a get of this key.
const HANG: &str = "hang";

/// Returns the key of a get as its value.
#[derive(Clone)]
struct Echo {
    id: u64,
    hangs: Arc<Notify>,
    destroyed: Arc<AtomicUsize>,
    /// The batches of `Write` streams that all stores have received.
    batches: Arc<AtomicUsize>,
    /// The store and the content of each file that was staged.
    staged: Arc<parking_lot::Mutex<Vec<(u64, String)>>>,
}

struct Rig {
    echo: Echo,
    /// Those of `REMOTE` and `OTHER`.
    stores: Vec<Listener>,
    addresses: Vec<String>,
    port: Listener,
    entry: Entry,
    _pd: TestPd,
}

struct Commands {
    requests: mpsc::UnboundedSender<BatchCommandsRequest>,
    responses: Streaming<BatchCommandsResponse>,
    received: std::collections::BTreeMap<u64, Option<Reply>>,
}

impl Echo {
    async fn get(&self, request: RawGetRequest) -> RawGetResponse {
        assert_eq!(request.context.unwrap().peer.unwrap().store_id, self.id);
        if request.key == HANG {
            self.hangs.notify_one();
            std::future::pending::<()>().await;
        }
        RawGetResponse {
            value: request.key,
            ..Default::default()
        }
    }

    async fn batch(self, batch: BatchCommandsRequest) -> Result<BatchCommandsResponse, Status> {
        let mut responses = Vec::new();
        for request in batch.requests {
            let Some(Cmd::RawGet(get)) = request.cmd else {
                panic!("only gets are sent")
            };
            let cmd = Some(Reply::RawGet(self.get(get).await));
            responses.push(batch_commands_response::Response { cmd });
        }
        Ok(BatchCommandsResponse {
            responses,
            request_ids: batch.request_ids,
            ..Default::default()
        })
    }
}

#[tonic::async_trait]
impl Tikv for Echo {
    async fn raw_get(&self, request: Request<RawGetRequest>) -> Result<Response<RawGetResponse>, Status> {
        Ok(Response::new(self.get(request.into_inner()).await))
    }

    async fn batch_commands(
        &self,
        request: Request<Streaming<BatchCommandsRequest>>,
    ) -> Result<Response<BoxStream<BatchCommandsResponse>>, Status> {
        let echo = self.clone();
        let responses = request.into_inner().and_then(move |batch| echo.clone().batch(batch));
        Ok(Response::new(Box::pin(responses)))
    }

    async fn get_store_safe_ts(&self, _: Request<StoreSafeTsRequest>) -> Result<Response<StoreSafeTsResponse>, Status> {
        Ok(Response::new(StoreSafeTsResponse { safe_ts: 100 - self.id }))
    }

    async fn get_health_feedback(
        &self,
        _: Request<GetHealthFeedbackRequest>,
    ) -> Result<Response<GetHealthFeedbackResponse>, Status> {
        let health_feedback = Some(HealthFeedback {
            store_id: self.id,
            ..Default::default()
        });
        Ok(Response::new(GetHealthFeedbackResponse {
            health_feedback,
            region_error: None,
        }))
    }

    async fn unsafe_destroy_range(
        &self,
        _: Request<UnsafeDestroyRangeRequest>,
    ) -> Result<Response<UnsafeDestroyRangeResponse>, Status> {
        self.destroyed.fetch_add(1, Ordering::Relaxed);
        Ok(Response::new(Default::default()))
    }
}

impl Rig {
    async fn start() -> Rig {
        testkit::reserve_core();
        let echo = Echo {
            id: 0,
            hangs: Arc::default(),
            destroyed: Arc::default(),
            batches: Arc::default(),
            staged: Arc::default(),
        };
        let server = |id| TikvServer::new(Echo { id, ..echo.clone() });
        let routes = |id| Routes::new(ImportSstServer::new(Echo { id, ..echo.clone() })).into_axum_router();
        let stores = Vec::from([REMOTE, OTHER].map(|id| {
            serve(Served {
                routes: routes(id),
                tikv: Some(server(id)),
                ..Served::default()
            })
        }));
        let unused = || SocketAddr::from((Ipv4Addr::LOCALHOST, testkit::free_port()));
        let addresses = [unused(), stores[0].address, stores[1].address, unused()].map(|address| address.to_string());
        let pd = start_pd(&addresses).await;
        let entry = Entry::start(Options {
            cluster: ClusterId(test_pd::CLUSTER),
            members: vec![pd.address.to_string()],
            dialer: Dialer::plain(),
            local: Some(LocalStore {
                id: base::StoreId(LOCAL),
                tikv: server(LOCAL),
                routes: routes(LOCAL),
            }),
            own_routes: Router::new(),
            memory_bytes: MEMORY_BYTES,
        });
        while entry.shared.directory.view().stores.is_empty() {
            entry.shared.directory.refreshed(|view| !view.stores.is_empty()).await;
        }
        Rig {
            echo,
            stores,
            addresses: addresses.into(),
            port: serve(entry.served()),
            entry,
            _pd: pd,
        }
    }

    /// Connects as if `forwarded.example:4000` led to the entry port.
    fn channel(&self) -> Channel {
        let endpoint = Dialer::plain().endpoint(&self.port.address.to_string()).unwrap();
        Dialer::plain().connect_lazy(endpoint.origin("http://forwarded.example:4000".parse().unwrap()))
    }

    /// Connects as Ferrite's client does for the node at `address`.
    fn channel_to(&self, address: &str) -> Channel {
        let dialer = Dialer::plain().with_entry(Some(&self.port.address.to_string()));
        dialer.connect_lazy(dialer.endpoint(address).unwrap())
    }

    async fn commands(&self) -> Commands {
        Commands::open(self.channel()).await
    }
}

impl Commands {
    async fn open(channel: Channel) -> Commands {
        let (requests, outgoing) = mpsc::unbounded();
        let mut client = TikvClient::new(channel).max_decoding_message_size(usize::MAX);
        Commands {
            requests,
            responses: client.batch_commands(outgoing).await.unwrap().into_inner(),
            received: Default::default(),
        }
    }

    fn send(&self, commands: impl IntoIterator<Item = (u64, Cmd)>) {
        let entry = |(id, cmd)| (id, batch_commands_request::Request { cmd: Some(cmd) });
        let (request_ids, requests): (Vec<u64>, Vec<_>) = commands.into_iter().map(entry).unzip();
        let batch = BatchCommandsRequest { requests, request_ids };
        self.requests.unbounded_send(batch).unwrap();
    }

    async fn response(&mut self, id: u64) -> Option<Reply> {
        while !self.received.contains_key(&id) {
            let batch = self.responses.message().await.unwrap().unwrap();
            for (id, response) in batch.request_ids.into_iter().zip(batch.responses) {
                assert!(self.received.insert(id, response.cmd).is_none(), "{id} has two responses");
            }
        }
        self.received[&id].clone()
    }

    async fn get(&mut self, id: u64) -> RawGetResponse {
        match self.response(id).await {
            Some(Reply::RawGet(response)) => response,
            other => panic!("{other:?}"),
        }
    }
}

fn serve(served: Served) -> Listener {
    let port = listen::bind((Ipv4Addr::LOCALHOST, 0).into(), "--addr").unwrap();
    listen::serve(port, served, 100, None).unwrap()
}

async fn start_pd(addresses: &[String]) -> TestPd {
    let pd = TestPd::start().await;
    let mut client = pd.client().await;
    let mut stores = (1..).zip(addresses).map(|(id, address)| metapb::Store {
        address: address.clone(),
        ..test_pd::store(id)
    });
    let request = BootstrapRequest {
        header: header(),
        store: stores.next(),
        region: Some(metapb::Region {
            peers: Vec::from([LOCAL, REMOTE, OTHER].map(|store| test_pd::peer(100 + store, store))),
            ..test_pd::region(REGION, b"", b"", 1)
        }),
        ferrite_regions: Vec::new(),
    };
    test_pd::must_be_ok(client.bootstrap(request).await.unwrap().into_inner().header);
    for store in stores {
        let (header, store) = (header(), Some(store));
        let response = client.put_store(PutStoreRequest { header, store }).await.unwrap();
        test_pd::must_be_ok(response.into_inner().header);
    }
    pd
}

fn context(store: u64) -> Option<Box<Context>> {
    Some(Box::new(Context {
        region_id: REGION,
        peer: Some(test_pd::peer(100 + store, store)),
        ..Default::default()
    }))
}

fn get(store: u64, key: impl Into<Bytes>) -> RawGetRequest {
    RawGetRequest {
        context: context(store),
        key: key.into(),
        ..Default::default()
    }
}

fn command(id: u64, store: u64, key: impl Into<Bytes>) -> (u64, Cmd) {
    (id, Cmd::RawGet(get(store, key)))
}

fn query(store: u64) -> coprocessor::Request {
    coprocessor::Request {
        context: context(store),
        ..Default::default()
    }
}

/// Returns the store that serves a call without a context.
async fn store_of(mut client: TikvClient<Channel>) -> Result<u64, Status> {
    let response = client.get_health_feedback(GetHealthFeedbackRequest::default()).await?;
    Ok(response.into_inner().health_feedback.unwrap().store_id)
}

#[track_caller]
fn assert_not_leader(error: Option<Box<errorpb::Error>>) {
    assert_eq!(error.unwrap().not_leader.unwrap().region_id, REGION);
}

#[tokio::test]
async fn clients_see_the_address_that_they_dialled_and_ferrite_sees_the_real_ones() {
    let rig = Rig::start().await;
    let addresses = async |channel: Channel| -> Vec<String> {
        let request = GetAllStoresRequest {
            header: header(),
            exclude_tombstone_stores: true,
        };
        let stores = PdClient::new(channel)
            .get_all_stores(request)
            .await
            .unwrap()
            .into_inner()
            .stores;
        stores.into_iter().map(|store| store.address).collect()
    };
    assert_eq!(addresses(rig.channel()).await, ["forwarded.example:4000"; 4]);
    assert_eq!(addresses(rig.channel_to(&rig.port.address.to_string())).await, rig.addresses);

    let mut pd = PdClient::new(rig.channel());
    let group = pd.get_members(GetMembersRequest::default()).await.unwrap().into_inner();
    assert_eq!(group.members, [group.leader.unwrap()]);
    assert_eq!(group.members[0].client_urls, ["http://forwarded.example:4000"]);
    let rejected = pd.put_store(PutStoreRequest::default()).await.unwrap_err();
    assert!(rejected.message().contains("the cluster's own nodes"), "{rejected}");
}

#[tokio::test]
async fn a_store_that_hangs_or_dies_affects_only_its_own_commands() {
    let mut rig = Rig::start().await;
    let (mut commands, large) = (rig.commands().await, Bytes::from(vec![7; 2 << 20]));
    commands.send([
        command(1, OTHER, HANG),
        command(2, REMOTE, large.clone()),
        command(3, DEAD, "c"),
        command(4, LOCAL, "d"),
        command(5, 99, "e"),
        (6, Cmd::Coprocessor(query(DEAD))),
    ]);
    assert!(commands.get(2).await.value == large);
    assert_eq!(commands.get(4).await.value, "d");
    assert_not_leader(commands.get(3).await.region_error);
    assert_not_leader(commands.get(5).await.region_error);
    let Some(Reply::Coprocessor(response)) = commands.response(6).await else {
        panic!("another type")
    };
    assert_not_leader(response.region_error);

    rig.echo.hangs.notified().await;
    rig.stores.pop().unwrap().stop(Duration::ZERO).await;
    assert_eq!(commands.response(1).await, None, "it was sent, so its outcome is unknown");
    commands.send([command(7, REMOTE, "g")]);
    assert_eq!(commands.get(7).await.value, "g");
    commands.requests.close_channel();
    assert!(commands.responses.message().await.unwrap().is_none());
}

#[tokio::test]
async fn the_commands_that_wait_for_a_store_are_limited() {
    let rig = Rig::start().await;
    let (mut commands, large) = (rig.commands().await, Bytes::from(vec![7; 1 << 20]));
    commands.send([command(0, OTHER, HANG)]);
    // The store's queue and its HTTP/2 window hold less than half of these.
    (1..=16).for_each(|id| commands.send([command(id, OTHER, large.clone())]));
    commands.send([command(17, REMOTE, "other")]);
    assert_eq!(commands.get(17).await.value, "other");
    let rejected = *commands.received.keys().next().unwrap();
    assert!(commands.get(rejected).await.region_error.unwrap().server_is_busy.is_some());
}

#[tokio::test]
async fn health_feedback_comes_from_the_store_in_its_context() {
    let rig = Rig::start().await;
    let mut client = TikvClient::new(rig.channel());
    for store in [OTHER, OTHER, LOCAL, REMOTE, DEAD] {
        let response = client
            .get_health_feedback(GetHealthFeedbackRequest { context: context(store) })
            .await;
        let answered = response
            .unwrap()
            .into_inner()
            .health_feedback
            .map(|feedback| feedback.store_id);
        assert_eq!(answered, (store != DEAD).then_some(store));
    }
}

#[tokio::test]
async fn a_unary_call_gets_a_region_error_only_if_it_was_not_sent() {
    let mut rig = Rig::start().await;
    let mut client = TikvClient::new(rig.channel());
    for store in [LOCAL, REMOTE] {
        assert_eq!(client.raw_get(get(store, "a")).await.unwrap().into_inner().value, "a");
    }
    assert_not_leader(client.raw_get(get(DEAD, "a")).await.unwrap().into_inner().region_error);
    assert_not_leader(client.coprocessor(query(DEAD)).await.unwrap().into_inner().region_error);
    let dying = rig.stores.pop().unwrap();
    let kill = async {
        rig.echo.hangs.notified().await;
        dying.stop(Duration::ZERO).await
    };
    let (lost, _) = tokio::join!(client.raw_get(get(OTHER, HANG)), kill);
    assert_eq!(lost.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test]
async fn calls_without_a_store_follow_their_rules() {
    let rig = Rig::start().await;
    let mut client = TikvClient::new(rig.channel());
    let incomplete = client.unsafe_destroy_range(UnsafeDestroyRangeRequest::default()).await;
    assert_eq!(incomplete.unwrap_err().code(), Code::Unavailable);
    assert_eq!(rig.echo.destroyed.load(Ordering::Relaxed), 3);
    let lowest = client.get_store_safe_ts(StoreSafeTsRequest::default()).await.unwrap();
    assert_eq!(lowest.into_inner().safe_ts, 100 - OTHER);

    let mut asked = Vec::new();
    for _ in 0..3 {
        asked.push(store_of(client.clone()).await.unwrap());
    }
    asked.sort_unstable();
    assert_eq!(asked, [LOCAL, REMOTE, OTHER]);

    let named = |address: &str| store_of(TikvClient::new(rig.channel_to(address)));
    assert_eq!(named(&rig.addresses[1]).await.unwrap(), REMOTE);
    let outsider = serve(Served::default());
    let mut outsider = TikvClient::new(rig.channel_to(&outsider.address.to_string()));
    let rejected = outsider.get_store_safe_ts(StoreSafeTsRequest::default()).await.unwrap_err();
    assert!(rejected.message().contains("no node of this cluster"), "{rejected}");
    let unnamed = client.physical_scan_lock(PhysicalScanLockRequest::default()).await;
    assert!(unnamed.unwrap_err().message().contains("about one node"));
}
