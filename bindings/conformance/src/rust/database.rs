//! The Rust runner's operations on a [`Database`], its snapshots and its transactions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result};
use base::Ts;
use bytes::Bytes;
use client::database::{Key, Keys, Transaction};
use client::{Applied, Database, Entry, Expiry, KeyRange, Lease, Mutation, ReadFrom, Savepoint, tuple};
use futures::TryStreamExt;
use tokio::sync::{Mutex, Notify};

use super::{
    Failure, Handle, State, applications, client_options, deadline, isolation, number, pairs, range, scan_options, txn_options,
    value, watch_options, watched_range, wrong,
};
use crate::protocol::{Line, hex};

/// A transaction and its savepoints, until it ends.
pub(super) struct SharedTxn {
    open: Mutex<Option<(Transaction, Vec<Savepoint>)>>,
    /// A Rust program can commit only after it has dropped its calls in flight. This drops them.
    ending: Notify,
}

/// Serves the reads that a database, a snapshot and a transaction have in common.
macro_rules! read {
    ($from:ident, $verb:ident, $line:ident) => {
        match $verb {
            "get" => Ok(value($line, $from.get(key($line)?).await?)),
            "get_entry" | "expiry" => Ok(entry($line, $from.get_entry(key($line)?).await?)),
            "batch_get" => existing($line, $from.get_many($line.keys("keys")?).await?),
            "scan" => super::read($line, $from.scan_with(keys($line)?, scan_options($line)?)).await,
            _ => Err(wrong($line)),
        }
    };
}

pub(super) async fn operate(state: &State, verb: &str, line: &Line) -> Result<Line, Failure> {
    if verb == "connect" {
        let options = client_options(line)?;
        let db = client::open_with(line.text("endpoints"), options).await?;
        return Ok(state.keep(line, Handle::Database(db)));
    }
    let handle = state.find(line.text("on"))?;
    match handle {
        Handle::Database(db) => on_database(state, db, verb, line).await,
        Handle::View(snapshot) if verb == "stale_time" => Ok(number(line, snapshot.stale_time_ms().unwrap_or(0))),
        Handle::View(snapshot) if verb == "batch_get_entries" => {
            let found = snapshot.get_entries(BTreeSet::from_iter(line.keys("keys")?)).await?;
            Ok(applications::entries(line, found.into_iter().flatten()))
        }
        Handle::View(snapshot) if verb == "scan_entries" => {
            let found: Vec<Entry> = snapshot.scan_entries(keys(line)?, scan_options(line)?).try_collect().await?;
            Ok(applications::entries(line, found))
        }
        Handle::View(snapshot) => read!(snapshot, verb, line),
        Handle::SharedTxn(txn) if matches!(verb, "commit" | "rollback") => end(&txn, verb, line).await,
        Handle::SharedTxn(txn) => tokio::select! {
            biased;
            () = txn.ending.notified() => Err(Failure::Used),
            answer = on_transaction(&txn, state.lease(line), verb, line) => answer,
        },
        _ => Err(wrong(line)),
    }
}

async fn on_database(state: &State, db: Database, verb: &str, line: &Line) -> Result<Line, Failure> {
    let keep = |handle| state.keep(line, handle);
    let ok = |()| Line::new(line.id, "ok");
    Ok(match verb {
        "put" | "put_keeping_ttl" => db
            .put_with_ttl(key(line)?, line.bytes("value")?, expiry(line)?)
            .await
            .map(ok)?,
        "delete" => db.delete(key(line)?).await.map(ok)?,
        "apply" => {
            let (checks, mutations) = applications::batch(state.lease(line).map(|lease| lease.guard()), line)?;
            let client::Committed { commit_ts, counters } = db.apply(checks, mutations).await?;
            applications::applied(line, Applied::Committed { commit_ts, counters })
        }
        "try_apply" => {
            let (checks, mutations) = applications::batch(state.lease(line).map(|lease| lease.guard()), line)?;
            applications::applied(line, db.try_apply(checks, mutations).await?)
        }
        "metrics" => value(line, Some(db.metrics().to_string().into())),
        "run" => run(db.with_isolation(isolation(line)), line).await?,
        "begin" => keep(Handle::SharedTxn(Arc::new(SharedTxn {
            open: Mutex::new(Some((
                db.with_isolation(isolation(line)).begin_with(txn_options(line)?),
                Vec::new(),
            ))),
            ending: Notify::new(),
        }))),
        "snapshot" => {
            let snapshot = match line.number("ts")? {
                0 => db.snapshot().await?,
                ts => db.snapshot_at(Ts(ts)),
            };
            keep(Handle::View(snapshot.read_from(match line.text("read_from") {
                "replica" => ReadFrom::Replica,
                "stale" => ReadFrom::Stale,
                _ => ReadFrom::Leader,
            })))
        }
        "stale_snapshot" => keep(Handle::View(db.stale_snapshot(keys(line)?).await?)),
        "watch" => state.keep_watch(line, db.watch(watched_range(line)?, watch_options(line)?).await?),
        "lock" => {
            let lease = db.lock(key(line)?, applications::lease_options(line)?).await?;
            let token = lease.token().0.to_string();
            keep(Handle::Lease(Arc::new(lease))).with("number", token)
        }
        "holder" => value(line, db.holder(key(line)?).await?),
        "outcome" => applications::outcome(line, db.outcome(&line.text("token").parse()?).await?),
        "timestamp" => number(line, db.timestamp().await?.0),
        "with_deadline" => keep(Handle::Database(db.with_deadline(deadline(line)?))),
        "close" => {
            db.close();
            ok(())
        }
        _ => return read!(db, verb, line),
    })
}

async fn on_transaction(shared: &SharedTxn, lease: Option<Arc<Lease>>, verb: &str, line: &Line) -> Result<Line, Failure> {
    let mut open = shared.open.lock().await;
    let (txn, savepoints) = open.as_mut().ok_or(Failure::Used)?;
    match verb {
        "get_for_update" => return Ok(value(line, txn.get_for_update(key(line)?).await?)),
        "put" | "put_keeping_ttl" => txn.put_with_ttl(key(line)?, line.bytes("value")?, expiry(line)?).await?,
        "batch_get_for_update" => return existing(line, txn.get_many_for_update(line.keys("keys")?).await?),
        "batch_put" => txn.put_many(line.pairs("pairs")?).await?,
        "insert" => txn.insert(key(line)?, line.bytes("value")?).await?,
        "lock_keys" => txn.lock_keys(line.keys("keys")?).await?,
        "start_ts" => return Ok(number(line, txn.start_ts().await?.0)),
        "delete" => txn.delete(key(line)?).await?,
        "delete_range" => return Ok(number(line, txn.delete_range(keys(line)?).await? as u64)),
        "guard" => txn.guard(lease.as_deref().context("there is no such lease")?),
        "savepoint" => {
            savepoints.push(txn.savepoint());
            return Ok(number(line, savepoints.len() as u64 - 1));
        }
        "rollback_to" => {
            let savepoint = savepoints.get(line.number("savepoint")? as usize);
            txn.rollback_to(savepoint.context("there is no such savepoint")?);
        }
        _ => return read!(txn, verb, line),
    }
    Ok(Line::new(line.id, "ok"))
}

async fn end(shared: &SharedTxn, verb: &str, line: &Line) -> Result<Line, Failure> {
    shared.ending.notify_waiters();
    let (txn, _) = shared.open.lock().await.take().ok_or(Failure::Used)?;
    let commit_ts = match verb {
        "commit" => txn.commit().await?,
        _ => txn.rollback().await.map(|()| None)?,
    };
    Ok(number(line, commit_ts.map_or(0, |ts| ts.0)))
}

async fn run(db: Database, line: &Line) -> Result<Line, Failure> {
    if line.text("then") == "commit" {
        // That would not compile in Rust, so report a configuration error in its place.
        return Err(Failure::Client(client::Error::BadAddress {
            address: "commit".into(),
        }));
    }
    let then_runs = line.text("then") == "run";
    let (key, conflicts, then_fails) = (key(line)?, line.number("conflicts")?, line.text("then") == "fail");
    let calls = Arc::new(AtomicU64::new(0));
    let (other, counted) = (db.clone(), calls.clone());
    // The function's own error is `None`.
    let increment = async move |txn: &mut Transaction| -> Result<String, Option<client::Error>> {
        let earlier_calls = counted.fetch_add(1, Ordering::Relaxed);
        let found = txn.get_for_update(&key).await?.unwrap_or_default();
        let next = (String::from_utf8_lossy(&found).parse::<i64>().unwrap_or(0) + 1).to_string();
        if earlier_calls < conflicts {
            other.apply([], [Mutation::add(key.clone(), 100)]).await?;
        }
        txn.put(&key, &next).await?;
        if then_runs {
            other.run(async |_: &mut Transaction| Ok::<_, client::Error>(())).await?;
        }
        if then_fails { Err(None) } else { Ok(next) }
    };
    let ended = db.run_with(applications::run_options(line)?, increment).await;
    let answer = number(line, calls.load(Ordering::Relaxed));
    match ended {
        Ok((next, _)) => Ok(answer.with("value", hex(next.as_bytes()))),
        Err(None) => Ok(answer),
        Err(Some(error)) => Err(error.into()),
    }
}

fn key(line: &Line) -> Result<Bytes> {
    let key = line.bytes("key")?;
    Ok(if line.flag("tuple") {
        tuple::unpack(&key)?.into_key()
    } else {
        key.into_key()
    })
}

fn keys(line: &Line) -> Result<KeyRange> {
    match line.optional_bytes("prefix")? {
        Some(prefix) if line.flag("tuple") => Ok(tuple::unpack(&prefix)?.into_range()),
        Some(prefix) => Ok(prefix.into_range()),
        None => range(line),
    }
}

fn expiry(line: &Line) -> Result<Expiry> {
    let given = applications::expiry(line.number("ttl_ms")?, line.number("expires_at")?);
    Ok(if line.what.ends_with("keeping_ttl") {
        Expiry::Keep
    } else {
        given
    })
}

/// Responds with the entry, and with its expiry as the number.
fn entry(line: &Line, entry: Option<Entry>) -> Line {
    let expires_at = entry.as_ref().and_then(Entry::expires_at_ms).unwrap_or(0);
    applications::entries(line, entry).with("number", expires_at.to_string())
}

/// Responds with the requested keys that have a value, in key order.
fn existing(line: &Line, values: Vec<Option<Bytes>>) -> Result<Line, Failure> {
    let found = line.keys("keys")?.into_iter().zip(values);
    let found = BTreeMap::from_iter(found.filter_map(|(key, value)| Some((Bytes::from(key), value?))));
    Ok(pairs(line, Vec::from_iter(found)))
}
