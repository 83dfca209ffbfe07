//! Clients that increment one counter at the same time, with `apply` and with `run`.
//!
//! Each increment also writes its client's receipt, in the counter's region or in another. After each round, the receipts must
//! agree with the reported outcomes, and the counter with the receipts. So an increment that is lost, repeated or late is found.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::Ts;
use base::apply::{decode_counter, encode_counter};
use client::{Applied, Check, Entry, Error, Mutation, Outcome, ReadFrom, RunOptions, Transaction};
use futures::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;

use super::settle::{Function, outcome_of, random_options, read_entries, run_function};
use super::table::{KEYS, key};
use super::{Run, Workload};

const CLIENTS: usize = 4;

pub struct Counters {
    counter: String,
    receipts: [String; CLIENTS],
    round: u64,
    /// The counter and the receipts that exist, as the last round has left them.
    entries: Vec<Entry>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    Batch,
    /// A batch whose check must fail.
    FailingBatch,
    Run,
}

#[derive(Debug)]
struct Increment {
    method: Method,
    options: RunOptions,
    counter: String,
    receipt: String,
    old_receipt: Option<Entry>,
    /// The new value of the receipt.
    round: String,
}

/// What the client has learned about an increment.
#[derive(Debug)]
struct Report {
    outcome: Outcome,
    /// The new counter, if a batch has returned it.
    count: Option<i64>,
}

impl Counters {
    pub fn new(prefix: &'static str) -> Counters {
        // Regions split only at numbered keys, so the first receipts always share the counter's region.
        let receipt = |client: usize| format!("{}/{client}", key(prefix, if client + 1 < CLIENTS { 0 } else { KEYS }));
        Counters {
            counter: key(prefix, 0),
            receipts: std::array::from_fn(receipt),
            round: 0,
            entries: Vec::new(),
        }
    }

    fn draw(&self, receipt: &str, random: &mut StdRng) -> Increment {
        Increment {
            method: [Method::Batch, Method::Batch, Method::FailingBatch, Method::Run][random.random_range(0..4)],
            options: random_options(random),
            counter: self.counter.clone(),
            receipt: receipt.to_owned(),
            old_receipt: find(&self.entries, receipt).cloned(),
            round: self.round.to_string(),
        }
    }

    async fn read(&self, run: &Run) -> Result<Vec<Entry>> {
        let mut keys = self.receipts.to_vec();
        keys.push(self.counter.clone());
        Ok(read_entries(run, keys, ReadFrom::Leader).await?.1)
    }

    fn count_in(&self, entries: &[Entry]) -> Result<i64> {
        let Some(entry) = find(entries, &self.counter) else {
            return Ok(0);
        };
        decode_counter(&entry.value).context("the counter is not numeric")
    }

    fn check_round(&self, increments: &[Increment], reports: &[Report], entries: &[Entry]) -> Result<()> {
        let mut commits: Vec<(Ts, Option<i64>)> = Vec::new();
        for (increment, report) in increments.iter().zip(reports) {
            let commit_ts = increment.check_receipt(report.outcome, find(entries, &increment.receipt))?;
            commits.extend(commit_ts.map(|ts| (ts, report.count)));
        }
        commits.sort();
        let mut expected = self.count_in(&self.entries)?;
        for (ts, count) in commits {
            expected += 1;
            ensure!(
                count.is_none_or(|count| count == expected),
                "the batch at {ts} has returned {count:?}, expected {expected}"
            );
        }
        let found = self.count_in(entries)?;
        ensure!(found == expected, "the counter is {found}, expected {expected}");
        Ok(())
    }
}

impl Workload for Counters {
    const PAUSE: Duration = Duration::from_millis(400);

    async fn step(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        self.round += 1;
        let (mut increments, mut calls) = (Vec::new(), Vec::new());
        for receipt in &self.receipts {
            increments.push(self.draw(receipt, random));
        }
        for increment in &increments {
            calls.push(increment.perform(run));
        }
        let reports = join_all(calls).await.into_iter().collect::<Result<Vec<Report>>>()?;
        let entries = self.read(run).await?;
        let checked = self.check_round(&increments, &reports, &entries);
        checked.with_context(|| format!("{increments:?} with {reports:?} changed {:?} to {entries:?}", self.entries))?;
        self.entries = entries;
        Ok(())
    }

    async fn verify(&mut self, run: &Run) -> Result<()> {
        let entries = self.read(run).await?;
        ensure!(entries == self.entries, "{:?} has changed to {entries:?}", self.entries);
        Ok(())
    }
}

impl Increment {
    async fn perform(&self, run: &Run) -> Result<Report> {
        let result = if self.method == Method::Run {
            let committed = run_function(&run.txn, self.options.clone(), self).await;
            committed.map(|commit_ts| {
                run.record("run");
                let outcome = Outcome::Committed(commit_ts);
                Report { outcome, count: None }
            })
        } else {
            let client = run.txn.with_deadline(self.options.deadline);
            match client.try_apply(vec![self.check()], self.mutations()).await {
                Ok(applied) => Ok(self.on_applied(run, applied)?),
                Err(error) => Err(error),
            }
        };
        match result {
            Ok(report) => Ok(report),
            Err(error) => Ok(Report {
                outcome: outcome_of(run, error).await?,
                count: None,
            }),
        }
    }

    /// If the receipt exists, the passing check would also pass for a duplicate, so it cannot hide one.
    fn check(&self) -> Check {
        if self.old_receipt.is_some() == (self.method == Method::Batch) {
            Check::exists(self.receipt.clone())
        } else {
            Check::absent(self.receipt.clone())
        }
    }

    fn mutations(&self) -> Vec<Mutation> {
        vec![
            Mutation::add(self.counter.clone(), 1),
            Mutation::put(self.receipt.clone(), self.round.clone()),
        ]
    }

    fn on_applied(&self, run: &Run, applied: Applied) -> Result<Report> {
        let (outcome, count) = match (self.method, applied) {
            (Method::Batch, Applied::Committed { commit_ts, counters }) if counters.len() == 1 => {
                run.record("batch");
                (Outcome::Committed(commit_ts), Some(counters[0]))
            }
            (Method::FailingBatch, Applied::CheckFailed { index: 0, current }) if current == self.old_receipt => {
                run.record("failed check");
                (Outcome::RolledBack, None)
            }
            (_, applied) => bail!("{self:?} has returned {applied:?}"),
        };
        Ok(Report { outcome, count })
    }

    /// Returns the commit timestamp, if the receipt shows that the increment is committed.
    fn check_receipt(&self, outcome: Outcome, receipt: Option<&Entry>) -> Result<Option<Ts>> {
        let commit_ts = receipt.filter(|entry| entry.value == self.round).map(|entry| entry.commit_ts);
        let is_possible = match commit_ts {
            Some(ts) => self.method != Method::FailingBatch && [Outcome::Committed(ts), Outcome::TooOld].contains(&outcome),
            None => receipt == self.old_receipt.as_ref() && !matches!(outcome, Outcome::Committed(_)),
        };
        ensure!(is_possible, "the receipt {} contradicts {outcome:?}", self.receipt);
        Ok(commit_ts)
    }
}

impl Function for Increment {
    async fn execute(&self, txn: &mut Transaction) -> Result<(), Error> {
        let value = txn.get(self.counter.clone()).await?;
        let count = value.map_or(Ok(0), |value| decode_counter(&value));
        let count = count.expect("the counter is numeric");
        txn.put(self.counter.clone(), encode_counter(count + 1)).await?;
        txn.put(self.receipt.clone(), self.round.clone()).await
    }
}

fn find<'a>(entries: &'a [Entry], key: &str) -> Option<&'a Entry> {
    entries.iter().find(|entry| entry.key == key.as_bytes())
}
