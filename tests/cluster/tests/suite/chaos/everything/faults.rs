//! Carries out the rounds of a plan, and records when each fault began and ended.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::plan::{Active, Fault, PD, Plan, Round};
use super::testbed::Testbed;
use super::{AFTEREFFECTS, FIRST_FAULTS, Run, damage, flood, links, problems};

/// How often the disks are filled again, and the processes are checked.
const TICK: Duration = Duration::from_millis(200);
/// A rollback is only certain to be noticed if the store has reported its progress since the copy, which it does every 10 s.
const COPY_AGE: Duration = Duration::from_secs(20);
/// A status that is still healthy after this long cannot predate the round.
const STABLE_FOR: Duration = Duration::from_secs(6);
/// The time that a loaded machine gets on top of the manual's 15 s, before the status must name a lasting fault.
const REPORT_GRACE: Duration = Duration::from_secs(10);

pub struct Faults {
    pub testbed: Testbed,
    /// What has happened, in the time format of the servers' logs.
    pub timeline: Vec<String>,
    plan: Plan,
    /// Separate from the plan's, because the number of draws depends on the stores' files.
    random: StdRng,
    /// Draws the broken links.
    links_random: StdRng,
    /// The packets that each active fault drops.
    lost_packets: BTreeMap<(usize, Fault), Vec<String>>,
}

impl Faults {
    pub fn new(testbed: Testbed, seed: u64) -> Faults {
        Faults {
            plan: Plan::new(seed, testbed.shape, testbed.supported()),
            testbed,
            timeline: Vec::new(),
            random: StdRng::seed_from_u64(!seed),
            links_random: StdRng::seed_from_u64(seed.rotate_left(32)),
            lost_packets: BTreeMap::new(),
        }
    }

    /// Injects rounds for the duration of a campaign, or else the short round. All faults are healed afterwards.
    pub async fn inject(&mut self, run: &Run, campaign: Option<Duration>) -> Result<()> {
        run.availability.lock().on_majority(MonoTime::now());
        let Some(duration) = campaign else {
            let round = self.plan.short_round();
            return self.inject_round(run, &round).await;
        };
        if let Ok(names) = std::env::var(FIRST_FAULTS) {
            let known = self.plan.begin_with(&names);
            known.with_context(|| format!("{FIRST_FAULTS}={names} names a fault that is unknown, or that needs root"))?;
        }
        let end = MonoTime::now() + duration;
        while MonoTime::now() < end {
            let round = self.plan.long_round();
            self.inject_round(run, &round).await?;
            self.wait_for_recovery(run).await?;
        }
        Ok(())
    }

    async fn inject_round(&mut self, run: &Run, round: &Round) -> Result<()> {
        self.take_copies(round).await?;
        let absent = round.nodes_with(Fault::LongOutage);
        for node in &absent {
            flood::prepare(run, self.testbed.cluster.nodes[*node].store_id()).await?;
        }
        let mut corrupt = Vec::new();
        for node in round.nodes_with(Fault::BitFlip) {
            let sst = damage::flip_bit(&self.testbed.cluster.nodes[node], run, &mut self.random).await?;
            corrupt.push((node, sst));
        }

        if absent.is_empty() {
            self.inject_changes(run, round).await?;
        } else {
            tokio::try_join!(self.inject_changes(run, round), flood::write(run))?;
            for node in self.testbed.shape.store_nodes().filter(|node| !absent.contains(node)) {
                flood::wait_for_budget(&self.testbed.cluster.nodes[node]).await?;
            }
            self.change(run, &Active::new())?;
        }

        self.testbed.cluster.wait_until_ready()?;
        for (node, sst) in corrupt {
            let should_restart = self.random.random_ratio(1, 3);
            self.note(format!(
                "node {node}: repairing {}, with a kill: {should_restart}",
                sst.display()
            ));
            damage::wait_for_repair(&mut self.testbed.cluster.nodes[node], run, &sst, should_restart).await?;
        }
        Ok(())
    }

    /// Begins and ends the faults of a round at their times, but ends no long outage.
    async fn inject_changes(&mut self, run: &Run, round: &Round) -> Result<()> {
        let (start, mut alone_until, mut current) = (MonoTime::now(), round.alone_until(), Active::new());
        for (ms, mut active) in round.changes() {
            self.wait_until(start + Duration::from_millis(ms)).await?;
            if alone_until.take_if(|until| ms >= *until).is_some() && self.testbed.shape.has_majority(&current) {
                self.check_reported(run, &current).await?;
            }
            active.extend(current.iter().filter(|(_, fault)| *fault == Fault::LongOutage));
            self.change(run, &active)?;
            current = active;
        }
        Ok(())
    }

    async fn take_copies(&mut self, round: &Round) -> Result<()> {
        let mut aged = MonoTime::now();
        for node in round.nodes_with(Fault::OldCopy) {
            self.testbed.take_copy(node)?;
            self.note(format!("node {node}: copied its data"));
            aged = MonoTime::now() + COPY_AGE;
        }
        self.wait_until(aged).await
    }

    fn change(&mut self, run: &Run, active: &Active) -> Result<()> {
        let has_majority = self.testbed.shape.has_majority(active);
        if !has_majority {
            run.availability.lock().on_majority_lost();
        }
        let outage = if has_majority { "" } else { " (no healthy majority)" };
        self.note(format!("faults by node: {active:?}{outage}"));
        let lost_packets = self.update_lost_packets(run, active);
        let before = self.testbed.set_faults(active.clone(), &lost_packets)?;
        for _ in active.difference(&before) {
            run.record("fault");
        }
        if has_majority {
            run.availability.lock().on_majority(MonoTime::now());
        }
        Ok(())
    }

    /// Returns the packets that `active` drops. A fault keeps its links for as long as it lasts.
    fn update_lost_packets(&mut self, run: &Run, active: &Active) -> Vec<String> {
        let (shape, leader_url) = (self.testbed.shape, run.raw.pd().leader_url());
        let leads = |node: &usize| leader_url.ends_with(&self.testbed.cluster.nodes[*node].pd_addr.to_string());
        let pd_leader = shape.pd_nodes().find(leads).unwrap_or(PD);
        let mut before = std::mem::take(&mut self.lost_packets);
        for &(node, fault) in active {
            let packets = before.remove(&(node, fault)).unwrap_or_else(|| {
                let packets = links::lost_packets(shape, node, fault, pd_leader, &mut self.links_random);
                if matches!(fault, Fault::BrokenLinks | Fault::PdLeaderLink) {
                    self.note(format!("node {node}: {fault:?} drops {packets:?}"));
                }
                packets
            });
            self.lost_packets.insert((node, fault), packets);
        }
        self.lost_packets.values().flatten().cloned().collect()
    }

    /// Fails unless the status names each of these faults, which have been alone for a long time.
    async fn check_reported(&mut self, run: &Run, active: &Active) -> Result<()> {
        let deadline = MonoTime::now() + REPORT_GRACE;
        for code in active.iter().filter_map(|(_, fault)| fault.status_code()) {
            loop {
                let output = run.ctl(&["status"]).await?;
                if problems(&output).unwrap_or_default().iter().any(|found| found == code) {
                    break;
                }
                ensure!(MonoTime::now() < deadline, "the status does not report {code}: {output:?}");
                self.wait_until(MonoTime::now() + TICK).await?;
            }
        }
        Ok(())
    }

    /// Waits until the victims have recovered, so that the next round cannot damage a majority.
    async fn wait_for_recovery(&mut self, run: &Run) -> Result<()> {
        run.wait_until_healthy(&AFTEREFFECTS).await?;
        self.wait_until(MonoTime::now() + STABLE_FOR).await?;
        run.wait_until_healthy(&AFTEREFFECTS).await?;
        run.ctl_until_success(&["placement", "rule", "check"]).await?;
        self.note("the cluster has recovered".to_owned());
        Ok(())
    }

    async fn wait_until(&mut self, moment: MonoTime) -> Result<()> {
        while MonoTime::now() < moment {
            self.testbed.maintain()?;
            tokio::time::sleep(TICK.min(moment.since(MonoTime::now()))).await;
        }
        Ok(())
    }

    fn note(&mut self, event: String) {
        let line = format!("{:.3} {event}", jiff::Timestamp::now());
        eprintln!("{line}");
        self.timeline.push(line);
    }
}
