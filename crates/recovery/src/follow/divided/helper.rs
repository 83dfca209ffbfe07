//! [`Helper`]: records the key ranges that the coordinator of a log gives it.

use std::convert::Infallible;

use backup::directory::Directory;
use backup::log::{self, track_name};
use backup::{Location, Result, span};
use base::runtime;
use futures::future::try_join_all;
use proto::ferrite_backup::{LogHeader, Span};

use super::board::{Board, Posted};
use super::share::Share;
use super::{poll_interval, report_name, unless_stalled};
use crate::follower::Stop;
use crate::{Cluster, Feeds};

pub(crate) struct Helper<'a> {
    pub cluster: &'a Cluster,
    pub feeds: &'a Feeds,
    pub schedule: &'a str,
    /// The directory of the backups.
    pub to: Location,
    /// The ID of its run.
    pub id: u64,
    pub stop: &'a Stop,
}

impl Helper<'_> {
    /// Runs until it is stopped. Any error ends it, so that its ranges move to other processes.
    pub async fn run(&self) -> Result<()> {
        let log = Directory::open(self.to.clone())?.join(log::DIRECTORY)?;
        let (header, _) = unless_stalled(&log, log.read_message::<LogHeader>(log::HEADER)).await?;
        tokio::select! {
            biased;
            () = self.stop.requested() => Ok(()),
            failed = try_join_all(header.spans.iter().map(|track| self.serve(&log, track))) => failed.map(drop),
        }
    }

    async fn serve(&self, log: &Directory, track: &Span) -> Result<Infallible> {
        let (board, directory) = (Board::new(self.cluster, self.schedule, track), log.join(track_name(track))?);
        let (mut share, mut posted) = (Share::new(self.feeds, &directory), board.read(0).await?);
        loop {
            let work = async {
                if let Some(span) = self.own_span(&posted, track) {
                    if let Some(report) = Box::pin(share.record(&board, &posted, &span)).await? {
                        let name = report_name(&posted.round, self.id);
                        unless_stalled(&directory, directory.create_message(&name, &report)).await?;
                        board.set_done(&posted, self.id).await?;
                    }
                } else {
                    share.close();
                }
                std::future::pending::<Result<Posted>>().await
            };
            let next = tokio::select! {
                biased;
                next = self.next_round(&board, posted.revision) => next,
                failed = work => failed,
            };
            posted = next?;
        }
    }

    /// Other clients can write to PD's etcd store, so a round must not lead outside the track's keys or its directory.
    fn own_span(&self, posted: &Posted, track: &Span) -> Option<Span> {
        let is_plain = posted
            .round
            .segment_id
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        let own = posted
            .round
            .shares
            .iter()
            .find(|share| is_plain && share.helper_id == self.id)?;
        span::select(track, own.span.as_slice())
    }

    async fn next_round(&self, board: &Board<'_>, known: i64) -> Result<Posted> {
        loop {
            runtime::sleep(poll_interval(self.cluster.timings())).await;
            let posted = board.read(known).await?;
            if posted.revision > known {
                return Ok(posted);
            }
        }
    }
}
