//! [`Part`]: copies and follows one key range of a divided standby, one round at a time.
//!
//! It writes nothing between two rounds. It has no lease: the target's stores reject its writes once the fence has a new owner.

use std::cell::Cell;
use std::convert::Infallible;

use base::{Ts, runtime};
use bytes::Bytes;
use client::{ErrorCode, KeyRange};
use futures::future::try_join_all;
use prost::Message;
use proto::ferrite_backup::{StandbyPart, StandbyReport};

use super::apply::{Applied, Applier};
use super::host::Host;
use super::rounds::board;
use crate::Site;
use crate::crew::{Member, Share, Worker, shorten_key, unless_feed_stalls};
use crate::lease::shorten;
use crate::standby::uncopied::from_wire;
use crate::standby::writes::Writes;
use crate::standby::{Route, Scope, begun_jobs};
use crate::transfer::origin::{Origin, Survey};
use crate::transfer::standby_job::latest_checkpoint;
use crate::transfer::{Error, Notice, Notify, Result, Unready};

/// Takes a share of the standby of a whole cluster.
pub struct Helper<'a> {
    pub source: &'a Site,
    pub target: &'a Site,
    /// The ID of its run.
    pub id: u64,
    pub notify: Notify<'a>,
}

pub(super) struct Part<'a> {
    route: &'a Route,
    origin: Origin,
    notify: Notify<'a>,
    keeps_ttl: Cell<bool>,
}

impl Helper<'_> {
    /// Runs until it fails.
    pub async fn run(&self) -> Result<()> {
        let routes = Box::pin(Scope::All.connect(self.source, self.target)).await?;
        try_join_all(routes.iter().map(|route| Box::pin(self.serve(route))))
            .await
            .map(drop)
    }

    async fn serve(&self, route: &Route) -> Result<Infallible> {
        // Failing before the helper is on the board spares the follower a division.
        if let Some(state) = latest_checkpoint(&begun_jobs(&route.to.connections).await?.running, &route.span) {
            check_source(route, state.source_cluster_id)?;
        }
        let (board, part, timings) = (board(route), Part::new(route, self.notify), self.target.timings);
        // The feed of a helper that is cut off from the source only waits.
        let cut_off = async {
            while let Ok(Ok(_)) = runtime::timeout(timings.job_lease, route.from.connections.timestamp()).await {
                runtime::sleep(timings.job_renewal).await;
            }
        };
        tokio::select! {
            biased;
            () = cut_off => Err(Unready("this agent cannot reach the source; check its network".to_owned()).into()),
            failed = Box::pin(Member::new(&part).help(&board, self.id)) => failed,
        }
    }
}

impl<'a> Worker for &'a Part<'a> {
    type Feed = Applier<'a, Part<'a>>;
    type Error = Error;

    /// An error that any process would get goes into the report, and the follower deals with it.
    async fn perform(&self, share: &Share<'_>, feed: &mut Option<Self::Feed>) -> Result<Bytes> {
        let is_shared = |error: &Error| match error.root() {
            Error::Client(error) => matches!(error.last_code(), Some(ErrorCode::Fenced | ErrorCode::BrokenHistory)),
            other => other.needs_copy() || matches!(other, Error::Unready(_)),
        };
        let mut report = StandbyReport::default();
        match self.advance(share, feed.take()).await {
            Ok((applier, applied)) => {
                *feed = Some(applier);
                report.earliest_ts = applied.earliest.0;
                (report.is_restoring, report.disruptions) = (applied.is_restoring, applied.disruptions);
            }
            Err(error) if is_shared(&error) => {
                (report.error, report.needs_copy) = (shorten(Some(error.without_keys())), error.needs_copy());
            }
            Err(error) => return Err(error),
        }
        Ok(report.encode_to_vec().into())
    }
}

impl<'a> Part<'a> {
    pub fn new(route: &'a Route, notify: Notify<'a>) -> Part<'a> {
        Part {
            route,
            origin: Origin::new(&route.from, &route.range),
            notify,
            keeps_ttl: Cell::new(false),
        }
    }

    /// Copies what the round lists, and applies the changes up to its end.
    async fn advance(&'a self, share: &Share<'_>, kept: Option<Applier<'a, Self>>) -> Result<(Applier<'a, Self>, Applied)> {
        let (round, range) = (&share.posted.round, KeyRange::new(&share.span.start, &share.span.end));
        let details = StandbyPart::decode(share.posted.details.clone()).unwrap_or_default();
        check_source(self.route, details.source_cluster_id)?;
        self.route.to.set_fence_token(Ts(details.fence_owner));
        self.keeps_ttl.set(details.keeps_ttl);
        for left in details
            .uncopied
            .iter()
            .filter_map(|left| from_wire(left).intersection(&range))
        {
            let (mut writes, reached) = (self.writes(), Cell::new(None));
            let on_progress = |key: &Bytes| reached.set(Some(shorten_key(key)));
            tokio::select! {
                biased;
                copied = self.copy_range(&mut writes, Ts(details.copy_ts), left, None, on_progress) => copied?,
                failed = share.keep_noting(&reached) => failed?,
            }
        }
        let mut applier = match kept {
            Some(applier) => applier,
            None => Applier::open(self, &range, Ts(round.after_ts)).await?,
        };
        loop {
            let applied = applier.apply(Ts(round.until_ts)).await?;
            if applied.position >= Ts(round.until_ts) {
                return Ok((applier, applied));
            }
            unless_feed_stalls(applier.fill()).await??;
        }
    }
}

impl Host for Part<'_> {
    fn route(&self) -> &Route {
        self.route
    }

    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn keeps_ttl(&self) -> bool {
        self.keeps_ttl.get()
    }

    fn writes(&self) -> Writes<'_> {
        Writes::new(&self.route.to, None)
    }

    async fn survey(&self) -> Result<Survey> {
        self.origin.survey().await
    }

    /// The job shows only the phase of the whole standby.
    fn set_phase(&self, _: &'static str) {}

    fn set_waiting(&self, reason: Option<&str>) {
        if let Some(reason) = reason.map(str::to_owned) {
            (self.notify)(Notice::Waiting { reason });
        }
    }
}

fn check_source(route: &Route, expected: u64) -> Result<()> {
    match route.from.pd().cluster_id() {
        found if found == expected => Ok(()),
        found => Err(Error::OtherSource { found, expected }),
    }
}
