//! Finds the conditions that hold. This is a pure function of what a collector has seen.

use std::collections::BTreeSet;
use std::time::Duration;

use base::ClusterLevel;
use base::level::gates;
use pd::etcd::ORDINARY_BYTES_MAX;

use super::Condition::{self, *};
use super::{Finding, NAMES_MAX, lag, links, zones};
use crate::agent::Report;
use crate::collector::{Cluster, FAILURES_MAX, Node};
use crate::topology::Store;

/// PD starts to move replicas away at 15%.
const DISK_FREE_SHARE_MIN: f64 = 0.2;
const CLOCK_OFFSET_MS_MAX: u64 = 1000;
const CERTIFICATE_SECONDS_MIN: u64 = 30 * 24 * 3600;
/// Seconds of write stalls per second.
const STALL_SHARE_MAX: f64 = 0.1;
/// A drain is stuck if no replica has left the store for this long.
const DRAIN_STALL: Duration = Duration::from_secs(10 * 60);
/// A flashback is lost if no store has done a step of it for this long.
const FLASHBACK_STALL: Duration = Duration::from_secs(15);
/// With less free space, the etcd store rejects ordinary writes.
const ETCD_FREE_BYTES_MIN: usize = 64 << 10;
/// Replaces the advice to give up stores, whose data may only be out of reach.
const REPAIR_LINKS: &str = "Repair the broken links, and start any store that is down. See `ferrite ctl placement rule check`.";

pub fn findings(cluster: &Cluster) -> Vec<Finding> {
    let mut found: Vec<_> = cluster.topology.jobs.findings().collect();
    for check in [
        check_pd,
        check_stores,
        links::check,
        zones::check,
        lag::check,
        check_hung_disks,
        check_rollbacks,
        check_forks,
        check_requests,
        check_quotas,
        check_drains,
        check_regions,
        check_flashback,
        check_gc,
        check_processes,
        check_level,
        check_clocks,
        check_certificates,
        check_encryption,
        check_security,
    ] {
        check(cluster, &mut found);
    }
    found
}

fn check_pd(cluster: &Cluster, found: &mut Vec<Finding>) {
    let has_stores = !cluster.topology.stores.is_empty();
    if cluster.leader_failures >= if has_stores { FAILURES_MAX } else { 1 } {
        found.push(Finding::new(PdNoLeader));
    } else if !has_stores {
        found.push(Finding::new(NoStores));
    }
    let down = cluster.members.iter().filter(|member| !cluster.runs(&member.address));
    for member in down {
        let mut text = member.label();
        if cluster.write_state(&member.address).is_removed {
            text += ", whose node runs a removed member until its directory `pd` is moved aside";
        }
        found.push(Finding::on_node(PdMemberDown, &member.address, text));
    }
    let slow = cluster
        .members
        .iter()
        .filter(|member| cluster.write_state(&member.address).is_disk_slow);
    found.extend(slow.map(|member| Finding::on_node(DiskDegraded, &member.address, member.label())));
}

fn check_stores(cluster: &Cluster, found: &mut Vec<Finding>) {
    let stores = &cluster.topology.stores;
    let is_corrupt = |store: &Store| {
        cluster
            .report(&store.address)
            .is_some_and(|report| report.gauges.corrupt_replicas > 0)
    };
    let is_any_up = stores.iter().any(|store| cluster.is_up(store));
    let down = if is_any_up { StoreDown } else { AllStoresDown };
    let are_all_corrupt = stores.iter().all(|store| is_corrupt(store) || !cluster.is_up(store));
    let corrupt = if are_all_corrupt { AllStoresCorrupt } else { CorruptReplicas };
    let no_report = Default::default();
    for store in stores {
        let report = cluster.report(&store.address).unwrap_or(&no_report);
        let gauges = &report.gauges;
        let is_low = (store.disk_free as f64) < DISK_FREE_SHARE_MIN * (store.disk_free as f64 + store.disk_used as f64);
        let is_repaired = gauges.corrupt_blocks > 0 && !is_corrupt(store) && !gauges.has_corrupt_metadata;
        let writes = cluster.write_state(&store.address);
        let is_full = gauges.is_disk_full || writes.is_disk_full;
        let conditions = [
            (down, !cluster.is_up(store)),
            (DiskFull, is_full),
            (DiskLow, is_low && !is_full),
            (DiskDegraded, writes.is_disk_slow),
            (WriteStall, report.rates.stall_seconds > STALL_SHARE_MAX),
            (corrupt, is_corrupt(store)),
            (CorruptMetadata, gauges.has_corrupt_metadata),
            (CorruptionRepaired, is_repaired),
        ];
        let holding = conditions.into_iter().filter(|(_, holds)| *holds);
        found.extend(holding.map(|(condition, _)| Finding::on_node(condition, &store.address, store.label())));
    }
}

/// A hung disk is critical if it leaves PD without a majority, or the cluster without a store. Where it only takes the quorum of
/// some regions, their failing requests are critical.
fn check_hung_disks(cluster: &Cluster, found: &mut Vec<Finding>) {
    let (stores, members) = (&cluster.topology.stores, &cluster.members);
    let is_hung = |address: &str| cluster.write_state(address).is_disk_hung;
    let can_write = |address: &str| cluster.responds(address) && !is_hung(address);
    let has_store = stores.iter().any(|store| can_write(&store.address));
    let has_majority = 2 * members.iter().filter(|member| can_write(&member.address)).count() > members.len();
    let stores = stores.iter().map(|store| (&store.address, store.label(), has_store));
    let members = members.iter().map(|member| (&member.address, member.label(), has_majority));
    for (address, label, is_tolerated) in stores.chain(members) {
        if is_hung(address) {
            let condition = if is_tolerated { DiskHung } else { WritesBlocked };
            found.push(Finding::on_node(condition, address, label));
        }
    }
}

fn check_rollbacks(cluster: &Cluster, found: &mut Vec<Finding>) {
    for store in &cluster.topology.stores {
        let replicas = cluster.write_state(&store.address).quarantined_replicas;
        if replicas > 0 {
            let text = format!("{}, with {} that cannot vote", store.label(), count(replicas, "replica"));
            found.push(Finding::on_node(StoreBehind, &store.address, text));
        }
    }
}

/// Uses the latest report also of a node that is down, because stopping it does not end a fork.
fn check_forks(cluster: &Cluster, found: &mut Vec<Finding>) {
    let forked = |address: &String| {
        let state = &cluster.nodes.get(address)?.report.as_ref()?.state;
        Some(state.writes.get(address)?.forked_replicas).filter(|replicas| *replicas > 0)
    };
    for store in &cluster.topology.stores {
        let text = forked(&store.address).map(|replicas| format!("{} on {}", count(replicas, "replica"), store.label()));
        found.extend(text.map(|text| Finding::on_node(RegionsForked, &store.address, text)));
    }
    let members = cluster.members.iter().filter(|member| forked(&member.address).is_some());
    found.extend(members.map(|member| Finding::on_node(PdForked, &member.address, member.label())));
}

/// Returns true if a region has a voter on a store that is behind, and no majority on the other stores that are up. As in
/// `safe-to-stop`, no replica of such a store counts until all are rebuilt.
fn has_rollback_lost_quorum(cluster: &Cluster) -> bool {
    let stores = || cluster.topology.stores.iter();
    let behind: BTreeSet<u64> = stores()
        .filter(|store| cluster.is_behind(store))
        .map(|store| store.id)
        .collect();
    let voting = stores().filter(|store| cluster.is_up(store) && !behind.contains(&store.id));
    let voting: BTreeSet<u64> = voting.map(|store| store.id).collect();
    let mut affected = cluster.voter_sets.iter().filter(|voters| !voters.is_disjoint(&behind));
    affected.any(|voters| 2 * voters.intersection(&voting).count() <= voters.len())
}

/// Names only the command that prints the plan. A store that is down may return, and may be the only one with the latest writes.
fn recovery_advice(cluster: &Cluster) -> String {
    let down = cluster.topology.stores.iter().filter(|store| !cluster.is_up(store));
    let down = down.map(|store| store.id.to_string()).collect::<Vec<_>>().join(",");
    if down.is_empty() {
        return "`ferrite ctl unsafe-recover` prints a recovery plan, which may lose recent writes.".to_owned();
    }
    format!(
        "Start the stores that are down. Only if they are permanently lost, print a recovery plan with \
         `ferrite ctl unsafe-recover --lost-stores {down}`. Applying it may lose recent writes, \
         and the listed stores can never rejoin."
    )
}

fn check_requests(cluster: &Cluster, found: &mut Vec<Finding>) {
    for (address, _, report) in cluster.processes() {
        let state = &report.state;
        if state.are_requests_failing {
            found.push(Finding::on_node(RequestsFailing, address, address.clone()));
        } else if state.are_requests_slow {
            found.push(Finding::on_node(RequestsSlow, address, address.clone()));
        }
    }
}

fn check_quotas(cluster: &Cluster, found: &mut Vec<Finding>) {
    let etcd_free = ORDINARY_BYTES_MAX.saturating_sub(cluster.topology.etcd_bytes);
    if etcd_free < ETCD_FREE_BYTES_MIN {
        found.push(Finding::new(EtcdFull));
    } else if etcd_free < ORDINARY_BYTES_MAX / 10 {
        found.push(Finding::new(EtcdAlmostFull));
    }
    let removed = cluster.topology.removed_keyspaces.iter();
    found.extend(removed.map(|clause| Finding::with_detail(KeyspaceRemoved, clause.clone())));
    let full = &cluster.topology.full_keyspaces;
    if !full.is_empty() {
        let names = full[..full.len().min(NAMES_MAX)].join(", ");
        let more = if full.len() > NAMES_MAX { " and more" } else { "" };
        found.push(Finding::with_detail(KeyspaceFull, format!("{names}{more}")));
    }
}

fn check_drains(cluster: &Cluster, found: &mut Vec<Finding>) {
    for store in cluster.topology.stores.iter().filter(|store| store.is_being_removed) {
        let stalled_for = cluster.unchanged_for(&store.drain_progress());
        let (condition, detail) = match &store.drain_obstacle {
            _ if store.regions == 0 && !cluster.is_up(store) => (
                DrainStuck,
                "which is empty, but must be started or removed with `ferrite ctl store remove`".to_owned(),
            ),
            Some(obstacle) if store.regions > 0 => (DrainStuck, format!("because {obstacle}")),
            _ if stalled_for >= DRAIN_STALL => (DrainStuck, format!("which has moved no replica for {}", minutes(stalled_for))),
            _ => (
                StoreDraining,
                format!("which holds {}", count(store.regions as usize, "replica")),
            ),
        };
        found.push(Finding::on_node(
            condition,
            &store.address,
            format!("{}, {detail}", store.label()),
        ));
    }
}

fn check_regions(cluster: &Cluster, found: &mut Vec<Finding>) {
    let topology = &cluster.topology;
    let regions_have = |number| format!("{} {}", count(number, "region"), if number == 1 { "has" } else { "have" });
    if has_rollback_lost_quorum(cluster) {
        found.push(Finding {
            action: Some(recovery_advice(cluster)),
            ..Finding::with_detail(RegionsUnavailable, "replicas on an old copy of a disk cannot vote")
        });
    } else if topology.regions_down > 0 {
        let message = regions_have(topology.regions_down) + " no quorum";
        let is_any_down = topology.stores.iter().any(|store| !cluster.is_up(store));
        let action = if cluster.broken_links().is_empty() {
            is_any_down.then(|| recovery_advice(cluster))
        } else {
            Some(REPAIR_LINKS.to_owned())
        };
        found.push(Finding {
            action,
            ..Finding::with_message(RegionsUnavailable, message)
        });
    }
    if topology.stores.len() == 1 {
        found.push(Finding::new(SingleStore));
    } else if topology.regions_lacking > 0 {
        let message = regions_have(topology.regions_lacking) + " a missing or lagging replica";
        found.push(Finding {
            action: (!cluster.broken_links().is_empty()).then(|| REPAIR_LINKS.to_owned()),
            ..Finding::with_message(RegionsUnderReplicated, message)
        });
    }
    if topology.has_single_replica && topology.stores.len() > 1 {
        found.push(Finding::new(SingleReplica));
    }
    if !topology.shortfalls.is_empty() {
        found.push(Finding::with_detail(RuleUnsatisfiable, topology.shortfalls.join("; ")));
    }
}

fn check_flashback(cluster: &Cluster, found: &mut Vec<Finding>) {
    let (topology, progress) = (&cluster.topology, cluster.flashback_progress());
    let is_stalled = progress.is_some_and(|progress| cluster.unchanged_for(&progress) >= FLASHBACK_STALL);
    // Without a PD leader, the number of closed regions is out of date.
    if !is_stalled || cluster.leader_failures > 0 || topology.jobs.has_running_flashback() {
        return;
    }
    let regions = count(topology.regions_closed, "region");
    let message = format!("A flashback has closed {regions} to transactions, and makes no progress");
    let repeat = "Repeat `ferrite ctl flashback`, or pass --cancel if it has not changed a key yet. See `ferrite ctl job`.";
    found.push(Finding {
        action: topology.jobs.has_unfinished_flashback().then(|| repeat.to_owned()),
        ..Finding::with_message(RegionsClosed, message)
    });
}

fn check_gc(cluster: &Cluster, found: &mut Vec<Finding>) {
    found.extend(cluster.topology.safe_points.iter().find_map(|due| {
        let stalled_for = cluster.unchanged_for(&due.progress());
        (stalled_for.as_secs() >= due.stall_seconds).then(|| {
            let scope = due.keyspace.map(|id| format!(" of keyspace {id}")).unwrap_or_default();
            let (time, cause) = (minutes(stalled_for), &due.cause);
            Finding::with_message(
                GcStalled,
                format!("The GC safe point{scope} has not advanced for {time}: {cause}"),
            )
        })
    }));
}

/// Uses the latest report also if the last poll failed, as it often does in a crash loop.
fn check_processes(cluster: &Cluster, found: &mut Vec<Finding>) {
    let (mut seen, mut versions) = (BTreeSet::new(), BTreeSet::new());
    for (address, label) in cluster.labels() {
        let Some(node) = cluster.nodes.get(address) else { continue };
        let Some(report) = node.report.as_ref().filter(|report| seen.insert(report.process)) else {
            continue;
        };
        if report.state.is_crash_looping && cluster.responds(address) {
            found.push(Finding::on_node(CrashLoop, address, label.clone()));
        }
        if report.gauges.is_master_key_lost && cluster.responds(address) {
            found.push(Finding::on_node(MasterKeyLost, address, label.clone()));
        }
        if !report.start_errors.is_empty() && cluster.responds(address) {
            let text = format!("{label}: {}", report.start_errors.join("; "));
            found.push(Finding::on_node(FilesInvalid, address, text));
        }
        // Without a PD leader, no node is ready.
        let is_unready = node.unready_polls >= FAILURES_MAX && node.failures == 0 && cluster.leader_failures == 0;
        if is_unready {
            let text = format!("{label}, because {}", report.state.obstacles.join(" and "));
            found.push(Finding::on_node(NodeNotReady, address, text));
        }
        versions.insert(report.release());
    }
    if versions.len() > 1 {
        found.push(Finding::with_detail(MixedVersions, Vec::from_iter(versions).join(", ")));
    }
}

fn check_level(cluster: &Cluster, found: &mut Vec<Finding>) {
    let (level, newest) = (cluster.topology.cluster_level, ClusterLevel::NEWEST);
    // A topology without stores has no level.
    if level < newest && !cluster.topology.stores.is_empty() {
        let detail = format!("the cluster has level {level}, and this release supports level {newest}");
        found.push(Finding::with_detail(UpgradeUnfinished, detail));
    }
}

/// Returns `None` if the node has not reported.
fn encrypts(cluster: &Cluster, address: &String) -> Option<bool> {
    Some(cluster.report(address)?.encryption.get(address)?.keys.last()?.id.is_some())
}

/// An unfinished upgrade has no record of security yet.
fn check_security(cluster: &Cluster, found: &mut Vec<Finding>) {
    let topology = &cluster.topology;
    if !topology.cluster_level.has(gates::SECURITY_RECORD) {
        return;
    }
    found.extend(topology.is_open.then(|| Finding::new(ClusterOpen)));
    if topology.requires_encryption {
        let schedules = topology.plain_schedules.iter();
        found.extend(schedules.map(|name| Finding::with_detail(ScheduleUnencrypted, name.clone())));
    } else {
        let reported = BTreeSet::from_iter(cluster.labels().filter_map(|(address, _)| encrypts(cluster, address)));
        found.extend((reported == [true].into()).then(|| Finding::new(EncryptionOptional)));
    }
}

/// A node that had data before the cluster started to encrypt may run without a master key.
fn check_encryption(cluster: &Cluster, found: &mut Vec<Finding>) {
    let encrypts = |address| encrypts(cluster, address);
    if cluster.labels().any(|(address, _)| encrypts(address) == Some(true)) {
        let plain = cluster.labels().filter(|(address, _)| encrypts(address) == Some(false));
        found.extend(plain.map(|(address, label)| Finding::on_node(NodeUnencrypted, address, label)));
    }
}

fn check_clocks(cluster: &Cluster, found: &mut Vec<Finding>) {
    // The collector's own clock may be the wrong one. PD's time is the reference, or else the clocks of the majority.
    let of_pd = |(_, node, report): (_, &Node, &Report)| Some(node.clock_offset_ms.saturating_sub(report.state.clock_error_ms?));
    let mut offsets: Vec<i64> = cluster.processes().filter_map(of_pd).collect();
    if offsets.is_empty() {
        offsets.extend(cluster.processes().map(|(_, node, _)| node.clock_offset_ms));
    }
    offsets.sort_unstable();
    let median = offsets.get(offsets.len() / 2).copied().unwrap_or_default();
    for (address, node, report) in cluster.processes() {
        let offset_ms = node.clock_offset_ms.saturating_sub(median);
        let skew = match report.gauges.tso_ahead_seconds {
            _ if offset_ms.unsigned_abs() > CLOCK_OFFSET_MS_MAX => format!("{:+.1} s", offset_ms as f64 / 1000.0),
            0 => continue,
            seconds => format!("{seconds} s behind its timestamps"),
        };
        found.push(Finding::on_node(ClockSkew, address, format!("{address} ({skew})")));
    }
}

fn check_certificates(cluster: &Cluster, found: &mut Vec<Finding>) {
    for (address, _, report) in cluster.processes() {
        let mut check = |expiry: Option<u64>, expired: Condition, expiring: Condition| {
            match expiry.map(|expiry| expiry.saturating_sub(cluster.time_ms / 1000)) {
                Some(0) => found.push(Finding::on_node(expired, address, address.clone())),
                Some(left @ ..CERTIFICATE_SECONDS_MIN) => {
                    let text = format!("{address} (in {:.1} days)", left as f64 / 86_400.0);
                    found.push(Finding::on_node(expiring, address, text));
                }
                _ => {}
            };
        };
        check(report.gauges.certificate_expiry, CertificateExpired, CertificateExpiring);
        check(report.gauges.ca_expiry, CaExpired, CaExpiring);
    }
}

fn minutes(time: Duration) -> String {
    count(time.as_secs() as usize / 60, "minute")
}

pub(super) fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
