//! The Rust runner's runs, batches, outcomes and entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use base::Ts;
use base::apply::decode_counter;
use bytes::Bytes;
use client::{
    Applied, Check, Entry, Error, ExactEntry, LeaseOptions, Mutation, Outcome, RunOptions, Snapshot, Transaction, TxnClient,
};
use futures::TryStreamExt;

use super::{Failure, named, number, range, scan_options, span, wrong};
use crate::protocol::{Line, hex, list, unhex};

/// The function of `txns.run`.
struct Increment {
    client: TxnClient,
    key: Bytes,
    conflicts: u64,
    then_fails: bool,
    calls: AtomicU64,
}

/// Why the function has failed.
enum Stop {
    Client(Error),
    Requested,
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Client(error)
    }
}

impl Increment {
    async fn attempt(&self, txn: &mut Transaction) -> Result<String, Stop> {
        let calls = self.calls.fetch_add(1, Ordering::Relaxed) + 1;
        let found = txn.get_for_update(self.key.clone()).await?.unwrap_or_default();
        let value = (String::from_utf8_lossy(&found).parse::<i64>().unwrap_or(0) + 1).to_string();
        if calls <= self.conflicts {
            let mutations = vec![Mutation::add(self.key.clone(), 100)];
            let _committed = self.client.apply(Vec::new(), mutations).await?;
        }
        txn.put(self.key.clone(), value.clone()).await?;
        if self.then_fails { Err(Stop::Requested) } else { Ok(value) }
    }
}

pub(super) async fn run(client: TxnClient, line: &Line) -> Result<Line, Failure> {
    if line.text("then") == "commit" {
        // That would not compile in Rust, so report a configuration error in its place.
        return Err(Failure::Client(Error::BadAddress {
            address: "commit".into(),
        }));
    }
    let increment = Arc::new(Increment {
        client: client.clone(),
        key: line.bytes("key")?.into(),
        conflicts: line.number("conflicts")?,
        then_fails: line.text("then") == "fail",
        calls: AtomicU64::new(0),
    });
    let (options, function) = (run_options(line)?, increment.clone());
    let ended = client
        .run_with(options, async move |txn: &mut Transaction| function.attempt(txn).await)
        .await;
    let answer = number(line, increment.calls.load(Ordering::Relaxed));
    match ended {
        Ok((value, _)) => Ok(answer.with("value", hex(value.as_bytes()))),
        Err(Stop::Requested) => Ok(answer),
        Err(Stop::Client(error)) => Err(error.into()),
    }
}

pub(super) fn batch(guard: Option<Check>, line: &Line) -> Result<(Vec<Check>, Vec<Mutation>)> {
    let checks = list(line.text("checks"))
        .map(check)
        .chain(guard.map(Ok))
        .collect::<Result<Vec<_>>>()?;
    let mutations = list(line.text("mutations")).map(mutation).collect::<Result<Vec<_>>>()?;
    Ok((checks, mutations))
}

pub(super) fn applied(line: &Line, applied: Applied) -> Line {
    match applied {
        Applied::Committed { commit_ts, counters } => {
            number(line, commit_ts.0).with("counters", Vec::from_iter(counters.iter().map(i64::to_string)).join(","))
        }
        Applied::CheckFailed { index, current } => entries(line, current).with("failed", index.to_string()),
    }
}

pub(super) fn outcome(line: &Line, outcome: Outcome) -> Line {
    match outcome {
        Outcome::Committed(commit_ts) => number(line, commit_ts.0).with("outcome", "committed"),
        Outcome::RolledBack => Line::new(line.id, "ok").with("outcome", "rolled_back"),
        Outcome::TooOld => Line::new(line.id, "ok").with("outcome", "too_old"),
    }
}

pub(super) async fn put(txn: &mut Transaction, line: &Line) -> Result<(), Failure> {
    let (key, value) = (line.bytes("key")?, line.bytes("value")?);
    let times = (line.number("ttl_ms")?, line.number("expires_at")?);
    match times {
        (0, 0) => txn.put(key, value).await?,
        (0, time_ms) if line.flag("exact") => txn.put_until_ms(key, value, time_ms).await?,
        (ttl_ms, _) if line.flag("exact") => txn.put_with_ttl_ms(key, value, ttl_ms).await?,
        (0, expires_at) => txn.put_until(key, value, expires_at).await?,
        (ttl_ms, _) => txn.put_with_ttl(key, value, Duration::from_millis(ttl_ms)).await?,
    }
    Ok(())
}

pub(super) async fn read_entries(snapshot: &Snapshot, verb: &str, line: &Line) -> Result<Line, Failure> {
    let found: Vec<Entry> = match verb {
        "get_entry" => Vec::from_iter(snapshot.get_entry(line.bytes("key")?).await?),
        "batch_get_entries" => snapshot.batch_get_entries(line.keys("keys")?).await?,
        "scan_entries" => {
            snapshot
                .scan_entries(range(line)?, scan_options(line)?)
                .try_collect::<Vec<_>>()
                .await?
        }
        _ => return Err(wrong(line)),
    };
    Ok(entries(line, found))
}

pub(super) fn entries(line: &Line, entries: impl IntoIterator<Item = Entry>) -> Line {
    let text = |entry: Entry| {
        let expires_at = entry.expires_at.unwrap_or(0);
        format!("{}:{}:{}:{expires_at}", hex(&entry.key), hex(&entry.value), entry.commit_ts.0)
    };
    Line::new(line.id, "ok").with("entries", Vec::from_iter(entries.into_iter().map(text)).join(","))
}

pub(super) fn expiry(line: &Line, entry: Option<ExactEntry>) -> Line {
    number(line, entry.and_then(|entry| entry.expires_at_ms).unwrap_or(0))
}

pub(super) fn lease_options(line: &Line) -> Result<LeaseOptions> {
    let time = |wanted| {
        named(line)
            .find(|(name, _)| *name == wanted)
            .map_or(Ok(Duration::MAX), |(_, value)| span(value))
    };
    Ok(LeaseOptions::new(time("ttl")?)
        .wait(time("wait")?)
        .value(line.bytes("value")?))
}

pub(super) fn with_token(line: Line, error: &Error) -> Line {
    match error.token() {
        Some(token) => line.with("token", token.to_string()),
        None => line,
    }
}

fn check(text: &str) -> Result<Check> {
    Ok(match Vec::from_iter(text.split(':'))[..] {
        ["exists", key, _, _] => Check::exists(unhex(key)?),
        ["absent", key, _, _] => Check::absent(unhex(key)?),
        ["value", key, value, _] => Check::value(unhex(key)?, unhex(value)?),
        ["at_least", key, bound, _] => Check::at_least(unhex(key)?, decode_counter(&unhex(bound)?)?),
        ["at_most", key, bound, _] => Check::at_most(unhex(key)?, decode_counter(&unhex(bound)?)?),
        ["commit_ts", key, _, commit_ts] => Check::commit_ts(unhex(key)?, Ts(commit_ts.parse()?)),
        _ => bail!("`{text}` is not a check"),
    })
}

fn mutation(text: &str) -> Result<Mutation> {
    let [kind, key, value, operand, ttl_ms, expires_at, exact] = Vec::from_iter(text.split(':'))[..] else {
        bail!("`{text}` is not a mutation");
    };
    let (key, operand) = (unhex(key)?, operand.parse::<i64>()?);
    let mutation = match kind {
        "put" => Mutation::put(key, unhex(value)?),
        "keep" => Mutation::put(key, unhex(value)?).keep_ttl(),
        "delete" => Mutation::delete(key),
        "add" => Mutation::add(key, operand),
        "min" => Mutation::min(key, operand),
        "max" => Mutation::max(key, operand),
        _ => bail!("`{text}` is not a mutation"),
    };
    Ok(match (ttl_ms.parse::<u64>()?, expires_at.parse::<u64>()?) {
        (0, 0) => mutation,
        (0, time_ms) if exact == "1" => mutation.until_ms(time_ms),
        (ttl_ms, _) if exact == "1" => mutation.with_ttl_ms(ttl_ms),
        (0, expires_at) => mutation.until(expires_at),
        (ttl_ms, _) => mutation.with_ttl(Duration::from_millis(ttl_ms)),
    })
}

pub(super) fn run_options(line: &Line) -> Result<RunOptions> {
    let mut options = RunOptions::default();
    for (name, value) in named(line) {
        match name {
            "pessimistic" => options.txn.pessimistic = value == "true",
            "serializable" => {}
            "deadline" => options.deadline = span(value)?,
            "lock-after" => options.lock_after = value.parse()?,
            other => bail!("the runner does not know the option `{other}`"),
        }
    }
    Ok(options)
}
