//! Runs one case on the systems that are up at the same time: all of them with `--slice`, and otherwise one.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result};
use base::MonoTime;
use client::{ClientOptions, RawClient};
use futures::future::{join_all, try_join_all};

use super::Args;
use super::case::{self, Case, Step};
use crate::compare::System;
use crate::compare::cluster::{self, Cluster, Setup};
use crate::compare::generator::{self, Generator, Reply, Request};
use crate::compare::results::{Figure, Results, Row, Sample, Targets};
use crate::compare::security::{Access, CLIENT};
use crate::compare::slices::{self, Account};
use crate::report::Target;
use crate::spread::{self, Spread};

/// After a load, the servers must be idle for this long. Deferred compactions start within that time.
const IDLE_AFTER_LOAD: Duration = Duration::from_secs(5);
/// Before the disk is measured, regions must also have hibernated and their Raft logs must have been purged.
const IDLE_BEFORE_FOOTPRINT: Duration = Duration::from_secs(22);
/// Regions hibernate within this time, and it covers the longest of the frequent timers.
const IDLE_PERIOD: Duration = Duration::from_secs(10);
const IDLE_TARGETS: Targets = &[(Figure::Cpu, Target::AtMost(0.5))];
const ENCRYPTION_TARGETS: Targets = &[(Figure::Throughput, Target::AtLeast(0.93))];
const FOOTPRINT_TARGETS: Targets = &[(Figure::Memory, Target::AtMost(1.0)), (Figure::Start, Target::AtMost(1.0))];
/// Each operation of the workload `consume` takes 500 items.
const CONSUME_OPERATIONS: u64 = 100;
const SYNC_DELAY: Duration = Duration::from_millis(300);
/// These puts end before the slow store can hand over its leadership.
const SLOW_LEADER_PUTS: u64 = 5;

pub struct Trial<'a> {
    pub args: &'a Args,
    pub case: &'a Case,
    pub rounds: Range<usize>,
    pub results: &'a mut Results,
    /// The closed-loop throughput of each workload, on the first system that has run it. All trials of a case share it.
    pub peaks: &'a mut Vec<(Request, f64)>,
    pub subjects: Vec<Subject>,
    /// Names the earlier steps that have changed the data or its place.
    pub suffix: String,
}

/// One system with its client.
pub struct Subject {
    /// The system's position in the results.
    index: usize,
    name: String,
    generator: Generator,
    cluster: Cluster,
    /// The charges of the current step.
    account: Account,
    /// The replies of the current round together.
    reply: Reply,
    /// The records that loads have written, including overwrites.
    loaded: u64,
}

impl Trial<'_> {
    pub async fn run(mut self) -> Result<()> {
        let case = self.case;
        let outcome = self.run_steps().await;
        for subject in &mut self.subjects {
            subject
                .cluster
                .check_alive()
                .with_context(|| format!("{case}: {}", subject.name))?;
        }
        outcome.with_context(|| case.to_string())?;
        if self.args.graceful_stop {
            for mut subject in self.subjects {
                drop(subject.generator);
                subject.cluster.stop().await.context(subject.name)?;
            }
        }
        Ok(())
    }

    async fn run_steps(&mut self) -> Result<()> {
        let case = self.case;
        self.load("Load", 1).await?;
        for &step in &case.steps {
            // The files and processes of an external cluster are out of reach.
            if matches!(step, Step::Uncached | Step::Compact | Step::SlowLeader) {
                self.subjects.retain(|subject| subject.cluster.is_local());
            }
            if self.subjects.is_empty() {
                break;
            }
            match step {
                Step::Run(request) => self.workload(&case::name(&request), request).await?,
                Step::Paced(request) => {
                    let peak = self.peaks.iter().find(|(known, _)| *known == request);
                    let rate = peak.context("the peak rate is unknown: no operation finished in time")?.1 / 2.0;
                    let name = format!("{}, at half the peak rate", case::name(&request));
                    self.workload(&name, Request { rate, ..request }).await?;
                }
                Step::Overwrite(passes) => self.load("Overwrite", passes).await?,
                Step::Idle => self.idle().await,
                Step::Footprint => self.footprint().await?,
                Step::SlowLeader => self.slow_leader().await?,
                Step::Uncached => self
                    .subjects
                    .iter_mut()
                    .for_each(|subject| subject.cluster.evict_from_page_cache()),
                Step::Consume => drop(try_join_all(self.subjects.iter_mut().map(Subject::consume)).await?),
                Step::Compact => drop(try_join_all(self.subjects.iter().map(Subject::compact)).await?),
            }
            self.suffix += step.suffix();
        }
        Ok(())
    }

    /// Writes each record `passes` times. That is one sample, because the cost of compactions grows during a load.
    async fn load(&mut self, name: &str, passes: u64) -> Result<()> {
        let (args, case) = (self.args, self.case);
        let request = Request {
            clients: self.clients("load"),
            seconds: args.slices.slice.unwrap_or_default().as_secs_f64(),
            load_end: self.subjects[0].loaded + passes * case.data.records,
            ..Request::new("load")
        };
        let written_before: Vec<f64> = self.subjects.iter().map(Subject::write_call_bytes).collect();
        for subject in &mut self.subjects {
            (subject.account, subject.reply) = Default::default();
        }
        let mut cycle = 0;
        while self.subjects.iter().any(|subject| subject.loaded < request.load_end) {
            for index in spread::order(cycle, self.subjects.len()) {
                let subject = &mut self.subjects[index];
                if subject.loaded < request.load_end {
                    subject.loaded += subject.slice(request).await?;
                }
            }
            cycle += 1;
        }
        try_join_all(self.subjects.iter_mut().map(|subject| subject.settle(args.settle.0))).await?;
        let (row, bytes) = (
            self.row(name, case.load_targets()),
            case.stored_bytes(passes * case.data.records),
        );
        for (subject, before) in self.subjects.iter_mut().zip(written_before) {
            let mut sample = subject.sample().await?;
            if subject.cluster.is_local() {
                sample.insert(Figure::WrittenPerLoadedByte, (subject.write_call_bytes() - before) / bytes);
            }
            self.results.add(row.clone(), subject.index, self.rounds.start, sample);
        }
        Ok(())
    }

    async fn workload(&mut self, name: &str, request: Request) -> Result<()> {
        let (args, case) = (self.args, self.case);
        let warm_up = args.warm_up.map_or(args.duration.0 / 4, |span| span.0);
        let (row, (count, length)) = (
            self.row(name, self.case.targets(&request)),
            args.slices.divide(args.duration.0),
        );
        let clients = self.clients(request.workload);
        let lasting = |duration: Duration| Request {
            clients,
            seconds: duration.as_secs_f64(),
            ..request
        };
        for subject in &mut self.subjects {
            subject.cluster.fill_page_cache()?;
            subject.account = Account::default();
            if !warm_up.is_zero() {
                subject.slice(lasting(warm_up)).await?;
            }
            // Discards the charges of the warm-up.
            subject.account.take(1.0);
        }
        let serial_before = self.subjects.iter().map(|subject| subject.cluster.serial_times());
        let serial_before = serial_before.collect::<Result<Vec<_>>>()?;
        let mut rates = Vec::new();
        for round in self.rounds.clone() {
            for subject in &mut self.subjects {
                subject.cluster.fill_page_cache()?;
                subject.reply = Reply::default();
            }
            for index in slices::turns(round, count, self.subjects.len()) {
                self.subjects[index].slice(lasting(length)).await?;
            }
            for subject in &mut self.subjects {
                self.results.add(row.clone(), subject.index, round, subject.sample().await?);
            }
            rates.push(self.subjects[0].reply.per_second);
        }
        // The servers measure only a sample, so the shares cover all rounds on this cluster.
        for (subject, before) in self.subjects.iter().zip(serial_before) {
            let shares = subject.cluster.serial_times()?.shares_since(&before, case.stores);
            self.results.add(row.clone(), subject.index, self.rounds.start, shares);
        }
        if self.peaks.iter().all(|(known, _)| *known != request) {
            let peak = Spread::of(rates).filter(|rates| rates.median > 0.0);
            self.peaks.extend(peak.map(|rates| (request, rates.median)));
        }
        Ok(())
    }

    /// Measures all systems at the same time.
    async fn idle(&mut self) {
        let (row, timeout) = (self.row("Idle, per second", IDLE_TARGETS), self.args.settle.0);
        let clusters = self.subjects.iter().map(|subject| &subject.cluster);
        join_all(clusters.map(|cluster| cluster.wait_until_idle(IDLE_PERIOD, timeout))).await;
        for round in self.rounds.clone() {
            let samples = join_all(self.subjects.iter().map(Subject::idle)).await;
            for (subject, sample) in self.subjects.iter().zip(samples) {
                self.results.add(row.clone(), subject.index, round, sample);
            }
        }
    }

    /// Measures the cost of the stored data once, and the start time in each round.
    async fn footprint(&mut self) -> Result<()> {
        let (row, timeout) = (self.row("Footprint", FOOTPRINT_TARGETS), self.args.settle.0);
        let mut subjects: Vec<_> = self
            .subjects
            .iter_mut()
            .filter(|subject| subject.cluster.is_local())
            .collect();
        let waits = subjects
            .iter()
            .map(|subject| subject.cluster.wait_until_idle(IDLE_BEFORE_FOOTPRINT, timeout));
        join_all(waits).await;
        for subject in &subjects {
            let sample = subject.footprint(self.case).await?;
            self.results.add(row.clone(), subject.index, self.rounds.start, sample);
        }
        for round in self.rounds.clone() {
            for index in spread::order(round, subjects.len()) {
                let subject = &mut subjects[index];
                let took = subject.restart().await.with_context(|| subject.name.clone())?;
                let sample = Sample::from([(Figure::Start, took.as_secs_f64() * 1e3)]);
                self.results.add(row.clone(), subject.index, round, sample);
            }
        }
        Ok(())
    }

    /// Measures once per cluster, because PD then avoids the slow store.
    async fn slow_leader(&mut self) -> Result<()> {
        let row = self.row("Put, slow disk on the leader", &[]);
        let request = Request {
            operations: SLOW_LEADER_PUTS,
            ..Request::new("put")
        };
        for subject in &mut self.subjects {
            // Wakes the region.
            subject.generator.run(request).await?;
            let _delay = subject.cluster.delay_leader_syncs(SYNC_DELAY).await?;
            let sample = Sample::from([(Figure::P50, subject.generator.run(request).await?.p50_us)]);
            self.results.add(row.clone(), subject.index, self.rounds.start, sample);
        }
        Ok(())
    }

    fn clients(&self, workload: &str) -> u64 {
        let wanted = self.case.clients.unwrap_or(self.args.clients);
        let clients = wanted.min(self.case.clients_max(workload, self.args.bytes_in_flight));
        if clients < wanted {
            eprintln!("{workload}: --bytes-in-flight allows {clients} of the {wanted} clients");
        }
        clients
    }

    fn row(&self, name: &str, targets: Targets) -> Row {
        let targets = if self.args.encryption { ENCRYPTION_TARGETS } else { targets };
        Row::new(&self.case.to_string(), &format!("{name}{}", self.suffix), targets)
    }
}

impl Subject {
    /// Starts an empty cluster and its client. `number` selects the keys of the case.
    pub async fn start(args: &Args, case: &Case, number: usize, index: usize, system: &System) -> Result<Subject> {
        let setup = Setup {
            has_fixed_regions: case.regions.is_some(),
            memory_limit: case.memory,
            access: if case.has_tls { Access::Tls } else { Access::Plaintext },
            is_encrypted: case.is_encrypted,
            ..Setup::stores(case.stores)
        };
        let cluster = system.start(&setup, &args.common.dir).await?;
        let boundaries = case.data.boundaries(number, case.regions.unwrap_or(1));
        cluster
            .split_and_balance(boundaries)
            .await
            .with_context(|| system.name.clone())?;
        let mut flags = cluster.tls_flags(CLIENT);
        flags.push(format!("-batch={}", case.batch_records(args.bytes_in_flight)));
        Ok(Subject {
            index,
            name: system.name.clone(),
            generator: Generator::start_with(&args.generator, &cluster.pd, &flags, &case.data, number).await?,
            cluster,
            account: Account::default(),
            reply: Reply::default(),
            loaded: 0,
        })
    }

    /// Runs one slice of the round, and returns its operations.
    async fn slice(&mut self, request: Request) -> Result<u64> {
        let continues = self.reply.operations > 0;
        let run = self.generator.run(Request { continues, ..request });
        let reply = self
            .account
            .charge(&self.cluster, run)
            .await
            .with_context(|| self.name.clone())?;
        let operations = reply.operations;
        self.reply.append(reply);
        Ok(operations)
    }

    /// Charges the work that follows a load.
    async fn settle(&mut self, timeout: Duration) -> Result<()> {
        let idle = async {
            self.cluster.wait_until_idle(IDLE_AFTER_LOAD, timeout).await;
            Ok(())
        };
        self.account.charge(&self.cluster, idle).await
    }

    async fn idle(&self) -> Sample {
        let (cpu, sleeps) = (self.cluster.cpu(), self.cluster.sleeps());
        tokio::time::sleep(IDLE_PERIOD).await;
        let (cpu_us, sleeps) = (self.cluster.cpu_us_since(cpu), self.cluster.sleeps().since(&sleeps));
        if cpu_us.is_nan() {
            return Sample::new();
        }
        let seconds = IDLE_PERIOD.as_secs_f64();
        Sample::from([(Figure::Cpu, cpu_us / seconds), (Figure::Sleeps, sleeps as f64 / seconds)])
    }

    async fn consume(&mut self) -> Result<()> {
        let request = Request {
            operations: CONSUME_OPERATIONS,
            ..Request::new("consume")
        };
        self.slice(request).await.map(drop)
    }

    async fn compact(&self) -> Result<String> {
        self.cluster
            .ctl(&["data", "compact"])
            .await
            .with_context(|| self.name.clone())
    }

    /// Returns NaN if a process hides its counters, as it does when it has a master key.
    fn write_call_bytes(&self) -> f64 {
        self.cluster.write_call_bytes().map_or(f64::NAN, |bytes| bytes as f64)
    }

    /// Ends a round.
    async fn sample(&mut self) -> Result<Sample> {
        let (reply, operations) = (&self.reply, self.reply.operations as f64);
        let mut sample = self.account.take(operations);
        sample.extend([
            (Figure::Throughput, reply.per_second),
            (Figure::P50, reply.p50_us),
            (Figure::P99, reply.p99_us),
            (Figure::Resident, self.cluster.resident_percent().await?),
        ]);
        if reply.retries > 0 {
            sample.insert(Figure::Retries, reply.retries as f64 / operations);
        }
        if self.cluster.is_local() {
            sample.insert(Figure::Memory, self.cluster.memory_mib()?);
        }
        Ok(sample)
    }

    async fn footprint(&self, case: &Case) -> Result<Sample> {
        let cluster = &self.cluster;
        let (live, written) = (case.stored_bytes(self.reply.records), case.stored_bytes(self.reply.written));
        Ok(Sample::from([
            (Figure::Memory, cluster.memory_mib()?),
            (Figure::DiskPerLiveByte, cluster.disk_bytes("") as f64 / live),
            (
                Figure::EnginePerLiveByte,
                cluster.disk_bytes(cluster::ENGINE_DIR) as f64 / live,
            ),
            (Figure::WriteAmplification, cluster.written_bytes()? as f64 / written),
            (Figure::Resident, cluster.resident_percent().await?),
        ]))
    }

    /// Kills the servers, and returns the time from their start to the first read.
    async fn restart(&mut self) -> Result<Duration> {
        self.cluster.kill()?;
        let start = MonoTime::now();
        self.cluster.spawn().await?;
        // A new client has no broken connections to back off from.
        let options = ClientOptions {
            tls: self.cluster.tls_options(CLIENT),
            ..ClientOptions::default()
        };
        let client = RawClient::connect(&[&self.cluster.pd], options).await?;
        client.with_deadline(cluster::TIMEOUT).get(generator::PREFIX).await?;
        Ok(MonoTime::now().since(start))
    }
}
