//! [`Part`]: copies and follows one key range of a divided standby, up to the goals that it is given.
//!
//! It has no lease. The target's stores reject its writes as soon as the fence has another owner.

use std::cell::RefCell;
use std::convert::Infallible;
use std::time::Duration;

use base::{TimeSpan, Ts, runtime};
use bytes::Bytes;
use client::KeyRange;
use proto::ferrite_backup::{StandbyPart, StandbyReport};
use tokio::sync::watch;

use super::apply::Applier;
use super::board::KEY_BYTES_MAX;
use super::host::Host;
use crate::standby::Route;
use crate::standby::uncopied::from_wire;
use crate::standby::writes::Writes;
use crate::transfer::origin::{Origin, Survey};
use crate::transfer::{Notice, Notify, Result};

/// A feed waits for unreachable stores without an error, but another process may be able to reach them.
const FEED_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct Part<'a> {
    route: &'a Route,
    origin: &'a Origin,
    notify: Notify<'a>,
    spec: StandbyPart,
    range: KeyRange,
    goal: watch::Sender<Ts>,
    pub report: RefCell<StandbyReport>,
}

impl<'a> Part<'a> {
    pub fn new(route: &'a Route, origin: &'a Origin, spec: StandbyPart, notify: Notify<'a>) -> Part<'a> {
        let range = spec.range.as_ref().map(from_wire).unwrap_or_default();
        let report = StandbyReport {
            fence_owner: spec.fence_owner,
            uncopied: Some(range.start.clone()),
            ..StandbyReport::default()
        };
        Part {
            route,
            origin,
            notify,
            spec,
            range,
            goal: watch::Sender::new(Ts(0)),
            report: RefCell::new(report),
        }
    }

    pub fn raise_goal(&self, ts: Ts) {
        self.goal.send_modify(|goal| *goal = ts.max(*goal));
    }

    /// Writes nothing between reporting a goal and getting the next one.
    pub async fn run(&self) -> Result<Infallible> {
        self.route.to.set_fence_token(Ts(self.spec.fence_owner));
        let on_progress = |key: &Bytes| self.report.borrow_mut().uncopied = Some(key.slice(..key.len().min(KEY_BYTES_MAX)));
        for range in self.spec.uncopied.iter().map(from_wire) {
            self.copy_range(&mut self.writes(), Ts(self.spec.copy_ts), range, None, on_progress)
                .await?;
        }
        self.report.borrow_mut().uncopied = None;

        let (mut goals, mut reached) = (self.goal.subscribe(), Ts(self.spec.applied_ts));
        let mut applier = Applier::open(self, &self.range, reached).await?;
        loop {
            let goal = *goals
                .wait_for(|goal| *goal > reached)
                .await
                .expect("the part owns the sender");
            let mut applied = applier.apply(goal).await?;
            while applied.position < goal {
                let filled = runtime::timeout(FEED_TIMEOUT, applier.fill()).await;
                filled.map_err(|_| backup::Error::FeedStalled(TimeSpan(FEED_TIMEOUT)))??;
                applied = applier.apply(goal).await?;
            }
            reached = goal;
            let mut report = self.report.borrow_mut();
            (report.reached_ts, report.earliest_ts) = (goal.0, applied.earliest.0);
            (report.is_restoring, report.disruptions) = (applied.is_restoring, applied.disruptions);
        }
    }
}

impl Host for Part<'_> {
    fn route(&self) -> &Route {
        self.route
    }

    fn origin(&self) -> &Origin {
        self.origin
    }

    fn keeps_ttl(&self) -> bool {
        self.spec.keeps_ttl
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
