//! The conditions that the health model knows. Each has a rule in `docs/alerts.yml`, unless it is a notice.

use super::Severity;

/// Whose problem a condition is. This decides which processes export it as a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Every process exports it, because the affected node may be unable to.
    Cluster,
    /// The affected process exports it, so that the alert names the node.
    Node,
}

macro_rules! conditions {
    ($($name:ident: $code:literal, $severity:ident, $scope:ident, $title:literal, $action:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Condition {
            $(#[doc = $title] $name,)*
        }

        impl Condition {
            /// The most severe first.
            pub const ALL: &[Condition] = &[$(Condition::$name),*];

            /// A stable name for scripts. Two conditions of different severity can share it.
            pub fn code(self) -> &'static str {
                match self { $(Condition::$name => $code,)* }
            }

            pub fn severity(self) -> Severity {
                match self { $(Condition::$name => Severity::$severity,)* }
            }

            pub(crate) fn scope(self) -> Scope {
                match self { $(Condition::$name => Scope::$scope,)* }
            }

            pub(crate) fn title(self) -> &'static str {
                match self { $(Condition::$name => $title,)* }
            }

            /// What an operator should do.
            pub(crate) fn action(self) -> &'static str {
                match self { $(Condition::$name => $action,)* }
            }
        }
    };
}

conditions! {
    PdUnreachable: "pd_unreachable", Critical, Cluster, "No PD member is available",
        "Start a majority of the PD members, and check the network.";
    PdNoLeader: "pd_no_leader", Critical, Cluster, "PD has no leader, so no transaction can start",
        "Start a majority of the PD members, and check the network.";
    NoStores: "no_stores", Critical, Cluster, "The cluster has no stores",
        "Start one with `ferrite server --join`.";
    AllStoresDown: "store_down", Critical, Cluster, "Store down",
        "No store is up. Start them.";
    RegionsForked: "regions_forked", Critical, Node, "Replicas contradict each other, so acknowledged writes may be missing",
        "Stop the applications, and delete no data. `ferrite ctl unsafe-recover` shows both sides of the fork.";
    PdForked: "pd_forked", Critical, Cluster, "A PD member contradicts its leader",
        "Stop all PD members, and continue from one with `ferrite ctl offline unsafe-recover-pd`. \
         See docs/operate/recover/fork.md.";
    RegionsUnavailable: "regions_unavailable", Critical, Cluster, "Regions without a quorum",
        "Start the stores that are down. See `ferrite ctl placement rule check`.";
    RegionsClosed: "regions_closed", Critical, Cluster, "Regions are closed by a flashback that makes no progress",
        "If TiDB's FLASHBACK CLUSTER closed them, start a TiDB server, which finishes it. \
         Only if none ever will, reopen them with `ferrite ctl flashback --cancel --yes`.";
    SwitchoverUnfinished: "switchover_unfinished", Critical, Cluster, "A switchover is unfinished",
        "Repeat `ferrite ctl standby switch-over` in its target.";
    DiskFull: "disk_full", Critical, Node, "Disk full",
        "Enlarge the disk, add a store, or delete data. `ferrite ctl gc advance` frees old and deleted versions.";
    WritesBlocked: "disk_hung", Critical, Cluster, "Disk does not complete writes",
        "Too few other nodes can write. Check the kernel log and the free space, and start the nodes that are down.";
    RequestsFailing: "requests_failing", Critical, Node, "Requests fail",
        "Resolve the other reasons first. Then check the network between the stores, and see `ferrite ctl placement rule check`.";
    EtcdFull: "etcd_full", Critical, Cluster, "PD's etcd store is full",
        "Delete keys or leases with etcdctl. Elections, sessions and jobs need space in it.";
    AllStoresCorrupt: "corrupt_replicas", Critical, Cluster, "Corrupt replicas",
        "Every store that is up has some, so reads may fail. Start the others. If this persists, restore a backup.";
    CertificateExpired: "certificate_expired", Critical, Node, "Certificate expired",
        "Replace the files. The process reloads them.";
    CaExpired: "ca_expired", Critical, Node, "CA certificate expired",
        "Add a new CA to the CA file of every node and client, and then issue new certificates with it.";

    PdMemberDown: "pd_member_down", Warning, Cluster, "PD member down",
        "Start or replace it.";
    StoreDown: "store_down", Warning, Cluster, "Store down",
        "Start it, or remove it with `ferrite ctl store remove`.";
    LinkBroken: "link_broken", Warning, Cluster, "Broken link",
        "Both ends are running. Check firewalls, routes, DNS and certificates, and the receiver's advertised address.";
    CrashLoop: "crash_loop", Warning, Cluster, "Crashing repeatedly",
        "Read its log, and look for out-of-memory kills in the kernel log.";
    NodeNotReady: "node_not_ready", Warning, Node, "Not ready",
        "Read its log. If its start makes no progress, check its disk.";
    DiskHung: "disk_hung", Warning, Node, "Disk does not complete writes",
        "Check the kernel log and the free space, or replace the node. Stop no other node until then.";
    DiskDegraded: "disk_slow", Warning, Node, "Slow disk",
        "Check the disk and what else uses it, or replace the store or PD member.";
    StoreBehind: "store_behind", Warning, Node, "Started from an old copy of its disk",
        "Its replicas are rebuilt from the others. Stop no other store until then.";
    MasterKeyLost: "master_key_lost", Warning, Node, "The master key cannot be loaded",
        "Do not stop the node. Restore the key, or configure a new one and send SIGHUP. Its log has the cause.";
    FilesInvalid: "files_invalid", Warning, Node, "The node could not start again from its files",
        "Do not stop the node. Correct the file, or put the previous one back.";
    RequestsSlow: "requests_slow", Warning, Node, "Requests are slow or need retries",
        "See the dashboard's slow requests. Check the disks, reduce the load or add stores.";
    CorruptReplicas: "corrupt_replicas", Warning, Node, "Corrupt replicas",
        "They are rebuilt from good replicas. If this persists, start the stores that are down, or restore a backup.";
    CorruptMetadata: "corrupt_metadata", Warning, Node, "Corrupt store metadata",
        "Replace the store. Its next start may fail.";
    DrainStuck: "drain_stuck", Warning, Cluster, "Drain cannot finish",
        "Add or start a store that can take the replicas, or cancel with `ferrite ctl store keep`.";
    RuleUnsatisfiable: "rule_unsatisfiable", Warning, Cluster, "Placement rules cannot be met",
        "Add stores with matching labels, or change the rule. See `ferrite ctl placement rule list`.";
    RegionsUnderReplicated: "regions_under_replicated", Warning, Cluster, "Regions with a missing or lagging replica",
        "Start or replace the stores that are down, or add one. See `ferrite ctl placement rule check`.";
    LagGrowing: "lag_growing", Warning, Cluster, "Falling further behind",
        "Check its disk and its network, or reduce the writes. Stop no other store until it has caught up.";
    SingleReplica: "single_replica", Warning, Cluster, "Data has only one replica, although there are several stores",
        "The loss of one disk loses data. With three stores, raise the count to 3. See `ferrite ctl placement rule list`.";
    ZoneDependency: "zone_dependency", Warning, Cluster, "The cluster would not survive the loss of a zone",
        "Move PD members to other zones. PD spreads replicas itself if rules and space allow it. \
         See docs/operate/place-replicas.md.";
    StoreWithoutZone: "store_without_zone", Warning, Node, "PD avoids stores without a zone",
        "Add the label to `server.labels`, or use `ferrite bundle create --zone`. Then restart the store.";
    EtcdAlmostFull: "etcd_full", Warning, Cluster, "PD's etcd store is more than 90% full",
        "Delete keys or leases with etcdctl. Elections, sessions and jobs need space in it.";
    KeyspaceFull: "keyspace_full", Warning, Cluster, "Keyspaces at their space quota reject writes",
        "Raise the quota, or delete data and run `ferrite ctl gc advance`. See `ferrite ctl keyspace usage`.";
    DiskLow: "disk_low", Warning, Node, "Less than 20% of the disk is free",
        "Enlarge the disk, add a store, or delete data. `ferrite ctl gc advance` frees old and deleted versions.";
    WriteStall: "write_stall", Warning, Node, "Writes outpace compaction",
        "Check the disk, or add stores.";
    GcStalled: "gc_stalled", Warning, Cluster, "GC is stalled",
        "Old versions accumulate. See `ferrite ctl gc` and the PD leader's log. \
         `ferrite ctl gc remove` removes a barrier that nothing needs.";
    ClockSkew: "clock_skew", Warning, Node, "Clock skew",
        "Check NTP. TTLs and GC depend on the clocks.";
    CertificateExpiring: "certificate_expiring", Warning, Node, "Certificate expires soon",
        "Replace the files. The process reloads them.";
    CaExpiring: "ca_expiring", Warning, Node, "CA certificate expires soon",
        "Add a new CA to the CA file of every node and client, and then issue new certificates with it.";
    NodeUnencrypted: "node_unencrypted", Warning, Node, "Writes plain text, while other nodes encrypt",
        "Give it a master key in `[security.encryption]`, and restart it. See `ferrite ctl security encryption`.";
    ScheduleUnencrypted: "schedule_unencrypted", Warning, Cluster, "A schedule writes the data of this encrypted cluster in plain text",
        "Create a schedule whose destination has a key, and remove this one. To keep it, run \
         `ferrite ctl backup schedule set` with --allow-unencrypted.";
    RecoveryPointOld: "recovery_point_old", Warning, Cluster, "The recovery point is too old, or is not advancing",
        "Fix the cause. See `ferrite ctl job` and `ferrite ctl backup schedule`.";
    RehearsalFailed: "rehearsal_failed", Warning, Cluster, "The rehearsal of a backup has failed",
        "Fix the cause, and take a new backup if one is damaged. See `ferrite ctl backup schedule`.";
    ClusterMoved: "cluster_moved", Warning, Cluster, "Schedules are paused after a start from a copy or at new addresses",
        "If this cluster replaces the original, run `ferrite ctl backup schedule resume --moved`. In a copy, \
         remove the schedules.";
    ClusterFenced: "cluster_fenced", Warning, Cluster, "The cluster is fenced after a switchover",
        "Make it a standby of the new primary, or shut it down.";
    JobUnfinished: "job_unfinished", Warning, Cluster, "A job is unfinished",
        "Repeat its command, or run `ferrite ctl job remove`. See `ferrite ctl job`.";

    CorruptionRepaired: "corruption_repaired", Notice, Node, "Corruption was repaired",
        "Check the disk, and replace it if this repeats.";
    StoreCatchingUp: "store_catching_up", Notice, Cluster, "Catching up",
        "Wait, and stop no other store until it has caught up.";
    StoreDraining: "store_draining", Notice, Cluster, "Draining",
        "Stop it once `ferrite ctl store` shows it as removed. If its node runs a PD member, remove that first.";
    MixedVersions: "mixed_versions", Notice, Cluster, "Nodes run different versions",
        "Upgrade the remaining nodes. See `ferrite ctl store`.";
    UpgradeUnfinished: "upgrade_unfinished", Notice, Cluster, "The upgrade is unfinished",
        "Run `ferrite ctl upgrade finish --yes` to enable the new features. \
         Nodes cannot return to the previous release after that.";
    ClusterOpen: "cluster_open", Notice, Cluster, "Every certificate of the CA can use all data",
        "To close the cluster, run `ferrite ctl grants on`.";
    EncryptionOptional: "encryption_optional", Notice, Cluster, "The nodes encrypt, but backups and new nodes need not",
        "To require that, run `ferrite ctl security encryption on`.";
    SingleStore: "single_store", Notice, Cluster, "The data is on a single store",
        "Add two more to tolerate a failure.";
    ZonesNotSpread: "zone_dependency", Notice, Cluster, "The cluster would not survive the loss of a zone",
        "Put stores and PD members in three zones, and run `ferrite ctl placement scheduler location-labels zone,host`.";
    KeyspaceRemoved: "keyspace_removed", Notice, Cluster, "A removed keyspace still has its data",
        "To get it back, run `ferrite ctl keyspace undelete`. To free its space now, remove it again with --erase-now.";
    KeysFenced: "keys_fenced", Notice, Cluster, "Some keys are fenced after a switchover",
        "Point their applications at the new primary.";
    Standby: "standby", Notice, Cluster, "The cluster or some of its keys are a standby",
        "Send writes and admin commands to the primary.";
    JobRunning: "job_running", Notice, Cluster, "A job is running",
        "Clients cannot use the keys of a restore or a standby. See `ferrite ctl job`.";
}
