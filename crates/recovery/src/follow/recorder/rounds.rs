//! What a [`Recorder`] does while its track is [divided](crate::follow::divided).

use backup::{Error, Result};
use base::Ts;
use client::Break;
use proto::ferrite_backup::LogEvent;

use super::Recorder;
use crate::breaks::Cause;
use crate::crew::Round;
use crate::follow::feeds;

impl Recorder<'_> {
    /// Records in rounds for as long as the load requires helpers, and then returns to the recorder's own feed. Call it right after
    /// a segment.
    pub(super) async fn maybe_record_in_rounds(&mut self) -> Result<()> {
        let Some(mut coordinator) = self.coordinator.take_if(|_| self.buffer.is_empty()) else {
            return Ok(());
        };
        while !self.session.is_done() && coordinator.plan(self.checkpoint).await? {
            self.watch = None;
            self.session.lease.check().await?;
            let mut round = Round {
                after_ts: self.checkpoint.0,
                segment_from_ts: self.position.get().written.0,
                segment_id: self.id.clone(),
                first_file: self.segment.changes.len() as u32,
                ..Round::default()
            };
            match coordinator.run(&mut round).await? {
                Some((files, events)) => {
                    self.segment.changes.extend(files);
                    self.on_events(events).await?;
                    self.on_checkpoint(Ts(round.until_ts)).await?;
                    self.try_end_segment().await?;
                }
                None if self.segment.changes.is_empty() => self.id = self.owner.branch().segment_id(),
                // The segment spans several rounds, and its earlier files have the ID that is no longer safe.
                None => return Err(Error::HelperLost),
            }
        }
        self.coordinator = Some(coordinator);
        if self.watch.is_none() {
            let feeds = self.session.follower.feeds;
            self.watch = Some(feeds.watch(&self.track.span, Some(self.checkpoint)).await?);
        }
        Ok(())
    }

    async fn on_events(&mut self, events: Vec<LogEvent>) -> Result<()> {
        let (api, mut ingested) = (self.session.follower.cluster.api, Vec::new());
        for LogEvent {
            key,
            end_key,
            ts,
            is_ingestion,
            cause,
            has_ended,
            from_ts,
        } in events
        {
            let (ts, from_ts) = (Ts(ts), Ts(from_ts));
            if let Some(cause) = cause {
                // Whether an ingestion needs a copy depends on the restores that are open at its time.
                self.on_ingestions(std::mem::take(&mut ingested)).await?;
                let cause = Cause::try_from(cause).unwrap_or(Cause::Unknown);
                self.on_break(&Break {
                    ts,
                    has_ended,
                    key,
                    end_key,
                    cause,
                    from_ts,
                });
            } else if let Some(span) = feeds::changed_span(api, &self.track.span, [&key, &end_key]) {
                if is_ingestion {
                    ingested.push((span, ts));
                } else {
                    self.on_deletion(span, ts);
                }
            }
        }
        self.on_ingestions(ingested).await
    }
}
