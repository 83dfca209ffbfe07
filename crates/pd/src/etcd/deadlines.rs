//! Lease expiry times, which only the leader tracks.
//!
//! They are not replicated. A new leader, or one that could not serve requests for a while, gives every lease its full TTL again,
//! unless its revocation is already proposed. A lease may therefore expire late, but never early.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::MonoTime;

use super::state::Lease;

/// The most leases that expire in one step. Each takes one command.
const ENDED_MAX: usize = 128;
/// A revocation that has not been applied is proposed again after this time.
const RETRY: Duration = Duration::from_secs(5);

/// The expiry time of each lease.
#[derive(Debug, Default)]
pub struct Deadlines {
    ends: BTreeMap<i64, Expiry>,
    due: BTreeSet<(MonoTime, i64)>,
}

#[derive(Clone, Copy, Debug)]
struct Expiry {
    at: MonoTime,
    /// Its revocation is proposed, so it cannot be renewed.
    revoking: bool,
}

impl Deadlines {
    /// Resets every lease that is not being revoked to its full TTL.
    pub fn restart(&mut self, now: MonoTime, leases: &BTreeMap<i64, Lease>) {
        for (&id, lease) in leases {
            if !self.ends.get(&id).is_some_and(|end| end.revoking) {
                self.renew(now, id, lease.ttl);
            }
        }
    }

    /// Makes the lease expire `ttl` seconds from now.
    pub fn renew(&mut self, now: MonoTime, id: i64, ttl: i64) {
        self.set(id, now + Duration::from_secs(ttl.unsigned_abs()), false);
    }

    fn set(&mut self, id: i64, at: MonoTime, revoking: bool) {
        self.remove(id);
        self.ends.insert(id, Expiry { at, revoking });
        self.due.insert((at, id));
    }

    pub fn remove(&mut self, id: i64) {
        if let Some(end) = self.ends.remove(&id) {
            self.due.remove(&(end.at, id));
        }
    }

    /// Returns the remaining time of an unexpired lease.
    pub fn left(&self, now: MonoTime, id: i64) -> Option<Duration> {
        let end = self.ends.get(&id).filter(|end| !end.revoking && end.at > now)?;
        Some(end.at.since(now))
    }

    /// Returns the leases that have expired and must be revoked.
    pub fn take_expired(&mut self, now: MonoTime) -> Vec<i64> {
        let due = self.due.iter().take_while(|(at, _)| *at <= now);
        let revoking: Vec<i64> = due.take(ENDED_MAX).map(|(_, id)| *id).collect();
        for id in &revoking {
            self.set(*id, now + RETRY, true);
        }
        revoking
    }
}
