//! Makes an expiry conflict with a transaction, as a delete would.
//!
//! **Problem.** A value expires without a write, so neither a lock nor the check for newer records notices it. A worker could
//! renew a lease after another client has acted on its end.
//!
//! **Rule.** A mutation says when its transaction read the key. If the value was alive then and has an expiry, the last timestamp
//! before that limits the commit. The store enforces the limit for 1PC, and the client for 2PC. An async commit is accepted only
//! if its `max_commit_ts` is within the limit, because other stores choose its timestamp too.
//!
//! **Why it is safe.** The prewrite locks the key, so the value stays the newest, and a repeated request gets the same limit. One
//! store that declines an async commit turns the whole transaction into 2PC.

use base::Ts;

use super::Action;
use crate::command::{Mutation, Prewrite};
use crate::error::Result;
use crate::injected_bugs::{self, Bug};
use crate::write::Write;

impl Action<'_> {
    /// Lowers the limit to the expiry of the value that `mutation` relies on. `newest` is the newest record, if it was read.
    pub(super) fn limit_by_expiry(&mut self, mutation: &Mutation, newest: Option<&Option<(Ts, Write)>>) -> Result<()> {
        if !mutation.read_ts.is_some() || injected_bugs::on(Bug::CommitAfterExpiry) {
            return Ok(());
        }
        let version = match newest {
            Some(newest) => self.newest_version(&mutation.key, newest.as_ref())?,
            None => self.reader.version(&mutation.key, Ts::MAX)?,
        };
        if let Some((_, write)) = version
            && write.expires_at.is_some()
            && write.is_live(self.time_of(mutation.read_ts))
        {
            let limit = self.input.concurrency.expiry_clock().last_ts_before(write.expires_at);
            if self.is_within_limit(limit) {
                self.commit_ts_limit = Some((limit, mutation.key.clone()));
            }
        }
        Ok(())
    }

    pub(super) fn is_within_limit(&self, commit_ts: Ts) -> bool {
        self.commit_ts_limit.as_ref().is_none_or(|(limit, _)| commit_ts <= *limit)
    }

    /// Returns true if no store can give the prewrite's async commit a timestamp above the limit.
    pub(super) fn is_async_commit_within_limit(&self, Prewrite { max_commit_ts, .. }: &Prewrite) -> bool {
        self.is_within_limit(if max_commit_ts.is_some() { *max_commit_ts } else { Ts::MAX })
    }
}
