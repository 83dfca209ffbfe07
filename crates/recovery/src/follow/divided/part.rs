//! [`Part`]: writes the changes of one key range to a log's change files, one round at a time.

use std::collections::VecDeque;

use backup::directory::Directory;
use backup::log::changes::Change;
use backup::log::name;
use backup::{Error, Result};
use base::Ts;
use bytes::Bytes;
use client::{Break, ChangeKind, Watch};
use futures::StreamExt;
use proto::ferrite_backup::{LogEvent, LogReport};

use super::{report_name, unless_stalled};
use crate::crew::{Meter, Share, Worker, unless_feed_stalls};
use crate::follow::feeds::{self, Feeds};
use crate::follow::uploads::{FILE_BYTES, Uploads};

pub struct Part<'a> {
    pub feeds: &'a Feeds,
    /// Of the track.
    pub directory: &'a Directory,
}

/// A watch, and what it has delivered beyond the end of the last round.
pub struct Feed {
    watch: Watch,
    changes: VecDeque<client::Change>,
    breaks: Vec<Break>,
}

impl Worker for Part<'_> {
    type Feed = Feed;
    type Error = Error;

    /// The report is too large for PD, so it goes into a file. That also proves that a helper has the coordinator's directory.
    async fn perform(&self, share: &Share<'_>, feed: &mut Option<Feed>) -> Result<Bytes> {
        let (round, span, until) = (&share.posted.round, &share.span, Ts(share.posted.round.until_ts));
        let feed = match feed {
            Some(feed) => feed,
            None => feed.insert(Feed {
                watch: self.feeds.watch_in_rounds(span, Ts(round.after_ts)).await?,
                changes: VecDeque::new(),
                breaks: Vec::new(),
            }),
        };
        let (mut uploads, mut meter, mut events) = (Uploads::default(), Meter::default(), Vec::new());
        let (mut buffer, mut buffer_bytes) = (Vec::<Change>::new(), 0);
        loop {
            let due = feed.changes.partition_point(|change| change.commit_ts <= until);
            for change in feed.changes.drain(..due) {
                if change.kind.is_range() {
                    events.push(range_event(change));
                    continue;
                }
                meter.add(&change.key, change.value.len());
                let change = feeds::stored_change(self.feeds.api, span.family(), change);
                buffer_bytes += change.memory_bytes();
                buffer.push(change);
            }
            events.extend(feed.breaks.extract_if(.., |found| found.ts <= until).map(break_event));
            // Changes arrive in commit order, so the first part of a later transaction ends the round too.
            let is_complete = feed.watch.checkpoint() >= until || !feed.changes.is_empty();
            if buffer_bytes >= FILE_BYTES || (is_complete && !buffer.is_empty()) {
                let upload = uploads.start(self.directory, self.new_file(share).await?, std::mem::take(&mut buffer));
                unless_stalled(self.directory, upload).await?;
                buffer_bytes = 0;
            }
            if is_complete {
                break;
            }
            let batch = unless_feed_stalls(feed.watch.next()).await?;
            let changes = batch.expect("a feed ends only after an error")?.changes;
            feed.changes.extend(changes);
            feed.breaks.extend_from_slice(feed.watch.breaks());
        }
        let report = LogReport {
            round: Some(round.clone()),
            changes: unless_stalled(self.directory, uploads.finish()).await?,
            events,
            load: Some(meter.take()),
        };
        let name = report_name(round, share.id);
        unless_stalled(self.directory, self.directory.create_message(&name, &report)).await?;
        Ok(Bytes::new())
    }
}

impl Part<'_> {
    /// Other clients can write to PD's etcd store, so a round must not be able to overwrite a file.
    async fn new_file(&self, share: &Share<'_>) -> Result<String> {
        let (round, number) = (&share.posted.round, share.next_file().await?);
        let name = name::change_file(Ts(round.segment_from_ts), &round.segment_id, number);
        if unless_stalled(self.directory, self.directory.exists(&name)).await? {
            let location = self.directory.show(&name);
            return Err(Error::Exists { location });
        }
        Ok(name)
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
