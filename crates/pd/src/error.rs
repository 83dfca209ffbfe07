//! The errors of PD's requests.

use base::{RegionId, StoreId, Ts};

use crate::{MemberId, etcd};

/// Why a request was rejected. `pd-server` converts every variant to a wire error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// This member is not the leader. The request may still take effect.
    #[error("not leader")]
    NotLeader,
    /// A membership change is invalid, or is unsafe at the moment.
    #[error("membership change rejected: {reason}")]
    MembershipRejected { reason: String },
    #[error("PD member {} does not exist", .member.0)]
    MemberNotFound { member: MemberId },
    #[error("cluster is not bootstrapped")]
    NotBootstrapped,
    #[error("cluster is already bootstrapped")]
    AlreadyBootstrapped,
    /// The request is invalid, and a retry cannot succeed.
    #[error("{reason}")]
    Invalid { reason: String },
    // Clients look for this text.
    #[error("invalid store ID {store}, not found")]
    StoreNotFound { store: StoreId },
    /// The store was removed permanently, and its id cannot be reused.
    #[error("store {store} is a tombstone")]
    StoreTombstone { store: StoreId },
    /// An unreachable store keeps its address, because it may return with its data.
    #[error(
        "address {address} belongs to store {store}; check that its volume is mounted, or if its disk is lost: ferrite ctl store remove {store} --yes"
    )]
    AddressTaken { address: String, store: StoreId },
    /// A heartbeat has an outdated term or epoch.
    #[error("region {region} is stale: region {newer} is newer")]
    StaleRegion { region: RegionId, newer: RegionId },
    /// The known regions do not cover the requested ranges.
    #[error("regions do not contain the whole key range")]
    Gap,
    /// A safe point would decrease, or a barrier is behind it.
    #[error("{target} is behind the safe point {current}")]
    SafePointBehind { target: Ts, current: Ts },
    // TiDB matches this text and ignores the error.
    #[error("[PD:gc:ErrDecreasingTxnSafePoint] {target} is behind the txn safe point {current}")]
    TxnSafePointBehind { target: Ts, current: Ts },
    #[error("{target} is ahead of the txn safe point {txn_safe_point}")]
    SafePointAhead { target: Ts, txn_safe_point: Ts },
    /// An error of the etcd store.
    #[error(transparent)]
    Etcd(etcd::Error),
    /// Too many requests are in flight; nothing was done.
    #[error("placement driver is busy")]
    Busy,
    /// The request may have taken effect.
    #[error("placement driver is shutting down")]
    Stopped,
}
