//! [`LockWait`]: the state of one request's lock wait. The `waiting` module has the rules for its transitions.

use base::MonoTime;

use crate::error::WaitFor;
use crate::key::Key;
use crate::lock::Locked;

/// The position of a request relative to its key's queue and to the turn, which is the duty to take a free lock or to wake the
/// next waiter.
///
/// ```text
/// Queued   -> Delayed    the previous waiter got a write conflict
/// Queued   -> Dequeued   a release, a recheck, a timeout, a deadlock or a rollback
/// Delayed  -> Queued     another request took the lock
/// Delayed  -> HasTurn    the delay or the wait ended
/// Dequeued -> HasTurn    the request is woken
/// HasTurn  -> Dequeued   the request took the lock, or passed the turn on
/// HasTurn  -> Queued     the request met a lock again
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitState {
    /// In the queue, behind a lock or another waiter. Checks the lock again at `recheck_at`.
    Queued { recheck_at: MonoTime },
    /// In the queue, with the turn. Lets an older transaction retry first, until `wake_at`.
    Delayed { wake_at: MonoTime },
    /// Out of the queue, with the turn.
    HasTurn,
    /// Out of the queue, without the turn.
    Dequeued,
}

/// The wait of a pessimistic lock request. It persists across wake-ups until the request ends.
pub struct LockWait {
    /// The lock that the request waits for, or last waited for.
    pub locked: Box<Locked>,
    /// When the current holder took the lock, if that happened during the wait.
    pub acquired_at: Option<MonoTime>,
    /// False if the key has been free throughout, and the request only lets older waiters go first.
    pub has_met_holder: bool,
    /// When the wait times out.
    pub until: MonoTime,
    /// The edges that were last sent to the deadlock detector.
    pub reported_edges: Vec<WaitFor>,
    pub state: WaitState,
}

impl LockWait {
    pub fn key(&self) -> &Key {
        &self.locked.key
    }

    pub fn is_queued(&self) -> bool {
        matches!(self.state, WaitState::Queued { .. } | WaitState::Delayed { .. })
    }

    /// Returns when the wait's timer fires.
    pub fn due(&self) -> MonoTime {
        match self.state {
            WaitState::Queued { recheck_at: at } | WaitState::Delayed { wake_at: at } => at.min(self.until),
            WaitState::HasTurn | WaitState::Dequeued => self.until,
        }
    }

    /// Gives the turn to a queued request, which uses it at `latest` or at its next recheck, whichever is first.
    pub fn delay_turn(&mut self, latest: MonoTime) {
        let (WaitState::Queued { recheck_at: at } | WaitState::Delayed { wake_at: at }) = self.state else {
            panic!("only a queued request can be delayed: {:?}", self.state);
        };
        self.state = WaitState::Delayed { wake_at: at.min(latest) };
    }

    /// Records that the request leaves its queue. Returns false if it had left already.
    pub fn dequeue(&mut self) -> bool {
        self.state = match self.state {
            WaitState::Queued { .. } => WaitState::Dequeued,
            WaitState::Delayed { .. } => WaitState::HasTurn,
            WaitState::HasTurn | WaitState::Dequeued => return false,
        };
        true
    }

    /// Gives the turn to a request that has left its queue.
    pub fn take_turn(&mut self) {
        assert!(!self.is_queued(), "a request must leave its queue before it is woken");
        self.state = WaitState::HasTurn;
    }

    /// Ends the turn of a request that has left its queue. Returns false if it did not have the turn.
    pub fn end_turn(&mut self) -> bool {
        assert!(!self.is_queued(), "a request must leave its queue before it runs or responds");
        std::mem::replace(&mut self.state, WaitState::Dequeued) == WaitState::HasTurn
    }
}
