//! Commit tokens that a caller has before it sends its batch (RFC 45).
//!
//! **Problem.** A caller of the HTTP API that loses a response has no token, because the node chose the start timestamp. The
//! caller cannot simply choose one: the node may need several attempts, and a proxy may deliver the request to two nodes.
//!
//! **Rule.** A token reserves consecutive start timestamps, and names one mutated key. The first timestamp is for `in_store`. The
//! others are for transactions, and only for the request that *claims* them: the one whose status check writes the rollback
//! record of the first. To settle a token, a client tries to claim it, and otherwise settles each timestamp on that key.
//!
//! **Why it is safe.** A store evaluates a batch once per start timestamp, so any number of requests can share the first. One
//! status check at most finds no record of it, so each other timestamp has one user, who starts an attempt only when the previous
//! one cannot commit. Every attempt has the key as its primary or prewrites it, so a rollback record there stops the attempt.
//!
//! **Example.** A token reserves 10 to 21. Its batch spans two regions, so a node rolls back 10, and commits as transaction 11.
//! The caller settles the token, finds 10 rolled back, and then finds the commit of 11. If the request had been delayed instead,
//! the caller would have rolled back 10 itself, and the node's claim would fail.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use base::{Ts, runtime};
use bytes::Bytes;
use proto::kvrpcpb::{Action, CheckTxnStatusRequest};

use crate::call::Call;
use crate::injected_bugs::{self, Bug};
use crate::txn::key_error::KeyFailure;
use crate::txn::txn_status::{PrimaryStatus, TxnOutcome, of_status};
use crate::txn::{Core, Outcome, Snapshot, Transaction, TxnClient};
use crate::{CommitToken, Error, ErrorCode};

/// The timestamps of a token. Another number needs another version of the text form.
pub(super) const TOKEN_TIMESTAMPS: u32 = 12;
/// A token starts with a spare timestamp only if that is this young, so that it lasts about as long as a new one.
const SPARE_TOKEN_AGE_MAX: Duration = Duration::from_millis(100);

/// Where the transactions of a batch get their start timestamps.
pub(super) enum Starts {
    FromPd,
    /// From a token with this wire key.
    Claimed {
        key: Bytes,
        unused: Range<u64>,
    },
}

/// What a token's key has for one start timestamp.
enum Found {
    /// It had nothing, and now has a rollback record.
    Unused,
    Ended(TxnOutcome),
    /// A lock, whose outcome this primary key decides.
    Locked(Bytes),
    /// It has nothing, and the caller may not write the key.
    Denied,
}

impl Starts {
    /// Returns how many more transactions can begin.
    pub fn left(&self) -> u64 {
        match self {
            Starts::FromPd => u64::MAX,
            Starts::Claimed { unused, .. } => unused.end - unused.start,
        }
    }

    /// Returns true if a rollback record on this wire key must stop every attempt.
    pub fn is_settled_on(&self, wire_key: &Bytes) -> bool {
        matches!(self, Starts::Claimed { key, .. } if key == wire_key)
    }

    /// Gives a new transaction its start timestamp. The previous one must be unable to commit.
    pub fn assign(&mut self, txn: &mut Transaction) -> Result<(), Error> {
        if let Starts::Claimed { unused, .. } = self {
            let start_ts = Ts(unused.end - 1);
            txn.start_at(Ts(unused.next().ok_or(Error::RolledBack { start_ts })?));
        }
        Ok(())
    }
}

impl TxnClient {
    /// For Ferrite's HTTP API: returns a token for one batch that mutates `key`. It stores nothing.
    #[doc(hidden)]
    pub async fn reserve_token(&self, key: Bytes) -> Result<CommitToken, Error> {
        let (core, mut call) = (&self.core, self.call());
        core.require_ferrite("a commit token")?;
        let first = match core.spares.take(TOKEN_TIMESTAMPS, SPARE_TOKEN_AGE_MAX) {
            Some(first) => first,
            None => core.router.pd.timestamps_within(&mut call, TOKEN_TIMESTAMPS).await?,
        };
        Ok(CommitToken {
            reserved_for: Some(key.clone()),
            ..core.token(first, core.router.form.wire(key))
        })
    }
}

impl Core {
    /// Returns `None` if another request or a settlement came first, or if the response to the claim was lost.
    pub(super) async fn claim(self: &Arc<Self>, call: &mut Call, token: &CommitToken) -> Result<Option<Starts>, Error> {
        match self.end_attempt(call, &token.primary, token.start_ts).await? {
            Found::Unused => runtime::reach("token_claimed"),
            Found::Ended(_) if injected_bugs::on(Bug::TokenClaimedTwice) => {}
            Found::Ended(_) | Found::Locked(_) => return Ok(None),
            Found::Denied => {
                let message = "permission denied: the client has no grant to write the key of the commit token";
                return Err(Error::refused(ErrorCode::NoGrant, message));
            }
        }
        // This fails if GC or a break in history may have removed an earlier claim.
        let (snapshot, key) = (
            Snapshot::new(self.clone(), token.start_ts, call.left()),
            token.primary.clone(),
        );
        snapshot.get_wire(call, key.clone()).await?;
        let unused = token.start_ts.0 + 1..timestamps(token).end;
        Ok(Some(Starts::Claimed { key, unused }))
    }

    /// Settles a token of either kind.
    pub(in crate::txn) async fn settle_token(self: &Arc<Self>, call: &mut Call, token: &CommitToken) -> Result<Outcome, Error> {
        if token.reserved_for.is_none() {
            return self.settle(call, token, &[]).await;
        }
        let key = &token.primary;
        for start_ts in timestamps(token).map(Ts) {
            let primary = match self.end_attempt(call, key, start_ts).await? {
                Found::Unused if start_ts == token.start_ts => break,
                Found::Unused | Found::Ended(TxnOutcome::RolledBack) => continue,
                Found::Ended(TxnOutcome::Committed(commit_ts)) => return Ok(Outcome::Committed(commit_ts)),
                Found::Locked(primary) => primary,
                Found::Denied => key.clone(),
            };
            match self
                .settle(call, &self.token(start_ts, primary), std::slice::from_ref(key))
                .await?
            {
                Outcome::RolledBack => {}
                outcome => return Ok(outcome),
            }
        }
        let is_known = self.has_history(call, token.start_ts, [key.clone()].into()).await?;
        Ok(if is_known { Outcome::RolledBack } else { Outcome::TooOld })
    }

    /// Rolls the attempt back on `key`, unless it is committed or other keys decide that.
    async fn end_attempt(&self, call: &mut Call, key: &Bytes, start_ts: Ts) -> Result<Found, Error> {
        let request = CheckTxnStatusRequest {
            primary_key: key.clone(),
            lock_ts: start_ts.0,
            current_ts: Ts::MAX.0,
            rollback_if_not_exist: true,
            verify_is_primary: true,
            ..Default::default()
        };
        let mut response = self.router.single(call, key, request).await?;
        if let Some(mut error) = response.error.take() {
            return match error.primary_mismatch.take().and_then(|mismatch| mismatch.lock_info) {
                Some(lock) => Ok(Found::Locked(lock.primary_lock)),
                None => Err(KeyFailure::of(*error).into_error(start_ts, &self.router.form)),
            };
        }
        if response.action() == Action::LockNotExistRollback {
            return Ok(Found::Unused);
        }
        Ok(match of_status(response, start_ts.0, Ts::MAX, false) {
            PrimaryStatus::Ended(outcome) => Found::Ended(outcome),
            PrimaryStatus::Absent => Found::Denied,
            PrimaryStatus::Alive { .. } | PrimaryStatus::Release | PrimaryStatus::CheckSecondaries(_) => {
                Found::Locked(key.clone())
            }
        })
    }
}

fn timestamps(token: &CommitToken) -> Range<u64> {
    token.start_ts.0..token.start_ts.0.saturating_add(TOKEN_TIMESTAMPS.into())
}
