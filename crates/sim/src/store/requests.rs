//! Converts the simulator's requests to calls of the `storage` crate, and its results to responses, as `kv-server` does for gRPC.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use engine::kv;
use proto::errorpb;
use proto::ferrite_read::SafeTsResponse;
use proto::kvrpcpb::{self, IsolationLevel, KvPair, LockInfo, Op, ReadIndexRequest, ReadIndexResponse};
use storage::call::{self, Call};
use storage::import::Importer;
use storage::raw::{self, Raw, Swap};
use storage::trace::Trace;
use storage::txn::read::Scan;
use storage::txn::{Txn, wire};
use txn::command::{PessimisticLock, Prewritten, Wait};
use txn::lock::Locked;
use txn::mvcc::{Isolation, ReadOptions};
use txn::{Command, Key, Lock, LockKind, Output, scheduler};

use super::host::Host;
use crate::client::LIST_SEPARATOR;
use crate::message::{RawAction, TxnAction, TxnReply, TxnResult};

/// Selects the default column family.
pub const CF: &str = "";
const NO_TTL: u64 = 0;
/// Makes the client retry a request that met corruption. The store asserts separately that a flipped bit explains it.
pub const CORRUPT: kv::Error = kv::Error::Busy {
    reason: "the replica is corrupt",
};

pub async fn raw(raw: &Raw, call: &Call, action: RawAction) -> Result<Option<Bytes>, kv::Error> {
    let is_write = !matches!(action, RawAction::Get { .. });
    let result = match action {
        RawAction::Get { key } => raw.get(call, CF, key).await,
        RawAction::Put { key, value } => raw.put(call, CF, key, value, NO_TTL).await.map(|()| None),
        RawAction::Delete { key } => raw.delete(call, CF, key).await.map(|()| None),
        RawAction::Append { key, element } => append(raw, call, key, &element).await.map(|()| None),
    };
    result.map_err(|error| match error {
        // `storage` claims that nothing was proposed. The client records a definite failure, so the checker verifies the claim.
        raw::Error::Region {
            kind: call::OpKind::Read,
            source: kv::Error::StaleCommand | kv::Error::Deadline | kv::Error::Shutdown,
        } if is_write => kv::Error::Busy {
            reason: "the write was not proposed",
        },
        raw::Error::Region { source, .. } => source,
        other => panic!("a valid raw request failed: {}", base::log::chain(&other)),
    })
}

/// Appends to a list with a compare-and-swap loop.
async fn append(raw: &Raw, call: &Call, key: Bytes, element: &Bytes) -> raw::Result<()> {
    let mut expected = raw.get(call, CF, key.clone()).await?;
    loop {
        let value = match &expected {
            Some(list) => [list, &[LIST_SEPARATOR][..], element].concat().into(),
            None => element.clone(),
        };
        let swap = Swap {
            key: key.clone(),
            expected,
            value: Some(value),
            ttl: NO_TTL,
        };
        let result = raw.compare_and_swap(call, CF, swap).await?;
        if result.swapped {
            return Ok(());
        }
        expected = result.previous;
    }
}

pub async fn transactional(host: &Host, txn: &Txn, importer: Option<&Importer>, call: &Call, action: TxnAction) -> TxnResult {
    if let (Some(importer), TxnAction::Command(Command::Prewrite(prewrite))) = (importer, &action)
        && let Some(imported) = super::ingest::import(host, importer, call, prewrite).await
    {
        let prewritten = Prewritten {
            one_phase_commit_ts: imported.map_err(|source| Arc::new(txn::Error::Region { proposed: true, source }))?,
            ..Prewritten::default()
        };
        return Ok(TxnReply::Output(Output::Prewritten(prewritten)));
    }
    dispatch(host, txn, call, action).await.map_err(|error| match error {
        storage::txn::Error::Txn(txn::Error::Engine(engine::Error::Corrupt { .. })) => Arc::new(txn::Error::Region {
            proposed: false,
            source: CORRUPT,
        }),
        storage::txn::Error::Txn(error) => Arc::new(error),
        other => panic!("a valid transactional request failed: {}", base::log::chain(&other)),
    })
}

async fn dispatch(host: &Host, txn: &Txn, call: &Call, action: TxnAction) -> storage::txn::Result<TxnReply> {
    Ok(match action {
        TxnAction::Command(Command::PessimisticLock(request)) => TxnReply::Output(pessimistic_lock(txn, call, request).await?),
        TxnAction::Command(command) => TxnReply::Output(txn.run(call, command).await?),
        TxnAction::Get { key, options } => {
            let found = txn.get(call, key.user()?, read_options(call, &options)).await?;
            TxnReply::Value(found.map(|found| found.value))
        }
        TxnAction::GetVersion { key, options } => {
            let mut options = read_options(call, &options);
            options.require_commit_ts();
            TxnReply::Version(txn.get(call, key.user()?, options).await?)
        }
        TxnAction::GetFlushed { keys, start_ts } => {
            let keys = keys.iter().map(Key::user).collect::<txn::Result<_>>()?;
            let pairs = txn.batch_get_flushed(call, keys, start_ts).await?;
            TxnReply::Flushed(
                pairs
                    .into_iter()
                    .map(|pair| (Key::from_user(&pair.key), pair.value))
                    .collect(),
            )
        }
        TxnAction::Broadcast { start_ts, floor } => {
            txn.min_commit_ts_cache().raise(start_ts, floor);
            TxnReply::Output(Output::Done)
        }
        TxnAction::BatchGet { keys, options } => {
            let keys = keys.iter().map(Key::user).collect::<txn::Result<_>>()?;
            pairs(txn.batch_get(call, keys, read_options(call, &options), false).await?)?
        }
        TxnAction::Scan { start, end, options } => {
            let scan = Scan {
                start: start.user()?,
                end: end.user()?,
                limit: usize::MAX,
                key_only: false,
                reverse: false,
                page_bytes: usize::MAX,
                sample_step: 0,
                changed_since: Ts(0),
            };
            pairs(txn.scan(call, scan, read_options(call, &options)).await?.decode())?
        }
        TxnAction::Flashback(flashback) => {
            super::flashback::serve(host, txn, call.clone(), flashback).await?;
            TxnReply::Output(Output::Done)
        }
        TxnAction::Locks { up_to } => {
            let locks = txn.scan_locks(call, b"", b"", up_to, 0).await?;
            TxnReply::Locks(locks.into_iter().map(locked).collect())
        }
    })
}

/// Asserts that the request does not spend its whole wait on an expired primary lock. A client could not tell that from a slow
/// network, but the request's trace shows it.
async fn pessimistic_lock(txn: &Txn, call: &Call, request: PessimisticLock) -> storage::txn::Result<Output> {
    let (for_update_ts, mut limit) = (request.for_update_ts, scheduler::Config::default().lock_wait_max);
    if let Wait::Millis(millis) = request.wait {
        limit = limit.min(Duration::from_millis(millis));
    }
    let mut trace = Trace::default();
    let result = trace.follow(pin!(txn.run(call, Command::PessimisticLock(request)))).await;
    if let Err(storage::txn::Error::Txn(txn::Error::Locked(locked))) = &result {
        let Locked { key, lock, age } = &**locked;
        let timed_out = trace
            .times(call.now)
            .named()
            .any(|(stage, time)| stage == "lock_wait" && time >= limit);
        let was_expired = age.is_none() && key.is_of(&lock.primary) && lock.is_expired(for_update_ts);
        assert!(
            !(timed_out && was_expired),
            "a request waited {limit:?} for the expired lock of {}",
            lock.start_ts
        );
    }
    result
}

pub async fn read_index(txn: &Txn, call: &Call, request: ReadIndexRequest) -> ReadIndexResponse {
    let options = wire::read_options(request.context.as_deref(), request.start_ts);
    let mut response = ReadIndexResponse::default();
    match txn.read_index(call, &options, request.ranges).await {
        Ok(index) => response.read_index = index,
        Err(error) => response.region_error = Some(region_error(&error)),
    }
    response
}

pub async fn safe_ts(txn: &Txn, call: &Call) -> SafeTsResponse {
    let mut response = SafeTsResponse::default();
    match txn.resolve_ts(call).await {
        Ok(time) => (response.safe_ts, response.index) = (time.safe_ts.0, time.index),
        Err(error) => response.region_error = Some(region_error(&error)),
    }
    response
}

/// A follower treats all of the leader's errors alike.
fn region_error(error: &storage::txn::Error) -> Box<errorpb::Error> {
    Box::new(errorpb::Error {
        message: error.to_string(),
        ..Default::default()
    })
}

/// Passes the options through a request context, so that `storage` selects the isolation level.
pub fn read_options(call: &Call, options: &ReadOptions) -> ReadOptions {
    let list = |timestamps: &BTreeSet<Ts>| timestamps.iter().map(|ts| ts.0).collect();
    let context = kvrpcpb::Context {
        stale_read: call.stale,
        isolation_level: match options.isolation {
            Isolation::Snapshot => IsolationLevel::Si,
            Isolation::ReadCommitted => IsolationLevel::Rc,
            Isolation::ReadCommittedCheckTs => IsolationLevel::RcCheckTs,
        }
        .into(),
        resolved_locks: list(&options.bypass_locks),
        committed_locks: list(&options.access_locks),
        ..Default::default()
    };
    wire::read_options(Some(&context), options.ts.0)
}

/// Fails at the first locked key, because the client resolves one lock at a time.
fn pairs(pairs: Vec<KvPair>) -> txn::Result<TxnReply> {
    let pair = |pair: KvPair| match pair.error {
        None => Ok((Key::from_user(&pair.key), pair.value)),
        Some(error) => {
            let lock = error.locked.expect("only a lock can fail one key of a snapshot read");
            Err(txn::Error::Locked(Box::new(locked(*lock))))
        }
    };
    pairs.into_iter().map(pair).collect::<txn::Result<_>>().map(TxnReply::Pairs)
}

fn locked(info: LockInfo) -> Locked {
    let kind = match info.lock_type() {
        Op::Put => LockKind::Put,
        Op::Del => LockKind::Delete,
        Op::Lock => LockKind::Lock,
        Op::PessimisticLock => LockKind::Pessimistic,
        other => panic!("{other:?} is not a lock type"),
    };
    let lock = Lock {
        for_update_ts: Ts(info.lock_for_update_ts),
        txn_size: info.txn_size,
        min_commit_ts: Ts(info.min_commit_ts),
        use_async_commit: info.use_async_commit,
        secondaries: info.secondaries,
        ..Lock::new(kind, info.primary_lock, Ts(info.lock_version), info.lock_ttl)
    };
    Locked::new(Key::from_user(&info.key), lock)
}
