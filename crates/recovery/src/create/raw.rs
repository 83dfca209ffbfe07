//! Gives the raw keys of a backup the snapshot of its transactional ones.
//!
//! Raw keys have no versions, so they can be read only at the present. A backup that has some works in this order:
//!
//! 1. **Copy.** The stores journal the raw writes, and copy the keys.
//! 2. The backup chooses its snapshot.
//! 3. **Replay.** The stores add the journal up to the snapshot to each copy that it changes.
//!    If that is impossible for some, as after an ingestion, the backup copies those again and chooses another snapshot.
//! 4. The backup stores its header with that snapshot, and releases the journals. It then exports the transactional keys.
//!
//! `STARTED` has a header from before the first step. A run that resumes before the fourth step keeps the copies, and chooses
//! another snapshot. The names of all other checkpoints therefore include theirs.
//!
//! If the stores prove that there were no raw keys at the first snapshot, the backup keeps that one and journals nothing.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use backup::{Error, Report, Result, envelope, span};
use base::{Ts, runtime};
use futures::future::join_all;
use prost::Message;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{Family, HoldJournalRequest, Manifest, Piece, RawDeletionsRequest, RawSnapshot, Span};
use storage::ApiVersion;
use storage::txn::keys::encode_boundary;
use xxhash_rust::xxh3::xxh3_64;

use super::exporter::{self, Pass};
use super::snapshot::Survey;
use super::{Job, SNAPSHOTS_MAX};
use crate::Cluster;

const RENEW_INTERVAL: Duration = Duration::from_secs(30);
/// A store that takes longer counts as down.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// A release waits while the store drops the journals. It drops the rest by itself.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// For each store, a value that changes when it deletes a raw key. `None` if that is unknown for one.
#[derive(PartialEq)]
pub struct Deletions(Option<Vec<(u64, u64)>>);

/// The copies that cannot be brought to a snapshot.
#[derive(Default)]
pub struct LostCopies {
    hashes: BTreeSet<u64>,
    /// Why the current replay has lost one.
    pub reason: Option<String>,
}

impl LostCopies {
    pub fn add(&mut self, copy: &Piece, error: &Error) {
        self.hashes.insert(xxh3_64(&copy.encode_to_vec()));
        self.reason = Some(error.to_string());
    }

    pub fn has(&self, copy: &Piece) -> bool {
        !self.hashes.is_empty() && self.hashes.contains(&xxh3_64(&copy.encode_to_vec()))
    }
}

impl Deletions {
    pub async fn read(cluster: &Cluster) -> Result<Deletions> {
        let read = async |store| {
            let call = async |channel| {
                BackupStoreClient::new(channel)
                    .get_raw_deletions(RawDeletionsRequest {})
                    .await
            };
            let response = runtime::timeout(STORE_TIMEOUT, cluster.call_store(store, call)).await;
            Some((store, response.ok()?.ok()?.version?))
        };
        let versions = join_all(stores(cluster).await?.into_iter().map(read)).await;
        Ok(Deletions(versions.into_iter().collect()))
    }
}

/// Decides how a new backup reads its raw keys. `before` was read before `now`, which is its first snapshot.
pub async fn plan(cluster: &Cluster, spans: &[Span], before: Deletions, now: Ts) -> Result<RawSnapshot> {
    let had_none = possible_keys(cluster.api, spans).is_empty()
        || (before.0.is_some() && !has_keys(cluster, spans).await? && Deletions::read(cluster).await? == before);
    let (copied_after_ts, ts) = if had_none { (0, now.0) } else { (now.0, 0) };
    Ok(RawSnapshot { copied_after_ts, ts })
}

/// Returns false if `spans` certainly have no raw keys.
pub async fn has_keys(cluster: &Cluster, spans: &[Span]) -> Result<bool> {
    let (spans, is_found) = (possible_keys(cluster.api, spans), Cell::new(false));
    let probed = cluster.for_each_region(&spans, async |route| {
        if is_found.get() {
            return Ok(());
        }
        let probe = async |channel| BackupStoreClient::new(channel).probe(cluster.region_span(route)).await;
        match cluster.call_store(route.leader.store_id, probe).await {
            Err(error) if error.is_transient() => return Err(error),
            // The copy meets that error too, and may be able to leave the keys out.
            probed => is_found.set(is_found.get() || !probed.is_ok_and(|response| !response.has_data)),
        }
        Ok(())
    });
    probed.await?;
    Ok(is_found.get())
}

/// Returns the parts of `spans` that can hold raw keys.
pub fn possible_keys(api: ApiVersion, spans: &[Span]) -> Vec<Span> {
    // In API V2, they end where the keyspace after the last one would start.
    let bounds: [&[u8]; 2] = if api == ApiVersion::V2 {
        [b"r", b"s\0\0\0"]
    } else {
        [b"", b""]
    };
    let [start, end] = bounds.map(encode_boundary);
    let raw = spans.iter().filter(|span| span.family() != Family::Txn);
    raw.filter_map(|span| span::clip(span, &start, &end)).collect()
}

/// Returns true if the backup journals its raw keys, or has done so.
pub fn is_copied(header: &Manifest) -> bool {
    header.raw.is_some_and(|raw| raw.copied_after_ts > 0)
}

/// Returns true if the backup has yet to choose its snapshot.
pub fn lacks_snapshot(header: &Manifest) -> bool {
    header.raw.is_some_and(|raw| raw.ts == 0)
}

/// The file of the header that replaces the one in `STARTED`.
pub fn header_file(id: &str) -> String {
    format!("{id}_SNAPSHOT")
}

impl<'a> Job<'a> {
    /// Copies the raw keys, and gives the header their snapshot.
    pub(super) async fn read_raw_keys(&mut self, is_resumed: bool, report: Report<'_>) -> Result<Survey<'a>> {
        let mut snapshots = 0;
        loop {
            self.holding_gc(self.run_pass(Pass::Copy, is_resumed && snapshots == 0, report))
                .await?;
            let survey = self.survey(true).await?;
            self.header.raw.get_or_insert_default().ts = survey.now.0;
            self.holding_gc(self.run_pass(Pass::Replay, false, report)).await?;
            snapshots += 1;
            match self.lost_copies.get_mut().reason.take() {
                None => return self.store_snapshot().await.map(|()| survey),
                Some(reason) if snapshots == SNAPSHOTS_MAX => return Err(super::too_many_snapshots(&reason)),
                Some(_) => {}
            }
        }
    }

    /// Holds the journals meanwhile.
    async fn run_pass(&self, pass: Pass, is_resumed: bool, report: Report<'_>) -> Result<()> {
        self.hold_journals(false).await;
        let renew = async {
            loop {
                runtime::sleep(RENEW_INTERVAL).await;
                self.hold_journals(false).await;
            }
        };
        tokio::select! {
            biased;
            never = Box::pin(renew) => never,
            read = Box::pin(exporter::export_raw(self, pass, is_resumed, report)) => read,
        }
    }

    /// Makes the snapshot of the replayed copies final. If another run was faster, adopts the snapshot of that one.
    async fn store_snapshot(&mut self) -> Result<()> {
        let name = header_file(&self.header.id);
        match self.directory.create(&name, envelope::of_manifest(&self.header).into()).await {
            Err(Error::Exists { .. }) => self.resume().await,
            created => created,
        }
    }

    pub(super) async fn release_journals(&self) {
        self.hold_journals(true).await;
    }

    /// A store that misses a request keeps a journal for up to an hour, or drops it, which loses the copies of its keys.
    async fn hold_journals(&self, releases: bool) {
        let mut spans = possible_keys(self.cluster.api, &self.header.spans).into_iter();
        let Some(span) = spans.find(|span| span.family() == Family::RawDefault && is_copied(&self.header)) else {
            return;
        };
        let request = HoldJournalRequest {
            cluster_id: self.cluster.id(),
            backup_id: self.header.id.clone(),
            span: Some(span),
            releases,
        };
        let timeout = if releases { RELEASE_TIMEOUT } else { STORE_TIMEOUT };
        let send = async |store| {
            let call = async |channel| BackupStoreClient::new(channel).hold_journal(request.clone()).await;
            let _best_effort = runtime::timeout(timeout, self.cluster.call_store(store, call)).await;
        };
        join_all(stores(self.cluster).await.unwrap_or_default().into_iter().map(send)).await;
    }
}

/// Includes the stores that were added since the job started.
async fn stores(cluster: &Cluster) -> Result<Vec<u64>> {
    let stores = backup::remote::retry(async || Ok(cluster.pd().stores(true).await?)).await?;
    Ok(stores.iter().map(|store| store.id).collect())
}
