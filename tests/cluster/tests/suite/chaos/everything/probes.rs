//! Sends requests to every region of the workloads and polls the status, for the checks of [`super::availability`].
//!
//! Regions split at the workloads' keys, so a probe key follows each of those. A sweep uses one raw and one transactional probe
//! key of each current region, and sends an atomic batch to a key next to the latter.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base::MonoTime;
use bytes::Bytes;
use client::{Error, Mutation, TxnOptions};
use tokio::task::JoinSet;

use super::table::{self, KEYS};
use super::{AFTEREFFECTS, RETRY_INTERVAL, Run};
use crate::chaos::model::Kind;

/// Each prefix, and whether probes may write there. The bank's watches expect only accounts. `restore-` is absent, because an
/// unfinished restore rejects snapshot reads and verifies that no other key is written.
const PREFIXES: [(&str, bool); 4] = [("write-", true), ("import-", true), ("follow-", true), ("account-", false)];
const SUFFIX: &str = "?";
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const INTERVAL: Duration = Duration::from_secs(1);

pub struct Probes {
    is_over: Arc<AtomicBool>,
    task: JoinSet<Result<()>>,
}

#[derive(Clone)]
struct Target {
    kind: Kind,
    key: String,
    /// The key as PD encodes it.
    boundary: Bytes,
    is_writable: bool,
    is_batch: bool,
}

impl Target {
    /// Returns the target for an atomic batch in the same region. Its own key keeps it from conflicting with the transaction.
    fn batch(&self) -> Option<Target> {
        (self.kind == Kind::Txn && self.is_writable).then(|| Target {
            key: format!("{}batch{SUFFIX}", self.key),
            is_batch: true,
            ..self.clone()
        })
    }
}

impl Probes {
    pub fn start(run: &Arc<Run>) -> Probes {
        let (is_over, mut task) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        let (run, should_stop) = (run.clone(), is_over.clone());
        task.spawn(async move {
            tokio::select! {
                ended = sweep(&run, &should_stop) => ended,
                ended = poll_status(&run) => ended,
            }
        });
        Probes { is_over, task }
    }

    /// Fails if availability has been violated.
    pub fn check(&mut self) -> Result<()> {
        if let Some(ended) = self.task.try_join_next() {
            ended??;
            bail!("the probes ended early");
        }
        Ok(())
    }

    /// Waits until every range has served once more.
    pub async fn finish(mut self) -> Result<()> {
        self.is_over.store(true, Relaxed);
        self.task.join_next().await.context("the probes ended early")??
    }
}

pub fn is_probe(key: &[u8]) -> bool {
    key.ends_with(SUFFIX.as_bytes())
}

async fn sweep(run: &Run, should_stop: &AtomicBool) -> Result<()> {
    let candidates = [Kind::Raw, Kind::Txn].map(|kind| candidates(run, kind));
    let mut targets = vec![candidates[0][0].clone(), candidates[1][0].clone()];
    loop {
        let is_last = should_stop.load(Relaxed);
        // Without PD, the previous targets stay.
        let listed = tokio::time::timeout(INTERVAL, run.raw.pd().scan_regions(Bytes::new(), Bytes::new(), 0)).await;
        if let Ok(Ok(regions)) = listed
            && !regions.is_empty()
        {
            targets.clear();
            for region in regions.into_iter().filter_map(|region| region.region) {
                for of_kind in &candidates {
                    targets.extend(first_within(of_kind, &region.start_key, &region.end_key).cloned());
                }
            }
        }
        let batches: Vec<Target> = targets.iter().filter_map(Target::batch).collect();
        let mut probes = Vec::new();
        for target in targets.iter().chain(&batches) {
            probes.push(wait_until_served(run, target));
        }
        futures::future::try_join_all(probes).await?;
        run.record("probe of all ranges");
        if is_last {
            return Ok(());
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Returns all probe keys, the writable ones first.
fn candidates(run: &Run, kind: Kind) -> Vec<Target> {
    let mut targets = Vec::new();
    for (prefix, is_writable) in PREFIXES {
        for number in 0..KEYS {
            let key = table::key(prefix, number) + SUFFIX;
            let boundary = match kind {
                Kind::Raw => run.raw.border(key.clone()),
                Kind::Txn => run.txn.border(key.clone()),
            };
            targets.push(Target {
                kind,
                key,
                boundary,
                is_writable,
                is_batch: false,
            });
        }
    }
    targets
}

/// An empty `end` is unbounded.
fn first_within<'a>(targets: &'a [Target], start: &[u8], end: &[u8]) -> Option<&'a Target> {
    targets.iter().find(|target| {
        let key: &[u8] = &target.boundary;
        start <= key && (end.is_empty() || key < end)
    })
}

async fn wait_until_served(run: &Run, target: &Target) -> Result<()> {
    let since = MonoTime::now();
    loop {
        let result = attempt(run, target).await;
        let checked = run.availability.lock().check(since, MonoTime::now());
        checked.with_context(|| format!("{:?} key {}, whose last attempt returned {result:?}", target.kind, target.key))?;
        if result.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn attempt(run: &Run, target: &Target) -> Result<(), Error> {
    let (key, value) = (Bytes::from(target.key.clone()), Bytes::from_static(b"probe"));
    match target.kind {
        Kind::Raw => {
            let client = run.raw.with_deadline(ATTEMPT_TIMEOUT);
            if target.is_writable {
                client.put(key.clone(), value).await?;
            }
            client.get(key).await?;
        }
        Kind::Txn if target.is_batch => {
            let client = run.txn.with_deadline(ATTEMPT_TIMEOUT);
            let _has_no_checks = client.try_apply(Vec::new(), vec![Mutation::put(key, value)]).await?;
        }
        Kind::Txn => {
            let client = run.txn.with_deadline(ATTEMPT_TIMEOUT);
            if target.is_writable {
                client.write(vec![(key.clone(), Some(value))], TxnOptions::default()).await?;
            }
            let snapshot = client.snapshot(client.timestamp().await?);
            snapshot.get(key).await?;
        }
    }
    Ok(())
}

async fn poll_status(run: &Run) -> Result<()> {
    loop {
        let asked = MonoTime::now();
        let is_healthy = super::is_healthy(&run.ctl(&["status"]).await?, &AFTEREFFECTS);
        run.availability.lock().on_status(is_healthy, asked, MonoTime::now());
        tokio::time::sleep(INTERVAL).await;
    }
}
