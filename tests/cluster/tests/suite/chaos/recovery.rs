//! Sequences of an operator's actions on real processes. They add what the crate `recovery-sim` cannot reach: the command line,
//! local directories, TLS, and the recovery of PD and of regions.
//!
//! A [`World`] is a primary cluster, a spare one for its standby, and directories of backups. A writer keeps writing raw and
//! transactional keys, and a [`history::timeline`] holds every state that they have had. Each [`Step`] runs `ferrite ctl`,
//! and may kill a process meanwhile. The command must do one of these:
//!
//! - exit 0 with a state that the timeline allows;
//! - fail and leave the data as it was, but only if its preconditions may not hold;
//! - be interrupted, and then do one of the above when it is repeated.
//!
//! A world of [`tenants`] has API V2, TLS, and a writer and a timeline for each keyspace.

mod clock;
mod command;
mod mirror;
mod operator;
mod site;
mod step;
mod tenants;
mod term;
mod update;
mod world;
mod writer;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use base::MonoTime;
use step::Variant::*;
use step::{Step, Victim};
use tempfile::TempDir;
use tokio::runtime::Handle;
use world::World;

use crate::chaos::model::Kind;
use crate::chaos::runtime;

/// The limit for anything that must succeed eventually.
const TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
const KINDS: [Kind; 2] = [Kind::Txn, Kind::Raw];
/// Determines what the writers write.
const SEED: u64 = 1;

trait Scenario: Sized {
    fn start(dir: &Path) -> Result<Self>;

    /// Performs a step, and checks the world.
    fn perform(&mut self, step: Step) -> Result<()>;

    /// Makes the checks that follow the last step.
    fn finish(&mut self) -> Result<()> {
        Ok(())
    }
}

#[test]
#[ignore = "slow: waits for leases and timeouts"]
fn restores_and_flashbacks_precede_an_offline_recovery() {
    run::<World>(&[
        Step::of(Follow),
        Step::of(BackupFull),
        Step::of(DeleteTxn).keys("a"),
        Step::of(RestoreTs).back(3),
        Step::of(ImportRaw),
        Step::of(FlashbackTs).back(2),
        Step::of(Restore),
        Step::of(Prune),
        Step::of(MakeHole),
        Step::of(RecoverOffline),
    ]);
}

#[test]
#[ignore = "slow: waits for leases and timeouts"]
fn pd_is_recovered_after_a_switchover() {
    run::<World>(&[
        Step::of(Standby),
        Step::of(ImportTxn).keys("b"),
        Step::of(SwitchOver),
        Step::of(RecoverPd),
    ]);
}

#[test]
#[ignore = "slow: waits for leases and timeouts"]
fn tenants_are_restored_moved_and_followed() {
    run::<tenants::World>(&[
        Step::of(ToggleGrant),
        Step::of(AbandonTrial),
        Step::of(KeyspaceToLatest),
        Step::of(MoveIn),
        Step::of(BackupCluster),
        Step::of(CreateKeyspace),
        Step::of(ClusterFromLog),
        Step::of(StandbyAll),
    ]);
}

#[test]
#[ignore = "slow: waits for leases and timeouts"]
fn backups_and_a_standby_outlast_recoveries_of_pd_and_regions() {
    run::<World>(&[
        Step::of(Follow),
        Step::of(BackupFull),
        Step::of(Standby),
        Step::of(FoundPd),
        Step::of(BackupIncremental),
        Step::of(RestoreClock).back(3),
        Step::of(RecoverOnline).kill(Victim::Command, 200),
        Step::of(RestoreLatest),
        Step::of(RecoverPd),
        Step::of(FlashbackClock).back(2),
        Step::of(BackupStandby),
        Step::of(FailOver).kill(Victim::Spare, 100),
    ]);
}

#[test]
#[ignore = "slow: waits for leases and timeouts"]
fn a_log_survives_damage_to_its_directory() {
    run::<World>(&[
        Step::of(FollowKill),
        Step::of(DeleteRaw).keys("a"),
        Step::of(BackupFull).kill(Victim::Primary, 50),
        Step::of(Remount),
        Step::of(Follow),
        Step::of(DestroyTxn).keys("c"),
        Step::of(RollBack),
        Step::of(FollowStop),
        Step::of(PruneLink),
        Step::of(RestoreAllowEmpty).keys("b").kill(Victim::Tools, 100),
        Step::of(LoseBackups),
        Step::of(Follow),
        Step::of(RestoreLatest),
    ]);
}

#[test]
#[ignore = "slow: waits for leases and timeouts"]
fn a_standby_is_killed_stopped_and_reversed() {
    run::<World>(&[
        Step::of(StandbyKill),
        Step::of(DeleteAtomic).keys("a"),
        Step::of(StandbyStop),
        Step::of(RecoverOffline),
        Step::of(Standby),
        Step::of(SwitchOver).kill(Victim::Command, 200),
        Step::of(StandbyReverse),
        Step::of(StandbyForget),
    ]);
}

#[test]
#[ignore = "slow: waits for leases and timeouts"]
fn keyspaces_are_restored_while_they_change() {
    run::<tenants::World>(&[
        Step::of(SetQuota).back(2),
        Step::of(BackupKeyspace),
        Step::of(DisableKeyspace),
        Step::of(KeyspaceToBackup).kill(Victim::Command, 200),
        Step::of(Trial),
        Step::of(RemoveDuringBackup),
        Step::of(KeyspaceToTs).back(2),
        Step::of(RestoreExpired),
        Step::of(PruneTenants),
        Step::of(ClusterFromBackup),
    ]);
}

#[test]
#[ignore = "slow: waits for leases and timeouts"]
fn all_tenants_switch_over_and_fail_over_with_failing_agents() {
    run::<tenants::World>(&[
        Step::of(FinishMove),
        Step::of(StandbyAll),
        Step::of(StandbyAgentKill),
        Step::of(ToggleGrant),
        Step::of(StandbyAgentPause),
        Step::of(SwitchAll),
        Step::of(RemoveKeyspace),
        Step::of(FailAll),
    ]);
}

#[test]
#[ignore = "slow: waits for leases and timeouts"]
fn a_schedule_survives_killed_and_paused_agents() {
    run::<tenants::World>(&[
        Step::of(Agents),
        Step::of(AgentKill),
        Step::of(CreateKeyspace),
        Step::of(AgentPause).back(1),
        Step::of(AgentKill).back(1),
        Step::of(AgentWindows),
    ]);
}

/// Performs the steps in a new world. A failure keeps its files.
fn run<W: Scenario>(steps: &[Step]) {
    let (runtime, dir) = (
        runtime(),
        TempDir::with_prefix("ferrite-recovery").expect("a temporary directory"),
    );
    let _context = runtime.enter();
    let outcome = W::start(dir.path()).and_then(|mut world| {
        steps.iter().try_for_each(|step| world.perform(*step))?;
        world.finish()
    });
    if let Err(error) = outcome {
        let dir = dir.keep();
        let journal = std::fs::read_to_string(dir.join(world::JOURNAL)).unwrap_or_default();
        panic!("{journal}\n{error:?}\n\nlogs, data and backups: {}", dir.display());
    }
}

/// Blocks on a future. The thread must have entered the runtime.
fn wait<T>(future: impl Future<Output = T>) -> T {
    Handle::current().block_on(future)
}

fn pause(duration: Duration) {
    wait(tokio::time::sleep(duration));
}

/// Repeats `attempt` until it succeeds. `what` completes the sentence "waited until".
fn retry<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = MonoTime::now() + TIMEOUT;
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if MonoTime::now() > deadline => return Err(error.context(format!("waited {TIMEOUT:?} until {what}"))),
            Err(_) => pause(RETRY_INTERVAL),
        }
    }
}
