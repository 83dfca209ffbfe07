//! [`Member`]: what every process of a crew does with a round. It has no durable state, so a helper can be killed at any time.

use std::convert::Infallible;

use base::runtime;
use bytes::Bytes;
use proto::ferrite_backup::Span;

use super::{Board, Share};

/// The work on one range of a log or a standby.
pub trait Worker {
    type Feed;
    type Error: From<backup::Error>;

    /// Does the work of a round, and returns its report. It is cancelled if the round is replaced.
    ///
    /// `feed` is what the previous round has left there, if this one continues it. An error ends a helper, so that its keys move to
    /// other processes.
    async fn perform(&self, share: &Share<'_>, feed: &mut Option<Self::Feed>) -> Result<Bytes, Self::Error>;
}

pub struct Member<W: Worker> {
    worker: W,
    /// With its keys and its position. It is absent during a round, so one that fails or is cancelled closes it.
    feed: Option<(Span, u64, W::Feed)>,
}

impl<W: Worker> Member<W> {
    pub fn new(worker: W) -> Member<W> {
        Member { worker, feed: None }
    }

    pub fn close_feed(&mut self) {
        self.feed = None;
    }

    /// Runs a helper: offers its service on `board`, and takes part in each round.
    pub async fn help(mut self, board: &Board<'_>, id: u64) -> Result<Infallible, W::Error> {
        board.add_helper(id).await?;
        loop {
            let posted = board.read().await?;
            let share = board.share(&posted, id);
            let pause = share
                .as_ref()
                .map_or(board.cluster.timings().job_renewal / 4, |_| board.poll_interval);
            let replaced = async {
                while board.revision().await? == posted.revision {
                    runtime::sleep(pause).await;
                }
                Ok(())
            };
            self.work_until(share, replaced).await?;
        }
    }

    /// Performs `share` and reports it, unless `end` completes first. Returns the result of `end`.
    pub(super) async fn work_until<T>(
        &mut self,
        share: Option<Share<'_>>,
        end: impl Future<Output = Result<T, W::Error>>,
    ) -> Result<T, W::Error> {
        let work = async {
            let kept = self.feed.take();
            if let Some(share) = share {
                let round = &share.posted.round;
                let mut feed = kept.and_then(|(span, at, feed)| (span == share.span && at == round.after_ts).then_some(feed));
                let report = Box::pin(self.worker.perform(&share, &mut feed)).await?;
                self.feed = feed.map(|feed| (share.span.clone(), round.until_ts, feed));
                share.set_done(report).await?;
            } else {
                drop(kept);
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            ended = end => ended,
            failed = work => failed,
        }
    }
}
