//! The continuous backup: writes a cluster's change feed to a [`log`](crate::log), and makes sure that the log has a base.
//!
//! All progress is in the log itself, so any machine can resume it. PD holds only the lease, the GC barrier and the lag.

mod feeds;
mod recorder;

use std::cell::Cell;
use std::time::Duration;

use base::Ts;
use futures::future::try_join_all;
use proto::ferrite_backup::{Family, Format, LogHeader};
use xxhash_rust::xxh3::xxh3_64;

pub use self::feeds::Feeds;
use self::recorder::{Position, Recorder};
use super::follower::{RESTART_PAUSE, Stop};
use super::lease::Lease;
use super::metadata::Metadata;
use super::{Cluster, CreateOptions, Kind, Selection, barrier, create};
use crate::catalog::{self, BR_INDEX, Entry, MANIFEST, STARTED};
use crate::directory::Directory;
use crate::log::window::Reach;
use crate::log::{self, Log};
use crate::{Coverage, Error, Location, Progress, ReadOptions, Report, Result};

const BARRIER_INTERVAL: Duration = Duration::from_secs(10);
/// The base, or a file of the log, may be deleted by mistake.
const BASE_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
const BASE_RETRY_PAUSE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The names of the full backups that the follower takes start with this.
const BASE_PREFIX: &str = "full-";

pub struct FollowOptions {
    /// The directory of the backups.
    pub to: Location,
    pub selection: Selection,
    /// The default is both raw and transactional data.
    pub kind: Option<Kind>,
    /// The time between two segments.
    pub interval: Duration,
    /// How long GC waits for a follower that has stopped.
    pub keep_history: Duration,
    /// For full backups and ingested ranges, as in [`CreateOptions`].
    pub rate_limit: Option<u64>,
}

/// What the operator of a continuous backup should know.
pub enum Notice {
    /// The log starts at this time, or resumes there.
    Following {
        after: Ts,
        is_resumed: bool,
    },
    /// The cluster no longer has the changes after this time, so the log starts again with a new base.
    Interrupted(Ts),
    TakingBase(String),
    /// Times from this one on can be restored.
    Restorable(Ts),
    Retrying(Error),
}

/// How a continuous backup has stopped.
pub struct Stopped {
    /// The latest time that can be restored, or zero.
    pub recoverable_ts: Ts,
    /// Everything that was committed before the request to stop can be restored.
    pub is_caught_up: bool,
}

/// Runs a continuous backup.
pub struct Follower<'a> {
    pub cluster: &'a Cluster,
    pub feeds: &'a Feeds,
    pub options: &'a FollowOptions,
    pub stop: &'a Stop,
    pub notify: &'a dyn Fn(Notice),
    /// The progress of full backups.
    pub report: Report<'a>,
}

/// A follower while it holds its lease.
struct Session<'a> {
    follower: &'a Follower<'a>,
    lease: &'a Lease<'a>,
    parent: &'a Directory,
    header: &'a LogHeader,
    barrier: String,
    /// One for each track.
    positions: Vec<Cell<Position>>,
    /// When the first base that leads to the end of the log had finished.
    base_ts: Cell<Option<Ts>>,
    recoverable_ts: &'a Cell<Ts>,
}

impl Follower<'_> {
    /// Runs until it is stopped. Once it has started, it fails only if another follower takes its lease or credentials expire.
    pub async fn run(&self) -> Result<Stopped> {
        let parent = Directory::open(self.options.to.clone())?;
        let header = self.header().await?;
        self.check_location(&parent, &header).await?;
        let (has_started, recoverable_ts) = (Cell::new(false), Cell::new(Ts(0)));
        let is_caught_up = loop {
            let (kind, subject) = (proto::jobs::CONTINUOUS_BACKUP, self.options.to.to_string());
            let attempt = Lease::hold(self.cluster, kind, subject, header.spans.clone(), async |lease| {
                let session = Session {
                    follower: self,
                    lease,
                    parent: &parent,
                    header: &header,
                    barrier: format!("backup-log-{:016x}", xxh3_64(self.options.to.to_string().as_bytes())),
                    positions: vec![Cell::default(); header.spans.len()],
                    base_ts: Cell::new(None),
                    recoverable_ts: &recoverable_ts,
                };
                self.stop.drain(self.cluster.pd(), session.run(&has_started)).await
            });
            match attempt.await {
                Ok(is_caught_up) => break is_caught_up,
                Err(error @ (Error::Busy { .. } | Error::LeaseLost)) => return Err(error),
                Err(error) if !has_started.get() || error.has_expired_credentials() => return Err(error),
                Err(error) => (self.notify)(Notice::Retrying(error)),
            }
            if tokio::time::timeout(RESTART_PAUSE, self.stop.requested()).await.is_ok() {
                break false;
            }
        };
        Ok(Stopped {
            recoverable_ts: recoverable_ts.get(),
            is_caught_up: is_caught_up && self.stop.is_reached(recoverable_ts.get()),
        })
    }

    async fn header(&self) -> Result<LogHeader> {
        let (cluster, options) = (self.cluster, self.options);
        let keyspaces = Metadata::of_cluster(cluster).await?.keyspaces;
        let mut spans = options.selection.spans(cluster.api, &keyspaces)?;
        spans.retain(|span| match span.family() {
            Family::Txn => options.kind != Some(Kind::Raw),
            Family::RawDefault => options.kind != Some(Kind::Txn),
            Family::RawLock | Family::RawWrite => false,
        });
        if spans.is_empty() {
            return Err(Error::Selection(format!("API {} has no transactions", cluster.api.name())));
        }
        Ok(LogHeader {
            cluster_id: cluster.id(),
            api_version: cluster.api.name().to_owned(),
            spans,
        })
    }

    async fn check_location(&self, parent: &Directory, header: &LogHeader) -> Result<()> {
        let files = parent.list().await?.files;
        if [MANIFEST, STARTED, BR_INDEX, log::HEADER]
            .iter()
            .any(|name| files.contains_key(*name))
        {
            return Err(self.unusable("it is a backup or a log; pass the directory that contains it".into()));
        }
        match self.check_header(parent, header).await {
            Err(Error::Missing { .. }) => Ok(()),
            checked => checked,
        }
    }

    /// Fails unless the location has a log with this header.
    async fn check_header(&self, parent: &Directory, header: &LogHeader) -> Result<()> {
        let (existing, _) = parent.join(log::DIRECTORY)?.read_message::<LogHeader>(log::HEADER).await?;
        if existing.cluster_id != header.cluster_id {
            let id = existing.cluster_id;
            return Err(self.unusable(format!("its log follows cluster {id}; choose a new location")));
        }
        if existing != *header {
            let data = Vec::from_iter(existing.spans.iter().map(log::track_name)).join(" and ");
            let keys = Coverage::of(self.cluster.api, &existing.spans);
            return Err(self.unusable(format!(
                "its log follows the {data} data of {keys}; select the same, or choose a new location"
            )));
        }
        Ok(())
    }

    fn unusable(&self, reason: String) -> Error {
        let location = self.options.to.to_string();
        Error::CannotFollow { location, reason }
    }
}

impl Session<'_> {
    async fn run(&self, has_started: &Cell<bool>) -> Result<()> {
        let (Follower { cluster, notify, .. }, lease) = (self.follower, self.lease);
        let directory = self.parent.join(log::DIRECTORY)?;
        if !directory.exists(log::HEADER).await? {
            directory.create_message(log::HEADER, self.header).await?;
        }
        self.check_log().await?;
        let (_, marker) = directory.read(log::HEADER).await?;
        cluster.check_access(&directory.location, &marker).await?;

        let earlier = lease.predecessors().await?;
        let recoverable_ts = earlier.iter().map(|job| Ts(job.recoverable_ts)).max();
        self.recoverable_ts.set(recoverable_ts.unwrap_or_default());
        lease.set_recoverable_ts(self.recoverable_ts.get());
        lease.set_gc_barrier(self.barrier.clone());

        let mut resumes = true;
        loop {
            let log = self.open_log().await?;
            let started = self.start(&log, resumes).await;
            if started.is_err() && log.tracks.iter().all(|track| track.segments.is_empty()) {
                // There is nothing to resume, and no job record would point to the barrier.
                barrier::release(cluster, &self.barrier).await;
            }
            let recorders = started?;
            if resumes {
                lease.begin().await?;
            }
            has_started.set(true);
            let outcome = tokio::select! {
                recorded = try_join_all(recorders.into_iter().map(Recorder::run)) => recorded.map(drop),
                error = self.keep_barrier() => Err(error),
                error = self.keep_base() => Err(error),
            };
            match outcome {
                Err(Error::Feed(client::WatchError::CheckpointTooOld { checkpoint, .. })) => {
                    notify(Notice::Interrupted(checkpoint))
                }
                outcome => return outcome,
            }
            resumes = false;
        }
    }

    async fn start<'a>(&'a self, log: &'a Log, resumes: bool) -> Result<Vec<Recorder<'a>>> {
        let now = self.follower.cluster.pd().timestamp().await?;
        let ends = Vec::from_iter(log.tracks.iter().map(|track| track.last().filter(|_| resumes)));
        let oldest = ends.iter().flatten().map(|last| last.to).min();
        self.hold_gc(oldest.unwrap_or(now)).await?;
        self.base_ts.set(None);
        let mut recorders = Vec::new();
        for ((track, last), position) in log.tracks.iter().zip(ends).zip(&self.positions) {
            recorders.push(Recorder::start(self, track, last, position).await?);
        }
        (self.follower.notify)(Notice::Following {
            after: self.oldest(|position| position.written),
            is_resumed: oldest.is_some(),
        });
        Ok(recorders)
    }

    /// The directory may have been deleted or unmounted, or another follower may have created its own log there. Writes would
    /// still succeed, and the lag would look healthy.
    async fn check_log(&self) -> Result<()> {
        self.follower.check_header(self.parent, self.header).await
    }

    async fn open_log(&self) -> Result<Log> {
        Log::open(self.parent).await?.ok_or_else(|| Error::NoLog {
            location: self.parent.location.to_string(),
        })
    }

    fn oldest(&self, field: fn(Position) -> Ts) -> Ts {
        let values = self.positions.iter().map(|position| field(position.get()));
        values.min().unwrap_or_default()
    }

    /// Reports the lag to PD. Without a base, the log restores nothing.
    fn publish(&self) {
        let confirmed = self.oldest(|position| position.confirmed);
        let has_base = self.base_ts.get().is_some_and(|finished| finished <= confirmed);
        if has_base {
            self.recoverable_ts.set(confirmed);
            self.lease.set_recoverable_ts(confirmed);
        }
        self.lease
            .set_progress(Progress::phase(if has_base { "follow" } else { "full backup" }));
    }

    async fn keep_barrier(&self) -> Error {
        loop {
            tokio::time::sleep(BARRIER_INTERVAL).await;
            if let Err(error) = self.hold_gc(self.oldest(|position| position.written)).await {
                return error;
            }
        }
    }

    async fn hold_gc(&self, ts: Ts) -> Result<()> {
        let Follower { cluster, options, .. } = self.follower;
        match barrier::hold(cluster, &self.barrier, ts, options.keep_history).await {
            // The stores may not have collected anything yet. If they have, the feed fails.
            Err(Error::Collected(_)) => Ok(()),
            held => held,
        }
    }

    /// Takes a full backup whenever none leads to the end of the log. Returns only if credentials have expired: other
    /// failures do not stop the log.
    async fn keep_base(&self) -> Error {
        loop {
            let pause = match self.ensure_base().await {
                Ok(()) => BASE_CHECK_INTERVAL,
                Err(error) if error.has_expired_credentials() => return error,
                Err(error) => {
                    (self.follower.notify)(Notice::Retrying(error));
                    BASE_RETRY_PAUSE
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn ensure_base(&self) -> Result<()> {
        let interrupted = self.find_base().await?;
        if self.base_ts.get().is_some() {
            return Ok(());
        }
        // The base must start after a new segment of each track, since an earlier one may be the file that was lost.
        for position in &self.positions {
            position.set(Position {
                can_have_base: false,
                ..position.get()
            });
        }
        while self.positions.iter().any(|position| !position.get().can_have_base) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        match interrupted {
            Some(location) => match self.take_base(location).await {
                Err(Error::CannotResume { .. }) => self.take_new_base().await?,
                resumed => resumed?,
            },
            None => self.take_new_base().await?,
        }
        self.find_base().await?;
        self.base_ts.get().map(drop).ok_or_else(|| Error::NoWindow {
            location: self.parent.location.join(log::DIRECTORY).to_string(),
        })
    }

    /// Updates `base_ts`. Returns an interrupted backup of the follower that would be a base.
    async fn find_base(&self) -> Result<Option<Location>> {
        let Follower { options, notify, .. } = self.follower;
        let confirmed = Vec::from_iter(self.positions.iter().map(|position| position.get().confirmed));
        let (log, mut backups) = (
            self.open_log().await?,
            catalog::list(&options.to, &ReadOptions::default()).await?,
        );
        backups.retain(|entry| {
            let reaches = entry.header.as_ref().and_then(|header| log.reaches(header));
            let leads_to_end = |(reach, ts): (&Reach, &Ts)| *ts > Ts(0) && reach.end >= *ts;
            reaches.is_some_and(|reaches| reaches.iter().zip(&confirmed).all(leads_to_end))
        });
        let finished = backups.iter().filter_map(Entry::restorable_header);
        let base_ts = finished.map(|header| Ts(header.finished_ts)).filter(|ts| *ts > Ts(0)).min();
        if let (None, Some(ts)) = (self.base_ts.replace(base_ts), base_ts) {
            notify(Notice::Restorable(ts));
        }
        self.publish();
        let own = options.to.join(BASE_PREFIX).to_string();
        let is_interrupted = |entry: &Entry| entry.summary.is_err() && entry.location.to_string().starts_with(&own);
        Ok(backups.into_iter().rfind(is_interrupted).map(|entry| entry.location))
    }

    async fn take_new_base(&self) -> Result<()> {
        let now = log::time(self.follower.cluster.pd().timestamp().await?);
        let name = format!("{BASE_PREFIX}{}", now.replace([':', '-'], ""));
        self.take_base(self.follower.options.to.join(&name)).await
    }

    async fn take_base(&self, to: Location) -> Result<()> {
        let Follower {
            cluster,
            options,
            notify,
            report,
            ..
        } = self.follower;
        notify(Notice::TakingBase(to.to_string()));
        let options = CreateOptions {
            to,
            format: Format::Ferrite,
            kind: None,
            base: None,
            selection: options.selection.clone(),
            rate_limit: options.rate_limit,
            keep_history: None,
            allow_empty: true,
        };
        Box::pin(create(cluster, &options, report)).await.map(drop)
    }
}
