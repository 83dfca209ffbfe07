//! [`Directory`]: the operator's files for one cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use base::{FileLock, WallTime};
use crypto::{KeySource, MasterKey};
use issuer::private_file;

use super::plan::Plan;
use super::{AGENT_CONFIG, Bundle, CA, FORMAT, KEYS, RETIREMENT_FORMAT, SERVER_CONFIG};
use super::{identity_files, lock, profiles, remove_if_exists};

pub const PLAN: &str = "cluster.toml";
pub const ADMIN_PROFILE: &str = "admin.profile";
pub const CERTIFICATES: &str = "certificates";
pub const RESTORE: &str = "put your copy back, or use another directory for a new cluster";
pub const UPDATE_COPY: &str = "Update your safe copy of this directory.";
const PLAN_HEADER: &str = "# The input of `ferrite bundle create`. See docs/reference/bundles.md.\n";

/// It keeps other `bundle` commands out until it is dropped.
pub struct Directory {
    path: PathBuf,
    _lock: FileLock,
}

impl Directory {
    pub fn create(path: &Path) -> Result<Directory> {
        Ok(Directory {
            path: path.to_owned(),
            _lock: lock(path)?,
        })
    }

    /// Opens the directory of an existing cluster.
    pub fn open(path: &Path) -> Result<(Directory, Plan)> {
        let missing = || {
            format!(
                "{} does not exist; name the directory of `ferrite bundle create`",
                path.join(PLAN).display()
            )
        };
        ensure!(path.is_dir(), missing());
        let dir = Directory::create(path)?;
        let plan = dir.read_plan()?.with_context(missing)?;
        plan.check()?;
        dir.ensure_keys(false)?;
        Ok((dir, plan))
    }

    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub fn bundle_path(&self, host: &str) -> PathBuf {
        self.join(&format!("{host}.bundle"))
    }

    pub fn certificate_path(&self, name: &str) -> PathBuf {
        self.join(&format!("{CERTIFICATES}/{name}.pem"))
    }

    pub fn has_tenant(&self, name: &str) -> bool {
        self.join(&format!("{name}.profile")).exists()
    }

    pub fn read_plan(&self) -> Result<Option<Plan>> {
        let path = self.join(PLAN);
        let parsed = private_file::read_optional(&path)?.map(|text| toml::from_str(&text));
        parsed
            .transpose()
            .map_err(|error| anyhow!("{}: {}", path.display(), error.message()))
    }

    /// The profiles come first, because only the old plan shows whose addresses were not edited.
    pub fn write_plan(&self, plan: &Plan) -> Result<()> {
        if let Some(old) = self.read_plan()? {
            self.update_profiles(&old, plan)?;
        }
        private_file::write(&self.join(PLAN), &format!("{PLAN_HEADER}{}", toml::to_string(plan)?))
    }

    /// Checks the encryption keys. Only a new cluster gets new ones.
    pub fn ensure_keys(&self, is_new: bool) -> Result<()> {
        for path in KEYS.map(|name| self.join(name)) {
            if private_file::read_optional(&path)?.is_none() {
                ensure!(is_new, "{} is missing; {RESTORE}", path.display());
                let mut bytes = [0_u8; 32];
                let read = File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut bytes));
                read.context("read /dev/urandom")?;
                private_file::write(&path, &(hex::encode(bytes) + "\n"))?;
            }
            MasterKey::load(&KeySource::File { path })?;
        }
        Ok(())
    }

    /// Writes each host's bundle with its current certificate. Returns the commands that install them.
    pub fn write_bundles(&self, plan: &Plan) -> Result<String> {
        let mut commands = String::new();
        for host in &plan.hosts {
            let mut bundle = self.empty_bundle(plan, host)?;
            for name in KEYS {
                bundle.files.insert(name.to_owned(), private_file::read(&self.join(name))?);
            }
            for name in identity_files(host) {
                let text = private_file::read(&self.join(CERTIFICATES).join(&name))?;
                bundle.files.insert(name, text);
            }
            bundle.files.insert(SERVER_CONFIG.to_owned(), plan.server_config(host));
            bundle.files.insert(AGENT_CONFIG.to_owned(), plan.agent_config(host));
            commands += &self.write(&bundle)?;
            for former in &bundle.former_names {
                remove_if_exists(&self.bundle_path(former))?;
                self.remove_private_key(former)?;
            }
        }
        Ok(commands)
    }

    /// Replaces the bundle of a retired host. Returns the command that installs it.
    pub fn write_retirement(&self, plan: &Plan, host: &str) -> Result<String> {
        self.remove_private_key(host)?;
        self.write(&Bundle {
            format: RETIREMENT_FORMAT,
            ..self.empty_bundle(plan, host)?
        })
    }

    fn remove_private_key(&self, host: &str) -> Result<()> {
        remove_if_exists(&self.certificate_path(host).with_extension("key"))
    }

    /// Its only file is the CA's certificate.
    fn empty_bundle(&self, plan: &Plan, host: &str) -> Result<Bundle> {
        let former_names = plan.former_names(host);
        let previous = former_names.iter().map(String::as_str).chain([host]);
        let previous = previous.filter_map(|name| Bundle::parse(&private_file::read(&self.bundle_path(name)).ok()?).ok());
        let created_ms = previous
            .map(|bundle| bundle.created_ms.saturating_add(1))
            .fold(WallTime::now().0, u64::max);
        Ok(Bundle {
            format: FORMAT,
            host: host.to_owned(),
            former_names,
            hosts: plan.hosts.clone(),
            known_hosts: plan.known_hosts.clone(),
            returns: plan.returns.clone(),
            removed_authorities: BTreeSet::new(),
            created_ms,
            files: BTreeMap::from([(CA.to_owned(), private_file::read(&self.join(CERTIFICATES).join(CA))?)]),
        })
    }

    fn write(&self, bundle: &Bundle) -> Result<String> {
        let path = self.bundle_path(&bundle.host);
        private_file::write(&path, &bundle.to_text())?;
        let path = path.strip_prefix(".").unwrap_or(&path).display();
        Ok(format!("\n  ssh root@{} ferrite bundle install < {path}", bundle.host))
    }

    fn update_profiles(&self, old: &Plan, new: &Plan) -> Result<()> {
        let mut is_changed = false;
        for entry in fs::read_dir(&self.path).with_context(|| format!("list {}", self.path.display()))? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "profile") && path.is_file() {
                let text = private_file::read(&path)?;
                let updated = profiles::with_current_addresses(&text, old, new);
                if updated != text {
                    private_file::write(&path, &updated)?;
                    is_changed = true;
                }
            }
        }
        if is_changed {
            eprintln!("Updated the addresses in the profiles. Give each application its new one.");
        }
        Ok(())
    }
}
