//! Chooses the snapshot of a backup, and checks it against the breaks in history and against the other jobs.
//!
//! A standby has whole transactions of its source only at its recovery point, so its keys are read there. If one standby has all
//! transactional keys of the backup, its point is the backup's snapshot. Otherwise the snapshot is the present, and the
//! manifest's `standby_points` override it for their keys.

use std::collections::BTreeSet;

use backup::stored::{Backup, keyspace_name};
use backup::{Coverage, Error, Result, span};
use base::Ts;
use engine::kv::{self, Range};
use pd::jobs::{Job, Jobs, Kind};
use pd::role::{NoPoint, Role};
use proto::ferrite_backup::{Family, Manifest, SourceTime, Span, StandbyCheckpoint, StandbyPoint};
use proto::ferrite_raft::RangeEvent;

use super::bad_base;
use crate::breaks::{self, Break, Cause, History};
use crate::forget::Claim;
use crate::{Cluster, history, lease, migrate};

/// A break may change keys for this long after its timestamp. Each store dates a destruction by itself, and an old backup
/// may not have waited for a break in progress.
const BREAK_DURATION_MS: u64 = 600_000;

/// The state of a backup's keys. Take it with the lease, so that no restore can begin afterwards.
#[derive(Clone)]
pub struct Survey<'a> {
    cluster: &'a Cluster,
    /// Precedes the lists, so that a job which they lack has written nothing before it. No standby's point is later.
    pub now: Ts,
    history: History,
    /// Of the unfinished and succeeded ones, only those on some of the keys.
    jobs: Jobs,
    /// The standbys and promotions on some of the keys. One that has not begun has written nothing, and is left out.
    standbys: Vec<Job>,
    /// The fenced keys among them.
    fenced: Vec<Job>,
    /// The stores serve some of the keys only at a recovery point.
    pub has_fenced_keys: bool,
}

impl<'a> Survey<'a> {
    /// `now` is a new timestamp.
    pub async fn take(cluster: &'a Cluster, spans: &[Span], mut now: Ts) -> Result<Survey<'a>> {
        let list = async || Ok::<_, Error>((breaks::list(cluster, spans).await?, lease::list(cluster).await?));
        let (mut history, mut jobs) = list().await?;
        let mut standbys = lease::recorded(cluster).await?.unfinished;
        standbys.retain(|job| Role::of(job) != Role::Primary);
        // A standby may have reached a later point since, and its earlier ones are not recorded.
        let on_keys = standbys.iter().filter(|job| span::overlap(&job.spans, spans));
        let points = on_keys.flat_map(|job| checkpoints(&standbys, job));
        if let Some(later) = points.map(|saved| Ts(saved.target_ts)).max().filter(|ts| *ts > now) {
            now = later;
            (history, jobs) = list().await?;
        }
        let has_fenced_keys = !history.fences.is_empty() || standbys.iter().any(|job| span::overlap(&job.spans, spans));
        // The keys that a switchover has left behind are in a valid state.
        let mut fenced = Vec::from_iter(standbys.extract_if(.., |job| Role::of(job) == Role::Fenced));
        fenced.iter().for_each(|job| history.ignore_claims(&job.spans));
        for list in [&mut standbys, &mut fenced, &mut jobs.unfinished, &mut jobs.succeeded] {
            list.retain(|job| span::overlap(&job.spans, spans));
        }
        Ok(Survey {
            cluster,
            now,
            history,
            jobs,
            standbys,
            fenced,
            has_fenced_keys,
        })
    }

    /// Adds the keyspaces that have no valid state to `incomplete`, and disregards their jobs from now on.
    pub fn isolate_keyspaces(&mut self, incomplete: &mut Vec<u32>, reads_points: bool) {
        let jobs = self.jobs.unfinished.iter().chain(&self.standbys).map(|job| job.spans.clone());
        let claims = [Claim::OpenRestore, Claim::Fence]
            .map(|claim| claim.spans(&self.history))
            .concat();
        let claimed = jobs.chain(claims.into_iter().map(|span| vec![span]));
        for id in BTreeSet::from_iter(claimed.filter_map(|spans| span::keyspace_of(&spans))) {
            let (own, mut part) = (span::of_keyspace(id), self.clone());
            part.retain_jobs(|job| span::overlap(&job.spans, &own));
            part.history.breaks.retain(|found| span::overlap(&[found.span()], &own));
            part.history.fences.retain(|fence| span::select(&fence.span, &own).is_some());
            let points = part.check_restores().and_then(|()| part.standby_points(&own));
            if !points.is_ok_and(|points| reads_points || points.is_empty()) {
                self.retain_jobs(|job| span::keyspace_of(&job.spans) != Some(id));
                self.history.ignore_claims(&own);
                incomplete.push(id);
            }
        }
        // A standby of all keyspaces lacks what a job in its source had written only in part.
        for job in &self.standbys {
            let saved = checkpoints(&self.standbys, job);
            incomplete.extend(saved.into_iter().flat_map(|saved| saved.incomplete_keyspaces.iter().copied()));
        }
        incomplete.sort_unstable();
        incomplete.dedup();
    }

    /// Fails if a standby has only a part of one of the keyspaces in `spans`.
    pub fn check_keyspaces_are_whole(&self, spans: &[Span]) -> Result<()> {
        let saved = self.standbys.iter().flat_map(|job| checkpoints(&self.standbys, job));
        let mut incomplete = saved.flat_map(|saved| saved.incomplete_keyspaces.iter().copied());
        match incomplete.find(|id| span::overlap(&span::of_keyspace(*id), spans)) {
            Some(id) => Err(Error::Unfinished(NoPoint::Incomplete(id).to_string())),
            None => Ok(()),
        }
    }

    /// Fails if a restore of some of the keys is unfinished.
    pub fn check_restores(&self) -> Result<()> {
        // A restore has its record before it opens its break.
        if let Some(Job { id, .. }) = self.jobs.unfinished.iter().find(|job| job.kind() == Kind::Restore) {
            return Err(Error::Unfinished(format!(
                "restore job {id} on these keys is unfinished; repeat it, or give it up with `ferrite ctl job remove {id} --yes`"
            )));
        }
        match self.history.open_restore() {
            Some(open) => Err(Error::Unfinished(history::unfinished_restore(self.cluster.api, open))),
            None => Ok(()),
        }
    }

    /// Fails if an interrupted flashback has left keys closed. Waiting for them would keep the lease from its repetition.
    pub fn check_flashbacks(&self) -> Result<()> {
        match self.jobs.unfinished.iter().find(|job| job.kind() == Kind::Flashback) {
            Some(Job { id, .. }) if !self.history.closed.is_empty() => Err(Error::Unfinished(format!(
                "flashback job {id} on these keys is unfinished, and they cannot be read; repeat its command"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns true if a restore has changed some of the keys since `ts`. The stores would reject no read of raw ones.
    pub fn is_restored_since(&self, ts: Ts) -> bool {
        let is_later_break = |found: &Break| found.cause() == Cause::Restore && found.times().contains(&ts);
        let is_later_job = |job: &Job| job.kind() == Kind::Restore && job.started_ms > ts.physical_ms();
        self.history.breaks.iter().any(is_later_break) || self.jobs.succeeded.iter().any(is_later_job)
    }

    pub fn has_break_after(&self, ts: Ts) -> bool {
        has_break_after(&self.history, ts)
    }

    /// Returns true if a break may have changed what a backup has read at `ts`, although it fails no increment.
    pub fn may_have_changed(&self, ts: Ts) -> bool {
        use Cause::{Destruction, Drop, IndexBackfill, Ingestion, RangeDeletion};
        self.history.breaks.iter().any(|found| {
            matches!(found.cause(), Drop | Destruction | RangeDeletion | Ingestion | IndexBackfill)
                && found.span().family() == Family::Txn
                && found.times().end.physical_ms() + BREAK_DURATION_MS > ts.physical_ms()
        })
    }

    /// Sets the snapshot of `header` to `ts`. With `reads_points`, the keys of standbys are read at their recovery points instead.
    pub async fn choose(&self, header: &mut Manifest, ts: Ts, reads_points: bool) -> Result<()> {
        if reads_points {
            header.standby_points = self.standby_points(&header.spans)?;
            debug_assert!(header.standby_points.iter().all(|point| Ts(point.ts) <= self.now));
        }
        let txn = header.spans.iter().find(|span| span.family() == Family::Txn);
        let of_all_keys = header.standby_points.iter().find(|point| point.span.as_ref() == txn);
        let ts = of_all_keys.map_or(ts, |point| Ts(point.ts));
        let clock = self.cluster.clock_map().await?;
        (header.snapshot_ts, header.snapshot_time_ms) = (ts.0, clock.time_of(ts).0);
        header.source_times.clear();
        let of_fence = |job: &Job| Some(clock.time_of(job.work.fence()?.phase.final_ts()?));
        let of_standby = |job: &Job| {
            let latest = checkpoints(&self.standbys, job)
                .into_iter()
                .max_by_key(|saved| saved.source_ts);
            migrate::source_time(latest.filter(|_| reads_points)?)
        };
        let fenced = self.fenced.iter().map(|job| (job, of_fence(job)));
        for (job, time) in fenced.chain(self.standbys.iter().map(|job| (job, of_standby(job)))) {
            let span = job.spans.first().and_then(|keys| span::select(keys, &header.spans));
            if let Some(time) = time.filter(|_| span.is_some() && header.source_times.iter().all(|known| known.span != span)) {
                header.source_times.push(SourceTime { span, time_ms: time.0 });
            }
        }
        Ok(())
    }

    /// Fails unless the versions between the snapshots of `base` and of `header` describe all changes.
    pub fn check_increment(&self, header: &Manifest, base: &Backup) -> Result<()> {
        let parts = cut(header.spans.clone(), &[header, &base.manifest]);
        let is_not_newer = |part: &Span| ts_of(header, part) <= ts_of(&base.manifest, part);
        if header.snapshot_ts <= base.manifest.snapshot_ts || parts.iter().any(is_not_newer) {
            let reason = "a standby has no newer recovery point; let it catch up, or take a full backup";
            return Err(bad_base(base, reason));
        }
        let prevents = |found: &&Break| {
            let (event, keys) = (event_of(found), [found.span()]);
            let is_broken = |part: &Span| kv::breaks::prevents_increment(&event, ts_of(&base.manifest, part));
            !event.raw
                && parts
                    .iter()
                    .any(|part| span::select(part, &keys).is_some() && is_broken(part))
        };
        let all = self.history.breaks.iter().filter(prevents);
        let Some(found) = all.max_by_key(|found| kv::breaks::rank(&event_of(found))) else {
            return Ok(());
        };
        let found = found.display(self.cluster.api);
        let reason = format!("the changes since then are unknown because of {found}; take a full backup");
        Err(bad_base(base, reason))
    }

    /// Names the keys that a backup with this header does not have in a whole, present state.
    pub fn warnings(&self, header: &Manifest) -> Vec<String> {
        let of_point = |point: &StandbyPoint| {
            format!(
                "the backup has the recovery point of the standby of {}, which is timestamp {} of its source",
                Coverage::of(self.cluster.api, point.span.as_slice()),
                point.source_ts
            )
        };
        let of_job = |job: &Job| {
            format!(
                "the backup includes keys that an unfinished {} job has written in part; see `ferrite ctl job`",
                job.kind()
            )
        };
        let is_writer = |job: &&Job| job.kind() != Kind::Log && Claim::of(job).is_none();
        let of_jobs = self.jobs.unfinished.iter().filter(is_writer).map(of_job);
        let of_keyspace = |id: &u32| {
            format!(
                "the backup cannot restore keyspace `{}`, which a restore or a standby has written in part; see `ferrite ctl job`",
                keyspace_name(&header.keyspaces, *id)
            )
        };
        let of_keyspaces = header.incomplete_keyspaces.iter().map(of_keyspace);
        header
            .standby_points
            .iter()
            .map(of_point)
            .chain(of_jobs)
            .chain(of_keyspaces)
            .collect()
    }

    fn retain_jobs(&mut self, keep: impl Fn(&Job) -> bool) {
        self.jobs.unfinished.retain(&keep);
        self.standbys.retain(&keep);
    }

    /// Returns the recovery points of the transactional standbys in `spans`. Fails if any standby has no readable point.
    fn standby_points(&self, spans: &[Span]) -> Result<Vec<StandbyPoint>> {
        let (api, jobs) = (self.cluster.api, self.standbys.as_slice());
        if !Claim::Fence.unrecorded(Claim::Fence.spans(&self.history), jobs).is_empty() {
            return Err(Error::Unfinished(
                "some of the keys belong to a standby whose recovery point PD has lost; run `ferrite ctl standby follow` again \
                 or, if its source is lost, `ferrite ctl standby promote --as-is`"
                    .to_owned(),
            ));
        }
        let points = latest_points(jobs, spans).map_err(|job| {
            Error::Unfinished(format!(
                "standby job {} has no complete copy of its source yet; let it catch up, or select other keys",
                job.id
            ))
        })?;
        let prevents = |found: &Break, point: &StandbyPoint| {
            span::select(&found.span(), point.span.as_slice()).is_some()
                && kv::breaks::prevents_read(&event_of(found), Ts(point.ts))
        };
        // Until its follower notices an unsafe recovery, a standby lacks the lost writes at its later points too.
        let is_unrepaired = |found: &Break, job: &Job| {
            found.cause() == Cause::UnsafeRecovery
                && span::select(&found.span(), &job.spans).is_some()
                && found.times().end > checked_ts(jobs, job)
        };
        let is_damage = |found: &&Break| {
            points.iter().any(|point| prevents(found, point)) || jobs.iter().any(|job| is_unrepaired(found, job))
        };
        if let Some(found) = self.history.breaks.iter().find(is_damage) {
            let found = found.display(api);
            return Err(Error::Unfinished(format!(
                "a standby has lost its recovery point because of {found}; let its follower catch up, or repeat an \
                 interrupted promotion"
            )));
        }
        Ok(points)
    }
}

pub fn has_break_after(history: &History, ts: Ts) -> bool {
    history.breaks.iter().any(|found| found.is_open() || found.times().end > ts)
}

/// Returns the timestamp at which a backup reads `part`, which [`cut`] has made.
pub fn ts_of(manifest: &Manifest, part: &Span) -> Ts {
    let mut points = manifest.standby_points.iter();
    let point = points.find(|point| span::select(part, point.span.as_slice()).is_some());
    Ts(point.map_or(manifest.snapshot_ts, |point| point.ts))
}

/// Returns the lowest timestamp at which a backup reads.
pub fn oldest_ts(manifest: &Manifest) -> Ts {
    let points = manifest.standby_points.iter().map(|point| point.ts);
    Ts(points.fold(manifest.snapshot_ts, u64::min))
}

/// Cuts `spans` so that each of the backups reads each part at one timestamp.
pub fn cut(mut spans: Vec<Span>, backups: &[&Manifest]) -> Vec<Span> {
    let points = backups.iter().flat_map(|backup| &backup.standby_points);
    for standby in points.filter_map(|point| point.span.as_ref()) {
        let split = |own: Span| match span::select(&own, std::slice::from_ref(standby)) {
            Some(inside) => [span::without(&own, standby), vec![inside]].concat(),
            None => vec![own],
        };
        spans = spans.into_iter().flat_map(split).collect();
    }
    spans
}

/// Returns the latest point of each transactional standby, clipped to `spans`, or else a job whose standby has none.
fn latest_points<'j>(jobs: &'j [Job], spans: &[Span]) -> Result<Vec<StandbyPoint>, &'j Job> {
    let mut points = Vec::new();
    for job in jobs {
        let saved = checkpoints(jobs, job).into_iter().filter(|saved| saved.source_ts > 0);
        let latest = saved.max_by_key(|saved| saved.target_ts).ok_or(job)?;
        for own in job.spans.iter().filter(|own| own.family() == Family::Txn) {
            let point = StandbyPoint {
                span: span::select(own, spans),
                ts: latest.target_ts,
                source_ts: latest.source_ts,
            };
            if point.span.is_some() && !points.contains(&point) {
                points.push(point);
            }
        }
    }
    Ok(points)
}

/// Returns the timestamp up to which the standby of `job` has repaired what the breaks in this cluster have damaged.
fn checked_ts(jobs: &[Job], job: &Job) -> Ts {
    checkpoints(jobs, job)
        .into_iter()
        .map(migrate::checked_ts)
        .max()
        .unwrap_or_default()
}

/// One standby has two records while a run takes over from another.
fn checkpoints<'j>(jobs: &'j [Job], job: &Job) -> Vec<&'j StandbyCheckpoint> {
    let runs = jobs.iter().filter(|other| other.spans == job.spans);
    Vec::from_iter(runs.filter_map(|run| run.work.standby()))
}

/// Returns a break without its keys, in the form that the stores' rules take.
fn event_of(found: &Break) -> RangeEvent {
    let (times, raw) = (found.times(), found.span().family() != Family::Txn);
    RangeEvent {
        from_ts: times.start.0,
        ..kv::breaks::new(found.cause(), raw, &Range::default(), times.end)
    }
}

#[cfg(test)]
mod tests {
    use pd::jobs::Work;

    use super::*;

    fn span(text: &'static str) -> Span {
        let (start, end) = text.split_once('-').unwrap();
        Span {
            family: Family::Txn.into(),
            start: start.into(),
            end: end.into(),
        }
    }

    fn standby(keys: &'static str, target_ts: u64) -> Job {
        let checkpoint = StandbyCheckpoint {
            source_ts: target_ts,
            target_ts,
            ..StandbyCheckpoint::default()
        };
        Job::new(Work::Standby(Some(checkpoint.into())), String::new(), vec![span(keys)])
    }

    #[test]
    fn each_standby_is_read_at_its_latest_point_and_the_other_keys_at_the_snapshot() {
        let jobs = [standby("b-d", 10), standby("m-", 30), standby("b-d", 20)];
        let spans = vec![span("a-x")];
        let header = Manifest {
            snapshot_ts: 50,
            standby_points: latest_points(&jobs, &spans).unwrap(),
            ..Manifest::default()
        };
        let mut parts = cut(spans, &[&header]);
        parts.sort_by_key(|part| part.start.clone());
        assert_eq!(parts, ["a-b", "b-d", "d-m", "m-x"].map(span));
        assert_eq!(
            Vec::from_iter(parts.iter().map(|part| ts_of(&header, part).0)),
            [50, 20, 50, 30]
        );
        assert_eq!(oldest_ts(&header), Ts(20));
    }

    #[test]
    fn a_standby_of_an_old_release_is_checked_up_to_its_creation() {
        let run = |checked_ts| {
            let checkpoint = StandbyCheckpoint {
                id: "7".to_owned(),
                checked_ts,
                ..StandbyCheckpoint::default()
            };
            Job::new(Work::Standby(Some(checkpoint.into())), String::new(), Vec::new())
        };
        let jobs = [run(0), run(9)];
        assert_eq!(checked_ts(&jobs[..1], &jobs[0]), Ts(7));
        assert_eq!(checked_ts(&jobs, &jobs[0]), Ts(9));
    }

    #[test]
    fn a_standby_without_a_point_is_named() {
        let jobs = [standby("b-d", 10), standby("m-", 0)];
        assert_eq!(latest_points(&jobs, &[span("-")]), Err(&jobs[1]));
    }
}
