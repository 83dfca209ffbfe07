//! `ferrite-bench disk-latency`: writes at a fixed rate on a limited volume, during compactions, backups and Raft snapshots.
//!
//! Regions have one replica, so every write waits for that volume, and no faster majority can hide it. A second store, on the
//! machine's own disk, only takes a region from time to time and returns it. No client writes to that region, so the latencies
//! show the I/O of its snapshots, and not its leader transfers.

use std::cell::{Cell, RefCell};
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use base::{ByteSize, MonoTime, TimeSpan};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};

use super::case::Case;
use super::records::closed_loop;
use super::store::{QUIET, Store};
use crate::compare::cluster::Setup;
use crate::compare::results::{Figure, Method, Results, Row, Sample, Targets};
use crate::compare::{self, System};
use crate::report::Target;
use crate::spread;

const NAME: &str = "disk-latency";
const TARGETS: Targets = &[
    (Figure::P99, Target::AtMost(1.0)),
    (Figure::SlowestSecond, Target::AtLeast(1.0)),
];
/// Further batches wait in the client, which counts toward their latency.
const BATCHES_IN_FLIGHT_MAX: usize = 128;
/// The records in the region that moves: about 96 MiB, as after a split.
const MOVED_RECORDS: u64 = 96_000;
const VERIFIED_RECORDS: u64 = 2000;

#[derive(clap::Args)]
pub struct Args {
    /// The size of the raw JSON values that are loaded, and then overwritten in batches of 64.
    #[arg(long, default_value = "1GiB")]
    size: ByteSize,
    /// Duration of the writes at the fixed rate.
    #[arg(long, default_value = "20m")]
    duration: TimeSpan,
    /// Values per second [default: half the maximum of the baseline, or else of the first build].
    #[arg(long, value_parser = clap::value_parser!(u32).range(64..=1_000_000))]
    rate: Option<u32>,
    /// Duration of the closed loop that finds the maximum rate.
    #[arg(long, default_value = "30s", conflicts_with = "rate")]
    peak_duration: TimeSpan,
    /// The pause before each backup and each move of the region.
    #[arg(long, default_value = "30s")]
    pause: TimeSpan,
    /// Run all builds at the same time. Each has its own volume, but they share the cores.
    #[arg(long)]
    together: bool,
    #[command(flatten)]
    common: compare::Args,
}

/// One build under test.
struct Subject<'a> {
    name: &'a str,
    case: &'a Case,
    store: Store,
    /// The number of records that are overwritten. The others are in the region that moves.
    hot: u64,
    /// The next position for `Records::write`.
    position: Cell<u64>,
    /// What the operator is doing.
    job: Cell<&'static str>,
    backups: Cell<u32>,
    snapshots: Cell<u32>,
}

/// The latencies of all batches, and what finished in each whole second.
struct Timeline {
    latencies: Vec<Duration>,
    seconds: Vec<Second>,
}

#[derive(Clone, Default)]
struct Second {
    records: u64,
    latency_max: Duration,
    job: &'static str,
}

pub async fn run(args: &Args) -> Result<()> {
    let case: Case = format!("volume=limited,size={}", args.size).parse()?;
    let systems = args.common.systems(None).await?;
    let mut results = Results::new(args.common.prepare()?, &systems, &Method::ONCE);
    let mut subjects = try_join_all(systems.iter().map(|system| Subject::start(system, &case, &args.common.dir))).await?;
    let outcome = measure(args, &case, &subjects, &mut results).await;
    print!("{}", results.save(&args.common.out, NAME)?);
    subjects
        .iter_mut()
        .try_for_each(|subject| subject.store.cluster.check_alive())?;
    outcome
}

async fn measure(args: &Args, case: &Case, subjects: &[Subject<'_>], results: &mut Results) -> Result<()> {
    let rate = match args.rate {
        Some(rate) => f64::from(rate),
        None => (subjects[results.baseline().unwrap_or(0)]
            .peak_rate(args.peak_duration.0)
            .await?
            / 2.0)
            .ceil(),
    };
    let name = format!("Overwrite, at {rate} per second for {}", args.duration);
    eprintln!("{name}");
    let order: Vec<_> = spread::order(0, subjects.len()).collect();
    for turn in order.chunks(if args.together { subjects.len() } else { 1 }) {
        let samples = try_join_all(turn.iter().map(|index| subjects[*index].measure(args, rate))).await?;
        for (index, sample) in turn.iter().zip(samples) {
            results.add(Row::new(&case.to_string(), &name, TARGETS), *index, 0, sample);
        }
        try_join_all(turn.iter().map(|index| subjects[*index].finish())).await?;
    }
    Ok(())
}

impl<'a> Subject<'a> {
    /// Starts both stores, and loads the first.
    async fn start(system: &'a System, case: &'a Case, parent: &Path) -> Result<Subject<'a>> {
        let setup = Setup {
            is_replicated: false,
            ..Setup::stores(2)
        };
        let store = Store::start(system, case, setup, parent).await?;
        let hot = case.records() - MOVED_RECORDS.min(case.records() / 4);
        store.cluster.ctl(&["placement", "scheduler", "balance", "off"]).await?;
        // Either store can have created the first region.
        store.cluster.move_region(store.records.key(0), 0).await?;
        store.cluster.split(vec![store.records.key(hot)]).await?;
        store.records.load().await?;
        store.wait_until_quiet(QUIET.0).await?;
        Ok(Subject {
            name: &system.name,
            case,
            store,
            hot,
            position: Cell::new(hot),
            job: Cell::default(),
            backups: Cell::default(),
            snapshots: Cell::default(),
        })
    }

    async fn peak_rate(&self, duration: Duration) -> Result<f64> {
        let (began, first) = (MonoTime::now(), self.position.get());
        let batches = (0..).take_while(|batch| *batch == 0 || MonoTime::now() < began + duration);
        closed_loop(batches, |_| self.write_batch()).await?;
        let rate = (self.position.get() - first) as f64 / MonoTime::now().since(began).as_secs_f64();
        self.store.wait_until_quiet(QUIET.0).await?;
        Ok(rate)
    }

    async fn measure(&self, args: &Args, rate: f64) -> Result<Sample> {
        let (cpu, first) = (self.store.cluster.cpu(), self.position.get());
        let timeline = tokio::select! {
            timeline = self.write_at(rate, args.duration.0) => timeline,
            Err(error) = self.operate(args) => Err(error),
        };
        let timeline = timeline.with_context(|| self.name.to_owned())?;
        let path = args.common.out.join(format!("{NAME}-{}.csv", self.name.replace(' ', "-")));
        std::fs::write(&path, timeline.csv()).with_context(|| format!("write {}", path.display()))?;
        let mut sample = timeline.into_sample();
        sample.extend([
            (
                Figure::Cpu,
                self.store.cluster.cpu_us_since(cpu) / (self.position.get() - first) as f64,
            ),
            (Figure::Backups, self.backups.get().into()),
            (Figure::Snapshots, self.snapshots.get().into()),
        ]);
        Ok(sample)
    }

    /// Runs an open loop. A batch that is still unsent at the end counts with the time that it has waited.
    async fn write_at(&self, rate: f64, duration: Duration) -> Result<Timeline> {
        let (began, size) = (MonoTime::now(), self.case.batch_records());
        let elapsed = || MonoTime::now().since(began);
        let timeline = RefCell::new(Timeline::new(duration));
        let schedule = (0..).map(|batch: u64| Duration::from_secs_f64((batch * size) as f64 / rate));
        let send = async |due: Duration| {
            tokio::time::sleep(due.saturating_sub(elapsed())).await;
            if elapsed() < duration {
                self.write_batch().await?;
            }
            timeline.borrow_mut().add(due, elapsed(), size, self.job.get());
            anyhow::Ok(())
        };
        let batches = stream::iter(schedule.take_while(|due| *due < duration));
        batches.map(Ok).try_for_each_concurrent(BATCHES_IN_FLIGHT_MAX, send).await?;
        Ok(timeline.into_inner())
    }

    async fn write_batch(&self) -> Result<()> {
        let end = self.position.get() + self.case.batch_records();
        self.store.records.write(self.position.replace(end)..end, self.hot).await
    }

    /// Takes a backup, moves the region away and moves it back, until one of them fails.
    async fn operate(&self, args: &Args) -> Result<()> {
        let cluster = &self.store.cluster;
        loop {
            self.begin_job("backup", args.pause.0).await?;
            let dir = tempfile::tempdir_in(args.common.dir.canonicalize()?)?;
            cluster
                .ctl(&["backup", "create", "--to", &dir.path().to_string_lossy()])
                .await?;
            tokio::task::spawn_blocking(|| dir.close()).await??;
            self.backups.set(self.backups.get() + 1);
            for (job, node) in [("send snapshot", 1), ("receive snapshot", 0)] {
                self.begin_job(job, args.pause.0).await?;
                cluster.move_region(self.store.records.key(self.hot), node).await?;
                self.snapshots.set(self.snapshots.get() + 1);
            }
        }
    }

    /// Empties the page cache, so that the job reads from the volume as it would on a large store.
    async fn begin_job(&self, job: &'static str, pause: Duration) -> Result<()> {
        self.job.set("");
        tokio::time::sleep(pause).await;
        self.job.set(job);
        self.store.cluster.evict_from_page_cache_once().await
    }

    /// Verifies a sample of the last pass, and waits for the compactions, which would disturb the next build.
    async fn finish(&self) -> Result<()> {
        let (end, step) = (self.position.get(), self.hot / VERIFIED_RECORDS);
        let positions = (end - self.hot..end).step_by(step as usize);
        closed_loop(positions, |position| self.store.records.check(position, self.hot)).await?;
        self.store.wait_until_quiet(QUIET.0).await
    }
}

impl Timeline {
    fn new(duration: Duration) -> Timeline {
        Timeline {
            latencies: Vec::new(),
            seconds: vec![Second::default(); duration.as_secs() as usize],
        }
    }

    /// Both times count from the start.
    fn add(&mut self, due: Duration, finished: Duration, records: u64, job: &'static str) {
        let latency = finished.saturating_sub(due);
        self.latencies.push(latency);
        if let Some(second) = self.seconds.get_mut(finished.as_secs() as usize) {
            *second = Second {
                records: second.records + records,
                latency_max: second.latency_max.max(latency),
                job,
            };
        }
    }

    fn csv(&self) -> String {
        let mut text = "second,records,latency_ms_max,job\n".to_owned();
        for (
            number,
            Second {
                records,
                latency_max,
                job,
            },
        ) in self.seconds.iter().enumerate()
        {
            writeln!(text, "{number},{records},{},{job}", latency_max.as_millis()).expect("writing to memory");
        }
        text
    }

    fn into_sample(mut self) -> Sample {
        self.latencies.sort_unstable();
        let percentile = |percent: usize| {
            let latency = self.latencies.get(self.latencies.len().saturating_sub(1) * percent / 100);
            latency.map_or(f64::NAN, |latency| latency.as_micros() as f64)
        };
        let counts = || self.seconds.iter().map(|second| second.records as f64);
        Sample::from([
            (Figure::Throughput, counts().sum::<f64>() / self.seconds.len() as f64),
            (Figure::SlowestSecond, counts().fold(f64::NAN, f64::min)),
            (Figure::P50, percentile(50)),
            (Figure::P99, percentile(99)),
            (Figure::LatencyMax, percentile(100)),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_counts_against_every_batch_that_was_due() {
        let mut timeline = Timeline::new(Duration::from_secs(5));
        for due in (0..5000).step_by(10) {
            let finished = if (1000..2000).contains(&due) { 2000 } else { due + 1 };
            timeline.add(Duration::from_millis(due), Duration::from_millis(finished), 64, "backup");
        }
        assert!(timeline.csv().contains("\n1,0,0,\n2,12800,1000,backup\n"));
        let sample = timeline.into_sample();
        let figures = [
            Figure::Throughput,
            Figure::SlowestSecond,
            Figure::P50,
            Figure::P99,
            Figure::LatencyMax,
        ];
        assert_eq!(figures.map(|figure| sample[&figure]), [6400.0, 0.0, 1e3, 950e3, 1e6]);
    }
}
