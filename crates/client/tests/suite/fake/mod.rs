//! An in-process fake cluster: PD and stores that serve gRPC from one map, without Raft. Tests move leaders, split regions and
//! inject failures. It listens on loopback, unless the test has [virtual time](crate::virtual_time).

pub mod feed;
mod pd;
pub mod txn;
mod txn_commands;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use base::{ClusterLevel, codec};
use bytes::Bytes;
use futures::StreamExt;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use proto::cdcpb::change_data_server::ChangeDataServer;
use proto::error_code::ErrorCode;
use proto::pdpb::pd_server::PdServer;
use proto::tikvpb::tikv_server::{Tikv, TikvServer};
use proto::tikvpb::{batch_commands_request::request::Cmd, batch_commands_response as answers};
use proto::{errorpb, kvrpcpb, metapb, pdpb, tikvpb};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::codegen::BoxStream;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

use self::feed::{FakeFeeds, Feed};
use self::pd::FakePd;

pub const CLUSTER: u64 = 77;
const STORES: u64 = 3;
/// Members of the placement driver.
const PDS: usize = 2;

pub struct Fake {
    /// True if region boundaries are memcomparable-encoded.
    encoded: bool,
    addresses: Vec<String>,
    pd_addresses: [String; PDS],
    state: Mutex<State>,
    /// A store that takes requests and never answers.
    pub hung_store: AtomicU64,
    /// The store that applies the next write and then fails the RPC.
    pub break_after_write: AtomicU64,
    /// The next write is applied, but returns `StaleCommand`.
    pub stale_after_write: AtomicBool,
    /// The key at which to split a region when that RPC fails.
    pub split_at_break: Mutex<Option<&'static [u8]>>,
    /// The index of the PD leader. The other members hang.
    pub pd_leads: AtomicUsize,
    /// How long PD takes to respond.
    pub pd_latency: Mutex<Duration>,
    /// PD responds that it is not the leader.
    pub pd_follows: AtomicBool,
    /// The cluster ID that PD reports.
    pub cluster: AtomicU64,
    /// The cluster level that PD reports as Ferrite's, or `None` if it is TiKV's. A client reads it when it connects.
    pub pd_level: Mutex<Option<ClusterLevel>>,
    /// The calls that have asked for that level.
    pub level_reads: AtomicU64,
    /// The error with which PD rejects `BatchScanRegions`.
    pub batch_scan_error: Mutex<Option<tonic::Code>>,
    /// The calls of `BatchScanRegions`, and those of all region lookups.
    pub batch_scans: AtomicU64,
    pub lookups: AtomicU64,
    /// The pairs that transactional scans have returned.
    pub scanned_pairs: AtomicU64,
    pub requests: AtomicU64,
    /// Puts and swaps that were carried out.
    pub writes: AtomicU64,
    pub batches: AtomicU64,
    ts: AtomicU64,
    /// The GC safe point.
    pub safe_point: AtomicU64,
    /// A service safe point. Like TiKV's PD, the fake reports it but does not enforce it.
    pub held_by_service: AtomicU64,
    /// The store that responds to every request with `ServerIsBusy`.
    pub busy: AtomicU64,
    /// The change feeds that clients have opened.
    feeds: tokio::sync::Mutex<mpsc::Receiver<Feed>>,
}

struct State {
    pairs: BTreeMap<Bytes, Bytes>,
    mvcc: txn::Mvcc,
    regions: Vec<metapb::Region>,
    /// Store that leads each region, by region id.
    leaders: BTreeMap<u64, u64>,
    next_id: u64,
}

impl Fake {
    /// Three stores and one region, led by store 1.
    pub async fn start(encoded: bool) -> Arc<Fake> {
        let (mut addresses, mut listeners) = (Vec::new(), Vec::new());
        for port in 1..=PDS + STORES as usize {
            if base::runtime::is_simulated() {
                addresses.push(format!("fake-{:x}:{port}", base::runtime::random()));
                listeners.push(None);
            } else {
                testkit::reserve_core();
                let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
                addresses.push(listener.local_addr().expect("bound").to_string());
                listeners.push(Some(listener));
            }
        }
        let stores = addresses.split_off(PDS);
        let peers = (1..=STORES)
            .map(|store| metapb::Peer {
                id: 100 + store,
                store_id: store,
                ..Default::default()
            })
            .collect();
        let epoch = Some(metapb::RegionEpoch { conf_ver: 1, version: 1 });
        let region = metapb::Region {
            id: 1,
            region_epoch: epoch,
            peers,
            ..Default::default()
        };
        let state = State {
            pairs: BTreeMap::new(),
            mvcc: Default::default(),
            regions: vec![region],
            leaders: [(1, 1)].into(),
            next_id: 1000,
        };
        let (opened, feeds) = mpsc::channel(16);
        let fake = Arc::new(Fake {
            encoded,
            addresses: stores,
            pd_addresses: addresses.try_into().expect("as many as there are members"),
            state: Mutex::new(state),
            hung_store: AtomicU64::new(0),
            break_after_write: AtomicU64::new(0),
            stale_after_write: AtomicBool::new(false),
            split_at_break: Mutex::new(None),
            pd_leads: AtomicUsize::new(0),
            pd_latency: Mutex::default(),
            pd_follows: AtomicBool::new(false),
            cluster: AtomicU64::new(CLUSTER),
            pd_level: Mutex::new(Some(ClusterLevel::OLDEST)),
            level_reads: AtomicU64::new(0),
            batch_scan_error: Mutex::new(None),
            batch_scans: AtomicU64::new(0),
            lookups: AtomicU64::new(0),
            scanned_pairs: AtomicU64::new(0),
            requests: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            batches: AtomicU64::new(0),
            ts: AtomicU64::new(1 << 40),
            safe_point: AtomicU64::new(0),
            held_by_service: AtomicU64::new(u64::MAX),
            busy: AtomicU64::new(0),
            feeds: feeds.into(),
        });
        let addresses = fake.pd_addresses.iter().chain(&fake.addresses);
        for (number, (address, listener)) in addresses.zip(listeners).enumerate() {
            let fake = fake.clone();
            let routes = match number.checked_sub(PDS) {
                None => Routes::new(PdServer::new(FakePd { number, fake })),
                Some(index) => {
                    let (store, opened) = (index as u64 + 1, opened.clone());
                    Routes::new(TikvServer::new(FakeStore { id: store, fake }))
                        .add_service(ChangeDataServer::new(FakeFeeds { store, opened }))
                }
            };
            match listener.map(TcpListenerStream::new) {
                Some(incoming) => drop(tokio::spawn(
                    Server::builder().add_routes(routes).serve_with_incoming(incoming),
                )),
                None => crate::virtual_time::listen(address, routes),
            }
        }
        fake
    }

    /// Makes PD and the stores identify themselves as TiKV's. Call it before a client connects.
    pub fn become_tikv(&self) {
        *self.pd_level.lock() = None;
    }

    fn is_tikv(&self) -> bool {
        self.pd_level.lock().is_none()
    }

    /// Waits until a client opens a change feed.
    pub async fn next_feed(&self) -> Feed {
        self.feeds.lock().await.recv().await.expect("the stores are running")
    }

    pub fn endpoint(&self) -> String {
        self.pd_addresses[0].clone()
    }

    /// URLs of the placement driver's members.
    pub fn pd_urls(&self) -> [String; PDS] {
        self.pd_addresses.clone().map(|address| format!("http://{address}"))
    }

    fn boundary(&self, wire: &[u8]) -> Bytes {
        if self.encoded {
            codec::encode_bytes(wire).into()
        } else {
            Bytes::copy_from_slice(wire)
        }
    }

    fn wire(&self, boundary: &Bytes) -> Bytes {
        if self.encoded && !boundary.is_empty() {
            codec::decode_bytes(boundary).expect("a valid boundary").0.into()
        } else {
            boundary.clone()
        }
    }

    /// Splits the region that holds a wire key; the right half gets a new id and is led by `store`.
    pub fn split(&self, key: &[u8], store: u64) {
        let boundary = self.boundary(key);
        let mut state = self.state.lock();
        let at = state
            .regions
            .iter()
            .position(|region| holds(region, &boundary))
            .expect("regions cover all keys");
        let id = state.next_id;
        state.next_id += 100;
        let old = &mut state.regions[at];
        old.region_epoch.as_mut().expect("set").version += 1;
        let mut new = old.clone();
        old.end_key = boundary.clone();
        new.id = id;
        new.start_key = boundary;
        new.peers.iter_mut().for_each(|peer| peer.id = id + peer.store_id);
        state.regions.insert(at + 1, new);
        state.leaders.insert(id, store);
    }

    /// Merges the preceding region into the one that contains a wire key. No client may have the source cached.
    pub fn merge_into(&self, key: &[u8]) {
        let boundary = self.boundary(key);
        let mut state = self.state.lock();
        let target = state.regions.iter().position(|region| holds(region, &boundary));
        let source = target.and_then(|at| at.checked_sub(1)).expect("there is one before it");
        let source = state.regions.remove(source);
        let target = state.regions.iter_mut().find(|region| region.start_key == source.end_key);
        let target = target.expect("it comes next");
        target.start_key = source.start_key;
        target.region_epoch.as_mut().expect("set").version += 1;
    }

    /// Moves the leader of the region that holds a wire key.
    pub fn lead(&self, key: &[u8], store: u64) {
        let boundary = self.boundary(key);
        let mut state = self.state.lock();
        let id = state
            .regions
            .iter()
            .find(|region| holds(region, &boundary))
            .expect("regions cover all keys")
            .id;
        state.leaders.insert(id, store);
    }

    /// Gives every region new replicas and a leader on `store`, so that no hint can repair a cached route.
    pub fn replace_replicas(&self, store: u64) {
        let mut state = self.state.lock();
        state.leaders.values_mut().for_each(|leader| *leader = store);
        for region in &mut state.regions {
            region.region_epoch.as_mut().expect("set").conf_ver += 1;
            region.peers.iter_mut().for_each(|peer| peer.id += 10);
        }
    }

    /// Returns the stored pairs by wire key.
    pub fn pairs(&self) -> BTreeMap<Bytes, Bytes> {
        self.state.lock().pairs.clone()
    }

    /// Returns the transactional state.
    pub fn mvcc(&self) -> MappedMutexGuard<'_, txn::Mvcc> {
        MutexGuard::map(self.state.lock(), |state| &mut state.mvcc)
    }

    /// A timestamp that was not given out before.
    pub fn timestamp(&self) -> u64 {
        self.ts.fetch_add(1, Ordering::SeqCst)
    }

    /// Advances the timestamp oracle by `millis`.
    pub fn pass(&self, millis: u64) {
        self.ts.fetch_add(millis << base::Ts::LOGICAL_BITS, Ordering::SeqCst);
    }

    fn header(&self) -> Option<pdpb::ResponseHeader> {
        Some(pdpb::ResponseHeader {
            cluster_id: self.cluster.load(Ordering::SeqCst),
            error: None,
        })
    }
}

impl State {
    fn leader_of(&self, region: &metapb::Region) -> Option<metapb::Peer> {
        let store = self.leaders[&region.id];
        region.peers.iter().find(|peer| peer.store_id == store).copied()
    }
}

fn holds(region: &metapb::Region, boundary: &Bytes) -> bool {
    region.start_key <= *boundary && (region.end_key.is_empty() || *boundary < region.end_key)
}

#[derive(Clone)]
struct FakeStore {
    id: u64,
    fake: Arc<Fake>,
}

type Checked<'a> = Result<parking_lot::MutexGuard<'a, State>, Box<errorpb::Error>>;

impl FakeStore {
    /// Checks that this store leads the context's region at its epoch, and that the region contains all wire `keys`.
    fn enter(&self, context: &Option<Box<kvrpcpb::Context>>, keys: &[&Bytes]) -> Checked<'_> {
        let context = context.as_ref().expect("every request has a context");
        assert_eq!(context.cluster_id, CLUSTER);
        assert_ne!(context.max_execution_duration_ms, 0);
        let state = self.fake.state.lock();
        let region = state
            .regions
            .iter()
            .find(|region| region.id == context.region_id)
            .expect("regions do not go away")
            .clone();
        let mut error = errorpb::Error::default();
        if self.fake.busy.load(Ordering::SeqCst) == self.id {
            error.server_is_busy = Some(Default::default());
            return Err(Box::new(error));
        }
        if state.leaders[&region.id] != self.id {
            error.not_leader = Some(errorpb::NotLeader {
                region_id: region.id,
                leader: state.leader_of(&region),
            });
            return Err(Box::new(error));
        }
        if context.region_epoch != region.region_epoch {
            error.epoch_not_match = Some(errorpb::EpochNotMatch {
                current_regions: state.regions.clone(),
            });
            return Err(Box::new(error));
        }
        for key in keys {
            assert!(holds(&region, &self.fake.boundary(key)), "{key:?} is not in {region:?}");
        }
        Ok(state)
    }

    /// Bounds of the region of a context, in wire form.
    fn bounds(&self, context: &Option<Box<kvrpcpb::Context>>) -> (Bytes, Bytes) {
        let id = context.as_ref().expect("every request has a context").region_id;
        let state = self.fake.state.lock();
        let region = state
            .regions
            .iter()
            .find(|region| region.id == id)
            .expect("regions do not go away");
        (self.fake.wire(&region.start_key), self.fake.wire(&region.end_key))
    }

    /// Pairs of `[start, end)` within the region.
    fn range(
        &self,
        context: &Option<Box<kvrpcpb::Context>>,
        start: &Bytes,
        end: &Bytes,
    ) -> Result<Vec<(Bytes, Bytes)>, Box<errorpb::Error>> {
        let (low, high) = self.bounds(context);
        assert!(*start >= low, "{start:?} is left of the region");
        assert!(
            high.is_empty() || (!end.is_empty() && *end <= high),
            "{end:?} is right of the region"
        );
        let state = self.enter(context, &[])?;
        let pairs = state
            .pairs
            .range::<Bytes, _>(start..)
            .take_while(|(key, _)| end.is_empty() || *key < end);
        Ok(pairs.map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    async fn disturb(&self, writes: bool) -> Result<(), Status> {
        self.fake.requests.fetch_add(1, Ordering::SeqCst);
        if self.fake.hung_store.load(Ordering::SeqCst) == self.id {
            std::future::pending::<()>().await;
        }
        if writes {
            let broken = self
                .fake
                .break_after_write
                .compare_exchange(self.id, 0, Ordering::SeqCst, Ordering::SeqCst);
            if broken.is_ok() {
                if let Some(key) = self.fake.split_at_break.lock().take() {
                    self.fake.split(key, self.id);
                }
                return Err(Status::unavailable("connection reset"));
            }
        }
        Ok(())
    }

    fn get(&self, request: &kvrpcpb::RawGetRequest) -> kvrpcpb::RawGetResponse {
        match self.enter(&request.context, &[&request.key]) {
            Err(error) => kvrpcpb::RawGetResponse {
                region_error: Some(error),
                ..Default::default()
            },
            Ok(state) => {
                let value = state.pairs.get(&request.key).cloned();
                kvrpcpb::RawGetResponse {
                    not_found: value.is_none(),
                    value: value.unwrap_or_default(),
                    ..Default::default()
                }
            }
        }
    }

    fn put(&self, request: &kvrpcpb::RawPutRequest) -> kvrpcpb::RawPutResponse {
        if request.key.ends_with(b"refused") {
            return kvrpcpb::RawPutResponse {
                error: "key refused".into(),
                ..Default::default()
            };
        }
        let entered = self.enter(&request.context, &[&request.key]);
        let done = entered.map(|mut state| {
            self.fake.writes.fetch_add(1, Ordering::SeqCst);
            state.pairs.insert(request.key.clone(), request.value.clone());
        });
        kvrpcpb::RawPutResponse {
            region_error: done.err().or_else(|| self.maybe_stale()),
            ..Default::default()
        }
    }

    /// Returns the injected error for a write that was applied, if any.
    fn maybe_stale(&self) -> Option<Box<errorpb::Error>> {
        let stale = errorpb::Error {
            stale_command: Some(Default::default()),
            ..Default::default()
        };
        let is_injected = self.fake.stale_after_write.swap(false, Ordering::SeqCst);
        is_injected.then(|| Box::new(stale))
    }

    fn delete(&self, request: &kvrpcpb::RawDeleteRequest) -> kvrpcpb::RawDeleteResponse {
        let entered = self.enter(&request.context, &[&request.key]);
        kvrpcpb::RawDeleteResponse {
            region_error: entered.map(|mut state| drop(state.pairs.remove(&request.key))).err(),
            ..Default::default()
        }
    }

    fn batch_get(&self, request: &kvrpcpb::RawBatchGetRequest) -> kvrpcpb::RawBatchGetResponse {
        let keys: Vec<&Bytes> = request.keys.iter().collect();
        match self.enter(&request.context, &keys) {
            Err(error) => kvrpcpb::RawBatchGetResponse {
                region_error: Some(error),
                ..Default::default()
            },
            Ok(state) => {
                let found = keys.iter().filter_map(|key| state.pairs.get_key_value(*key));
                kvrpcpb::RawBatchGetResponse {
                    pairs: found.map(pair).collect(),
                    ..Default::default()
                }
            }
        }
    }

    fn batch_put(&self, request: &kvrpcpb::RawBatchPutRequest) -> kvrpcpb::RawBatchPutResponse {
        let keys: Vec<&Bytes> = request.pairs.iter().map(|pair| &pair.key).collect();
        let put = |mut state: parking_lot::MutexGuard<'_, State>| {
            let pairs = request.pairs.iter().map(|pair| (pair.key.clone(), pair.value.clone()));
            state.pairs.extend(pairs);
        };
        kvrpcpb::RawBatchPutResponse {
            region_error: self.enter(&request.context, &keys).map(put).err(),
            ..Default::default()
        }
    }

    fn batch_delete(&self, request: &kvrpcpb::RawBatchDeleteRequest) -> kvrpcpb::RawBatchDeleteResponse {
        let keys: Vec<&Bytes> = request.keys.iter().collect();
        let remove = |mut state: parking_lot::MutexGuard<'_, State>| state.pairs.retain(|key, _| !request.keys.contains(key));
        kvrpcpb::RawBatchDeleteResponse {
            region_error: self.enter(&request.context, &keys).map(remove).err(),
            ..Default::default()
        }
    }

    fn scan(&self, request: &kvrpcpb::RawScanRequest) -> kvrpcpb::RawScanResponse {
        let (start, end) = if request.reverse {
            (&request.end_key, &request.start_key)
        } else {
            (&request.start_key, &request.end_key)
        };
        match self.range(&request.context, start, end) {
            Err(error) => kvrpcpb::RawScanResponse {
                region_error: Some(error),
                ..Default::default()
            },
            Ok(mut pairs) => {
                if request.reverse {
                    // As in TiKV, an empty upper bound is not unbounded.
                    pairs.retain(|(key, _)| key < end);
                    pairs.reverse();
                }
                pairs.truncate(request.limit as usize);
                if !request.key_only && pairs.iter().map(|(_, value)| value.len()).sum::<usize>() > SCAN_BYTES_MAX {
                    return refused_scan();
                }
                let kvs = pairs.iter().map(|(key, value)| {
                    if request.key_only {
                        pair((key, &Bytes::new()))
                    } else {
                        pair((key, value))
                    }
                });
                kvrpcpb::RawScanResponse {
                    kvs: kvs.collect(),
                    ..Default::default()
                }
            }
        }
    }

    fn delete_range(&self, request: &kvrpcpb::RawDeleteRangeRequest) -> kvrpcpb::RawDeleteRangeResponse {
        let removed = self
            .range(&request.context, &request.start_key, &request.end_key)
            .map(|pairs| {
                let mut state = self.fake.state.lock();
                pairs.iter().for_each(|(key, _)| drop(state.pairs.remove(key)));
            });
        kvrpcpb::RawDeleteRangeResponse {
            region_error: removed.err(),
            ..Default::default()
        }
    }

    async fn command(&self, command: Cmd) -> Result<answers::response::Cmd, Status> {
        use answers::response::Cmd as Answer;
        let writes = matches!(
            command,
            Cmd::RawPut(_) | Cmd::RawDelete(_) | Cmd::RawBatchPut(_) | Cmd::Prewrite(_) | Cmd::Commit(_)
        );
        if let Some(answer) = self.txn_command(&command) {
            self.disturb(writes).await?;
            return Ok(answer);
        }
        let answer = match &command {
            Cmd::RawGet(request) => Answer::RawGet(self.get(request)),
            Cmd::RawPut(request) => Answer::RawPut(self.put(request)),
            Cmd::RawDelete(request) => Answer::RawDelete(self.delete(request)),
            Cmd::RawBatchGet(request) => Answer::RawBatchGet(self.batch_get(request)),
            Cmd::RawBatchPut(request) => Answer::RawBatchPut(self.batch_put(request)),
            Cmd::RawBatchDelete(request) => Answer::RawBatchDelete(self.batch_delete(request)),
            Cmd::RawScan(request) => Answer::RawScan(self.scan(request)),
            Cmd::RawDeleteRange(request) => Answer::RawDeleteRange(self.delete_range(request)),
            other => panic!("the client does not send {other:?}"),
        };
        self.disturb(writes).await?;
        Ok(answer)
    }
}

/// The maximum size of the values in one scan response.
const SCAN_BYTES_MAX: usize = 1 << 20;

/// Returns the response to an oversized scan: one pair with an error and no key.
fn refused_scan() -> kvrpcpb::RawScanResponse {
    let error = kvrpcpb::KeyError {
        abort: "ask for less".into(),
        ..Default::default()
    };
    let rejection = kvrpcpb::KvPair {
        error: Some(error.into()),
        ..Default::default()
    };
    kvrpcpb::RawScanResponse {
        kvs: vec![rejection],
        ..Default::default()
    }
}

fn pair((key, value): (&Bytes, &Bytes)) -> kvrpcpb::KvPair {
    kvrpcpb::KvPair {
        key: key.clone(),
        value: value.clone(),
        ..Default::default()
    }
}

macro_rules! unary {
    ($($rpc:ident($request:ident) -> $answer:ident as $command:ident),* $(,)?) => {
        #[tonic::async_trait]
        impl Tikv for FakeStore {
            $(async fn $rpc(&self, request: Request<kvrpcpb::$request>) -> Result<Response<kvrpcpb::$answer>, Status> {
                match self.command(Cmd::$command(request.into_inner())).await? {
                    answers::response::Cmd::$command(answer) => Ok(Response::new(answer)),
                    _ => Err(Status::internal("another kind of answer")),
                }
            })*

            async fn raw_compare_and_swap(&self, request: Request<kvrpcpb::RawCasRequest>) -> Result<Response<kvrpcpb::RawCasResponse>, Status> {
                let answer = self.swap(request.get_ref());
                self.disturb(true).await?;
                Ok(Response::new(answer))
            }

            async fn raw_checksum(&self, request: Request<kvrpcpb::RawChecksumRequest>) -> Result<Response<kvrpcpb::RawChecksumResponse>, Status> {
                self.disturb(false).await?;
                Ok(Response::new(self.checksum(request.get_ref())))
            }

            async fn batch_commands(
                &self,
                requests: Request<Streaming<tikvpb::BatchCommandsRequest>>,
            ) -> Result<Response<BoxStream<tikvpb::BatchCommandsResponse>>, Status> {
                Ok(Response::new(self.batches(requests.into_inner())))
            }
        }
    };
}

unary!(
    raw_get(RawGetRequest) -> RawGetResponse as RawGet,
    raw_put(RawPutRequest) -> RawPutResponse as RawPut,
    raw_delete(RawDeleteRequest) -> RawDeleteResponse as RawDelete,
    raw_batch_get(RawBatchGetRequest) -> RawBatchGetResponse as RawBatchGet,
    raw_batch_put(RawBatchPutRequest) -> RawBatchPutResponse as RawBatchPut,
    raw_batch_delete(RawBatchDeleteRequest) -> RawBatchDeleteResponse as RawBatchDelete,
    raw_scan(RawScanRequest) -> RawScanResponse as RawScan,
    raw_delete_range(RawDeleteRangeRequest) -> RawDeleteRangeResponse as RawDeleteRange,
    kv_get(GetRequest) -> GetResponse as Get,
    kv_batch_get(BatchGetRequest) -> BatchGetResponse as BatchGet,
    kv_scan(ScanRequest) -> ScanResponse as Scan,
    kv_prewrite(PrewriteRequest) -> PrewriteResponse as Prewrite,
    kv_commit(CommitRequest) -> CommitResponse as Commit,
    kv_batch_rollback(BatchRollbackRequest) -> BatchRollbackResponse as BatchRollback,
    kv_pessimistic_lock(PessimisticLockRequest) -> PessimisticLockResponse as PessimisticLock,
    kv_pessimistic_rollback(PessimisticRollbackRequest) -> PessimisticRollbackResponse as PessimisticRollback,
    kv_txn_heart_beat(TxnHeartBeatRequest) -> TxnHeartBeatResponse as TxnHeartBeat,
    kv_check_txn_status(CheckTxnStatusRequest) -> CheckTxnStatusResponse as CheckTxnStatus,
    kv_check_secondary_locks(CheckSecondaryLocksRequest) -> CheckSecondaryLocksResponse as CheckSecondaryLocks,
    kv_scan_lock(ScanLockRequest) -> ScanLockResponse as ScanLock,
    kv_resolve_lock(ResolveLockRequest) -> ResolveLockResponse as ResolveLock,
);

impl FakeStore {
    fn swap(&self, request: &kvrpcpb::RawCasRequest) -> kvrpcpb::RawCasResponse {
        if request.key.ends_with(b"unsure") {
            return kvrpcpb::RawCasResponse {
                error: ErrorCode::Undetermined.attach("the write may or may not have taken place"),
                ..Default::default()
            };
        }
        let mut state = match self.enter(&request.context, &[&request.key]) {
            Ok(state) => state,
            Err(error) => {
                return kvrpcpb::RawCasResponse {
                    region_error: Some(error),
                    ..Default::default()
                };
            }
        };
        self.fake.writes.fetch_add(1, Ordering::SeqCst);
        let previous = state.pairs.get(&request.key).cloned();
        let expected = (!request.previous_not_exist).then(|| request.previous_value.clone());
        let succeed = previous == expected;
        if succeed && request.delete {
            state.pairs.remove(&request.key);
        } else if succeed {
            state.pairs.insert(request.key.clone(), request.value.clone());
        }
        kvrpcpb::RawCasResponse {
            region_error: self.maybe_stale(),
            succeed,
            previous_not_exist: previous.is_none(),
            previous_value: previous.unwrap_or_default(),
            ..Default::default()
        }
    }

    fn checksum(&self, request: &kvrpcpb::RawChecksumRequest) -> kvrpcpb::RawChecksumResponse {
        let mut sum = kvrpcpb::RawChecksumResponse::default();
        for range in &request.ranges {
            match self.range(&request.context, &range.start_key, &range.end_key) {
                Err(error) => {
                    return kvrpcpb::RawChecksumResponse {
                        region_error: Some(error),
                        ..Default::default()
                    };
                }
                Ok(pairs) => {
                    sum.total_kvs += pairs.len() as u64;
                    sum.total_bytes += pairs.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum::<u64>();
                    sum.checksum ^= pairs.iter().fold(0, |sum, (key, _)| sum ^ u64::from(key[key.len() - 1]));
                }
            }
        }
        sum
    }

    /// Answers the entries of a batch one by one, the last first, to show that order does not matter.
    fn batches(&self, requests: Streaming<tikvpb::BatchCommandsRequest>) -> BoxStream<tikvpb::BatchCommandsResponse> {
        let store = self.clone();
        let answers = requests.then(move |batch| {
            let store = store.clone();
            async move {
                let batch = batch?;
                store.fake.batches.fetch_add(1, Ordering::SeqCst);
                let mut answer = tikvpb::BatchCommandsResponse::default();
                for (id, request) in batch.request_ids.into_iter().zip(batch.requests).rev() {
                    let cmd = store.command(request.cmd.expect("a command")).await?;
                    answer.responses.push(answers::Response { cmd: Some(cmd) });
                    answer.request_ids.push(id);
                }
                Ok(answer)
            }
        });
        Box::pin(answers)
    }
}
