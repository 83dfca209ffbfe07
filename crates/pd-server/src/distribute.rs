//! Jobs that spread the leaders or replicas of some key ranges evenly over the stores, for TiDB's `DISTRIBUTE TABLE`.
//!
//! Each job is a record in the etcd store, so it survives a PD election. The leader runs one job at a time, by scattering its
//! regions in a group of their own. A move that fails is repeated until the job times out. A new leader starts an
//! unfinished job again.

use std::collections::VecDeque;
use std::time::Duration;

use base::{RegionId, WallTime};
use bytes::Bytes;
use pd::{ClusterRequest, Error, Handle, ManualRequest, OperatorKind, Progress, Reply, Request, Scattered};
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op};
use serde::{Deserialize, Serialize};
use tracing::{debug, info};

use crate::etcd::local;
use crate::service::ask;
use crate::walk::Walk;

const PREFIX: &str = "/ferrite/distribute/";
/// The limit on records. Those of jobs that have ended are deleted first.
const JOBS_MAX: usize = 64;
const RECORD_BYTES_MAX: usize = 64 << 10;
/// The regions that move at the same time. More would wait for the stores' limits until they time out.
const MOVING_MAX: usize = 64;
/// TiDB must see a new job before it has finished, so this is also a job's minimum duration.
const PAUSE: Duration = Duration::from_secs(1);

/// Pairs of a start and an end region key. An empty end is unbounded.
pub(crate) type Ranges = Vec<(Vec<u8>, Vec<u8>)>;

/// What a job spreads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Rule {
    #[serde(rename = "leader-scatter")]
    Leaders,
    #[serde(rename = "peer-scatter")]
    Peers,
    #[serde(rename = "learner-scatter")]
    Learners,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    Pending,
    Running,
    Finished,
    /// An administrator cancelled the job, or it timed out.
    Cancelled,
}

/// A job's record. Times are in Unix seconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub id: u64,
    pub alias: String,
    pub rule: Rule,
    pub ranges: Ranges,
    pub timeout_seconds: u64,
    pub status: Status,
    pub created: u64,
    pub started: Option<u64>,
    pub ended: Option<u64>,
    /// The etcd revision at which the record was last written.
    #[serde(skip)]
    revision: i64,
}

impl Job {
    fn key(&self) -> Bytes {
        format!("{PREFIX}{:020}", self.id).into()
    }

    fn is_active(&self) -> bool {
        matches!(self.status, Status::Pending | Status::Running)
    }

    fn end(mut self, status: Status) -> Job {
        (self.status, self.ended) = (status, Some(WallTime::now().seconds()));
        self.started = self.started.or(self.ended);
        self
    }
}

fn invalid(reason: String) -> Error {
    Error::Invalid { reason }
}

/// Returns all jobs, oldest first.
pub(crate) async fn list(handle: &Handle) -> Result<Vec<Job>, Error> {
    Ok(list_with_revision(handle).await?.0)
}

async fn list_with_revision(handle: &Handle) -> Result<(Vec<Job>, i64), Error> {
    let found = local::range(handle, local::prefix_range(PREFIX.to_owned())).await?;
    let jobs = found.kvs.iter().filter_map(|pair| {
        let (job, revision) = (serde_json::from_slice(&pair.value).ok()?, pair.mod_revision);
        Some(Job { revision, ..job })
    });
    Ok((jobs.collect(), found.header.as_ref().map_or(0, |header| header.revision)))
}

/// Queues a job. Its alias names the table, which must have no other active job.
pub(crate) async fn add(handle: &Handle, alias: String, rule: Rule, ranges: Ranges, timeout: Duration) -> Result<(), Error> {
    while !try_add(handle, alias.clone(), rule, ranges.clone(), timeout).await? {}
    Ok(())
}

/// Returns false if another job was added meanwhile, which may be for the same table.
async fn try_add(handle: &Handle, alias: String, rule: Rule, ranges: Ranges, timeout: Duration) -> Result<bool, Error> {
    let (jobs, revision) = list_with_revision(handle).await?;
    if let Some(job) = jobs.iter().find(|job| job.is_active() && job.alias == alias) {
        return Err(invalid(format!(
            "job {} already distributes {alias:?}; wait for it, or cancel it",
            job.id
        )));
    }
    if jobs.len() >= JOBS_MAX {
        let oldest = jobs.iter().find(|job| !job.is_active());
        let key = oldest
            .ok_or_else(|| invalid(format!("{JOBS_MAX} jobs are waiting; retry later")))?
            .key();
        local::delete(
            handle,
            DeleteRangeRequest {
                key,
                ..Default::default()
            },
        )
        .await?;
    }
    let id = match ask(handle, Request::AllocIds { count: 1 }).await? {
        Reply::Ids { first, .. } => first,
        other => unreachable!("unexpected reply type: {other:?}"),
    };
    let job = Job {
        id,
        alias,
        rule,
        ranges,
        timeout_seconds: timeout.as_secs().max(1),
        status: Status::Pending,
        created: WallTime::now().seconds(),
        started: None,
        ended: None,
        revision: 0,
    };
    let all = local::prefix_range(PREFIX.to_owned());
    let none_is_new = Compare {
        key: all.key,
        range_end: all.range_end,
        result: CompareResult::Less as i32,
        target: CompareTarget::Create as i32,
        target_union: Some(TargetUnion::CreateRevision(revision + 1)),
    };
    save_if(handle, &job, none_is_new).await
}

pub(crate) async fn cancel(handle: &Handle, id: u64) -> Result<(), Error> {
    loop {
        let job = list(handle).await?.into_iter().find(|job| job.id == id);
        let job = job.ok_or_else(|| invalid(format!("job {id} does not exist")))?;
        if !job.is_active() {
            return Err(invalid(format!("job {id} has already ended")));
        }
        if save(handle, &job.end(Status::Cancelled)).await? {
            return Ok(());
        }
    }
}

/// Writes a record, and returns true, unless it has changed since it was read.
async fn save(handle: &Handle, job: &Job) -> Result<bool, Error> {
    let is_unchanged = Compare {
        key: job.key(),
        result: CompareResult::Equal as i32,
        target: CompareTarget::Mod as i32,
        target_union: Some(TargetUnion::ModRevision(job.revision)),
        ..Compare::default()
    };
    save_if(handle, job, is_unchanged).await
}

async fn save_if(handle: &Handle, job: &Job, condition: Compare) -> Result<bool, Error> {
    let value = serde_json::to_vec(job).expect("a job has only string keys");
    if job.revision == 0 && value.len() > RECORD_BYTES_MAX {
        return Err(invalid(format!("{} key ranges are too many for one job", job.ranges.len())));
    }
    let put = PutRequest {
        key: job.key(),
        value: value.into(),
        ..PutRequest::default()
    };
    let request = TxnRequest {
        compare: vec![condition],
        success: vec![RequestOp {
            request: Some(request_op::Request::RequestPut(put)),
        }],
        failure: Vec::new(),
    };
    Ok(local::txn(handle, request).await?.succeeded)
}

/// Runs on every member until aborted.
pub async fn run(handle: Handle) {
    let mut running = None;
    loop {
        tokio::time::sleep(PAUSE).await;
        if !handle.status().leads() {
            running = None;
        } else if let Err(error) = step(&handle, &mut running).await {
            debug!(%error, "failed to advance the distribution jobs");
        }
    }
}

/// The progress of the running job.
struct Run {
    job: u64,
    waiting: VecDeque<RegionId>,
    moving: Vec<RegionId>,
}

async fn step(handle: &Handle, running: &mut Option<Run>) -> Result<(), Error> {
    let job = list(handle).await?.into_iter().find(Job::is_active);
    if let Some(stale) = running.take_if(|run| job.as_ref().is_none_or(|job| job.id != run.job)) {
        stale.cancel(handle).await?;
    }
    let (Some(mut job), now) = (job, WallTime::now().seconds()) else {
        return Ok(());
    };
    let Some(run) = running else {
        (job.status, job.started) = (Status::Running, job.started.or(Some(now)));
        if save(handle, &job).await? {
            running
                .insert(Run::new(handle, &job).await?)
                .advance(handle, job.rule)
                .await?;
        }
        return Ok(());
    };
    run.advance(handle, job.rule).await?;
    let status = match job.started {
        _ if run.moving.is_empty() => Status::Finished,
        Some(started) if now.saturating_sub(started) > job.timeout_seconds => Status::Cancelled,
        _ => return Ok(()),
    };
    info!(job_id = job.id, ?status, "distribution job ended");
    save(handle, &job.end(status)).await.map(drop)
}

impl Run {
    async fn new(handle: &Handle, job: &Job) -> Result<Run, Error> {
        let mut waiting = VecDeque::new();
        for (start, end) in &job.ranges {
            let walk = Walk::new(handle.clone(), start.clone().into(), end.clone().into());
            walk.for_each(|info| waiting.push_back(info.id())).await?;
        }
        let (job, moving) = (job.id, Vec::new());
        Ok(Run { job, waiting, moving })
    }

    /// Forgets the regions that are in place, queues those again whose move has failed, and starts to move others.
    async fn advance(&mut self, handle: &Handle, rule: Rule) -> Result<(), Error> {
        let moves = self.moves(handle).await?;
        self.moving.clear();
        for (region, progress) in moves {
            match progress {
                Some(Progress::Done) => {}
                Some(Progress::Running) => self.moving.push(region),
                Some(Progress::TimedOut | Progress::Cancelled | Progress::Replaced) | None => self.waiting.push_back(region),
            }
        }
        let what = match rule {
            Rule::Leaders => Scattered::Leaders,
            Rule::Peers => Scattered::Peers,
            Rule::Learners => Scattered::Learners,
        };
        while let Some(&region) = self.waiting.front().filter(|_| self.moving.len() < MOVING_MAX) {
            let request = ManualRequest::Scatter(format!("{PREFIX}{}", self.job), what);
            match ask(handle, ClusterRequest::ManualRequest(region, request)).await {
                Ok(_) => self.moving.push(region),
                // The region was merged meanwhile.
                Err(Error::Invalid { .. }) => {}
                Err(error) => return Err(error),
            }
            self.waiting.pop_front();
        }
        Ok(())
    }

    /// Returns the status of each move that was running, or `None` if PD has forgotten it or shows a later operator.
    async fn moves(&self, handle: &Handle) -> Result<Vec<(RegionId, Option<Progress>)>, Error> {
        let mut moves = Vec::new();
        for &region in &self.moving {
            moves.push(match ask(handle, ClusterRequest::OperatorOf(region)).await? {
                Reply::OperatorOf(Some((OperatorKind::Scatter, progress))) => (region, Some(progress)),
                _ => (region, None),
            });
        }
        Ok(moves)
    }

    async fn cancel(self, handle: &Handle) -> Result<(), Error> {
        let moves = self.moves(handle).await?.into_iter();
        for (region, _) in moves.filter(|(_, progress)| *progress == Some(Progress::Running)) {
            // It may have finished just now.
            let _ended = ask(handle, ClusterRequest::CancelOperator(region)).await;
        }
        Ok(())
    }
}
