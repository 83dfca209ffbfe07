//! Transactional keys with a TTL, which `run` and `apply` write over permanent ones and the other way round.
//!
//! A snapshot's timestamp decides exactly which keys it has. This campaign never recovers PD, so the expiry clock is the physical
//! part of the timestamp.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::{MonoTime, Ts};
use bytes::Bytes;
use client::{Applied, Entry, Error, Mutation, Outcome, ReadFrom, Transaction};
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::Value;

use super::settle::{Function, outcome_of, random_options, read_entries, run_function};
use super::table::{KEYS, if_available, key};
use super::{RECOVERY_TIMEOUT, RETRY_INTERVAL, Run, Workload};
use crate::chaos::value;

/// Half of the writes go to this many keys, which are often overwritten before they expire. The others stay until the sweep.
const BUSY_KEYS: u32 = 8;
/// The time within which the sweep deletes an expired key, unless a fault delays it.
const SWEEP_MS: u64 = 60_000;
const SWEPT_KEYS_CHECKED: usize = 10;

pub struct Leases {
    prefix: &'static str,
    written: u64,
    /// The latest write of each key. A key is left out while that is unknown.
    leases: BTreeMap<String, Lease>,
}

#[derive(Debug)]
struct Lease {
    /// The name of the value.
    name: Option<String>,
    commit_ts: Ts,
    /// The possible expiries in milliseconds. A TTL counts from a timestamp that only the client knows, so the first read
    /// determines the expiry.
    expiry: Option<RangeInclusive<u64>>,
}

struct Put {
    key: String,
    value: Bytes,
    ttl: Option<Duration>,
}

impl Leases {
    pub fn new(prefix: &'static str) -> Leases {
        Leases {
            prefix,
            written: 0,
            leases: BTreeMap::new(),
        }
    }

    fn draw(&mut self, random: &mut StdRng) -> Put {
        let keys = if random.random() { BUSY_KEYS } else { KEYS };
        let key = key(self.prefix, random.random_range(0..keys));
        self.written += 1;
        Put {
            value: value::of(&key, self.written, random.random_range(30..600)).into(),
            key,
            ttl: random
                .random_ratio(3, 4)
                .then_some(Duration::from_millis(random.random_range(500..8000))),
        }
    }

    async fn write(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        let Some(before) = if_available(run.txn.timestamp().await)? else {
            return Ok(());
        };
        let put = self.draw(random);
        match put.perform(run, random).await? {
            Outcome::Committed(commit_ts) => {
                let expiry = |start: Ts, ttl: Duration| start.physical_ms() + ttl.as_millis() as u64;
                let lease = Lease {
                    name: value::name_of(&put.key, Some(&put.value)),
                    commit_ts,
                    expiry: put.ttl.map(|ttl| expiry(before, ttl)..=expiry(commit_ts, ttl)),
                };
                self.leases.insert(put.key, lease);
            }
            Outcome::RolledBack => {}
            Outcome::TooOld => _ = self.leases.remove(&put.key),
        }
        Ok(())
    }

    /// Checks all keys, and returns the time of the snapshot in Unix milliseconds.
    async fn read(&mut self, run: &Run, from: ReadFrom) -> Result<u64> {
        let keys: Vec<String> = self.leases.keys().cloned().collect();
        let (ts, entries) = read_entries(run, keys, from).await?;
        let now = ts.physical_ms();
        for (key, lease) in &mut self.leases {
            let found = entries.iter().find(|entry| entry.key == key.as_bytes());
            let checked = lease.on_read(key, found, now);
            checked.with_context(|| format!("{key} at {ts} from {from:?}, expected {lease:?}"))?;
        }
        if entries.len() < self.leases.len() {
            run.record("expiry");
        }
        Ok(now)
    }
}

impl Workload for Leases {
    const PAUSE: Duration = Duration::from_millis(600);

    async fn step(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        self.write(run, random).await?;
        let from = [ReadFrom::Leader, ReadFrom::Replica, ReadFrom::Stale][random.random_range(0..3)];
        self.read(run, from).await?;
        Ok(())
    }

    async fn verify(&mut self, run: &Run) -> Result<()> {
        let now = self.read(run, ReadFrom::Leader).await?;
        let is_due = |lease: &Lease| lease.expiry.as_ref().is_some_and(|expiry| expiry.end() + SWEEP_MS < now);
        let due = self.leases.iter().filter(|(_, lease)| is_due(lease));
        let due: Vec<(String, Ts)> = due.map(|(key, lease)| (key.clone(), lease.commit_ts)).collect();
        for (key, commit_ts) in due.into_iter().take(SWEPT_KEYS_CHECKED) {
            wait_until_swept(run, &key, commit_ts).await?;
        }
        Ok(())
    }
}

impl Lease {
    fn on_read(&mut self, key: &str, found: Option<&Entry>, now: u64) -> Result<()> {
        let Some(entry) = found else {
            let expiry = self.expiry.as_mut().filter(|expiry| *expiry.start() <= now);
            let expiry = expiry.context("the key is absent before its expiry")?;
            *expiry = *expiry.start()..=now.min(*expiry.end());
            return Ok(());
        };
        let (name, commit_ts) = (value::name_of(key, Some(&entry.value)), entry.commit_ts);
        ensure!(
            name == self.name && commit_ts == self.commit_ts,
            "it reads {name:?} of {commit_ts}"
        );
        match (&mut self.expiry, entry.expires_at_ms()) {
            (None, None) => {}
            (Some(expiry), Some(found)) if expiry.contains(&found) && now < found => *expiry = found..=found,
            (_, found) => bail!("it has the expiry {found:?}"),
        }
        Ok(())
    }
}

impl Put {
    async fn perform(&self, run: &Run, random: &mut StdRng) -> Result<Outcome> {
        let options = random_options(random);
        let result = if random.random() {
            run_function(&run.txn, options, self).await
        } else {
            let mut put = Mutation::put(self.key.clone(), self.value.clone());
            if let Some(ttl) = self.ttl {
                put = put.with_ttl(ttl);
            }
            let client = run.txn.with_deadline(options.deadline);
            match client.try_apply(Vec::new(), vec![put]).await {
                Ok(Applied::Committed { commit_ts, .. }) => Ok(commit_ts),
                Ok(failed) => bail!("a batch without checks has returned {failed:?}"),
                Err(error) => Err(error),
            }
        };
        match result {
            Ok(commit_ts) => Ok(Outcome::Committed(commit_ts)),
            Err(error) => outcome_of(run, error).await,
        }
    }
}

impl Function for Put {
    async fn execute(&self, txn: &mut Transaction) -> Result<(), Error> {
        let (key, value) = (self.key.clone(), self.value.clone());
        match self.ttl {
            Some(ttl) => txn.put_with_ttl(key, value, ttl).await,
            None => txn.put(key, value).await,
        }
    }
}

/// Waits until the put at `commit_ts` has a delete above it, or GC has removed both.
async fn wait_until_swept(run: &Run, key: &str, commit_ts: Ts) -> Result<()> {
    let deadline = MonoTime::now() + RECOVERY_TIMEOUT;
    loop {
        let output = run.ctl(&run.in_keyspace(&["debug", "mvcc", key])).await?;
        let versions: Vec<Value> = test_cluster::rows(&output);
        let has = |kind: &str| {
            let mut of_kind = versions.iter().filter(|row| row["type"] == kind);
            of_kind.any(|row| row["commit_ts"].as_u64() >= Some(commit_ts.0))
        };
        if output.status.code() != Some(2) && (has("delete") || !has("put")) {
            run.record("swept key");
            return Ok(());
        }
        ensure!(MonoTime::now() < deadline, "the expired {key} is never deleted: {output:?}");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
