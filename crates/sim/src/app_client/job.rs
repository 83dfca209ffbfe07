//! Runs one job through the client's public API, and notes what the checks need.

use std::sync::Arc;
use std::time::Duration;

use base::Ts;
use base::apply::{Condition, CounterOp, encode_counter};
use base::runtime::sleep;
use bytes::Bytes;
use client::{
    Applied, Check, CommitToken, Entry, Error, Hint, Mutation, Outcome, RunOptions, RunStep, ScanOptions, Transaction, TxnClient,
    TxnOptions,
};
use futures::TryStreamExt;
use history::Txn;
use parking_lot::Mutex;

use super::generator::{self, SESSION_RANGE, SESSIONS};
use super::model::{Effect, Ending, Intent, Observation};
use crate::txn_client::script::{Script, unpadded};

/// The pause before `outcome` is called again.
const BACKOFF: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct Job {
    pub work: Work,
    /// Of each call.
    pub deadline: Duration,
    pub options: RunOptions,
    /// How long the application waits before it asks for the outcome of an undetermined commit.
    pub outcome_after: Duration,
}

#[derive(Debug)]
pub enum Work {
    /// A script of another workload, with `run`, or with `apply` and a check of each key that it has read.
    Script {
        script: Script,
        is_batch: bool,
    },
    Apply(Intent),
    /// Reads, modifies and writes with `run`. The intent has no checks.
    Run(Intent),
    /// The same in a single transaction.
    Commit(Intent),
    /// Deletes the sessions with `run`.
    DeleteRange,
    /// Takes a timestamp, waits, and reads all keys at it.
    Read {
        after: Duration,
    },
    /// Reads all keys, and then locks and releases them. The simulated stores resolve only some abandoned locks, and the others
    /// would hold up the sweep.
    FinalRead,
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
    let client = client.with_deadline(job.deadline);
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
            Work::Apply(intent) => {
                self.progress.lock().intent = intent.clone();
                let checks: Vec<Check> = intent.checks.iter().map(check).collect();
                let mutations: Vec<Mutation> = intent.writes.iter().map(mutation).collect();
                self.client.apply(checks, mutations).await.map(ending_of)
            }
            Work::Commit(_) => {
                let mut txn = self.client.begin(self.job.options.txn.clone());
                self.attempt(&mut txn).await?;
                txn.commit().await.map(Ending::committed)
            }
            Work::Read { after } => {
                sleep(*after).await;
                self.read_all(begun).await
            }
            Work::FinalRead => {
                let ending = self.read_all(begun).await?;
                let mut txn = self.client.begin(TxnOptions::pessimistic());
                txn.lock_keys(generator::keys()).await?;
                txn.rollback().await.map(|()| ending)
            }
            Work::Script { .. } | Work::Run(_) | Work::DeleteRange => self.run().await,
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
            Work::Run(intent) | Work::Commit(intent) => {
                for (key, effect) in &intent.writes {
                    self.write(txn, key, effect).await?;
                }
                self.progress.lock().intent = intent.clone();
            }
            Work::DeleteRange => {
                let existing = self.scan_sessions(txn.read_ts().await?).await?;
                let deleted = txn.delete_range(SESSION_RANGE[0]..SESSION_RANGE[1]).await?;
                assert_eq!(deleted, existing.len(), "a range deletion counts the keys of its snapshot");
                self.progress.lock().intent = Intent::of(existing.into_iter().map(|key| (key, Effect::Delete)));
            }
            Work::Apply(_) | Work::Read { .. } | Work::FinalRead => unreachable!("the job has no transaction"),
        }
        txn.start_ts().await
    }

    async fn write(&self, txn: &mut Transaction, key: &'static str, effect: &Effect) -> Result<(), Error> {
        match effect {
            Effect::Put(value, None) => txn.put(key, value.clone()).await,
            Effect::Put(value, Some(ttl)) => txn.put_with_ttl(key, value.clone(), *ttl).await,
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
        self.client.apply(checks, mutations).await.map(ending_of)
    }

    async fn read_all(&self, ts: Ts) -> Result<Ending, Error> {
        let entries = self.client.snapshot(ts).batch_get_entries(generator::keys()).await?;
        self.observe(&generator::keys(), ts, &entries);
        self.scan_sessions(ts).await?;
        Ok(Ending::committed(None))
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
    }
}

fn mutation((key, effect): &(&'static str, Effect)) -> Mutation {
    let (mutation, ttl) = match effect {
        Effect::Put(value, ttl) => (Mutation::put(*key, value.clone()), *ttl),
        Effect::Delete => (Mutation::delete(*key), None),
        Effect::Counter(CounterOp::Add(amount), ttl) => (Mutation::add(*key, *amount), *ttl),
        Effect::Counter(CounterOp::Min(limit), ttl) => (Mutation::min(*key, *limit), *ttl),
        Effect::Counter(CounterOp::Max(limit), ttl) => (Mutation::max(*key, *limit), *ttl),
    };
    match ttl {
        Some(ttl) => mutation.with_ttl(ttl),
        None => mutation,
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
