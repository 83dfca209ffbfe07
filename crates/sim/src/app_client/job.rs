//! Runs one job through the client's public API, and notes what the checks need.

use std::sync::Arc;
use std::time::Duration;

use base::Ts;
use base::apply::{Condition, CounterOp, encode_counter};
use base::expiry::Ttl;
use base::runtime::sleep;
use bytes::Bytes;
use client::{
    Applied, Check, CommitToken, Entry, Error, Hint, Isolation, KeyRange, LeaseOptions, Mutation, Outcome, RunOptions, RunStep,
    ScanOptions, Transaction, TxnClient, TxnOptions,
};
use futures::future::{BoxFuture, join, join_all};
use futures::{FutureExt, TryStreamExt};
use history::Txn;
use parking_lot::Mutex;

use super::generator::{self, SESSION_RANGE, SESSIONS, SESSIONS_BOUNDARY};
use super::model::{Effect, Ending, Intent, LEASE, Observation};
use crate::txn_client::script::{Script, unpadded};

/// The pause before `outcome` is called again.
const BACKOFF: Duration = Duration::from_millis(100);
const ARRIVAL_GAP: Duration = Duration::from_millis(400);
const HANDOVER_MAX: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct Job {
    pub work: Work,
    pub isolation: Isolation,
    /// How long the application takes between acquiring a lease or reading the sessions, and writing.
    pub pause: Duration,
    /// Of each call.
    pub deadline: Duration,
    pub options: RunOptions,
    /// How long the application waits before it asks for the outcome of an undetermined commit.
    pub outcome_after: Duration,
    pub delivery: Delivery,
}

/// How the request of a batch reaches the client, as over HTTP. All but `Direct` have a commit token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    Direct,
    Once,
    /// A proxy repeats it after this time.
    Twice(Duration),
    /// The caller settles the token after this time, and the request is delayed by the job's pause.
    Abandoned(Duration),
}

#[derive(Debug)]
pub enum Work {
    /// A script of another workload, with `run`, or with `apply` and a check of each key that it has read.
    Script {
        script: Script,
        is_batch: bool,
    },
    Apply(Intent),
    /// Reads, modifies and writes with `run`. The checks become guards.
    Run(Intent),
    /// The same in a single transaction.
    Commit(Intent),
    /// Like [`Work::Run`], after a read of sessions that must still be true at the commit.
    ReadAndRun(Reading, Intent),
    /// The same as over HTTP: it reads a snapshot, and commits a batch that depends on one range or on each key.
    ReadAndApply {
        is_scan: bool,
        intent: Intent,
    },
    /// Acquires the lock, and writes under its guard with `apply` or `run`.
    Leased {
        ttl: Duration,
        intent: Intent,
        is_batch: bool,
    },
    /// Commits a transaction while it acquires the lock, so that both requests reach the store at about the same time.
    RaceLease(Intent),
    /// Deletes the sessions with `run`.
    DeleteRange,
    /// Takes a timestamp, waits, and reads all keys at it.
    Read {
        after: Duration,
    },
    /// Reads some sessions at a timestamp that their store takes.
    ReadNow {
        is_scan: bool,
    },
    /// Passes a lock on among several waiters. Reads all keys, and then locks and releases them. The simulated stores resolve only some abandoned locks, and the others
    /// would hold up the sweep.
    FinalRead,
}

/// How a transaction reads the sessions. All but `Lock` need serializable isolation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    Get,
    BatchGet,
    Scan,
    /// Drops a scan after its first pair.
    First,
    /// Scans the sessions on one side of the region boundary, so that a write there can commit in one step.
    Half {
        is_upper: bool,
    },
    Lock,
}

impl Reading {
    /// Those that suit a write of any session.
    pub const GENERAL: [Reading; 5] = [Reading::Get, Reading::BatchGet, Reading::Scan, Reading::First, Reading::Lock];
}

/// What a job has done so far. It outlives a crash of the client.
#[derive(Debug, Default)]
pub struct Progress {
    /// The current attempt of a script.
    pub txn: Txn,
    /// What the current attempt of any other job commits.
    pub intent: Intent,
    /// Timestamps from before the job, and from after it.
    pub begun: Ts,
    pub ended: Option<Ts>,
    /// The start timestamps of the attempts that `run` has given up.
    pub abandoned: Vec<Ts>,
    pub observations: Vec<Observation>,
    /// The token and the record of the lease that the job has acquired.
    pub lease: Option<(Ts, Bytes)>,
    /// Set when the job is over.
    pub ending: Option<Ending>,
}

struct Worker {
    client: TxnClient,
    job: Job,
    progress: Arc<Mutex<Progress>>,
}

/// Runs a job, and keeps `progress` up to date.
pub async fn run(client: TxnClient, job: Job, progress: Arc<Mutex<Progress>>) {
    let client = client.with_deadline(job.deadline).with_isolation(job.isolation);
    let worker = Worker { client, job, progress };
    let ending = match worker.work().await {
        Ok(ending) => ending,
        Err(error) if error.hint() == Hint::Undetermined => {
            let token = error.token().expect("an undetermined commit has a token").to_string();
            worker.settle(&token.parse::<CommitToken>().expect("well-formed")).await
        }
        Err(error) => Ending::Failed(base::log::chain(&error).to_string()),
    };
    let ended = match &ending {
        Ending::CheckFailed { .. } => worker.client.timestamp().await.ok(),
        _ => None,
    };
    let mut progress = worker.progress.lock();
    (progress.ending, progress.ended) = (Some(ending), ended);
}

impl Worker {
    async fn work(&self) -> Result<Ending, Error> {
        let begun = self.client.timestamp().await?;
        self.progress.lock().begun = begun;
        match &self.job.work {
            Work::Script { script, is_batch: true } => self.apply_script(script, begun).await,
            Work::Apply(intent) => self.apply(intent.clone()).await,
            Work::ReadAndApply { is_scan, intent } => self.read_and_apply(*is_scan, intent.clone(), begun).await,
            Work::Leased { ttl, intent, is_batch } => {
                let lease = self.client.lock(LEASE, LeaseOptions::new(*ttl).wait(self.job.pause)).await?;
                self.progress.lock().lease = Some((lease.token(), lease.record().clone()));
                sleep(self.job.pause).await;
                if *is_batch {
                    self.apply(self.guarded(intent)).await
                } else {
                    self.run().await
                }
            }
            Work::Commit(_) => self.commit(self.job.options.txn.clone()).await,
            Work::RaceLease(_) => Box::pin(self.race_lease()).await,
            Work::Read { after } => {
                sleep(*after).await;
                self.read_all(begun).await
            }
            Work::ReadNow { is_scan } => self.read_now(*is_scan, begun).await,
            Work::FinalRead => {
                self.hand_over(begun).await?;
                let ending = self.read_all(begun).await?;
                let mut txn = self.client.begin(TxnOptions::pessimistic());
                txn.lock_keys(generator::keys()).await?;
                txn.rollback().await.map(|()| ending)
            }
            Work::ReadAndRun(..) if self.job.pause.is_zero() => join(self.run(), self.push_commits()).await.0,
            Work::Script { .. } | Work::Run(_) | Work::ReadAndRun(..) | Work::DeleteRange => self.run().await,
        }
    }

    async fn apply(&self, intent: Intent) -> Result<Ending, Error> {
        self.progress.lock().intent = intent.clone();
        self.deliver(intent.checks.iter().map(check).collect(), &intent.writes, None)
            .await
    }

    async fn deliver(
        &self,
        checks: Vec<Check>,
        writes: &[(&'static str, Effect)],
        reads: Option<(Ts, Vec<KeyRange>)>,
    ) -> Result<Ending, Error> {
        let mutations: Vec<Mutation> = writes.iter().map(mutation).collect();
        if self.job.delivery == Delivery::Direct || writes.is_empty() {
            return self.client.apply_with(checks, mutations, reads, None).await.map(ending_of);
        }
        let (key, _) = writes[self.progress.lock().begun.physical_ms() as usize % writes.len()];
        let token = &self.client.reserve_token(key.into()).await?;
        let send = |delay: Duration| {
            let request = self
                .client
                .apply_with(checks.clone(), mutations.clone(), reads.clone(), Some(token));
            after(delay, request.boxed())
        };
        let (responses, settled) = match self.job.delivery {
            Delivery::Direct | Delivery::Once => match send(Duration::ZERO).await {
                Err(error) if error.hint() == Hint::Undetermined => return Ok(self.settle(token).await),
                response => return response.map(ending_of),
            },
            Delivery::Twice(delay) => (join_all([Duration::ZERO, delay].map(send)).await, self.settle(token).await),
            Delivery::Abandoned(delay) => join(join_all([send(self.job.pause)]), after(delay, self.settle(token).boxed())).await,
        };
        let mut endings = Vec::from_iter(responses.into_iter().flatten().map(ending_of));
        let commit_ts = |ending: &Ending| match ending {
            Ending::Committed { commit_ts, .. } => *commit_ts,
            Ending::CheckFailed { .. } | Ending::Failed(_) | Ending::Unknown => None,
        };
        let agree = matches!(settled, Ending::Unknown) || endings.iter().all(|ending| commit_ts(ending) == commit_ts(&settled));
        assert!(
            agree,
            "{token} was settled as {settled:?}, but its requests returned {endings:?}"
        );
        Ok(endings.pop().unwrap_or(settled))
    }

    async fn read_and_apply(&self, is_scan: bool, mut intent: Intent, ts: Ts) -> Result<Ending, Error> {
        let entries = self.client.snapshot(ts).batch_get_entries(SESSIONS).await?;
        let state = |key| find(&entries, key).map_or(Condition::Absent, |entry| Condition::CommitTs(entry.commit_ts));
        intent.checks = SESSIONS.map(|key| (key, state(key))).into();
        let ranges = if is_scan {
            vec![KeyRange::from(SESSION_RANGE[0]..SESSION_RANGE[1])]
        } else {
            SESSIONS.map(KeyRange::key).into()
        };
        sleep(self.job.pause).await;
        self.progress.lock().intent = intent.clone();
        self.deliver(Vec::new(), &intent.writes, Some((ts, ranges))).await
    }

    async fn commit(&self, options: TxnOptions) -> Result<Ending, Error> {
        let mut txn = self.client.begin(options);
        self.attempt(&mut txn).await?;
        txn.commit().await.map(Ending::committed)
    }

    async fn race_lease(&self) -> Result<Ending, Error> {
        let commit = async {
            // An acquisition begins with the same read.
            self.client.get_entry(LEASE).await?;
            self.commit(TxnOptions::default()).await
        };
        futures::future::join(self.client.try_lock(LEASE, LeaseOptions::new(self.job.deadline)), commit)
            .await
            .1
    }

    /// Keeps scanning the sessions for a while, which pushes the commits of their writers.
    async fn push_commits(&self) {
        let scan = || async {
            for _ in 0..6 {
                self.scan_sessions(self.client.timestamp().await?).await?;
            }
            Ok::<(), Error>(())
        };
        drop(futures::future::try_join(scan(), scan()).await);
    }

    /// Adds the guard of the job's lease, if it has one.
    fn guarded(&self, intent: &Intent) -> Intent {
        match &self.progress.lock().lease {
            Some((_, record)) => intent.clone().only_if(LEASE, Condition::Value(record.clone())),
            None => intent.clone(),
        }
    }

    /// The loop of `TxnClient::run`, which also notes the attempts that it gives up.
    async fn run(&self) -> Result<Ending, Error> {
        let mut run = self.client.start_run(self.job.options.clone());
        loop {
            let mut txn = run.begin().await?;
            match self.attempt(&mut txn).await {
                Ok(start_ts) => match run.commit(txn).await? {
                    RunStep::Committed(commit_ts) => return Ok(Ending::committed(commit_ts)),
                    RunStep::Retry => self.progress.lock().abandoned.push(start_ts),
                },
                Err(error) => {
                    if !run.abort(txn).await {
                        return Err(error);
                    }
                }
            }
        }
    }

    /// Does the job's reads and writes, and returns the start timestamp.
    async fn attempt(&self, txn: &mut Transaction) -> Result<Ts, Error> {
        match &self.job.work {
            Work::Script { script, .. } => self.attempt_script(txn, script).await?,
            Work::Run(intent)
            | Work::Commit(intent)
            | Work::RaceLease(intent)
            | Work::ReadAndRun(_, intent)
            | Work::Leased { intent, .. } => {
                let mut intent = self.guarded(intent);
                intent.checks.iter().for_each(|guard| txn.guard(check(guard)));
                if let Work::ReadAndRun(reading, _) = &self.job.work {
                    intent.checks.extend(read_sessions(txn, *reading).await?);
                    sleep(self.job.pause).await;
                }
                for (key, effect) in &intent.writes {
                    self.write(txn, key, effect).await?;
                }
                self.progress.lock().intent = intent;
            }
            Work::DeleteRange => {
                let existing = self.scan_sessions(txn.read_ts().await?).await?;
                let deleted = txn.delete_range(SESSION_RANGE[0]..SESSION_RANGE[1]).await?;
                assert_eq!(deleted, existing.len(), "a range deletion counts the keys of its snapshot");
                let mut intent = Intent::of(existing.iter().map(|key| (*key, Effect::Delete)));
                if self.job.isolation == Isolation::Serializable {
                    let state = |key| {
                        if existing.contains(&key) {
                            Condition::Exists
                        } else {
                            Condition::Absent
                        }
                    };
                    intent.checks = SESSIONS.map(|key| (key, state(key))).into();
                }
                self.progress.lock().intent = intent;
            }
            Work::Apply(_) | Work::ReadAndApply { .. } | Work::Read { .. } | Work::ReadNow { .. } | Work::FinalRead => {
                unreachable!("the job has no transaction")
            }
        }
        txn.start_ts().await
    }

    async fn write(&self, txn: &mut Transaction, key: &'static str, effect: &Effect) -> Result<(), Error> {
        match effect {
            Effect::Put(value, Ttl::Never) => txn.put(key, value.clone()).await,
            Effect::Put(value, Ttl::Exactly(ms)) => txn.put_with_ttl(key, value.clone(), Duration::from_millis(*ms)).await,
            Effect::Put(_, Ttl::For(_) | Ttl::Until(_)) => unreachable!("jobs have exact durations"),
            Effect::PutKeepingTtl(value) => txn.put_with_ttl(key, value.clone(), client::Expiry::Keep).await,
            Effect::Delete => txn.delete(key).await,
            Effect::Counter(op, _) => {
                // An optimistic attempt takes no lock, whether or not `run` has locked the key in advance.
                let current = if self.job.options.txn.pessimistic {
                    txn.get_for_update(key).await?
                } else {
                    txn.get(key).await?
                };
                let counter = op.apply(current.as_deref()).expect("the counters are numeric and small");
                txn.put(key, encode_counter(counter)).await
            }
        }
    }

    async fn attempt_script(&self, txn: &mut Transaction, script: &Script) -> Result<(), Error> {
        let pairs = if script.lock_reads {
            txn.batch_get_for_update(script.reads.clone()).await?
        } else {
            txn.batch_get(script.reads.clone()).await?
        };
        let (start_ts, read_ts) = (txn.start_ts().await?, txn.read_ts().await?);
        // The client does not report when a pessimistic transaction has read.
        let record = Txn {
            start_ts: Some(start_ts.0),
            ..evaluate(script, &pairs, (!self.job.options.txn.pessimistic).then_some(read_ts))
        };
        for write in &record.writes {
            match write.value.clone() {
                Some(value) => txn.put(write.key.clone(), value).await?,
                None => txn.delete(write.key.clone()).await?,
            }
        }
        self.progress.lock().txn = record;
        Ok(())
    }

    async fn apply_script(&self, script: &Script, ts: Ts) -> Result<Ending, Error> {
        let entries = self.client.snapshot(ts).batch_get_entries(script.reads.clone()).await?;
        let pairs: Vec<(Bytes, Bytes)> = entries.iter().map(|entry| (entry.key.clone(), entry.value.clone())).collect();
        let record = evaluate(script, &pairs, Some(ts));
        let (checks, mutations) = batch_of(&record, &entries);
        self.progress.lock().txn = record;
        if mutations.is_empty() {
            return Ok(Ending::committed(None));
        }
        self.client.try_apply(checks, mutations).await.map(ending_of)
    }

    async fn read_all(&self, ts: Ts) -> Result<Ending, Error> {
        let entries = self.client.snapshot(ts).batch_get_entries(generator::keys()).await?;
        self.observe(&generator::keys(), ts, &entries);
        self.scan_sessions(ts).await?;
        Ok(Ending::committed(None))
    }

    async fn read_now(&self, is_scan: bool, begun: Ts) -> Result<Ending, Error> {
        let (present, mut keys) = (self.client.present(), SESSIONS.to_vec());
        let entries = if is_scan {
            let scan = present.scan_entries((SESSION_RANGE[0]..SESSION_RANGE[1]).into(), ScanOptions::default());
            scan.try_collect().await?
        } else {
            keys.retain(|key| *key < SESSIONS_BOUNDARY);
            present.batch_get_entries(keys.iter().copied().map(Bytes::from)).await?
        };
        let ts = present.ts().await?;
        assert!(ts > begun, "a read that began after {begun} has the timestamp {ts}");
        self.observe(&keys, ts, &entries);
        Ok(Ending::committed(None))
    }

    /// The faults have ended, so no waiter may need a timer.
    async fn hand_over(&self, id: Ts) -> Result<(), Error> {
        let lock = || {
            self.client.lock(
                format!("bq1{id}"),
                LeaseOptions::new(Duration::from_secs(60)).wait(HANDOVER_MAX),
            )
        };
        let first = lock().await?;
        let wait = async |place: u32| {
            sleep(place * ARRIVAL_GAP).await;
            let lease = lock().await;
            assert!(
                !matches!(lease, Err(Error::Locked { .. })),
                "waiter {place} has not got a released lock"
            );
            let lease = lease?;
            let released_at = base::runtime::now();
            lease.release().await.map(|_| (lease.token(), released_at))
        };
        let release = async {
            sleep(2 * ARRIVAL_GAP).await;
            first.release().await.map(|_| base::runtime::now())
        };
        let (released_at, earlier, later) = futures::future::try_join3(release, wait(0), wait(1)).await?;
        assert!(earlier.0 < later.0, "the later waiter has got the lock first");
        assert!(
            later.1.since(released_at) < HANDOVER_MAX / 2,
            "a waiter has slept through a release"
        );
        Ok(())
    }

    /// Returns the sessions that exist at `ts`.
    async fn scan_sessions(&self, ts: Ts) -> Result<Vec<&'static str>, Error> {
        let range = SESSION_RANGE[0]..SESSION_RANGE[1];
        let scan = self.client.snapshot(ts).scan_entries(range, ScanOptions::default());
        let entries: Vec<Entry> = scan.try_collect().await?;
        self.observe(&SESSIONS, ts, &entries);
        Ok(SESSIONS.into_iter().filter(|key| find(&entries, key).is_some()).collect())
    }

    fn observe(&self, keys: &[&'static str], ts: Ts, entries: &[Entry]) {
        let mut progress = self.progress.lock();
        for &key in keys {
            let entry = find(entries, key).cloned();
            progress.observations.push(Observation { key, ts, entry });
        }
    }

    async fn settle(&self, token: &CommitToken) -> Ending {
        sleep(self.job.outcome_after).await;
        loop {
            match self.client.outcome(token).await {
                Ok(Outcome::Committed(commit_ts)) => return Ending::committed(Some(commit_ts)),
                Ok(Outcome::RolledBack) => return Ending::Failed("it was rolled back".into()),
                Ok(Outcome::TooOld) => return Ending::Unknown,
                Err(_) => sleep(BACKOFF).await,
            }
        }
    }
}

/// Returns what the transaction has learned. Values are unique, so they identify versions.
async fn read_sessions(txn: &mut Transaction, reading: Reading) -> Result<Vec<(&'static str, Condition)>, Error> {
    let mut scan = txn.scan(SESSION_RANGE[0]..SESSION_RANGE[1], ScanOptions::default());
    let mut keys = SESSIONS.to_vec();
    let pairs: Vec<(Bytes, Bytes)> = match reading {
        Reading::Get => {
            keys.truncate(1);
            Vec::from_iter(txn.get(keys[0]).await?.map(|value| (keys[0].into(), value)))
        }
        Reading::BatchGet => txn.batch_get(SESSIONS).await?,
        Reading::Lock => txn.batch_get_for_update(SESSIONS).await?,
        Reading::Scan => scan.try_collect().await?,
        Reading::Half { is_upper } => {
            let [lower, upper] = [SESSION_RANGE[0]..SESSIONS_BOUNDARY, SESSIONS_BOUNDARY..SESSION_RANGE[1]];
            let range = if is_upper { upper } else { lower };
            keys.retain(|key| range.contains(key));
            txn.scan(range, ScanOptions::default()).try_collect().await?
        }
        Reading::First => {
            let first = scan.try_next().await?;
            keys.retain(|key| first.as_ref().is_none_or(|(first, _)| first >= key));
            Vec::from_iter(first)
        }
    };
    let state = |key: &str| match pairs.iter().find(|(found, _)| found == key) {
        Some((_, value)) => Condition::Value(value.clone()),
        None => Condition::Absent,
    };
    Ok(keys.into_iter().map(|key| (key, state(key))).collect())
}

async fn after<T>(delay: Duration, work: BoxFuture<'_, T>) -> T {
    sleep(delay).await;
    work.await
}

fn find<'a>(entries: &'a [Entry], key: &str) -> Option<&'a Entry> {
    entries.iter().find(|entry| entry.key == key.as_bytes())
}

/// Returns a script's reads and writes, given the pairs that exist at `ts`.
fn evaluate(script: &Script, pairs: &[(Bytes, Bytes)], ts: Option<Ts>) -> Txn {
    let mut txn = script.invocation();
    for read in &mut txn.reads {
        let found = pairs.iter().find(|(key, _)| *key == read.key.as_bytes());
        (read.value, read.ts) = (found.map(|(_, value)| unpadded(value)), ts.map(|ts| ts.0));
    }
    if !(script.is_insert() && txn.reads[0].value.is_some()) {
        txn.writes = script.writes(&txn.reads);
    }
    txn
}

/// Returns a batch that makes the writes of `txn` unless one of its reads has changed.
fn batch_of(txn: &Txn, entries: &[Entry]) -> (Vec<Check>, Vec<Mutation>) {
    let checks = txn.reads.iter().enumerate().map(|(at, read)| match find(entries, &read.key) {
        None => Check::absent(read.key.clone()),
        Some(entry) if at % 2 == 0 => Check::commit_ts(entry.key.clone(), entry.commit_ts),
        Some(entry) => Check::value(entry.key.clone(), entry.value.clone()),
    });
    let mutations = txn.writes.iter().map(|write| match &write.value {
        Some(value) => Mutation::put(write.key.clone(), value.clone()),
        None => Mutation::delete(write.key.clone()),
    });
    (checks.collect(), mutations.collect())
}

fn check((key, condition): &(&'static str, Condition)) -> Check {
    match condition {
        Condition::Exists => Check::exists(*key),
        Condition::Absent => Check::absent(*key),
        Condition::Value(value) => Check::value(*key, value.clone()),
        Condition::CommitTs(commit_ts) => Check::commit_ts(*key, *commit_ts),
        Condition::AtLeast(bound) => Check::at_least(*key, *bound),
        Condition::AtMost(bound) => Check::at_most(*key, *bound),
    }
}

fn mutation((key, effect): &(&'static str, Effect)) -> Mutation {
    let (mutation, ttl) = match effect {
        Effect::Put(value, ttl) => (Mutation::put(*key, value.clone()), *ttl),
        Effect::PutKeepingTtl(value) => (Mutation::put(*key, value.clone()).keep_ttl(), Ttl::Never),
        Effect::Delete => (Mutation::delete(*key), Ttl::Never),
        Effect::Counter(CounterOp::Add(amount), ttl) => (Mutation::add(*key, *amount), *ttl),
        Effect::Counter(CounterOp::Min(limit), ttl) => (Mutation::min(*key, *limit), *ttl),
        Effect::Counter(CounterOp::Max(limit), ttl) => (Mutation::max(*key, *limit), *ttl),
    };
    match ttl {
        Ttl::Never => mutation,
        Ttl::Exactly(ms) => mutation.with_ttl(Duration::from_millis(ms)),
        Ttl::For(_) | Ttl::Until(_) => unreachable!("jobs have exact durations"),
    }
}

fn ending_of(applied: Applied) -> Ending {
    match applied {
        Applied::Committed { commit_ts, counters } => Ending::Committed {
            commit_ts: Some(commit_ts),
            counters: Some(counters),
        },
        Applied::CheckFailed { index, current } => Ending::CheckFailed { index, current },
    }
}
