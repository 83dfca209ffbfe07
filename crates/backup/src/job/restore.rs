//! Restores a backup.
//!
//! Files are ingested in a fixed order, and PD keeps the number of finished ones, so the backup itself may be read-only.
//! Ingesting a file twice is harmless within one backup of a chain. It is not once the next increment has started, because GC may
//! have removed a delete that hid the older version. The checkpoint therefore always reaches the end of a backup first.

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::{DataFile, Family, RestoreCheckpoint, Span, StageRequest};
use proto::import_sstpb::MultiIngestRequest;
use proto::import_sstpb::import_sst_client::ImportSstClient;
use proto::kvrpcpb::Context;

use super::cluster::{Route, retry};
use super::layout::{Extent, split_and_scatter};
use super::metadata::{Metadata, raise_tso};
use super::{Cluster, Outcome, Selection};
use crate::catalog::{Backup, Summary, Totals};
use crate::{Error, Location, Progress, Report, Result, random_id, span};

/// There is one key, so that a later restore invalidates the checkpoint of an earlier one, whose data it may replace.
const CHECKPOINT_KEY: &str = "/ferrite/restore";
/// A region usually has at least this many files, and ingests them one at a time.
const FILES_PER_REGION: usize = 2;

pub struct RestoreOptions {
    pub from: Location,
    pub selection: Selection,
    /// Deletes existing data in the target range.
    pub replace: bool,
    /// Ignores the checkpoint of an interrupted restore.
    pub restart: bool,
    pub skip_rules: bool,
}

/// A file, and the part of it to restore.
struct Task<'a> {
    backup: &'a Backup,
    file: &'a DataFile,
    span: Span,
    starts_region: bool,
}

/// Makes the selected keys equal to the backup. The cluster is not changed unless all files have the right checksum.
pub async fn restore(cluster: &Cluster, options: &RestoreOptions, report: Report<'_>) -> Result<Outcome> {
    let chain = Backup::open_chain(&options.from).await?;
    let manifest = &chain[0].manifest;
    if manifest.api_version != cluster.api.name() {
        let (required, actual) = (&manifest.api_version, cluster.api.name());
        return Err(Error::Incompatible(format!(
            "it requires --api-version {required}, but the cluster uses {actual}"
        )));
    }
    let selected = options.selection.spans(cluster.api, &manifest.keyspaces)?;
    let spans: Vec<Span> = manifest
        .spans
        .iter()
        .filter_map(|span| span::select(span, &selected))
        .collect();
    if spans.is_empty() {
        return Err(Error::Selection("the backup covers none of these keys".into()));
    }
    let mut metadata = Metadata::of_backup(manifest);
    if options.skip_rules {
        metadata.rules.clear();
    }
    metadata.narrow(cluster.api, &spans);
    metadata.reconcile(&Metadata::of_cluster(cluster).await?)?;

    let tasks = plan(&chain, &spans);
    let resumed_files = load_checkpoint(cluster)
        .await?
        .filter(|saved| !options.restart && saved.backup_id == manifest.id && saved.spans == spans)
        .map(|saved| saved.files_done)
        .filter(|done| *done <= tasks.len() as u64);
    let checkpoint = RestoreCheckpoint {
        backup_id: manifest.id.clone(),
        spans,
        files_done: resumed_files.unwrap_or(0),
    };
    let remaining = &tasks[checkpoint.files_done as usize..];
    let must_be_empty = resumed_files.is_none() && !options.replace;
    // The first check fails early. The second one finds what was written during a long verification.
    if must_be_empty {
        check_empty(cluster, &checkpoint.spans).await?;
    }
    verify(cluster, &chain, remaining, report).await?;
    if must_be_empty {
        check_empty(cluster, &checkpoint.spans).await?;
    }

    metadata.apply(cluster).await?;
    raise_tso(cluster, manifest.snapshot_ts).await?;
    let written = async {
        if resumed_files.is_none() {
            prepare(cluster, &checkpoint, &tasks, report).await?;
        }
        ingest_all(cluster, remaining, checkpoint, report).await?;
        delete_checkpoint(cluster).await
    };
    written.await.map_err(|error| Error::PartialRestore(Box::new(error)))?;
    let totals = Totals::of(tasks.iter().map(|task| task.file));
    Ok(Outcome {
        summary: Summary {
            totals,
            ..chain[0].summary()
        },
        resumed_files,
    })
}

/// Lists the files to ingest, oldest backup first. Every backup has all raw data, so only the newest one's is used.
fn plan<'a>(chain: &'a [Backup], spans: &[Span]) -> Vec<Task<'a>> {
    let mut tasks = Vec::new();
    for (age, backup) in chain.iter().enumerate().rev() {
        tasks.extend(backup.manifest.pieces.iter().filter_map(|piece| {
            Some(Task {
                backup,
                file: piece.file.as_ref()?,
                span: span::select(&span::of(piece), spans).filter(|span| age == 0 || span.family() == Family::Txn)?,
                starts_region: piece.starts_region,
            })
        }));
    }
    tasks
}

async fn check_empty(cluster: &Cluster, spans: &[Span]) -> Result<()> {
    for_each_region(cluster, spans, async |route| {
        let probe = async |channel| BackupStoreClient::new(channel).probe(cluster.region_span(route)).await;
        match cluster.call_store(route.leader.store_id, probe).await?.has_data {
            true => Err(Error::NotEmpty),
            false => Ok(()),
        }
    })
    .await
}

/// Has the stores verify the files in parallel.
async fn verify(cluster: &Cluster, chain: &[Backup], tasks: &[Task<'_>], report: Report<'_>) -> Result<()> {
    let mut stores = Vec::new();
    for backup in chain {
        stores = cluster
            .check_access(&backup.directory.location, &backup.manifest_file)
            .await?;
    }
    let mut progress = Progress::start("verify", total_bytes(tasks), report);
    let checks = stream::iter(tasks).enumerate().map(async |(mut turn, task)| {
        let check = async || {
            turn += 1;
            cluster
                .check_file(stores[turn % stores.len()], &task.backup.directory.location, task.file)
                .await
        };
        retry(check).await.map(|()| task.file.bytes)
    });
    let mut checks = checks.buffer_unordered(cluster.concurrency());
    while let Some(bytes) = checks.try_next().await? {
        progress.advance(bytes, bytes, report);
    }
    Ok(())
}

async fn prepare(cluster: &Cluster, checkpoint: &RestoreCheckpoint, tasks: &[Task<'_>], report: Report<'_>) -> Result<()> {
    delete_checkpoint(cluster).await?;
    // Even a range without live keys is cleared, because its deletes would hide the older versions in the backup.
    for_each_region(cluster, &checkpoint.spans, async |route| {
        let clear = async |channel| BackupStoreClient::new(channel).clear(cluster.region_span(route)).await;
        cluster.call_store(route.leader.store_id, clear).await.map(drop)
    })
    .await?;
    let extent = |task: &Task| Extent {
        start: task.span.start.clone(),
        bytes: task.file.bytes,
        starts_region: task.starts_region,
    };
    split_and_scatter(cluster, tasks.iter().map(extent).collect(), report).await?;
    save_checkpoint(cluster, checkpoint).await
}

async fn ingest_all(cluster: &Cluster, tasks: &[Task<'_>], mut checkpoint: RestoreCheckpoint, report: Report<'_>) -> Result<()> {
    let mut progress = Progress::start("restore", total_bytes(tasks), report);
    for of_one_backup in tasks.chunk_by(|a, b| std::ptr::eq(a.backup, b.backup)) {
        let ingests = stream::iter(of_one_backup).map(async |task| {
            let step = async |route| ingest(cluster, task, &route).await.map(|()| route.span.end);
            cluster.walk(task.span.clone(), step).await.map(|()| task.file.bytes)
        });
        let mut ingests = ingests.buffered(FILES_PER_REGION * cluster.concurrency());
        while let Some(bytes) = ingests.try_next().await? {
            checkpoint.files_done += 1;
            save_checkpoint(cluster, &checkpoint).await?;
            progress.advance(bytes, bytes, report);
        }
    }
    Ok(())
}

async fn ingest(cluster: &Cluster, task: &Task<'_>, route: &Route) -> Result<()> {
    let request = StageRequest {
        target: Some(cluster.region_span(route)),
        storage: task.backup.directory.location.to_wire(),
        file: Some(task.file.clone()),
        uuid: Bytes::from(random_id()),
    };
    let stage = async |channel| BackupStoreClient::new(channel).stage(request.clone()).await;
    let mut staged = None;
    for response in join_all(
        route
            .region
            .peers
            .iter()
            .map(|peer| cluster.call_store(peer.store_id, &stage)),
    )
    .await
    {
        // All replicas stage the same content.
        staged = response?.staged;
    }
    let Some(staged) = staged else { return Ok(()) };
    let context = Context {
        cluster_id: cluster.id(),
        region_id: route.region.id,
        region_epoch: route.region.region_epoch,
        peer: Some(route.leader),
        ..Context::default()
    };
    let request = MultiIngestRequest {
        context: Some(Box::new(context)),
        ssts: vec![staged],
    };
    let call = async |channel| ImportSstClient::new(channel).multi_ingest(request).await;
    match cluster.call_store(route.leader.store_id, call).await?.error {
        Some(error) => Err(Error::Region {
            region: route.region.id,
            reason: error.message,
        }),
        None => Ok(()),
    }
}

async fn for_each_region(cluster: &Cluster, spans: &[Span], visit: impl AsyncFn(&Route) -> Result<()>) -> Result<()> {
    let step = async |route| visit(&route).await.map(|()| route.span.end);
    let walks = stream::iter(cluster.partition(spans).await?).map(|part| cluster.walk(part, &step));
    walks.buffer_unordered(cluster.concurrency()).try_collect().await
}

fn total_bytes(tasks: &[Task]) -> u64 {
    tasks.iter().map(|task| task.file.bytes).sum()
}

async fn load_checkpoint(cluster: &Cluster) -> Result<Option<RestoreCheckpoint>> {
    let request = RangeRequest {
        key: CHECKPOINT_KEY.into(),
        ..Default::default()
    };
    let mut found = cluster
        .call_pd(async |channel| KvClient::new(channel).range(request.clone()).await)
        .await?;
    Ok(found.kvs.pop().and_then(|pair| RestoreCheckpoint::decode(pair.value).ok()))
}

async fn save_checkpoint(cluster: &Cluster, checkpoint: &RestoreCheckpoint) -> Result<()> {
    let request = PutRequest {
        key: CHECKPOINT_KEY.into(),
        value: checkpoint.encode_to_vec().into(),
        ..Default::default()
    };
    cluster
        .call_pd(async |channel| KvClient::new(channel).put(request.clone()).await)
        .await
        .map(drop)
}

async fn delete_checkpoint(cluster: &Cluster) -> Result<()> {
    let request = DeleteRangeRequest {
        key: CHECKPOINT_KEY.into(),
        ..Default::default()
    };
    cluster
        .call_pd(async |channel| KvClient::new(channel).delete_range(request.clone()).await)
        .await
        .map(drop)
}
