//! Fixed sequences of an operator's actions on real processes, checked against a model. The crate `recovery-sim` draws random
//! ones, but cannot reach the command line, local directories, TLS, or the recovery of PD and of regions.
//!
//! A [`World`] is a primary cluster, a spare one for its standby, and directories of backups. A writer keeps writing raw and
//! transactional keys, and a [`history::timeline`] holds every state that they have had. Each [`Step`] runs `ferrite ctl`,
//! and may kill a process meanwhile. The command must do one of these:
//!
//! - exit 0 with a state that the model allows;
//! - fail and leave the data as it was, but only if its preconditions may not hold;
//! - be interrupted, and then do one of the above when it is repeated.
//!
//! Most of a step's time is spent waiting for leases and timeouts, so several worlds run at once, each on a thread with blocking
//! code.
//!
//! A world of [`tenants`] has API V2, TLS, and a writer and a timeline for each keyspace. It has its own actions.
//!
//! To add an action, list it in [`step`], perform it in [`world`] or [`tenants`], and add it to a sequence.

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
use step::{Setting, Step};
use tempfile::TempDir;
use tokio::runtime::Handle;
use world::World;

use crate::chaos::model::Kind;
use crate::chaos::{count, runtime};

/// The limit for anything that must succeed eventually.
const TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
const KINDS: [Kind; 2] = [Kind::Txn, Kind::Raw];
const WORLDS_AT_ONCE: usize = 3;
const SHORT_SEQUENCES: [&str; 3] = [
    "follow,backup,delete-txn:keys=a,restore-ts:back=3,import-raw,flashback-ts:back=2,restore,prune,make-hole,recover-offline",
    "standby,import-txn:keys=b,switch-over,recover-pd",
    "toggle-grant,abandon-trial,keyspace-to-latest,move-in,backup-cluster,create-keyspace,cluster-from-log,standby-all",
];
/// `cargo xtask cluster recovery` adds these. They have all other steps.
const LONG_SEQUENCES: [&str; 6] = [
    "follow,backup,standby,found-pd,backup-incremental,restore-clock:back=3,recover-online:kill=command@200,restore-latest,\
     recover-pd,flashback-clock:back=2,backup-standby,fail-over:kill=spare@100",
    "follow-kill,delete-raw:keys=a,backup:kill=primary@50,remount,follow,destroy-txn:keys=c,roll-back,follow-stop,prune-link,\
     restore-allow-empty:keys=b:kill=tools@100,lose-backups,follow,restore-latest",
    "standby-kill,delete-atomic:keys=a,standby-stop,recover-offline,standby,switch-over:kill=command@200,standby-reverse,\
     standby-forget",
    "set-quota:back=2,backup-keyspace,disable-keyspace,keyspace-to-backup:kill=command@200,trial,remove-during-backup,\
     keyspace-to-ts:back=2,restore-expired,prune-tenants,cluster-from-backup",
    "finish-move,standby-all,standby-agent-kill,toggle-grant,standby-agent-pause,switch-all,remove-keyspace,fail-all",
    "agents,agent-kill,create-keyspace,agent-pause:back=1,agent-kill:back=1,agent-windows",
];

/// A world of either [`Setting`].
trait Scenario {
    /// Performs a step, after the one that it lacks, and checks the world.
    fn perform(&mut self, step: Step) -> Result<()>;

    /// Makes the checks that follow the last step.
    fn finish(&mut self) -> Result<()> {
        Ok(())
    }
}

struct Failure {
    seed: u64,
    /// The last one has failed. There are none if the world did not start.
    steps: Vec<Step>,
    error: anyhow::Error,
    dir: TempDir,
}

#[test]
#[ignore = "slow: a campaign that occupies the machine"]
fn recovery() {
    let runtime = runtime();
    let _context = runtime.enter();
    let seed = count("FERRITE_CHAOS_SEED", 1);
    let mut fixed = SHORT_SEQUENCES.to_vec();
    if count("FERRITE_CHAOS_RECOVERY_LONG", 0) > 0 {
        fixed.extend(LONG_SEQUENCES);
    }
    let text = std::env::var("FERRITE_CHAOS_REPLAY").unwrap_or_else(|_| fixed.join(" "));
    let parse = |sequence: &str| step::parse_sequence(sequence).expect("FERRITE_CHAOS_REPLAY has valid steps");
    let mut commands = Vec::new();
    for sequences in Vec::from_iter(text.split(' ').map(parse)).chunks(WORLDS_AT_ONCE) {
        let failures = in_parallel(sequences.len(), |index| run_world(seed, &sequences[index]));
        commands.extend(failures.into_iter().flatten().map(Failure::report));
    }
    assert!(commands.is_empty(), "recovery failed; to replay:\n{}", commands.join("\n"));
}

impl Failure {
    /// Prints the failure and keeps its files. Returns the command that replays it.
    fn report(self) -> String {
        let (command, dir) = (replay_command(self.seed, &self.steps), self.dir.keep());
        let journal = std::fs::read_to_string(dir.join(world::JOURNAL)).unwrap_or_default();
        println!(
            "\n==== world {} FAILED\n{journal}\nerror: {:?}\n\nlogs, data and backups: {}\nreplay: {command}\n",
            self.seed,
            self.error,
            dir.display()
        );
        command
    }
}

fn replay_command(seed: u64, steps: &[Step]) -> String {
    let dev = if test_cluster::is_optimized() { "" } else { " --dev" };
    let sequence = step::format_sequence(steps);
    format!("cargo xtask cluster recovery{dev} --seed {seed} --replay '{sequence}'")
}

/// Performs steps in a new world.
fn run_world(seed: u64, sequence: &[Step]) -> Option<Failure> {
    let dir = TempDir::with_prefix("ferrite-recovery").expect("a temporary directory");
    let mut steps = Vec::new();
    let error = perform_all(dir.path(), seed, sequence, &mut steps).err()?;
    Some(Failure { seed, steps, error, dir })
}

fn perform_all(dir: &Path, seed: u64, sequence: &[Step], steps: &mut Vec<Step>) -> Result<()> {
    let setting = sequence.first().map_or(Setting::Plain, |step| step.action().setting());
    let mut world: Box<dyn Scenario> = match setting {
        Setting::Plain => Box::new(World::start(dir, seed)?),
        Setting::Tenants => Box::new(tenants::World::start(dir, seed)?),
    };
    for &step in sequence {
        steps.push(step);
        world.perform(step)?;
    }
    world.finish()
}

fn in_parallel<T: Send>(threads: usize, work: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let (runtime, work) = (&Handle::current(), &work);
    std::thread::scope(|scope| {
        let mut handles = Vec::new();
        for index in 0..threads {
            handles.push(scope.spawn(move || {
                let _context = runtime.enter();
                work(index)
            }));
        }
        let results = handles
            .into_iter()
            .map(|handle| handle.join().expect("a world does not panic"));
        results.collect()
    })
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
