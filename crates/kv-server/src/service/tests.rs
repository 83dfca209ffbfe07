//! Tests of the service on in-memory regions, for every RPC and API version, both unary and batched.

mod apply;
mod batch;
mod details;
mod disk;
mod errors;
mod gets;
mod model;
mod ops;
mod outcomes;
mod priorities;
mod reads;
mod safety;
mod txn;
mod txn_errors;
mod txn_options;
mod txn_pipelined;
mod txn_waits;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base::{RegionId, Ts};
use bytes::Bytes;
use engine::kv::{self, Kv, MemKv, Modify, Reply, SnapshotRef, memory};
use engine::{Engine, MemEngine};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use net::request_memory::Metered;
use parking_lot::Mutex;
use proto::kvrpcpb::*;
use proto::metapb::{Peer, Region, RegionEpoch};
use proto::tikvpb::batch_commands_request::{self, request::Cmd as Request};
use proto::tikvpb::batch_commands_response::response::Cmd as Answer;
use proto::tikvpb::tikv_server::Tikv;
use proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use storage::ApiVersion::{self, V1, V1Ttl, V2};
use storage::raw;
use storage::txn::Parts;
use storage::txn::deadlock::DetectorLocator;

use super::batch_commands::BatchCommands;
use super::*;

const CLUSTER: u64 = 42;
const STORE: u64 = 1;
const ALL: [ApiVersion; 3] = [V1, V1Ttl, V2];

/// A store, by default with one region that covers all keys.
struct Fixture {
    api: ApiVersion,
    kv: Arc<MemKv>,
    service: TikvService,
}

impl Fixture {
    fn new(api: ApiVersion) -> Fixture {
        testkit::reserve_core();
        Fixture::of_regions(api, vec![memory::region(1, b"", b"")])
    }

    fn of_regions(api: ApiVersion, regions: Vec<Region>) -> Fixture {
        let kv = Arc::new(MemKv::new(Arc::new(MemEngine::new()), StoreId(STORE), regions));
        Fixture {
            api,
            service: service_on(kv.clone(), kv.engine().clone(), api),
            kv,
        }
    }

    /// Returns a valid context for region `id`.
    fn context_of(&self, id: u64) -> Context {
        Context {
            region_id: id,
            peer: Some(Peer {
                id,
                store_id: STORE,
                ..Default::default()
            }),
            ..context(self.api)
        }
    }

    fn context(&self) -> Option<Box<Context>> {
        Some(self.context_of(1).into())
    }

    fn key(&self, name: &str) -> Bytes {
        key(self.api, name)
    }

    async fn put(&self, name: &str, value: &str) {
        self.put_ttl(name, value, 0).await;
    }

    async fn put_ttl(&self, name: &str, value: &str, ttl: u64) {
        let request = RawPutRequest {
            context: self.context(),
            key: self.key(name),
            value: text(value),
            ttl,
            ..Default::default()
        };
        let answer = self.unary(Request::RawPut(request)).await;
        assert_eq!(answer, Answer::RawPut(RawPutResponse::default()), "put {name}");
    }

    async fn get(&self, name: &str) -> Option<String> {
        let request = RawGetRequest {
            context: self.context(),
            key: self.key(name),
            ..Default::default()
        };
        let Answer::RawGet(answer) = self.unary(Request::RawGet(request)).await else {
            panic!("unexpected response")
        };
        assert_eq!((&answer.region_error, &answer.error[..]), (&None, ""), "get {name}");
        assert!(!answer.not_found || answer.value.is_empty());
        (!answer.not_found).then(|| String::from_utf8(answer.value.to_vec()).expect("tests put text"))
    }

    async fn delete(&self, name: &str) {
        let request = RawDeleteRequest {
            context: self.context(),
            key: self.key(name),
            ..Default::default()
        };
        let answer = self.unary(Request::RawDelete(request)).await;
        assert_eq!(answer, Answer::RawDelete(RawDeleteResponse::default()), "delete {name}");
    }

    /// Returns the key names and values in `[from, to)`.
    async fn scan(&self, from: &str, to: &str, limit: u32) -> Vec<(String, String)> {
        let (start_key, end_key) = (self.key(from), self.key(to));
        let request = RawScanRequest {
            context: self.context(),
            start_key,
            end_key,
            limit,
            ..Default::default()
        };
        let Answer::RawScan(answer) = self.unary(Request::RawScan(request)).await else {
            panic!("unexpected response")
        };
        assert_eq!(answer.region_error, None);
        self.names(answer.kvs)
    }

    fn names(&self, pairs: Vec<KvPair>) -> Vec<(String, String)> {
        let prefix = self.key("").len();
        let string = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("tests put text");
        let name = |pair: KvPair| {
            assert_eq!(pair.error, None);
            (string(&pair.key[prefix..]), string(&pair.value))
        };
        pairs.into_iter().map(name).collect()
    }

    /// Sends a request as a unary call.
    async fn unary(&self, request: Request) -> Answer {
        self.try_unary(request).await.expect("the call ends well")
    }

    async fn try_unary(&self, request: Request) -> Result<Answer, Status> {
        unary(&self.service, request).await
    }

    /// Sends a request in a batch, and checks that the response has its id.
    async fn batched(&self, request: Request) -> Answer {
        let mut answers = batched(&self.service, vec![vec![(7, request)]]).await;
        let (id, answer) = answers.pop().expect("an answer");
        assert_eq!((id, answers.len()), (7, 0));
        answer.expect("a command that is served")
    }
}

fn service(kv: Arc<dyn Kv>, api: ApiVersion) -> TikvService {
    service_on(kv, Arc::new(MemEngine::new()), api)
}

/// `engine` must be the engine behind `kv`.
fn service_on(kv: Arc<dyn Kv>, engine: Arc<dyn Engine>, api: ApiVersion) -> TikvService {
    let identity = Identity {
        cluster: ClusterId(CLUSTER),
        store: StoreId(STORE),
    };
    TikvService::new(kv.clone(), transactions(kv, engine, api), identity, api)
}

/// The first timestamp that the TSO returns in these tests.
const TSO: u64 = 1000;

fn transactions(kv: Arc<dyn Kv>, engine: Arc<dyn Engine>, api: ApiVersion) -> Arc<Txn> {
    struct LocalDetector;
    impl DetectorLocator for LocalDetector {
        fn local_leadership(&self) -> Option<(RegionId, u64)> {
            Some((RegionId(1), 1))
        }
        fn leader_address(&self) -> BoxFuture<'static, Option<String>> {
            Box::pin(std::future::ready(None))
        }
    }
    let clock = Arc::new(AtomicU64::new(TSO));
    let ranges = clock.clone();
    Arc::new(Txn::new(Parts {
        safe_point: Default::default(),
        scans: Default::default(),
        throttle: Default::default(),
        kv,
        engine,
        api,
        timestamp_ranges: Arc::new(move |count, _| {
            let first = ranges.fetch_add(count.into(), Ordering::SeqCst);
            Box::pin(std::future::ready(Some(Ts(first + u64::from(count) - 1))))
        }),
        timestamps: Arc::new(move |_| Box::pin(std::future::ready(Some(Ts(clock.fetch_add(1, Ordering::SeqCst)))))),
        detectors: Arc::new(LocalDetector),
        leaders: Arc::new(storage::txn::replica::NoLeaders),
        scheduler: ::txn::scheduler::Config {
            // Long enough that a waiter gets its lock even on a loaded machine.
            lock_wait_max: Duration::from_secs(20),
            ..Default::default()
        },
    }))
}

/// Returns the context that a client sends for region 1 of a store with version `api`.
fn context(api: ApiVersion) -> Context {
    Context {
        region_id: 1,
        region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        api_version: if api == V2 { 2 } else { 0 },
        cluster_id: CLUSTER,
        ..Default::default()
    }
}

/// Returns a key as a client of version `api` sends it. V2 keys get the mode prefix and keyspace 1.
fn key(api: ApiVersion, name: &str) -> Bytes {
    if api == V2 {
        Bytes::from([b"r\0\0\x01", name.as_bytes()].concat())
    } else {
        text(name)
    }
}

fn text(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Sends a unary call, and returns the response without its execution details.
async fn unary(service: &TikvService, request: Request) -> Result<Answer, Status> {
    unary_with_details(service, request).await.map(details::without)
}

async fn unary_with_details(service: &TikvService, request: Request) -> Result<Answer, Status> {
    macro_rules! call {
        ($($kind:ident $rpc:ident),*) => {
            match request {
                $(Request::$kind(request) => service.$rpc(tonic::Request::new(request)).await.map(|a| Answer::$kind(a.into_inner())),)*
                other => panic!("{other:?} is not served"),
            }
        };
    }
    call!(
        RawGet raw_get,
        RawBatchGet raw_batch_get,
        RawPut raw_put,
        RawBatchPut raw_batch_put,
        RawDelete raw_delete,
        RawBatchDelete raw_batch_delete,
        RawScan raw_scan,
        RawBatchScan raw_batch_scan,
        RawDeleteRange raw_delete_range,
        Get kv_get,
        Scan kv_scan,
        Prewrite kv_prewrite,
        Apply kv_apply,
        Flush kv_flush,
        BufferBatchGet kv_buffer_batch_get,
        Commit kv_commit,
        Cleanup kv_cleanup,
        BatchGet kv_batch_get,
        BatchRollback kv_batch_rollback,
        ScanLock kv_scan_lock,
        ResolveLock kv_resolve_lock,
        DeleteRange kv_delete_range,
        PessimisticLock kv_pessimistic_lock,
        PessimisticRollback kv_pessimistic_rollback,
        CheckTxnStatus kv_check_txn_status,
        TxnHeartBeat kv_txn_heart_beat,
        CheckSecondaryLocks kv_check_secondary_locks
    )
}

type Messages = Vec<Vec<(u64, Request)>>;

/// Builds a `BatchCommands` message.
fn message(commands: Vec<(u64, Request)>) -> BatchCommandsRequest {
    let (request_ids, commands): (Vec<u64>, Vec<Request>) = commands.into_iter().unzip();
    let requests = commands
        .into_iter()
        .map(|cmd| batch_commands_request::Request { cmd: Some(cmd) })
        .collect();
    BatchCommandsRequest { requests, request_ids }
}

fn encoded(message: BatchCommandsRequest) -> Metered {
    let message = prost::Message::encode_to_vec(&message).into();
    Metered { message, memory: None }
}

/// Serves a `BatchCommands` stream, and decodes its responses.
fn batch_stream(
    handlers: Arc<Handlers>,
    messages: impl Stream<Item = Result<BatchCommandsRequest, Status>> + Unpin,
) -> impl Stream<Item = Result<BatchCommandsResponse, Status>> + Unpin {
    let decoded = |message: proto::Framed| <BatchCommandsResponse as prost::Message>::decode(message.as_ref()).expect("valid");
    BatchCommands::new(handlers, messages.map(|message| message.map(encoded))).map(move |message| message.map(decoded))
}

/// Sends `messages` on one stream, and returns the responses in arrival order, without their execution details.
async fn batched(service: &TikvService, messages: Messages) -> Vec<(u64, Option<Answer>)> {
    let stream = futures::stream::iter(messages.into_iter().map(|commands| Ok(message(commands))));
    let answers = batch_stream(service.handlers.clone(), stream);
    let messages: Vec<_> = answers.map(|message| message.expect("the stream ends well")).collect().await;
    messages
        .into_iter()
        .flat_map(|message| {
            message
                .request_ids
                .into_iter()
                .zip(message.responses.into_iter().map(|r| r.cmd.map(details::without)))
        })
        .collect()
}

type Held = Arc<Mutex<VecDeque<Box<dyn FnOnce() + Send>>>>;

/// In-memory regions that execute requests immediately, but hold the replies until they are released.
struct SlowKv {
    kv: MemKv,
    held: Held,
    hold_reads: bool,
    /// The term that each write required. Zero means any term.
    terms: Mutex<Vec<u64>>,
}

impl SlowKv {
    fn new(hold_reads: bool) -> Arc<SlowKv> {
        Arc::new(SlowKv {
            kv: MemKv::whole(),
            held: Held::default(),
            hold_reads,
            terms: Mutex::default(),
        })
    }

    fn held(&self) -> usize {
        self.held.lock().len()
    }

    /// Releases the oldest held reply.
    fn release(&self) {
        let answer = self.held.lock().pop_front().expect("an answer waits");
        answer();
    }
}

fn hold<T: Send + 'static>(held: &Held, reply: Reply<T>) -> Reply<T> {
    let held = held.clone();
    Box::new(move |outcome| held.lock().push_back(Box::new(move || reply(outcome))))
}

impl Kv for SlowKv {
    fn snapshot(&self, ctx: &kv::Context, now: MonoTime, reply: Reply<SnapshotRef>) {
        self.kv
            .snapshot(ctx, now, if self.hold_reads { hold(&self.held, reply) } else { reply });
    }

    fn snapshot_at(&self, ctx: &kv::Context, index: u64, reply: Reply<SnapshotRef>) {
        self.kv.snapshot_at(ctx, index, reply);
    }

    fn write(&self, ctx: &kv::Context, changes: Vec<Modify>, deadline: MonoTime, reply: Reply<()>) {
        self.terms.lock().push(ctx.term);
        self.kv.write(ctx, changes, deadline, hold(&self.held, reply));
    }
}
