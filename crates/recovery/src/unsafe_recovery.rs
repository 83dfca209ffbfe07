//! [`Recovery`]: recovers regions that have lost a majority of their voters or have forked, in a running cluster.
//!
//! It queries every surviving store, makes a plan, and sends each store its steps in batches. All stores work at once. It keeps no
//! state, so it can be interrupted and repeated.

mod calls;
mod survivor;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use base::{RegionId, StoreId, runtime};
use client::Pd;
use futures::StreamExt;
use futures::future::{join_all, try_join_all};
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_rescue::rescue_client::RescueClient;
use proto::ferrite_rescue::{DigestRequest, GoOnAllRequest};
use proto::metapb::{Region, Store, StoreState};
use raftstore::offline::Facts;
use raftstore::region;
use raftstore::region::quarantine::Quarantine;
use raftstore::unsafe_recovery::{Plan, PlanError, Quarantines, Step, plan};
use tls::Channel;

use self::calls::{change_store, survey, within};
pub use self::calls::{dial, report};
use self::survivor::{Outcome, Survivor};

/// The interval between queries of the stores.
const PAUSE: Duration = Duration::from_millis(500);
/// How long the command retries without progress. A region may first have to notice that its leader is gone.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of one request when the recovery runs inside PD.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const PROBES_PER_STORE: usize = 16;

/// A connection to each store that is not removed.
type Links = BTreeMap<u64, RescueClient<Channel>>;

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("store {0} does not exist")]
    UnknownStore(u64),
    #[error("store {0} was removed")]
    RemovedStore(u64),
    #[error("store {0} responded at its address")]
    OtherStore(u64),
    #[error("store {store} does not respond: start it, or {advice}")]
    Silent {
        store: u64,
        advice: &'static str,
        source: Box<Error>,
    },
    #[error("store {0} is running, but has not reported its replicas; see its log, and repeat the command")]
    Unreported(u64, #[source] Box<Error>),
    #[error("remove store {0}")]
    NotRemoved(StoreId, #[source] Box<Error>),
    #[error("store {0} has failed a step; start it or see its log, and repeat the command")]
    Step(u64, #[source] Box<Error>),
    #[error("PD has no leader; see `ferrite ctl member`")]
    NoPdLeader,
    #[error("PD does not know its leader")]
    NoRegionLeader,
    #[error("{0}")]
    Rejected(String),
    #[error("{0}")]
    Unfinished(String),
    #[error("no response within {0:?}")]
    Timeout(Duration),
    #[error(transparent)]
    Plan(#[from] PlanError),
    #[error(transparent)]
    Rpc(#[from] tonic::Status),
    #[error(transparent)]
    Client(#[from] client::Error),
}

/// The lost stores and the operator's choices, for both offline and online recovery.
#[derive(Clone, Debug, Default)]
pub struct Loss {
    pub lost: BTreeSet<StoreId>,
    /// Where several sides of a fork have writes of their own, the side of the first of these stores is kept.
    pub keep: Vec<StoreId>,
    /// Pending merges are aborted even if the state of their target is unknown.
    pub gives_up_merges: bool,
    /// The regions to skip.
    pub leave_out: BTreeSet<u64>,
}

impl Loss {
    /// Makes a plan from the reports of the surviving stores.
    pub fn plan(&self, left: &[(StoreId, Vec<Facts>)], quarantines: &Quarantines) -> Result<Plan> {
        let mut plan = plan(left, &self.lost, quarantines, self.gives_up_merges)?;
        plan.steps.retain(|step| !self.leave_out.contains(&step.best.region.id));
        plan.forks
            .retain(|fork| !fork.replicas.iter().any(|facts| self.leave_out.contains(&facts.region.id)));
        plan.recovered.retain(|region| !self.leave_out.contains(&region.id));
        Ok(plan)
    }
}

pub enum Notice {
    FailedStores(Vec<u64>),
    /// This many regions have lost their majority.
    Planned(usize),
    Removed(StoreId),
    Stepped {
        region: RegionId,
        store: StoreId,
        done: &'static str,
    },
    GivenUp {
        region: RegionId,
        reason: String,
    },
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Notice::FailedStores(stores) => write!(f, "the failed stores are {stores:?}"),
            Notice::Planned(count) => write!(f, "{count} regions have lost their majority"),
            Notice::Removed(store) => write!(f, "store {store} is removed"),
            Notice::Stepped { region, store, done } => write!(f, "region {region} on store {store}: {done}"),
            Notice::GivenUp { region, reason } => write!(f, "region {region}: {reason}"),
        }
    }
}

pub struct Recovery<'a> {
    pub pd: &'a Pd,
    pub loss: &'a Loss,
    /// For each request.
    pub timeout: Duration,
    pub notify: &'a (dyn Fn(Notice) + Sync),
}

impl Recovery<'_> {
    /// Returns the plan, and changes nothing.
    pub async fn preview(&self) -> Result<Plan> {
        Ok(self.plan().await?.0)
    }

    /// Removes the lost stores and recovers the regions. Returns what is left to do; see [`remainder`].
    pub async fn run(&self) -> Result<Plan> {
        self.remove_lost().await?;
        self.recover().await
    }

    /// Removes the lost stores permanently. A store that is already removed is not an error.
    async fn remove_lost(&self) -> Result<()> {
        let known = self.pd.stores(false).await?;
        for &store in &self.loss.lost {
            let known = known.iter().find(|one| one.id == store.0);
            let known = known.ok_or(Error::UnknownStore(store.0))?;
            if known.state() != StoreState::Tombstone {
                let removed = change_store(self.pd, Kind::LoseStore(store.0), self.timeout).await;
                removed.map_err(|error| Error::NotRemoved(store, error.into()))?;
                (self.notify)(Notice::Removed(store));
            }
        }
        Ok(())
    }

    /// Makes a plan from the reports of all surviving stores.
    async fn plan(&self) -> Result<(Plan, Quarantines)> {
        let mut all = self.pd.stores(true).await?;
        all.retain(|store| !self.loss.lost.contains(&StoreId(store.id)));
        let reports = try_join_all(
            all.iter()
                .map(|store| survey(self.pd, store, self.timeout, "add it to --lost-stores")),
        );
        let (reports, mut stores, mut quarantines) = (reports.await?, Vec::new(), Quarantines::new());
        for (&Store { id, .. }, (facts, quarantine)) in all.iter().zip(reports) {
            stores.push((StoreId(id), facts));
            if quarantine != Quarantine::default() {
                quarantines.insert(StoreId(id), quarantine);
            }
        }
        Ok((self.loss.plan(&stores, &quarantines)?, quarantines))
    }

    /// Plans and executes steps until none is left or none makes progress. Returns the last plan, whose `recovered` has only
    /// the regions that have not committed an entry since.
    async fn recover(&self) -> Result<Plan> {
        let (mut last_progress, mut seen, mut committed) = (runtime::now(), BTreeSet::new(), BTreeSet::new());
        loop {
            let (mut plan, quarantines) = self.plan().await?;
            let (round, links) = (plan.next_round(&self.loss.keep), self.dial_all().await?);
            let (mut rejections, before) = (BTreeMap::new(), seen.len() + committed.len());
            for (step, outcome) in self.execute(&round, &links, &quarantines).await? {
                let (id, store) = (step.best.id(), step.best.store);
                let is_new = seen.insert((id, store, outcome.clone()));
                match outcome {
                    Ok(done) if is_new => (self.notify)(Notice::Stepped { region: id, store, done }),
                    Ok(_) => {}
                    Err(reason) => drop(rejections.insert(id, reason)),
                }
            }
            if plan.is_finished() {
                plan.recovered.retain(|region| !committed.contains(&region.id));
                let probes = Vec::from_iter(plan.recovered.iter().map(|region| self.probe(region, &links)));
                let outcomes: Vec<_> = futures::stream::iter(probes)
                    .buffered(PROBES_PER_STORE * links.len().max(1))
                    .collect()
                    .await;
                for (region, outcome) in plan.recovered.iter().zip(outcomes) {
                    match outcome {
                        Ok(()) => committed.extend([region.id]),
                        Err(error) => drop(rejections.insert(RegionId(region.id), base::log::chain(&error).to_string())),
                    }
                }
                plan.recovered.retain(|region| !committed.contains(&region.id));
                if plan.recovered.is_empty() {
                    return Ok(plan);
                }
            }
            if seen.len() + committed.len() > before {
                last_progress = runtime::now();
            }
            let is_hopeless = !round.is_empty() && round.iter().all(|step| step.order().is_err());
            let timeout = if is_hopeless { RETRY_TIMEOUT / 12 } else { RETRY_TIMEOUT };
            if runtime::now().since(last_progress) >= timeout {
                for (region, reason) in rejections {
                    (self.notify)(Notice::GivenUp { region, reason });
                }
                return Ok(plan);
            }
            runtime::sleep(PAUSE).await;
        }
    }

    /// Commits an entry that changes no data, through the leader to which PD sends clients.
    async fn probe(&self, recovered: &Region, links: &Links) -> Result<()> {
        let pd = self.pd;
        let routed = pd.region_by_id(RegionId(recovered.id)).await?;
        let is_current = |known: &Region| region::epoch(known).version >= region::epoch(recovered).version;
        let leader = routed.leader.filter(|_| routed.region.as_ref().is_some_and(is_current));
        let mut link = find(links, leader.ok_or(Error::NoRegionLeader)?.store_id)?;
        let request = DigestRequest {
            cluster_id: pd.cluster_id(),
            region_id: recovered.id,
            number: runtime::random().max(1),
            begins: true,
            safe_point: 0,
            is_probe: true,
        };
        let refused = within(REQUEST_TIMEOUT, link.digest(request)).await?.refused;
        if refused.is_empty() {
            Ok(())
        } else {
            Err(Error::Rejected(refused))
        }
    }

    async fn dial_all(&self) -> Result<Links> {
        let stores = self.pd.stores(true).await?;
        stores.iter().map(|store| Ok((store.id, dial(self.pd, store)?))).collect()
    }

    /// The steps of one round do not depend on each other.
    async fn execute<'s>(&self, round: &'s [Step], links: &Links, quarantines: &Quarantines) -> Result<Vec<(&'s Step, Outcome)>> {
        let common = &GoOnAllRequest {
            cluster_id: self.pd.cluster_id(),
            lost_stores: self.loss.lost.iter().map(|store| store.0).collect(),
            quarantines: quarantines
                .iter()
                .map(|(store, quarantine)| (store.0, quarantine.0))
                .collect(),
            steps: Vec::new(),
        };
        let mut by_store = BTreeMap::<u64, Vec<&Step>>::new();
        for step in round {
            by_store.entry(step.best.store.0).or_default().push(step);
        }
        let (stores, mut calls) = (Vec::from_iter(by_store.keys().copied()), Vec::new());
        for (store, steps) in by_store {
            let link = find(links, store)?;
            calls.push(Survivor { link, common }.execute(steps));
        }
        let mut outcomes = Vec::new();
        for (store, done) in stores.into_iter().zip(join_all(calls).await) {
            outcomes.extend(done.map_err(|error| Error::Step(store, error.into()))?);
        }
        Ok(outcomes)
    }
}

fn find(links: &Links, store: u64) -> Result<RescueClient<Channel>> {
    links.get(&store).cloned().ok_or(Error::RemovedStore(store))
}

/// Describes what [`Recovery::run`] has left to do.
pub fn remainder(left: &Plan) -> Option<String> {
    let parts = [
        (left.steps.len(), "regions were not recovered"),
        (left.forks.len(), "key ranges have forked; see `ferrite ctl unsafe-recover`"),
        (
            left.recovered.len(),
            "regions have not committed a write; see `ferrite ctl status`, and repeat the command",
        ),
        (
            left.holes.len(),
            "key ranges have no replica left; `ferrite ctl offline create-region` replaces them with empty regions",
        ),
    ];
    parts
        .iter()
        .find(|(count, _)| *count > 0)
        .map(|(count, what)| format!("{count} {what}"))
}

/// Runs a whole recovery for `pd-ctl unsafe remove-failed-stores`. If `lost` is empty, the lost stores are those that have
/// replicas, but that PD does not know or has removed.
pub async fn remove_failed_stores(pd: &Pd, mut lost: Vec<u64>, notify: &(dyn Fn(Notice) + Sync)) -> Result<()> {
    let (timeout, are_detected) = (REQUEST_TIMEOUT, lost.is_empty());
    if are_detected {
        lost = unlisted_stores(pd).await?;
    }
    notify(Notice::FailedStores(lost.clone()));
    if lost.is_empty() {
        return Ok(());
    }
    let loss = &Loss {
        lost: lost.into_iter().map(StoreId).collect(),
        ..Loss::default()
    };
    let recovery = Recovery {
        pd,
        loss,
        timeout,
        notify,
    };
    notify(Notice::Planned(recovery.preview().await?.steps.len()));
    if are_detected {
        for store in &loss.lost {
            change_store(pd, Kind::LoseUnknownStore(store.0), timeout).await?;
        }
    } else {
        recovery.remove_lost().await?;
    }
    remainder(&recovery.recover().await?).map_or(Ok(()), |remainder| Err(Error::Unfinished(remainder)))
}

async fn unlisted_stores(pd: &Pd) -> Result<Vec<u64>> {
    let (listed, mut named) = (pd.stores(true).await?, BTreeSet::new());
    let reports = try_join_all(
        listed
            .iter()
            .map(|store| survey(pd, store, REQUEST_TIMEOUT, "name it as failed")),
    );
    for (facts, _) in reports.await? {
        named.extend(facts.iter().flat_map(|facts| &facts.known.peers).map(|peer| peer.store_id));
    }
    named.retain(|id| listed.iter().all(|store| store.id != *id));
    Ok(named.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_without_a_replica_or_a_commit_is_not_done() {
        let mut left = Plan::default();
        assert_eq!(remainder(&left), None);
        left.holes.push(Default::default());
        assert!(remainder(&left).unwrap().contains("no replica left"));
        left.recovered.push(Region::default());
        assert!(remainder(&left).unwrap().contains("not committed"));
    }
}
