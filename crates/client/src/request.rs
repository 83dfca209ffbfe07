//! A common interface for single-region requests, whether they are sent as unary RPCs or in batches.

use std::future::Future;
use std::sync::Arc;

use prost::Message;
use proto::tikvpb::tikv_client::TikvClient;
use proto::tikvpb::{batch_commands_request as batch_request, batch_commands_response as batch_response};
use proto::{errorpb, kvrpcpb};
use tls::Channel;
use tonic::Status;

/// An entry of [`COMMANDS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Command(usize);

impl Command {
    /// All PD requests except timestamp requests.
    pub const PD: Command = Command::named("pd");
    /// Waits for a timestamp. Several of them share one request.
    pub const TSO: Command = Command::named("tso");

    /// Looks up a command at compile time. An unknown name fails the build.
    pub const fn named(name: &str) -> Command {
        let mut at = 0;
        while at < COMMANDS.len() {
            if is_same(COMMANDS[at].as_bytes(), name.as_bytes()) {
                return Command(at);
            }
            at += 1;
        }
        panic!("the command is not in the list")
    }

    /// The position in [`COMMANDS`].
    pub fn index(self) -> usize {
        self.0
    }

    pub fn name(self) -> &'static str {
        COMMANDS[self.0]
    }
}

const fn is_same(a: &[u8], b: &[u8]) -> bool {
    let mut at = 0;
    while at < a.len() && at < b.len() && a[at] == b[at] {
        at += 1;
    }
    at == a.len() && at == b.len()
}

/// Classifies a request by whether it is safe to retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Has no effect on the data that readers see.
    Read,
    /// Idempotent, unless another client writes in between.
    Write,
    /// A retry would return a different result.
    WriteOnce,
    /// May be a transaction's commit point. Idempotent regardless of other clients' writes.
    Commit,
}

pub(crate) trait Request: Message + Clone + 'static {
    type Response: Response;

    /// For metrics and traces.
    const COMMAND: Command;

    fn effect(&self) -> Effect;

    /// Returns the context. The caller sets its options once, and routing fills in the rest for each attempt.
    fn context_mut(&mut self) -> &mut Option<Box<kvrpcpb::Context>>;

    /// Sends the request as a unary RPC. With a `target`, the store passes it on to that address.
    fn send(
        self,
        client: TikvClient<Channel>,
        target: Option<Arc<str>>,
    ) -> impl Future<Output = Result<Self::Response, Status>> + Send;

    /// Converts the request to a batch entry, or returns it if it cannot be batched.
    fn into_command(self) -> Result<batch_request::request::Cmd, Self>;

    /// Converts a batch entry to the response. Returns `None` if it has a different type.
    fn from_command(response: batch_response::response::Cmd) -> Option<Self::Response>;
}

pub(crate) trait Response: Send + 'static {
    fn take_region_error(&mut self) -> Option<Box<errorpb::Error>>;

    /// Returns the store's reason for rejecting the request, or an empty string.
    fn error(&self) -> &str;
}

macro_rules! request {
    // A batchable request. Its request and response variants have the same name.
    ($request:ident -> $response:ident, $effect:ident, $rpc:ident, command $command:ident) => {
        request!(@request $request -> $response, $effect, $rpc,
            fn into_command(self) -> Result<batch_request::request::Cmd, Self> {
                Ok(batch_request::request::Cmd::$command(self))
            }
            fn from_command(response: batch_response::response::Cmd) -> Option<Self::Response> {
                match response {
                    batch_response::response::Cmd::$command(response) => Some(response),
                    _ => None,
                }
            }
        );
    };
    ($request:ident -> $response:ident, $effect:ident, $rpc:ident, unary) => {
        request!(@request $request -> $response, $effect, $rpc,
            fn into_command(self) -> Result<batch_request::request::Cmd, Self> {
                Err(self)
            }
            fn from_command(_: batch_response::response::Cmd) -> Option<Self::Response> {
                None
            }
        );
    };
    (@request $request:ident -> $response:ident, $effect:ident, $rpc:ident, $($batched:item)*) => {
        impl Request for kvrpcpb::$request {
            type Response = kvrpcpb::$response;
            const COMMAND: Command = Command::named(stringify!($rpc));
            fn effect(&self) -> Effect {
                $effect(self)
            }
            fn context_mut(&mut self) -> &mut Option<Box<kvrpcpb::Context>> {
                &mut self.context
            }
            async fn send(self, mut client: TikvClient<Channel>, target: Option<Arc<str>>) -> Result<Self::Response, Status> {
                Ok(client.$rpc(tls::forwarded_to(target.as_deref(), self)).await?.into_inner())
            }
            $($batched)*
        }
    };
}

macro_rules! response {
    ($response:ident) => {
        response!(@response $response, |response| &response.error);
    };
    // Responses that have only region errors, or whose other errors the caller inspects.
    ($response:ident, region error only) => {
        response!(@response $response, |_answer| "");
    };
    (@response $response:ident, |$this:ident| $error:expr $(, is_rejected: $is_rejected:expr)?) => {
        impl Response for kvrpcpb::$response {
            fn take_region_error(&mut self) -> Option<Box<errorpb::Error>> {
                $(let $this = &*self;
                if $is_rejected {
                    return None;
                })?
                self.region_error.take()
            }
            fn error(&self) -> &str {
                let $this = self;
                $error
            }
        }
    };
}

fn read<R>(_: &R) -> Effect {
    Effect::Read
}

fn write<R>(_: &R) -> Effect {
    Effect::Write
}

fn write_once<R>(_: &R) -> Effect {
    Effect::WriteOnce
}

fn commit<R>(_: &R) -> Effect {
    Effect::Commit
}

/// A prewrite can be the commit point only in 1PC, async commit and a one-step commit.
fn prewrite(request: &kvrpcpb::PrewriteRequest) -> Effect {
    if request.try_one_pc || request.use_async_commit || request.ferrite_reads.is_some() {
        Effect::Commit
    } else {
        Effect::Read
    }
}

/// Implements [`Request`] for each entry, and lists the names for metrics.
macro_rules! requests {
    ($($request:ident -> $response:ident, $effect:ident, $rpc:ident, $($way:ident)+;)*) => {
        /// The metric labels: the store RPCs, followed by those of PD.
        pub(crate) const COMMANDS: &[&str] = &[$(stringify!($rpc),)* "pd", "tso"];

        $(request!($request -> $response, $effect, $rpc, $($way)+);)*
    };
}

requests! {
    RawGetRequest -> RawGetResponse, read, raw_get, command RawGet;
    RawBatchGetRequest -> RawBatchGetResponse, read, raw_batch_get, command RawBatchGet;
    RawPutRequest -> RawPutResponse, write, raw_put, command RawPut;
    RawBatchPutRequest -> RawBatchPutResponse, write, raw_batch_put, command RawBatchPut;
    RawDeleteRequest -> RawDeleteResponse, write, raw_delete, command RawDelete;
    RawBatchDeleteRequest -> RawBatchDeleteResponse, write, raw_batch_delete, command RawBatchDelete;
    RawScanRequest -> RawScanResponse, read, raw_scan, command RawScan;
    RawDeleteRangeRequest -> RawDeleteRangeResponse, write, raw_delete_range, command RawDeleteRange;
    RawGetKeyTtlRequest -> RawGetKeyTtlResponse, read, raw_get_key_ttl, unary;
    RawCasRequest -> RawCasResponse, write_once, raw_compare_and_swap, unary;
    RawChecksumRequest -> RawChecksumResponse, read, raw_checksum, unary;
    GetRequest -> GetResponse, read, kv_get, command Get;
    BatchGetRequest -> BatchGetResponse, read, kv_batch_get, command BatchGet;
    ScanRequest -> ScanResponse, read, kv_scan, command Scan;
    PrewriteRequest -> PrewriteResponse, prewrite, kv_prewrite, command Prewrite;
    CommitRequest -> CommitResponse, commit, kv_commit, command Commit;
    BatchRollbackRequest -> BatchRollbackResponse, read, kv_batch_rollback, command BatchRollback;
    PessimisticLockRequest -> PessimisticLockResponse, read, kv_pessimistic_lock, command PessimisticLock;
    PessimisticRollbackRequest -> PessimisticRollbackResponse, read, kv_pessimistic_rollback, command PessimisticRollback;
    TxnHeartBeatRequest -> TxnHeartBeatResponse, read, kv_txn_heart_beat, command TxnHeartBeat;
    CheckTxnStatusRequest -> CheckTxnStatusResponse, read, kv_check_txn_status, command CheckTxnStatus;
    CheckSecondaryLocksRequest -> CheckSecondaryLocksResponse, read, kv_check_secondary_locks, command CheckSecondaryLocks;
    ScanLockRequest -> ScanLockResponse, read, kv_scan_lock, command ScanLock;
    ResolveLockRequest -> ResolveLockResponse, read, kv_resolve_lock, command ResolveLock;
    ApplyRequest -> ApplyResponse, commit, kv_apply, command Apply;
    WaitLeaseRequest -> WaitLeaseResponse, read, kv_wait_lease, command WaitLease;
}

response!(RawGetResponse);
response!(RawPutResponse);
response!(RawBatchPutResponse);
response!(RawDeleteResponse);
response!(RawBatchDeleteResponse);
response!(RawDeleteRangeResponse);
response!(RawGetKeyTtlResponse);
response!(RawCasResponse);
response!(GetResponse, region error only);
response!(BatchGetResponse, region error only);
response!(ScanResponse, region error only);
response!(PrewriteResponse, region error only);
response!(CommitResponse, region error only);
response!(BatchRollbackResponse, region error only);
response!(PessimisticLockResponse, region error only);
response!(PessimisticRollbackResponse, region error only);
response!(TxnHeartBeatResponse, region error only);
response!(CheckTxnStatusResponse, region error only);
response!(ScanLockResponse, region error only);
response!(ResolveLockResponse, region error only);
response!(ApplyResponse, region error only);
response!(WaitLeaseResponse, region error only);

// For clients that check no other field of these responses, Ferrite repeats a rejection as a region error. A retry would not
// help.
response!(@response RawBatchGetResponse, |_answer| "", is_rejected: has_error(&_answer.pairs));
response!(@response RawScanResponse, |_answer| "", is_rejected: has_error(&_answer.kvs));
response!(@response RawChecksumResponse, |response| &response.error, is_rejected: !response.error.is_empty());
response!(@response CheckSecondaryLocksResponse, |_answer| "", is_rejected: _answer.error.is_some());

fn has_error(pairs: &[kvrpcpb::KvPair]) -> bool {
    pairs.first().is_some_and(|pair| pair.error.is_some())
}
