//! The leader lease, which lets a leader serve reads without contacting a quorum (Ongaro's thesis, section 6.4.1).
//!
//! # Problem
//!
//! A deposed leader may not know that it was replaced, and would return stale data. Confirming the leadership with a quorum
//! prevents that, but costs a round trip per read.
//!
//! # Rule
//!
//! When a quorum acknowledges a proposal or a read index request, the lease extends to `raft.lease` after the time at which the
//! leader *issued* it. A leader that starts a leader transfer holds no lease for the rest of its term.
//!
//! From then on, store heartbeats extend the lease too, while a quorum supports the leader (`peer::support`).
//!
//! # Why this is safe
//!
//! - A follower neither votes nor campaigns for an election timeout after a message from its leader, even if it restarts
//!   (`timers`). It received the message after the leader issued it, and the lease is shorter than that timeout. Every
//!   electing majority includes such a follower, so no other leader exists during the lease. This assumes that clocks run at
//!   similar rates; they need not agree.
//! - The vote request of a leader transfer bypasses that protection, and the message that triggers it can arrive arbitrarily
//!   late. The lease therefore stays revoked even if the transfer is aborted.
//! - A read also waits until the leader has applied every committed entry, which a follower may already have served.
//!
//! # Example
//!
//! The lease is 800 ms and the election timeout 1 s. The leader proposes at 0 ms, a follower receives the entry at 10 ms, and it
//! commits at 20 ms. The lease ends at 800 ms. The follower's tenth tick, which lets it vote, comes after 910 ms.

use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use sync::RwLock;
use sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::injected_bugs::{self, Bug};
use crate::session::Session;

/// The expiry of a lease, shared with readers on other threads.
#[derive(Clone, Debug, Default)]
pub struct LeaseEnd(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// The expiry time that the region's own messages have earned. Zero means that there is no lease of any kind.
    end: AtomicU64,
    quorum: RwLock<Option<Quorum>>,
    /// Set while the leader has committed entries that it has not applied. A follower may already have served them, so a later
    /// read from the leader must see them too.
    behind: AtomicBool,
    /// The time of the last tick. Only the injected bug `LeaseOverPause` uses it, in place of the current time.
    ticked: AtomicU64,
}

/// The sessions during which voters support a leader.
#[derive(Debug)]
pub(crate) struct Quorum {
    pub sessions: Vec<Arc<Session>>,
    /// This many form a majority with the leader.
    pub needed: usize,
    pub span: Duration,
}

impl Quorum {
    fn holds(&self, now: MonoTime) -> bool {
        let recent = self.sessions.iter().filter(|session| now < session.confirmed() + self.span);
        recent.count() >= self.needed
    }
}

impl LeaseEnd {
    /// Returns true if the lease is valid at `now`. The caller must read the clock after the request has arrived.
    pub fn holds(&self, now: MonoTime) -> bool {
        let now = if injected_bugs::on(Bug::LeaseOverPause) {
            MonoTime(self.0.ticked.load(Ordering::Acquire))
        } else {
            now
        };
        let end = self.0.end.load(Ordering::Acquire);
        now.0 < end || (end != 0 && self.0.quorum.read().as_ref().is_some_and(|quorum| quorum.holds(now)))
    }

    /// Returns true if the leader has applied every entry that it knows to be committed.
    pub fn is_current(&self) -> bool {
        !self.0.behind.load(Ordering::Acquire) || injected_bugs::on(Bug::LeaseOverSplit)
    }

    /// Returns true if the lease was revoked, or if no quorum has granted it yet.
    pub fn is_over(&self) -> bool {
        self.0.end.load(Ordering::Acquire) == 0
    }

    pub(crate) fn set_behind(&self, behind: bool) {
        self.0.behind.store(behind, Ordering::Release);
    }

    pub(crate) fn on_tick(&self, now: MonoTime) {
        self.0.ticked.store(now.0, Ordering::Release);
    }
}

#[derive(Debug)]
pub(crate) struct Lease {
    span: Duration,
    /// Whether the leader may hold a lease in its current term.
    allowed: bool,
    end: LeaseEnd,
}

impl Lease {
    pub fn new(span: Duration) -> Lease {
        Lease {
            span,
            allowed: false,
            end: LeaseEnd::default(),
        }
    }

    pub fn end(&self) -> &LeaseEnd {
        &self.end
    }

    /// Revokes the handles that readers hold for the region's old range, and continues the lease under a new handle.
    pub fn renew_readers(&mut self) {
        if injected_bugs::on(Bug::LeaseOverSplit) {
            return;
        }
        let end = self.end.0.end.swap(0, Ordering::AcqRel);
        let ticked = self.end.0.ticked.load(Ordering::Acquire);
        let quorum = self.end.0.quorum.write().take();
        self.end = LeaseEnd::default();
        self.set_quorum(quorum);
        self.end.0.end.store(end, Ordering::Release);
        self.end.0.ticked.store(ticked, Ordering::Release);
        // The end of the current step sets the real value.
        self.end.set_behind(true);
    }

    /// Starts a term as leader. There is no lease until a quorum responds in this term.
    pub fn begin(&mut self) {
        self.revoke();
        // A delayed reader must not combine the expiry of an earlier term with the quorum of this one.
        (self.allowed, self.end) = (true, LeaseEnd::default());
    }

    /// Revokes the lease for the rest of the term, because the leadership ends or a transfer starts.
    pub fn revoke(&mut self) {
        self.allowed = false;
        self.end.0.end.store(0, Ordering::Release);
    }

    /// Sets the sessions that extend the lease, unless it is over.
    pub fn set_quorum(&mut self, quorum: Option<Quorum>) {
        *self.end.0.quorum.write() = quorum;
    }

    /// Extends the lease after a quorum has acknowledged a message that was sent at or after `asked`.
    pub fn renew(&mut self, asked: MonoTime) {
        if self.allowed && !self.span.is_zero() {
            self.end.0.end.fetch_max((asked + self.span).0, Ordering::AcqRel);
        }
    }
}

#[cfg(test)]
mod interleavings;

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn lease_counts_from_request_and_never_shrinks() {
        let mut lease = Lease::new(Duration::from_millis(800));
        lease.renew(MonoTime(0));
        assert!(!lease.end().holds(MonoTime(1)), "not leader yet");
        lease.begin();
        lease.renew(MonoTime(1000 * MS));
        assert!(lease.end().holds(MonoTime(1799 * MS)));
        assert!(!lease.end().holds(MonoTime(1800 * MS)));
        lease.renew(MonoTime(500 * MS));
        assert!(
            lease.end().holds(MonoTime(1799 * MS)),
            "an older acknowledgement must not shorten the lease"
        );
    }

    #[test]
    fn no_lease_after_leader_transfer_starts() {
        let mut lease = Lease::new(Duration::from_millis(800));
        lease.begin();
        lease.renew(MonoTime(1000 * MS));
        let reader = lease.end().clone();
        lease.revoke();
        lease.renew(MonoTime(1100 * MS));
        assert!(!reader.holds(MonoTime(1101 * MS)));
    }
}
