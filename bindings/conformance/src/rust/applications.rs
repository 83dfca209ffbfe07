//! The Rust runner's runs, batches, outcomes and entries.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, bail};
use base::Ts;
use base::apply::decode_counter;
use client::{Applied, Check, Entry, Error, Expiry, LeaseOptions, Mutation, Outcome, RunOptions};

use super::{named, number, span};
use crate::protocol::{Line, hex, list, unhex};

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

pub(super) fn entries(line: &Line, entries: impl IntoIterator<Item = Entry>) -> Line {
    let text = |entry: Entry| {
        let expires_at = entry.expires_at_ms().unwrap_or(0);
        format!("{}:{}:{}:{expires_at}", hex(&entry.key), hex(&entry.value), entry.commit_ts.0)
    };
    Line::new(line.id, "ok").with("entries", Vec::from_iter(entries.into_iter().map(text)).join(","))
}

pub(super) fn expiry(ttl_ms: u64, expires_at: u64) -> Expiry {
    match (ttl_ms, expires_at) {
        (0, 0) => Expiry::Never,
        (0, time_ms) => Expiry::At(UNIX_EPOCH + Duration::from_millis(time_ms)),
        (ttl_ms, _) => Expiry::After(Duration::from_millis(ttl_ms)),
    }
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

pub(super) fn with_details(line: Line, error: &Error) -> Line {
    match (error, error.token()) {
        (Error::CheckFailed { index, current }, _) => {
            let entries = entries(&line, current.clone());
            line.with("failed", index.to_string())
                .with("entries", entries.text("entries"))
        }
        (_, Some(token)) => line.with("token", token.to_string()),
        (_, None) => line,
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
    let [kind, key, value, operand, ttl_ms, expires_at] = Vec::from_iter(text.split(':'))[..] else {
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
    Ok(mutation.with_ttl(expiry(ttl_ms.parse()?, expires_at.parse()?)))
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
