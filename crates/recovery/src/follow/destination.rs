//! [`Destination`]: creates the log that a follower writes, checks that it still exists, and keeps its clock and its
//! timeline current.

use std::cell::{Cell, RefCell};

use backup::directory::Directory;
use backup::log::{self, Log, Track, clock, newest};
use backup::ownership::Branch;
use backup::summary::{BR_INDEX, MANIFEST, STARTED};
use backup::{Coverage, Error, Location, Result, random_id};
use base::{ClockMap, MonoTime, Ts, runtime};
use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::{LogHeader, LogIdentity};
use proto::keyspacepb::KeyspaceMeta;
use tokio::sync::{Mutex, Semaphore};

use crate::Cluster;
use crate::follower::PD_TIMEOUT;
use crate::owner::Owner;
use crate::tenants::Timeline;

/// The pause after reading a cluster without events is this multiple of the time that the read has taken.
const READ_PAUSE_FACTOR: u32 = 10;

pub struct Destination<'a> {
    cluster: &'a Cluster,
    /// The directory of the backups.
    pub parent: Directory,
    /// The directory of the log.
    directory: Directory,
    pub header: LogHeader,
    pub backups: backup::catalog::Cache,
    branch: Cell<Branch>,
    clock: RefCell<ClockMap>,
    is_clock_stored: Cell<bool>,
    /// One permit, so that the newest file has the newest jumps.
    clock_writer: Semaphore,
    /// Absent until the log's own has been read.
    tenants: Mutex<Option<Followed>>,
}

struct Followed {
    timeline: Timeline,
    /// The [`Timeline::changes`] that the log has.
    stored: u64,
    /// A cluster without events sends all tenants each time, so it is read less often between two segments.
    read_after: MonoTime,
}

impl<'a> Destination<'a> {
    pub fn new(cluster: &'a Cluster, location: &Location, header: LogHeader) -> Result<Destination<'a>> {
        let parent = Directory::open(location.clone())?;
        Ok(Destination {
            cluster,
            directory: parent.join(log::DIRECTORY)?,
            parent,
            header,
            backups: Default::default(),
            branch: Cell::default(),
            clock: RefCell::default(),
            is_clock_stored: Cell::new(false),
            clock_writer: Semaphore::new(1),
            tenants: Mutex::default(),
        })
    }

    /// Fails if the location is unusable, and changes nothing. Returns the ID of its log, if it has one. The ID may be empty.
    pub async fn inspect(&self) -> Result<Option<String>> {
        match self.check_header().await {
            Ok(()) => log::read_id(&self.directory).await.map(Some),
            // A stray backup beside an existing log must not keep its follower from resuming.
            Err(Error::Missing { .. }) => {
                let files = self.parent.list().await?.files;
                if [MANIFEST, STARTED, BR_INDEX, log::HEADER]
                    .iter()
                    .any(|name| files.contains_key(*name))
                {
                    return Err(self.unusable("it is a backup or a log; pass the directory that contains it".into()));
                }
                self.check_no_later_backup().await.map(|()| None)
            }
            Err(error) => Err(error),
        }
    }

    /// Creates what the log lacks of its header, its owner, its clock and its identity, in that order. Returns its ID.
    pub async fn prepare(&self) -> Result<(String, Owner<'a>)> {
        let directory = &self.directory;
        if !directory.exists(log::HEADER).await? {
            Owner::open(self.cluster, &self.parent).await?;
            directory.create_message(log::HEADER, &self.header).await?;
        }
        self.check_header().await?;
        let (_, marker) = directory.read(log::HEADER).await?;
        self.cluster.check_access(&directory.location, &marker).await?;
        let owner = Owner::open(self.cluster, &self.parent).await?;
        owner.confirm().await?;
        self.branch.set(owner.branch());

        self.tenants.lock().await.take();
        let has_identity = directory.exists(log::IDENTITY).await?;
        match clock::read(directory, owner.term()).await {
            Ok(stored) => {
                self.clock.replace(stored);
                // A later branch may only have inherited it.
                self.is_clock_stored.set(has_identity && owner.branch() == Branch::default());
            }
            Err(error) if error.is_bad_backup() => self.is_clock_stored.set(false),
            Err(error) => return Err(error),
        }
        self.store_clock(&self.cluster.pd().clock_map().await?).await?;
        if !has_identity {
            self.check_no_later_backup().await?;
            match directory
                .create_message(log::IDENTITY, &LogIdentity { id: random_id() })
                .await
            {
                // Another follower was faster. The leases decide which one continues.
                Err(Error::Exists { .. }) => {}
                created => created?,
            }
        }
        Ok((log::read_id(directory).await?, owner))
    }

    pub async fn open(&self) -> Result<Log> {
        let log = Log::open(&self.parent)
            .await?
            .ok_or_else(|| self.lost("it has disappeared"))?;
        if log.clock_error.is_some() {
            self.is_clock_stored.set(false);
        }
        Ok(log)
    }

    /// Fails unless the location has a log with this header. Another follower may have created its own there.
    pub async fn confirm_header(&self) -> Result<()> {
        match self.check_header().await {
            Err(Error::Missing { .. }) => Err(self.lost("it has disappeared")),
            checked => checked,
        }
    }

    /// Fails unless the track has these files. After a remount or a rollback, writes would still succeed and look healthy.
    pub async fn confirm_files(&self, track: &Track, files: &[String]) -> Result<()> {
        let checks = stream::iter(files).map(async |file| {
            let exists = track.directory.exists(file).await?;
            exists.then_some(()).ok_or_else(|| self.lost("its latest files are missing"))
        });
        checks.buffer_unordered(log::REQUESTS_AT_ONCE).try_collect().await
    }

    /// Stores the jumps up to now. If PD does not respond, a later call does.
    pub async fn update_clock(&self) -> Result<()> {
        let _turn = self.clock_writer.acquire().await;
        match runtime::timeout(PD_TIMEOUT, self.cluster.pd().clock_map()).await {
            Ok(Ok(of_pd)) => self.store_clock(&of_pd).await,
            _ => Ok(()),
        }
    }

    /// Reads the changes of keyspaces, grants and quotas, unless those up to `ts` are known. Returns the timestamp up to which
    /// they are known, which is earlier if PD does not respond. The log must confirm no later one.
    pub async fn read_tenants(&self, ts: Ts) -> Result<Ts> {
        let mut tenants = self.tenants.lock().await;
        let followed = match &mut *tenants {
            Some(followed) => followed,
            None => tenants.insert(self.load_tenants().await?),
        };
        let started = runtime::now();
        if followed.timeline.read_ts() < ts && (started >= followed.read_after || ts == Ts::MAX) {
            let _either_way = runtime::timeout(PD_TIMEOUT, followed.timeline.refresh(self.cluster)).await;
            if !followed.timeline.has_events() {
                followed.read_after = runtime::now() + (runtime::now().since(started) * READ_PAUSE_FACTOR).min(PD_TIMEOUT);
            }
        }
        Ok(followed.timeline.read_ts())
    }

    /// Stores the timeline if it has changed. If the cluster records no events, returns the keyspaces for the next segment.
    ///
    /// A change raises `changed_until`, because it belongs in the lasting segments like a write.
    pub async fn update_tenants(&self, changed_until: &Cell<Ts>) -> Result<Option<Vec<KeyspaceMeta>>> {
        self.read_tenants(Ts::MAX).await?;
        let mut tenants = self.tenants.lock().await;
        let Some(Followed { timeline, stored, .. }) = tenants.as_mut().filter(|followed| followed.timeline.changes() > 0) else {
            return Ok(None);
        };
        if *stored != timeline.changes() {
            // The name has the time before the read, so that a follower which was paused cannot replace newer grants.
            let prefix = self.branch.get().prefix(log::TENANTS);
            newest::write(&self.directory, &prefix, &timeline.to_record(), timeline.read_ts()).await?;
            if std::mem::replace(stored, timeline.changes()) > 0 {
                changed_until.set(changed_until.get().max(timeline.read_ts()));
            }
        }
        Ok((!timeline.has_events()).then(|| timeline.latest().keyspaces.clone()))
    }

    /// Returns true if the log has all changes of the timeline that were read.
    pub async fn has_stored_tenants(&self) -> bool {
        let tenants = self.tenants.lock().await;
        tenants
            .as_ref()
            .is_some_and(|followed| followed.stored == followed.timeline.changes())
    }

    async fn load_tenants(&self) -> Result<Followed> {
        let stored = match newest::read(&self.directory, &self.branch.get().prefix(log::TENANTS)).await {
            Err(error) if error.is_bad_backup() => None,
            read => read?,
        };
        Ok(Followed {
            timeline: Timeline::of_log(stored.unwrap_or_default(), &self.header.spans),
            stored: 0,
            read_after: MonoTime::default(),
        })
    }

    /// Formats a timestamp as a time on the source's clock.
    pub fn time(&self, ts: Ts) -> String {
        log::time(&self.clock.borrow(), ts)
    }

    pub fn lost(&self, reason: &'static str) -> Error {
        let location = self.directory.location.to_string();
        Error::LogLost { location, reason }
    }

    async fn store_clock(&self, of_pd: &ClockMap) -> Result<()> {
        let merged = clock::merge(&self.clock.borrow(), of_pd);
        let is_current = self.is_clock_stored.get() && merged == *self.clock.borrow();
        if !is_current {
            let now = self.cluster.pd().timestamp().await?;
            clock::write(&self.directory, self.branch.get(), &merged, now).await?;
            self.clock.replace(merged);
            self.is_clock_stored.set(true);
        }
        Ok(())
    }

    async fn check_header(&self) -> Result<()> {
        let (existing, _) = self.directory.read_message::<LogHeader>(log::HEADER).await?;
        if existing.cluster_id != self.header.cluster_id {
            let id = existing.cluster_id;
            return Err(self.unusable(format!("its log follows cluster {id}; choose a new location")));
        }
        if existing != self.header {
            let data = Vec::from_iter(existing.spans.iter().map(log::track_name)).join(" and ");
            let keys = Coverage::of(self.cluster.api, &existing.spans);
            return Err(self.unusable(format!(
                "its log follows the {data} data of {keys}; select the same, or choose a new location"
            )));
        }
        Ok(())
    }

    /// A copy of the cluster may take backups here until the directory has an owner. If its timestamps are ahead, a new log would
    /// pass such a snapshot and use it as a base. Once there is an owner, every backup of a copy that can still finish is listed.
    async fn check_no_later_backup(&self) -> Result<()> {
        let backups = self.backups.list(&self.parent.location).await?;
        let now = self.cluster.timestamp().await?;
        for entry in backups.into_iter().filter(|entry| !entry.is_foreign) {
            match (entry.header, entry.summary) {
                (Some(header), _) if header.cluster_id == self.header.cluster_id && header.snapshot_ts > now.0 => {
                    return Err(self.unusable(format!(
                        "{} is a backup of another copy of this cluster, with later timestamps; move it, or choose a new location",
                        entry.location
                    )));
                }
                (None, Err(error)) if error.is_inconclusive() && !error.is_denied() => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    fn unusable(&self, reason: String) -> Error {
        let location = self.parent.location.to_string();
        Error::CannotFollow { location, reason }
    }
}
