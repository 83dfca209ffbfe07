//! [`Recorder`]: writes one feed to one track of the log.

mod fallback;
mod ranges;
mod reach;
mod rounds;

use std::cell::Cell;
use std::time::Duration;

use backup::log::Track;
use backup::log::changes::Change;
use backup::log::name::{self, SegmentKind, SegmentName};
use backup::{Coverage, Error, Result, invariants};
use base::{Ts, runtime};
use client::{ChangeBatch, ChangeKind, Watch, WatchError};
use futures::StreamExt;
use proto::ferrite_backup::{Family, LogSegment, Span};
use proto::keyspacepb::KeyspaceMeta;

use self::fallback::Fallback;
use self::ranges::{Bridge, Recopy};
use self::reach::Reach;
use super::divided::Coordinator;
use super::session::Session;
use super::spans::SpanSet;
use super::standby::Closed;
use super::uploads::{FILE_BYTES, Uploads};
use super::{Notice, feeds, standby};
use crate::breaks::Cause;
use crate::follower::{PD_TIMEOUT, Pending};
use crate::owner::{Owner, Ticket};

/// Ranges are copied once this many are owed, and before a segment ends.
const OWED_MAX: usize = 256;
/// If the cluster is lost, the changes since the last check for a standby cannot be confirmed.
const STANDBY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The end of the track is confirmed with each segment, and at least this often.
const END_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// A quiet log tests its bucket this many intervals apart instead.
const PROBE_INTERVALS: u32 = 3;

/// How far a track is written.
#[derive(Clone, Copy, Default)]
pub struct Position {
    /// The end of the last segment.
    pub written: Ts,
    pub confirmed: Ts,
    /// A backup that starts now can be continued by this track. See [`backup::catalog::Reach`].
    pub can_have_base: bool,
    /// The recorder has extended the track since it started.
    pub has_advanced: bool,
    /// The last segment ends inside a restore.
    pub is_in_restore: bool,
    /// The cluster cannot continue a segment that ends by this time.
    pub too_old: Ts,
}

pub(super) struct Recorder<'a> {
    session: &'a Session<'a>,
    owner: &'a Owner<'a>,
    track: &'a Track,
    position: &'a Cell<Position>,
    /// Absent while the track is divided.
    watch: Option<Watch>,
    coordinator: Option<Coordinator<'a>>,
    bridge: Option<Bridge>,
    /// The first checkpoint.
    started: Ts,
    checkpoint: Ts,
    /// The latest change or copy. It is above the checkpoint while a large transaction arrives.
    latest_ts: Ts,
    confirmed: Ts,
    pending: Pending<Ts>,
    /// The end of the segments behind the hole that the recorder fills, or zero. Closing the hole makes their times restorable,
    /// so the next segment must have all gaps up to there.
    refill_to: Ts,
    /// No standby has written to the keys up to this time, except those in `standbys` and `former_standbys`.
    checked: Ts,
    standbys: Vec<Closed>,
    /// Each with the time by which it had ended, and the cause of its gap.
    former_standbys: Vec<(Span, Ts, String)>,
    /// The keys of unfinished restores, and since when.
    restores: SpanSet,
    owed: Vec<Recopy>,
    /// The cause of the copies that the operator was last notified of.
    announced: Option<String>,
    /// The next segment, its id, and its changes that are not in a file yet.
    segment: LogSegment,
    id: String,
    buffer: Vec<Change>,
    buffer_bytes: usize,
    /// The files that follow those in `segment`.
    uploads: Uploads,
    fallback: Option<Fallback>,
    /// The ticket of the previous fallback, which PD can forget.
    spent: Option<Ticket>,
    /// The last segment and its change files.
    end_files: Vec<String>,
    /// The last segment, if it is idle.
    idle: Option<SegmentName>,
    reach: Reach,
    keyspaces: Vec<KeyspaceMeta>,
}

impl<'a> Recorder<'a> {
    /// Continues after `last`, or else starts at the `handover` or at the current time. No write was in flight at a handover, so
    /// that time is confirmed.
    pub async fn start(
        session: &'a Session<'a>,
        owner: &'a Owner<'a>,
        track: &'a Track,
        last: Option<&SegmentName>,
        handover: Option<Ts>,
        position: &'a Cell<Position>,
    ) -> Result<Recorder<'a>> {
        let (cluster, after) = (session.follower.cluster, last.map(|last| last.to).or(handover));
        let confirmed = last.map(|last| last.confirmed).or(handover).unwrap_or_default();
        let found = mark_standby(track, confirmed, standby::check(cluster, &track.span).await).await?;
        let mut lost = SpanSet::default();
        if track.span.family() != Family::Txn {
            feeds::enable_raw(cluster, &track.span).await?;
            if let Some(after) = after {
                lost = feeds::unjournaled(cluster, &track.span, after).await?;
            }
        }
        let now = cluster.pd().timestamp().await?;
        let bridge = (!lost.is_empty()).then_some(Bridge { lost, until: now });
        let watched_after = bridge.as_ref().map(|bridge| bridge.until).or(after);
        let watch = session.follower.feeds.watch(&track.span, watched_after).await?;
        let checkpoint = after.unwrap_or(watch.checkpoint().ts);
        position.set(Position {
            written: checkpoint,
            confirmed,
            too_old: position.get().too_old,
            ..Position::default()
        });
        let was_standby = track.files.contains(&name::standby_marker(confirmed));
        let end = track.last().map(|last| last.to);
        let mut recorder = Recorder {
            session,
            owner,
            track,
            position,
            watch: Some(watch),
            coordinator: session
                .division
                .map(|division| Coordinator::new(session.follower, division, track, checkpoint)),
            bridge,
            started: checkpoint,
            checkpoint,
            latest_ts: checkpoint,
            confirmed,
            pending: Pending::default(),
            refill_to: end.filter(|end| *end > checkpoint).unwrap_or_default(),
            checked: checkpoint,
            standbys: standbys_at_end(track, last).await?,
            former_standbys: Vec::from_iter(was_standby.then(|| (track.span.clone(), now, standby::CAUSE.to_owned()))),
            restores: SpanSet::default(),
            owed: Vec::new(),
            announced: None,
            segment: LogSegment::default(),
            id: owner.branch().segment_id(),
            buffer: Vec::new(),
            buffer_bytes: 0,
            uploads: Uploads::default(),
            fallback: None,
            spent: None,
            end_files: last.map(SegmentName::all_files).unwrap_or_default(),
            idle: None,
            reach: Reach::new(track)?,
            keyspaces: Vec::new(),
        };
        recorder.add_standbys(found.active);
        if last.is_none() {
            recorder.end_segment().await?;
        }
        Ok(recorder)
    }

    /// Returns once a request to stop is fulfilled.
    pub async fn run(mut self) -> Result<()> {
        let outcome = self.record().await;
        if matches!(outcome, Err(Error::Feed(WatchError::CheckpointTooOld { .. }))) {
            let position = self.position.get();
            self.position.set(Position {
                too_old: position.written,
                ..position
            });
        }
        outcome
    }

    async fn record(&mut self) -> Result<()> {
        if let Some(bridge) = self.bridge.take() {
            self.cross(bridge).await?;
        } else if let Some(coordinator) = &mut self.coordinator {
            coordinator.inherit().await?;
            Box::pin(self.maybe_record_in_rounds()).await?;
        }
        let (session, now) = (self.session, runtime::now());
        let interval = session.follower.options.interval;
        let (mut written_at, mut checked_at, mut standby_due, mut fallback_due) = (now, now, now, now);
        while !session.is_done() {
            let wait = (written_at + interval)
                .since(runtime::now())
                .max(interval / 10)
                .min(END_CHECK_INTERVAL);
            if let Ok(batch) = runtime::timeout(wait, self.watch().next()).await {
                self.on_batch(batch.expect("a feed ends only after an error")?).await?;
            }
            let is_idle = self.is_idle().await;
            if !is_idle {
                session.quiet.end();
            }
            let is_due = runtime::now() >= written_at + session.quiet.segment_pause();
            if (self.is_urgent() || is_due) && self.try_end_segment().await? {
                Box::pin(self.maybe_record_in_rounds()).await?;
                (written_at, checked_at) = (runtime::now(), runtime::now());
            }
            if runtime::now() >= standby_due && self.checked < self.checkpoint {
                self.check_standby().await?;
                standby_due = runtime::now() + STANDBY_CHECK_INTERVAL;
            }
            if runtime::now() >= fallback_due && self.try_renew_fallback().await {
                fallback_due = runtime::now() + fallback::INTERVAL;
            }
            let is_metered = is_idle && self.track.directory.local_path().is_none();
            let pause = if is_metered {
                PROBE_INTERVALS * interval
            } else {
                END_CHECK_INTERVAL
            };
            if runtime::now() >= checked_at + pause {
                if is_metered {
                    self.probe().await?;
                } else {
                    session.destination.confirm_files(self.track, &self.end_files).await?;
                }
                checked_at = runtime::now();
            }
        }
        Ok(())
    }

    /// Returns true if the next segment would only move the end of the log, and the log restores all changes without it.
    async fn is_idle(&self) -> bool {
        let (session, position) = (self.session, self.position.get());
        let is_empty = self.buffer.is_empty() && self.file_count() == 0 && self.segment == LogSegment::default();
        let has_no_gap =
            self.owed.is_empty() && self.standbys.is_empty() && self.former_standbys.is_empty() && self.restores.is_empty();
        let has_base = position.can_have_base && session.base_ts.get().is_some_and(|ts| ts <= position.confirmed);
        (self.idle.is_some() && is_empty && has_no_gap && has_base && self.reach.has_all_changes(session))
            && session.destination.has_stored_tenants().await
    }

    /// Shows that the bucket would accept a change. One track does that for all.
    async fn probe(&self) -> Result<()> {
        if self.track.span == self.session.destination.header.spans[0] {
            let (directory, name) = (&self.track.directory, name::probe(self.checkpoint));
            directory.create_message(&name, &()).await?;
            directory.discard(&name).await;
        }
        Ok(())
    }

    /// Returns true if a request to stop or a base waits for the next segment.
    fn is_urgent(&self) -> bool {
        let position = self.position.get();
        self.session.follower.stop.is_reached(self.confirmed) || (!position.can_have_base && self.confirmed > position.confirmed)
    }

    fn watch(&mut self) -> &mut Watch {
        self.watch.as_mut().expect("the track is undivided")
    }

    async fn on_batch(&mut self, batch: ChangeBatch) -> Result<()> {
        let breaks = self.watch().breaks().to_vec();
        self.on_changes(batch.changes).await?;
        breaks.iter().for_each(|found| self.on_break(found));
        self.on_checkpoint(batch.checkpoint.ts).await
    }

    async fn on_checkpoint(&mut self, checkpoint: Ts) -> Result<()> {
        self.checkpoint = checkpoint;
        if self.track.span.family() == Family::Txn {
            self.session.txn_checkpoint.set(checkpoint);
        }
        self.confirmed = self.pending.confirm(self.checkpoint).unwrap_or(self.confirmed);
        let pd = self.session.follower.cluster.pd();
        if let Ok(Ok(now)) = runtime::timeout(PD_TIMEOUT, pd.timestamp()).await {
            self.pending.push(self.checkpoint, now);
        }
        if self.owed.len() >= OWED_MAX {
            self.copy_owed().await?;
        }
        Ok(())
    }

    async fn on_changes(&mut self, changes: Vec<client::Change>) -> Result<()> {
        let (api, track) = (self.session.follower.cluster.api, self.track);
        let changed = |change: &client::Change| feeds::changed_span(api, &track.span, [&change.key, &change.end_key]);
        let mut ingested = Vec::new();
        for change in changes {
            let ts = change.commit_ts;
            self.latest_ts = self.latest_ts.max(ts);
            match change.kind {
                ChangeKind::Put | ChangeKind::Delete => {
                    if let Some(coordinator) = &mut self.coordinator {
                        coordinator.on_change(&change);
                    }
                    let change = feeds::stored_change(api, track.span.family(), change);
                    self.buffer_bytes += change.memory_bytes();
                    self.buffer.push(change);
                }
                ChangeKind::DeleteRange => {
                    if let Some(span) = changed(&change) {
                        self.on_deletion(span, ts);
                    }
                }
                ChangeKind::Ingest => ingested.extend(changed(&change).map(|span| (span, ts))),
            }
        }
        self.on_ingestions(ingested).await?;
        if self.buffer_bytes >= FILE_BYTES {
            self.write_changes().await?;
        }
        Ok(())
    }

    /// Returns the time after which a gap starts. A track that has confirmed nothing must not cover the times before its start.
    fn trusted(&self, confirmed: Ts) -> Ts {
        if confirmed > Ts(0) { confirmed } else { self.started }
    }

    /// Notes the standbys that have begun or ended. If PD does not respond, no later time is confirmed.
    async fn check_standby(&mut self) -> Result<()> {
        let (cluster, track, confirmed) = (self.session.follower.cluster, self.track, self.position.get().confirmed);
        let Ok(found) = runtime::timeout(PD_TIMEOUT, standby::check_jobs(cluster, &track.span)).await else {
            return Ok(());
        };
        let found = mark_standby(track, confirmed, found).await?;
        for closed in std::mem::take(&mut self.standbys) {
            if !closed.is_among(&found.active)
                && let Ok(Ok(Some(until))) = runtime::timeout(PD_TIMEOUT, standby::ended_by(cluster, &closed.span)).await
            {
                self.former_standbys.push((closed.span, until, closed.cause.to_owned()));
            } else {
                self.standbys.push(closed);
            }
        }
        self.add_standbys(found.active);
        for (span, until) in found.promoted {
            let former = (span, until, Cause::Promotion.to_string());
            if until > self.trusted(confirmed) && !self.former_standbys.contains(&former) {
                self.former_standbys.push(former);
            }
        }
        // A restore to a confirmed time needs the keyspaces of that time.
        let known = self.session.destination.read_tenants(self.checkpoint).await?;
        self.checked = self.checked.max(self.checkpoint.min(known));
        Ok(())
    }

    fn add_standbys(&mut self, active: Vec<Closed>) {
        let (follower, trusted) = (self.session.follower, self.trusted(self.position.get().confirmed));
        for closed in active {
            if !closed.is_among(&self.standbys) {
                let notice = if closed.cause == standby::CAUSE {
                    Notice::Standby
                } else {
                    Notice::Fenced
                };
                (follower.notify)(notice(Coverage::of_any(follower.cluster.api, &closed.span)));
                let since = closed.since.max(trusted);
                self.standbys.push(Closed { since, ..closed });
            }
        }
    }

    /// Repeats the gap of a standby in each segment, until the track has confirmed its end.
    fn note_standbys(&mut self) {
        for Closed { span, cause, since } in self.standbys.clone() {
            self.add_gap(span, since, Ts(self.checkpoint.0 + 1), cause.to_owned());
        }
        let after = self.trusted(self.position.get().confirmed);
        self.former_standbys.retain(|(_, until, _)| *until > after);
        for (span, until, cause) in self.former_standbys.clone() {
            self.add_gap(span, after, until, cause);
        }
    }

    fn can_end_segment(&self) -> bool {
        self.latest_ts <= self.checkpoint && self.checkpoint > self.position.get().written && self.confirmed >= self.refill_to
    }

    /// Returns false if the segment has to wait for the feed.
    async fn try_end_segment(&mut self) -> Result<bool> {
        if self.can_end_segment() {
            self.copy_owed().await?;
        }
        if !self.can_end_segment() {
            return Ok(false);
        }
        if self.checked < self.confirmed {
            self.check_standby().await?;
        }
        self.note_standbys();
        self.note_restores();
        self.end_segment().await?;
        Ok(true)
    }

    async fn write_changes(&mut self) -> Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let name = name::change_file(self.position.get().written, &self.id, self.file_count() as u32);
        self.buffer_bytes = 0;
        self.uploads
            .start(&self.track.directory, name, std::mem::take(&mut self.buffer))
            .await
    }

    /// Returns the number of the next segment's change files, written or not.
    fn file_count(&self) -> usize {
        self.segment.changes.len() + self.uploads.count()
    }

    /// The segment's own file is written last, so a crash leaves only unused data.
    async fn write_segment(&mut self, ticket: Ticket) -> Result<()> {
        let (destination, track) = (self.session.destination, self.track);
        destination.confirm_header().await?;
        destination.confirm_files(track, &self.end_files).await?;
        self.owner.redeem(ticket).await?;
        self.write_changes().await?;
        self.segment.changes.extend(self.uploads.finish().await?);
        let (clock, keyspaces) = tokio::join!(
            destination.update_clock(),
            destination.update_tenants(&self.session.changed_until)
        );
        clock?;
        if let Some(keyspaces) = keyspaces?.filter(|keyspaces| *keyspaces != self.keyspaces) {
            self.segment.keyspaces.clone_from(&keyspaces);
            self.keyspaces = keyspaces;
        }
        let segment = std::mem::take(&mut self.segment);
        let (name, replaced) = self.name_segment(&segment);
        destination.confirm_files(track, &data_files(&segment)).await?;
        track.directory.create_message(&name.to_string(), &segment).await?;
        // The directory may have been replaced since the first check.
        destination.confirm_files(track, &self.end_files).await?;
        self.reach.extend(self.session.follower.cluster, &name).await?;

        let position = self.position.get();
        self.position.set(Position {
            written: name.to,
            confirmed: name.confirmed,
            can_have_base: position.can_have_base || (name.kind != SegmentKind::Idle && name.confirmed > position.confirmed),
            has_advanced: name.to > self.started,
            is_in_restore: !self.restores.is_empty(),
            too_old: position.too_old,
        });
        let standby_ends = Vec::from_iter(self.former_standbys.iter().map(|(_, until, _)| *until));
        self.session.add_gaps(&segment.gaps, &standby_ends);
        self.session.publish();
        if segment.gaps.is_empty() {
            self.announced = None;
        }
        self.end_files = name.all_files();
        // The other track may have written changes meanwhile.
        if let Some(replaced) = replaced.filter(|_| self.reach.has_all_changes(self.session)) {
            track.directory.discard(&replaced.to_string()).await;
        }
        self.idle = (name.kind == SegmentKind::Idle).then_some(name);
        Ok(())
    }

    /// Returns the name of the next segment, and the idle segment that it replaces.
    fn name_segment(&mut self, segment: &LogSegment) -> (SegmentName, Option<SegmentName>) {
        let position = self.position.get();
        let (is_empty, changed_until) = (*segment == LogSegment::default(), &self.session.changed_until);
        if !is_empty {
            self.session.quiet.end();
            changed_until.set(changed_until.get().max(self.checkpoint));
        }
        let kind = if !segment.gaps.is_empty() {
            SegmentKind::Gaps
        } else if is_empty && position.can_have_base && self.reach.has_all_changes(self.session) {
            SegmentKind::Idle
        } else {
            SegmentKind::Plain
        };
        let replaced = self.idle.take().filter(|_| kind == SegmentKind::Idle);
        let name = SegmentName {
            from: replaced.as_ref().map_or(position.written, |idle| idle.from),
            to: self.checkpoint,
            confirmed: self.confirmed.min(self.checked),
            id: std::mem::replace(&mut self.id, self.owner.branch().segment_id()),
            files: segment.changes.len() as u32,
            kind,
        };
        invariants::check_segment(&name, segment, [position.written, position.confirmed], replaced.as_ref());
        (name, replaced)
    }
}

/// Returns the standbys that outlast the `last` segment. Their jobs may have been forgotten since.
async fn standbys_at_end(track: &Track, last: Option<&SegmentName>) -> Result<Vec<Closed>> {
    let Some(last) = last.filter(|last| last.kind == SegmentKind::Gaps) else {
        return Ok(Vec::new());
    };
    let mut gaps = match track.read(last).await {
        // A corrupt segment must not stop the log.
        Err(error) if error.is_bad_backup() => Vec::new(),
        read => read?.gaps,
    };
    gaps.retain(|gap| gap.before_ts > last.to.0);
    Ok(gaps.into_iter().filter_map(Closed::of_gap).collect())
}

/// Passes on the result of a check for a standby. If there is one, the track remembers it, because its job may be forgotten.
async fn mark_standby<T>(track: &Track, confirmed: Ts, checked: Result<T>) -> Result<T> {
    if matches!(checked, Err(Error::Standby)) && confirmed > Ts(0) {
        let marker = name::standby_marker(confirmed);
        track.directory.create_message(&marker, &LogSegment::default()).await?;
    }
    checked
}

fn data_files(segment: &LogSegment) -> Vec<String> {
    let pieces = segment.replacements.iter().flat_map(|replacement| &replacement.pieces);
    let files = segment.changes.iter().chain(pieces.filter_map(|piece| piece.file.as_ref()));
    files.map(|file| file.name.clone()).collect()
}
