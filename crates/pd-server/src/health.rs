//! Surveys the cluster's stores and regions on the PD leader, for the metrics, the log and the dashboard.

mod zones;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId, runtime};
use bytes::Bytes;
use parking_lot::Mutex;
use pd::links::{BrokenLinks, LinkReport};
use pd::schedule::repair::RepairProgress;
use pd::shell::events;
use pd::{ClusterRequest, Fault, Handle, Liveness, Reply, StoreView, metrics};
use proto::ferrite_pd::Scheduling;
use proto::metapb::StoreState;
use tracing::{info, warn};

pub use self::zones::{Dependents, ZoneSurvey};
use crate::peers::convert;
use crate::service::ask;
use crate::walk::Walk;

/// A survey visits every region, so the pause after it grows with their number.
const PAUSE_PER_PAGE: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long a survey without faults stands for each of its pages, while the [`Conditions`] stay the same. That is five minutes for
/// a million regions, and less than the pause for up to 33,000.
const VALID_PER_PAGE: Duration = Duration::from_millis(60);
/// Regions per request. Each request blocks lookups and heartbeats while it runs.
const PAGE: usize = 200;
const EXAMPLES_MAX: usize = 50;

/// The state of all regions.
#[derive(Clone, Default)]
pub struct Survey {
    /// Regions without a quorum, and key ranges that no leader reports.
    pub down: Faults,
    /// Available regions with a missing or lagging replica.
    pub lacking: Faults,
    /// The number of regions that a flashback has closed.
    pub closed: usize,
    /// Region keys that divide the regions into groups of equal number, ascending.
    pub boundaries: Vec<Bytes>,
    pub zones: ZoneSurvey,
}

#[derive(Clone, Default)]
pub struct Faults {
    pub count: usize,
    /// The previous survey found some too. Splits and elections cause faults that last only a moment.
    pub is_lasting: bool,
    pub examples: Vec<(RegionId, Fault)>,
}

impl Faults {
    fn add(&mut self, region: RegionId, fault: Fault) {
        self.count += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push((region, fault));
        }
    }
}

/// What nearly every fault of a region changes too, and is cheap to read.
#[derive(PartialEq)]
struct Conditions {
    /// With each store's numbers of replicas, leaders and lagging replicas.
    stores: Vec<(StoreState, Liveness, [u64; 3])>,
    broken_links: BrokenLinks,
    scheduling: Scheduling,
}

/// A survey that found no faults.
struct Healthy {
    survey: Survey,
    conditions: Conditions,
    valid_until: MonoTime,
}

/// The latest survey, which is empty on a follower.
pub type LatestSurvey = Arc<Mutex<Survey>>;

/// Runs until aborted.
pub async fn watch(handle: Handle, latest: LatestSurvey) {
    let (mut states, mut healthy) = (BTreeMap::new(), None);
    loop {
        let status = handle.status();
        // A removed member receives no messages from the leader.
        metrics::LEADER_KNOWN.set(i64::from(status.leader.is_some() || status.removed));
        let (stores, mut found) = survey(&handle, &mut healthy).await.unwrap_or_default();
        let is_unreachable = |view: &&StoreView| view.liveness != Liveness::Up && view.store.state() != StoreState::Tombstone;
        metrics::SILENT_STORES.set(stores.iter().filter(is_unreachable).count() as i64);
        metrics::REGIONS_DOWN.set(found.down.count as i64);
        metrics::REGIONS_LACKING.set(found.lacking.count as i64);
        let repair = repair_progress(&handle).await.unwrap_or_default();
        metrics::REPAIR_REGIONS.set(repair.regions as i64);
        metrics::REPAIR_BLOCKED_REGIONS.set(repair.regions_blocked as i64);
        metrics::REPAIR_BYTES.set(repair.bytes as i64);
        metrics::REPAIR_SECONDS.set(repair.seconds_left.unwrap_or(0) as i64);
        states = stores.iter().map(|view| (view.store.id, log_change(view, &states))).collect();
        let pause = PAUSE_MAX.min(PAUSE_PER_PAGE * (found.boundaries.len() as u32 + 1));
        {
            let mut latest = latest.lock();
            found.down.is_lasting = latest.down.count > 0;
            found.lacking.is_lasting = latest.lacking.count > 0;
            *latest = found;
        }
        runtime::sleep(pause).await;
    }
}

/// Returns the state of the links between stores. Fails on a follower.
pub async fn links(handle: &Handle) -> Result<LinkReport, pd::Error> {
    match ask(handle, ClusterRequest::Links).await? {
        Reply::Links(report) => Ok(report),
        other => unreachable!("unexpected reply type: {other:?}"),
    }
}

/// Returns what is left to repair. Fails on a follower.
pub async fn repair_progress(handle: &Handle) -> Result<RepairProgress, pd::Error> {
    match ask(handle, ClusterRequest::RepairProgress).await? {
        Reply::RepairProgress(progress) => Ok(progress),
        other => unreachable!("unexpected reply type: {other:?}"),
    }
}

/// Returns the state of a store, and logs it if it differs from the previous survey.
fn log_change(view: &StoreView, previous: &BTreeMap<u64, &str>) -> &'static str {
    let (kind, is_fault, message) = match (view.store.state(), view.liveness) {
        (StoreState::Tombstone, _) => ("store_removed", false, "store was removed"),
        (_, Liveness::Disconnected) => ("store_disconnected", true, "store is down: it has stopped sending heartbeats"),
        (_, Liveness::Down) => (
            "store_down",
            true,
            "store is still down: its replicas will be recreated elsewhere",
        ),
        (StoreState::Offline, _) => ("store_offline", false, "store is draining"),
        (StoreState::Up, _) => ("store_up", false, "store is up"),
    };
    let (store_id, address) = (view.store.id, &view.store.address);
    // A new leader assumes that every store is up, which is not an event.
    if !previous.is_empty() && previous.get(&store_id) != Some(&kind) && events::count(kind) {
        if is_fault {
            warn!(store_id, address, "{message}")
        } else {
            info!(store_id, address, "{message}")
        }
    }
    kind
}

/// Fails on a follower, and until the cluster is bootstrapped.
async fn survey(handle: &Handle, healthy: &mut Option<Healthy>) -> Result<(Vec<StoreView>, Survey), pd::Error> {
    let previous = healthy.take();
    let stores = match ask(handle, ClusterRequest::AllStores).await? {
        Reply::Stores(stores) => stores,
        other => unreachable!("unexpected reply type: {other:?}"),
    };
    let scheduling = convert::scheduling(ask(handle, ClusterRequest::Scheduling).await?).scheduling;
    let condition = |view: &StoreView| {
        let counts = [view.load.regions, view.load.leaders, view.load.pending];
        (view.store.state(), view.liveness, counts)
    };
    let conditions = Conditions {
        stores: stores.iter().map(condition).collect(),
        broken_links: links(handle).await?.confirmed,
        scheduling: scheduling.unwrap_or_default(),
    };
    *healthy = previous.filter(|previous| previous.conditions == conditions && MonoTime::now() < previous.valid_until);
    if let Some(healthy) = healthy {
        return Ok((stores, healthy.survey.clone()));
    }
    let mut found = Survey {
        zones: ZoneSurvey::new(
            &stores,
            &conditions.scheduling.location_labels,
            conditions.broken_links.clone(),
        ),
        ..Survey::default()
    };
    let mut next = Some(Bytes::new());
    while let Some(start) = next {
        let report = match ask(handle, ClusterRequest::CheckRules { start, limit: PAGE }).await? {
            Reply::RulesChecked(report) => report,
            other => unreachable!("unexpected reply type: {other:?}"),
        };
        for (region, fault) in report.faults {
            match fault {
                Fault::NoMajority | Fault::Partitioned | Fault::Unreported { .. } => found.down.add(region, fault),
                Fault::MissingPeer { .. } | Fault::Lags { .. } => found.lacking.add(region, fault),
                // These regions are available and fully replicated.
                Fault::SpansRuleBoundary | Fault::SurplusPeer { .. } | Fault::Learner | Fault::Leader { .. } => {}
            }
        }
        found.boundaries.extend(report.next.clone());
        next = report.next;
    }
    let all = Walk::new(handle.clone(), Bytes::new(), Bytes::new());
    all.for_each(|info| {
        found.closed += usize::from(info.region.is_in_flashback);
        found.zones.add(info);
    })
    .await?;
    *healthy = (found.down.count + found.lacking.count + found.closed == 0).then(|| Healthy {
        survey: found.clone(),
        conditions,
        valid_until: MonoTime::now() + VALID_PER_PAGE * found.boundaries.len() as u32,
    });
    Ok((stores, found))
}
