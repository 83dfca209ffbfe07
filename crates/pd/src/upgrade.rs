//! Feature levels, which keep the state of all members identical during a rolling upgrade.
//!
//! An old member skips protobuf fields that it does not know. It would apply "advance the safe point of keyspace 7" to the whole
//! cluster. The leader therefore proposes only what the replicated *feature level* allows. Every Raft message carries the highest
//! level that its sender supports, and the leader raises the replicated level once all members support a higher one. From then
//! on, members ignore messages from older binaries.
//!
//! - Level 0 is release 0.1.0.
//! - Level 1 adds GC per keyspace, expiring GC takeovers, TSO gaps, rule batches and groups, label rules, settings, store
//!   patches, and the external timestamp.
//! - Level 2 adds store weights, leader priorities, tombstones for unknown stores, and the settings for disk space, pending peers
//!   and hot regions, and grants, quotas and the states of keyspaces.
//!
//! The jumps of the TSO need no level: an older member drops them, and no command depends on them.
//!
//! The higher levels are the [`ClusterLevel`]s, and only an operator raises them. They continue the same numbers, in the state,
//! in Raft messages and in the stores' labels. The checks of the older releases therefore apply to them too.

use base::ClusterLevel;
use proto::API_LABEL;
use proto::ferrite_pd::command::Kind as Command;
use proto::ferrite_pd::schedule::Kind as Schedule;
use proto::ferrite_tenant::change::Kind as TenantChange;
use proto::metapb::{Store, StoreLabel, StoreState};

/// The highest level that the leader raises by itself.
pub const FEATURE_LEVEL: u32 = 2;

/// The settings that members of level 1 reject.
const LEVEL_2_SETTINGS: [&str; 4] = [
    "high-space-ratio",
    "low-space-ratio",
    "max-pending-peer-count",
    "min-hot-byte-rate",
];

/// Stores have levels of their own, which they register under this label. Releases 0.1.0 and 0.2.0 have level 0, and
/// release 0.3.0 has level 1. Later releases register the highest cluster level that they support.
pub(crate) const STORE_LEVEL_LABEL: &str = "store-level";
/// From this level on, a store that lacks the files of an ingestion catches up by Raft snapshot.
pub const STORE_LEVEL_REBUILD: u32 = 1;
/// From this level on, a store applies the command that closes a region for a flashback.
const STORE_LEVEL_FLASHBACK: u32 = 1;
/// From this level on, a store keeps the raw journal of change feeds.
pub const STORE_LEVEL_JOURNAL: u32 = 1;
/// From this level on, a store enforces grants, quotas and the states of keyspaces.
pub(crate) const STORE_LEVEL_TENANTS: u32 = 1;

/// Stores register their Ferrite version under this label, from release 0.3.0 on. Their `version` is the TiKV version that
/// clients choose their behavior by.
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
pub(crate) fn is_older_than(store: &Store, level: ClusterLevel) -> bool {
    has_cluster_level(store) && ClusterLevel::from(store_level(store)) < level
}

/// Explains why `node` is rejected by a cluster at `level`.
pub(crate) fn too_old(node: &str, level: ClusterLevel) -> String {
    format!("{node} runs a release that does not support cluster level {level}; start it with the release of the other nodes")
}

/// Fails if a store would ignore the closing of a region. That includes stores without replicas, which may get one meanwhile.
pub fn check_flashback<'a>(stores: impl IntoIterator<Item = &'a Store>) -> Result<(), String> {
    let is_old = |store: &&Store| store.state() != StoreState::Tombstone && store_level(store) < STORE_LEVEL_FLASHBACK;
    match stores.into_iter().find(is_old) {
        Some(Store { id, .. }) => Err(format!(
            "store {id} runs a release without flashback; finish the upgrade first"
        )),
        None => Ok(()),
    }
}

/// Returns `command` in a form that all members at `level` apply identically, or `None` if there is no such form.
pub(crate) fn restrict(mut command: Command, level: u32) -> Option<Command> {
    let required = match &command {
        Command::Tenants(change) => match change.kind {
            Some(TenantChange::Adopt(_)) => Some(ClusterLevel::V0_5),
            Some(TenantChange::RevokeCertificates(_)) => Some(ClusterLevel::V0_6),
            _ => None,
        },
        _ => None,
    };
    if required.is_some_and(|required| ClusterLevel::from(level) < required) {
        return None;
    }
    if level < 2 && requires_level_2(&command) {
        return None;
    }
    if level >= 1 {
        return Some(command);
    }
    match &mut command {
        Command::SetExternalTs(_) | Command::Tenants(_) | Command::Backups(_) => return None,
        Command::Schedule(c) if matches!(c.kind, Some(Schedule::RuleBatch(_) | Schedule::LabelPatch(_))) => return None,
        Command::Schedule(c)
            if matches!(
                c.kind,
                Some(Schedule::Settings(_) | Schedule::StorePatch(_) | Schedule::HideTombstones(_))
            ) =>
        {
            return None;
        }
        Command::ReserveTso(c) => c.gap = None,
        Command::AdvanceGcSafePoint(c) => c.keyspace = None,
        Command::AdvanceTxnSafePoint(c) => (c.keyspace, c.lease_seconds) = (None, 0),
        Command::DropPin(c) => c.keyspace = None,
        Command::PutPin(c) => {
            c.keyspace = None;
            c.pin.get_or_insert_default().scoped = false;
        }
        Command::PutServiceSafePoint(c) => {
            (c.keyspace, c.lease_seconds) = (None, 0);
            c.pin.get_or_insert_default().scoped = false;
        }
        Command::Init(_)
        | Command::PutMember(_)
        | Command::ChangeMember(_)
        | Command::Bootstrap(_)
        | Command::PutStore(_)
        | Command::ReserveIds(_)
        | Command::PutClusterConfig(_)
        | Command::UpdateGcSafePoint(_)
        | Command::Schedule(_)
        | Command::Etcd(_)
        | Command::CreateKeyspace(_)
        | Command::RaiseFeatureLevel(_)
        | Command::RaiseClusterLevel(_) => {}
    }
    Some(command)
}

/// Returns true if a setting can be changed at `level`, provided that any can.
pub(crate) fn has_setting(name: &str, level: u32) -> bool {
    level >= 2 || !LEVEL_2_SETTINGS.contains(&name)
}

fn requires_level_2(command: &Command) -> bool {
    let Command::Schedule(change) = command else {
        return matches!(command, Command::Tenants(_));
    };
    match &change.kind {
        Some(Schedule::LeaderPriority(_) | Schedule::LoseUnknownStore(_)) => true,
        Some(Schedule::StorePatch(patch)) => patch.shares.is_some(),
        Some(Schedule::Settings(patch)) => patch.values.iter().any(|value| !has_setting(&value.name, 1)),
        _ => false,
    }
}
