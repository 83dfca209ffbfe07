//! The [`ClusterLevel`] of each store, as its labels report it.
//!
//! A store registers with the highest level that it supports. PD members report theirs in every Raft message. `machine::level` uses
//! both to raise the cluster's level.

use base::ClusterLevel;
use proto::API_LABEL;
use proto::metapb::{Store, StoreLabel, StoreState};

/// The label under which a store registers the highest cluster level that it supports.
pub(crate) const STORE_LEVEL_LABEL: &str = "store-level";

/// Stores register their Ferrite version under this label. Their `version` is the TiKV version that clients choose their behavior by.
pub const VERSION_LABEL: &str = "ferrite-version";

/// The label with which a store of this binary registers.
pub fn store_level_label() -> StoreLabel {
    StoreLabel {
        key: STORE_LEVEL_LABEL.to_owned(),
        value: ClusterLevel::NEWEST.to_string(),
    }
}

/// The level with which a store has registered.
pub fn store_level(store: &Store) -> u32 {
    let label = store.labels.iter().find(|label| label.key == STORE_LEVEL_LABEL);
    label.and_then(|label| label.value.parse().ok()).unwrap_or(0)
}

/// Returns true if `store` takes part in the cluster level: it runs Ferrite, and has not been removed.
pub fn has_cluster_level(store: &Store) -> bool {
    store.state() != StoreState::Tombstone && store.labels.iter().any(|label| label.key == API_LABEL)
}

/// Returns true if `store` has registered with a release that does not support `level`.
pub fn is_older_than(store: &Store, level: ClusterLevel) -> bool {
    has_cluster_level(store) && ClusterLevel::from(store_level(store)) < level
}

/// Explains why `node` is rejected by a cluster at `level`.
pub(crate) fn too_old(node: &str, level: ClusterLevel) -> String {
    format!("{node} runs a release that does not support cluster level {level}; start it with the release of the other nodes")
}
