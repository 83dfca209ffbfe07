//! Settles a commit whose outcome is unknown.
//!
//! **Problem.** The response to the request that commits a transaction can be lost. Running the transaction again may then apply
//! it twice, and giving up may lose it.
//!
//! **Rule.** The stores keep the outcome, so the client asks them as a lock resolver does (`resolve`). It treats the locks as
//! expired, because their owner has given up:
//!
//! | The primary key has | Outcome |
//! |---|---|
//! | A commit record | Committed |
//! | The lock of an async commit | Committed if every secondary is prewritten. Otherwise one of them gets a rollback record |
//! | Another lock, or nothing | It gets a rollback record |
//!
//! **Why it is safe.** The rollback record is replicated before the store responds, and rejects any request that is still in
//! flight. But a missing commit record proves nothing if GC or a break in history may have removed it. So the client checks
//! *afterwards* that PD's safe point has not passed `start_ts`, and that the keys can still be read at `start_ts`. Safe points
//! only rise and a break is stored before it removes data, so the records were complete when the store looked for them.

use std::collections::BTreeSet;
use std::sync::Arc;

use base::{Ts, runtime};
use bytes::Bytes;
use proto::kvrpcpb::LockInfo;

use super::key_error::locked;
use super::resolve::Purpose;
use super::txn_status::{PrimaryStatus, TxnOutcome};
use super::{Core, Snapshot, TxnClient};
use crate::call::Call;
use crate::retry::Cause;
use crate::{CommitToken, Error, ErrorCode};

/// The outcome of a transaction. It never changes, except that it becomes [`Outcome::TooOld`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Outcome {
    /// It was committed at this timestamp.
    Committed(Ts),
    /// It was not committed, and never will be.
    RolledBack,
    /// It may have been committed, but GC or a break in history may have removed the record of that.
    TooOld,
}

/// Returns the error for a commit that `cause` has kept from being settled.
pub(super) fn unsettled(cause: Error, token: CommitToken) -> Error {
    let last = match cause {
        Error::Undetermined { last, .. } => last,
        cause => Some(Box::new(cause)),
    };
    let token = Some(token);
    Error::Undetermined { token, last }
}

impl TxnClient {
    /// Settles a commit that returned [`Error::Undetermined`]. Unless the transaction is already committed, this rolls it back
    /// permanently. It is safe to repeat after any error.
    ///
    /// A tenant that may only read the token's key gets [`Error::Refused`] if the transaction has no lock or record there.
    pub async fn outcome(&self, token: &CommitToken) -> Result<Outcome, Error> {
        self.core.check_token(token)?;
        self.core.settle_token(&mut self.call(), token).await
    }
}

impl Core {
    pub(super) fn token(&self, start_ts: Ts, primary: Bytes) -> CommitToken {
        CommitToken {
            cluster_id: self.router.pd.cluster_id(),
            start_ts,
            primary,
            reserved_for: None,
            is_spare: false,
        }
    }

    /// Fails unless the token belongs to the client's cluster and keyspace.
    pub(super) fn check_token(&self, token: &CommitToken) -> Result<(), Error> {
        let router = &self.router;
        if token.cluster_id != router.pd.cluster_id() {
            return Err(Error::WrongCluster {
                address: router.pd.leader_url(),
                expected: token.cluster_id,
                actual: router.pd.cluster_id(),
            });
        }
        if router.form.user(&token.primary).is_none() {
            let message = "the commit token belongs to another keyspace: use a client of that keyspace";
            return Err(Error::invalid(message));
        }
        Ok(())
    }

    /// Decides the outcome, and releases the transaction's locks in the background. `keys` are those that the caller knows.
    pub(super) async fn settle(self: &Arc<Self>, call: &mut Call, token: &CommitToken, keys: &[Bytes]) -> Result<Outcome, Error> {
        let start_ts = token.start_ts;
        let (outcome, deciding) = self.decide(call, token).await?;
        let all: BTreeSet<&Bytes> = keys.iter().chain(&deciding).collect();
        let all: Vec<Bytes> = all.into_iter().cloned().collect();
        if let Some(TxnOutcome::Committed(commit_ts)) = outcome {
            runtime::reach("settled_as_committed");
            self.commit_later(start_ts, &token.primary, commit_ts, all, call.left()).await;
            return Ok(Outcome::Committed(commit_ts));
        }
        if !self.has_history(call, start_ts, deciding).await? {
            runtime::reach("settled_as_too_old");
            return Ok(Outcome::TooOld);
        }
        if outcome.is_none() {
            let message = format!(
                "permission denied: transaction {start_ts} has not committed yet, and only a client with a write grant can make \
                 that final: repeat the call with such a certificate"
            );
            return Err(Error::refused(ErrorCode::NoGrant, message));
        }
        runtime::reach("settled_as_rolled_back");
        self.roll_back_later(start_ts, all, call.left()).await;
        Ok(Outcome::RolledBack)
    }

    /// Returns what the stores' records say, and the keys whose records decided it. There is no outcome if the caller may not
    /// write the rollback record that would decide it.
    async fn decide(&self, call: &mut Call, token: &CommitToken) -> Result<(Option<TxnOutcome>, BTreeSet<Bytes>), Error> {
        let lock = LockInfo {
            key: token.primary.clone(),
            primary_lock: token.primary.clone(),
            lock_version: token.start_ts.0,
            ..Default::default()
        };
        let (mut keys, mut force_sync) = (BTreeSet::from([token.primary.clone()]), false);
        loop {
            match self.check_primary(call, &lock, Purpose::Collect, force_sync).await? {
                PrimaryStatus::Ended(outcome) => return Ok((Some(outcome), keys)),
                PrimaryStatus::Absent => return Ok((None, keys)),
                PrimaryStatus::CheckSecondaries(primary) => {
                    runtime::reach("settled_by_secondaries");
                    keys.extend(primary.secondaries.iter().cloned());
                    match self.check_secondaries(call, &primary).await? {
                        Some(outcome) => return Ok((Some(outcome), keys)),
                        None => force_sync = true,
                    }
                }
                // A caller that may only read the key must wait until the lock expires.
                PrimaryStatus::Alive { .. } | PrimaryStatus::Release => {
                    call.pause(Cause::Locked, 0, locked(&lock, &self.router.form)).await?;
                }
            }
        }
    }

    /// Returns true if `keys` still have all their records above `ts`.
    pub(super) async fn has_history(self: &Arc<Self>, call: &mut Call, ts: Ts, keys: BTreeSet<Bytes>) -> Result<bool, Error> {
        // A new leader may not know yet how far its predecessor has collected, so the read alone is not enough.
        let safe_point = runtime::timeout(call.left(), Box::pin(self.router.pd.safe_point_of(&self.router.form))).await;
        if ts < safe_point.map_err(|_| call.deadline_error(None))?? {
            return Ok(false);
        }
        let snapshot = Snapshot::new(self.clone(), ts, call.left());
        match snapshot.batch_get_wire(call, keys).await {
            Ok(_) => Ok(true),
            Err(error) => match error.last_code() {
                Some(ErrorCode::BelowSafePoint | ErrorCode::BrokenHistory) => Ok(false),
                _ => Err(error),
            },
        }
    }
}
