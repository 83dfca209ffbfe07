//! [`Recorder`]: writes one feed to one track of the log.

use std::cell::Cell;
use std::time::Duration;

use base::{MonoTime, Ts};
use client::{ChangeBatch, ChangeKind, Watch};
use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::{ExportRequest, Family, Gap, LogSegment, Replacement, Span};
use proto::keyspacepb::KeyspaceMeta;
use storage::ApiVersion;

use super::{Session, feeds};
use crate::directory::unblock;
use crate::job::export;
use crate::job::follower::Pending;
use crate::job::metadata::Metadata;
use crate::log::Track;
use crate::log::changes::{self, Change};
use crate::log::name::{self, SegmentKind, SegmentName};
use crate::{Result, invariants, random_id, span};

/// Buffered changes are written to a file at this size.
const FILE_BYTES: usize = 32 << 20;
/// What has been received must reach the log even if the cluster is lost, so PD is not awaited for long.
const PD_TIMEOUT: Duration = Duration::from_secs(2);

/// How far a track is written.
#[derive(Clone, Copy, Default)]
pub struct Position {
    /// The end of the last segment.
    pub written: Ts,
    pub confirmed: Ts,
    /// A backup that starts now can be continued by this track. See [`crate::log::window::reach`].
    pub can_have_base: bool,
}

pub struct Recorder<'a> {
    session: &'a Session<'a>,
    track: &'a Track,
    position: &'a Cell<Position>,
    watch: Watch,
    checkpoint: Ts,
    /// The latest change. It is above the checkpoint while a large transaction arrives.
    latest_ts: Ts,
    confirmed: Ts,
    pending: Pending<Ts>,
    /// The next segment, its id, and its changes that are not in a file yet.
    segment: LogSegment,
    id: String,
    buffer: Vec<Change>,
    buffer_bytes: usize,
    /// The last segment, if it is idle.
    idle: Option<SegmentName>,
    keyspaces: Vec<KeyspaceMeta>,
}

impl<'a> Recorder<'a> {
    /// Continues after `last`, or else starts at the current time.
    pub async fn start(
        session: &'a Session<'a>,
        track: &'a Track,
        last: Option<&SegmentName>,
        position: &'a Cell<Position>,
    ) -> Result<Recorder<'a>> {
        if track.span.family() != Family::Txn {
            feeds::enable_raw(session.follower.cluster, &track.span).await?;
        }
        let watch = session.follower.feeds.watch(&track.span, last.map(|last| last.to)).await?;
        let (checkpoint, confirmed) = (watch.checkpoint(), last.map_or(Ts(0), |last| last.confirmed));
        position.set(Position {
            written: checkpoint,
            confirmed,
            can_have_base: false,
        });
        let mut recorder = Recorder {
            session,
            track,
            position,
            watch,
            checkpoint,
            latest_ts: checkpoint,
            confirmed,
            pending: Pending::default(),
            segment: LogSegment::default(),
            id: random_id(),
            buffer: Vec::new(),
            buffer_bytes: 0,
            idle: None,
            keyspaces: Vec::new(),
        };
        if last.is_none() {
            recorder.write_segment().await?;
        }
        Ok(recorder)
    }

    /// Returns once a request to stop is fulfilled.
    pub async fn run(mut self) -> Result<()> {
        let follower = self.session.follower;
        let mut due = MonoTime::now() + follower.options.interval;
        loop {
            let wait = due.since(MonoTime::now()).max(follower.options.interval / 10);
            if let Ok(batch) = tokio::time::timeout(wait, self.watch.next()).await {
                self.on_batch(batch.expect("a feed ends only after an error")?).await?;
            }
            let (position, is_done) = (self.position.get(), follower.stop.is_reached(self.confirmed));
            let is_urgent = is_done || (!position.can_have_base && self.confirmed > position.confirmed);
            let is_between_transactions = self.latest_ts <= self.checkpoint;
            if (is_urgent || MonoTime::now() >= due) && is_between_transactions && self.checkpoint > position.written {
                self.write_segment().await?;
                due = MonoTime::now() + follower.options.interval;
            }
            if follower.stop.is_reached(self.position.get().confirmed) {
                return Ok(());
            }
        }
    }

    async fn on_batch(&mut self, batch: ChangeBatch) -> Result<()> {
        let (cluster, followed) = (self.session.follower.cluster, &self.track.span);
        let mut ingested = Vec::new();
        for change in batch.changes {
            let ts = change.commit_ts;
            self.latest_ts = self.latest_ts.max(ts);
            match change.kind {
                ChangeKind::Put | ChangeKind::Delete => {
                    let change = feeds::stored_change(cluster.api, followed.family(), change);
                    self.buffer_bytes += change.memory_bytes();
                    self.buffer.push(change);
                }
                ChangeKind::DeleteRange => {
                    if let Some(span) = feeds::changed_span(cluster.api, followed, &change) {
                        self.on_deletion(span, ts);
                    }
                }
                ChangeKind::Ingest => ingested.extend(feeds::changed_span(cluster.api, followed, &change).map(|span| (span, ts))),
            }
        }
        if !ingested.is_empty() {
            self.on_ingestions(ingested).await?;
        }
        self.checkpoint = batch.checkpoint;
        self.confirmed = self.pending.confirm(self.checkpoint).unwrap_or(self.confirmed);
        if let Ok(Ok(now)) = tokio::time::timeout(PD_TIMEOUT, cluster.pd().timestamp()).await {
            self.pending.push(self.checkpoint, now);
        }
        if self.buffer_bytes >= FILE_BYTES {
            self.write_changes().await?;
        }
        Ok(())
    }

    fn on_deletion(&mut self, span: Span, ts: Ts) {
        // Raw changes come from the journal, which a deletion leaves alone.
        if span.family() == Family::Txn {
            self.segment.gaps.push(Gap {
                span: Some(span.clone()),
                after_ts: self.confirmed.0,
                before_ts: ts.0,
            });
        }
        self.segment.replacements.push(Replacement {
            span: Some(span),
            ts: ts.0,
            pieces: Vec::new(),
        });
    }

    async fn on_ingestions(&mut self, ingested: Vec<(Span, Ts)>) -> Result<()> {
        let cluster = self.session.follower.cluster;
        let exports = stream::iter(ingested).map(|(span, ts)| self.export(span, ts));
        let replacements: Vec<Replacement> = exports.buffered(cluster.concurrency()).try_collect().await?;
        if self.track.span.family() != Family::Txn {
            let now = cluster.pd().timestamp().await?;
            self.segment.gaps.extend(replacements.iter().map(|replacement| Gap {
                span: replacement.span.clone(),
                after_ts: replacement.ts - 1,
                before_ts: now.0,
            }));
        }
        self.segment.replacements.extend(replacements);
        Ok(())
    }

    /// Has the stores write `span` to the track, as it was at `ts`.
    async fn export(&self, span: Span, ts: Ts) -> Result<Replacement> {
        let (follower, mut pieces) = (self.session.follower, Vec::new());
        let mut request = ExportRequest {
            storage: self.track.directory.location.to_wire(),
            backup_id: name::prefix(ts),
            snapshot_ts: ts.0,
            rate_limit: follower.options.rate_limit,
            ..ExportRequest::default()
        };
        let step = async |route| {
            let piece = export::piece(follower.cluster, &route, &mut request).await?;
            let end = span::of(&piece).end;
            pieces.extend(piece.file.is_some().then_some(piece));
            Ok(end)
        };
        follower.cluster.walk(span.clone(), step).await?;
        Ok(Replacement {
            span: Some(span),
            ts: ts.0,
            pieces,
        })
    }

    async fn write_changes(&mut self) -> Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let name = name::change_file(self.position.get().written, &self.id, self.segment.changes.len() as u32);
        let buffer = std::mem::take(&mut self.buffer);
        self.buffer_bytes = 0;
        let (file, content) = unblock(move || changes::encode(buffer, name))
            .await
            .expect("there are changes");
        self.track.directory.write(&file.name, content).await?;
        self.segment.changes.push(file);
        Ok(())
    }

    /// Ends the segment at the checkpoint. Its own file is written last, so a crash leaves only unused data.
    async fn write_segment(&mut self) -> Result<()> {
        self.session.check_log().await?;
        self.write_changes().await?;
        self.note_keyspaces().await;
        let (segment, position) = (std::mem::take(&mut self.segment), self.position.get());
        let kind = if !segment.gaps.is_empty() {
            SegmentKind::Gaps
        } else if segment == LogSegment::default() && position.can_have_base {
            SegmentKind::Idle
        } else {
            SegmentKind::Plain
        };
        let replaced = self.idle.take().filter(|_| kind == SegmentKind::Idle);
        let name = SegmentName {
            from: replaced.as_ref().map_or(position.written, |idle| idle.from),
            to: self.checkpoint,
            confirmed: self.confirmed,
            id: std::mem::replace(&mut self.id, random_id()),
            files: segment.changes.len() as u32,
            kind,
        };
        invariants::check_segment(&name, &segment, [position.written, position.confirmed], replaced.as_ref());
        self.track.directory.create_message(&name.to_string(), &segment).await?;
        self.position.set(Position {
            written: name.to,
            confirmed: name.confirmed,
            can_have_base: position.can_have_base || name.confirmed > position.confirmed,
        });
        self.session.publish();
        if let Some(replaced) = replaced {
            self.track.directory.discard(&replaced.to_string()).await;
        }
        self.idle = (kind == SegmentKind::Idle).then_some(name);
        Ok(())
    }

    /// Adds the keyspaces to the segment if they have changed. If PD does not respond, the next segment has them.
    async fn note_keyspaces(&mut self) {
        let cluster = self.session.follower.cluster;
        if cluster.api == ApiVersion::V2
            && let Ok(Ok(mut metadata)) = tokio::time::timeout(PD_TIMEOUT, Metadata::of_cluster(cluster)).await
        {
            metadata.narrow(cluster.api, std::slice::from_ref(&self.track.span));
            if metadata.keyspaces != self.keyspaces {
                self.segment.keyspaces.clone_from(&metadata.keyspaces);
                self.keyspaces = metadata.keyspaces;
            }
        }
    }
}
