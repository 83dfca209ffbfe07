//! A store's part in backups and restores: it writes the regions that it leads to files, and stages files for ingestion.

mod br;
mod checksum;
mod downloads;
mod export;
mod journals;
mod pace;
mod paths;
mod replay;
mod restore;
mod runs;
mod service;
mod source;
mod speed_limit;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::{ByteSize, ClusterId, RegionId, StoreId, WallTime, runtime};
use engine::Cf;
use engine::kv::{self, Kv, RegionSnapshot, view};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use proto::backup::StorageBackend;
use proto::errorpb;
use proto::ferrite_backup::{Family, RegionSpan, Span};
use proto::metapb::Region;
use storage::ApiVersion;
use storage::call::{Call, OpKind};
use storage::error::{UNDETERMINED, WireError, of_region};
use storage::feed::Feeds;
use storage::import::{self, Importer};
use storage::txn::Txn;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::blocking::unblock;
use crate::directory::Directory;
use crate::location::Clients;
use crate::{BackupConfig, Error, Location, span};

/// Requests that run or wait for a thread. More are rejected as busy.
const REQUESTS_MAX: usize = 4096;
/// For taking a snapshot or deleting a range.
const REGION_TIMEOUT: Duration = Duration::from_secs(20);

/// Asks PD for the address of a store.
pub type StoreAddress = Box<dyn Fn(StoreId) -> BoxFuture<'static, Result<String, String>> + Send + Sync>;

/// What the service runs on.
pub struct Parts {
    pub config: BackupConfig,
    /// Only this machine can connect to the store.
    pub is_loopback: bool,
    pub cluster: ClusterId,
    pub api: ApiVersion,
    pub kv: Arc<dyn Kv>,
    pub txn: Arc<Txn>,
    pub importer: Arc<Importer>,
    pub feeds: Arc<Feeds>,
    pub led_regions: Box<dyn Fn() -> Vec<Arc<Region>> + Send + Sync>,
    /// Measures the free disk space, including the reserve. May block.
    pub free_space: Box<dyn Fn() -> std::io::Result<ByteSize> + Send + Sync>,
    pub disk_reserve: ByteSize,
    pub entry_max: ByteSize,
    /// The limit on the downloaded files that are kept for reuse.
    pub download_cache: ByteSize,
    /// For temporary files, on the disk that `free_space` measures.
    pub scratch_dir: PathBuf,
    pub dialer: tls::Dialer,
    pub store_address: StoreAddress,
    /// Returns true if the cluster's data may leave it only encrypted.
    pub requires_encryption: Box<dyn Fn() -> bool + Send + Sync>,
}

/// Serves `ferrite ctl` and BR. Cheap to clone.
#[derive(Clone)]
pub struct BackupService {
    parts: Arc<Parts>,
    requests: Arc<Semaphore>,
    threads: Arc<Semaphore>,
    pacer: Arc<pace::Pacer>,
    /// The current value of `backup.rate-limit`.
    default_rate: Arc<AtomicU64>,
    speed_limit: Arc<speed_limit::SpeedLimit>,
    downloads: Arc<downloads::Downloads>,
    clients: Arc<Clients>,
    runs: Arc<runs::Runs>,
    holds: Arc<Mutex<journals::Holds>>,
    started: WallTime,
}

/// The right to use one thread and to hold one file in memory.
struct Slot(Arc<[OwnedSemaphorePermit; 2]>);

/// Region errors and locks can be retried.
type Served<T> = Result<T, WireError>;

impl BackupService {
    pub fn new(parts: Parts) -> BackupService {
        BackupService {
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            threads: Arc::new(Semaphore::new(parts.config.threads)),
            pacer: Arc::default(),
            default_rate: Arc::new(parts.config.rate_limit.0.into()),
            speed_limit: Arc::default(),
            downloads: Arc::new(downloads::Downloads::new(parts.download_cache)),
            clients: Arc::default(),
            runs: Arc::default(),
            holds: Arc::new(Mutex::new(journals::Holds::new(runtime::now()))),
            started: runtime::wall(),
            parts: Arc::new(parts),
        }
    }

    /// Changes `backup.rate-limit`. It applies from the next file on.
    pub fn set_rate_limit(&self, rate: ByteSize) {
        self.default_rate.store(rate.0, Ordering::Relaxed);
    }

    fn rate_limit(&self) -> u64 {
        self.default_rate.load(Ordering::Relaxed)
    }

    async fn slot(&self) -> Served<Slot> {
        let busy = |_| {
            region_error(kv::Error::Busy {
                reason: "too many backup requests are waiting",
            })
        };
        let request = self.requests.clone().try_acquire_owned().map_err(busy)?;
        let thread = self
            .threads
            .clone()
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        Ok(Slot(Arc::new([request, thread])))
    }

    /// Opens a location to access the file `name`. All access to storage starts here.
    async fn open(&self, slot: &Slot, storage: Option<StorageBackend>, name: &str) -> Result<Directory, Error> {
        let (location, name, parts) = (Location::from_wire(storage)?, name.to_owned(), self.parts.clone());
        let clients = self.clients.clone();
        slot.run(move || {
            if let Some(directory) = location.local_path() {
                paths::check(&parts.config.local_dir, parts.is_loopback, directory, &name)?;
            }
            Directory::open_with(location, &clients)
        })
        .await
    }

    fn begin(&self, target: RegionSpan) -> Served<(Call, Span)> {
        self.check_cluster(target.cluster_id)?;
        Ok((self.call(&target), valid_span(target.span)?))
    }

    fn check_cluster(&self, id: u64) -> Served<()> {
        if id != self.parts.cluster.0 {
            return Err(WireError::Text(format!("this store is not in cluster {id}")));
        }
        Ok(())
    }

    fn call(&self, target: &RegionSpan) -> Call {
        let now = runtime::now();
        Call {
            ctx: kv::Context {
                region: RegionId(target.region_id),
                epoch: target.epoch.unwrap_or_default(),
                fence_token: target.fence_token,
                reads_recovery_point: target.reads_recovery_point,
                ..kv::Context::default()
            },
            version: storage::raw::api::wire_version(self.parts.api).into(),
            stale: false,
            now,
            wall: self.parts.txn.expiry_clock().time_at(now),
            deadline: now + REGION_TIMEOUT,
        }
    }
}

impl Slot {
    /// The slot stays taken until `work` returns, even if the request is cancelled.
    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let permits = self.0.clone();
        unblock(move || (work(), permits)).await.0
    }
}

impl From<Error> for WireError {
    fn from(error: Error) -> WireError {
        tracing::warn!(%error, "backup or restore request failed");
        let message = error.to_string();
        match error {
            Error::Run(_) => WireError::Region(Box::new(errorpb::Error {
                message,
                ..errorpb::Error::default()
            })),
            _ => WireError::Text(message),
        }
    }
}

fn valid_span(span: Option<Span>) -> Served<Span> {
    span.filter(|span| Family::try_from(span.family).is_ok() && span::is_before(&span.start, &span.end))
        .ok_or_else(|| WireError::Text("the request has no valid key range".into()))
}

/// A snapshot reads keys outside its region as absent, which would silently drop them.
fn check_within(snapshot: &dyn RegionSnapshot, span: &Span) -> Served<()> {
    let region = snapshot.region();
    view::check_key(region, &span.start).map_err(region_error)?;
    match span::after(span, &region.end_key) {
        Some(outside) => view::check_key(region, &outside.start).map_err(region_error),
        None => Ok(()),
    }
}

fn raw_cf(family: Family) -> Option<Cf> {
    match family {
        Family::Txn => None,
        Family::RawDefault => Some(Cf::RawDefault),
        Family::RawLock => Some(Cf::RawLock),
        Family::RawWrite => Some(Cf::RawWrite),
    }
}

/// Every request here can be repeated, like a read.
fn region_error(error: kv::Error) -> WireError {
    of_region(error, OpKind::Read)
}

fn read_error(error: impl Into<txn::Error>) -> WireError {
    storage::txn::Error::Txn(error.into()).into()
}

fn raw_error(error: storage::raw::Error) -> WireError {
    match error {
        storage::raw::Error::Region { source, .. } => region_error(source),
        other => import_error(other.into()),
    }
}

fn import_error(error: import::Error) -> WireError {
    match error {
        import::Error::Region { source, .. } => region_error(source),
        error => WireError::Text(base::log::chain(&error).to_string()),
    }
}

fn describe(error: &WireError) -> String {
    match error {
        WireError::Region(error) => error.message.clone(),
        WireError::Key(error) if error.locked.is_some() => "a key is locked".to_owned(),
        WireError::Key(error) => error.abort.clone(),
        WireError::Text(text) => text.clone(),
        WireError::Undetermined => UNDETERMINED.to_owned(),
    }
}
