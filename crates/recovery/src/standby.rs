//! A standby: a range of this cluster that follows another cluster's change feed (`migrate --follow`), until `promote`.
//!
//! The follower copies a snapshot, and then writes the source's changes as an ordinary client, in parallel and without regard to
//! the source's transactions. Whenever all changes up to a timestamp of the source are written, it takes a timestamp of the
//! target. Such a pair is a *recovery point*: the target's snapshot at the one equals the source's at the other.
//!
//! ```text
//! source   --- 10 ---- 20 ---- 25 (lost in the middle of a transaction)
//!               \       \       \
//! target   ---- 110 --- 120 ---- part of the changes
//!                        ^ promotion undoes everything after this
//! ```
//!
//! The job's record in the target's PD has the latest point, and a GC barrier keeps its snapshot. The follower deletes ranges key
//! by key, so that everything it does can be undone. Raw data has no snapshots and no transactions, and nothing is undone.
//!
//! A write `fence` rejects all other clients, and also a follower that was paused or cut off and has outlived its lease.
//!
//! Without a fence, the lease protects transactional data. A follower's transactions commit at timestamps within the lease or not
//! at all. The promotion starts after the lease, and its feed raises `max_ts` and resolves the locks in the range. So each such
//! transaction is either undone or can no longer commit.

pub mod compare;
pub(super) mod damage;
mod fence;
pub mod follow;
pub(super) mod key_set;
mod losses;
pub mod promote;
mod source_clock;
pub mod switch_over;
mod undo;
mod unlisted;
pub(super) mod whole;
mod writes;

use std::time::Duration;

use backup::Coverage;
use base::{Ts, WallTime};
use client::{Api, ClientOptions, KeyRange, Keyspace, Watch, WatchError, WatchOptions};
use prost::Message;
use proto::cdcpb::Follower;
use proto::ferrite_backup::{Family, Job, Span, StandbyCheckpoint};
use recovery::lease::Lease;
use storage::ApiVersion;

use super::{Client, Cluster};
use crate::output::{Field, precise_time};

/// The two clusters of a migration, and its keys.
pub(super) struct Route<'a> {
    pub from: &'a Cluster,
    pub to: &'a Cluster,
    pub range: &'a KeyRange,
    /// The same keys in the target.
    pub span: Span,
}

impl<'a> Route<'a> {
    pub fn new(from: &'a Cluster, to: &'a Cluster, range: &'a KeyRange) -> Route<'a> {
        let span = recovery::Selection::client_span(to.keyspace_id, range, to.is_txn());
        Route { from, to, range, span }
    }

    /// The subject of the standby's job.
    fn subject(&self) -> String {
        format!("cluster {}", self.from.pd().cluster_id())
    }

    /// Returns the latest checkpoint of this migration among `jobs`.
    fn find_checkpoint<'j>(&self, jobs: impl IntoIterator<Item = &'j Job>) -> Option<StandbyCheckpoint> {
        let source = (self.from.pd().cluster_id(), self.from.keyspace_id);
        latest_checkpoint(jobs, &self.span).filter(|found| (found.source_cluster_id, found.source_keyspace_id) == source)
    }
}

/// Returns the checkpoint of the latest standby or promotion on exactly these keys.
pub(super) fn latest_checkpoint<'j>(jobs: impl IntoIterator<Item = &'j Job>, span: &Span) -> Option<StandbyCheckpoint> {
    let on_span = jobs
        .into_iter()
        .filter(|job| is_standby(job) && job.spans == std::slice::from_ref(span));
    let latest = on_span.max_by_key(|job| job.started_ms)?;
    Some(checkpoint_of(latest)).filter(|checkpoint| !checkpoint.id.is_empty())
}

/// The result has no id if the job has no checkpoint.
pub(super) fn checkpoint_of(job: &Job) -> StandbyCheckpoint {
    StandbyCheckpoint::decode(job.checkpoint.clone()).unwrap_or_default()
}

/// Connects to the keys of a standby, or to those of its source, in a cluster with this API version.
async fn connect(
    endpoints: &[&str],
    options: ClientOptions,
    api: ApiVersion,
    keys: &Coverage,
    is_txn: bool,
) -> Result<Cluster, client::Error> {
    if api == ApiVersion::V2 && *keys == Coverage::default() {
        return Cluster::connect_to_all(endpoints, options, is_txn).await;
    }
    let api = keys.keyspace_id.map(Keyspace::Id).map_or(Api::V1, Api::V2);
    Cluster::connect(endpoints, ClientOptions { api, ..options }, is_txn).await
}

/// Lists the jobs, without the commands that have only just started. The records of their predecessors still have the state.
async fn begun_jobs(cluster: &recovery::Connections) -> backup::Result<proto::jobs::Jobs> {
    let mut jobs = recovery::lease::list(cluster).await?;
    jobs.running.retain(|job| !job.checkpoint.is_empty());
    Ok(jobs)
}

pub(super) fn is_standby(job: &Job) -> bool {
    [proto::jobs::STANDBY, proto::jobs::PROMOTE].contains(&job.kind.as_str())
}

/// The name of the standby's GC barrier in the target, and of its service safe point in the source.
fn safe_point_name(checkpoint: &StandbyCheckpoint) -> String {
    format!("ferrite-standby-{}", checkpoint.id)
}

fn set_state(lease: &Lease<'_>, state: &StandbyCheckpoint) {
    lease.set_checkpoint(state.encode_to_vec().into());
    lease.set_recoverable_ts(Ts(state.source_ts));
}

/// Drops the recovery point of a standby that differs from its source, and schedules a copy.
fn invalidate(state: &mut StandbyCheckpoint, range: &KeyRange) {
    (state.source_ts, state.source_time_ms, state.target_ts) = (0, 0, 0);
    state.uncopied = Some(range.start.clone());
}

fn span_fields(cluster: &recovery::Cluster, span: &Span) -> Vec<Field> {
    let keys = Coverage::of(cluster.api(), std::slice::from_ref(span));
    vec![("keys", keys.to_string().into()), data_field(span)]
}

pub(super) fn data_field(span: &Span) -> Field {
    ("data", if span.family() == Family::Txn { "txn" } else { "raw" }.into())
}

fn point_fields(checkpoint: &StandbyCheckpoint) -> Vec<Field> {
    let ts = Some(Ts(checkpoint.source_ts)).filter(|ts| *ts > Ts(0));
    let time = match checkpoint.source_time_ms {
        // Release 0.3.0 records no time.
        0 => ts.map(Ts::physical_ms),
        time_ms => Some(time_ms),
    };
    vec![
        ("source_cluster_id", checkpoint.source_cluster_id.into()),
        ("source_time", time.map(WallTime).map(precise_time).into()),
        ("source_ts", ts.map(|ts| ts.0).into()),
    ]
}

fn watch_options(after: Option<Ts>, progress_interval: Duration) -> WatchOptions {
    WatchOptions {
        after,
        progress_interval,
        split_transactions: true,
        // No point before a range deletion is confirmed unless it was read before that deletion.
        skip_erased: true,
        name: "standby".to_owned(),
        ..WatchOptions::default()
    }
}

async fn watch(cluster: &Cluster, range: &KeyRange, mut options: WatchOptions) -> Result<Watch, WatchError> {
    options.all_keyspaces = cluster.has_all_keyspaces;
    match &cluster.client {
        Client::Raw(client) => {
            client.watch_as(Follower::Standby);
            client.watch(range.clone(), options).await
        }
        Client::Txn(client) => {
            client.watch_as(Follower::Standby);
            client.watch(range.clone(), options).await
        }
    }
}
