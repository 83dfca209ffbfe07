//! The Rust runner, which uses `client` without a binding.

mod applications;
mod database;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use client::{
    Api, Change, Checkpoint, ClientOptions, Error, ErrorCode, Hint, Isolation, KeyRange, Lease, LockWait, Pair, RawClient,
    ScanOptions, Ttl, TxnOptions, Watch, WatchError, WatchOptions,
};
use futures::StreamExt;
use futures::future::{AbortHandle, Abortable};
use futures::stream::BoxStream;
use tokio::runtime::Runtime;

use crate::protocol::{Line, hex, hex_pairs};

#[derive(Clone)]
enum Handle {
    Raw(RawClient),
    Watch(Arc<tokio::sync::Mutex<Watch>>),
    Lease(Arc<Lease>),
    Database(client::Database),
    View(client::database::Snapshot),
    SharedTxn(Arc<database::SharedTxn>),
}

#[derive(Default)]
struct State {
    handles: Mutex<BTreeMap<String, Handle>>,
    calls: Mutex<BTreeMap<u64, AbortHandle>>,
}

impl State {
    fn find(&self, name: &str) -> Result<Handle> {
        let found = self.handles.lock().unwrap().get(name).cloned();
        found.with_context(|| format!("there is no {name}"))
    }

    /// Stores the handle that a request has created, and returns the response.
    fn keep(&self, line: &Line, handle: Handle) -> Line {
        self.handles.lock().unwrap().insert(line.text("as").to_owned(), handle);
        Line::new(line.id, "ok")
    }

    fn keep_watch(&self, line: &Line, watch: Watch) -> Line {
        let answer = checkpoint(line, watch.checkpoint());
        self.keep(line, Handle::Watch(Arc::new(watch.into())));
        answer
    }

    fn lease(&self, line: &Line) -> Option<Arc<Lease>> {
        match self.handles.lock().unwrap().get(line.text("lease")) {
            Some(Handle::Lease(lease)) => Some(lease.clone()),
            _ => None,
        }
    }
}

/// A client error, the use of a finished transaction, or a mistake in the case.
enum Failure {
    Client(Error),
    Watch(WatchError),
    Used,
    Case(anyhow::Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Client(error)
    }
}

impl From<WatchError> for Failure {
    fn from(error: WatchError) -> Failure {
        match error {
            WatchError::Client(error) => Failure::Client(error),
            error => Failure::Watch(error),
        }
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Failure {
        Failure::Case(error)
    }
}

/// Serves operations from standard input until it ends.
pub fn run(runtime: &Runtime) -> Result<()> {
    let state = Arc::new(State::default());
    for text in std::io::stdin().lines() {
        let line = Line::parse(&text?)?;
        if line.what == "cancel" {
            if let Some(call) = state.calls.lock().unwrap().remove(&line.number("call")?) {
                call.abort();
            }
            respond(&Line::new(line.id, "ok"));
            continue;
        }
        let (abort, registration) = AbortHandle::new_pair();
        state.calls.lock().unwrap().insert(line.id, abort);
        let state = state.clone();
        let mut call = Box::pin(async move {
            let id = line.id;
            let done = Abortable::new(operate(&state, &line), registration).await;
            state.calls.lock().unwrap().remove(&id);
            respond(&match done {
                Ok(Ok(answer)) => answer,
                Ok(Err(failure)) => error_line(id, failure),
                Err(_aborted) => Line::new(id, "error").with("class", "cancelled").with("retryable", "false"),
            });
        });
        // The first poll queues for the transaction's lock, so its calls keep their order.
        if runtime.block_on(async { futures::poll!(&mut call) }).is_pending() {
            runtime.spawn(call);
        }
    }
    Ok(())
}

fn respond(line: &Line) {
    println!("{line}");
}

fn error_line(id: u64, failure: Failure) -> Line {
    let line = Line::new(id, "error");
    match failure {
        Failure::Client(error) => applications::with_details(line, &error)
            .with("class", class(&error))
            .with("reason", error.code().name())
            .with(
                "retryable",
                matches!(error.hint(), Hint::Retry | Hint::RetryTransaction).to_string(),
            )
            .with("hint", hex(error.hint().advice().as_bytes()))
            .with("message", hex(base::log::chain(&error).to_string().as_bytes())),
        Failure::Watch(error) => {
            let class = match error {
                WatchError::CheckpointTooOld { .. } | WatchError::HistoryErased { .. } => "too_old",
                WatchError::FeedDisabled => "configuration",
                _ => "refused",
            };
            line.with("class", class)
                .with("retryable", "false")
                .with("hint", hex(error.hint().advice().as_bytes()))
                .with("message", hex(error.to_string().as_bytes()))
        }
        Failure::Used => line.with("class", "closed").with("retryable", "false"),
        Failure::Case(error) => line
            .with("class", "case")
            .with("retryable", "false")
            .with("message", hex(format!("{error:#}").as_bytes())),
    }
}

/// Maps an error to the bindings' class name, using only the crate's public API.
pub(crate) fn class(error: &Error) -> &'static str {
    match error {
        Error::DeadlineExceeded { .. } => "deadline",
        Error::WriteConflict { .. } => "conflict",
        Error::Aborted { .. } if error.is_conflict() => "conflict",
        Error::CheckFailed { .. } => "check_failed",
        Error::Locked { .. } => "locked",
        Error::Deadlock { .. } => "deadlock",
        Error::RolledBack { .. } | Error::Aborted { .. } => "aborted",
        Error::AlreadyExists { .. } => "exists",
        Error::Undetermined { .. } => "undetermined",
        _ if error.code() == ErrorCode::GuardFailed => "lease_lost",
        other => match other.hint() {
            Hint::Retry | Hint::RetryTransaction => "retryable",
            Hint::Configuration => "configuration",
            Hint::Undetermined => "undetermined",
            Hint::Refused => "refused",
        },
    }
}

async fn operate(state: &State, line: &Line) -> Result<Line, Failure> {
    let (object, verb) = line.what.split_once('.').unwrap_or((&line.what, ""));
    let on = || state.find(line.text("on"));
    let keep = |handle| Ok(state.keep(line, handle));
    match (object, verb) {
        ("txns" | "snapshot" | "txn", _) => Box::pin(database::operate(state, verb, line)).await,
        ("raw", "connect") => {
            let client = RawClient::connect(&endpoints(line), client_options(line)?).await?;
            keep(Handle::Raw(client))
        }
        ("drop", _) => {
            state.handles.lock().unwrap().remove(line.text("on"));
            Ok(Line::new(line.id, "ok"))
        }
        ("watch", "next") => match on()? {
            Handle::Watch(watch) => {
                let mut watch = watch.lock().await;
                let batch = watch.next().await.ok_or(Failure::Used)??;
                let changes = Vec::from_iter(batch.changes.iter().map(change_text)).join(",");
                let answer = checkpoint(line, batch.checkpoint).with("changes", changes);
                Ok(answer.with("snapshot", batch.snapshot.to_string()))
            }
            _ => Err(wrong(line)),
        },
        ("lease", verb) => match (on()?, verb) {
            (Handle::Lease(lease), "is_held") => Ok(number(line, lease.is_held().into())),
            (Handle::Lease(lease), "lost") => Ok(number(line, lease.lost().await.into())),
            (Handle::Lease(lease), "release") => Ok(number(line, lease.release().await?.into())),
            _ => Err(wrong(line)),
        },
        ("raw", verb) => match on()? {
            Handle::Raw(client) if verb == "with_replica_reads" => keep(Handle::Raw(client.with_replica_reads())),
            Handle::Raw(client) if verb == "with_deadline" => keep(Handle::Raw(client.with_deadline(deadline(line)?))),
            Handle::Raw(client) if verb == "watch" => {
                Ok(state.keep_watch(line, client.watch(watched_range(line)?, watch_options(line)?).await?))
            }
            Handle::Raw(client) if verb == "close" => {
                client.close();
                Ok(Line::new(line.id, "ok"))
            }
            Handle::Raw(client) => raw(&client, verb, line).await,
            _ => Err(wrong(line)),
        },
        _ => Err(wrong(line)),
    }
}

async fn raw(client: &RawClient, verb: &str, line: &Line) -> Result<Line, Failure> {
    let ttl = Some(line.number("ttl_ms")?).filter(|ttl| *ttl > 0).map(Duration::from_millis);
    match (verb, ttl) {
        ("get", _) => return Ok(value(line, client.get(line.bytes("key")?).await?)),
        ("put", None) => client.put(line.bytes("key")?, line.bytes("value")?).await?,
        ("put", Some(ttl)) => client.put_with_ttl(line.bytes("key")?, line.bytes("value")?, ttl).await?,
        ("delete", _) => client.delete(line.bytes("key")?).await?,
        ("batch_get", _) => return Ok(pairs(line, client.batch_get(line.keys("keys")?).await?)),
        ("batch_put", None) => client.batch_put(line.pairs("pairs")?).await?,
        ("batch_put", Some(ttl)) => client.batch_put_with_ttl(line.pairs("pairs")?, ttl).await?,
        ("batch_delete", _) => client.batch_delete(line.keys("keys")?).await?,
        ("delete_range", _) => client.delete_range(range(line)?).await?,
        ("checksum", _) => return Ok(number(line, client.checksum(range(line)?).await?.pairs)),
        ("metrics", _) => return Ok(value(line, Some(client.metrics().to_string().into()))),
        ("compare_and_swap", _) => {
            let (expected, new) = (line.optional_bytes("expected")?, line.optional_bytes("new")?);
            let swap = client
                .compare_and_swap(line.bytes("key")?, expected.map(Bytes::from), new.map(Bytes::from))
                .await?;
            return Ok(value(line, swap.previous).with("swapped", swap.done.to_string()));
        }
        ("ttl", _) => {
            let ttl = match client.ttl(line.bytes("key")?).await? {
                None => "missing".to_owned(),
                Some(Ttl::Forever) => "forever".to_owned(),
                Some(Ttl::Left(left)) => left.as_secs().to_string(),
            };
            return Ok(Line::new(line.id, "ok").with("ttl", ttl));
        }
        ("scan", _) => return read(line, client.scan(scanned_range(line)?, scan_options(line)?)).await,
        _ => return Err(wrong(line)),
    }
    Ok(Line::new(line.id, "ok"))
}

/// Reads a scan to its end, or until it has `stop` pairs.
async fn read(line: &Line, mut scan: BoxStream<'static, Result<Pair, Error>>) -> Result<Line, Failure> {
    let stop = line.number("stop")? as usize;
    let mut found = Vec::new();
    while let Some(pair) = scan.next().await {
        found.push(pair?);
        if found.len() == stop {
            break;
        }
    }
    Ok(pairs(line, found))
}

fn value(line: &Line, value: Option<Bytes>) -> Line {
    let answer = Line::new(line.id, "ok");
    value
        .into_iter()
        .fold(answer, |answer, value| answer.with("value", hex(&value)))
}

fn pairs(line: &Line, pairs: Vec<Pair>) -> Line {
    let pairs = hex_pairs(pairs.iter().map(|(key, value)| (&key[..], &value[..])));
    Line::new(line.id, "ok").with("pairs", pairs)
}

fn number(line: &Line, number: u64) -> Line {
    Line::new(line.id, "ok").with("number", number.to_string())
}

fn checkpoint(line: &Line, checkpoint: Checkpoint) -> Line {
    number(line, checkpoint.ts.0).with("checkpoint", checkpoint.to_string())
}

fn change_text(change: &Change) -> String {
    let [key, end_key, value] = [&change.key, &change.end_key, &change.value].map(|bytes| hex(bytes));
    let old_value = change.old_value.as_deref().map_or_else(|| "-".into(), hex);
    let (kind, expires_at, is_expiry) = (
        change.kind.name(),
        change.expires_at_ms().unwrap_or(0),
        u8::from(change.is_expiry),
    );
    format!(
        "{kind}:{key}:{end_key}:{value}:{old_value}:{}:{}:{expires_at}:{is_expiry}",
        change.value_ts, change.start_ts
    )
}

fn scanned_range(line: &Line) -> Result<KeyRange> {
    let prefix = line.optional_bytes("prefix")?;
    prefix.map_or_else(|| range(line), |prefix| Ok(KeyRange::prefix(prefix)))
}

fn watched_range(line: &Line) -> Result<KeyRange> {
    match line.text("match") {
        "key" => line.bytes("start").map(KeyRange::key),
        "prefix" => line.bytes("start").map(KeyRange::prefix),
        _ => range(line),
    }
}

fn watch_options(line: &Line) -> Result<WatchOptions> {
    let mut options = WatchOptions::default();
    for (name, value) in named(line) {
        match name {
            "after" => options.after = Some(value.parse()?),
            "snapshot" => options.snapshot = value == "true",
            "old-values" => options.old_values = value == "true",
            "progress-interval" => options.progress_interval = span(value)?,
            "buffer-bytes-max" => options.buffer_bytes_max = value.parse()?,
            other => bail!("the runner does not know the option `{other}`"),
        }
    }
    Ok(options)
}

fn deadline(line: &Line) -> Result<Duration> {
    line.number("deadline_ms").map(Duration::from_millis)
}

fn range(line: &Line) -> Result<KeyRange> {
    Ok(KeyRange {
        start: line.bytes("start")?.into(),
        end: line.bytes("end")?.into(),
    })
}

fn scan_options(line: &Line) -> Result<ScanOptions> {
    Ok(ScanOptions {
        limit: line.parts.get("limit").map_or(Ok(usize::MAX), |limit| limit.parse())?,
        reverse: line.flag("reverse"),
        keys_only: line.flag("keys_only"),
    })
}

fn wrong(line: &Line) -> Failure {
    Failure::Case(anyhow::anyhow!(
        "the runner does not know `{}` on {}",
        line.what,
        line.text("on")
    ))
}

fn endpoints(line: &Line) -> Vec<String> {
    line.text("endpoints").split(',').map(str::to_owned).collect()
}

/// Parses the few options that the cases use. The Rust client has no text form for them.
fn client_options(line: &Line) -> Result<ClientOptions, Failure> {
    let mut options = ClientOptions::default();
    for (name, value) in named(line) {
        match name {
            "deadline" => options.deadline = span(value)?,
            "retry-undetermined" => options.retry_undetermined = value == "true",
            "keyspace" => options.api = Api::V2(client::Keyspace::Name(value.to_owned())),
            // An unknown option would not compile in Rust, so report a configuration error in its place.
            _ => {
                return Err(Failure::Client(Error::BadAddress {
                    address: name.to_owned(),
                }));
            }
        }
    }
    Ok(options)
}

fn txn_options(line: &Line) -> Result<TxnOptions> {
    let mut options = TxnOptions::default();
    for (name, value) in named(line) {
        match name {
            "pessimistic" => options.pessimistic = value == "true",
            "serializable" => {}
            "async-commit" => options.async_commit = value == "true",
            "one-phase" => options.one_phase = value == "true",
            "lock-wait" if value == "no" => options.lock_wait = LockWait::No,
            "lock-wait" => options.lock_wait = LockWait::For(span(value)?),
            "deadline" => options.deadline = Some(span(value)?),
            other => bail!("the runner does not know the option `{other}`"),
        }
    }
    Ok(options)
}

fn isolation(line: &Line) -> Isolation {
    if named(line).any(|option| option == ("serializable", "false")) {
        Isolation::Snapshot
    } else {
        Isolation::Serializable
    }
}

fn named(line: &Line) -> impl Iterator<Item = (&str, &str)> {
    let options = line.text("options").split(',').filter(|option| !option.is_empty());
    options.map(|option| option.split_once('=').unwrap_or((option, "true")))
}

fn span(text: &str) -> Result<Duration> {
    let span: base::TimeSpan = text.parse().map_err(|error| anyhow::anyhow!("{text}: {error}"))?;
    Ok(span.0)
}
