//! Recovery jobs on all of a cluster's data. The stores' share of most grows with that data, but the coordinator's must not.

use std::time::Duration;

use anyhow::{Result, ensure};
use base::MonoTime;
use client::TxnOptions;
use serde_json::Value;

use super::coordinator::Coordinator;
use super::counts::Counts;
use super::setup::{Subject, idle_key, row_key};
use crate::database::{Database, KEYSPACE, TIMEOUT, poll};

/// The commits that a standby or a schedule receives.
const COMMITS: u64 = 40;
/// Each check is a command, whose requests add to the counts.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// PD removes a store by force only after it has been silent for 20 s.
const SILENCE: Duration = Duration::from_secs(22);

fn directory(subject: &Subject) -> String {
    format!("./job-{}", subject.run)
}

pub async fn backup(subject: &Subject, name: &str) -> Result<Counts> {
    let line = format!("backup create --keyspace {KEYSPACE} --to {}/{name}", directory(subject));
    Coordinator::run(&subject.database, &line).await
}

pub async fn list(subject: &Subject) -> Result<Counts> {
    backup(subject, "full").await?;
    Coordinator::run(&subject.database, &format!("backup list {}", directory(subject))).await
}

pub async fn prune(subject: &Subject) -> Result<Counts> {
    backup(subject, "old").await?;
    backup(subject, "new").await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    let (database, directory) = (&subject.database, directory(subject));
    let counts = Coordinator::run(database, &format!("backup prune {directory} --keep 1s --yes")).await?;
    let left = database.ctl(&format!("backup list {directory} --json")).await?;
    ensure!(left.lines().count() == 1, "the prune has left {left}");
    Ok(counts)
}

pub async fn restore(subject: &Subject) -> Result<Counts> {
    backup(subject, "full").await?;
    Coordinator::run(
        &subject.database,
        &format!("restore --from {}/full --yes", directory(subject)),
    )
    .await
}

/// The log has one overwrite of each row.
pub async fn replay_log(subject: &Subject) -> Result<Counts> {
    let (database, directory) = (&subject.database, directory(subject));
    let line = format!("backup follow --txn --keyspace {KEYSPACE} --interval 1s --keep-history 60s --to {directory}");
    let mut follower = Coordinator::start(database.ctl_command(&line)?)?;
    follower.during(database, catch_up(database)).await?;
    subject.write_rows().await?;
    follower.during(database, catch_up(database)).await?;
    follower.stop().await?;
    Coordinator::run(database, &format!("restore --from {directory} --to-time latest --yes")).await
}

/// Measures an agent while its schedule takes, verifies and prunes its first two backups.
pub async fn schedule(subject: &Subject) -> Result<Counts> {
    let (database, name) = (&subject.database, format!("job-{}", subject.run));
    let mut agent = Coordinator::start(database.agent_command("vault")?)?;
    let work = async {
        let create = format!("backup schedule create {name} --keyspace {KEYSPACE} --to vault --every 1h --keep 14d");
        poll("the agent", TIMEOUT, async || database.ctl(&create).await).await?;
        for _ in 0..2 {
            commit(subject).await?;
            database.ctl(&format!("backup schedule run {name} --wait")).await?;
        }
        Ok(())
    };
    let counts = agent.during(database, work).await?;
    database.ctl(&format!("backup schedule remove {name} --yes")).await?;
    agent.stop().await?;
    Ok(counts)
}

/// Makes another keyspace a standby. Returns the counts of its first copy, and of following a few commits.
pub async fn standby(subject: &Subject) -> Result<[Counts; 2]> {
    let (database, target) = (&subject.database, format!("standby-{}", subject.run));
    database.ctl(&format!("keyspace create {target}")).await?;
    let source = format!("--from {} --from-keyspace {KEYSPACE}", database.pd_address());
    let mut follower = Coordinator::start(database.ctl_command(&format!("standby follow --txn {source} --keyspace {target}"))?)?;
    let copy = follower.during(database, catch_up(database)).await?;
    // The stores would otherwise compact the copy a few seconds later.
    database.ctl("data compact").await?;
    subject.wait_until_hibernated().await?;
    subject.wait_until_quiet().await?;
    let follow = async {
        commit(subject).await?;
        catch_up(database).await
    };
    let follow = follower.during(database, follow).await?;
    follower.stop().await?;
    Ok([copy, follow])
}

/// Loses two of the stores that have the idle regions. The cluster is of no use afterwards.
pub async fn recover_regions(subject: &mut Subject) -> Result<Counts> {
    let client = &subject.database.txn;
    let found = client.pd().region(client.border(idle_key(0))).await?;
    let lost = Vec::from_iter(
        found
            .region
            .unwrap_or_default()
            .peers
            .iter()
            .skip(1)
            .map(|peer| peer.store_id),
    );
    for store in &mut subject.database.processes.nodes[1..] {
        if lost.contains(&store.store_id()) {
            store.kill();
        }
    }
    tokio::time::sleep(SILENCE).await;
    let lost = Vec::from_iter(lost.iter().map(u64::to_string)).join(",");
    Coordinator::run(&subject.database, &format!("unsafe-recover --lost-stores {lost} --yes")).await
}

async fn commit(subject: &Subject) -> Result<()> {
    for at in 0..COMMITS {
        subject.commit([row_key(1, at)], at, TxnOptions::default()).await?;
    }
    Ok(())
}

/// Waits until the running follower can recover the moment of this call.
async fn catch_up(database: &Database) -> Result<()> {
    let began = MonoTime::now();
    poll("the follower", TIMEOUT, async || {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let (waited, rows) = (MonoTime::now().since(began).as_secs_f64(), database.ctl("job --json").await?);
        let is_current = |job: Value| {
            let is_following = job["state"] == "running" && job["phase"] == "follow";
            is_following && job["lag_seconds"].as_f64().is_some_and(|lag| lag + 1.0 < waited)
        };
        ensure!(rows.lines().flat_map(serde_json::from_str).any(is_current), "{rows}");
        Ok(())
    })
    .await
}
