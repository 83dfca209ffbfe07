//! A standby: a range of this cluster that follows another cluster's change feed, until it is promoted.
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
//! The follower closes its keys (`fence`). That rejects all other clients, and also a follower that was paused or cut off and has
//! outlived its lease.
//!
//! Without a fence, the lease protects transactional data. A follower's transactions commit at timestamps within the lease or not
//! at all. The promotion starts after the lease, and its feed raises `max_ts` and resolves the locks in the range. So each such
//! transaction is either undone or can no longer commit.

mod compare;
mod fence;
mod follow;
mod losses;
mod promote;
mod schedules;
mod source_clock;
mod source_probe;
mod switch_over;
mod switchover_job;
mod uncopied;
mod undo;
pub mod unlisted;
mod whole;
mod writes;

use std::time::Duration;

use backup::Coverage;
use base::Ts;
use client::{Api, KeyRange, Keyspace, Watch, WatchError, WatchOptions};
use pd::jobs::{Job, Jobs, Work};
use proto::cdcpb;
use proto::ferrite_backup::{Family, Span, StandbyCheckpoint};
use storage::ApiVersion;

use crate::gc_hold::{self, GcHold};
use crate::lease::{self, Lease};
use crate::transfer::checks::check_pair;
use crate::transfer::standby_job::{has_standby, latest_checkpoint};
use crate::transfer::{Client, Dataset, Error, Keys, Result};
use crate::{Cluster, Connections, Selection, Site};

pub use self::compare::compare;
pub use self::follow::{FollowOptions, Follower, Helper, Stopped};
pub use self::promote::Promotion;
pub use self::switch_over::{Switched, Switchover};

/// What a standby follows.
#[derive(Clone, Debug, Default)]
pub enum Scope {
    /// The raw and transactional keys of all present and future keyspaces.
    #[default]
    All,
    /// These keys, in the keyspace that each [`Site`] selects.
    Keys(Keys),
}

/// One kind of data that follows a source, or did until its promotion.
#[derive(Clone, Debug)]
pub struct Standby {
    /// The keys in the target.
    pub span: Span,
    /// The same keys, as clients name them.
    pub keys: Coverage,
    pub state: StandbyCheckpoint,
}

/// The two clusters of a standby, and its keys.
struct Route {
    from: Dataset,
    to: Dataset,
    range: KeyRange,
    /// The same keys in the target.
    span: Span,
}

impl Standby {
    fn new(target: &Cluster, span: &Span, state: StandbyCheckpoint) -> Standby {
        Standby {
            span: span.clone(),
            keys: Coverage::of(target.api(), std::slice::from_ref(span)),
            state,
        }
    }

    pub fn is_txn(&self) -> bool {
        self.span.family() == Family::Txn
    }
}

impl Scope {
    /// Returns one route for each kind of data.
    async fn connect(&self, source: &Site, target: &Site) -> Result<Vec<Route>> {
        let Scope::Keys(Keys { is_txn, range }) = self else {
            return whole::connect(source, target).await;
        };
        let to = Dataset::connect(target, *is_txn).await?;
        let from = Dataset::connect(source, *is_txn).await.map_err(Error::unreachable_source)?;
        check_pair(&from, &to, range).await?;
        Ok(vec![Route::new(from, to, range.clone())])
    }
}

impl Route {
    fn new(from: Dataset, to: Dataset, range: KeyRange) -> Route {
        // The source may be a standby, and the target may be fenced before its follower has taken it over.
        from.read_recovery_points();
        to.read_recovery_points();
        let span = Selection::client_span(to.keyspace_id, &range, to.is_txn());
        Route { from, to, range, span }
    }

    fn standby(&self, state: StandbyCheckpoint) -> Standby {
        let keys = Coverage {
            keyspace_id: self.to.keyspace_id,
            range: self.range.clone(),
            has_exceptions: false,
        };
        Standby {
            span: self.span.clone(),
            keys,
            state,
        }
    }

    /// The record with which a follower starts.
    fn job(&self) -> Job {
        let subject = switchover_job::subject(self.from.pd().cluster_id());
        Job::new(Work::Standby(None), subject, vec![self.span.clone()])
    }

    /// Returns the latest checkpoint of this migration among `jobs`.
    fn find_checkpoint<'j>(&self, jobs: impl IntoIterator<Item = &'j Job>) -> Option<StandbyCheckpoint> {
        let source = (self.from.pd().cluster_id(), self.from.keyspace_id);
        latest_checkpoint(jobs, &self.span).filter(|found| (found.source_cluster_id, found.source_keyspace_id) == source)
    }
}

/// Connects to the keys of a standby, or to those of its source, in a cluster with this API version.
async fn connect(site: &Site, api: ApiVersion, keys: &Coverage, is_txn: bool) -> Result<Dataset, client::Error> {
    if api == ApiVersion::V2 && *keys == Coverage::default() {
        return Dataset::open(site, None, is_txn).await;
    }
    let api = keys.keyspace_id.map(Keyspace::Id).map_or(Api::V1, Api::V2);
    Dataset::open(site, Some(api), is_txn).await
}

/// Lists the jobs. Of the running ones, it has only those that know their standby. The records of their predecessors still have the state.
async fn begun_jobs(cluster: &Connections) -> backup::Result<Jobs> {
    let mut jobs = lease::list(cluster).await?;
    // A promotion that is killed after its success keeps its lease for a while.
    let has_succeeded = |job: &Job| jobs.succeeded.iter().any(|other| other.id == job.id);
    jobs.running.retain(|job| has_standby(job) && !has_succeeded(job));
    Ok(jobs)
}

/// The name of the standby's GC barrier in the target, and of its service safe point in the source.
fn safe_point_name(checkpoint: &StandbyCheckpoint) -> String {
    format!("ferrite-standby-{}", checkpoint.id)
}

/// Keeps the snapshot of the recovery point.
fn target_hold<'a>(target: &'a Connections, span: &Span, checkpoint: &StandbyCheckpoint) -> GcHold<'a> {
    GcHold::new(
        target,
        gc_hold::Scope::of(std::slice::from_ref(span)),
        safe_point_name(checkpoint),
    )
}

fn set_state(lease: &Lease<'_>, state: &StandbyCheckpoint) {
    lease.advance(Work::Standby(Some(Box::new(state.clone()))));
}

/// Drops the recovery point of a standby that differs from its source, and schedules a copy.
fn invalidate(state: &mut StandbyCheckpoint, range: &KeyRange) {
    (state.source_ts, state.source_time_ms, state.target_ts) = (0, 0, 0);
    uncopied::reset(state, range);
}

fn watch_options(after: Option<Ts>, progress_interval: Duration) -> WatchOptions {
    WatchOptions {
        after: after.map(Into::into),
        progress_interval,
        split_transactions: true,
        // No point before a range deletion is confirmed unless it was read before that deletion.
        skip_erased: true,
        // A standby of TiKV is compared with its source before its promotion.
        accept_omissions: true,
        name: "standby".to_owned(),
        ..WatchOptions::default()
    }
}

async fn watch(cluster: &Dataset, range: &KeyRange, mut options: WatchOptions) -> Result<Watch, WatchError> {
    options.all_keyspaces = cluster.has_all_keyspaces;
    match &cluster.client {
        Client::Raw(client) => {
            client.watch_as(cdcpb::Follower::Standby);
            client.watch(range.clone(), options).await
        }
        Client::Txn(client) => {
            client.watch_as(cdcpb::Follower::Standby);
            client.watch(range.clone(), options).await
        }
    }
}
