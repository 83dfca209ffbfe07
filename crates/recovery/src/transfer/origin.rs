//! [`Origin`]: decides which state of a range is safe to copy.
//!
//! Some states are readable, but no application has produced them: those during a restore, and those of a standby between its
//! recovery points. PD's job records show both. The stores' breaks and fences show them even if PD was lost, but
//! listing those asks every region.
//!
//! A copy of all keyspaces does not wait for a job on one of them. It knows that keyspace to be incomplete.

use std::collections::BTreeSet;

use backup::span;
use base::Ts;
use bytes::Bytes;
use client::KeyRange;
use pd::jobs::{Job, Jobs, Kind, RUNNING};
use pd::role::Role;
use proto::etcdserverpb::kv_client::KvClient;
use proto::ferrite_backup::{Family, Span, StandbyCheckpoint};
use proto::mvccpb::KeyValue;
use storage::ApiVersion;
use tonic::Code;

use super::damage::find_damage;
use super::standby_job::{final_ts, is_standby, latest_checkpoint};
use super::{Dataset, Error, KeySet, Result, Unready};
use crate::breaks::{self, Break, Cause, History};
use crate::migrate::checked_ts;
use crate::{Connections, Selection};

/// A range of a cluster. TiKV has no jobs and breaks, and a tenant may not list them, so all of their states count as valid.
pub(crate) struct Origin {
    connections: Connections,
    span: Span,
    has_all_keyspaces: bool,
}

/// The jobs on a range at one moment.
pub(crate) struct Survey {
    is_txn: bool,
    /// Running or not, these may have changed the keys.
    pub begun: Vec<Job>,
    /// These are running, and have changed nothing yet.
    pub starting: Vec<Job>,
    succeeded: Vec<Job>,
    /// The records of switchovers. Their keys are fenced, and valid at every time.
    switched_over: Vec<Job>,
    /// For all keyspaces, the begun and the succeeded jobs on only one of them. The lists above lack these.
    pub confined: Vec<Job>,
    confined_succeeded: Vec<Job>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Snapshot {
    /// For raw data, the time at which the keys were found valid.
    pub ts: Ts,
    /// The range has a transactional standby, so `ts` is in the past.
    pub is_recovery_point: bool,
}

impl Origin {
    pub fn new(cluster: &Dataset, range: &KeyRange) -> Origin {
        Origin {
            connections: Connections::new(cluster.pd()),
            span: Selection::client_span(cluster.keyspace_id, range, cluster.is_txn()),
            has_all_keyspaces: cluster.has_all_keyspaces,
        }
    }

    /// Costs one request to PD.
    pub async fn survey(&self) -> Result<Survey> {
        let mut records = Vec::new();
        if !self.connections.pd().is_tikv() {
            let range = async |channel| KvClient::new(channel).range(Jobs::request()).await;
            records = or_empty(self.connections.call_pd(range).await)?.kvs;
        }
        let mut survey = Survey::new(records, &self.span);
        if self.has_all_keyspaces {
            let is_confined = |job: &mut Job| Selection::keyspace_of(&job.spans).is_some();
            survey.confined = survey.begun.extract_if(.., is_confined).collect();
            survey.confined_succeeded = survey.succeeded.extract_if(.., is_confined).collect();
        }
        Ok(survey)
    }

    /// Returns the latest valid state, or fails with [`Unready`]. Call [`Origin::check_since`] after reading it.
    pub async fn snapshot(&self) -> Result<Snapshot> {
        let now = self.connections.pd().timestamp().await?;
        let survey = self.survey().await?;
        let (snapshot, history) = (survey.snapshot(now)?, survey.relevant(self.history().await?));
        check_history(&history, now)?;
        let reason = match survey.standby()? {
            Some(state) => find_damage(&history, &state, survey.is_txn).map(|found| {
                let cause = found.cause();
                format!("the keys to read are a standby, and {cause} has destroyed its recovery point; let its follower catch up")
            }),
            None => history.fences.first().map(|_| {
                "the keys to read are a standby whose job was lost; run `ferrite ctl standby follow --yes` there or, if its \
                 source is lost, `ferrite ctl standby promote --as-is`"
                    .to_owned()
            }),
        };
        reason.map_or(Ok(snapshot), |reason| Err(Unready(reason).into()))
    }

    /// Fails if a migration has written only some of the keys. Unlike a restore, it does not close them.
    pub async fn check_no_migration(&self) -> Result<()> {
        match self.survey().await?.begun.iter().find(|job| job.kind() == Kind::Migration) {
            Some(Job { id, .. }) => Err(Unready(format!(
                "migration job {id} into the keys to read is unfinished or found differences; in their cluster, repeat it, or \
                 accept the keys as they are with `ferrite ctl job remove {id} --yes`"
            ))
            .into()),
            None => Ok(()),
        }
    }

    /// Fails with [`Unready`] if reads that began at `ts` may have returned a part of a restore, or lost writes.
    pub async fn check_since(&self, ts: Ts) -> Result<()> {
        let survey = self.survey().await?;
        survey.check_since(ts)?;
        Ok(check_history(&survey.relevant(self.history().await?), ts)?)
    }

    /// Checks a range that a job is about to write. The job would replace the restore's record, but could not end its break.
    pub async fn check_no_open_restore(&self) -> Result<()> {
        if self.history().await?.open_restore().is_some() {
            return Err(Error::OpenRestore);
        }
        Ok(())
    }

    /// Returns the parts of `range` that a copy of all keyspaces can read now. Any other copy waits for restores instead.
    pub async fn without_restores(&self, cluster: &Dataset, range: KeyRange) -> Result<Vec<KeyRange>> {
        if !self.has_all_keyspaces {
            return Ok(vec![range]);
        }
        let bound = |key: &Bytes| {
            if key.is_empty() {
                Bytes::new()
            } else {
                cluster.boundary(key.clone())
            }
        };
        let span = span::new_span(self.span.family(), bound(&range.start), bound(&range.end));
        let mut closed = KeySet::default();
        for open in breaks::list(&self.connections, &[span])
            .await?
            .breaks
            .iter()
            .filter(|found| found.is_open())
        {
            let [start, end] = span::user_bounds(ApiVersion::V2, &open.span());
            closed.insert(&KeyRange { start, end });
        }
        Ok(closed.outside(range))
    }

    async fn history(&self) -> Result<History> {
        or_empty(breaks::list(&self.connections, std::slice::from_ref(&self.span)).await)
    }
}

impl Survey {
    pub fn new(mut records: Vec<KeyValue>, span: &Span) -> Survey {
        let mut starting = Jobs::decode(&records).running;
        // Otherwise the running jobs would be left out of the unfinished ones.
        records.retain(|record| !record.key.starts_with(RUNNING.as_bytes()));
        let stored = Jobs::decode(&records);
        starting.retain(|job| stored.unfinished.iter().all(|other| other.id != job.id));
        let range = KeyRange::new(&span.start, &span.end);
        let overlaps =
            |other: &Span| other.family == span.family && KeyRange::new(&other.start, &other.end).intersection(&range).is_some();
        let on_span = |jobs: Vec<Job>| Vec::from_iter(jobs.into_iter().filter(|job| job.spans.iter().any(overlaps)));
        let (switched_over, begun) = on_span(stored.unfinished)
            .into_iter()
            .partition(|job| Role::of(job) == Role::Fenced);
        Survey {
            is_txn: span.family() == Family::Txn,
            begun,
            switched_over,
            confined: Vec::new(),
            confined_succeeded: Vec::new(),
            starting: on_span(starting),
            succeeded: on_span(stored.succeeded),
        }
    }

    /// Returns the latest valid state. `now` was taken before the survey.
    pub fn snapshot(&self, now: Ts) -> Result<Snapshot, Unready> {
        self.check_since(now)?;
        let point = self.recovery_point()?;
        Ok(Snapshot {
            ts: point.unwrap_or(now),
            is_recovery_point: point.is_some(),
        })
    }

    /// Returns the only valid snapshot if the range has a transactional standby.
    pub fn recovery_point(&self) -> Result<Option<Ts>, Unready> {
        Ok(self.standby()?.filter(|_| self.is_txn).map(|state| Ts(state.target_ts)))
    }

    /// Returns true if the keys are valid at every time, until another job begins.
    pub fn is_settled(&self) -> bool {
        self.begun.iter().all(|job| job.kind() != Kind::Restore) && matches!(self.recovery_point(), Ok(None))
    }

    /// Fails if a restore is unfinished, or if a restore or a promotion has ended after `ts`.
    pub fn check_since(&self, ts: Ts) -> Result<(), Unready> {
        if let Some(Job { id, .. }) = self.begun.iter().find(|job| job.kind() == Kind::Restore) {
            return Err(Unready(format!(
                "restore job {id} of the keys to read is unfinished; see `ferrite ctl job` in their cluster"
            )));
        }
        let is_later = |job: &&Job| matches!(job.kind(), Kind::Restore | Kind::Promotion) && job.ended_ms > ts.physical_ms();
        match self.succeeded.iter().find(is_later) {
            Some(job) => Err(Unready(format!(
                "{} job {} has changed the keys to read since timestamp {ts}",
                job.kind(),
                job.id
            ))),
            None => Ok(()),
        }
    }

    /// Returns the keyspaces that have a begun job of their own.
    pub fn unsettled_keyspaces(&self) -> Vec<u32> {
        Vec::from_iter(self.confined.iter().filter_map(|job| Selection::keyspace_of(&job.spans)))
    }

    /// Returns the keyspaces that a job may have written only in part at `ts`, which is before the survey.
    pub fn incomplete_keyspaces(&self, ts: Ts) -> Vec<u32> {
        let since = self.confined_succeeded.iter().filter(|job| job.ended_ms > ts.physical_ms());
        let jobs = self
            .confined
            .iter()
            .chain(since)
            .filter(|job| job.kind() == Kind::Restore || is_standby(job));
        let inherited = self.begun.iter().filter_map(|job| job.work.standby());
        let inherited = inherited.flat_map(|state| state.incomplete_keyspaces.iter().copied());
        let own = jobs.filter_map(|job| Selection::keyspace_of(&job.spans));
        Vec::from_iter(BTreeSet::from_iter(own.chain(inherited)))
    }

    /// Returns the timestamp after the last write, if the keys were fenced for a switchover to the standby with this id.
    pub fn final_ts(&self, standby_id: &str) -> Option<Ts> {
        self.switched_over.iter().find_map(|job| final_ts(job, standby_id))
    }

    /// Returns the last states of the standbys that were promoted.
    pub fn promotions(&self) -> impl Iterator<Item = StandbyCheckpoint> {
        self.succeeded.iter().filter_map(|job| job.work.standby().cloned())
    }

    /// Drops the claims of the jobs that do not hold a copy up.
    fn relevant(&self, mut history: History) -> History {
        self.switched_over
            .iter()
            .chain(&self.confined)
            .for_each(|job| history.ignore_claims(&job.spans));
        history
    }

    /// Returns the state of the range's standby. Of several raw ones, returns the one that was checked first.
    fn standby(&self) -> Result<Option<StandbyCheckpoint>, Unready> {
        let mut states = Vec::new();
        for job in self.begun.iter().filter(|job| is_standby(job)) {
            let state = job.spans.first().and_then(|span| latest_checkpoint(&self.begun, span));
            let Some(state) = state.filter(|state| state.source_ts > 0) else {
                return Err(Unready(format!(
                    "the keys to read are a standby without a complete copy; see job {} of `ferrite ctl job` in its cluster",
                    job.id
                )));
            };
            if !states.contains(&state) {
                states.push(state);
            }
        }
        if self.is_txn && states.len() > 1 {
            let reason = "the keys to read are several standbys with different recovery points; select the keys of one";
            return Err(Unready(reason.to_owned()));
        }
        Ok(states.into_iter().min_by_key(checked_ts))
    }
}

fn check_history(history: &History, since: Ts) -> Result<(), Unready> {
    if history.open_restore().is_some() {
        return Err(Unready("a restore of the keys to read is unfinished".to_owned()));
    }
    let is_later = |found: &&Break| matches!(found.cause(), Cause::Restore | Cause::UnsafeRecovery) && found.times().end > since;
    match history.breaks.iter().find(is_later).map(Break::cause) {
        Some(cause) => Err(Unready(format!(
            "{cause} has changed the keys to read since timestamp {since}"
        ))),
        None => Ok(()),
    }
}

/// Treats a list that the cluster does not serve to this client as empty.
fn or_empty<T: Default>(response: backup::Result<T>) -> Result<T> {
    match response {
        Err(backup::Error::Rpc {
            code: Code::PermissionDenied,
            ..
        }) => Ok(T::default()),
        other => Ok(other?),
    }
}

#[cfg(test)]
pub(crate) mod tests;
