//! [`Session`]: a follower while it holds its lease. It restarts the recorders after failures, and reports to PD.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::time::Duration;

use backup::log::name::SegmentName;
use backup::log::{Interval, Log, intervals};
use backup::retry::{Limit, Retry};
use backup::{Error, Progress, ReadOptions, Result, catalog};
use base::{MonoTime, Ts, runtime};
use futures::future::select_all;

use super::destination::Destination;
use super::divided::Division;
use super::recorder::{Position, Recorder};
use super::{Follower, Notice, Quiet, is_final, standby};
use crate::follower::RESTART_PAUSE;
use crate::gc_hold::{GcHold, Scope};
use crate::holdup::{self, Holdup};
use crate::lease::{Describe, Lease};
use crate::owner::{Owner, mounts, place_of};

const BARRIER_INTERVAL: Duration = Duration::from_secs(10);
/// How long GC waits for a log that has disappeared, in case its file system is mounted again.
const LOST_LOG_HISTORY: Duration = Duration::from_secs(3600);
/// A log starts at a handover only while GC has certainly spared that time, under the default settings.
const HANDOVER_AGE_MS_MAX: u64 = 300_000;
/// How long a follower that stops spends on listing the log. It has confirmed the end of the log in any case.
const FINAL_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Session<'a> {
    pub follower: &'a Follower<'a>,
    pub destination: &'a Destination<'a>,
    pub division: Option<&'a Division<'a>>,
    pub lease: &'a Lease<'a>,
    outcome: &'a Outcome,
    pub quiet: &'a Quiet,
    /// How far the feed of the transactional track has come.
    pub txn_checkpoint: Cell<Ts>,
    barrier: String,
    has_begun: Cell<bool>,
    log_id: RefCell<String>,
    /// The ID of the log that this one has replaced, and when GC stops waiting for it.
    lost_log: RefCell<Option<(String, MonoTime)>>,
    /// One for each track.
    pub positions: Vec<Cell<Position>>,
    /// The end of the latest segment of any track that may not be empty.
    pub changed_until: Cell<Ts>,
    /// The first time that a base restores which leads to the end of the log.
    pub base_ts: Cell<Option<Ts>>,
    /// The recent handover at which the next base should have its snapshot.
    pub base_handover: Cell<Option<Ts>>,
    /// The gaps of all tracks that may contain the end of the log, merged and in ascending order.
    gaps: RefCell<Vec<Interval>>,
    /// Why the recorders were restarted, until each has written a segment.
    log_error: RefCell<Option<String>>,
    /// Why the log has no base, until it has one.
    base_error: RefCell<Option<String>>,
    /// What the log waits for without an error.
    obstacle: RefCell<Option<String>>,
}

/// What outlasts a session.
#[derive(Default)]
pub(super) struct Outcome {
    pub has_started: Cell<bool>,
    pub recoverable_ts: Cell<Ts>,
}

impl<'a> Session<'a> {
    pub fn new(
        follower: &'a Follower<'a>,
        division: Option<&'a Division<'a>>,
        destination: &'a Destination<'a>,
        lease: &'a Lease<'a>,
        outcome: &'a Outcome,
        quiet: &'a Quiet,
    ) -> Session<'a> {
        Session {
            follower,
            division,
            destination,
            lease,
            outcome,
            quiet,
            txn_checkpoint: Cell::default(),
            barrier: format!("backup-log-{:016x}", place_of(&follower.options.to)),
            has_begun: Cell::new(false),
            log_id: RefCell::default(),
            lost_log: RefCell::default(),
            positions: vec![Cell::default(); destination.header.spans.len()],
            changed_until: Cell::default(),
            base_ts: Cell::new(None),
            base_handover: Cell::new(None),
            gaps: RefCell::default(),
            log_error: RefCell::default(),
            base_error: RefCell::default(),
            obstacle: RefCell::default(),
        }
    }

    /// Returns once a request to stop is fulfilled.
    pub async fn run(&self) -> Result<()> {
        let should_retry = |error: &Error| {
            if !self.outcome.has_started.get() || is_final(error) || matches!(error, Error::LeaseLost) {
                return false;
            }
            self.log_error.replace(Some(error.describe()));
            if matches!(
                error,
                Error::LogLost { .. } | Error::NotMounted { .. } | Error::CannotFollow { .. }
            ) {
                self.set_recoverable(Ts(0));
                self.base_error.replace(Some(error.describe()));
            }
            self.publish_errors();
            (self.follower.notify)(Notice::retrying(error));
            true
        };
        let retry = Retry::every(RESTART_PAUSE, Limit::None);
        tokio::select! {
            biased;
            outcome = retry.run(async || self.attempt().await, should_retry) => outcome,
            never = self.keep_naming_obstacles() => match never {},
        }
    }

    async fn keep_naming_obstacles(&self) -> Infallible {
        let (Follower { cluster, options, .. }, mut holdup) = (self.follower, Holdup::new());
        loop {
            runtime::sleep(cluster.timings().job_renewal).await;
            let checkpoint = self.txn_checkpoint.get();
            let search = async || holdup::find_lock(cluster, &self.destination.header.spans[0], checkpoint).await;
            let found = match options.to.obstacle() {
                None => holdup.update(checkpoint, cluster.timings(), search).await,
                of_storage => of_storage,
            };
            if self.obstacle.replace(found.clone()) != found {
                found.into_iter().map(Notice::Waiting).for_each(self.follower.notify);
                self.publish_errors();
            }
        }
    }

    async fn attempt(&self) -> Result<()> {
        let (cluster, parent) = (self.follower.cluster, &self.destination.parent);
        mounts::check_log(cluster, parent).await?;
        let (id, owner) = self.destination.prepare().await?;
        mounts::remember_log(cluster, parent).await?;
        self.switch_to(id).await?;
        self.positions.iter().for_each(|position| position.set(Position::default()));
        loop {
            let log = self.destination.open().await?;
            let started = self.start(&log, &owner).await;
            if started.is_err() && !self.has_begun.get() && log.tracks.iter().all(|track| track.segments.is_empty()) {
                // There is nothing to resume, and no job record would point to the barrier.
                GcHold::new(
                    self.follower.cluster,
                    Scope::of(&self.destination.header.spans),
                    &self.barrier,
                )
                .release_or_expire()
                .await;
            }
            let recorders = started?;
            self.begin().await?;
            let runs = select_all(recorders.into_iter().map(|recorder| Box::pin(recorder.run())));
            let outcome = tokio::select! {
                biased;
                error = self.keep_barrier() => Err(error),
                error = self.keep_base() => Err(error),
                (recorded, ..) = runs => recorded,
            };
            match outcome {
                // The recorder has noted that in its position.
                Err(Error::Feed(client::WatchError::CheckpointTooOld { .. })) => {}
                Err(error) => return Err(error),
                Ok(()) => break,
            }
        }
        let checked = runtime::timeout(FINAL_CHECK_TIMEOUT, self.find_base()).await;
        checked.map_or(Ok(()), |found| found.map(drop))
    }

    /// Claims the log that is in the location now. If it replaces another one, that one can be resumed for a while.
    async fn switch_to(&self, id: String) -> Result<()> {
        let (previous, now) = (self.log_id.borrow().clone(), runtime::now());
        if previous == id {
            return Ok(());
        }
        let written = self.oldest(|position| position.written);
        let is_awaiting = self.lost_log.borrow().as_ref().is_some_and(|(_, until)| now < *until);
        if written > Ts(0) && !is_awaiting {
            let time = LOST_LOG_HISTORY.min(self.follower.options.keep_history);
            self.hold(&self.lost_barrier(), written, time).await?;
            self.lost_log.replace(Some((previous, now + time)));
        }
        self.lease.claim_log(&id).await?;
        self.log_id.replace(id);
        Ok(())
    }

    async fn start<'s>(&'s self, log: &'s Log, owner: &'s Owner<'s>) -> Result<Vec<Recorder<'s>>> {
        let (Follower { cluster, notify, .. }, destination) = (self.follower, self.destination);
        let (now, ends) = (cluster.pd().timestamp().await?, self.resume_points(log).await?);
        let oldest = ends.iter().flatten().map(|last| last.to).min();
        let handover = self.follower.options.handover.filter(|ts| {
            let is_too_old = self.positions.iter().any(|position| position.get().too_old >= *ts);
            !is_too_old && now.physical_ms() <= ts.physical_ms() + HANDOVER_AGE_MS_MAX
        });
        if ends.iter().any(Option::is_none) {
            self.base_handover.set(handover);
        }
        let first = ends.iter().map(|last| last.map(|last| last.to).or(handover));
        self.hold_gc(first.flatten().min().unwrap_or(now)).await?;
        let returned = self.lost_log.borrow_mut().take_if(|(id, _)| *id == *self.log_id.borrow());
        if returned.is_some() {
            GcHold::new(cluster, Scope::of(&self.destination.header.spans), self.lost_barrier())
                .release_or_expire()
                .await;
        }
        self.base_ts.set(None);
        self.changed_until
            .set(ends.iter().flatten().map(|last| last.to).max().unwrap_or_default());
        self.load_gaps(log, ends.iter().flatten().map(|last| last.confirmed).min())
            .await?;
        let mut recorders = Vec::new();
        for ((track, last), position) in log.tracks.iter().zip(ends).zip(&self.positions) {
            recorders.push(Recorder::start(self, owner, track, last, handover, position).await?);
            if let (None, None, Some(abandoned)) = (last, handover, track.last()) {
                notify(Notice::Interrupted(destination.time(abandoned.to)));
            }
        }
        notify(Notice::Following {
            after: destination.time(self.oldest(|position| position.written)),
            is_resumed: oldest.is_some(),
        });
        Ok(recorders)
    }

    /// Returns the segment after which each track continues: the one before a hole that cuts off all bases, or else the last
    /// one, or else none. A segment is passed over once the cluster has rejected its end as too old, and if it precedes the handover.
    async fn resume_points<'l>(&self, log: &'l Log) -> Result<Vec<Option<&'l SegmentName>>> {
        let mut reaches = Vec::new();
        if !log.holes().is_empty() {
            let backups = catalog::list(&self.follower.options.to, &ReadOptions::default()).await?;
            reaches.extend(backups.iter().filter_map(|base| log.reaches(base.restorable_header()?)));
        }
        let mut ends = Vec::new();
        for (index, (track, position)) in log.tracks.iter().zip(&self.positions).enumerate() {
            let reached = reaches.iter().map(|reaches| reaches[index].end).max();
            let before_hole = reached.and_then(|ts| track.last_before_hole(ts));
            let mut candidates = before_hole.into_iter().chain(track.last());
            ends.push(
                candidates.find(|name| name.to > position.get().too_old && Some(name.to) >= self.follower.options.handover),
            );
        }
        Ok(ends)
    }

    /// Reads the gaps around the time up to which the tracks are `confirmed`. A corrupt segment must not stop the log.
    async fn load_gaps(&self, log: &Log, confirmed: Option<Ts>) -> Result<()> {
        self.gaps.take();
        let Some(confirmed) = confirmed else { return Ok(()) };
        let read = async { log.gaps(log.last_outside_gaps(confirmed, &log.header.spans).await?).await };
        match read.await {
            Err(error) if error.is_bad_backup() => {}
            gaps => self.add_gaps(&gaps?, &[]),
        }
        Ok(())
    }

    /// Takes the place of the stopped followers of this log.
    async fn begin(&self) -> Result<()> {
        if !self.has_begun.get() {
            let earlier = self.lease.predecessors().await?;
            // It holds until the log has been listed, which corrects it.
            let inherited = earlier.iter().map(|job| job.work.recoverable_ts()).max();
            self.set_recoverable(inherited.unwrap_or_default());
            self.lease.set_gc_barrier(self.barrier.clone());
            self.lease.begin().await?;
            self.has_begun.set(true);
        }
        self.outcome.has_started.set(true);
        Ok(())
    }

    pub fn oldest(&self, field: fn(Position) -> Ts) -> Ts {
        let values = self.positions.iter().map(|position| field(position.get()));
        values.min().unwrap_or_default()
    }

    /// Returns true if the log has reached a request to stop, and either restores that time or will not do so soon.
    pub fn is_done(&self) -> bool {
        let stop = self.follower.stop;
        let is_stuck = self.base_ts.get().is_none() || self.positions.iter().any(|position| position.get().is_in_restore);
        stop.is_reached(self.oldest(|position| position.confirmed))
            && (is_stuck || stop.is_reached(self.outcome.recoverable_ts.get()))
    }

    /// The gap of a standby counts only if it reaches one of `standby_ends`, because those keys are ordinary again.
    pub fn add_gaps(&self, gaps: &[proto::ferrite_backup::Gap], standby_ends: &[Ts]) {
        let (mut all, mut gaps) = (self.gaps.take(), gaps.to_vec());
        gaps.retain(|gap| {
            standby_ends.contains(&Ts(gap.before_ts)) || standby::counts_as_lag(gap, &self.destination.header.spans)
        });
        all.extend(Interval::of_gaps(&gaps));
        self.gaps.replace(intervals::union(all));
    }

    /// Reports the latest time at which all keys but those of standbys can be restored, which PD turns into the lag.
    pub fn publish(&self) {
        let (confirmed, base_ts) = (self.oldest(|position| position.confirmed), self.base_ts.get());
        let point = intervals::last_outside(confirmed, &self.gaps.borrow());
        self.gaps.borrow_mut().retain(|gap| gap.to >= point);
        if base_ts.is_some_and(|finished| finished <= point) {
            self.set_recoverable(point);
        }
        let has_base = base_ts.is_some_and(|finished| finished <= confirmed);
        self.lease
            .set_progress(Progress::phase(if has_base { "follow" } else { "full backup" }));
        if self.positions.iter().all(|position| position.get().has_advanced) {
            self.log_error.take();
        }
        self.publish_errors();
    }

    pub fn set_recoverable(&self, ts: Ts) {
        self.outcome.recoverable_ts.set(ts);
        self.lease.advance_log(|log| log.recoverable_ts = ts);
    }

    pub fn set_base_error(&self, error: Option<&Error>) {
        self.base_error.replace(error.map(Error::describe));
        self.publish_errors();
    }

    fn publish_errors(&self) {
        let causes = [&self.obstacle, &self.log_error, &self.base_error];
        self.lease
            .set_retrying(causes.into_iter().find_map(|cause| cause.borrow().clone()));
    }

    async fn keep_barrier(&self) -> Error {
        loop {
            runtime::sleep(BARRIER_INTERVAL).await;
            if let Err(error) = self.hold_gc(self.oldest(|position| position.written)).await {
                return error;
            }
        }
    }

    async fn hold_gc(&self, ts: Ts) -> Result<()> {
        self.hold(&self.barrier, ts, self.follower.options.keep_history).await
    }

    async fn hold(&self, name: &str, ts: Ts, time: Duration) -> Result<()> {
        match GcHold::new(self.follower.cluster, Scope::of(&self.destination.header.spans), name)
            .set(ts, time)
            .await
        {
            // The stores may not have collected anything yet. If they have, the feed fails.
            Err(Error::Collected(_)) => Ok(()),
            held => held,
        }
    }

    fn lost_barrier(&self) -> String {
        format!("{}-lost", self.barrier)
    }
}
