//! Applies the source's feed, and decides which of the resulting states are recovery points.
//!
//! Each round takes some batches of the feed, and only then reads the source's jobs. So the follower knows every restore and
//! standby that had begun by the time of those changes, also if the source's cluster level records no breaks.
//!
//! - The changes of an unfinished restore are skipped, and its keys are copied when it has ended. No point lies in between.
//! - If the source is a transactional standby, the changes after its recovery point wait, so that both have the same points.
//! - A standby of all keyspaces skips nothing, so that a restore of one keyspace does not hold up the points of the others.

use std::time::Duration;

use base::expiry::Expiry;
use base::{MonoTime, Ts, runtime};
use client::{Break, Change, ChangeDetails, ChangeKind, KeyRange, Watch};
use futures::{FutureExt, StreamExt};

use super::Session;
use super::backlog::{Backlog, Event};
use crate::breaks::Cause;
use crate::follower::{PROGRESS_INTERVAL, Pending};
use crate::standby::source_clock::SourceClock;
use crate::standby::writes::Writes;
use crate::standby::{watch, watch_options};
use crate::transfer::origin::{Snapshot, Survey};
use crate::transfer::{Error, KeySet, Notice, Record, Result};

/// A backlog is written in large batches, with a recovery point after at most this many of the feed's.
const BATCHES_PER_ROUND: usize = 16;
/// A standby that is following stores a new recovery point every two seconds.
const STALLED_AFTER: Duration = Duration::from_secs(6);

struct Replay<'a> {
    session: &'a Session<'a>,
    feed: Watch,
    backlog: Backlog,
    writes: Writes<'a>,
    clock: SourceClock<'a>,
    /// Timestamps of the source and of the target, and the keyspaces that are incomplete there.
    pending: Pending<(Ts, Ts, Vec<u32>)>,
    /// The source has no later writes, because it was fenced for a switchover.
    final_ts: Option<Ts>,
    /// No earlier state of the source can be a recovery point, usually because the target has later changes.
    earliest: Ts,
    /// The keys of the restores that have begun and not ended.
    restoring: KeySet,
    /// The keys to copy at the end of this round, and whether a break other than a restore is among the reasons.
    stale: KeySet,
    is_recovered: bool,
    /// The source's own recovery point, and when it was first seen.
    source_point: (Ts, MonoTime),
    is_announced: bool,
}

/// Returns once a request to stop or a switchover is fulfilled. `copied` is the snapshot of which the target has just become a
/// whole copy.
pub(super) async fn run(session: &Session<'_>, copied: Option<Snapshot>) -> Result<()> {
    let (route, applied) = (session.route, Ts(session.state.borrow().applied_ts));
    session.set_phase("follow");
    let mut replay = Replay {
        session,
        // An earlier run may have written any change until now.
        earliest: earliest_after(session, copied).await?,
        feed: watch(&route.from, &route.range, watch_options(Some(applied), PROGRESS_INTERVAL)).await?,
        backlog: Backlog::new(applied),
        writes: Writes::new(&route.to, session.lease),
        clock: SourceClock::new(route.from.pd()).await?,
        pending: Pending::default(),
        final_ts: None,
        restoring: KeySet::default(),
        stale: KeySet::default(),
        is_recovered: false,
        source_point: (Ts(0), runtime::now()),
        is_announced: false,
    };
    while !session.stop.is_reached(session.source_ts()) {
        let source_point = replay.round().await?;
        session.lease.set_retrying(None);
        if replay.final_ts.is_some_and(|ts| ts <= session.source_ts()) {
            session.notify(Notice::SwitchedOver);
            break;
        }
        if let Some(ts) = source_point
            && replay.settle(ts).await?
            && session.stop.is_requested()
        {
            break;
        }
    }
    Ok(())
}

/// Returns the first timestamp that can be a recovery point after a copy.
async fn earliest_after(session: &Session<'_>, copied: Option<Snapshot>) -> Result<Ts> {
    match copied.filter(|snapshot| snapshot.is_recovery_point) {
        Some(snapshot) => Ok(snapshot.ts),
        // A raw scan, or a store of release 0.3.0, may have returned later data.
        None => Ok(session.route.from.pd().timestamp().await?),
    }
}

impl Replay<'_> {
    /// Returns the source's own recovery point, if it has one.
    async fn round(&mut self) -> Result<Option<Ts>> {
        let session = self.session;
        self.fill().await?;
        let read_jobs = async || {
            let survey = session.survey().await?;
            let source_point = survey.recovery_point()?;
            Ok::<_, Error>((survey, source_point))
        };
        let (survey, source_point) = session.wait_for(read_jobs).await?;
        self.final_ts = survey.final_ts(&session.state.borrow().id);
        // A job that was forgotten leaves no record of its end.
        if survey.is_settled() && session.was_unsettled.take() {
            self.earliest = self.earliest.max(session.route.from.pd().timestamp().await?);
        }
        while let Some(event) = self.backlog.pop(source_point.unwrap_or(Ts::MAX)) {
            self.earliest = self.earliest.max(event.ts());
            match event {
                Event::Change(change, _) if change.kind.is_range() => self.apply_range(change, &survey).await?,
                Event::Change(change, details) => self.apply_key(change, details).await?,
                Event::Break(found) => self.on_break(&found),
            }
        }
        self.writes.flush().await?;
        self.copy_stale().await?;
        let position = self.backlog.position();
        session.update(|state| state.applied_ts = position.0);
        if let Some(point) = self.pending.confirm(position.min(session.point_limit())) {
            self.publish(point).await?;
        }
        let ts = source_point.unwrap_or(position);
        let is_exact = (self.earliest..=position).contains(&ts) && self.restoring.is_empty() && survey.check_since(ts).is_ok();
        let (from, to) = (session.route.from.pd(), session.route.to.pd());
        if is_exact && let Ok((read_ts, target_ts)) = futures::try_join!(from.timestamp(), to.timestamp()) {
            self.pending.push((ts, target_ts, survey.incomplete_keyspaces(ts)), read_ts);
        }
        Ok(source_point)
    }

    async fn fill(&mut self) -> Result<()> {
        if !self.backlog.is_empty() {
            runtime::sleep(PROGRESS_INTERVAL).await;
            return Ok(());
        }
        let (mut next, mut batches) = (Some(self.feed.next().await), 0);
        while let Some(batch) = next {
            let batch = batch.ok_or(Error::FeedEnded)??;
            self.backlog.push(batch, self.feed.details(), self.feed.breaks());
            batches += 1;
            next = (batches < BATCHES_PER_ROUND)
                .then(|| self.feed.next().now_or_never())
                .flatten();
        }
        Ok(())
    }

    async fn apply_key(&mut self, change: Change, details: ChangeDetails) -> Result<()> {
        let Change { key, value, .. } = change;
        if self.restoring.contains(&key) {
            return Ok(());
        }
        let expiry = change.expires_at.filter(|_| self.session.state.borrow().keeps_ttl);
        let ttl = expiry.map(|expiry| Duration::from_secs(expiry.saturating_sub(runtime::wall().seconds())));
        // A transactional key keeps its exact expiry, even one that has passed, and the source's sweep deletes it.
        let expires_at = Expiry::from_ms(details.expires_at_ms.filter(|_| self.session.route.to.is_txn()).unwrap_or(0));
        if change.kind == ChangeKind::Put && ttl != Some(Duration::ZERO) {
            let record = Record {
                key,
                value,
                ttl,
                expires_at,
            };
            self.writes.put(record).await
        } else {
            self.writes.delete(key).await
        }
    }

    async fn apply_range(&mut self, change: Change, survey: &Survey) -> Result<()> {
        let session = self.session;
        // This may be a step of a restore that has recorded no break. Raw writes could not be undone if it never ended.
        if !session.route.to.is_txn() && self.restoring.is_empty() && survey.check_since(change.commit_ts).is_err() {
            session.wait_for_jobs().await?;
            return Err(Error::Recopy("the source was restored"));
        }
        if change.kind == ChangeKind::DeleteRange {
            self.pending = Pending::default();
        }
        for range in self.restoring.outside(KeyRange::new(&change.key, &change.end_key)) {
            if change.kind == ChangeKind::DeleteRange {
                self.writes.clear(range).await?;
            } else if session.route.to.has_all_keyspaces {
                // The later steps of a restore make the time of this one unreadable.
                self.stale.insert(&range);
            } else {
                session
                    .copy_range(&mut self.writes, change.commit_ts, range, None, |_| {})
                    .await?;
            }
        }
        Ok(())
    }

    fn on_break(&mut self, found: &Break) {
        // What the feed delivered shortly before the break may lack writes.
        self.pending = Pending::default();
        let range = KeyRange::new(&found.key, &found.end_key);
        if !found.has_ended {
            if !self.session.route.to.has_all_keyspaces {
                self.restoring.insert(&range);
            }
            return;
        }
        self.stale.insert(&range);
        if found.cause == Cause::Restore {
            self.restoring.remove(&range);
        } else {
            self.is_recovered = true;
        }
    }

    /// The feed's position is not stored before this has finished, so that an interrupted run gets the breaks again.
    async fn copy_stale(&mut self) -> Result<()> {
        let (session, stale) = (self.session, std::mem::take(&mut self.stale));
        if stale.is_empty() {
            return Ok(());
        }
        // A recovery may have lost the source's jobs or damaged its standby. A restore ends region by region, so it would be too
        // expensive to list the breaks each time.
        let snapshot = if std::mem::take(&mut self.is_recovered) {
            session.wait_for_snapshot().await?
        } else {
            session.wait_for_jobs().await?
        };
        session.set_phase("copy");
        for range in stale.ranges() {
            session
                .copy_range(&mut self.writes, snapshot.ts, range.clone(), None, |_| {})
                .await?;
        }
        self.earliest = self.earliest.max(earliest_after(session, Some(snapshot)).await?);
        session.set_phase("follow");
        Ok(())
    }

    /// Reaches the source's recovery point `ts` if that has stopped advancing, and then returns true.
    ///
    /// The feed cannot confirm such a point while later changes wait in the backlog, so the source's breaks are listed instead.
    async fn settle(&mut self, ts: Ts) -> Result<bool> {
        let session = self.session;
        if self.source_point.0 != ts {
            self.source_point = (ts, runtime::now());
        }
        if runtime::now().since(self.source_point.1) < STALLED_AFTER || self.backlog.position() < ts {
            return Ok(false);
        }
        if session.source_ts() < ts {
            if self.earliest > ts {
                return Err(Error::Recopy(
                    "the source is a standby that has stopped, and this one may be ahead of it",
                ));
            }
            if session.wait_for_snapshot().await?.ts != ts {
                return Ok(false);
            }
            let target_ts = session.route.to.pd().timestamp().await?;
            self.publish((ts, target_ts, Vec::new())).await?;
        }
        Ok(true)
    }

    async fn publish(&mut self, (source_ts, target_ts, incomplete): (Ts, Ts, Vec<u32>)) -> Result<()> {
        let time = self.clock.time_of(source_ts).await;
        let target_ts = if self.session.route.to.is_txn() { target_ts } else { Ts(0) };
        self.session.update(|state| {
            (state.source_ts, state.source_time_ms, state.target_ts) = (source_ts.0, time.0, target_ts.0);
            state.incomplete_keyspaces = incomplete;
        });
        if !std::mem::replace(&mut self.is_announced, true) {
            self.session.lease.save().await?;
            if self.session.group.is_first(self.session.route) {
                self.session.notify(Notice::Following);
            }
        }
        Ok(())
    }
}
