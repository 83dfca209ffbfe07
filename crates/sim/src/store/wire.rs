//! Serves the real client's requests, as the handlers of `kv-server` do. The conversions are those of the `storage` crate.

use std::time::Duration;

use base::{MonoTime, PeerId, RegionId, Ts, runtime};
use bytes::Bytes;
use client::simulator::{StoreRequest, StoreResponse};
use engine::kv;
use proto::kvrpcpb::{self, Context, KeyError};
use storage::call::Call;
use storage::error::WireError;
use storage::txn::keys::Keys;
use storage::txn::read::Scan;
use storage::txn::wire::{self, LockResponseOptions};
use storage::txn::{Result, Txn};
use txn::mvcc::ReadOptions;
use txn::{Command, Output};

use super::host::Host;
use crate::message::Message;
use crate::network::Node;

/// A request to PD counts as lost after this time.
const PD_TIMEOUT: Duration = Duration::from_secs(1);

/// A response's own field for errors.
trait ErrorField {
    fn of(error: Box<KeyError>) -> Self;
}

impl ErrorField for Option<Box<KeyError>> {
    fn of(error: Box<KeyError>) -> Self {
        Some(error)
    }
}

impl ErrorField for Vec<KeyError> {
    fn of(error: Box<KeyError>) -> Self {
        vec![*error]
    }
}

/// Serves each variant of a request with its function, and puts an error into the named field of its response.
macro_rules! dispatch {
    ($txn:ident, $call:ident, $request:ident; $($variant:ident => $serve:ident -> $response:ident.$field:ident,)*) => {
        match $request {
            $(StoreRequest::$variant(request) => {
                let call = addressed($call, request.context.as_deref());
                let response = match $serve($txn, &call, request).await.map_err(WireError::from) {
                    Ok(response) => response,
                    Err(WireError::Region(error)) => kvrpcpb::$response { region_error: Some(error), ..Default::default() },
                    Err(error) => kvrpcpb::$response { $field: ErrorField::of(key_error(error)?), ..Default::default() },
                };
                Some(StoreResponse::$variant(response))
            })*
            other => panic!("the simulator does not serve {other:?}"),
        }
    };
}

/// Returns `None` if the outcome of a write is unknown. `call` has no region yet.
pub async fn serve(txn: &Txn, call: Call, request: StoreRequest) -> Option<StoreResponse> {
    dispatch! {
        txn, call, request;
        Get => get -> GetResponse.error,
        BatchGet => batch_get -> BatchGetResponse.error,
        Scan => scan -> ScanResponse.error,
        Prewrite => prewrite -> PrewriteResponse.errors,
        Commit => commit -> CommitResponse.error,
        BatchRollback => roll_back -> BatchRollbackResponse.error,
        PessimisticLock => lock -> PessimisticLockResponse.errors,
        PessimisticRollback => unlock -> PessimisticRollbackResponse.errors,
        TxnHeartBeat => heart_beat -> TxnHeartBeatResponse.error,
        CheckTxnStatus => check_status -> CheckTxnStatusResponse.error,
        CheckSecondaryLocks => check_secondaries -> CheckSecondaryLocksResponse.error,
        ResolveLock => resolve -> ResolveLockResponse.error,
        Apply => apply -> ApplyResponse.error,
        WaitLease => wait_lease -> WaitLeaseResponse.error,
    }
}

/// Requests `count` consecutive timestamps from PD and returns the last. Retries until `deadline`.
pub async fn timestamps(host: Host, count: u32, deadline: MonoTime) -> Option<Ts> {
    while runtime::now() < deadline {
        let (id, timeout) = (host.next_id(), deadline.min(runtime::now() + PD_TIMEOUT));
        let response = host.ask(Node::Pd, id, Message::AskTimestamps { id, count }, timeout).await;
        if let Some(Message::Timestamp { ts, .. }) = response {
            return Some(ts);
        }
    }
    None
}

fn addressed(call: Call, context: Option<&Context>) -> Call {
    let context = context.expect("the client names the region");
    Call {
        ctx: kv::Context {
            region: RegionId(context.region_id),
            epoch: context.region_epoch.unwrap_or_default(),
            peer: PeerId(context.peer.unwrap_or_default().id),
            ..kv::Context::default()
        },
        version: context.api_version,
        deadline: call
            .deadline
            .min(call.now + Duration::from_millis(context.max_execution_duration_ms)),
        ..call
    }
}

fn key_error(error: WireError) -> Option<Box<KeyError>> {
    match error {
        WireError::Key(error) => Some(error),
        WireError::Text(abort) => Some(Box::new(KeyError {
            abort,
            ..Default::default()
        })),
        WireError::Region(_) | WireError::Undetermined => None,
    }
}

/// Returns the options and the response's `ferrite_read_ts`, unless the read must not run.
async fn begin_read(
    txn: &Txn,
    call: &Call,
    context: Option<&Context>,
    version: u64,
    needs_commit_ts: bool,
) -> Option<(ReadOptions, u64)> {
    let mut options = wire::read_options(context, version);
    if needs_commit_ts {
        options.require_commit_ts();
    }
    let takes_ts = context.is_some_and(|context| context.ferrite_takes_ts);
    let read_ts = txn.begin_read(call, takes_ts, &mut options).await?;
    Some((options, read_ts))
}

async fn get(txn: &Txn, call: &Call, request: kvrpcpb::GetRequest) -> Result<kvrpcpb::GetResponse> {
    let begun = begin_read(txn, call, request.context.as_deref(), request.version, request.need_commit_ts).await;
    let Some((options, ferrite_read_ts)) = begun else {
        return Ok(Default::default());
    };
    let found = txn.get(call, request.key, options).await?;
    Ok(wire::get_response(found, request.need_commit_ts, ferrite_read_ts))
}

async fn batch_get(txn: &Txn, call: &Call, request: kvrpcpb::BatchGetRequest) -> Result<kvrpcpb::BatchGetResponse> {
    let begun = begin_read(txn, call, request.context.as_deref(), request.version, request.need_commit_ts).await;
    let Some((options, ferrite_read_ts)) = begun else {
        return Ok(Default::default());
    };
    Ok(kvrpcpb::BatchGetResponse {
        pairs: txn.batch_get(call, request.keys, options, request.need_commit_ts).await?,
        ferrite_read_ts,
        ..Default::default()
    })
}

async fn scan(txn: &Txn, call: &Call, request: kvrpcpb::ScanRequest) -> Result<kvrpcpb::ScanResponse> {
    let begun = begin_read(
        txn,
        call,
        request.context.as_deref(),
        request.version,
        request.ferrite_need_commit_ts,
    )
    .await;
    let Some((options, ferrite_read_ts)) = begun else {
        return Ok(Default::default());
    };
    let scan = Scan {
        start: request.start_key,
        end: request.end_key,
        limit: request.limit as usize,
        key_only: request.key_only,
        reverse: request.reverse,
        page_bytes: usize::MAX,
        sample_step: 0,
        changed_since: Ts(request.ferrite_changed_since),
    };
    Ok(kvrpcpb::ScanResponse {
        pairs: txn.scan(call, scan, options).await?.decode(),
        ferrite_read_ts,
        ..Default::default()
    })
}

async fn prewrite(txn: &Txn, call: &Call, request: kvrpcpb::PrewriteRequest) -> Result<kvrpcpb::PrewriteResponse> {
    let is_retry = request.context.as_ref().is_some_and(|context| context.is_retry_request);
    let command = |keys| wire::prewrite(request, keys, is_retry).map(Command::Prewrite);
    wire::prewritten(run(txn, call, command).await?)
}

async fn commit(txn: &Txn, call: &Call, request: kvrpcpb::CommitRequest) -> Result<kvrpcpb::CommitResponse> {
    wire::committed(run(txn, call, |keys| wire::commit(&request, keys)).await?)
}

async fn roll_back(txn: &Txn, call: &Call, request: kvrpcpb::BatchRollbackRequest) -> Result<kvrpcpb::BatchRollbackResponse> {
    let command = Command::Rollback {
        keys: txn.keys(call)?.keys(&request.keys)?,
        start_ts: Ts(request.start_version),
    };
    txn.run(call, command).await.map(|_| Default::default())
}

async fn lock(txn: &Txn, call: &Call, request: kvrpcpb::PessimisticLockRequest) -> Result<kvrpcpb::PessimisticLockResponse> {
    let options = LockResponseOptions::of(&request);
    let output = run(txn, call, |keys| wire::pessimistic_lock(request, keys, Bytes::new())).await?;
    wire::pessimistic_locked(output, options)
}

async fn unlock(
    txn: &Txn,
    call: &Call,
    request: kvrpcpb::PessimisticRollbackRequest,
) -> Result<kvrpcpb::PessimisticRollbackResponse> {
    let command = Command::PessimisticRollback {
        keys: txn.keys(call)?.keys(&request.keys)?,
        start_ts: Ts(request.start_version),
        for_update_ts: Ts(request.for_update_ts),
        scan: None,
    };
    txn.run(call, command).await.map(|_| Default::default())
}

async fn heart_beat(txn: &Txn, call: &Call, request: kvrpcpb::TxnHeartBeatRequest) -> Result<kvrpcpb::TxnHeartBeatResponse> {
    let command = Command::HeartBeat {
        primary: txn.keys(call)?.key(&request.primary_lock)?,
        start_ts: Ts(request.start_version),
        advise_ttl_ms: request.advise_lock_ttl,
        min_commit_ts: Ts(request.min_commit_ts),
        stops_pushes: request.ferrite_stop_pushes,
    };
    wire::heart_beat(txn.run(call, command).await?)
}

async fn check_status(
    txn: &Txn,
    call: &Call,
    request: kvrpcpb::CheckTxnStatusRequest,
) -> Result<kvrpcpb::CheckTxnStatusResponse> {
    wire::txn_status(run(txn, call, |keys| wire::check_txn_status(&request, keys)).await?)
}

async fn check_secondaries(
    txn: &Txn,
    call: &Call,
    request: kvrpcpb::CheckSecondaryLocksRequest,
) -> Result<kvrpcpb::CheckSecondaryLocksResponse> {
    let command = Command::CheckSecondaryLocks {
        keys: txn.keys(call)?.keys(&request.keys)?,
        start_ts: Ts(request.start_version),
        conflicts_after: Ts(request.ferrite_conflicts_after),
    };
    wire::secondaries(txn.run(call, command).await?)
}

async fn resolve(txn: &Txn, call: &Call, request: kvrpcpb::ResolveLockRequest) -> Result<kvrpcpb::ResolveLockResponse> {
    run(txn, call, |keys| wire::resolve_lock(&request, keys)).await?;
    Ok(Default::default())
}

async fn apply(txn: &Txn, call: &Call, request: kvrpcpb::ApplyRequest) -> Result<kvrpcpb::ApplyResponse> {
    txn.apply(call, request).await
}

async fn wait_lease(txn: &Txn, call: &Call, request: kvrpcpb::WaitLeaseRequest) -> Result<kvrpcpb::WaitLeaseResponse> {
    txn.wait_lease(call, request).await
}

async fn run(txn: &Txn, call: &Call, command: impl FnOnce(Keys) -> Result<Command>) -> Result<Output> {
    let command = command(txn.keys(call)?)?;
    txn.run(call, command).await
}
