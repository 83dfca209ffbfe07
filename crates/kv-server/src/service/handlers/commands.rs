//! Handlers of the RPCs that change transactional keys or their locks.

use std::sync::Arc;

use base::Ts;
use bytes::Bytes;
use net::tenants::Rights;
use proto::kvrpcpb::*;
use storage::ApiVersion;
use storage::call::Call;
use storage::txn::keys::Keys;
use storage::txn::wire::{self, LockResponseOptions};
use storage::txn::{Error, Result as TxnResult};
use tonic::Status;
use txn::command::Prewrite;
use txn::{Command, Error as TxnError, Output};

use super::{Confined, Handler, Handlers};
use crate::service::Arrival;
use crate::service::guard::Use::{Change, Finish, Put, Read, Resolve};
use crate::service::guard::{Check, Verdict, may_read};
use crate::service::methods::{Reply, Unary};
use crate::service::metrics::Timed;

impl Handler for PrewriteRequest {
    fn clamp_bounds(&mut self, rights: &Rights) {
        for range in self.ferrite_reads.iter_mut().flat_map(|reads| &mut reads.ranges) {
            super::scans::clamp(rights, &mut range.start_key, &mut range.end_key, false);
        }
    }

    fn check(&self, check: &mut Check<'_>) -> Verdict {
        if let Some(reads) = &self.ferrite_reads {
            check.keys(Read, reads.keys.iter().chain(reads.guards.iter().map(|guard| &guard.key)))?;
            reads
                .ranges
                .iter()
                .try_for_each(|range| check.range(Read, &range.start_key, &range.end_key))?;
        }
        self.secondaries.iter().try_for_each(|key| check.granted(Change, key))?;
        check.mutations(&self.primary_lock, &self.mutations)
    }

    async fn handle(mut self, handlers: &Handlers, arrival: Arrival) -> Result<PrewriteResponse, Status> {
        let context = self.context.take();
        let is_retry = context.as_ref().is_some_and(|context| context.is_retry_request);
        let txn_source = context.as_ref().map_or(0, |context| context.txn_source);
        let with_source = move |prewrite| Command::Prewrite(Prewrite { txn_source, ..prewrite });
        let command = |keys| wire::prewrite(self, keys, is_retry).map(with_source);
        handlers.command(context, arrival, command, wire::prewritten).await
    }

    fn needs_region_error(&self) -> bool {
        self.context.as_ref().is_some_and(|context| context.is_retry_request)
    }
}

impl Handler for ApplyRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        // A lease must outlast the space quota, because its holder may be the one that deletes data.
        let is_renewal = matches!((&self.checks[..], &self.mutations[..]), ([held], [put]) if renews(held, put));
        for mutation in &self.mutations {
            let is_delete = mutation.kind() == apply_mutation::Kind::Delete;
            check.key(if is_delete || is_renewal { Change } else { Put }, &mutation.key)?;
        }
        check.keys(Read, self.checks.iter().map(|checked| &checked.key))
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<ApplyResponse, Status> {
        let context = self.context.clone();
        let work = |call: Call| async move { handlers.txn.apply(&call, self).await };
        handlers.run_on_leader(context, arrival, work).await
    }
}

fn renews(held: &ApplyCheck, put: &ApplyMutation) -> bool {
    (held.kind(), put.kind()) == (apply_check::Kind::Value, apply_mutation::Kind::Put)
        && held.key == put.key
        && base::lease::is_renewal(&held.value, &put.value)
}

impl Handler for FlushRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.mutations(&self.primary_key, &self.mutations)
    }

    async fn handle(mut self, handlers: &Handlers, arrival: Arrival) -> Result<FlushResponse, Status> {
        let context = self.context.take();
        let txn_source = context.as_ref().map_or(0, |context| context.txn_source);
        let with_source = move |prewrite| Command::Prewrite(Prewrite { txn_source, ..prewrite });
        let command = |keys| wire::flush(self, keys).map(with_source);
        handlers.command(context, arrival, command, wire::flushed).await
    }
}

impl Handler for CommitRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.keys(Finish, &self.keys)
    }

    async fn handle(mut self, handlers: &Handlers, arrival: Arrival) -> Result<CommitResponse, Status> {
        let context = self.context.take();
        let command = |keys| wire::commit(&self, keys);
        handlers.command(context, arrival, command, wire::committed).await
    }

    fn needs_region_error(&self) -> bool {
        true
    }
}

impl Handler for BatchRollbackRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.keys(Finish, &self.keys)
    }

    async fn handle(mut self, handlers: &Handlers, arrival: Arrival) -> Result<BatchRollbackResponse, Status> {
        let context = self.context.take();
        let command = |keys: Keys| {
            Ok(Command::Rollback {
                keys: keys.keys(&self.keys)?,
                start_ts: Ts(self.start_version),
            })
        };
        handlers.command(context, arrival, command, done).await
    }
}

impl Handler for PessimisticLockRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.granted(Change, &self.primary_lock)?;
        check.keys(Change, self.mutations.iter().map(|mutation| &mutation.key))
    }

    async fn handle(mut self, handlers: &Handlers, arrival: Arrival) -> Result<PessimisticLockResponse, Status> {
        let mut context = self.context.take();
        let options = LockResponseOptions::of(&self);
        let tag = context
            .as_mut()
            .map(|context| std::mem::take(&mut context.resource_group_tag));
        let command = |keys| wire::pessimistic_lock(self, keys, tag.unwrap_or_default());
        let convert = |output| wire::pessimistic_locked(output, options);
        let mut response = handlers.command(context, arrival, command, convert).await?;
        wire::fill_failed_results(&mut response, options);
        Ok(response)
    }

    /// A tenant can join another's cycle by using one of its start timestamps.
    fn redact(response: &mut PessimisticLockResponse, rights: &Rights) {
        for deadlock in response.errors.iter_mut().filter_map(|error| error.deadlock.as_mut()) {
            deadlock.wait_chain.retain(|wait| may_read(rights, &wait.key));
            if !may_read(rights, &deadlock.deadlock_key) {
                (deadlock.deadlock_key, deadlock.deadlock_key_hash) = Default::default();
            }
        }
    }
}

impl Handler for PessimisticRollbackRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        // Pessimistic locks do not block readers.
        check.keys_or_region(Finish, &self.keys)
    }

    async fn handle(mut self, handlers: &Handlers, arrival: Arrival) -> Result<PessimisticRollbackResponse, Status> {
        let context = self.context.take();
        let command = |keys: Keys| {
            Ok(Command::PessimisticRollback {
                scan: self.keys.is_empty().then(Bytes::new),
                keys: keys.keys(&self.keys)?,
                start_ts: Ts(self.start_version),
                for_update_ts: Ts(self.for_update_ts),
            })
        };
        handlers.command(context, arrival, command, done).await
    }

    fn confine<'a>(self, handlers: &'a Handlers, rights: &Arc<Rights>, arrival: Arrival) -> Confined<'a, Self> {
        if self.keys.is_empty() {
            Ok(Box::pin(handlers.roll_back_own_pessimistic_locks(
                self,
                rights.clone(),
                arrival,
            )))
        } else {
            Err(self)
        }
    }
}

impl Handler for TxnHeartBeatRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.key(Finish, &self.primary_lock)
    }

    async fn handle(mut self, handlers: &Handlers, arrival: Arrival) -> Result<TxnHeartBeatResponse, Status> {
        let context = self.context.take();
        let command = |keys: Keys| {
            Ok(Command::HeartBeat {
                primary: keys.key(&self.primary_lock)?,
                start_ts: Ts(self.start_version),
                advise_ttl_ms: self.advise_lock_ttl,
                min_commit_ts: Ts(self.min_commit_ts),
                stops_pushes: self.ferrite_stop_pushes,
            })
        };
        handlers.command(context, arrival, command, wire::heart_beat).await
    }
}

/// Lets the resolved timestamp advance past the locks of long transactions. Readers and writers still check the primary key.
impl Handler for BroadcastTxnStatusRequest {
    fn check(&self, _: &mut Check<'_>) -> Verdict {
        Ok(())
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<BroadcastTxnStatusResponse, Status> {
        let _timed = Timed::new(Self::METHOD, arrival.now);
        for status in self.txn_status {
            let min_commit_ts = if status.commit_ts > 0 {
                status.commit_ts
            } else {
                status.min_commit_ts
            };
            handlers
                .txn
                .min_commit_ts_cache()
                .raise(Ts(status.start_ts), Ts(min_commit_ts));
        }
        Ok(BroadcastTxnStatusResponse::default())
    }

    fn confine<'a>(self, handlers: &'a Handlers, rights: &Arc<Rights>, arrival: Arrival) -> Confined<'a, Self> {
        Ok(Box::pin(handlers.ignore_txn_status(self, rights.clone(), arrival)))
    }
}

impl Handler for CleanupRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.key(Resolve, &self.key)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<CleanupResponse, Status> {
        let CleanupRequest {
            context,
            key,
            start_version,
            current_ts,
        } = self;
        let work = |call: Call| async move {
            let command = Command::Cleanup {
                key: handlers.txn.keys(&call)?.key(&key)?,
                start_ts: Ts(start_version),
                current_ts: Ts(current_ts),
            };
            match handlers.txn.run(&call, command).await {
                // The transaction has already committed, so the client must commit the lock instead of rolling it back.
                Err(Error::Txn(TxnError::Committed { commit_ts, .. })) => Ok(CleanupResponse {
                    commit_version: commit_ts.0,
                    ..Default::default()
                }),
                outcome => outcome.map(|_| CleanupResponse::default()),
            }
        };
        handlers.run_on_leader(context, arrival, work).await
    }

    fn confine<'a>(self, handlers: &'a Handlers, rights: &Arc<Rights>, arrival: Arrival) -> Confined<'a, Self> {
        Ok(Box::pin(handlers.clean_up_for_tenant(self, rights.clone(), arrival)))
    }
}

impl Handler for CheckTxnStatusRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.key(Resolve, &self.primary_key)
    }

    async fn handle(mut self, handlers: &Handlers, arrival: Arrival) -> Result<CheckTxnStatusResponse, Status> {
        let context = self.context.take();
        let command = |keys| wire::check_txn_status(&self, keys);
        handlers.command(context, arrival, command, wire::txn_status).await
    }

    fn confine<'a>(self, handlers: &'a Handlers, rights: &Arc<Rights>, arrival: Arrival) -> Confined<'a, Self> {
        Ok(Box::pin(handlers.check_status_for_tenant(self, rights.clone(), arrival)))
    }
}

impl Handler for CheckSecondaryLocksRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.keys(Resolve, &self.keys)
    }

    async fn handle(mut self, handlers: &Handlers, arrival: Arrival) -> Result<CheckSecondaryLocksResponse, Status> {
        let context = self.context.take();
        let command = |keys: Keys| {
            Ok(Command::CheckSecondaryLocks {
                keys: keys.keys(&self.keys)?,
                start_ts: Ts(self.start_version),
                conflicts_after: Ts(self.ferrite_conflicts_after),
            })
        };
        handlers.command(context, arrival, command, wire::secondaries).await
    }

    fn confine<'a>(self, handlers: &'a Handlers, rights: &Arc<Rights>, arrival: Arrival) -> Confined<'a, Self> {
        Ok(Box::pin(handlers.check_secondaries_for_tenant(self, rights.clone(), arrival)))
    }

    fn needs_region_error(&self) -> bool {
        true
    }
}

impl Handler for ResolveLockRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.keys(Resolve, self.txn_infos.iter().filter_map(|info| info.ferrite_key.as_ref()))?;
        check.keys_or_region(Resolve, &self.keys)
    }

    async fn handle(mut self, handlers: &Handlers, arrival: Arrival) -> Result<ResolveLockResponse, Status> {
        if handlers.guard.registry.is_enforced() {
            return Box::pin(handlers.resolve_verified(self, None, arrival)).await;
        }
        let context = self.context.take();
        let command = |keys| wire::resolve_lock(&self, keys);
        handlers.command(context, arrival, command, done).await
    }

    fn confine<'a>(self, handlers: &'a Handlers, rights: &Arc<Rights>, arrival: Arrival) -> Confined<'a, Self> {
        Ok(Box::pin(handlers.resolve_for_tenant(self, rights.clone(), arrival)))
    }
}

impl Handler for DeleteRangeRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.range(Change, &self.start_key, &self.end_key)
    }

    async fn handle(mut self, handlers: &Handlers, arrival: Arrival) -> Result<DeleteRangeResponse, Status> {
        let context = self.context.take();
        let command = |keys: Keys| {
            let (start, end) = keys.range(&self.start_key, &self.end_key)?;
            Ok(Command::DeleteRange {
                start,
                end,
                notify_only: self.notify_only,
            })
        };
        handlers.command(context, arrival, command, done).await
    }
}

impl Handler for UnsafeDestroyRangeRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        // It encodes the bounds, and would apply them to raw keys that are not encoded.
        if check.api() == ApiVersion::V1Ttl {
            check.deny_tenants()?;
        }
        check.range(Change, &self.start_key, &self.end_key)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<UnsafeDestroyRangeResponse, Status> {
        let UnsafeDestroyRangeRequest {
            context,
            start_key,
            end_key,
        } = self;
        let work = |_| async move {
            handlers
                .destroy_open_range(&start_key, &end_key)
                .await
                .map(|()| Default::default())
        };
        handlers.run_on_leader(context, arrival, work).await
    }
}

impl Handlers {
    /// Runs one command of a transaction.
    async fn command<A: Reply>(
        &self,
        context: Option<Box<Context>>,
        arrival: Arrival,
        command: impl FnOnce(Keys) -> TxnResult<Command>,
        convert: impl FnOnce(Output) -> TxnResult<A>,
    ) -> Result<A, Status> {
        let work = |call: Call| async move {
            let command = command(self.txn.keys(&call)?)?;
            convert(self.txn.run(&call, command).await?)
        };
        self.run_on_leader(context, arrival, work).await
    }
}

/// Builds a response without a payload.
fn done<A: Reply>(_: Output) -> TxnResult<A> {
    Ok(A::default())
}
