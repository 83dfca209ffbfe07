//! `unsafe-recover`: recovers regions that have lost a majority of their voters, in a running cluster.
//!
//! The command queries every surviving store, makes a plan, and sends it to the stores. It keeps no state, so it can be
//! interrupted and repeated.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, bail};
use base::{MonoTime, RegionId, StoreId};
use client::RawClient;
use kv_server::unsafe_recovery::from_wire;
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_rescue::rescue_client::RescueClient;
use proto::ferrite_rescue::{GoOnRequest, ReportRequest};
use proto::metapb::{Store, StoreState};
use raftstore::offline::Facts;
use raftstore::unsafe_recovery::{Choice, Plan, Step};
use tonic::transport::Channel;

use super::offline::recover::{Loss, print_notes, row};
use super::output::Output;
use super::schedule;

/// The interval between queries of the stores.
const PAUSE: Duration = Duration::from_millis(500);
/// How long the command retries without progress. A region may first have to notice that its leader is gone.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Recover regions that have permanently lost a majority of their replicas, while the other stores run.
///
/// Each region continues from the surviving replica with the most recent log. Writes that only the lost stores had are lost.
/// Prints the plan; --yes applies it and removes the lost stores. See docs/how-to/recover.md.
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
    let work = Work { client, args, time };
    let first = work.plan().await?;
    out.table(first.steps.iter().map(|step| row(step, out.form)).collect())?;
    print_notes(&first, out.form);
    if !args.loss.yes {
        eprintln!("nothing was changed: pass --yes to confirm");
        return Ok(true);
    }
    work.remove_lost().await?;
    let (mut news, mut rejections) = (MonoTime::now(), BTreeMap::new());
    loop {
        let plan = work.plan().await?;
        if plan.steps.is_empty() {
            print_notes(&plan, out.form);
            eprintln!("done: PD restores the number of replicas once there are enough stores");
            return Ok(plan.holes.is_empty());
        }
        if work.execute(&plan, &mut rejections).await? {
            news = MonoTime::now();
        }
        let is_hopeless = plan.steps.iter().all(|step| matches!(step.choice, Choice::Rejected(_)));
        let patience = if is_hopeless { RETRY_TIMEOUT / 12 } else { RETRY_TIMEOUT };
        if MonoTime::now().since(news) >= patience {
            rejections
                .iter()
                .for_each(|(region, reason)| eprintln!("region {region}: {reason}"));
            eprintln!("{} regions are left unchanged", plan.steps.len());
            return Ok(false);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Connects to a store's recovery service.
pub async fn dial(client: &RawClient, store: &Store) -> anyhow::Result<RescueClient<Channel>> {
    let dialer = client.pd().dialer();
    let endpoint = dialer.endpoint(&store.address)?.connect_timeout(super::CONNECT_TIMEOUT);
    Ok(RescueClient::new(dialer.connect(endpoint).await?))
}

struct Work<'a> {
    client: &'a RawClient,
    args: &'a UnsafeRecoverArgs,
    time: Duration,
}

impl Work<'_> {
    /// Removes the lost stores permanently. A store that is already removed is not an error.
    async fn remove_lost(&self) -> anyhow::Result<()> {
        let known = self.client.pd().stores(false).await?;
        for store in self.args.loss.stores() {
            let known = known.iter().find(|one| one.id == store.0);
            let known = known.with_context(|| format!("store {store} does not exist"))?;
            if known.state() != StoreState::Tombstone {
                let removed = schedule::change(self.client, Kind::LoseStore(store.0), self.time).await;
                removed.with_context(|| format!("remove store {store}"))?;
                eprintln!("store {store} is removed");
            }
        }
        Ok(())
    }

    /// Makes a plan from the reports of all surviving stores.
    async fn plan(&self) -> anyhow::Result<Plan> {
        let lost = self.args.loss.stores();
        let all = self.client.pd().stores(true).await?;
        let mut stores = Vec::new();
        for store in all.iter().filter(|store| !lost.contains(&StoreId(store.id))) {
            let id = store.id;
            let facts = self.report(store).await;
            let facts = facts.with_context(|| format!("store {id} does not respond: start it, or add it to --lost-stores"))?;
            stores.push((StoreId(id), facts));
        }
        self.args.loss.plan(&stores)
    }

    async fn report(&self, store: &Store) -> anyhow::Result<Vec<Facts>> {
        let mut link = dial(self.client, store).await?;
        let (cluster_id, mut facts, mut after_region) = (self.client.pd().cluster_id(), Vec::new(), 0);
        loop {
            let request = ReportRequest {
                cluster_id,
                after_region,
            };
            let answer = tokio::time::timeout(self.time, link.report(request)).await??.into_inner();
            if answer.store_id != store.id {
                bail!("store {} responded at its address", answer.store_id);
            }
            let page = answer.regions.into_iter().map(|one| from_wire(StoreId(store.id), one));
            facts.extend(page);
            match facts
                .last()
                .map(|last: &Facts| last.region.id)
                .filter(|&last| last > after_region)
            {
                Some(last) => after_region = last,
                None => return Ok(facts),
            }
        }
    }

    /// Sends the steps of a plan. Returns true if anything has changed. Each rejection is printed once, and recorded in
    /// `rejections`.
    async fn execute(&self, plan: &Plan, rejections: &mut BTreeMap<RegionId, String>) -> anyhow::Result<bool> {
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
                    self.order(store, step).await?
                }
            };
            match outcome {
                Ok(done) => {
                    eprintln!("region {id} on store {}: {done}", step.best.store);
                    rejections.remove(&id);
                    is_new = true;
                }
                Err(reason) => is_new |= rejections.insert(id, reason.clone()).as_ref() != Some(&reason),
            }
        }
        Ok(is_new)
    }

    async fn order(&self, store: &Store, step: &Step) -> anyhow::Result<Result<&'static str, String>> {
        let (above, rolls_back, done) = match step.choice {
            Choice::OnlyVoter { above, rolls_back, .. } => (Some(above), rolls_back, "is the only voter"),
            _ => (None, false, "applies its log"),
        };
        let request = GoOnRequest {
            cluster_id: self.client.pd().cluster_id(),
            region_id: step.best.region.id,
            lost_stores: self.args.loss.lost_stores.clone(),
            above,
            rolls_back,
        };
        let refused = dial(self.client, store).await?.go_on(request).await?.into_inner().refused;
        Ok(if refused.is_empty() { Ok(done) } else { Err(refused) })
    }
}
