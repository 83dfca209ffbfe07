//! [`Rehearsal`]: restores a point into throwaway nodes, and compares it with the cluster's snapshot at that time.
//!
//! `verify` shows that files are as they were written. A rehearsal also shows that a restore works, that it has what the cluster
//! had, and how long it takes. The point is cut into [pieces] that fit a disk, and each gets a new node.
//!
//! Only transactional keys have snapshots. Raw keys are compared with the files, as in every restore.

mod node;
mod pieces;

use std::any::Any;
use std::cell::Cell;
use std::time::Duration;

use backup::catalog::{self, Query};
use backup::hold::Hold;
use backup::log::Target;
use backup::remote::Route;
use backup::stored::{Backup, is_removed};
use backup::{Coverage, Error, Location, Report, Result, checksum, random_id, span};
use base::{Ts, WallTime, runtime};
use futures::TryStreamExt;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{Checksum, ChecksumRegionRequest, Family, Span};
use storage::ApiVersion;

pub use self::node::LocalStage;
pub use self::pieces::Cursor;
use self::pieces::{File, Piece};
use crate::gc_hold::{GcHold, Scope};
use crate::metadata::Metadata;
use crate::{Cluster, RestoreOptions, Selection, Site, history, lease};

/// How long GC waits for a rehearsal that was killed.
const GC_HOLD_TTL: Duration = Duration::from_secs(600);
/// Pairs that expire within this time are not compared, because one of the two clusters may have swept them.
const EXPIRY_MARGIN_SECONDS: u64 = 1200;

/// Provides the throwaway nodes.
#[tonic::async_trait(?Send)]
pub trait Stage {
    /// The disk space that one node may take.
    fn disk_bytes(&self) -> u64;
    async fn start(&self, api: ApiVersion) -> Result<Node>;
}

/// An empty cluster. Dropping its `owner` destroys it.
pub struct Node {
    pub site: Site,
    pub owner: Box<dyn Any>,
}

pub struct Rehearsal<'a> {
    /// The cluster that was backed up.
    pub cluster: &'a Cluster,
    pub stage: &'a dyn Stage,
    pub from: &'a Location,
    /// The default is the latest point of a directory, or the snapshot of a backup.
    pub target: Option<Target>,
    pub selection: &'a Selection,
    /// Rehearses only a share of the keys, from here on.
    pub sample: Option<Cursor>,
    pub report: Report<'a>,
}

#[derive(Debug, Default)]
pub struct Rehearsed {
    pub ts: Ts,
    pub time: WallTime,
    pub pieces: u64,
    /// The keys and values in the files that were restored, and in those of the whole point.
    pub bytes: u64,
    pub total_bytes: u64,
    pub pairs: u64,
    pub compared_pairs: u64,
    /// Why some transactional keys were not compared.
    pub uncompared: Option<String>,
    pub restore_time: Duration,
    /// How long a restore of the whole point into a cluster like this one takes.
    pub estimate: Duration,
    /// Where the next sample starts.
    pub next: Cursor,
}

/// The snapshot with which the pieces are compared.
struct Reference {
    ts: Ts,
    /// The keyspaces whose data the cluster has destroyed.
    removed: Vec<u32>,
}

impl Rehearsal<'_> {
    /// Changes nothing in the cluster. Fails if a piece cannot be restored, or differs.
    pub async fn run(&self) -> Result<Rehearsed> {
        let cluster = self.cluster;
        let target = match self.target {
            Some(target) => target,
            None if catalog::has_backups_below(self.from).await? => Target::Latest,
            None => Target::Snapshot(Ts(Backup::open(self.from).await?.manifest.snapshot_ts)),
        };
        let query = Query {
            cluster_id: cluster.id(),
            ..Query::new(target, self.selection)
        };
        let point = Box::pin(catalog::find(self.from, &query)).await?;
        let chain = Backup::open_chain(&point.backup).await?;
        let all = pieces::cut(&point.keys, files(&chain).await?, self.stage.disk_bytes());
        let mut rehearsed = Rehearsed {
            ts: point.ts,
            total_bytes: all.iter().map(|piece| piece.bytes).sum(),
            ..Rehearsed::default()
        };
        let chosen;
        (chosen, rehearsed.next) = pieces::choose(all, self.sample.as_ref());
        let mut options = RestoreOptions {
            to_time: Some(if point.replay.is_some() {
                Target::Ts(point.ts)
            } else {
                Target::Snapshot(point.ts)
            }),
            selection: self.selection.clone(),
            allow_empty: true,
            // It changes only its own node, and compares the result.
            allow_disputed: true,
            allow_partial: true,
            allow_unmarked: true,
            // The backup itself excludes the directories of other primaries.
            ..RestoreOptions::new(point.backup.clone())
        };
        let name = format!("rehearsal-{}", random_id());
        let (gc_hold, prunable) = (GcHold::new(cluster, Scope::of(&point.keys), &name), chain.iter());
        let hold = Hold::new(
            prunable.map(|it| (it.directory.clone(), it.manifest.id.clone())).collect(),
            &name,
        );
        let reference = self.reference(&chain[0], &gc_hold, &mut rehearsed).await?;
        let _without_the_permission = hold.take(runtime::wall()).await;
        let work = async {
            for piece in chosen {
                Box::pin(self.rehearse(piece, &mut options, reference.as_ref(), &mut rehearsed)).await?;
            }
            Ok(())
        };
        let outcome = tokio::select! {
            biased;
            never = hold.keep_renewing() => match never {},
            error = Box::pin(gc_hold.keep_renewing(point.ts, GC_HOLD_TTL)), if reference.is_some() => Err(error),
            outcome = Box::pin(work) => outcome,
        };
        hold.release().await;
        gc_hold.release_or_expire().await;
        outcome?;
        let replicas = Metadata::of_cluster(cluster).await?.placement.replicas;
        rehearsed.extrapolate(replicas as usize, cluster.stores.len());
        Ok(rehearsed)
    }

    /// Protects the snapshot from GC, or notes why the cluster does not have it.
    async fn reference(&self, base: &Backup, hold: &GcHold<'_>, rehearsed: &mut Rehearsed) -> Result<Option<Reference>> {
        let (cluster, ts) = (self.cluster, rehearsed.ts);
        if base.manifest.api_version != cluster.api.name() {
            return Err(Error::Rehearsal(format!(
                "the backup has API {}, unlike this cluster",
                base.manifest.api_version
            )));
        }
        let reason = if base.manifest.cluster_id != cluster.id() {
            "it is a backup of another cluster"
        } else if lease::roles(cluster).await?.suspends_log(None) {
            "this cluster is a standby"
        } else {
            match hold.set(ts, GC_HOLD_TTL).await {
                Err(Error::Collected(_)) => "GC has removed the cluster's snapshot at that time",
                held => {
                    held?;
                    let keyspaces = Metadata::of_cluster(cluster).await?.keyspaces;
                    let removed = keyspaces.iter().filter(|it| is_removed(it)).map(|it| it.id).collect();
                    return Ok(Some(Reference { ts, removed }));
                }
            }
        };
        rehearsed.uncompared = Some(reason.to_owned());
        Ok(None)
    }

    async fn rehearse(
        &self,
        piece: Piece,
        options: &mut RestoreOptions,
        reference: Option<&Reference>,
        rehearsed: &mut Rehearsed,
    ) -> Result<()> {
        let node = self.stage.start(self.cluster.api).await?;
        let (restored, started) = (node.site.connect().await?, runtime::now());
        options.piece = Some(piece.spans.clone());
        let outcome = Box::pin(crate::restore(&restored, options, self.report, &|_| {}, &|_| {})).await?;
        rehearsed.restore_time += runtime::now().since(started);
        (rehearsed.pieces, rehearsed.time) = (rehearsed.pieces + 1, outcome.summary.time());
        rehearsed.bytes += outcome.summary.totals.bytes;
        // The plan knows nothing of the log.
        rehearsed.total_bytes += outcome.summary.totals.bytes.saturating_sub(piece.bytes);
        rehearsed.pairs += outcome.verified_pairs.unwrap_or_default();
        match reference {
            Some(reference) => Box::pin(self.compare(&restored, piece.spans, reference, rehearsed)).await,
            None => Ok(()),
        }
    }

    async fn compare(
        &self,
        restored: &Cluster,
        mut spans: Vec<Span>,
        reference: &Reference,
        rehearsed: &mut Rehearsed,
    ) -> Result<()> {
        let (cluster, now, pairs, is_broken) = (self.cluster, restored.timestamp().await?, Cell::new(0), Cell::new(false));
        spans.retain(|span| span.family() == Family::Txn);
        let spans = span::without_keyspaces(&spans, &reference.removed);
        let compared = cluster.for_each_region(&spans, async |route| {
            let cutoff = cluster.clock_map().await?.time_of(cluster.timestamp().await?).seconds() + EXPIRY_MARGIN_SECONDS;
            let expected = match sum(cluster, route, reference.ts, cutoff).await {
                Err(error) if history::is_broken_read(&error) => {
                    is_broken.set(true);
                    return Ok(());
                }
                summed => summed?,
            };
            let mut found = Checksum::default();
            let add = async |part: Route| {
                checksum::add(&mut found, sum(restored, &part, now, cutoff).await?);
                Ok(part.span.end)
            };
            restored.walk(route.span.clone(), add).await?;
            if !checksum::is_equal(&found, &expected) {
                return Err(Error::RehearsalMismatch {
                    keys: Coverage::of_any(cluster.api, &route.span),
                    found: found.pairs,
                    expected: expected.pairs,
                });
            }
            pairs.set(pairs.get() + found.pairs);
            Ok(())
        });
        compared.await?;
        rehearsed.compared_pairs += pairs.get();
        if is_broken.get() {
            rehearsed.uncompared =
                Some("a restore or a range deletion has destroyed a part of the cluster's snapshot".to_owned());
        }
        Ok(())
    }
}

impl Rehearsed {
    /// Each store takes its share of all replicas, at the speed of the throwaway node.
    fn extrapolate(&mut self, replicas: usize, stores: usize) {
        let share = replicas.clamp(1, stores) as f64 / stores as f64;
        let samples = self.total_bytes.max(1) as f64 / self.bytes.max(1) as f64;
        self.estimate = self.restore_time.mul_f64((samples * share).clamp(1.0, 1e6));
    }
}

/// Every backup has all raw data, so only that of the newest one counts.
async fn files(chain: &[Backup]) -> Result<Vec<File>> {
    let mut found = Vec::new();
    for (layer, backup) in chain.iter().enumerate() {
        let mut files = backup.files();
        while let Some((_, span, file)) = files.try_next().await? {
            found.extend((layer == 0 || span.family() == Family::Txn).then(|| File::new(span, &file)));
        }
    }
    Ok(found)
}

async fn sum(cluster: &Cluster, route: &Route, ts: Ts, expiry_cutoff_seconds: u64) -> Result<Checksum> {
    let request = ChecksumRegionRequest {
        target: Some(cluster.region_span(route)),
        expiry_cutoff_seconds,
        ts: ts.0,
    };
    let call = async |channel| BackupStoreClient::new(channel).checksum_region(request).await;
    cluster.call_store(route.leader.store_id, call).await
}
