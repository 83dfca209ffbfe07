//! Decides whether a restore can finish, and what it would delete and change. Nothing here writes to the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use backup::remote::retry;
use backup::summary::{Summary, Totals};
use backup::{Coverage, Error, Report, Result, policy, span};
use base::ByteSize;
use futures::future::join_all;
use parking_lot::Mutex;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{Limits, Span};
use proto::keyspacepb::KeyspaceMeta;
use proto::metapb::{PeerRole, Store, StoreState};
use proto::pdpb;

use super::access::Access;
use super::placement::PlacementChanges;
use super::verify::Expected;
use super::work::Work;
use super::{RestoreOptions, etcd};
use crate::metadata::Metadata;
use crate::rules::RuleChanges;
use crate::tenants::Tenants;
use crate::{Cluster, breaks, history};

/// A store that takes longer to respond counts as down.
const STORE_TIMEOUT: Duration = Duration::from_secs(15);
/// The engine compresses less than a backup does, and its data takes up to this many times the space.
const COMPRESSION_GAP: u64 = 2;
/// The disk space that a pair takes in addition, for timestamps and indexes.
const PAIR_OVERHEAD_BYTES: u64 = 16;

/// What a restore is about to do.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The backup, with the totals of the files to restore.
    pub summary: Summary,
    pub target: Coverage,
    /// The name of the target's keyspace.
    pub target_keyspace: Option<String>,
    /// The regions whose data in the target range will be deleted.
    pub regions_with_data: u64,
    /// If the restore resumes an interrupted one, the number of files that it skips.
    pub resumed_files: Option<u64>,
    pub new_keyspaces: Vec<String>,
    /// The placement rules that will be added or replaced.
    pub changed_rules: Vec<String>,
    /// The placement settings that will be installed, as `NAME=VALUE`.
    pub changed_settings: Vec<String>,
    /// Their replicas catch up when they return.
    pub down_stores: Vec<u64>,
    /// An estimate of the disk space that the data takes on each store.
    pub bytes_per_store: u64,
    /// The cluster enforces grants after the restore.
    pub enforces_grants: bool,
    /// It does not enforce them yet.
    pub starts_enforcing_grants: bool,
    pub new_grants: usize,
    pub new_quotas: usize,
    /// The etcd keys that will be added, and those that will be overwritten or deleted.
    pub new_etcd_keys: u64,
    pub replaced_etcd_keys: u64,
    pub warnings: Vec<String>,
}

/// Checks the cluster. Returns the plan, and the keyspaces, rules and grants to install.
pub async fn make(
    cluster: &Cluster,
    options: &RestoreOptions,
    work: &Work,
    resumed_files: Option<usize>,
) -> Result<(Plan, Metadata, Access)> {
    let stores = retry(async || Ok(cluster.pd().stores(true).await?)).await?;
    let limits = reachable_stores(cluster, &stores).await?;
    let (down_stores, replicas) = (down(&stores, &limits), check_quorums(cluster, &work.spans, &limits).await?);

    let (mut metadata, existing) = (work.metadata.clone(), Metadata::of_cluster(cluster).await?);
    metadata.reconcile(&existing)?;
    let doomed = check_removed(&existing, work)?;
    let rules = RuleChanges::new(&metadata, &existing, &stores)?;
    if let Some(risk) = rules.risk.filter(|_| !options.force_rules) {
        return Err(Error::Incompatible(format!(
            "{risk}; pass --skip rules to keep the cluster's placement rules, or --allow unsafe-rules to install the backup's"
        )));
    }

    // The probes also wait for each region to have a leader.
    let regions_with_data = count_regions_with_data(cluster, &work.spans).await?;
    let placement = PlacementChanges::new(&metadata.placement, &existing.placement, &stores, regions_with_data == 0);
    metadata.placement = placement.install;
    let replicas = replicas.max(rules.replicas_max).max(metadata.placement.replicas as usize);
    let remaining = work.batches.remaining(resumed_files.unwrap_or(0)).await?;
    let bytes_per_store = estimate_bytes_per_store(remaining, replicas, stores.len());
    if !options.skip_space_check {
        check_space(&limits, bytes_per_store)?;
    }
    check_writable(cluster, &work.spans).await?;
    if let Some(reason) = work.outdated.as_ref().filter(|_| resumed_files.is_none()) {
        return Err(Error::Unfinished(reason.clone()));
    }
    // The marker may be left over in a bucket that denies deletes, so it does not stop a restore that has nothing to lose.
    if regions_with_data > 0
        && resumed_files.is_none()
        && let Some(marker) = work.hold.find_prune().await
    {
        return Err(Error::Infeasible(format!(
            "a prune is deleting its backup; choose a newer one or an empty target, or delete {marker} if no prune is running"
        )));
    }
    let access = Access::plan(cluster, options, work, &metadata.keyspaces).await?;
    let is_enforced = Tenants::read(cluster).await?.policy.enforces_grants();
    if let Some(store) = down_stores.first().filter(|_| access.enforces() && !is_enforced) {
        return Err(Error::Grants(format!(
            "enforcement starts only while all stores are up, and store {store} is down"
        )));
    }
    // An interrupted run has restored them before its first checkpoint.
    let etcd = etcd::Changes::plan(cluster, work.etcd.as_ref().filter(|_| resumed_files.is_none())).await?;
    let (id, mut known) = (
        work.coverage().keyspace_id,
        existing.keyspaces.iter().chain(&metadata.keyspaces),
    );
    let plan = Plan {
        target_keyspace: known
            .find(|keyspace| Some(keyspace.id) == id)
            .map(|keyspace| keyspace.name.clone()),
        enforces_grants: is_enforced || access.enforces(),
        starts_enforcing_grants: access.enforces() && !is_enforced,
        new_grants: access.policy.grants.len(),
        new_quotas: access.policy.keyspaces.len(),
        new_etcd_keys: etcd.added,
        replaced_etcd_keys: etcd.replaced,
        warnings: [&work.warnings[..], &access.warnings, &placement.warnings, &doomed].concat(),
        summary: work.summary.clone(),
        target: work.coverage(),
        regions_with_data: if resumed_files.is_some() { 0 } else { regions_with_data },
        resumed_files: resumed_files.map(|files| files as u64),
        new_keyspaces: metadata.keyspaces.iter().map(|keyspace| keyspace.name.clone()).collect(),
        changed_rules: rules.names,
        changed_settings: placement.names,
        down_stores,
        bytes_per_store,
    };
    Ok((plan, metadata, access))
}

/// Has the stores verify every file, and sum the pairs that the restore will leave. Fails if there are none.
pub async fn check_files(cluster: &Cluster, options: &RestoreOptions, work: &Work, report: Report<'_>) -> Result<Expected> {
    for (location, file) in &work.probes {
        cluster.check_access(location, file).await?;
    }
    let expected = Expected::read(cluster, work, report).await?;
    if expected.pairs() == 0 && !options.allow_empty {
        return Err(match expected.expired_pairs() {
            expired @ 1.. if work.revival.is_none() => Error::Expired(expired),
            _ => Error::NothingToRestore(work.summary.coverage.clone()),
        });
    }
    Ok(expected)
}

/// Fails if all restored keys would be erased at the end of a grace period. Returns a warning for each such keyspace otherwise.
fn check_removed(existing: &Metadata, work: &Work) -> Result<Vec<String>> {
    let is_doomed =
        |keyspace: &&KeyspaceMeta| keyspace.erase_seconds().is_some() && policy::has_keyspace(&work.spans, keyspace.id);
    let mut reasons = existing.keyspaces.iter().filter(is_doomed).map(|KeyspaceMeta { name, .. }| {
        format!("keyspace `{name}` is removed, and will be erased unless you run `ferrite ctl keyspace undelete {name}`")
    });
    match span::keyspace_of(&work.spans) {
        Some(_) => reasons.next().map_or(Ok(Vec::new()), |reason| Err(Error::Infeasible(reason))),
        None => Ok(reasons.collect()),
    }
}

/// Fails if some regions would reject the restore, after others have been cleared.
async fn check_writable(cluster: &Cluster, spans: &[Span]) -> Result<()> {
    let found = breaks::list(cluster, spans).await?;
    let reason = if !found.fences.is_empty() {
        history::FENCED
    } else if !found.closed.is_empty() {
        "a flashback has closed some of the keys; repeat its command to finish it, or give it up with `ferrite ctl job \
         remove ID --yes` if `ferrite ctl job` lists it, or else `ferrite ctl flashback --cancel --yes` on its keys"
    } else {
        return Ok(());
    };
    Err(Error::Infeasible(reason.to_owned()))
}

/// Fails if a store rejects the call.
async fn reachable_stores(cluster: &Cluster, stores: &[Store]) -> Result<BTreeMap<u64, Limits>> {
    let calls = stores
        .iter()
        .map(async |store| (store, cluster.limits(store.id, STORE_TIMEOUT).await));
    let mut reachable = BTreeMap::new();
    for (store, limits) in join_all(calls).await {
        match limits {
            // A store that is being removed keeps no data.
            Ok(limits) if store.state() != StoreState::Up => {
                let usable_bytes = u64::MAX;
                reachable.insert(store.id, Limits { usable_bytes, ..limits });
            }
            Ok(limits) => _ = reachable.insert(store.id, limits),
            Err(error) if error.is_transient() => cluster.suspect(store.id),
            Err(error) => return Err(Error::Infeasible(error.to_string())),
        }
    }
    Ok(reachable)
}

fn down(stores: &[Store], reachable: &BTreeMap<u64, Limits>) -> Vec<u64> {
    let ids = stores.iter().map(|store| store.id);
    ids.filter(|id| !reachable.contains_key(id)).collect()
}

/// Checks that a majority of each region's voters is reachable. Returns the highest number of replicas of a region.
async fn check_quorums(cluster: &Cluster, spans: &[Span], reachable: &BTreeMap<u64, Limits>) -> Result<usize> {
    let mut replicas_max = 1;
    for span in spans {
        let check = |found: pdpb::Region| {
            let region = found.region.unwrap_or_default();
            replicas_max = replicas_max.max(region.peers.len());
            let voters = region.peers.iter().filter(|peer| peer.role() != PeerRole::Learner);
            let (up, down): (Vec<u64>, Vec<u64>) = voters.map(|peer| peer.store_id).partition(|id| reachable.contains_key(id));
            if up.len() > down.len() {
                return Ok(());
            }
            Err(Error::Infeasible(format!(
                "region {} has no quorum, because the stores {down:?} are down; start them, and see `ferrite ctl status`",
                region.id
            )))
        };
        cluster.scan_regions(span, check).await?;
    }
    Ok(replicas_max)
}

/// Assumes that the replicas are spread evenly.
fn estimate_bytes_per_store(totals: Totals, replicas: usize, stores: usize) -> u64 {
    let one_replica = totals.bytes.min(totals.stored_bytes.saturating_mul(COMPRESSION_GAP));
    let one_replica = one_replica.saturating_add(totals.pairs.saturating_mul(PAIR_OVERHEAD_BYTES));
    one_replica
        .saturating_mul(replicas.min(stores) as u64)
        .div_ceil(stores.max(1) as u64)
}

/// The data that the restore deletes does not count as free, because its space returns only after compactions.
fn check_space(reachable: &BTreeMap<u64, Limits>, required: u64) -> Result<()> {
    let Some((store, limits)) = reachable.iter().find(|(_, limits)| limits.usable_bytes < required) else {
        return Ok(());
    };
    let mib = |bytes: u64| ByteSize::mib(bytes.div_ceil(1 << 20));
    Err(Error::Infeasible(format!(
        "it needs about {} on each store, but store {store} has {} of free disk space beyond server.disk-reserve; free up \
         space, add stores, or pass --allow low-space",
        mib(required),
        mib(limits.usable_bytes),
    )))
}

pub(super) async fn count_regions_with_data(cluster: &Cluster, spans: &[Span]) -> Result<u64> {
    let regions = Mutex::new(BTreeSet::new());
    let probed = cluster.for_each_region(spans, async |route| {
        let probe = async |channel| BackupStoreClient::new(channel).probe(cluster.region_span(route)).await;
        if cluster.call_store(route.leader.store_id, probe).await?.has_data {
            regions.lock().insert(route.region.id);
        }
        Ok(())
    });
    probed.await?;
    Ok(regions.into_inner().len() as u64)
}
