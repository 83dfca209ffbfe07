//! `unsafe-recover`: recovers regions that have lost a majority of their voters, in a running cluster.
//!
//! The command queries every surviving store, makes a plan, and sends it to the stores. It keeps no state, so it can be
//! interrupted and repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use base::{MonoTime, RegionId, StoreId};
use client::RawClient;
use kv_server::service::unsafe_recovery::from_wire;
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_rescue::rescue_client::RescueClient;
use proto::ferrite_rescue::{GoOnRequest, ReportRequest};
use proto::metapb::{Store, StoreState};
use raftstore::offline::Facts;
use raftstore::region::quarantine::Quarantine;
use raftstore::unsafe_recovery::{Choice, Plan, Quarantines, Step};
use tonic::transport::Channel;

use super::offline::recover::{Loss, print_notes, row};
use super::output::Output;
use super::schedule;

/// The interval between queries of the stores.
const PAUSE: Duration = Duration::from_millis(500);
/// How long the command retries without progress. A region may first have to notice that its leader is gone.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of one request when the recovery runs inside PD.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Recover regions that have permanently lost a majority of their replicas, while the other stores run.
///
/// Each region continues from the surviving replica with the most recent log. Writes that only the lost stores had are lost.
/// A replica on a rolled-back disk counts as lost, but can still be the one with the most recent log.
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
    out.table(first.steps.iter().map(|step| row(step, out.form)).collect())?;
    print_notes(&first, out.form);
    if let Some(warning) = removal_warning(&args.loss) {
        eprintln!("{warning}");
    }
    if !args.loss.yes {
        eprintln!("nothing was changed: pass --yes to confirm");
        return Ok(true);
    }
    work.remove_lost().await?;
    let left = work.recover().await?;
    if left.steps.is_empty() {
        print_notes(&left, out.form);
        eprintln!("done: PD restores the number of replicas once there are enough stores");
    }
    Ok(left.steps.is_empty() && left.holes.is_empty())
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
    let left = work.recover().await?;
    ensure!(left.steps.is_empty(), "{} regions were not recovered", left.steps.len());
    ensure!(
        left.holes.is_empty(),
        "{} key ranges have no replica left; `ferrite ctl offline create-region` replaces them with empty regions",
        left.holes.len()
    );
    Ok(())
}

async fn unlisted_stores(client: &RawClient, time: Duration) -> anyhow::Result<Vec<u64>> {
    let (listed, mut named) = (client.pd().stores(true).await?, BTreeSet::new());
    for store in &listed {
        let facts = report(client, store, time).await;
        let (facts, _) = facts.with_context(|| format!("store {} does not respond: start it, or name it as failed", store.id))?;
        named.extend(facts.iter().flat_map(|facts| &facts.known.peers).map(|peer| peer.store_id));
    }
    named.retain(|id| listed.iter().all(|store| store.id != *id));
    Ok(named.into_iter().collect())
}

/// Connects to a store's recovery service.
pub async fn dial(client: &RawClient, store: &Store) -> anyhow::Result<RescueClient<Channel>> {
    let dialer = client.pd().dialer();
    let endpoint = dialer.endpoint(&store.address)?.connect_timeout(super::CONNECT_TIMEOUT);
    Ok(RescueClient::new(dialer.connect(endpoint).await?))
}

/// Returns the state of all replicas on a store, and its quarantine.
async fn report(client: &RawClient, store: &Store, time: Duration) -> anyhow::Result<(Vec<Facts>, Quarantine)> {
    let mut link = dial(client, store).await?;
    let (cluster_id, mut facts, mut after_region) = (client.pd().cluster_id(), Vec::<Facts>::new(), 0);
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
            let facts = report(self.client, store, self.time).await;
            let (facts, quarantine) =
                facts.with_context(|| format!("store {id} does not respond: start it, or add it to --lost-stores"))?;
            stores.push((StoreId(id), facts));
            if quarantine != Quarantine::default() {
                quarantines.insert(StoreId(id), quarantine);
            }
        }
        Ok((self.loss.plan(&stores, &quarantines)?, quarantines))
    }

    /// Plans and executes steps until none is left or none makes progress. Returns the last plan.
    async fn recover(&self) -> anyhow::Result<Plan> {
        let (mut last_progress, mut rejections) = (MonoTime::now(), BTreeMap::new());
        loop {
            let (plan, quarantines) = self.plan().await?;
            if plan.steps.is_empty() {
                return Ok(plan);
            }
            if self.execute(&plan, &quarantines, &mut rejections).await? {
                last_progress = MonoTime::now();
            }
            let is_hopeless = plan.steps.iter().all(|step| matches!(step.choice, Choice::Rejected(_)));
            let timeout = if is_hopeless { RETRY_TIMEOUT / 12 } else { RETRY_TIMEOUT };
            if MonoTime::now().since(last_progress) >= timeout {
                for (region, reason) in &rejections {
                    (self.progress)(format!("region {region}: {reason}"));
                }
                (self.progress)(format!("{} regions are left unchanged", plan.steps.len()));
                return Ok(plan);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Sends the steps of a plan. Returns true if anything has changed. Each rejection is printed once, and recorded in
    /// `rejections`.
    async fn execute(
        &self,
        plan: &Plan,
        quarantines: &Quarantines,
        rejections: &mut BTreeMap<RegionId, String>,
    ) -> anyhow::Result<bool> {
        let all = self.client.pd().stores(true).await?;
        let waits = plan.steps.iter().any(|step| matches!(step.choice, Choice::ApplyLog { .. }));
        let mut is_new = false;
        for step in &plan.steps {
            let id = step.best.id();
            let outcome = match &step.choice {
                Choice::Rejected(reason) => Err(reason.clone()),
                // A log may contain a split, so the regions' ranges are known only after all logs are applied.
                Choice::OnlyVoter { .. } if waits => continue,
                Choice::ApplyLog { store } | Choice::OnlyVoter { store, .. } => {
                    let store = all
                        .iter()
                        .find(|one| one.id == store.0)
                        .context("a store disappeared during recovery")?;
                    self.order(store, step, quarantines).await?
                }
            };
            match outcome {
                Ok(done) => {
                    (self.progress)(format!("region {id} on store {}: {done}", step.best.store));
                    rejections.remove(&id);
                    is_new = true;
                }
                Err(reason) => is_new |= rejections.insert(id, reason.clone()).as_ref() != Some(&reason),
            }
        }
        Ok(is_new)
    }

    async fn order(&self, store: &Store, step: &Step, quarantines: &Quarantines) -> anyhow::Result<Result<&'static str, String>> {
        let (above, rolls_back, done) = match step.choice {
            Choice::OnlyVoter { above, rolls_back, .. } => (Some(above), rolls_back, "is the only voter"),
            _ => (None, false, "applies its log"),
        };
        let request = GoOnRequest {
            cluster_id: self.client.pd().cluster_id(),
            region_id: step.best.region.id,
            lost_stores: self.loss.lost_stores.clone(),
            above,
            rolls_back,
            quarantines: quarantines
                .iter()
                .map(|(store, quarantine)| (store.0, quarantine.0))
                .collect(),
        };
        let refused = dial(self.client, store).await?.go_on(request).await?.into_inner().refused;
        Ok(if refused.is_empty() { Ok(done) } else { Err(refused) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plan_warns_that_lost_stores_cannot_rejoin() {
        let warning = removal_warning(&Loss::confirmed(vec![5, 4])).unwrap();
        assert!(warning.contains("(4,5): they can never rejoin"), "{warning}");
        assert_eq!(removal_warning(&Loss::confirmed(Vec::new())), None);
    }
}
