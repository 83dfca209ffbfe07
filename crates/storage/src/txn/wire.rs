//! Converts protobuf requests to the commands of [`txn`], and their outputs to responses. Keys on the wire are user keys.

mod key_error;

use std::collections::BTreeSet;

use base::Ts;
use base::expiry::Ttl;
use bytes::Bytes;
use engine::kv::Range;
use proto::deadlock::WaitForEntry;
use proto::kvrpcpb::prewrite_request::PessimisticAction;
use proto::kvrpcpb::{self as wire, IsolationLevel, LockInfo, PessimisticLockKeyResultType as ResultType};
use txn::command::{
    Assertion, AssertionLevel, CheckTxnStatus, Commit, LockKey, LockResult, Mutation, Op, PessimisticCheck, PessimisticLock,
    Prewrite, ResolveLock, SecondaryStatus, TxnStatus, Wait,
};
use txn::error::WaitFor;
use txn::lock::Locked;
use txn::mvcc::{Found, History, Isolation, ReadOptions};
use txn::read_set::ReadSet;
use txn::{Command, LockKind, Output, WriteKind};

pub use self::key_error::key_error;
use super::apply::check_of;
use super::keys::Keys;
use super::{Error, Result};

fn invalid(reason: &'static str) -> Error {
    Error::Txn(txn::Error::Invalid { reason })
}

/// Converts a list of transactions. Those beyond the limit are dropped, so their locks block the read like any others.
fn timestamps(of: &[u64]) -> BTreeSet<Ts> {
    const TIMESTAMPS_MAX: usize = 65_536;
    of.iter().take(TIMESTAMPS_MAX).copied().map(Ts).collect()
}

/// Returns the options for a read at `version`.
pub fn read_options(context: Option<&wire::Context>, version: u64) -> ReadOptions {
    let mut options = ReadOptions {
        ts: Ts(version),
        ..ReadOptions::default()
    };
    let Some(context) = context else { return options };
    options.isolation = match context.isolation_level() {
        // Nothing more can commit at or below a resolved timestamp, so a stale read ignores locks.
        _ if context.stale_read => Isolation::ReadCommitted,
        IsolationLevel::Si => Isolation::Snapshot,
        IsolationLevel::Rc => Isolation::ReadCommitted,
        IsolationLevel::RcCheckTs => Isolation::ReadCommittedCheckTs,
    };
    options.history_ts = (context.ferrite_history_ts > 0).then_some(Ts(context.ferrite_history_ts));
    options.bypass_locks = timestamps(&context.resolved_locks);
    options.access_locks = timestamps(&context.committed_locks);
    options
}

pub fn get_response(found: Option<Found>, need_commit_ts: bool, ferrite_read_ts: u64) -> wire::GetResponse {
    let mut response = wire::GetResponse {
        ferrite_read_ts,
        ..wire::GetResponse::default()
    };
    match found {
        Some(found) => {
            response.value = found.value;
            (response.ferrite_expires_at, response.ferrite_expires_at_ms) = found.expires_at.to_wire();
            response.commit_ts = if need_commit_ts { found.commit_ts.0 } else { 0 };
        }
        None => response.not_found = true,
    }
    response
}

/// Rejects the maximum timestamp, which is valid only for reading the latest version.
fn check_not_max(timestamps: &[u64]) -> Result<()> {
    if timestamps.contains(&u64::MAX) {
        Err(invalid("a transaction's timestamps must come from the placement driver"))
    } else {
        Ok(())
    }
}

pub fn prewrite(mut request: wire::PrewriteRequest, keys: Keys, is_retry: bool) -> Result<Prewrite> {
    check_not_max(&[request.start_version, request.for_update_ts, request.min_commit_ts])?;
    // A lock that names an invalid key could never be resolved.
    keys.check(&request.primary_lock)?;
    if request.use_async_commit {
        request.secondaries.iter().try_for_each(|key| keys.check(key))?;
    }
    if !request.txn_file_chunks.is_empty() {
        return Err(invalid("file-based transactions are not supported"));
    }
    let reads = request
        .ferrite_reads
        .take()
        .map(|reads| read_set(*reads, &request, keys).map(Box::new))
        .transpose()?;
    let assertion_level = match request.assertion_level() {
        wire::AssertionLevel::Off => AssertionLevel::Off,
        wire::AssertionLevel::Fast => AssertionLevel::Fast,
        wire::AssertionLevel::Strict => AssertionLevel::Strict,
    };
    let checks = request.pessimistic_actions.iter().map(|&action| pessimistic_check(action));
    let checks = checks.collect::<Result<Vec<_>>>()?;
    let mut mutations = Vec::with_capacity(request.mutations.len());
    for (at, mutation) in request.mutations.into_iter().enumerate() {
        let check = checks.get(at).copied().unwrap_or_default();
        mutations.push(mutation_of(mutation, keys, check)?);
    }
    for constraint in request.for_update_ts_constraints {
        let mutation = mutations.get_mut(constraint.index as usize);
        let mutation = mutation.ok_or(invalid("a for_update_ts constraint refers to no mutation"))?;
        mutation.expected_for_update_ts = Some(Ts(constraint.expected_for_update_ts));
    }
    Ok(Prewrite {
        mutations,
        primary: request.primary_lock,
        start_ts: Ts(request.start_version),
        ttl_ms: request.lock_ttl,
        txn_size: request.txn_size,
        for_update_ts: Ts(request.for_update_ts),
        min_commit_ts: Ts(request.min_commit_ts),
        max_commit_ts: Ts(request.max_commit_ts),
        // The Rust client lists all keys of the transaction even without async commit.
        secondaries: request.use_async_commit.then_some(request.secondaries),
        one_phase: request.try_one_pc || reads.is_some(),
        skip_constraint_check: request.skip_constraint_check,
        assertion_level,
        is_retry,
        generation: 0,
        txn_source: 0,
        reads,
        conflicts_after: Ts(request.ferrite_conflicts_after),
    })
}

fn read_set(reads: wire::ReadSet, request: &wire::PrewriteRequest, keys: Keys) -> Result<ReadSet> {
    if request.mutations.is_empty() || request.try_one_pc || request.use_async_commit {
        return Err(invalid(
            "a prewrite with a read set needs a mutation, and cannot ask for 1PC or async commit",
        ));
    }
    if reads.keys.len() + reads.ranges.len() + reads.guards.len() > txn::read_set::ITEMS_MAX {
        return Err(invalid("a read set may have at most 1024 keys, ranges and guards"));
    }
    let mut ranges = Vec::with_capacity(reads.ranges.len());
    for range in &reads.ranges {
        ranges.extend(
            keys.scan_range(&range.start_key, &range.end_key)?
                .map(|(start, end)| Range { start, end }),
        );
    }
    Ok(ReadSet {
        read_ts: Ts(reads.read_ts),
        keys: keys.keys(&reads.keys)?,
        ranges,
        guards: reads
            .guards
            .into_iter()
            .map(|guard| check_of(guard, keys))
            .collect::<Result<_>>()?,
    })
}

/// Converts a flush to an optimistic prewrite with a generation.
pub fn flush(request: wire::FlushRequest, keys: Keys) -> Result<Prewrite> {
    if request.generation == 0 {
        return Err(invalid("the flush generation of a transaction must start at 1"));
    }
    let plain = wire::PrewriteRequest {
        mutations: request.mutations,
        primary_lock: request.primary_key,
        start_version: request.start_ts,
        lock_ttl: request.lock_ttl,
        min_commit_ts: request.min_commit_ts,
        assertion_level: request.assertion_level,
        // The size is not known yet, but large. A client that meets one lock should resolve all of them in the region.
        txn_size: u32::MAX.into(),
        ..Default::default()
    };
    Ok(Prewrite {
        generation: request.generation,
        ..prewrite(plain, keys, false)?
    })
}

fn pessimistic_check(action: i32) -> Result<PessimisticCheck> {
    match PessimisticAction::try_from(action) {
        Ok(PessimisticAction::SkipPessimisticCheck) => Ok(PessimisticCheck::Skip),
        Ok(PessimisticAction::DoPessimisticCheck) => Ok(PessimisticCheck::Locked),
        Ok(PessimisticAction::DoConstraintCheck) => Ok(PessimisticCheck::Constraint),
        Err(_) => Err(invalid("unknown pessimistic lock check")),
    }
}

/// Converts the fields with which a put can expire.
pub fn ttl_of(ttl_ms: u64, expires_at: u64, is_exact: bool) -> Result<Ttl> {
    Ttl::from_wire(ttl_ms, expires_at, is_exact)
        .ok_or_else(|| invalid("a put may have a TTL or an expiry, of at most 2^36 seconds"))
}

fn mutation_of(mutation: wire::Mutation, keys: Keys, check: PessimisticCheck) -> Result<Mutation> {
    let assertion = match mutation.assertion() {
        wire::Assertion::None => Assertion::None,
        wire::Assertion::Exist => Assertion::Exists,
        wire::Assertion::NotExist => Assertion::NotExists,
    };
    let op = match wire::Op::try_from(mutation.op) {
        Ok(wire::Op::Put) => Op::Put(mutation.value),
        Ok(wire::Op::Del) => Op::Delete,
        // The lock stays shared if the transaction's pessimistic lock is.
        Ok(wire::Op::Lock | wire::Op::SharedLock) => Op::Lock,
        Ok(wire::Op::Insert) => Op::Insert(mutation.value),
        Ok(wire::Op::CheckNotExists) => Op::CheckNotExists,
        Ok(wire::Op::Rollback | wire::Op::PessimisticLock | wire::Op::SharedPessimisticLock) | Err(_) => {
            return Err(invalid("unsupported mutation type in a prewrite"));
        }
    };
    let ttl = ttl_of(
        mutation.ferrite_ttl_ms,
        mutation.ferrite_expires_at,
        mutation.ferrite_exact_ttl,
    )?;
    if ttl != Ttl::Never && op.value().is_none() {
        return Err(invalid("only a put or an insert can have a TTL"));
    }
    Ok(Mutation {
        key: keys.key(&mutation.key)?,
        op,
        ttl,
        read_ts: Ts(mutation.ferrite_read_ts),
        assertion,
        check,
        expected_for_update_ts: None,
    })
}

pub fn commit(request: &wire::CommitRequest, keys: Keys) -> Result<Command> {
    Ok(Command::Commit(Commit {
        keys: keys.keys(&request.keys)?,
        start_ts: Ts(request.start_version),
        commit_ts: Ts(request.commit_version),
    }))
}

pub fn pessimistic_lock(request: wire::PessimisticLockRequest, keys: Keys, resource_group_tag: Bytes) -> Result<Command> {
    check_not_max(&[request.start_version, request.for_update_ts])?;
    keys.check(&request.primary_lock)?;
    let lock_key = |mutation: &wire::Mutation| match wire::Op::try_from(mutation.op) {
        Ok(op @ (wire::Op::PessimisticLock | wire::Op::SharedPessimisticLock)) => Ok(LockKey {
            key: keys.key(&mutation.key)?,
            should_not_exist: mutation.assertion() == wire::Assertion::NotExist,
            is_shared: op == wire::Op::SharedPessimisticLock,
        }),
        Ok(_) | Err(_) => Err(invalid("unsupported mutation type in a pessimistic lock")),
    };
    let wait = match request.wait_timeout {
        0 => Wait::Default,
        millis => u64::try_from(millis).map_or(Wait::No, Wait::Millis),
    };
    if request.mutations.windows(2).any(|pair| pair[0].op != pair[1].op) {
        return Err(invalid("all mutations of a pessimistic lock request must have the same type"));
    }
    Ok(Command::PessimisticLock(PessimisticLock {
        keys: request.mutations.iter().map(lock_key).collect::<Result<_>>()?,
        allow_conflict: request.wake_up_mode() == wire::PessimisticLockWakeUpMode::WakeUpModeForceLock,
        primary: request.primary_lock,
        start_ts: Ts(request.start_version),
        ttl_ms: request.lock_ttl,
        for_update_ts: Ts(request.for_update_ts),
        is_first_lock: request.is_first_lock,
        wait,
        return_values: request.return_values,
        check_existence: request.check_existence,
        lock_only_if_exists: request.lock_only_if_exists,
        min_commit_ts: Ts(request.min_commit_ts),
        expiry_time: base::WallTime(0),
        resource_group_tag,
    }))
}

pub fn check_txn_status(request: &wire::CheckTxnStatusRequest, keys: Keys) -> Result<Command> {
    Ok(Command::CheckTxnStatus(CheckTxnStatus {
        primary: keys.key(&request.primary_key)?,
        start_ts: Ts(request.lock_ts),
        caller_start_ts: Ts(request.caller_start_ts),
        current_ts: Ts(request.current_ts),
        rollback_if_not_exist: request.rollback_if_not_exist,
        force_sync_commit: request.force_sync_commit,
        resolving_pessimistic_lock: request.resolving_pessimistic_lock,
        verify_is_primary: request.verify_is_primary,
        conflicts_after: Ts(request.ferrite_conflicts_after),
    }))
}

pub fn resolve_lock(request: &wire::ResolveLockRequest, keys: Keys) -> Result<Command> {
    let (start_ts, commit_ts) = (Ts(request.start_version), Ts(request.commit_version));
    if !request.keys.is_empty() {
        let keys = keys.keys(&request.keys)?;
        return Ok(Command::ResolveLock(ResolveLock::Lite {
            start_ts,
            commit_ts,
            keys,
        }));
    }
    let mut txns: Vec<(Ts, Ts)> = request.txn_infos.iter().map(|info| (Ts(info.txn), Ts(info.status))).collect();
    if txns.is_empty() {
        txns.push((start_ts, commit_ts));
    }
    txns.sort_unstable();
    let named = |info: &wire::TxnInfo| Some(keys.key(info.ferrite_key.as_ref()?).map(|key| (key, Ts(info.txn))));
    let found: Option<Result<Vec<_>>> = request.txn_infos.iter().map(named).collect();
    let found = found.transpose()?.unwrap_or_default();
    let scan = found.is_empty().then(Bytes::new);
    Ok(Command::ResolveLock(ResolveLock::Region { txns, found, scan }))
}

pub fn committed(output: Output) -> Result<wire::CommitResponse> {
    let Output::Committed { commit_ts } = output else {
        mismatch(output)
    };
    Ok(wire::CommitResponse {
        commit_version: commit_ts.0,
        ..Default::default()
    })
}

pub fn prewritten(output: Output) -> Result<wire::PrewriteResponse> {
    let Output::Prewritten(done) = output else { mismatch(output) };
    let locked = |locked: Locked| key_error(txn::Error::Locked(Box::new(locked)));
    let (limit, expiring_key) = match done.commit_ts_limit {
        Some((limit, key)) => (limit, key.user()?),
        None => (Ts(0), Bytes::new()),
    };
    Ok(wire::PrewriteResponse {
        errors: done.locked.into_iter().map(locked).collect(),
        min_commit_ts: done.min_commit_ts.0,
        one_pc_commit_ts: done.one_phase_commit_ts.0,
        ferrite_commit_ts_limit: limit.0,
        ferrite_expiring_key: expiring_key,
        ..Default::default()
    })
}

pub fn flushed(output: Output) -> Result<wire::FlushResponse> {
    Ok(wire::FlushResponse {
        errors: prewritten(output)?.errors,
        ..Default::default()
    })
}

/// The information that a pessimistic lock request asks for.
#[derive(Clone, Copy)]
pub struct LockResponseOptions {
    pub values: bool,
    pub existence: bool,
    /// Whether to return one result per key, as fair locking requires.
    pub results: bool,
    pub keys: usize,
}

impl LockResponseOptions {
    pub fn of(request: &wire::PessimisticLockRequest) -> LockResponseOptions {
        LockResponseOptions {
            values: request.return_values,
            existence: request.check_existence,
            results: request.wake_up_mode() == wire::PessimisticLockWakeUpMode::WakeUpModeForceLock,
            keys: request.mutations.len(),
        }
    }
}

pub fn pessimistic_locked(output: Output, options: LockResponseOptions) -> Result<wire::PessimisticLockResponse> {
    let Output::PessimisticLocked(results) = output else {
        mismatch(output)
    };
    let mut response = wire::PessimisticLockResponse {
        ferrite_has_expiry: results.iter().any(|result| result.has_expiry),
        ..Default::default()
    };
    if options.results {
        response.results = results.into_iter().map(key_result).collect();
        return Ok(response);
    }
    if options.values || options.existence {
        let not_found = |result: &LockResult| !(result.exists || result.value.is_some());
        response.not_founds = results.iter().map(not_found).collect();
    }
    if options.values {
        response.values = results.into_iter().map(|result| result.value.unwrap_or_default()).collect();
    }
    Ok(response)
}

/// Adds a failed result for each key to an error response, if the client asked for results per key.
pub fn fill_failed_results(response: &mut wire::PessimisticLockResponse, options: LockResponseOptions) {
    if options.results && !response.errors.is_empty() {
        let failed = wire::PessimisticLockKeyResult {
            r#type: ResultType::LockResultFailed.into(),
            ..Default::default()
        };
        response.results = vec![failed; options.keys];
    }
}

fn key_result(result: LockResult) -> wire::PessimisticLockKeyResult {
    let kind = if result.conflict_ts.is_some() {
        ResultType::LockResultLockedWithConflict
    } else {
        ResultType::LockResultNormal
    };
    wire::PessimisticLockKeyResult {
        r#type: kind.into(),
        existence: result.exists || result.value.is_some(),
        value: result.value.unwrap_or_default(),
        locked_with_conflict_ts: result.conflict_ts.0,
        skip_resolving_lock: false,
    }
}

pub fn heart_beat(output: Output) -> Result<wire::TxnHeartBeatResponse> {
    let Output::HeartBeat { ttl_ms } = output else {
        mismatch(output)
    };
    Ok(wire::TxnHeartBeatResponse {
        lock_ttl: ttl_ms,
        ..Default::default()
    })
}

pub fn txn_status(output: Output) -> Result<wire::CheckTxnStatusResponse> {
    let Output::Status(status) = output else { mismatch(output) };
    let mut response = wire::CheckTxnStatusResponse::default();
    let action = match status {
        TxnStatus::Locked { locked, pushed } => {
            // A TTL of zero would mean that the transaction has ended.
            response.lock_ttl = locked.lock.ttl_ms.max(1);
            response.lock_info = Some(Box::new(lock_info(&locked)?));
            if pushed {
                wire::Action::MinCommitTsPushed
            } else {
                wire::Action::NoAction
            }
        }
        TxnStatus::Committed { commit_ts } => {
            response.commit_version = commit_ts.0;
            wire::Action::NoAction
        }
        TxnStatus::RolledBack => wire::Action::NoAction,
        TxnStatus::TtlExpired => wire::Action::TtlExpireRollback,
        TxnStatus::PessimisticReleased => wire::Action::TtlExpirePessimisticRollback,
        TxnStatus::NotExistRolledBack => wire::Action::LockNotExistRollback,
        TxnStatus::NotExistIgnored => wire::Action::LockNotExistDoNothing,
    };
    response.set_action(action);
    Ok(response)
}

pub fn secondaries(output: Output) -> Result<wire::CheckSecondaryLocksResponse> {
    let Output::Secondaries(status) = output else {
        mismatch(output)
    };
    let mut response = wire::CheckSecondaryLocksResponse::default();
    match status {
        SecondaryStatus::Locked(locks) => response.locks = locks.iter().map(lock_info).collect::<txn::Result<_>>()?,
        SecondaryStatus::Committed { commit_ts } => response.commit_ts = commit_ts.0,
        // A response without locks and without a timestamp means a rollback.
        SecondaryStatus::RolledBack => {}
    }
    Ok(response)
}

/// Panics, because each command has exactly one kind of output.
fn mismatch(output: Output) -> ! {
    unreachable!("output of another command: {output:?}")
}

/// Converts a lock to its wire form.
pub fn lock_info(locked: &Locked) -> txn::Result<LockInfo> {
    let lock = &locked.lock;
    if !lock.co_holders.is_empty() {
        let info = |holder| lock_info(&Locked::new(locked.key.clone(), holder));
        let holders: Vec<LockInfo> = lock
            .clone()
            .into_holders()
            .into_iter()
            .map(info)
            .collect::<txn::Result<_>>()?;
        // A client that does not know shared locks sees the first holder, and resolves one after another.
        let first = holders[0].clone();
        return Ok(LockInfo {
            lock_type: wire::Op::SharedLock.into(),
            shared_lock_infos: holders,
            ..first
        });
    }
    Ok(LockInfo {
        primary_lock: lock.primary.clone(),
        lock_version: lock.start_ts.0,
        key: locked.key.user()?,
        lock_ttl: lock.ttl_ms,
        txn_size: lock.txn_size,
        lock_type: lock_op(lock.kind).into(),
        lock_for_update_ts: lock.for_update_ts.0,
        use_async_commit: lock.use_async_commit,
        min_commit_ts: lock.min_commit_ts.0,
        secondaries: lock.secondaries.clone(),
        ferrite_conflicts_after: lock.conflicts_after.0,
        // Zero means unknown.
        duration_to_last_update_ms: locked.age.map_or(0, |age| (age.as_millis() as u64).max(1)),
        ..Default::default()
    })
}

fn lock_op(kind: LockKind) -> wire::Op {
    match kind {
        LockKind::Put => wire::Op::Put,
        LockKind::Delete => wire::Op::Del,
        LockKind::Lock => wire::Op::Lock,
        LockKind::Pessimistic => wire::Op::PessimisticLock,
    }
}

fn write_op(kind: WriteKind) -> wire::Op {
    match kind {
        WriteKind::Put => wire::Op::Put,
        WriteKind::Delete => wire::Op::Del,
        WriteKind::Lock => wire::Op::Lock,
        WriteKind::Rollback => wire::Op::Rollback,
    }
}

/// Converts the history of a key to its wire form.
pub fn mvcc_info(history: History) -> wire::MvccInfo {
    let lock = history.lock.map(|lock| wire::MvccLock {
        r#type: lock_op(lock.kind).into(),
        start_ts: lock.start_ts.0,
        primary: lock.primary,
        short_value: lock.short_value.unwrap_or_default(),
        ttl: lock.ttl_ms,
        for_update_ts: lock.for_update_ts.0,
        txn_size: lock.txn_size,
        use_async_commit: lock.use_async_commit,
        secondaries: lock.secondaries,
        ..Default::default()
    });
    let write = |(commit_ts, write): (Ts, txn::Write)| wire::MvccWrite {
        r#type: write_op(write.kind).into(),
        start_ts: write.start_ts.0,
        commit_ts: commit_ts.0,
        short_value: write.short_value.unwrap_or_default(),
        has_overlapped_rollback: write.overlapped_rollback,
        ..Default::default()
    };
    let value = |(start_ts, value): (Ts, Bytes)| wire::MvccValue {
        start_ts: start_ts.0,
        value,
    };
    wire::MvccInfo {
        lock,
        writes: history.writes.into_iter().map(write).collect(),
        values: history.values.into_iter().map(value).collect(),
    }
}

/// Converts an edge of the wait-for graph to its wire form.
pub fn wait_entry(wait: WaitFor) -> WaitForEntry {
    WaitForEntry {
        txn: wait.waiter.0,
        wait_for_txn: wait.holder.0,
        key_hash: wait.key_hash,
        key: wait.key,
        resource_group_tag: wait.resource_group_tag,
        wait_time: 0,
    }
}

pub fn wait_of_entry(entry: WaitForEntry) -> WaitFor {
    WaitFor {
        waiter: Ts(entry.txn),
        holder: Ts(entry.wait_for_txn),
        key: entry.key,
        key_hash: entry.key_hash,
        resource_group_tag: entry.resource_group_tag,
    }
}
