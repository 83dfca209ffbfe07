//! What only the PD leader knows: stores, region faults, operators and GC progress. Followers fetch it from the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{MonoTime, Ts};
use parking_lot::Mutex;
use pd::gc::{GcStates, Scope};
use pd::{ClusterRequest, Fault, Handle, Liveness, Reply, StoreView};
use pd_server::health::{Faults, LatestSurvey};
use pd_server::peers::convert;
use pd_server::service::{ask, gc_states};
use proto::metapb::StoreState;
use serde::{Deserialize, Serialize};

use crate::heat::evenly;
use crate::jobs::JobsView;
use crate::keys;

const OPERATORS_MAX: usize = 100;
const BOUNDARIES_MAX: usize = 32;
/// GC is stalled if a safe point has not advanced for this long. The GC driver advances it at least once an hour.
const GC_STALL: Duration = Duration::from_secs(90 * 60);

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Topology {
    /// Without removed ones.
    pub stores: Vec<Store>,
    pub regions: usize,
    pub regions_down: usize,
    pub regions_lacking: usize,
    pub faults: Vec<RegionFault>,
    /// Evenly spaced region keys, in hexadecimal.
    pub boundaries: Vec<String>,
    pub operator_count: usize,
    /// The oldest ones.
    pub operators: Vec<Operator>,
    /// Describes a GC safe point that does not advance.
    pub gc_stall: Option<String>,
    pub jobs: JobsView,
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
    /// Whether PD advances safe points by their age.
    is_gc_automatic: bool,
    /// The safe points that should be advancing, and since when they have had their value.
    safe_points: Mutex<BTreeMap<Scope, (Ts, MonoTime)>>,
}

impl Reader {
    pub fn new(survey: LatestSurvey, is_gc_automatic: bool) -> Reader {
        Reader {
            survey,
            is_gc_automatic,
            safe_points: Mutex::default(),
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
        let mut operators = convert::operators(ask(pd, ClusterRequest::Operators).await?).operators;
        operators.sort_by_key(|operator| std::cmp::Reverse(operator.age_seconds));
        let gc_stall = self.gc_stall(&gc_states(pd).await?, MonoTime::now());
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
        Ok(Topology {
            regions: stores.iter().map(|view| view.load.leaders as usize).sum(),
            stores: stores
                .into_iter()
                .filter(|view| view.store.state() != StoreState::Tombstone)
                .map(store)
                .collect(),
            regions_down: down.count,
            regions_lacking: lacking.count,
            faults: down
                .examples
                .iter()
                .chain(&lacking.examples)
                .map(|(region, fault)| region_fault(region.0, fault))
                .collect(),
            boundaries: evenly(survey.boundaries, BOUNDARIES_MAX).iter().map(hex::encode).collect(),
            operator_count,
            operators: operators.collect(),
            gc_stall,
            jobs: JobsView::of(&pd_server::jobs::read(pd).await?),
        })
    }

    fn gc_stall(&self, states: &GcStates, now: MonoTime) -> Option<String> {
        let mut known = self.safe_points.lock();
        let due = states
            .scopes()
            .filter(|(_, gc)| self.is_gc_automatic || gc.gc_safe_point < gc.txn_safe_point);
        let current = due.map(|(scope, gc)| {
            let unchanged = known.get(&scope).filter(|(safe_point, _)| *safe_point == gc.gc_safe_point);
            (scope, unchanged.copied().unwrap_or((gc.gc_safe_point, now)))
        });
        *known = current.collect();
        let (scope, (_, since)) = known.iter().find(|(_, (_, since))| now.since(*since) >= GC_STALL)?;
        let gc = states.of(*scope);
        let cause = match gc.live_pins(states.now_seconds).find(|pin| Ts(pin.ts) <= gc.txn_safe_point) {
            _ if gc.gc_safe_point < gc.txn_safe_point => "old locks cannot be resolved".to_owned(),
            Some(pin) => format!("the barrier {:?} holds it", pin.name),
            None if gc.client_until_seconds.is_some() => "the client that runs GC does not advance it".to_owned(),
            None => "a long transaction or a global barrier may hold it".to_owned(),
        };
        let (scope, minutes) = (
            scope.map(|id| format!(" of keyspace {id}")).unwrap_or_default(),
            now.since(*since).as_secs() / 60,
        );
        Some(format!(
            "The GC safe point{scope} has not advanced for {minutes} minutes: {cause}"
        ))
    }
}

fn store(view: StoreView) -> Store {
    let stats = view.stats.unwrap_or_default();
    Store {
        id: view.store.id,
        is_silent: view.liveness != Liveness::Up,
        is_being_removed: view.store.state() == StoreState::Offline,
        address: view.store.address,
        labels: view.store.labels.into_iter().map(|label| (label.key, label.value)).collect(),
        regions: view.load.regions,
        leaders: view.load.leaders,
        disk_used: stats.used_size,
        disk_free: stats.available,
    }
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
    use pd::gc::Gc;
    use proto::ferrite_pd::Pin;

    use super::*;

    #[test]
    fn gc_is_stalled_while_a_due_safe_point_does_not_advance() {
        let states = |safe_point| {
            let pin = Pin {
                name: "backup".into(),
                ts: 5,
                ..Pin::default()
            };
            let shared = Gc::new(Ts(safe_point), Ts(safe_point), None, vec![pin]);
            GcStates {
                shared,
                keyspaces: BTreeMap::new(),
                now_seconds: 0,
                tso_bound_ms: 0,
                last_gap: None,
            }
        };
        for is_automatic in [true, false] {
            let (reader, start) = (Reader::new(LatestSurvey::default(), is_automatic), MonoTime(1));
            assert_eq!(reader.gc_stall(&states(5), start), None);
            let stall = reader.gc_stall(&states(5), start + GC_STALL);
            assert_eq!(stall.map(|text| text.contains("backup")), is_automatic.then_some(true));
            assert_eq!(reader.gc_stall(&states(6), start + GC_STALL * 2), None);
        }
    }
}
