//! [`RecoveryPoint`]: the snapshot that a reader of stale data gets.

use base::Ts;

use crate::keys::KeyRange;

/// The latest state of some keys that a cluster can serve; see [`TxnClient::recovery_point`](super::TxnClient::recovery_point).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryPoint {
    /// Other keys may belong to another standby, in which `ts` is in the middle of a transaction.
    pub keys: KeyRange,
    pub ts: Ts,
    /// When the primary had this state, in Unix milliseconds. `None` if this cluster is the primary.
    pub stale_time_ms: Option<u64>,
}
