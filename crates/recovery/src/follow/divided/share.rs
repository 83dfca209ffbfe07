//! [`Share`]: writes the changes of one key range, one round at a time.

use std::collections::VecDeque;

use backup::directory::Directory;
use backup::log::changes::Change;
use backup::log::name;
use backup::{Error, Result};
use base::{Ts, runtime};
use client::{Break, ChangeDetails, ChangeKind, Watch};
use futures::StreamExt;
use proto::ferrite_backup::{LogEvent, LogReport, Span};

use super::balance::Meter;
use super::board::{Board, Posted};
use super::{STALL_TIMEOUT, unless_stalled};
use crate::follow::feeds::{self, Feeds};
use crate::follow::uploads::{FILE_BYTES, Uploads};

pub struct Share<'a> {
    feeds: &'a Feeds,
    /// Of the track.
    directory: &'a Directory,
    /// It is absent during a round, so one that fails or is cancelled closes it.
    feed: Option<Feed>,
}

struct Feed {
    span: Span,
    watch: Watch,
    /// The end of the last round.
    position: Ts,
    /// What the watch has delivered beyond it.
    changes: VecDeque<(client::Change, ChangeDetails)>,
    breaks: Vec<Break>,
}

impl<'a> Share<'a> {
    pub fn new(feeds: &'a Feeds, directory: &'a Directory) -> Share<'a> {
        Share {
            feeds,
            directory,
            feed: None,
        }
    }

    pub fn close(&mut self) {
        self.feed = None;
    }

    /// Writes the round's changes of `span`. Returns `None` if the round was replaced meanwhile.
    pub async fn record(&mut self, board: &Board<'_>, posted: &Posted, span: &Span) -> Result<Option<LogReport>> {
        let (mut feed, until) = (self.open(span, Ts(posted.round.after_ts)).await?, Ts(posted.round.until_ts));
        let (mut uploads, mut meter, mut events) = (Uploads::default(), Meter::default(), Vec::new());
        let (mut buffer, mut buffer_bytes) = (Vec::<Change>::new(), 0);
        loop {
            let due = feed.changes.partition_point(|(change, _)| change.commit_ts <= until);
            for (change, details) in feed.changes.drain(..due) {
                if change.kind.is_range() {
                    events.push(range_event(change));
                    continue;
                }
                meter.add(&change.key, change.value.len());
                let change = feeds::stored_change(self.feeds.api, span.family(), change, details);
                buffer_bytes += change.memory_bytes();
                buffer.push(change);
            }
            events.extend(feed.breaks.extract_if(.., |found| found.ts <= until).map(break_event));
            // Changes arrive in commit order, so the first part of a later transaction ends the round too.
            let is_complete = feed.watch.checkpoint() >= until || !feed.changes.is_empty();
            if buffer_bytes >= FILE_BYTES || (is_complete && !buffer.is_empty()) {
                let Some(name) = self.new_file(board, posted).await? else {
                    return Ok(None);
                };
                unless_stalled(
                    self.directory,
                    uploads.start(self.directory, name, std::mem::take(&mut buffer)),
                )
                .await?;
                buffer_bytes = 0;
            }
            if is_complete {
                break;
            }
            feed.receive().await?;
        }
        let changes = unless_stalled(self.directory, uploads.finish()).await?;
        self.feed = Some(Feed { position: until, ..feed });
        Ok(Some(LogReport {
            round: Some(posted.round.clone()),
            changes,
            events,
            load: Some(meter.take()),
        }))
    }

    async fn open(&mut self, span: &Span, after: Ts) -> Result<Feed> {
        if let Some(feed) = self.feed.take().filter(|feed| feed.span == *span && feed.position == after) {
            return Ok(feed);
        }
        Ok(Feed {
            span: span.clone(),
            watch: self.feeds.watch_in_rounds(span, after).await?,
            position: after,
            changes: VecDeque::new(),
            breaks: Vec::new(),
        })
    }

    /// Other clients can write to PD's etcd store, so a round must not be able to overwrite a file.
    async fn new_file(&self, board: &Board<'_>, posted: &Posted) -> Result<Option<String>> {
        let Some(index) = board.next_file(posted).await? else {
            return Ok(None);
        };
        let name = name::change_file(Ts(posted.round.segment_from_ts), &posted.round.segment_id, index);
        if unless_stalled(self.directory, self.directory.exists(&name)).await? {
            return Err(Error::Exists {
                location: self.directory.show(&name),
            });
        }
        Ok(Some(name))
    }
}

impl Feed {
    async fn receive(&mut self) -> Result<()> {
        let received = runtime::timeout(STALL_TIMEOUT, self.watch.next()).await;
        let received = received.map_err(|_| Error::FeedStalled(base::TimeSpan(STALL_TIMEOUT)))?;
        let batch = received.expect("a feed ends only after an error")?;
        self.changes
            .extend(batch.changes.into_iter().zip(self.watch.details().to_vec()));
        self.breaks.extend_from_slice(self.watch.breaks());
        Ok(())
    }
}

fn range_event(change: client::Change) -> LogEvent {
    LogEvent {
        is_ingestion: change.kind == ChangeKind::Ingest,
        ts: change.commit_ts.0,
        key: change.key,
        end_key: change.end_key,
        ..LogEvent::default()
    }
}

fn break_event(found: Break) -> LogEvent {
    LogEvent {
        key: found.key,
        end_key: found.end_key,
        ts: found.ts.0,
        is_ingestion: false,
        cause: Some(found.cause.into()),
        has_ended: found.has_ended,
        from_ts: found.from_ts.0,
    }
}
