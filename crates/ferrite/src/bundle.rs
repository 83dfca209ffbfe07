//! `ferrite bundle`: sets up the nodes of a secure cluster.
//!
//! `create` and `retire` run on the operator's machine, whose `directory` keeps the CA and the `plan` of the cluster. `install` runs
//! on each node. It uses `merge` to keep local edits, and `systemd` to start the node. The result is ordinary configuration: a
//! server knows nothing of bundles.
//!
//! Invariants:
//!
//! - A bundle never contains the CA's key.
//! - No command replaces a master key or a backup key. A node erases its own only after the cluster has removed it.
//! - An installation changes nothing unless the node could start from the result. Repeating it completes an interrupted one.

mod create;
mod directory;
mod erase;
mod install;
mod merge;
mod plan;
mod profiles;
mod retire;
mod standby;
mod systemd;
#[cfg(test)]
mod tests;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use base::{FileLock, WallTime};
use client::Profile;
use issuer::private_file;
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;
/// The format of a retired host's bundle, which has no keys.
const RETIREMENT_FORMAT: u32 = 2;
const CONFIG_DIR: &str = "/etc/ferrite";
const DATA_DIR: &str = "/var/lib/ferrite";
const SERVER_CONFIG: &str = "ferrite.toml";
const AGENT_CONFIG: &str = "agent.toml";
const CA: &str = "ca.pem";
/// The last bundle, without its keys. It distinguishes local edits from the bundle's own settings.
const RECORD: &str = "installed-bundle.json";
/// The keys that encrypt the data and the backups.
const KEYS: [&str; 2] = ["master.key", "backup.key"];

const EXAMPLES: &str = "\
Examples:
  ferrite bundle create db-1 db-2 db-3                     a new cluster
  ssh root@db-1 ferrite bundle install < db-1.bundle       and so on for each host
  ferrite bundle create                                    renew the certificates
  ferrite bundle create db-4                               add a store
  ferrite bundle create db-4 --zone z1=db-4                add a store to a cluster with zones
  ferrite bundle create db-4 --pd-member db-4              add a store and a PD member
  ferrite bundle retire db-3 --yes                         remove a host and its access

Install all bundles again after each `create` or `retire`. See docs/operate/deploy.md.";

/// Create and install the files of a cluster with TLS, roles and encryption at rest.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct BundleArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    Create(create::CreateArgs),
    Install(install::InstallArgs),
    Retire(retire::RetireArgs),
}

/// The changes that `retire` makes in a running cluster. Each call can be repeated.
pub trait Admin {
    /// Returns when the cluster has no store and no PD member on the host.
    fn remove_host(&self, profile: &Profile, host: &str) -> Result<()>;
    /// Returns when no node accepts a certificate of the host that was issued before `cutoff`.
    fn revoke_host(&self, profile: &Profile, host: &str, cutoff: WallTime) -> Result<()>;
}

/// Everything that one node needs. It has no `Debug`, because it contains keys.
#[derive(Clone, Serialize, Deserialize)]
struct Bundle {
    format: u32,
    host: String,
    #[serde(default)]
    former_names: Vec<String>,
    /// These three are as in the plan.
    hosts: Vec<String>,
    known_hosts: BTreeSet<String>,
    #[serde(default)]
    returns: BTreeMap<String, u32>,
    /// Only in a node's [`RECORD`]: the certificates of the CAs that earlier bundles have removed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    removed_authorities: BTreeSet<String>,
    /// Milliseconds since the Unix epoch. It grows with each bundle for the host, even if the clock goes back.
    created_ms: u64,
    /// The text of each file in [`CONFIG_DIR`], by its name.
    files: BTreeMap<String, String>,
}

impl Bundle {
    /// The errors of the parser may quote a key, so only their position is shown.
    fn parse(text: &str) -> Result<Bundle> {
        let bundle: Bundle = serde_json::from_str(text).map_err(|error| {
            anyhow!(
                "it is incomplete, or not from `ferrite bundle create` (line {})",
                error.line()
            )
        })?;
        ensure!(
            [FORMAT, RETIREMENT_FORMAT].contains(&bundle.format),
            "it has format {}; create it with the release that this node runs",
            bundle.format
        );
        plan::check_host(&bundle.host)?;
        Ok(bundle)
    }

    /// Reads a node's [`RECORD`].
    fn installed(dir: &Path) -> Result<Option<Bundle>> {
        let record = dir.join(RECORD);
        let parsed = private_file::read_optional(&record)?.map(|text| Bundle::parse(&text));
        parsed
            .transpose()
            .with_context(|| format!("delete the damaged {}", record.display()))
    }

    /// Fails unless this bundle is for the same node as `installed`, and not older.
    fn check_follows(&self, installed: &Bundle) -> Result<()> {
        let (host, own) = (&self.host, &installed.host);
        ensure!(
            host == own || self.former_names.contains(own),
            "the bundle is for {host}, but this node is {own}; install {own}.bundle, or if the node has a new address, see \
             docs/operate/change-address.md"
        );
        // It could remove a newer node from the allowed names.
        ensure!(
            installed.created_ms <= self.created_ms,
            "the bundle is older than the installed one; run `ferrite bundle create` again"
        );
        Ok(())
    }

    fn to_text(&self) -> String {
        serde_json::to_string_pretty(self).expect("a bundle has only strings and numbers") + "\n"
    }

    fn file(&self, name: &str) -> Result<&str> {
        self.files
            .get(name)
            .map(String::as_str)
            .with_context(|| format!("the bundle lacks {name}"))
    }
}

pub fn run(args: &BundleArgs, admin: &dyn Admin) -> Result<()> {
    match &args.action {
        Action::Create(args) => create::run(args),
        Action::Install(args) => install::run(args),
        Action::Retire(args) => retire::run(args, admin),
    }
}

/// The names of a node's certificate and its key.
fn identity_files(host: &str) -> [String; 2] {
    [format!("{host}.pem"), format!("{host}.key")]
}

fn remove_if_exists(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("remove {}", path.display())),
    }
}

/// Creates the directory, and keeps a second command out of it.
fn lock(dir: &Path) -> Result<FileLock> {
    let opened = fs::create_dir_all(dir).and_then(|()| File::open(dir));
    let locked = FileLock::try_new(opened.with_context(|| format!("open the directory {}", dir.display()))?);
    locked.with_context(|| format!("lock {}, which another `ferrite bundle` may be using", dir.display()))
}
