//! Transaction options.

use std::time::Duration;

use base::Ts;

/// How long to wait for a lock that another transaction holds. Bounded by the deadline of the call in any case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LockWait {
    /// As long as the deadline allows.
    #[default]
    Deadline,
    /// Returns [`crate::Error::Locked`] immediately.
    No,
    /// Returns [`crate::Error::Locked`] after this duration.
    For(Duration),
}

/// Transaction settings. The default is optimistic, with 1PC and async commit enabled.
#[derive(Clone, Debug)]
pub struct TxnOptions {
    /// Locks keys when they are written or read for update, rather than find conflicts at commit. Default false.
    pub pessimistic: bool,
    /// Allows async commit: a transaction with few, short keys is committed once all prewrites succeed. Default true.
    pub async_commit: bool,
    /// Allows one-phase commit (1PC) if one region contains all keys. Default true.
    pub one_phase: bool,
    /// Saves a round trip to PD in async commit and 1PC by guaranteeing only causal consistency. A snapshot may then include
    /// this transaction but not a concurrent one that committed earlier. Default false.
    pub causal: bool,
    /// The maximum commit timestamp for async commit and 1PC. Above it they fall back to 2PC. Default none.
    pub commit_ts_max: Option<Ts>,
    /// How long a pessimistic transaction waits for a lock. Defaults to the deadline.
    pub lock_wait: LockWait,
    /// The time limit for each call, including the commit. Defaults to the client's. Raise it for large transactions.
    pub deadline: Option<Duration>,
}

impl Default for TxnOptions {
    fn default() -> TxnOptions {
        TxnOptions {
            pessimistic: false,
            async_commit: true,
            one_phase: true,
            causal: false,
            commit_ts_max: None,
            lock_wait: LockWait::Deadline,
            deadline: None,
        }
    }
}

impl TxnOptions {
    pub fn pessimistic() -> TxnOptions {
        TxnOptions {
            pessimistic: true,
            ..Default::default()
        }
    }

    /// Returns options for plain two-phase commit (2PC), without async commit or 1PC.
    pub fn two_phase() -> TxnOptions {
        TxnOptions {
            async_commit: false,
            one_phase: false,
            ..Default::default()
        }
    }
}
