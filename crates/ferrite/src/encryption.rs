//! Encryption at rest in a running process: opens the keyrings, rotates their keys, and retires the old ones.
//!
//! A PD member replaces its two files at its next write after a rotation, and retires its keys itself. For a store, the task of
//! [`Part::maintain`] moves the logs and the manifest to the current key. SSTs follow as they are compacted, which starts
//! at once for those in plain text.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::Context;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use base::{ByteSize, MonoTime, WallTime};
use crypto::{EncryptionConfig, KeyId, KeySource, Keyring, MasterKeys, Report, Usage};
use engine::Engine;
use engine::disk::Disk;
use engine::staging::DirStaging;
use parking_lot::Mutex;
use prometheus::IntGauge;
use raftstore::log::{EngineLog, RaftLog};
use raftstore::snapshot::FileSnapshots;
use tokio::task::spawn_blocking;
use tracing::{error, info, warn};

use crate::config::Role;
use crate::status::Status;

const TICK: Duration = Duration::from_secs(1);
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(10);
/// How often a key file is read again, and a command that has failed is repeated.
pub const VERIFY_INTERVAL: Duration = Duration::from_secs(10);
/// Longer, because a KMS may audit or bill each request.
pub const VERIFY_COMMAND_INTERVAL: Duration = Duration::from_secs(10 * 60);

static KEY_LOST: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_encryption_master_key_lost",
        "1 while the configured master key cannot be loaded or does not open the data, so that a restart would fail.",
    )
});

/// The master keys of a process, and the keyrings that they have opened.
pub struct Encryption {
    /// Held while a master key is loaded or changed.
    state: Mutex<Opened>,
}

struct Opened {
    masters: MasterKeys,
    keyrings: BTreeMap<PathBuf, Keyring>,
    /// What the next start would use. It differs from that of `masters` after a failed reload.
    next_config: EncryptionConfig,
    /// When `next_config` was last tried. `None` if a reload may have changed the outcome.
    verified: Option<MonoTime>,
}

/// The encrypted files of a store or a PD member.
#[derive(Clone)]
pub struct Part {
    pub dir: PathBuf,
    pub keyring: Keyring,
    /// `None` for a PD member.
    pub store: Option<StoreFiles>,
}

#[derive(Clone)]
pub struct StoreFiles {
    pub disk: Disk,
    /// `server.disk-reserve`.
    pub keep_free: ByteSize,
    pub engine: Arc<dyn Engine>,
    pub log: Arc<EngineLog>,
    pub snapshots: Arc<FileSnapshots>,
    pub staging: Arc<DirStaging>,
}

/// All methods block.
impl Encryption {
    /// Loads no key yet.
    pub fn new(config: &EncryptionConfig) -> Encryption {
        let state = Mutex::new(Opened {
            masters: MasterKeys::new(config),
            keyrings: BTreeMap::new(),
            next_config: config.clone(),
            verified: Some(MonoTime::now()),
        });
        Encryption { state }
    }

    /// Fails unless the configured keys open the parts of `data_dir` that `role` uses. Changes nothing.
    pub fn check(&self, data_dir: &Path, role: Role) -> anyhow::Result<()> {
        let (masters, store, pd) = (&self.state.lock().masters, data_dir.join("store"), data_dir.join("pd"));
        let check = |dir, is_encrypted| match Keyring::check(dir, masters, is_encrypted) {
            // Opening the data directory explains better why it is inaccessible.
            Err(crypto::Error::Io { .. }) => Ok(()),
            outcome => outcome,
        };
        if role.has_store() {
            check(&store, engine::is_encrypted(&store.join("engine")))?;
        }
        if role.has_pd() {
            check(&pd, pd::log::file::is_encrypted(&pd))?;
        }
        if masters.config().is_on()
            && let Some(copy) = plain_copy(data_dir)
        {
            anyhow::bail!(
                "{} has old data in plain text; delete it before you turn encryption on",
                copy.display()
            );
        }
        Ok(())
    }

    /// Reads the keys in `dir` to inspect its data. Changes nothing, and `dir` need not exist.
    pub fn peek(&self, dir: &Path, is_encrypted: bool) -> crypto::Result<Keyring> {
        Keyring::peek(dir, &self.state.lock().masters, is_encrypted)
    }

    /// Opens the keyring of the store in `dir`, which must exist. It replaces the one from an earlier call.
    pub fn open_store(&self, dir: &Path) -> crypto::Result<Keyring> {
        self.open(dir, engine::is_encrypted(&dir.join("engine")))
    }

    /// As [`Encryption::open_store`], for a PD member.
    pub fn open_pd(&self, dir: &Path) -> crypto::Result<Keyring> {
        self.open(dir, pd::log::file::is_encrypted(dir))
    }

    /// Reads the master key again, and changes every keyring to it. An error changes nothing.
    pub fn reload(&self, config: &EncryptionConfig) -> crypto::Result<()> {
        let mut state = self.state.lock();
        state.next_config.clone_from(config);
        state.reload(config)
    }

    /// As [`Encryption::reload`] with the configuration in effect, and gives `keyring` a new data key.
    fn rotate(&self, keyring: &Keyring) -> crypto::Result<()> {
        // Without the lock, this could undo a concurrent change of the configuration.
        let mut state = self.state.lock();
        let (config, epoch) = (state.masters.config().clone(), keyring.epoch());
        state.reload(&config)?;
        if keyring.epoch() == epoch {
            keyring.rotate(WallTime::now())?;
        }
        Ok(())
    }

    /// Repeats a change of the master key that could not be written, as on a full disk. Loads no key, and waits for none.
    fn finish_change(&self, part: &Part) -> crypto::Result<()> {
        let state = self.state.try_lock();
        state.map_or(Ok(()), |state| change_master(&part.dir, &part.keyring, &state.masters))
    }

    /// Checks from time to time that the node could start again. While it runs, a new master key can still save its data.
    fn maybe_verify(&self) {
        let Some(mut state) = self.state.try_lock() else { return };
        let was_lost = KEY_LOST.get() > 0;
        if !state.is_verification_due(was_lost) {
            return;
        }
        let outcome = state.verify();
        state.verified = Some(MonoTime::now());
        KEY_LOST.set(outcome.is_err().into());
        match outcome {
            Err(error) if !was_lost => error!(%error, "the node cannot start again: restore its master key, or set a new one"),
            Ok(()) if was_lost => info!("the master key is available again"),
            _ => {}
        }
    }

    fn open(&self, dir: &Path, is_encrypted: bool) -> crypto::Result<Keyring> {
        let state = &mut *self.state.lock();
        let keyring = Keyring::open(dir, &state.masters, is_encrypted, WallTime::now())?;
        state.keyrings.insert(dir.to_owned(), keyring.clone());
        Ok(keyring)
    }
}

impl Opened {
    fn reload(&mut self, config: &EncryptionConfig) -> crypto::Result<()> {
        let masters = MasterKeys::new(config);
        self.verified = None;
        for (dir, keyring) in &self.keyrings {
            match change_master(dir, keyring, &masters) {
                // Another keyring may have changed already, so this one must follow.
                Err(error @ crypto::Error::Io { .. }) => {
                    warn!(error = %base::log::chain(&error), "failed to change the master key: retrying later");
                }
                outcome => outcome?,
            }
        }
        self.masters = masters;
        self.verified = (KEY_LOST.get() == 0).then(MonoTime::now);
        Ok(())
    }

    fn is_verification_due(&self, is_lost: bool) -> bool {
        let source = &self.next_config.master_key;
        let Some(verified) = self.verified else {
            // The operator who has asked for the reload can answer a prompt, but a pipe would block.
            return source.can_be_polled() || matches!(source, KeySource::Command { .. });
        };
        let interval = match source {
            KeySource::Command { .. } if !is_lost => VERIFY_COMMAND_INTERVAL,
            _ => VERIFY_INTERVAL,
        };
        MonoTime::now().since(verified) >= interval && source.can_be_polled()
    }

    /// Loads the master key as the next start would. Changes nothing.
    fn verify(&self) -> crypto::Result<()> {
        let masters = MasterKeys::new(&self.next_config);
        for (dir, _) in self.keyrings.iter().filter(|(_, keyring)| keyring.has_secrets()) {
            match Keyring::peek(dir, &masters, true) {
                // This is a fault of the disk, or a lack of descriptors.
                Ok(_) | Err(crypto::Error::Io { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Returns a directory that a conversion or a move has left beside a part that is not encrypted yet.
fn plain_copy(data_dir: &Path) -> Option<PathBuf> {
    let original = Some(data_dir.join("store/engine.rocksdb"));
    let original = original.filter(|dir| dir.exists() && !engine::is_encrypted(&data_dir.join("store/engine")));
    let entries = std::fs::read_dir(data_dir).into_iter().flatten().flatten();
    let mut moved = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("pd.before-move"));
    let is_plain = |dir: &Path| !pd::log::file::is_encrypted(dir);
    original.or_else(|| moved.find_map(|entry| Some(entry.path()).filter(|dir| is_plain(dir) && is_plain(&data_dir.join("pd")))))
}

fn change_master(dir: &Path, keyring: &Keyring, masters: &MasterKeys) -> crypto::Result<()> {
    if keyring.maybe_change_master(masters, WallTime::now())? {
        info!(target: "audit", dir = %dir.display(), "changed the master key");
    }
    Ok(())
}

impl Part {
    /// Shows this part on the dashboard, and returns the routes for its port.
    pub fn register(&self, address: &str, status: &Arc<Status>) -> Router {
        let part = self.clone();
        (status.agent).add_encryption(address, move || part.report().unwrap_or_default());
        let routes = Router::new().route(dashboard::ENCRYPTION_PATH, get(show).post(rotate));
        routes.with_state((self.clone(), status.clone()))
    }

    /// Rotates the data key by age, and retires old ones. Runs until aborted.
    pub async fn maintain(self, status: Arc<Status>) {
        if !self.keyring.exists() {
            return;
        }
        loop {
            let period = status.config().borrow().security.encryption.data_key_rotation_period;
            let (part, encryption) = (self.clone(), status.encryption.clone());
            let Ok(outcome) = spawn_blocking(move || part.tick(&encryption, period.0)).await else {
                return;
            };
            if let Err(error) = &outcome {
                let error = base::log::chain(error.as_ref()).to_string();
                warn!(dir = %self.dir.display(), error, "failed to rotate or retire a key: retrying later");
            }
            tokio::time::sleep(if outcome.is_ok() { TICK } else { PAUSE_AFTER_ERROR }).await;
        }
    }

    fn tick(&self, encryption: &Encryption, period: Duration) -> anyhow::Result<()> {
        encryption.maybe_verify();
        encryption.finish_change(self)?;
        self.keyring.maybe_rotate(period, WallTime::now())?;
        let is_settled = self.keyring.ids().len() == 1 && self.keyring.has_secrets();
        let Some(store) = self.store.as_ref().filter(|_| !is_settled && self.keyring.exists()) else {
            return Ok(());
        };
        store.engine.reseal()?;
        if let Some(bytes) = store.log.bytes_to_reseal() {
            let _space = (store.disk.reserve(bytes, store.keep_free.0)).context("reserve space to rewrite the Raft log")?;
            store.log.reseal()?;
        }
        self.keyring.retire(|| self.usage(), || store.sync_deletions(&self.dir))?;
        if !self.keyring.has_secrets() {
            // This returns the engine to an unencrypted format.
            store.engine.reseal()?;
            self.keyring.maybe_delete()?;
        }
        Ok(())
    }

    fn usage(&self) -> anyhow::Result<Usage> {
        let Some(store) = &self.store else {
            return Ok(pd::log::file::key_usage(&self.dir));
        };
        let mut usage = store.engine.key_usage();
        usage.merge(&store.log.key_usage());
        usage.merge(&store.snapshots.key_usage().context("read the Raft snapshots")?);
        usage.merge(&store.staging.key_usage().context("read the files to ingest")?);
        Ok(usage)
    }

    fn report(&self) -> anyhow::Result<Report> {
        let usage = match &self.store {
            // A store without encryption opens no files for this.
            Some(store) if !self.keyring.exists() => {
                let mut usage = Usage::default();
                usage.add(KeyId::PLAIN, store.engine.disk_bytes() + store.log.disk_bytes());
                usage
            }
            _ => self.usage()?,
        };
        Ok(self.keyring.report(&usage))
    }
}

impl StoreFiles {
    /// Keeps a power cut from bringing back a file whose key is about to be retired. It also fails if the engine has stopped,
    /// because it is then unknown which manifest is on disk.
    fn sync_deletions(&self, dir: &Path) -> anyhow::Result<()> {
        self.engine.sync()?;
        for path in ["snapshots", "ingest"].map(|name| dir.join(name)) {
            (File::open(&path).and_then(|dir| dir.sync_all())).with_context(|| format!("sync {}", path.display()))?;
        }
        Ok(())
    }
}

type Response = Result<Json<Report>, (StatusCode, String)>;

async fn show(State((part, _)): State<(Part, Arc<Status>)>) -> Response {
    respond(move || part.report()).await
}

async fn rotate(State((part, status)): State<(Part, Arc<Status>)>) -> Response {
    if part.keyring.current().is_plain() {
        let reason = "encryption is off; set security.encryption.master-key and restart the node\n";
        return Err((StatusCode::CONFLICT, reason.to_owned()));
    }
    respond(move || {
        status.encryption.rotate(&part.keyring)?;
        part.report()
    })
    .await
}

async fn respond(work: impl FnOnce() -> anyhow::Result<Report> + Send + 'static) -> Response {
    let outcome = spawn_blocking(work).await.unwrap_or_else(|error| Err(error.into()));
    (outcome.map(Json)).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}\n")))
}
