//! The soak test: loads the clients of all languages at once, while the stores are killed and restarted in turn.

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

/// The interval between checks of the load generators.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A client hangs if it makes no progress for this many checks; its calls time out after 20 s. Counting checks instead of time
/// tolerates a suspended machine.
const STALLED_CHECKS_MAX: u32 = 60;
/// Checks between two progress lines.
const CHECKS_PER_REPORT: u32 = 30;
const DOWNTIME: Duration = Duration::from_secs(2);
const IN_FLIGHT: usize = 64;
/// The fraction of operations that warm up caches, heaps and JIT compilers before memory is sampled.
const WARM: f64 = 0.25;
/// The factor by which memory may grow after the warm-up.
const GROWTH_MAX: f64 = 1.05;
/// The fraction of operations that may fail or stay undetermined. Failures could otherwise hide wrong results.
const FAILED_MAX: f64 = 0.001;

pub struct Setup {
    /// The `ferrite` binary.
    pub ferrite: PathBuf,
    /// The languages and their load generators' commands.
    pub runners: Vec<(String, String)>,
    /// Operations per language.
    pub operations: u64,
    /// The interval between store restarts.
    pub restart_every: Duration,
}

/// Runs all languages and prints a table. Returns false after a wrong result, a hang or memory growth.
pub fn run(setup: &Setup) -> Result<bool> {
    let mut cluster = Cluster::start(&setup.ferrite, &[])?;
    let start = |(language, command): &(String, String)| Load::start(setup, &cluster.endpoint, language, command);
    let mut loads = setup.runners.iter().map(start).collect::<Result<Vec<_>>>()?;
    let restarts = restart_stores(setup, &mut cluster, &mut loads).with_context(|| cluster.logs())?;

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
    let has_passed = goals.iter().all(|(_, is_met)| *is_met);
    if !has_passed {
        eprintln!("{}", cluster.logs());
    }
    Ok(has_passed)
}

/// Restarts the stores in turn until all load generators have finished, and returns the number of restarts.
fn restart_stores(setup: &Setup, cluster: &mut Cluster, loads: &mut [Load]) -> Result<usize> {
    let (mut restarts, mut checks) = (0, 0);
    let mut next_kill = MonoTime::now() + setup.restart_every;
    loop {
        std::thread::park_timeout(CHECK_INTERVAL);
        checks += 1;
        let running = loads.iter_mut().map(Load::poll).filter(|is_running| *is_running).count();
        if running == 0 {
            return Ok(restarts);
        }
        if checks % CHECKS_PER_REPORT == 0 {
            let counts: Vec<String> = loads.iter().map(Load::progress).collect();
            eprintln!(
                "{restarts} restarts; of {} operations: {}",
                setup.operations,
                counts.join(", ")
            );
        }
        if MonoTime::now() >= next_kill {
            cluster.restart_store(restarts, DOWNTIME)?;
            restarts += 1;
            next_kill = (next_kill + setup.restart_every).max(MonoTime::now());
        }
    }
}

/// The load generator of one language. It is killed on drop.
struct Load {
    language: String,
    process: Child,
    /// The number of started operations, which the process reports every second.
    begun: Arc<AtomicU64>,
    reader: Option<JoinHandle<Result<Outcome>>>,
    /// The value of `begun` at the last check, and the number of checks for which it has not changed.
    seen: u64,
    stalled_checks: u32,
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
            stalled_checks: 0,
        })
    }

    /// Returns whether the process is still running, and kills it if it hangs.
    fn poll(&mut self) -> bool {
        if self.reader.as_ref().is_none_or(JoinHandle::is_finished) {
            return false;
        }
        let begun = self.begun.load(Relaxed);
        self.stalled_checks = if begun == self.seen { self.stalled_checks + 1 } else { 0 };
        self.seen = begun;
        if self.stalled_checks == STALLED_CHECKS_MAX {
            // This closes its output, which ends the reader.
            drop(self.process.kill());
        }
        true
    }

    fn progress(&self) -> String {
        let memory = rss_mib(self.process.id()).map_or(String::new(), |mib| format!(" ({mib:.1} MiB)"));
        format!("{} {}{memory}", self.language, self.begun.load(Relaxed))
    }

    /// Returns the result after the process has finished.
    fn end(mut self) -> Result<Outcome> {
        ensure!(self.stalled_checks < STALLED_CHECKS_MAX, "hung at {} operations", self.seen);
        let status = self.process.wait()?;
        ensure!(status.success(), "ended with {status} at {} operations", self.seen);
        let reader = self.reader.take().context("it ends once")?;
        reader.join().expect("a panic there would have ended this process")
    }
}

/// The result of one language.
struct Outcome {
    counts: serde_json::Value,
    took: Duration,
    /// Resident memory, sampled every second after the warm-up.
    rss_mib: Vec<f64>,
}

impl Outcome {
    /// Returns the mean memory in the first and in the last tenth of the samples.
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

    /// Returns the fraction of operations that failed or stayed undetermined.
    fn failed(&self) -> f64 {
        let counts = |name: &str| self.counts[name].as_f64().unwrap_or(f64::NAN);
        (counts("undetermined") + counts("failed")) / counts("operations")
    }

    fn cells(&self) -> Vec<String> {
        let [warm, end] = self.memory();
        let counts = |name: &str| self.counts[name].to_string();
        vec![
            counts("operations"),
            format!("{:.0}", self.took.as_secs_f64()),
            counts("undetermined"),
            counts("failed"),
            format!("{warm:.1}"),
            format!("{end:.1}"),
            format!("{:+.1}%", (self.growth() - 1.0) * 100.0),
        ]
    }
}

/// Reads a load generator's output until it exits.
fn read(output: ChildStdout, pid: u32, warm: u64, begun: &AtomicU64) -> Result<Outcome> {
    let start = MonoTime::now();
    let (mut counts, mut samples) = (None, Vec::new());
    for line in BufReader::new(output).lines() {
        let line = line?;
        let Some(progress) = line.strip_prefix("progress ") else {
            counts = Some(serde_json::from_str(&line).with_context(|| format!("expected counts: {line}"))?);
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
        "it finished before its memory was sampled: raise --operations"
    );
    Ok(Outcome {
        counts: counts.context("it printed no counts")?,
        took: MonoTime::now().since(start),
        rss_mib: samples,
    })
}

fn rss_mib(pid: u32) -> Option<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(line.trim().trim_end_matches(" kB").parse::<f64>().ok()? / 1024.0)
}
