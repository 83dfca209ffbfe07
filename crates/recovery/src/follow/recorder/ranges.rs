//! What a [`Recorder`] does when a whole range changes or loses its history: it records a gap, and copies the range again.
//!
//! | Event | The gap starts at | The copy is of |
//! |---|---|---|
//! | Range deletion | The confirmed time, unless the keys are raw | Nothing |
//! | Ingestion | The ingestion | The ingestion |
//! | Restore | Its beginning | Its end |
//! | Any other break | The confirmed time, because later states may lack lost writes | The break |
//! | A disabled raw feed | The end of the track | The time at which the follower resumes |
//!
//! A gap of transactional keys ends at the time of the copy, and one of raw keys when the copy has finished. A segment has the
//! copies of all its events, so a crash cannot lose one.

use backup::log::name;
use backup::{Error, Result, span};
use base::Ts;
use client::{Break, WatchError};
use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::{ExportRequest, Family, Gap, Piece, RegionSpan, Replacement, Span};

use super::Recorder;
use crate::breaks::{self, Cause};
use crate::follow::spans::SpanSet;
use crate::follow::{Notice, feeds};
use crate::{export, history};

/// Each attempt after the first one was preceded by yet another break.
const COPY_ATTEMPTS_MAX: usize = 4;
const DISABLED_FEED: &str = "a disabled raw feed";

/// A range that must be copied as it was at `ts`.
pub(super) struct Recopy {
    pub span: Span,
    pub ts: Ts,
    /// The last time at which the log determines the range without the copy.
    pub after: Ts,
    pub cause: String,
}

/// The way from the end of a raw track to `until`, if the journal of some keys was disabled in between.
pub(super) struct Bridge {
    pub lost: SpanSet,
    pub until: Ts,
}

impl Recorder<'_> {
    pub(super) fn on_deletion(&mut self, span: Span, ts: Ts) {
        // Raw changes come from the journal, which a deletion leaves alone.
        if span.family() == Family::Txn {
            let cause = if self.restores.covers(&span) {
                Cause::Restore
            } else {
                Cause::RangeDeletion
            };
            self.add_gap(span.clone(), self.trusted(self.confirmed), ts, cause.to_string());
        }
        self.segment.replacements.push(Replacement {
            span: Some(span),
            ts: ts.0,
            pieces: Vec::new(),
        });
    }

    /// Copies at once, because a later deletion would destroy the data without failing the read.
    pub(super) async fn on_ingestions(&mut self, ingested: Vec<(Span, Ts)>) -> Result<()> {
        // The end of a restore has all its keys copied.
        let needed = ingested.into_iter().filter(|(span, _)| !self.restores.covers(span));
        let copies = Vec::from_iter(needed.map(|(span, ts)| Recopy {
            span,
            ts,
            after: Ts(ts.0 - 1),
            cause: Cause::Ingestion.to_string(),
        }));
        self.copy_all(copies).await
    }

    pub(super) fn on_break(&mut self, found: &Break) {
        let follower = self.session.follower;
        let Some(span) = feeds::changed_span(follower.cluster.api, &self.track.span, [&found.key, &found.end_key]) else {
            return;
        };
        if !found.has_ended {
            if self.restores.is_empty() {
                (follower.notify)(Notice::Restoring);
            }
            let since = if found.from_ts > Ts(0) { found.from_ts } else { found.ts };
            self.restores.insert(span, since.min(found.ts));
            return;
        }
        let since = (found.cause == Cause::Restore).then(|| self.restores.remove(&span));
        let after = since.flatten().map_or(self.trusted(self.confirmed), |since| Ts(since.0 - 1));
        self.owe(Recopy {
            span,
            ts: found.ts,
            after,
            cause: found.cause.to_string(),
        });
    }

    /// Reads the changes of the keys that have kept their journal, and has the others copied.
    pub(super) async fn cross(&mut self, Bridge { lost, until }: Bridge) -> Result<()> {
        let (follower, mut intact) = (self.session.follower, SpanSet::default());
        intact.insert(feeds::raw_keys(follower.cluster.api, &self.track.span), until);
        for (span, _) in lost.iter() {
            intact.remove(span);
            self.owe(Recopy {
                span: span.clone(),
                ts: until,
                after: self.checkpoint,
                cause: DISABLED_FEED.to_owned(),
            });
        }
        for (span, _) in intact.iter() {
            let mut watch = match follower.feeds.watch(span, Some(self.checkpoint)).await {
                // No key fits into the span, such as the one below the first keyspace.
                Err(Error::Feed(WatchError::Invalid { .. })) => continue,
                opened => opened?,
            };
            while watch.checkpoint() < until {
                let mut changes = watch.next().await.expect("a feed ends only after an error")?.changes;
                changes.truncate(changes.partition_point(|change| change.commit_ts <= until));
                self.on_changes(changes).await?;
                for found in watch.breaks().iter().filter(|found| found.ts <= until) {
                    self.on_break(found);
                }
            }
        }
        // The copies wait until the feed has passed `until`, because raw writes up to then may still be in flight.
        (self.checkpoint, self.latest_ts) = (until, Ts(until.0 + 1));
        Ok(())
    }

    /// Marks the keys of unfinished restores up to the end of the segment. The next segment does so again.
    pub(super) fn note_restores(&mut self) {
        let before_ts = self.checkpoint.0 + 1;
        self.segment.gaps.extend(self.restores.iter().map(|(span, since)| Gap {
            span: Some(span.clone()),
            after_ts: since.0 - 1,
            before_ts,
            cause: Cause::Restore.to_string(),
            is_unfinished: true,
        }));
    }

    /// Adds a gap, unless it is empty.
    pub(super) fn add_gap(&mut self, span: Span, after: Ts, before: Ts, cause: String) {
        if after.0 + 1 < before.0 {
            self.segment.gaps.push(Gap {
                span: Some(span),
                after_ts: after.0,
                before_ts: before.0,
                cause,
                is_unfinished: false,
            });
        }
    }

    /// Regions report a break one by one. Copying them together is faster.
    fn owe(&mut self, copy: Recopy) {
        if self.announced.as_ref() != Some(&copy.cause) {
            (self.session.follower.notify)(Notice::Copying(copy.cause.clone()));
            self.announced = Some(copy.cause.clone());
        }
        self.owed.push(copy);
    }

    pub(super) async fn copy_owed(&mut self) -> Result<()> {
        let owed = std::mem::take(&mut self.owed);
        self.copy_all(owed).await
    }

    async fn copy_all(&mut self, copies: Vec<Recopy>) -> Result<()> {
        if copies.is_empty() {
            return Ok(());
        }
        let cluster = self.session.follower.cluster;
        let exports = stream::iter(&copies).map(|copy| self.copy(&copy.span, copy.ts));
        let replacements: Vec<Replacement> = exports.buffered(cluster.concurrency()).try_collect().await?;
        let raw_end = match self.track.span.family() {
            Family::Txn => None,
            _ => Some(cluster.pd().timestamp().await?),
        };
        for (copy, replacement) in copies.into_iter().zip(replacements) {
            // A segment must not end before the time of a copy.
            self.latest_ts = self.latest_ts.max(Ts(replacement.ts));
            self.add_gap(copy.span, copy.after, raw_end.unwrap_or(Ts(replacement.ts)), copy.cause);
            self.segment.replacements.push(replacement);
        }
        Ok(())
    }

    /// Copies `span` as it was at `ts`, or as it is now if a later break has made `ts` unreadable.
    async fn copy(&self, span: &Span, mut ts: Ts) -> Result<Replacement> {
        let mut attempts = 1;
        let pieces = loop {
            match self.export(span, ts).await {
                Err(error) if history::is_broken_read(&error) && attempts < COPY_ATTEMPTS_MAX => attempts += 1,
                exported => break exported?,
            }
            ts = self.session.follower.cluster.pd().timestamp().await?;
        };
        Ok(Replacement {
            span: Some(span.clone()),
            ts: ts.0,
            pieces,
        })
    }

    /// Has the stores write `span` to the track. Returns the pieces that have a file.
    async fn export(&self, span: &Span, ts: Ts) -> Result<Vec<Piece>> {
        let (follower, mut pieces) = (self.session.follower, Vec::new());
        let mut request = ExportRequest {
            // The keys of a standby or of a restore have a gap.
            source: Some(RegionSpan {
                reads_recovery_point: true,
                ..RegionSpan::default()
            }),
            storage: self.track.directory.location.to_wire(),
            backup_id: name::prefix(ts),
            snapshot_ts: ts.0,
            rate_limit: follower.options.rate_limit,
            ..ExportRequest::default()
        };
        let step = async |route| {
            let is_closed = |restore: &breaks::Break| restore.is_open() && restore.times().end <= ts;
            let piece = export::piece_without_restores(follower.cluster, &route, &mut request, is_closed).await?;
            let end = span::of(&piece).end;
            pieces.extend(piece.file.is_some().then_some(piece));
            Ok(end)
        };
        follower.cluster.walk(span.clone(), step).await?;
        Ok(pieces)
    }
}
