//! Random sequences of an operator's actions on real processes, checked against a model.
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
//! code. They share a [`Coverage`], which steers them to the rarest ordered pairs of actions. A failure is [shrunk](shrink) by
//! replaying parts of its sequence.
//!
//! A world of [`tenants`] has API V2, TLS, and a writer and a timeline for each keyspace. It has its own actions and coverage.
//!
//! To add an action, list it in [`step`], and perform it in [`world`] or [`tenants`].

mod clock;
mod command;
mod coverage;
mod mirror;
mod operator;
mod shrink;
mod site;
mod step;
mod tenants;
mod term;
mod update;
mod world;
mod writer;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Result;
use base::MonoTime;
use coverage::Coverage;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use step::{Action, PRELUDE, Setting, Step};
use tempfile::TempDir;
use tokio::runtime::Handle;
use world::World;

use crate::chaos::model::Kind;
use crate::chaos::{count, runtime};

/// The limit for anything that must succeed eventually.
const TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// A run of this length must reach every ordered pair of actions. On a slow machine, it may take this much longer to do so.
const FULL_RUN: Duration = Duration::from_secs(1800);
/// A world is replaced after this many steps, which keeps failing sequences short enough to shrink.
const STEPS_MAX: usize = 30;
const KINDS: [Kind; 2] = [Kind::Txn, Kind::Raw];
/// The environment variable that starts a random campaign of that length.
const SECONDS: &str = "FERRITE_CHAOS_RECOVERY_SECONDS";
/// These run without a campaign, whose steps depend on timing. Together they have every action but the agents', which
/// `backup::schedules` tests.
const FIXED_SEQUENCES: [&str; 3] = [
    "follow,backup,delete-txn:keys=a,restore-ts:back=3,import-raw,flashback-ts:back=2,restore,prune,make-hole,recover-offline",
    "standby,import-txn:keys=b,switch-over,recover-pd",
    "toggle-grant,abandon-trial,keyspace-to-latest,move-in,backup-cluster,create-keyspace,cluster-from-log,standby-all",
];

/// A world of either [`Setting`].
trait Scenario {
    /// Returns the action that must come first, if `action` would have nothing to work on.
    fn lacks(&self, _action: Action) -> Option<Action> {
        None
    }

    /// Returns true if a command of the last step has failed, as it was allowed to.
    fn was_rejected(&self) -> bool;

    /// Performs a step, after the one that it lacks, and checks the world.
    fn perform(&mut self, step: Step) -> Result<()>;

    /// Makes the checks that follow the last step.
    fn finish(&mut self) -> Result<()> {
        Ok(())
    }
}

struct Campaign<'a> {
    setting: Setting,
    seed: u64,
    worlds: usize,
    end: MonoTime,
    /// How long it continues after `end` while a pair is missing.
    overtime: Duration,
    /// A failure ends only its own world, and is not shrunk.
    keeps_going: bool,
    coverage: Mutex<Coverage>,
    has_failed: &'a AtomicBool,
}

struct Failure {
    seed: u64,
    /// The last one has failed. There are none if the world did not start.
    steps: Vec<Step>,
    error: anyhow::Error,
    dir: TempDir,
}

#[test]
fn recovery() {
    let runtime = runtime();
    let _context = runtime.enter();
    let seed = count("FERRITE_CHAOS_SEED", 1);
    let fixed = std::env::var_os(SECONDS).is_none().then(|| FIXED_SEQUENCES.join(" "));
    let commands: Vec<String> = match std::env::var("FERRITE_CHAOS_REPLAY").ok().or(fixed) {
        Some(text) => {
            let parse = |sequence: &str| step::parse_sequence(sequence).expect("FERRITE_CHAOS_REPLAY has valid steps");
            let failures = replay(seed, &Vec::from_iter(text.split(' ').map(parse)));
            failures.into_iter().map(Failure::report).collect()
        }
        None => {
            let worlds = [
                (Setting::Plain, count("FERRITE_CHAOS_WORLDS", 2)),
                (Setting::Tenants, count("FERRITE_CHAOS_TENANT_WORLDS", 1)),
            ];
            let has_failed = AtomicBool::new(false);
            in_parallel(worlds.len(), |index| explore(seed, worlds[index], &has_failed)).concat()
        }
    };
    assert!(commands.is_empty(), "recovery failed; to replay:\n{}", commands.join("\n"));
}

/// Returns the commands that replay the failures.
fn explore(seed: u64, (setting, worlds): (Setting, u64), has_failed: &AtomicBool) -> Vec<String> {
    if worlds == 0 {
        return Vec::new();
    }
    let duration = Duration::from_secs(count(SECONDS, 0));
    let campaign = Campaign {
        seed,
        setting,
        worlds: worlds as usize,
        end: MonoTime::now() + duration,
        overtime: if duration < FULL_RUN { Duration::ZERO } else { FULL_RUN },
        keeps_going: count("FERRITE_CHAOS_KEEP_GOING", 0) > 0,
        coverage: Mutex::new(Coverage::new(setting)),
        has_failed,
    };
    let found = in_parallel(campaign.worlds, |thread| campaign.run_worlds(thread as u64)).concat();
    let coverage = campaign.coverage.lock();
    println!("recovery, {setting:?}, seed {seed}: {coverage}");
    assert!(
        has_failed.load(Relaxed) || duration < FULL_RUN || coverage.is_complete(),
        "a run of {duration:?} must reach every ordered pair of actions"
    );
    let mut commands = Vec::from_iter(found.iter().map(|(seed, steps)| replay_command(*seed, steps)));
    if let Some((seed, steps)) = found.first().filter(|_| !campaign.keeps_going) {
        commands.extend(shrink_failure(*seed, steps, campaign.worlds).map(Failure::report));
    }
    commands
}

impl Campaign<'_> {
    /// Runs one world after another. Reports the failures, and returns their seeds and steps.
    fn run_worlds(&self, thread: u64) -> Vec<(u64, Vec<Step>)> {
        let (mut random, mut found) = (
            StdRng::seed_from_u64((self.seed << 8) | ((self.setting as u64) << 7) | thread),
            Vec::new(),
        );
        while !self.is_over() {
            let seed = u64::from(random.random::<u32>());
            let next = |world: &dyn Scenario, done: &[Step]| {
                self.record(seed, world, done);
                (!self.is_over() && done.len() < STEPS_MAX).then(|| self.draw(world, done, &mut random))
            };
            if let Some(failure) = run_world(self.setting, seed, next) {
                self.has_failed.store(true, Relaxed);
                found.push((seed, failure.steps.clone()));
                failure.report();
            }
        }
        found
    }

    fn draw(&self, world: &dyn Scenario, done: &[Step], random: &mut StdRng) -> Step {
        if let Some(action) = PRELUDE.get(done.len()).filter(|_| self.setting == Setting::Plain) {
            return Step::plain(*action);
        }
        let previous = done.last().map(|step| step.action());
        let coverage = self.coverage.lock();
        let action = coverage.choose(previous, |action| world.lacks(action), random);
        coverage.draw(action, random)
    }

    fn record(&self, seed: u64, world: &dyn Scenario, done: &[Step]) {
        let Some((step, earlier)) = done.split_last() else { return };
        let mut coverage = self.coverage.lock();
        coverage.record(earlier.last().map(|step| step.action()), *step, world.was_rejected());
        let left = self.end.since(MonoTime::now()).as_secs();
        println!("world {seed}: {step} passed; {} pairs, {left} s left", coverage.reached());
    }

    fn is_over(&self) -> bool {
        let is_complete = self.coverage.lock().is_complete();
        let end = if is_complete { self.end } else { self.end + self.overtime };
        MonoTime::now() >= end || (self.has_failed.load(Relaxed) && !self.keeps_going)
    }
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

/// Returns the shortest failure of the same step that replays have found in time.
fn shrink_failure(seed: u64, steps: &[Step], worlds: usize) -> Option<Failure> {
    let end = MonoTime::now() + Duration::from_secs(count("FERRITE_CHAOS_SHRINK_SECONDS", 60));
    let (variant, mut shortest) = (steps.last()?.variant, None::<Failure>);
    shrink::shrink(steps.to_vec(), worlds, |candidates| {
        if MonoTime::now() >= end {
            return None;
        }
        let failures = replay(seed, candidates).into_iter();
        let alike = failures.filter(|failure| failure.steps.last().is_some_and(|step| step.variant == variant));
        let failure = alike.min_by_key(|failure| failure.steps.len())?;
        println!("shrunk to {}", step::format_sequence(&failure.steps));
        Some(shortest.insert(failure).steps.clone())
    });
    shortest
}

/// Runs each sequence in a world of its own.
fn replay(seed: u64, sequences: &[Vec<Step>]) -> Vec<Failure> {
    let run = |index: usize| {
        let setting = sequences[index]
            .first()
            .map_or(Setting::Plain, |step| step.action().setting());
        run_world(setting, seed, |_, done| sequences[index].get(done.len()).copied())
    };
    in_parallel(sequences.len(), run).into_iter().flatten().collect()
}

fn replay_command(seed: u64, steps: &[Step]) -> String {
    let dev = if cfg!(debug_assertions) { " --dev" } else { "" };
    let sequence = step::format_sequence(steps);
    format!("cargo xtask cluster recovery{dev} --seed {seed} --replay '{sequence}'")
}

/// Performs steps in a new world, until `next` returns none. `next` gets the steps that have passed.
fn run_world(setting: Setting, seed: u64, next: impl FnMut(&dyn Scenario, &[Step]) -> Option<Step>) -> Option<Failure> {
    let dir = TempDir::with_prefix("ferrite-recovery").expect("a temporary directory");
    let mut steps = Vec::new();
    let error = perform_all(setting, dir.path(), seed, &mut steps, next).err()?;
    Some(Failure { seed, steps, error, dir })
}

fn perform_all(
    setting: Setting,
    dir: &Path,
    seed: u64,
    steps: &mut Vec<Step>,
    mut next: impl FnMut(&dyn Scenario, &[Step]) -> Option<Step>,
) -> Result<()> {
    let mut world: Box<dyn Scenario> = match setting {
        Setting::Plain => Box::new(World::start(dir, seed)?),
        Setting::Tenants => Box::new(tenants::World::start(dir, seed)?),
    };
    while let Some(step) = next(&*world, steps.as_slice()) {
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
