//! Long load on the clients of all languages at once, on one cluster whose stores are killed and started again, one after the other.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;

use crate::cluster::Cluster;

/// How often the loads are looked at.
const TURN: Duration = Duration::from_secs(1);
/// A client that gets no further for so many turns hangs: its calls have a deadline of 20 s. Turns and not time, as the whole machine may have
/// stood still.
const STILL_MAX: u32 = 60;
/// Turns from one line about how far all are to the next.
const TELL_EVERY: u32 = 30;
/// How long a killed store stays away.
const AWAY: Duration = Duration::from_secs(2);
const IN_FLIGHT: usize = 64;
/// Memory is looked at from this share of the operations on, so that caches, heaps and compiled code are in place.
const WARM: f64 = 0.25;
/// By how much it may grow from there to the end.
const GROWTH_MAX: f64 = 1.05;
/// Share of the operations that may fail or stay undetermined: one that fails cannot be wrong, and so would hide it.
const FAILED_MAX: f64 = 0.001;

/// What is to be run.
pub struct Setup {
    /// The binary `ferrite`.
    pub ferrite: PathBuf,
    /// Languages and the commands of their loads.
    pub runners: Vec<(String, String)>,
    /// Of each language.
    pub operations: u64,
    /// From one restart of a store to the next.
    pub restart_every: Duration,
}

/// Runs all languages and prints a table; whether none was wrong, hung or grew.
pub fn run(setup: &Setup) -> Result<bool> {
    let mut cluster = Cluster::start(&setup.ferrite, &[])?;
    let start = |(language, command): &(String, String)| Load::start(setup, &cluster.endpoint, language, command);
    let mut loads = setup.runners.iter().map(start).collect::<Result<Vec<_>>>()?;
    let restarts = disturb(setup, &mut cluster, &mut loads).with_context(|| cluster.logs())?;

    println!("| language | operations | seconds | undetermined | failed, nothing done | MiB, warm | MiB, end | growth |");
    println!("|---|---:|---:|---:|---:|---:|---:|---:|");
    let mut goals = Vec::new();
    for load in loads {
        let language = load.language.clone();
        match load.end() {
            Ok(outcome) => {
                println!("| {language} | {} |", outcome.cells().join(" | "));
                for (name, figure, most) in [
                    ("growth", outcome.growth(), GROWTH_MAX),
                    ("failed", outcome.failed(), FAILED_MAX),
                ] {
                    goals.push((format!("{language}_{name}: {figure:.3} (wanted <= {most})"), figure <= most));
                }
            }
            Err(error) => goals.push((format!("{language}: {error:#}"), false)),
        }
    }
    println!("{restarts} restarts of a store");
    for (goal, is_met) in &goals {
        println!("goal soak_{goal}: {}", if *is_met { "met" } else { "missed" });
    }
    let is_well = goals.iter().all(|(_, is_met)| *is_met);
    if !is_well {
        eprintln!("{}", cluster.logs());
    }
    Ok(is_well)
}

/// Restarts one store after the other until all loads have ended, and tells how far they are. Gives how often.
fn disturb(setup: &Setup, cluster: &mut Cluster, loads: &mut [Load]) -> Result<usize> {
    let (mut restarts, mut turns) = (0, 0);
    let mut next_kill = MonoTime::now() + setup.restart_every;
    loop {
        std::thread::park_timeout(TURN);
        turns += 1;
        let under_way = loads.iter_mut().map(Load::look).filter(|goes_on| *goes_on).count();
        if under_way == 0 {
            return Ok(restarts);
        }
        if turns % TELL_EVERY == 0 {
            let told: Vec<String> = loads.iter().map(Load::progress).collect();
            eprintln!("{restarts} restarts; of {} operations: {}", setup.operations, told.join(", "));
        }
        if MonoTime::now() >= next_kill {
            cluster.restart_store(restarts, AWAY)?;
            restarts += 1;
            next_kill = (next_kill + setup.restart_every).max(MonoTime::now());
        }
    }
}

/// The process that loads one language's client; killed when dropped.
struct Load {
    language: String,
    process: Child,
    /// Operations that were begun, as it tells every second.
    begun: Arc<AtomicU64>,
    reader: Option<JoinHandle<Result<Outcome>>>,
    /// What `begun` was when it was looked at, and for how many turns.
    seen: u64,
    still: u32,
}

impl Drop for Load {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

impl Load {
    fn start(setup: &Setup, endpoint: &str, language: &str, command: &str) -> Result<Load> {
        let mut words = command.split_whitespace();
        let mut start = Command::new(words.next().context("the command is empty")?);
        let (in_flight, operations) = (IN_FLIGHT.to_string(), setup.operations.to_string());
        start.args(words).args([endpoint, "DEFAULT", "soak", &in_flight, &operations]);
        start.arg(format!("soak/{language}"));
        let process = start.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
        let mut process = process.with_context(|| format!("start {command}"))?;
        let output = process.stdout.take().context("standard output is a pipe")?;
        let begun = Arc::<AtomicU64>::default();
        let (warm, pid, of_reader) = ((setup.operations as f64 * WARM) as u64, process.id(), begun.clone());
        let reader = base::thread::spawn("soak", move || read(output, pid, warm, &of_reader));
        Ok(Load {
            language: language.to_owned(),
            process,
            begun,
            reader: Some(reader),
            seen: 0,
            still: 0,
        })
    }

    /// Whether it goes on. One that hangs is killed.
    fn look(&mut self) -> bool {
        if self.reader.as_ref().is_none_or(JoinHandle::is_finished) {
            return false;
        }
        let begun = self.begun.load(Relaxed);
        self.still = if begun == self.seen { self.still + 1 } else { 0 };
        self.seen = begun;
        if self.still == STILL_MAX {
            // Its output ends with it.
            drop(self.process.kill());
        }
        true
    }

    fn progress(&self) -> String {
        let memory = rss_mib(self.process.id()).map_or(String::new(), |mib| format!(" ({mib:.1} MiB)"));
        format!("{} {}{memory}", self.language, self.begun.load(Relaxed))
    }

    /// What it came to, once it has ended.
    fn end(mut self) -> Result<Outcome> {
        ensure!(self.still < STILL_MAX, "hung at {} operations", self.seen);
        let status = self.process.wait()?;
        ensure!(status.success(), "ended with {status} at {} operations", self.seen);
        let reader = self.reader.take().context("it ends once")?;
        reader.join().expect("a panic there would have ended this process")
    }
}

/// What one language came to.
struct Outcome {
    told: serde_json::Value,
    took: Duration,
    /// Resident memory once a second, from when it was warm.
    rss_mib: Vec<f64>,
}

impl Outcome {
    /// The means of the first and of the last tenth.
    fn memory(&self) -> [f64; 2] {
        let tenth = self.rss_mib.len().div_ceil(10);
        let mean = |samples: &[f64]| samples.iter().sum::<f64>() / samples.len() as f64;
        [
            mean(&self.rss_mib[..tenth]),
            mean(&self.rss_mib[self.rss_mib.len() - tenth..]),
        ]
    }

    fn growth(&self) -> f64 {
        let [warm, end] = self.memory();
        end / warm
    }

    /// Share of the operations that came to no answer.
    fn failed(&self) -> f64 {
        let told = |name: &str| self.told[name].as_f64().unwrap_or(f64::NAN);
        (told("undetermined") + told("failed")) / told("operations")
    }

    fn cells(&self) -> Vec<String> {
        let [warm, end] = self.memory();
        let told = |name: &str| self.told[name].to_string();
        vec![
            told("operations"),
            format!("{:.0}", self.took.as_secs_f64()),
            told("undetermined"),
            told("failed"),
            format!("{warm:.1}"),
            format!("{end:.1}"),
            format!("{:+.1}%", (self.growth() - 1.0) * 100.0),
        ]
    }
}

/// Follows what a load says to its end.
fn read(output: ChildStdout, pid: u32, warm: u64, begun: &AtomicU64) -> Result<Outcome> {
    let start = MonoTime::now();
    let (mut told, mut samples) = (None, Vec::new());
    for line in BufReader::new(output).lines() {
        let line = line?;
        let Some(progress) = line.strip_prefix("progress ") else {
            told = Some(serde_json::from_str(&line).with_context(|| format!("not its counts: {line}"))?);
            continue;
        };
        let progress: u64 = progress.parse().with_context(|| format!("not a number: {line}"))?;
        begun.store(progress, Relaxed);
        if progress >= warm {
            samples.extend(rss_mib(pid));
        }
    }
    ensure!(
        !samples.is_empty(),
        "it was over before its memory was looked at: more --operations"
    );
    Ok(Outcome {
        told: told.context("it did not tell its counts")?,
        took: MonoTime::now().since(start),
        rss_mib: samples,
    })
}

fn rss_mib(pid: u32) -> Option<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().trim_end_matches(" kB").parse::<f64>().ok()? / 1024.0)
}
