//! What only the PD leader knows: stores, region faults, operators and GC progress. Followers fetch it from the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{ClusterLevel, Ts};
use bytes::Bytes;
use pd::etcd::{EtcdRequest, EtcdResponse};
use pd::gc::{Gc, GcStates, Scope};
use pd::rules::RuleSet;
use pd::schedule::config::Scheduling;
use pd::{ClusterRequest, Fault, Handle, Liveness, Reply, Request, StoreView};
use pd_server::health::{Dependents, Faults, LatestSurvey, ZoneSurvey};
use pd_server::peers::convert;
use pd_server::service::{ask, gc_states};
use proto::ferrite_tenant::Policy;
use proto::metapb::{self, StoreState};
use serde::{Deserialize, Serialize};

use crate::heat::evenly;
use crate::jobs::JobsView;
use crate::journal::Progress;
use crate::repair::Repair;
use crate::{blocking, keys, keyspaces};

const OPERATORS_MAX: usize = 100;
const BOUNDARIES_MAX: usize = 32;
const SAFE_POINTS_MAX: usize = 20;
const SHORTFALLS_MAX: usize = 5;
/// GC is stalled if a safe point has not advanced for this long. The GC driver advances it at least once an hour.
const GC_STALL: Duration = Duration::from_secs(90 * 60);
/// With a short `pd.gc-life-time`, GC is stalled after this many life times already, but not before [`GC_STALL_MIN`].
const GC_STALL_LIFE_TIMES: u32 = 10;
const GC_STALL_MIN: Duration = Duration::from_secs(60);

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Topology {
    /// Without removed ones.
    pub stores: Vec<Store>,
    pub regions: usize,
    pub regions_down: usize,
    pub regions_lacking: usize,
    /// Closed by a flashback.
    pub regions_closed: usize,
    pub faults: Vec<RegionFault>,
    /// Evenly spaced region keys, in hexadecimal.
    pub boundaries: Vec<String>,
    pub operator_count: usize,
    /// The oldest ones.
    pub operators: Vec<Operator>,
    /// The oldest GC safe points that should be advancing.
    pub safe_points: Vec<SafePoint>,
    /// Describes the placement rules for which there are too few stores.
    pub shortfalls: Vec<String>,
    pub jobs: JobsView,
    pub cluster_level: ClusterLevel,
    /// The cluster has TLS, and enforces no grants.
    pub is_open: bool,
    pub requires_encryption: bool,
    /// The names of the schedules that write plain text without having been asked to.
    pub plain_schedules: Vec<String>,
    /// The placement rules give some key range only one replica.
    pub has_single_replica: bool,
    /// The size of the live data in the etcd store, which [`pd::etcd::LIVE_BYTES_MAX`] limits.
    pub etcd_bytes: usize,
    /// The names of the keyspaces that have reached their space quota.
    pub full_keyspaces: Vec<String>,
    /// A clause for each keyspace that is in its grace period.
    pub removed_keyspaces: Vec<String>,
    /// The ids of the sending and the receiving store.
    pub broken_links: Vec<(u64, u64)>,
    pub zones: Zones,
    pub repair: Repair,
    /// The ids of PD's leader and of all members, for a member that is cut off from the leader.
    pub leader: u64,
    pub members: Vec<u64>,
}

/// The result of a [`ZoneSurvey`].
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Zones {
    pub label: String,
    pub is_spread: bool,
    /// For each zone that has a store.
    pub regions: BTreeMap<String, ZoneRegions>,
}

/// See [`Dependents`].
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ZoneRegions {
    pub now: usize,
    pub misplaced: usize,
}

impl From<ZoneSurvey> for Zones {
    fn from(survey: ZoneSurvey) -> Zones {
        let convert = |(zone, Dependents { now, misplaced })| (zone, ZoneRegions { now, misplaced });
        Zones {
            label: survey.label,
            is_spread: survey.is_spread,
            regions: survey.dependents.into_iter().map(convert).collect(),
        }
    }
}

impl Topology {
    /// The values that should keep changing.
    pub fn progress(&self) -> impl Iterator<Item = Progress> {
        let draining = self.stores.iter().filter(|store| store.is_being_removed);
        draining
            .map(Store::drain_progress)
            .chain(self.safe_points.iter().map(SafePoint::progress))
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SafePoint {
    pub keyspace: Scope,
    pub ts: u64,
    /// GC is stalled if it does not advance for this long.
    pub stall_seconds: u64,
    /// What would be the reason for that.
    pub cause: String,
}

impl SafePoint {
    pub fn progress(&self) -> Progress {
        Progress(format!("gc {:?}", self.keyspace), self.ts)
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Store {
    pub id: u64,
    pub address: String,
    pub labels: BTreeMap<String, String>,
    /// PD receives no heartbeats from it.
    pub is_silent: bool,
    pub is_being_removed: bool,
    pub regions: u64,
    pub leaders: u64,
    pub disk_used: u64,
    pub disk_free: u64,
    /// Why the other stores cannot take its replicas, if it is being removed.
    pub drain_obstacle: Option<String>,
    /// Its start time, and when its latest heartbeat reached this PD leader. Only their changes matter.
    pub heartbeat: Option<(u32, i64)>,
    /// It reaches PD's leader only through another member.
    pub is_relayed: bool,
    /// Some stores that receive its heartbeats.
    pub heard_by: Vec<u64>,
}

impl Store {
    /// Names the store in a message.
    pub fn label(&self) -> String {
        match self.address.as_str() {
            "" => format!("store {} (address unknown)", self.id),
            address => format!("store {} ({address})", self.id),
        }
    }

    pub fn drain_progress(&self) -> Progress {
        Progress(format!("drain {}", self.id), self.regions)
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub struct RegionFault {
    /// Zero for a key range that no leader reports.
    region: u64,
    message: String,
    start_key: Option<String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Operator {
    region: u64,
    step: String,
    store: Option<u64>,
    reason: String,
    age_seconds: u64,
}

/// Reads the topology from the local PD member.
pub struct Reader {
    survey: LatestSurvey,
    /// Zero if only clients advance safe points.
    gc_life_time: Duration,
    has_tls: bool,
}

impl Reader {
    pub fn new(survey: LatestSurvey, gc_life_time: Duration, has_tls: bool) -> Reader {
        Reader {
            survey,
            gc_life_time,
            has_tls,
        }
    }

    /// Fails on a follower.
    pub async fn read(&self, pd: &Handle) -> Result<Topology, pd::Error> {
        let stores = match ask(pd, ClusterRequest::AllStores).await {
            Ok(Reply::Stores(stores)) => stores,
            Ok(other) => unreachable!("unexpected reply type: {other:?}"),
            Err(pd::Error::NotBootstrapped) => return Ok(Topology::default()),
            Err(error) => return Err(error),
        };
        probe_member_disks(pd, &stores);
        let mut operators = convert::operators(ask(pd, ClusterRequest::Operators).await?).operators;
        operators.sort_by_key(|operator| std::cmp::Reverse(operator.age_seconds));
        let scheduling = convert::scheduling(ask(pd, ClusterRequest::Scheduling).await?).scheduling;
        let Reply::MaxPeerCount(replicas) = ask(pd, ClusterRequest::MaxPeerCount).await? else {
            unreachable!("unexpected reply type");
        };
        let ((mut stores, shortfalls), has_single_replica) = blocking(move || {
            let rules = Scheduling::from_record(scheduling.unwrap_or_default()).rules(replicas);
            (check_capacity(stores, &rules), has_single_replica(&rules))
        })
        .await;
        let (mut links, status) = (pd_server::health::links(pd).await?, pd.status());
        for store in &mut stores {
            store.heard_by = links.heard_by.remove(&store.id).unwrap_or_default();
        }
        let survey = self.survey.lock().clone();
        let [down, lacking] =
            [survey.down, survey.lacking].map(|faults| if faults.is_lasting { faults } else { Faults::default() });
        let operator_count = operators.len();
        let operators = operators.into_iter().take(OPERATORS_MAX).map(|operator| Operator {
            region: operator.region_id,
            step: operator.kind,
            store: operator.peer.map(|peer| peer.store_id),
            reason: operator.reason,
            age_seconds: operator.age_seconds,
        });
        let backups = pd_server::backups::read(pd).await?;
        let plain = backups.schedules.iter().filter(|schedule| schedule.is_plain_by_default());
        Ok(Topology {
            regions: stores.iter().map(|store| store.leaders as usize).sum(),
            stores,
            regions_down: down.count,
            regions_lacking: lacking.count,
            regions_closed: survey.closed,
            faults: down
                .examples
                .iter()
                .chain(&lacking.examples)
                .map(|(region, fault)| region_fault(region.0, fault))
                .collect(),
            boundaries: evenly(survey.boundaries, BOUNDARIES_MAX).iter().map(hex::encode).collect(),
            operator_count,
            operators: operators.collect(),
            safe_points: self.due_safe_points(&gc_states(pd).await?, &status.tenants),
            shortfalls,
            jobs: JobsView::read(pd).await?,
            cluster_level: status.cluster_level,
            is_open: self.has_tls && !status.tenants.enforces_grants(),
            requires_encryption: status.tenants.requires_encryption(),
            plain_schedules: plain.map(|schedule| schedule.name.clone()).collect(),
            has_single_replica,
            etcd_bytes: etcd_bytes(pd).await?,
            full_keyspaces: keyspaces::full(pd).await?,
            removed_keyspaces: keyspaces::removed(pd).await?,
            broken_links: links.confirmed.iter().collect(),
            zones: survey.zones.into(),
            repair: pd_server::health::repair_progress(pd).await?.into(),
            leader: status.me.0,
            members: status.members.iter().map(|member| member.id).collect(),
        })
    }

    fn due_safe_points(&self, states: &GcStates, tenants: &Policy) -> Vec<SafePoint> {
        let life_of = |scope| pd::gc::life_time(tenants, scope).unwrap_or(self.gc_life_time);
        // After `ctl gc advance`, a safe point rests until it is as old as the life time.
        let age_seconds = |gc: &Gc| states.now_seconds.saturating_sub(gc.txn_safe_point.physical_ms() / 1000);
        let is_aging = |gc: &Gc, life: Duration| !life.is_zero() && age_seconds(gc) >= life.as_secs();
        let is_due = |(scope, gc): &(Scope, &Gc)| is_aging(gc, life_of(*scope)) || gc.gc_safe_point < gc.txn_safe_point;
        let mut due: Vec<_> = states.scopes().filter(is_due).collect();
        // The most overdue come first.
        due.sort_by_key(|(scope, gc)| u128::from(gc.gc_safe_point.physical_ms()) + life_of(*scope).as_millis());
        let describe = |(keyspace, gc): (Scope, &Gc)| {
            let stall = if !life_of(keyspace).is_zero() && gc.client_until_seconds.is_none() {
                life_of(keyspace)
                    .saturating_mul(GC_STALL_LIFE_TIMES)
                    .clamp(GC_STALL_MIN, GC_STALL)
            } else {
                GC_STALL
            };
            let cause = match gc.live_pins(states.now_seconds).find(|pin| Ts(pin.ts) <= gc.txn_safe_point) {
                _ if gc.gc_safe_point < gc.txn_safe_point => "old locks cannot be resolved".to_owned(),
                Some(pin) => format!("the barrier {:?} holds it", pin.name),
                None if gc.client_until_seconds.is_some() => "the client that runs GC does not advance it".to_owned(),
                None => "a long transaction or a global barrier may hold it".to_owned(),
            };
            SafePoint {
                keyspace,
                ts: gc.gc_safe_point.0,
                stall_seconds: stall.as_secs(),
                cause,
            }
        };
        due.into_iter().take(SAFE_POINTS_MAX).map(describe).collect()
    }
}

/// Takes a timestamp. That moves the durable bound, so every member writes to its log, and a hung disk shows in an idle cluster.
/// While all stores are down, the TSO must leave a gap instead, so that GC does not count the downtime.
fn probe_member_disks(pd: &Handle, stores: &[StoreView]) {
    let is_running = |view: &StoreView| view.liveness == Liveness::Up && view.store.state() != StoreState::Tombstone;
    if stores.iter().any(is_running) {
        pd.submit(Request::Tso { count: 1 }, Box::new(drop));
    }
}

async fn etcd_bytes(pd: &Handle) -> Result<usize, pd::Error> {
    if let Reply::Etcd(response) = ask(pd, Request::Etcd(EtcdRequest::Status)).await?
        && let EtcdResponse::Status(status) = *response
    {
        return Ok(status.db_size_in_use as usize);
    }
    unreachable!("unexpected reply type")
}

fn has_single_replica(rules: &RuleSet) -> bool {
    let unbounded = Bytes::new();
    let mut starts = std::iter::once(&unbounded).chain(rules.boundaries(&unbounded, &unbounded));
    starts.any(|start| rules.at(start).iter().map(|rule| rule.count).sum::<usize>() == 1)
}

/// Returns the stores that have not been removed, and describes the rules that they cannot satisfy even if all are up.
fn check_capacity(mut views: Vec<StoreView>, rules: &RuleSet) -> (Vec<Store>, Vec<String>) {
    views.retain(|view| view.store.state() != StoreState::Tombstone);
    let all: Vec<&metapb::Store> = views.iter().map(|view| &view.store).collect();
    let mut shortfalls = rules.shortfalls(&all);
    // A single store is a valid setup, although the default rule asks for three.
    shortfalls.retain(|shortfall| all.len() > 1 || shortfall.available == 0);
    let is_target = |view: &&StoreView| view.store.state() == StoreState::Up && view.liveness == Liveness::Up;
    let targets: Vec<_> = views.iter().filter(is_target).map(|view| &view.store).collect();
    let stores = views.iter().map(|view| {
        let is_being_removed = view.store.state() == StoreState::Offline;
        let shortfall = is_being_removed
            .then(|| rules.shortfall_without(&view.store, &targets))
            .flatten();
        let labels = view.store.labels.iter();
        Store {
            id: view.store.id,
            address: view.store.address.clone(),
            labels: labels.map(|label| (label.key.clone(), label.value.clone())).collect(),
            is_silent: view.liveness != Liveness::Up,
            is_being_removed,
            regions: view.load.regions,
            leaders: view.load.leaders,
            disk_used: view.stats.as_ref().map_or(0, |stats| stats.used_size),
            disk_free: view.stats.as_ref().map_or(0, |stats| stats.available),
            drain_obstacle: shortfall.map(|shortfall| format!("without it {shortfall}")),
            heartbeat: view.stats.as_ref().map(|stats| (stats.start_time, view.store.last_heartbeat)),
            is_relayed: view.stats.as_ref().is_some_and(|stats| stats.ferrite_is_relayed),
            heard_by: Vec::new(),
        }
    });
    let shortfalls = shortfalls.iter().take(SHORTFALLS_MAX).map(ToString::to_string);
    (stores.collect(), shortfalls.collect())
}

/// Keys stay out of the message, so that the gateway can hide them.
fn region_fault(region: u64, fault: &Fault) -> RegionFault {
    let (message, start_key) = match fault {
        Fault::Unreported { start, .. } => (
            "no leader reports the range starting at".to_owned(),
            Some(keys::region_key(start)),
        ),
        other => (other.to_string(), None),
    };
    RegionFault {
        region,
        message,
        start_key,
    }
}

#[cfg(test)]
mod tests {
    use proto::ferrite_pd::Pin;

    use super::*;

    #[test]
    fn only_automatic_gc_must_advance_and_a_short_life_time_stalls_sooner() {
        let pin = Pin {
            name: "backup".into(),
            ts: 5,
            ..Pin::default()
        };
        let states = GcStates {
            shared: Gc::new(Ts(5), Ts(5), None, vec![pin]),
            keyspaces: Default::default(),
            now_seconds: 100_000,
            tso_bound_ms: 0,
            last_gap: None,
        };
        let due = |seconds| {
            let reader = Reader::new(LatestSurvey::default(), Duration::from_secs(seconds), false);
            reader.due_safe_points(&states, &Policy::default()).pop()
        };
        let stall_seconds = [0, 1, 60, 86_400].map(|seconds| due(seconds).map(|due| due.stall_seconds));
        assert_eq!(stall_seconds, [None, Some(60), Some(600), Some(5400)]);
        assert!(due(1).unwrap().cause.contains("backup"));
        assert!(due(200_000).is_none(), "the safe point is younger than the life time");
    }

    #[test]
    fn the_replica_count_comes_from_the_rules() {
        let is_single = |replicas| has_single_replica(&Scheduling::default().rules(replicas));
        assert!(is_single(1) && !is_single(3));
    }

    #[test]
    fn rules_ignore_stores_that_are_down_but_drains_do_not() {
        // Each letter is a store: up, down, draining (offline) or removed (tombstone).
        let check = |states: &str| {
            let view = |state| StoreView {
                store: metapb::Store {
                    state: match state {
                        'o' => StoreState::Offline,
                        't' => StoreState::Tombstone,
                        _ => StoreState::Up,
                    } as i32,
                    ..metapb::Store::default()
                },
                stats: None,
                liveness: if state == 'd' { Liveness::Disconnected } else { Liveness::Up },
                load: Default::default(),
            };
            let (stores, shortfalls) = check_capacity(states.chars().map(view).collect(), &Scheduling::default().rules(3));
            (shortfalls.len(), stores.iter().any(|store| store.drain_obstacle.is_some()))
        };
        assert_eq!(["u", "uud", "uuuo"].map(check), [(0, false); 3]);
        assert_eq!(["uu", "uut"].map(check), [(1, false); 2]);
        assert_eq!(["uuo", "uudo"].map(check), [(0, true); 2]);
    }
}
