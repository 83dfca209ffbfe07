//! `offline`: works on the data directory of a stopped store. It shows, checks and compares regions. It also recovers regions
//! that have permanently lost a majority of their voters ([`raftstore::unsafe_recovery`]), and recovers PD ([`pd::recovery`]).

mod convert;
mod found;
mod keys;
mod member;
pub(super) mod recover;
mod report;
mod rollback;
mod show;

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use base::{ByteSize, ClusterId, RegionId, StoreId};
use engine::Engine;
use engine::staging::DirStaging;
use kv_server::disk::data_dir::{self, DataDir};
use kv_server::disk::migrate::Staged;
use raftstore::log::{EngineLog, RaftLog};
use raftstore::offline::{self, Facts};
use raftstore::snapshot::FileSnapshots;
use raftstore::store;
use serde_json::{Value, json};

use self::keys::Keys;
use super::output::Output;
use super::text::Form;

const EXAMPLES: &str = "\
Examples:
  ferrite ctl offline regions store-1                     list the regions in ./store-1
  ferrite ctl offline check store-1                       check its consistency
  ferrite ctl offline digest store-1 > 1                  save digests to compare with other stores
  ferrite ctl offline unsafe-recover --lost-stores 4,5 store-1 store-2        print the plan
  ferrite ctl offline unsafe-recover --lost-stores 4,5 --yes store-1 store-2  apply the plan

Pass the --data-dir of a stopped `ferrite server`. See docs/operate/recover.md for the steps.";

/// Inspect and repair the data directory of a stopped store.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct OfflineArgs {
    /// Configuration file of the store, if it sets [engine], [raft-log] or [security.encryption].
    #[arg(long, value_name = "FILE", env = "FERRITE_CONFIG", global = true)]
    config: Option<PathBuf>,
    /// The master key of an encrypted directory. Can be repeated for directories with different keys.
    #[arg(long, value_name = "FILE", global = true)]
    master_key_file: Vec<PathBuf>,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List regions with range, epoch, peers, applied index and Raft log bounds.
    Regions {
        data_dir: PathBuf,
    },
    /// Show one region; exit code 1 if the store has no record of it.
    Region {
        data_dir: PathBuf,
        id: u64,
    },
    /// Check the consistency of every region's log, state, membership and range; exit code 1 on errors.
    Check {
        data_dir: PathBuf,
    },
    /// Print a digest of each region's data: equal on all stores at the same applied index.
    Digest {
        data_dir: PathBuf,
        /// Only this region.
        #[arg(long)]
        region: Option<u64>,
    },
    /// Compare the regions that two stores have in common; exit code 1 if data differs at the same applied index.
    Compare {
        data_dir: PathBuf,
        other: PathBuf,
        /// Only this region.
        #[arg(long)]
        region: Option<u64>,
    },
    /// Print this store's report for `unsafe-recover --reports` on other machines.
    Report {
        data_dir: PathBuf,
    },
    UnsafeRecover(recover::RecoverArgs),
    RemoveRegion(recover::DestroyArgs),
    CreateRegion(recover::CreateArgs),
    UnsafeRecoverPd(member::MemberArgs),
    FoundPd(found::FoundArgs),
    ConvertRocksdb(convert::ConvertArgs),
}

/// The settings of a server's configuration file that offline commands use.
pub struct Settings {
    pub engine: engine::EngineConfig,
    pub raft_log: raftstore::log::LogConfig,
    pub encryption: crypto::EncryptionConfig,
    /// `pd.replicas`.
    pub replicas: usize,
}

/// Reads [`Settings`] from a configuration file, or returns the defaults if there is none.
pub type LoadSettings = fn(Option<&Path>) -> anyhow::Result<Settings>;

/// Runs the command.
pub fn run(out: &mut Output<impl Write>, args: &OfflineArgs, load: LoadSettings) -> anyhow::Result<bool> {
    let config = load(args.config.as_deref())?;
    let keys = Keys::new(&args.master_key_file, &config.encryption);
    let (config, keys) = (&config, &keys);
    let open = |access| move |dir: &Path| Disk::open(dir, config, keys, access);
    let read = open(Access::Read);
    let confirmed = |yes| open(if yes { Access::Write } else { Access::Read });
    match &args.action {
        Action::Regions { data_dir } => show::regions(&read(data_dir)?, out),
        Action::Region { data_dir, id } => show::region(&read(data_dir)?, out, RegionId(*id)),
        Action::Check { data_dir } => show::check(&read(data_dir)?, out),
        Action::Digest { data_dir, region } => show::digests(&read(data_dir)?, out, region.map(RegionId)),
        Action::Compare { data_dir, other, region } => show::compare(&read(data_dir)?, &read(other)?, out, region.map(RegionId)),
        Action::Report { data_dir } => report::print(&read(data_dir)?),
        Action::UnsafeRecover(args) => recover::recover(out, args, confirmed(args.flags.yes)),
        Action::RemoveRegion(args) => recover::destroy(args, confirmed(args.yes)),
        Action::CreateRegion(args) => recover::create(out.form, args, confirmed(args.yes)),
        Action::UnsafeRecoverPd(args) => member::recover(out, args, keys),
        Action::FoundPd(args) => found::found(args, read, config.replicas, keys),
        Action::ConvertRocksdb(args) => convert::convert(args, &config.engine),
    }
}

/// Opening an engine for writing raises an old format, after which the release that wrote it rejects it.
#[derive(Clone, Copy)]
enum Access {
    Read,
    Write,
}

/// A store's data on disk. The directory is locked, so the store cannot start meanwhile.
pub(super) struct Disk {
    cluster: ClusterId,
    id: StoreId,
    engine: Arc<dyn Engine>,
    log: Arc<EngineLog>,
    snapshots: Arc<FileSnapshots>,
    staging: Arc<DirStaging>,
    /// The upgraded copy of an old engine, which a command that only reads deletes again.
    _staged: Option<Staged>,
    /// Declared last, so that the lock is released last.
    _held: DataDir,
}

impl Disk {
    fn open(dir: &Path, config: &Settings, keys: &Keys, access: Access) -> anyhow::Result<Disk> {
        let data = store_dir(dir)?;
        let held = hold(dir)?;
        let files = engine::disk::Disk::with_keyring(&data, keys.of_store(&data)?);
        let mut staged = kv_server::disk::migrate::stage(&data, &config.engine)?;
        let engine = match access {
            Access::Read => {
                let dir = staged.as_ref().map_or_else(|| data.join("engine"), Staged::engine_dir);
                engine::open_read_only(&files, &dir)?
            }
            Access::Write => {
                staged.take().map_or(Ok(()), Staged::commit)?;
                engine::open_on(&files, &data.join("engine"), &config.engine)?
            }
        };
        kv_server::disk::migrate::run(&*engine, &data)?;
        let log = EngineLog::open(&data.join("raft-log"), &config.raft_log, Box::new(end_process))?;
        let snapshots = FileSnapshots::open_on(&files, &data.join("snapshots"), ByteSize(0)).context("open raft snapshots")?;
        let staging = DirStaging::open_on(&files, &data, ByteSize(0)).context("open the ingestion directory")?;
        let ident = store::read_ident(&*engine)?;
        let ident = ident.with_context(|| format!("the store in {} never joined a cluster", dir.display()))?;
        Ok(Disk {
            cluster: ClusterId(ident.cluster_id),
            id: StoreId(ident.store_id),
            engine,
            log: Arc::new(log.with_keyring(files.keyring().clone())),
            snapshots: Arc::new(snapshots),
            staging: Arc::new(staging),
            _staged: staged,
            _held: held,
        })
    }

    fn facts(&self) -> anyhow::Result<Vec<Facts>> {
        Ok(offline::read(self.id, &*self.engine, &*self.log)?)
    }

    fn engine(&self) -> Arc<dyn Engine> {
        self.engine.clone()
    }

    fn log(&self) -> Arc<dyn RaftLog> {
        self.log.clone()
    }
}

/// Returns the directory of the store in the data directory `dir`.
fn store_dir(dir: &Path) -> anyhow::Result<PathBuf> {
    let store = dir.join("store");
    if !kv_server::disk::migrate::engine_dir(&store).is_dir() {
        bail!(
            "{} is not a store's data directory: pass the --data-dir of `ferrite server`",
            dir.display()
        );
    }
    Ok(store)
}

/// Locks the data directory of a stopped process.
fn hold(dir: &Path) -> anyhow::Result<DataDir> {
    belongs_to(rustix::process::geteuid().as_raw(), dir)?;
    DataDir::open(dir, ByteSize(0)).map_err(|failure| match failure {
        data_dir::Error::DirLocked { .. } => anyhow::Error::from(failure).context("the server is running: stop it first"),
        failure => failure.into(),
    })
}

/// Files that another user creates in the directory would be inaccessible to the server.
fn belongs_to(user: u32, dir: &Path) -> anyhow::Result<()> {
    let owner = std::fs::metadata(dir)
        .with_context(|| format!("read the owner of {}", dir.display()))?
        .uid();
    if owner != user {
        bail!(
            "{} belongs to user id {owner}, whose server could not open files that you create: use `sudo -u '#{owner}' ...`",
            dir.display()
        );
    }
    Ok(())
}

/// Exits, because the result of a failed sync is unknown. The next start finds out what was written.
fn end_process(error: &raftstore::log::Error) {
    eprintln!("ferrite: {}", base::log::chain(error));
    std::process::exit(2);
}

fn boundary(form: Form, key: &[u8]) -> Value {
    if key.is_empty() { Value::Null } else { form.value(key) }
}

/// Returns the store IDs of `peers`.
fn stores<'a>(peers: impl Iterator<Item = &'a proto::metapb::Peer>) -> Value {
    json!(peers.map(|peer| peer.store_id).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_for_its_owner_alone() {
        let dir = tempfile::tempdir().unwrap();
        let owner = dir.path().metadata().unwrap().uid();
        belongs_to(owner, dir.path()).unwrap();
        let refused = belongs_to(owner + 1, dir.path()).unwrap_err().to_string();
        assert!(refused.contains(&format!("sudo -u '#{owner}'")), "{refused}");
    }
}
