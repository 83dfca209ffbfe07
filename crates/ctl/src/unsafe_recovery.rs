//! `unsafe-recover`: recovers regions that have lost a majority of their voters or have forked, in a running cluster.
//!
//! The command queries every surviving store, makes a plan, and sends it to the stores. It keeps no state, so it can be
//! interrupted and repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use base::{MonoTime, RegionId, StoreId};
use client::{Pd, RawClient};
use futures::StreamExt;
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_rescue::rescue_client::RescueClient;
use proto::ferrite_rescue::{DigestRequest, GoOnRequest, ReportRequest, ResolveForkRequest};
use proto::metapb::{Region, Store, StoreState};
use raftstore::offline::Facts;
use raftstore::offline::wire::from_wire;
use raftstore::region;
use raftstore::region::quarantine::Quarantine;
use raftstore::unsafe_recovery::{Plan, Quarantines, RecoveryStep, Step};
use tonic::transport::Channel;

use super::offline::recover::{Loss, print_notes};
use super::output::Output;
use super::schedule;

/// The interval between queries of the stores.
const PAUSE: Duration = Duration::from_millis(500);
/// How long the command retries without progress. A region may first have to notice that its leader is gone.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of one request when the recovery runs inside PD.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const PROBES_IN_FLIGHT: usize = 16;

/// Recover regions that have permanently lost a majority of their replicas or have forked, while the other stores run.
///
/// Each region continues from the surviving replica with the most recent log. Writes that only the lost stores had are lost.
/// A replica on a rolled-back disk counts as lost, but can still be the one with the most recent log.
/// After a fork, a side is discarded only if it has no writes of its own, or if --keep-stores chooses another.
/// Prints the plan; --yes applies it and removes the lost stores. See docs/operate/recover.md.
#[derive(Debug, clap::Args)]
pub struct UnsafeRecoverArgs {
    #[command(flatten)]
    loss: Loss,
}

/// Runs the command. Returns true if nothing is left to do.
pub async fn run(
    client: &RawClient,
    out: &mut Output<impl Write>,
    args: &UnsafeRecoverArgs,
    time: Duration,
) -> anyhow::Result<bool> {
    let work = Work {
        client,
        loss: &args.loss,
        time,
        progress: &|line| eprintln!("{line}"),
    };
    let (first, _) = work.plan().await?;
    if !args.loss.show(&first, out)? {
        return Ok(!args.loss.yes);
    }
    if let Some(warning) = removal_warning(&args.loss) {
        eprintln!("{warning}");
    }
    if !args.loss.yes {
        eprintln!("nothing was changed: pass --yes to confirm");
        return Ok(true);
    }
    work.remove_lost().await?;
    let left = work.recover().await?;
    print_notes(&left, out.form);
    let remainder = remainder(&left);
    match &remainder {
        Some(remainder) => eprintln!("unfinished: {remainder}"),
        None => eprintln!("done: PD restores the number of replicas once there are enough stores"),
    }
    Ok(remainder.is_none())
}

/// Describes what [`Work::recover`] has left to do.
fn remainder(left: &Plan) -> Option<String> {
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

/// The stores are removed even if the plan has no step.
fn removal_warning(loss: &Loss) -> Option<String> {
    let stores: Vec<String> = loss.stores().iter().map(ToString::to_string).collect();
    let ids = stores.join(",");
    (!stores.is_empty()).then(|| format!("--yes removes the listed stores ({ids}): they can never rejoin, even with their data"))
}

/// Does what `unsafe-recover --yes` does, for `pd-ctl unsafe remove-failed-stores`. If `lost` is empty, the lost stores are those
/// that have replicas, but that PD does not know or has removed.
pub async fn remove_failed_stores(
    client: &RawClient,
    mut lost: Vec<u64>,
    progress: &(dyn Fn(String) + Sync),
) -> anyhow::Result<()> {
    let time = REQUEST_TIMEOUT;
    let are_detected = lost.is_empty();
    if are_detected {
        lost = unlisted_stores(client, time).await?;
    }
    progress(format!("the failed stores are {lost:?}"));
    if lost.is_empty() {
        return Ok(());
    }
    let work = Work {
        client,
        loss: &Loss::confirmed(lost),
        time,
        progress,
    };
    progress(format!(
        "{} regions have lost their majority",
        work.plan().await?.0.steps.len()
    ));
    if are_detected {
        for store in work.loss.stores() {
            schedule::change(client, Kind::LoseUnknownStore(store.0), time).await?;
        }
    } else {
        work.remove_lost().await?;
    }
    remainder(&work.recover().await?).map_or(Ok(()), |remainder| bail!(remainder))
}

async fn unlisted_stores(client: &RawClient, time: Duration) -> anyhow::Result<Vec<u64>> {
    let (listed, mut named) = (client.pd().stores(true).await?, BTreeSet::new());
    for store in &listed {
        let facts = report(client.pd(), store, time).await;
        let (facts, _) = facts.with_context(|| format!("store {} does not respond: start it, or name it as failed", store.id))?;
        named.extend(facts.iter().flat_map(|facts| &facts.known.peers).map(|peer| peer.store_id));
    }
    named.retain(|id| listed.iter().all(|store| store.id != *id));
    Ok(named.into_iter().collect())
}

/// Connects to a store's recovery service.
pub async fn dial(pd: &Pd, store: &Store) -> anyhow::Result<RescueClient<Channel>> {
    let dialer = pd.dialer();
    let endpoint = dialer.endpoint(&store.address)?.connect_timeout(super::CONNECT_TIMEOUT);
    Ok(RescueClient::new(dialer.connect(endpoint).await?))
}

/// Returns the state of all replicas on a store, and its quarantine.
pub async fn report(pd: &Pd, store: &Store, time: Duration) -> anyhow::Result<(Vec<Facts>, Quarantine)> {
    let mut link = dial(pd, store).await?;
    let (cluster_id, mut facts, mut after_region) = (pd.cluster_id(), Vec::<Facts>::new(), 0);
    loop {
        let request = ReportRequest {
            cluster_id,
            after_region,
        };
        let answer = tokio::time::timeout(time, link.report(request)).await??.into_inner();
        if answer.store_id != store.id {
            bail!("store {} responded at its address", answer.store_id);
        }
        facts.extend(answer.regions.into_iter().map(|one| from_wire(StoreId(store.id), one)));
        match facts.last().map(|last| last.region.id).filter(|&last| last > after_region) {
            Some(last) => after_region = last,
            None => return Ok((facts, Quarantine(answer.quarantine))),
        }
    }
}

struct Work<'a> {
    client: &'a RawClient,
    loss: &'a Loss,
    time: Duration,
    /// Receives a line for each change.
    progress: &'a (dyn Fn(String) + Sync),
}

impl Work<'_> {
    /// Removes the lost stores permanently. A store that is already removed is not an error.
    async fn remove_lost(&self) -> anyhow::Result<()> {
        let known = self.client.pd().stores(false).await?;
        for store in self.loss.stores() {
            let known = known.iter().find(|one| one.id == store.0);
            let known = known.with_context(|| format!("store {store} does not exist"))?;
            if known.state() != StoreState::Tombstone {
                let removed = schedule::change(self.client, Kind::LoseStore(store.0), self.time).await;
                removed.with_context(|| format!("remove store {store}"))?;
                (self.progress)(format!("store {store} is removed"));
            }
        }
        Ok(())
    }

    /// Makes a plan from the reports of all surviving stores.
    async fn plan(&self) -> anyhow::Result<(Plan, Quarantines)> {
        let lost = self.loss.stores();
        let all = self.client.pd().stores(true).await?;
        let (mut stores, mut quarantines) = (Vec::new(), Quarantines::new());
        for store in all.iter().filter(|store| !lost.contains(&StoreId(store.id))) {
            let id = store.id;
            let facts = report(self.client.pd(), store, self.time).await;
            let (facts, quarantine) =
                facts.with_context(|| format!("store {id} does not respond: start it, or add it to --lost-stores"))?;
            stores.push((StoreId(id), facts));
            if quarantine != Quarantine::default() {
                quarantines.insert(StoreId(id), quarantine);
            }
        }
        Ok((self.loss.plan(&stores, &quarantines)?, quarantines))
    }

    /// Plans and executes steps until none is left or none makes progress. Returns the last plan, whose `recovered` has only
    /// the regions that have not committed an entry since.
    async fn recover(&self) -> anyhow::Result<Plan> {
        let (mut last_progress, mut seen, mut committed) = (MonoTime::now(), BTreeSet::new(), BTreeSet::new());
        loop {
            let (mut plan, quarantines) = self.plan().await?;
            let (round, stores) = (plan.next_round(&self.loss.keep()), self.client.pd().stores(true).await?);
            let (mut rejections, before) = (BTreeMap::new(), seen.len() + committed.len());
            for step in &round {
                let (id, store) = (step.best.id(), step.best.store);
                let outcome = self.order(find(&stores, store.0)?, step, &quarantines).await?;
                let is_new = seen.insert((id, store, outcome.clone()));
                match outcome {
                    Ok(done) if is_new => (self.progress)(format!("region {id} on store {store}: {done}")),
                    Ok(_) => {}
                    Err(reason) => drop(rejections.insert(id, reason)),
                }
            }
            if plan.is_finished() {
                plan.recovered.retain(|region| !committed.contains(&region.id));
                let probes = Vec::from_iter(plan.recovered.iter().map(|region| self.probe(region, &stores)));
                let outcomes: Vec<_> = futures::stream::iter(probes).buffered(PROBES_IN_FLIGHT).collect().await;
                for (region, outcome) in plan.recovered.iter().zip(outcomes) {
                    match outcome {
                        Ok(()) => committed.extend([region.id]),
                        Err(error) => drop(rejections.insert(RegionId(region.id), format!("{error:#}"))),
                    }
                }
                plan.recovered.retain(|region| !committed.contains(&region.id));
                if plan.recovered.is_empty() {
                    return Ok(plan);
                }
            }
            if seen.len() + committed.len() > before {
                last_progress = MonoTime::now();
            }
            let is_hopeless = !round.is_empty() && round.iter().all(|step| step.order().is_err());
            let timeout = if is_hopeless { RETRY_TIMEOUT / 12 } else { RETRY_TIMEOUT };
            if MonoTime::now().since(last_progress) >= timeout {
                for (region, reason) in &rejections {
                    (self.progress)(format!("region {region}: {reason}"));
                }
                return Ok(plan);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Commits an entry that changes no data, through the leader to which PD sends clients.
    async fn probe(&self, recovered: &Region, stores: &[Store]) -> anyhow::Result<()> {
        let pd = self.client.pd();
        let routed = pd.region_by_id(RegionId(recovered.id)).await?;
        let is_current = |known: &Region| region::epoch(known).version >= region::epoch(recovered).version;
        let leader = routed.leader.filter(|_| routed.region.as_ref().is_some_and(is_current));
        let mut link = dial(pd, find(stores, leader.context("PD does not know its leader")?.store_id)?).await?;
        let request = DigestRequest {
            cluster_id: pd.cluster_id(),
            region_id: recovered.id,
            number: net::random_id(),
            begins: true,
            safe_point: 0,
            is_probe: true,
        };
        let refused = tokio::time::timeout(REQUEST_TIMEOUT, link.digest(request))
            .await??
            .into_inner()
            .refused;
        ensure!(refused.is_empty(), refused);
        Ok(())
    }

    /// Sends a step to its store. Returns what the replica has done, or the reason for a rejection.
    async fn order(&self, store: &Store, step: &Step, quarantines: &Quarantines) -> anyhow::Result<Result<&'static str, String>> {
        let (cluster_id, region_id) = (self.client.pd().cluster_id(), step.best.region.id);
        let resolve = |discards| ResolveForkRequest {
            cluster_id,
            region_id,
            discards,
        };
        let go_on = |above, rolls_back| GoOnRequest {
            cluster_id,
            region_id,
            lost_stores: self.loss.lost_stores.clone(),
            above,
            rolls_back,
            quarantines: quarantines
                .iter()
                .map(|(store, quarantine)| (store.0, quarantine.0))
                .collect(),
        };
        let mut link = dial(self.client.pd(), store).await?;
        let (answer, done) = match step.order() {
            Err(reason) => return Ok(Err(reason.to_owned())),
            Ok(RecoveryStep::ApplyLog) => (link.go_on(go_on(None, false)).await, "applies its log"),
            Ok(RecoveryStep::OnlyVoter { above, rolls_back }) => {
                (link.go_on(go_on(Some(above), rolls_back)).await, "is the only voter")
            }
            Ok(RecoveryStep::Stop) => (link.resolve_fork(resolve(false)).await, "has stopped"),
            Ok(RecoveryStep::Discard) => (link.resolve_fork(resolve(true)).await, "is discarded"),
        };
        let advice = || {
            format!(
                "store {} has failed a step; start or upgrade it, and repeat the command",
                store.id
            )
        };
        let refused = answer.with_context(advice)?.into_inner().refused;
        Ok(if refused.is_empty() { Ok(done) } else { Err(refused) })
    }
}

fn find(stores: &[Store], id: u64) -> anyhow::Result<&Store> {
    stores
        .iter()
        .find(|store| store.id == id)
        .with_context(|| format!("store {id} was removed"))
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

    #[test]
    fn the_plan_warns_that_lost_stores_cannot_rejoin() {
        let warning = removal_warning(&Loss::confirmed(vec![5, 4])).unwrap();
        assert!(warning.contains("(4,5): they can never rejoin"), "{warning}");
        assert_eq!(removal_warning(&Loss::confirmed(Vec::new())), None);
    }
}
