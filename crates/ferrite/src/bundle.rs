//! `ferrite bundle`: sets up the nodes of a secure cluster.
//!
//! `create` runs on the operator's machine, which keeps the CA and the `plan` of the cluster. `install` runs on each node. It
//! uses `merge` to keep local edits, and `systemd` to start the node. The result is ordinary configuration: a server knows
//! nothing of bundles.
//!
//! Invariants:
//!
//! - A bundle never contains the CA's key.
//! - Neither command replaces a master key or a backup key.
//! - An installation changes nothing unless the node could start from the result. Repeating it completes an interrupted one.

mod create;
mod install;
mod merge;
mod plan;
mod systemd;
#[cfg(test)]
mod tests;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use base::FileLock;
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;
const CONFIG_DIR: &str = "/etc/ferrite";
const DATA_DIR: &str = "/var/lib/ferrite";
const SERVER_CONFIG: &str = "ferrite.toml";
const AGENT_CONFIG: &str = "agent.toml";
const CA: &str = "ca.pem";
/// The keys that encrypt the data and the backups.
const KEYS: [&str; 2] = ["master.key", "backup.key"];

const EXAMPLES: &str = "\
Examples:
  ferrite bundle create db-1 db-2 db-3                     a new cluster
  ssh root@db-1 ferrite bundle install < db-1.bundle       and so on for each host
  ferrite bundle create                                    renew the certificates
  ferrite bundle create db-4                               add a store
  ferrite bundle create db-4 --zone z1=db-4                add a store to a cluster with zones

Install all bundles again after each `create`. See docs/operate/deploy.md.";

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
}

/// Everything that one node needs. It has no `Debug`, because it contains keys.
#[derive(Clone, Serialize, Deserialize)]
struct Bundle {
    format: u32,
    host: String,
    /// As in the plan.
    hosts: Vec<String>,
    known_hosts: BTreeSet<String>,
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
            bundle.format == FORMAT,
            "it has format {}; create it with the release that this node runs",
            bundle.format
        );
        plan::check_host(&bundle.host)?;
        Ok(bundle)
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

pub fn run(args: &BundleArgs) -> Result<()> {
    match &args.action {
        Action::Create(args) => create::run(args),
        Action::Install(args) => install::run(args),
    }
}

/// The names of a node's certificate and its key.
fn identity_files(host: &str) -> [String; 2] {
    [format!("{host}.pem"), format!("{host}.key")]
}

/// Creates the directory, and keeps a second command out of it.
fn lock(dir: &Path) -> Result<FileLock> {
    let opened = fs::create_dir_all(dir).and_then(|()| File::open(dir));
    let locked = FileLock::try_new(opened.with_context(|| format!("open the directory {}", dir.display()))?);
    locked.with_context(|| format!("lock {}, which another `ferrite bundle` may be using", dir.display()))
}
