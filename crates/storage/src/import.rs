//! Ingestion: loads sorted pairs into a region without sending them through the Raft log.
//!
//! 1. **Stage.** The client sends the same pairs to every replica that it can reach. A [`Writer`] puts them into a temporary
//!    file.
//! 2. **Pin.** The client calls [`Importer::ingest`] on the leader. The leader has every replica compare its file's checksum and
//!    make the file durable, under a name that contains the region's epoch and the leader's term.
//! 3. **Propose.** If the leader and a majority of the voters succeed, the leader proposes an entry with those names, once and in
//!    that term.
//! 4. **Apply.** A replica loads the files if the epoch is unchanged, syncs, and deletes them. A replica without the files stops
//!    before the entry, and catches up by Raft snapshot.
//!
//! An unchanged epoch means unchanged members, so every quorum has a replica that can apply the entry. An attempt consumes the
//! staged files, so the client stages them again after a failure. [`Importer::sweep`] deletes what failed attempts leave behind.
//!
//! A file normally brings its own timestamps, so its ingestion is a break in history. An *import* is committed at new timestamps
//! instead, and `txn::import` explains how.

mod duplicates;
mod quorum;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId, Ts, runtime};
use bytes::Bytes;
use engine::kv::claims::Target;
use engine::kv::{self, Kv, Range, Reply, view};
use engine::staging::{self, Pin, Staged, Staging, Summary};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use proto::ferrite_raft::{Ingest, PinRequest, StagedFile};
use proto::import_sstpb::SstMeta;
use proto::metapb::{Region, RegionEpoch};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tonic::{Code, Status};
use txn::Key;

pub use self::duplicates::Duplicates;
pub use self::writer::Writer;
use crate::ApiVersion;
use crate::call::{self, Call, OpKind};
use crate::raw::{self, Raw};
use crate::txn::Txn;
use crate::txn::import::Writes;

/// Files that are being written or are staged, per store.
const STAGED_MAX: usize = 16_384;
/// Files that are being written, per store. Each holds a descriptor and a few buffers.
const WRITERS_MAX: usize = 512;
/// A staged file that is not ingested within this time is deleted.
const STAGED_LIFETIME: Duration = Duration::from_secs(3600);
/// The client of an import never uses a file again after a failure.
const IMPORT_LIFETIME: Duration = Duration::from_secs(60);
const IMPORT_TRANSACTIONS_MAX: u64 = 1 << 14;
/// How long a replica waits to reach the leader's epoch, for example after a split.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
const CATCH_UP_POLL: Duration = Duration::from_millis(20);
/// A replica rejects a read at once, but may serve it only after earlier ones.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const UNPIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a file was not staged or ingested.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// With [`OpKind::Read`], nothing was proposed.
    #[error("region is unavailable")]
    Region { act: OpKind, source: kv::Error },
    #[error("invalid import request: {0}")]
    Invalid(&'static str),
    #[error("the file is not staged, or differs from the leader's; stage it again")]
    NotStaged,
    #[error("a transaction uses keys in the range of the import")]
    InUse,
    #[error("store {store} cannot ingest the files: {reason}")]
    Replica { store: StoreId, reason: String },
    #[error("failed to stage the file")]
    File(#[source] io::Error),
    #[error(transparent)]
    Engine(#[from] engine::Error),
    #[error(transparent)]
    Raw(#[from] raw::Error),
    #[error(transparent)]
    Txn(#[from] crate::txn::Error),
}

pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    fn not_proposed(source: kv::Error) -> Error {
        Error::Region {
            act: OpKind::Read,
            source,
        }
    }

    fn of_file(store: StoreId, error: io::Error) -> Error {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Error::not_proposed(kv::Error::DiskFull { store: store.0 })
            }
            _ => Error::File(error),
        }
    }
}

/// The status with which a replica rejects a [`PinRequest`].
impl From<Error> for Status {
    fn from(error: Error) -> Status {
        let is_full = matches!(
            &error,
            Error::Region {
                source: kv::Error::DiskFull { .. },
                ..
            }
        );
        let code = if is_full { Code::ResourceExhausted } else { Code::Aborted };
        Status::new(code, base::log::chain(&error).to_string())
    }
}

/// How ingestion reaches Raft and other stores.
pub trait Replication: Send + Sync {
    /// Calls [`Importer::pin`] on the store that the request names.
    fn pin(&self, request: PinRequest, deadline: MonoTime) -> BoxFuture<'_, std::result::Result<(), Status>>;
    /// Proposes the command, and replies once it is applied on this store.
    fn propose(&self, ctx: &kv::Context, ingest: Ingest, reply: Reply<()>);
}

/// What ingestion runs on.
pub struct Parts {
    pub store: StoreId,
    pub api: ApiVersion,
    pub kv: Arc<dyn Kv>,
    pub engine: Arc<dyn engine::Engine>,
    pub staging: Arc<dyn Staging>,
    pub replication: Arc<dyn Replication>,
    pub raw: Arc<Raw>,
    pub txn: Arc<Txn>,
}

/// Ingestion on one store.
pub struct Importer {
    parts: Parts,
    staged: StagedFiles,
    slots: Arc<Semaphore>,
    writers: Arc<Semaphore>,
    next_file: AtomicU64,
}

/// By region and UUID.
type StagedFiles = Arc<Mutex<BTreeMap<(RegionId, Bytes), Entry>>>;

struct Entry {
    file: Box<dyn Staged>,
    summary: Summary,
    content: Content,
    expires: MonoTime,
    _slot: OwnedSemaphorePermit,
}

/// What a staged file holds.
#[derive(Clone, Copy, Default)]
struct Content {
    has_txn: bool,
    has_raw: bool,
    is_import: bool,
    /// The lowest and the highest commit timestamp, if it has commit records.
    commits: Option<(Ts, Ts)>,
}

/// The leader's copies of the files of one ingestion.
#[derive(Default)]
struct Checked {
    files: Vec<StagedFile>,
    targets: Vec<Target>,
    commits: Option<(Ts, Ts)>,
    /// Set if the only file is an import.
    import: Option<Writes>,
}

impl Importer {
    pub fn new(parts: Parts) -> Importer {
        Importer {
            parts,
            staged: Arc::default(),
            slots: Arc::new(Semaphore::new(STAGED_MAX)),
            writers: Arc::new(Semaphore::new(WRITERS_MAX)),
            next_file: AtomicU64::new(0),
        }
    }

    /// Returns the raw API, whose latches ingestion shares.
    pub fn raw(&self) -> &Raw {
        &self.parts.raw
    }

    /// Starts a staged file with the UUID and region of `meta`. May block.
    pub fn writer(&self, meta: &SstMeta) -> Result<Writer> {
        Writer::new(self, meta)
    }

    /// Ingests staged files into a region that this store leads. Later files overwrite earlier ones.
    ///
    /// Returns the first commit timestamp of an import, and zero for other files.
    pub async fn ingest(&self, call: &Call, metas: &[SstMeta]) -> Result<Ts> {
        let mut call = call.clone();
        call.ctx.replica_read = false;
        let snapshot = call::snapshot(&*self.parts.kv, &call, call.now).await;
        let (region, term) =
            (snapshot.map(|snapshot| (snapshot.region().clone(), snapshot.term()))).map_err(Error::not_proposed)?;
        call.ctx.epoch = region.region_epoch.unwrap_or_default();

        let checked = self.check_files(&region, metas)?;
        let (files, (commit_ts_min, commit_ts_max)) = (checked.files, checked.commits.unwrap_or_default());
        self.parts.txn.check_issued(commit_ts_max).await?;
        let checked_fences = self.parts.txn.check_fences(&call, checked.targets).await;
        call.ctx.checked_fences = checked_fences.map_err(Error::not_proposed)?;
        let ingest = Ingest {
            term,
            first_file: self.next_file.fetch_add(files.len() as u64, Ordering::Relaxed),
            files: files.len() as u32,
            now_seconds: self.parts.txn.expiry_clock().time_at(call.now).seconds(),
            commit_ts_min: commit_ts_min.0,
            commit_ts: 0,
        };
        let mut request = PinRequest {
            region_id: region.id,
            epoch: region.region_epoch,
            ingest: Some(ingest),
            files,
            ..PinRequest::default()
        };
        let result = match self.pin_on_quorum(&region, &request, call.deadline).await {
            Ok(pinned) => self.propose(&call, &region, &pinned, ingest, checked.import).await,
            Err(error) => Err(error),
        };
        if !matches!(result, Ok(_) | Err(Error::Region { act: OpKind::Write, .. })) {
            runtime::reach("ingest_unpinned");
            request.unpin = true;
            // The sweep handles replicas that miss this.
            let deadline = runtime::now() + UNPIN_TIMEOUT;
            let stores = region.peers.iter().map(|peer| StoreId(peer.store_id));
            drop(join_all(stores.map(|store| self.pin_on(store, request.clone(), deadline))).await);
        }
        result
    }

    /// Pins or unpins this store's copies of the files, or confirms an applied index, at the request of the region's leader.
    pub async fn pin(&self, request: PinRequest) -> Result<()> {
        let (store, region) = (self.parts.store, RegionId(request.region_id));
        let (epoch, ingest) = (request.epoch.unwrap_or_default(), request.ingest.unwrap_or_default());
        if request.files.len() != ingest.files as usize {
            return Err(Error::Invalid("the number of files is wrong"));
        }
        if request.applied_index > 0 {
            let applied = self
                .wait_until_applied(region, epoch, request.applied_index, CATCH_UP_TIMEOUT)
                .await;
            return applied.unwrap_or(Err(kv::Error::StaleCommand)).map_err(Error::not_proposed);
        }
        let pins = Pin::all(region, epoch, ingest);
        if request.unpin {
            let staging = self.parts.staging.clone();
            return unblock(move || pins.for_each(|pin| staging.remove(pin))).await;
        }
        // The sweep deletes the files of regions without a replica here, so the replica must exist, durably.
        let give_up = runtime::now() + CATCH_UP_TIMEOUT;
        loop {
            let engine = self.parts.engine.clone();
            match unblock(move || staging::applied_epoch(&*engine.snapshot(), region)).await?? {
                Some(applied) if applied.version >= epoch.version && applied.conf_ver >= epoch.conf_ver => break,
                _ if runtime::now() >= give_up => return Err(Error::not_proposed(kv::Error::NotInitialized { region })),
                _ => runtime::sleep(CATCH_UP_POLL).await,
            }
        }
        self.check_can_apply(region, epoch).await?;
        let (engine, staged) = (self.parts.engine.clone(), self.staged.clone());
        unblock(move || {
            engine.sync()?;
            for (file, pin) in request.files.into_iter().zip(pins) {
                let entry = staged.lock().remove(&(region, file.uuid.clone()));
                let entry = entry
                    .filter(|entry| entry.describe(&file.uuid) == file)
                    .ok_or(Error::NotStaged)?;
                entry.file.pin(pin).map_err(|error| Error::of_file(store, error))?;
            }
            Ok(())
        })
        .await?
    }

    /// Deletes expired staged files and obsolete pinned ones. Call it periodically.
    pub async fn sweep(&self) -> Result<()> {
        let now = runtime::now();
        let expired: Vec<_> = self.staged.lock().extract_if(.., |_, entry| entry.expires <= now).collect();
        let (staging, engine) = (self.parts.staging.clone(), self.parts.engine.clone());
        let sweep = move || {
            drop(expired);
            staging::remove_obsolete(&*staging, &*engine)
        };
        if unblock(sweep).await?? > 0 {
            runtime::reach("ingest_file_swept");
        }
        Ok(())
    }

    /// Fails if this replica waits for a rebuild. It may never reach the entry, so it must not count for the quorum: the leader
    /// could be left with the only copy of the data. Such a replica rejects even a read that needs no index.
    async fn check_can_apply(&self, region: RegionId, epoch: RegionEpoch) -> Result<()> {
        match self.wait_until_applied(region, epoch, 0, PROBE_TIMEOUT).await {
            Some(Err(source @ kv::Error::NotLeader { .. })) => {
                runtime::reach("pin_rejected_until_rebuilt");
                Err(Error::not_proposed(source))
            }
            _ => Ok(()),
        }
    }

    /// Waits until this replica has applied its log up to `index`. Returns `None` after `timeout`.
    async fn wait_until_applied(
        &self,
        region: RegionId,
        epoch: RegionEpoch,
        index: u64,
        timeout: Duration,
    ) -> Option<std::result::Result<(), kv::Error>> {
        let ctx = kv::Context {
            region,
            epoch,
            replica_read: true,
            ..kv::Context::default()
        };
        let (sender, receiver) = oneshot::channel();
        let reply = move |snapshot: std::result::Result<_, _>| drop(sender.send(snapshot.map(drop)));
        self.parts.kv.snapshot_at(&ctx, index, Box::new(reply));
        runtime::timeout_at(runtime::now() + timeout, receiver).await?.ok()
    }

    fn check_files(&self, region: &Region, metas: &[SstMeta]) -> Result<Checked> {
        let staged = self.staged.lock();
        let mut checked = Checked::default();
        let mut seen = BTreeSet::new();
        // Tools list a UUID once per column family, but one file holds all of them.
        for meta in metas.iter().filter(|meta| seen.insert(&meta.uuid)) {
            if meta.region_id != region.id {
                return Err(Error::Invalid("a file was written for another region"));
            }
            if meta.region_epoch != region.region_epoch {
                let current = vec![region.clone()];
                return Err(Error::not_proposed(kv::Error::EpochNotMatch { current }));
            }
            let entry = staged
                .get(&(RegionId(region.id), meta.uuid.clone()))
                .ok_or(Error::NotStaged)?;
            for key in [&entry.summary.first, &entry.summary.last] {
                view::check_key(region, key).map_err(Error::not_proposed)?;
            }
            checked.commits = widen(checked.commits, entry.content.commits);
            checked.targets.extend(entry.targets());
            checked.files.push(entry.describe(&meta.uuid));
            if entry.content.is_import {
                checked.import = Some(entry.writes_of_import()?);
            }
        }
        if checked.import.is_some() && checked.files.len() > 1 {
            return Err(Error::Invalid("an import must be the only file of its ingestion"));
        }
        Ok(checked)
    }

    async fn pin_on(&self, store: StoreId, mut request: PinRequest, deadline: MonoTime) -> Result<()> {
        request.store_id = store.0;
        if store == self.parts.store {
            return self.pin(request).await;
        }
        let Err(status) = self.parts.replication.pin(request, deadline).await else {
            return Ok(());
        };
        if status.code() == Code::ResourceExhausted {
            return Err(Error::not_proposed(kv::Error::DiskFull { store: store.0 }));
        }
        let reason = status.message().to_owned();
        Err(Error::Replica { store, reason })
    }

    async fn propose(
        &self,
        call: &Call,
        region: &Region,
        pinned: &BTreeSet<StoreId>,
        mut ingest: Ingest,
        writes: Option<Writes>,
    ) -> Result<Ts> {
        // A compare-and-swap or the TTL sweep must not act on a value that the files replace.
        let latch = self.parts.raw.latch_region(call).await;
        let latch = latch.ok_or(Error::not_proposed(kv::Error::StaleCommand))?;
        if pinned.len() < region.peers.len() {
            // Earlier ingestions held the latch until they were applied, so this index covers them.
            let snapshot = call::snapshot(&*self.parts.kv, call, runtime::now()).await;
            let applied = snapshot.map_err(Error::not_proposed)?.applied()?;
            let replication = &*self.parts.replication;
            quorum::confirm_caught_up(replication, region, self.parts.store, pinned, applied, call.deadline).await?;
        }
        let mut ctx = call.ctx.clone();
        let (mut import, mut stamp) = (None, None);
        if let Some(writes) = writes {
            let begun = self.parts.txn.begin_import(call, writes).await?;
            ingest.commit_ts = import.insert(begun.ok_or(Error::InUse)?).commit_ts.0;
        } else if let Some(stamper) = self.parts.txn.stamper() {
            stamp = Some(stamper.stamp(&mut ctx, call.deadline).await.map_err(Error::not_proposed)?);
        }
        let (sender, receiver) = oneshot::channel();
        let (raw, region) = (self.parts.raw.clone(), call.ctx.region);
        let reply = move |result| {
            raw.forget_forecast(region);
            drop((import, sender.send(result), latch, stamp));
        };
        self.parts.replication.propose(&ctx, ingest, Box::new(reply));
        match call::await_reply(call, receiver).await.unwrap_or_else(Err) {
            Ok(()) => Ok(Ts(ingest.commit_ts)),
            Err(source @ kv::Error::Busy { .. }) => Err(Error::not_proposed(source)),
            Err(source) => Err(Error::Region {
                act: OpKind::Write,
                source,
            }),
        }
    }
}

impl Entry {
    fn describe(&self, uuid: &Bytes) -> StagedFile {
        StagedFile {
            uuid: uuid.clone(),
            bytes: self.summary.file_bytes,
            checksum: self.summary.checksum,
        }
    }

    fn writes_of_import(&self) -> Result<Writes> {
        let is_valid = |(min, max): &(Ts, Ts)| !self.content.has_raw && max.0 - min.0 < IMPORT_TRANSACTIONS_MAX;
        let invalid = Error::Invalid("an import must have only transactional keys, within 16384 consecutive timestamps");
        let (min, max) = self.content.commits.filter(is_valid).ok_or(invalid)?;
        let key = |versioned: &Bytes| Key::from_encoded(versioned.slice(..versioned.len() - size_of::<Ts>()));
        Ok(Writes {
            first_key: key(&self.summary.first),
            last_key: key(&self.summary.last),
            first_start_ts: min,
            transactions: (max.0 - min.0 + 1) as u32,
        })
    }

    /// Returns the ranges that the file writes.
    fn targets(&self) -> Vec<Target> {
        let range = Range::new(&self.summary.first, &Range::key(self.summary.last.clone()).end);
        let kinds = [self.content.has_txn.then_some(false), self.content.has_raw.then_some(true)];
        let target = |raw| Target {
            raw,
            range: range.clone(),
        };
        kinds.into_iter().flatten().map(target).collect()
    }
}

/// Returns the lowest and the highest timestamp of two such pairs.
fn widen(known: Option<(Ts, Ts)>, more: Option<(Ts, Ts)>) -> Option<(Ts, Ts)> {
    let both = known.into_iter().chain(more);
    both.reduce(|(min, max), (other_min, other_max)| (min.min(other_min), max.max(other_max)))
}

/// Runs a job that may block, such as the methods of [`Writer`], off the network threads.
pub async fn unblock<T: Send + 'static>(job: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    runtime::unblock(job).await.ok_or(Error::not_proposed(kv::Error::Shutdown))
}
