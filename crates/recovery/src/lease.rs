//! [`Lease`]: a job's exclusive right to key ranges, and its record in PD's etcd store. [`pd::jobs`] describes the record.
//!
//! A job goes through these steps:
//!
//! 1. **Acquire.** One etcd transaction adds the job to the running ones, unless another job was added since they were listed.
//! 2. **Begin.** Before its first change to the data, the job records itself as unfinished. It also invalidates the checkpoints
//!    of earlier jobs on the same keys.
//! 3. **End.** Success deletes the unfinished record. After a failure or a crash, `ferrite ctl status` reports it. A job
//!    that follows a feed never finishes, so its record stays.
//!
//! Only the holder writes the record, in transactions that require its lease. [`Lease::advance`] is the only way to another phase.
//!
//! The lease does not block clients; a job [closes](crate::breaks::close) its keys for that. A job calls [`Lease::check`] before
//! each change, so that it stops after a long pause, and it ends by verifying its result.
//!
//! An expired lease is taken again only if no other job can have changed the keys meanwhile. A job that has begun knows that
//! because its unfinished record still exists. Any other job looks for records that are newer than its first lease.

mod conflicts;
pub mod failed;

use std::time::Duration;

use backup::{Error, Progress, Result, random_id, redact_urls, span};
use base::{MonoTime, Timings, runtime};
use bytes::Bytes;
use parking_lot::Mutex;
use pd::jobs::{Activity, Job, Jobs, Kind, Log, RUNNING, SUCCEEDED, UNFINISHED, Work};
use pd::role::{Entry, Role, Roles};
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::lease_client::LeaseClient;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest,
};
use proto::ferrite_backup::Span;
use proto::mvccpb::KeyValue;
use tokio::sync::Semaphore;
use tonic::{Code, Response};

use self::conflicts::{conflict, is_same_log};
use crate::Connections;
use crate::gc_hold::{GcHold, Scope};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const ERROR_CHARS_MAX: usize = 500;
const SUFFIX_DIGITS: usize = 8;
/// Holds the latest forgotten job that changed data, which would otherwise leave no trace for [`is_outdated`].
const FORGOTTEN: &str = "/ferrite/jobs/forgotten";

pub struct Lease<'a> {
    connections: &'a Connections,
    state: Mutex<State>,
    /// One permit, which keeps writes in order.
    writer: Semaphore,
}

struct State {
    job: Job,
    /// The job differs from its stored records.
    is_dirty: bool,
    /// The job has an unfinished record.
    has_begun: bool,
    /// The etcd revision at which the job first got the lease. Its plan rests on the state since then.
    first_revision: Option<i64>,
    etcd_lease: i64,
    /// The etcd lease cannot expire before this time.
    valid_until: MonoTime,
}

impl<'a> Lease<'a> {
    /// Holds the lease of `job` during `run`, and records the result. Fails with [`Error::Busy`] if a conflicting job is running.
    pub async fn hold<T, E>(
        connections: &'a Connections,
        job: Job,
        run: impl AsyncFnOnce(&Lease<'a>) -> Result<T, E>,
    ) -> Result<T, E>
    where
        E: From<Error> + Describe,
    {
        if job.kind().changes_data() && Role::of(&job) == Role::Primary {
            // `begin` decides this. Checking first names the primary, instead of advising to stop its follower.
            let mut holders = recorded(connections).await?.unfinished;
            holders.retain(|other| span::overlap(&other.spans, &job.spans));
            check_no_recovery_point(&holders)?;
        }
        let job = Job {
            id: random_id(),
            started_ms: now_ms(connections).await?,
            ..job
        };
        let lease = Lease {
            connections,
            state: Mutex::new(State {
                job,
                is_dirty: false,
                has_begun: false,
                first_revision: None,
                etcd_lease: 0,
                valid_until: MonoTime::default(),
            }),
            writer: Semaphore::new(1),
        };
        lease.acquire(connections.timings().job_wait).await?;
        let outcome = tokio::select! {
            biased;
            error = Box::pin(lease.keep_alive()) => Err(error.into()),
            outcome = Box::pin(run(&lease)) => outcome,
        };
        let recorded = lease.end(outcome.as_ref().err().map(E::describe)).await;
        outcome.and_then(|value| Ok(recorded.map(|()| value)?))
    }

    /// Returns the jobs that have left some of this job's keys partly written. For a continuous backup, which writes no keys,
    /// returns the stopped followers of its log.
    pub async fn predecessors(&self) -> Result<Vec<Job>> {
        let job = self.state.lock().job.clone();
        if job.kind() != Kind::Log {
            return unfinished(self.connections, &job.spans).await;
        }
        let mut jobs = list(self.connections).await?.unfinished;
        jobs.retain(|other| is_same_log(&job, other) && span::overlap(&other.spans, &job.spans));
        Ok(jobs)
    }

    /// Records which log a continuous backup writes. Fails with [`Error::Busy`] if another running job writes it too.
    pub(crate) async fn claim_log(&self, id: &str) -> Result<()> {
        self.advance_log(|log| id.clone_into(&mut log.id));
        self.save().await?;
        let job = self.state.lock().job.clone();
        match list(self.connections)
            .await?
            .running
            .into_iter()
            .find(|other| conflict(&job, other))
        {
            Some(other) => Err(busy(other)),
            None => Ok(()),
        }
    }

    /// Makes a backup count as failed unless it succeeds.
    pub(crate) async fn expect_success(&self) -> Result<()> {
        let job = self.state.lock().job.clone();
        failed::store(self.connections, &job).await
    }

    /// Records the job as unfinished. Call this before the first change to the data.
    pub async fn begin(&self) -> Result<()> {
        self.begin_with_empty(&[]).await
    }

    /// Like [`Lease::begin`]. The `empty` spans have no data, so no predecessor has left anything partly written in them.
    pub(crate) async fn begin_with_empty(&self, empty: &[Span]) -> Result<()> {
        let predecessors = self.predecessors().await?;
        let job = self.state.lock().job.clone();
        // Only a flashback can take over from one, because its regions are closed.
        let is_flashback = |job: &Job| matches!(job.work, Work::Flashback { phase, .. } if phase.start_ts().is_some());
        if let Some(Job { id, .. }) = predecessors
            .iter()
            .find(|earlier| is_flashback(earlier) && !is_flashback(&job))
        {
            let reason = format!(
                "flashback job {id} on the same keys is unfinished; repeat its command, or give it up with `ferrite ctl job \
                 remove {id} --yes`"
            );
            return Err(Error::Unfinished(reason));
        }
        if Role::of(&job) == Role::Primary {
            check_no_recovery_point(&predecessors)?;
        }
        let resolved = self.resolved_failures(job.kind() == Kind::Log).await?;
        self.write(|job| [vec![put(UNFINISHED, &job.id, job, 0)], resolved.clone()].concat())
            .await?;
        self.state.lock().has_begun = true;
        for earlier in predecessors {
            let (mut ops, gc_barrier) = (vec![delete(UNFINISHED, &earlier.id)], earlier.gc_barrier.clone());
            let scope = Scope::of(&earlier.spans);
            let is_covered = |span: &Span| span::is_within(span, &job.spans) || empty.contains(span);
            if !earlier.spans.iter().all(is_covered) {
                // The rest of its keys stays partly written. The new id stops the earlier command, in case it is only paused.
                let rest = Job {
                    id: format!("{}{}", earlier.first_id(), &random_id()[..SUFFIX_DIGITS]),
                    work: earlier.work.clone().superseded(),
                    gc_barrier: String::new(),
                    ..earlier
                };
                ops.push(put(UNFINISHED, &rest.id, &rest, 0));
            }
            self.write(|_| ops.clone()).await?;
            if !gc_barrier.is_empty() && gc_barrier != job.gc_barrier {
                GcHold::new(self.connections, scope, &gc_barrier).release_or_expire().await;
            }
        }
        Ok(())
    }

    /// Records `rest` as unfinished. It stands for some of this job's keys, which stay partly written after its success.
    pub(crate) async fn leave_unfinished(&self, mut rest: Job) -> Result<()> {
        rest.started_ms = self.state.lock().job.started_ms;
        self.write(|_| vec![put(UNFINISHED, &rest.id, &rest, 0)]).await
    }

    /// Returns the ID of the job's record.
    pub(crate) fn id(&self) -> String {
        self.state.lock().job.id.clone()
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.state.lock().has_begun
    }

    /// Fails if another job may have taken the keys over. Sends no request while the lease is renewed on time.
    pub async fn check(&self) -> Result<()> {
        let is_valid = runtime::now() + Timings::JOB_LEASE_MARGIN < self.state.lock().valid_until;
        if is_valid { Ok(()) } else { self.renew().await }
    }

    /// Like [`Lease::check`], and returns for how long no other job can take the keys over.
    pub async fn time_left(&self) -> Result<Duration> {
        self.check().await?;
        Ok(self.state.lock().valid_until.since(runtime::now()))
    }

    /// Moves the job to another phase or checkpoint. Like the setters, this takes effect in PD within seconds, or at
    /// [`Lease::save`].
    pub fn advance(&self, next: Work) {
        self.update(|job| {
            assert!(job.work.leads_to(&next), "a {} job cannot make this transition", job.kind());
            job.work = next;
        });
    }

    /// Like [`Lease::advance`], for a continuous backup.
    pub(crate) fn advance_log(&self, change: impl FnOnce(&mut Log)) {
        let Work::Log(mut log) = self.state.lock().job.work.clone() else {
            unreachable!("only a continuous backup has a log")
        };
        change(&mut log);
        self.advance(Work::Log(log));
    }

    pub fn set_progress(&self, Progress { phase, done, total, .. }: Progress) {
        let name = phase.to_owned();
        self.update(|job| job.activity = Activity { name, done, total });
    }

    /// Reports the error after which a follower retries, or `None` once it works again. Take the text from [`Describe`].
    pub fn set_retrying(&self, error: Option<String>) {
        self.update(|job| job.retrying = shorten(error));
    }

    /// Names a barrier to release when the job is forgotten, or when a job with another barrier replaces it.
    pub fn set_gc_barrier(&self, name: String) {
        self.update(|job| job.gc_barrier = name);
    }

    /// Stores the job's current state in PD.
    pub async fn save(&self) -> Result<()> {
        self.state.lock().is_dirty = false;
        self.write(|job| self.unfinished_record(job)).await
    }

    fn update(&self, change: impl FnOnce(&mut Job)) {
        let mut state = self.state.lock();
        change(&mut state.job);
        state.is_dirty = true;
    }

    /// Returns the deletions of the failed backups that this job makes up for, if it is a backup that works.
    async fn resolved_failures(&self, is_working_backup: bool) -> Result<Vec<Op>> {
        if !is_working_backup {
            return Ok(Vec::new());
        }
        let job = self.state.lock().job.clone();
        failed::resolved_by(self.connections, &job).await
    }

    fn unfinished_record(&self, job: &Job) -> Vec<Op> {
        Vec::from_iter(self.state.lock().has_begun.then(|| put(UNFINISHED, &job.id, job, 0)))
    }

    /// Also takes an expired lease again, unless another job has taken the keys over.
    async fn acquire(&self, timeout: Duration) -> Result<()> {
        let (deadline, mut awaited) = (runtime::now() + timeout, None::<Job>);
        loop {
            let (job, has_begun, first_revision) = {
                let state = self.state.lock();
                (state.job.clone(), state.has_begun, state.first_revision)
            };
            let (pairs, revision) = read(self.connections).await?;
            let jobs = Jobs::decode(&pairs);
            if !has_begun && first_revision.is_some_and(|first| is_outdated(&job, first, &pairs)) {
                return Err(Error::LeaseLost);
            }
            if has_begun && jobs.running.iter().chain(&jobs.unfinished).all(|other| other.id != job.id) {
                return Err(Error::LeaseLost);
            }
            // Waiting is only for a killed command. Running right after a live one would replace the result that it reports.
            let mut records = jobs.running.iter().chain(&jobs.succeeded);
            if let Some(other) = awaited.take_if(|old| records.any(|new| new.id == old.id && new != old)) {
                return Err(busy(other));
            }
            awaited = jobs.running.into_iter().find(|other| conflict(&job, other));
            match awaited.clone() {
                Some(_) if has_begun => return Err(Error::LeaseLost),
                Some(other) if runtime::now() >= deadline => return Err(busy(other)),
                Some(_) => {}
                None if self.try_register(&job, revision).await? => return Ok(()),
                None => {}
            }
            runtime::sleep(POLL_INTERVAL).await;
        }
    }

    /// Adds the job to the running ones, unless a record was created after `revision`, or changed if the lease has expired.
    async fn try_register(&self, job: &Job, revision: i64) -> Result<bool> {
        let (sent, ttl) = (runtime::now(), self.connections.timings().job_lease.as_secs() as i64);
        let grant = async |channel| LeaseClient::new(channel).lease_grant(LeaseGrantRequest { ttl, id: 0 }).await;
        let etcd_lease = self.connections.call_pd(grant).await?.id;
        let all = Jobs::request();
        // A job that has run from start to end since `revision` may only have overwritten a record.
        let (target, bound) = if self.state.lock().first_revision.is_some() {
            (CompareTarget::Mod, TargetUnion::ModRevision(revision + 1))
        } else {
            (CompareTarget::Create, TargetUnion::CreateRevision(revision + 1))
        };
        let none_is_new = Compare {
            result: CompareResult::Less.into(),
            target: target.into(),
            key: all.key,
            range_end: all.range_end,
            target_union: Some(bound),
        };
        let is_registered = match transact(self.connections, none_is_new, vec![put(RUNNING, &job.id, job, etcd_lease)]).await {
            // The new lease has already expired, because this process or PD has stalled.
            Err(Error::Rpc {
                code: Code::NotFound, ..
            }) => false,
            outcome => outcome?,
        };
        if is_registered {
            let mut state = self.state.lock();
            (state.etcd_lease, state.valid_until) = (etcd_lease, sent + self.connections.timings().job_lease);
            state.first_revision = state.first_revision.or(Some(revision));
        }
        Ok(is_registered)
    }

    async fn keep_alive(&self) -> Error {
        loop {
            runtime::sleep(self.connections.timings().job_renewal).await;
            let is_dirty = self.state.lock().is_dirty;
            let kept = match self.renew().await {
                Ok(()) if is_dirty => self.save().await,
                renewed => renewed,
            };
            if let Err(error) = kept {
                return error;
            }
        }
    }

    async fn renew(&self) -> Result<()> {
        let _turn = self.writer.acquire().await;
        let (sent, id) = (runtime::now(), self.state.lock().etcd_lease);
        let keep_alive = async |channel| {
            let requests = futures::stream::iter([LeaseKeepAliveRequest { id }]);
            let mut responses = LeaseClient::new(channel).lease_keep_alive(requests).await?.into_inner();
            responses.message().await.map(Response::new)
        };
        if self
            .connections
            .call_pd(keep_alive)
            .await?
            .is_none_or(|renewed| renewed.ttl <= 0)
        {
            return self.acquire(Duration::ZERO).await;
        }
        self.state.lock().valid_until = sent + self.connections.timings().job_lease;
        Ok(())
    }

    /// Updates the running record and applies `ops` atomically, while this job holds the lease.
    async fn write(&self, ops: impl Fn(&Job) -> Vec<Op>) -> Result<()> {
        let _turn = self.writer.acquire().await;
        loop {
            let (job, etcd_lease) = {
                let state = self.state.lock();
                (state.job.clone(), state.etcd_lease)
            };
            let mut all = ops(&job);
            all.push(put(RUNNING, &job.id, &job, etcd_lease));
            if transact(self.connections, has_version(RUNNING, &job.id, CompareResult::Greater), all).await? {
                return Ok(());
            }
            self.acquire(Duration::ZERO).await?;
        }
    }

    async fn end(&self, error: Option<String>) -> Result<()> {
        let (ended_ms, has_failed) = (now_ms(self.connections).await?, error.is_some());
        self.update(|job| (job.ended_ms, job.error, job.retrying) = (ended_ms, shorten(error), String::new()));
        let is_backup = self.state.lock().job.kind() == Kind::Backup;
        let resolved = self.resolved_failures(is_backup && !has_failed).await?;
        let ops = |job: &Job| {
            if has_failed || job.kind().is_lasting() {
                return self.unfinished_record(job);
            }
            let name = if job.kind() == Kind::Promotion {
                &job.id
            } else {
                job.kind().name()
            };
            [
                vec![delete(UNFINISHED, &job.id), put(SUCCEEDED, name, job, 0)],
                resolved.clone(),
            ]
            .concat()
        };
        self.write(ops).await?;
        let id = self.state.lock().etcd_lease;
        let revoke = async |channel| LeaseClient::new(channel).lease_revoke(LeaseRevokeRequest { id }).await;
        match self.connections.call_pd(revoke).await {
            Ok(_)
            | Err(Error::Rpc {
                code: Code::NotFound, ..
            }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// An error that can be stored in a job's record. PD logs the text, so it must contain no keys, values or credentials.
pub trait Describe {
    fn describe(&self) -> String;
}

impl Describe for Error {
    fn describe(&self) -> String {
        match self {
            Error::NotEmpty(_) => "the target range is not empty".to_owned(),
            Error::NoData(_) | Error::NothingToRestore(_) => "the selected range has no data".to_owned(),
            Error::Mismatch { .. } => "the restored data differs from the backup".to_owned(),
            Error::Flashback(_) => "the flashback was rejected or cannot be verified; see the command's output".to_owned(),
            Error::Unfinished(_) => "an unfinished job or a break in history is in the way; see the command's output".to_owned(),
            Error::Base { location, .. } => format!("cannot use {location} as the base; see the command's output"),
            Error::CannotFollow { location, .. } => format!("{location} holds the log of another cluster or of other keys"),
            other => redact_urls(&base::log::chain(other).to_string()),
        }
    }
}

pub async fn list(connections: &Connections) -> Result<Jobs> {
    Ok(Jobs::decode(&read(connections).await?.0))
}

pub async fn roles(connections: &Connections) -> Result<Roles> {
    Ok(Roles::of(&list(connections).await?))
}

/// Like [`list`], but a running job that has begun counts as unfinished, and the other running ones are left out.
pub(crate) async fn recorded(connections: &Connections) -> Result<Jobs> {
    let range = async |channel| KvClient::new(channel).range(Jobs::request()).await;
    let mut pairs = connections.call_pd(range).await?.kvs;
    pairs.retain(|pair| !pair.key.starts_with(RUNNING.as_bytes()));
    Ok(Jobs::decode(&pairs))
}

/// Returns the jobs that have left some keys of `spans` partly written.
pub async fn unfinished(connections: &Connections, spans: &[Span]) -> Result<Vec<Job>> {
    let mut jobs = list(connections).await?.unfinished;
    jobs.retain(|job| job.kind() != Kind::Log && span::overlap(&job.spans, spans));
    Ok(jobs)
}

/// Fails if replacing one of the unfinished `jobs` would drop the recovery point of a standby, which may be the only consistent
/// copy of its source, or the record that explains its fence.
pub fn check_no_recovery_point(jobs: &[Job]) -> Result<()> {
    let Some((job, entry)) = jobs.iter().find_map(|job| Some((job, Entry::of(job)?))) else {
        return Ok(());
    };
    let (kind, id) = (job.kind(), &job.id);
    let claim = if entry.state.source_ts > 0 {
        "has a recovery point for"
    } else {
        "holds"
    };
    Err(Error::Unfinished(format!(
        "{entry}, and {kind} job {id} {claim} these keys; change them in the primary, or see `ferrite ctl status`"
    )))
}

/// Returns the promotions of some keys of `spans`, finished or not.
pub async fn promotions(connections: &Connections, spans: &[Span]) -> Result<Vec<Job>> {
    let jobs = list(connections).await?;
    let all = jobs.unfinished.into_iter().chain(jobs.succeeded);
    Ok(all
        .filter(|job| job.kind() == Kind::Promotion && span::overlap(&job.spans, spans))
        .collect())
}

/// Deletes the record of an unfinished job or of a promotion, and its GC barrier. Returns false if the job is running.
pub async fn forget(connections: &Connections, job: &Job) -> Result<bool> {
    let is_stopped = has_version(RUNNING, &job.id, CompareResult::Equal);
    let mut ops = vec![delete(UNFINISHED, &job.id), delete(SUCCEEDED, &job.id)];
    ops.extend(job.kind().changes_data().then(|| put(FORGOTTEN, "", job, 0)));
    let is_forgotten = transact(connections, is_stopped, ops).await?;
    if is_forgotten && !job.gc_barrier.is_empty() {
        GcHold::new(connections, Scope::of(&job.spans), &job.gc_barrier)
            .release_or_expire()
            .await;
    }
    Ok(is_forgotten)
}

/// The error of a job that has to wait for `other`.
pub(crate) fn busy(other: Job) -> Error {
    let (kind, subject) = (other.kind(), other.subject);
    Error::Busy { kind, subject }
}

/// Returns true if `job` is going to change keys that another job may have changed after `revision`.
fn is_outdated(job: &Job, revision: i64, records: &[KeyValue]) -> bool {
    let is_evidence = |pair: &KeyValue| {
        // These hold only the latest job, so one on other keys may have replaced one on the same keys.
        let is_shared = pair.key.starts_with(SUCCEEDED.as_bytes()) || pair.key.starts_with(FORGOTTEN.as_bytes());
        let is_unfinished = pair.key.starts_with(UNFINISHED.as_bytes());
        Job::decode(&pair.value)
            .is_some_and(|other| other.kind().changes_data() && (is_shared || (is_unfinished && conflict(job, &other))))
    };
    job.kind().changes_data() && records.iter().any(|pair| pair.mod_revision > revision && is_evidence(pair))
}

pub(crate) fn shorten(error: Option<String>) -> String {
    error.unwrap_or_default().chars().take(ERROR_CHARS_MAX).collect()
}

async fn now_ms(connections: &Connections) -> Result<u64> {
    backup::remote::retry(async || Ok(connections.pd().timestamp().await?.physical_ms())).await
}

/// Returns the records of all jobs, and their revision.
async fn read(connections: &Connections) -> Result<(Vec<KeyValue>, i64)> {
    let range = async |channel| KvClient::new(channel).range(Jobs::request()).await;
    let found = connections.call_pd(range).await?;
    Ok((found.kvs, found.header.map_or(0, |header| header.revision)))
}

pub(crate) async fn transact(connections: &Connections, condition: impl Into<Option<Compare>>, ops: Vec<Op>) -> Result<bool> {
    let request = TxnRequest {
        compare: Vec::from_iter(condition.into()),
        success: ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect(),
        failure: Vec::new(),
    };
    let txn = async |channel| KvClient::new(channel).txn(request.clone()).await;
    Ok(connections.call_pd(txn).await?.succeeded)
}

/// Compares a key's version with zero, which is the version of a key that does not exist.
fn has_version(prefix: &str, name: &str, result: CompareResult) -> Compare {
    Compare {
        result: result.into(),
        target: CompareTarget::Version.into(),
        key: format!("{prefix}{name}").into(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::Version(0)),
    }
}

pub(crate) fn put(prefix: &str, name: &str, job: &Job, lease: i64) -> Op {
    Op::RequestPut(PutRequest {
        key: format!("{prefix}{name}").into(),
        value: job.encode(),
        lease,
        ..PutRequest::default()
    })
}

pub(crate) fn delete(prefix: &str, name: &str) -> Op {
    Op::RequestDeleteRange(DeleteRangeRequest {
        key: format!("{prefix}{name}").into(),
        ..DeleteRangeRequest::default()
    })
}
