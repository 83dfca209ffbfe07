//! `bundle install`: merges a bundle with the node's files, checks the result, and only then puts it in place.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, IsTerminal as _};
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use issuer::private_file;
use tls::{NodeCertificate, Pem};

use super::{AGENT_CONFIG, Bundle, CA, CONFIG_DIR, DATA_DIR, KEYS, RECORD, RETIREMENT_FORMAT, SERVER_CONFIG};
use super::{erase, identity_files, lock, merge, remove_if_exists, systemd};
use crate::config::Config;
use crate::node::start_errors;

const STAGING: &str = ".staging";
/// Exists from a change of the agent's settings until its restart, which a later command may have to make up for.
const AGENT_CHANGED: &str = ".agent-changed";
/// The files of the package, which take the place of the last bundle at the first installation.
pub const PACKAGED: [(&str, &str); 2] = [
    (SERVER_CONFIG, include_str!("../../../../packaging/config/ferrite.toml")),
    (AGENT_CONFIG, include_str!("../../../../packaging/config/agent.toml")),
];

/// Install a bundle in /etc/ferrite, and start or reload the node and its backup agent. Run it as root.
///
/// It keeps the node's encryption keys and the settings that you have edited, and never restarts a running node. A stopped
/// node that has data stays stopped, unless it gets another name. The bundle of a retired host instead stops the node and the
/// agent, and erases their keys.
#[derive(Debug, clap::Args)]
pub struct InstallArgs {
    /// The bundle [default: standard input].
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Only write the files, for example to edit them before the first start.
    #[arg(long)]
    no_start: bool,
    /// Put the files and the data below this directory, for the current user and without systemd.
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
}

struct Installation {
    dir: PathBuf,
    /// The group of the units, which may read the files. `None` with `--root`.
    group: Option<u32>,
    bundle: Bundle,
    previous: Option<Bundle>,
    /// The text that each file gets, by its name.
    files: BTreeMap<String, String>,
    /// What the operator should know afterwards.
    notes: Vec<String>,
}

pub fn run(args: &InstallArgs) -> Result<()> {
    let mut bundle = read_bundle(args.file.as_deref()).context("read the bundle")?;
    let (dir, group) = match &args.root {
        Some(root) => (move_below(&mut bundle, root)?, None),
        None => (PathBuf::from(CONFIG_DIR), Some(systemd::service_group()?)),
    };
    let _lock = lock(&dir)?;
    if bundle.format == RETIREMENT_FORMAT {
        return erase::run(&dir, bundle, group.is_some());
    }
    let config = dir.join(SERVER_CONFIG);
    let old_config = Config::load(&config, None);
    let staged = Installation::prepare(&dir, group, bundle).and_then(Installation::stage);
    let done = staged.context("nothing was changed").and_then(Installation::commit);
    // The next installation removes what is left.
    let _ = fs::remove_dir_all(dir.join(STAGING));
    done?;

    if args.root.is_some() || args.no_start {
        eprintln!(
            "nothing was started or reloaded; the node runs with `ferrite server --config {}`",
            config.display()
        );
        return Ok(());
    }
    let marker = dir.join(AGENT_CHANGED);
    let new_config = Config::load(&config, None);
    let is_new = match (&old_config, &new_config) {
        (Ok(old), Ok(new)) => old.server.advertise_addr != new.server.advertise_addr || !has_data(&new.server.data_dir),
        _ => true,
    };
    let was_running = systemd::start_or_reload(is_new, marker.exists()).context("the files are installed, but not in use")?;
    let _often_absent = fs::remove_file(marker);
    if let (true, Ok(old), Ok(new)) = (was_running, old_config, new_config) {
        let mut options = old.with_reloadable(&new).changed_options(&new);
        // A running node learns PD's members from PD.
        options.retain(|option| option != "pd.initial-cluster" && option != "pd.join");
        for option in options {
            eprintln!("{option} applies only after a restart; see docs/operate/restart.md");
        }
    }
    Ok(())
}

fn has_data(data_dir: &Path) -> bool {
    ["store", "pd"].iter().any(|part| data_dir.join(part).exists())
}

impl Installation {
    /// Only reads `dir`.
    fn prepare(dir: &Path, group: Option<u32>, bundle: Bundle) -> Result<Installation> {
        let mut installation = Installation {
            dir: dir.to_owned(),
            group,
            bundle,
            previous: Bundle::installed(dir)?,
            files: BTreeMap::new(),
            notes: Vec::new(),
        };
        if group.is_some() && installation.previous.is_none() {
            check_machine(&installation.bundle)?;
        }
        installation.add_certificates()?;
        installation.check_succession()?;
        installation.track_removed_authorities()?;
        installation.add_settings()?;
        installation.add_keys()?;
        Ok(installation)
    }

    fn local(&self, name: &str) -> Result<Option<String>> {
        private_file::read_optional(&self.dir.join(name))
    }

    fn base(&self, name: &str) -> Option<&str> {
        self.previous.as_ref()?.file(name).ok()
    }

    /// Returns true if the new settings name this file.
    fn is_in_use(&self, path: &Path) -> bool {
        self.files.values().any(|file| file.contains(&*path.to_string_lossy()))
    }

    fn check_succession(&self) -> Result<()> {
        let Some(previous) = &self.previous else { return Ok(()) };
        self.bundle.check_follows(previous)?;
        if let Some(host) = previous.hosts.iter().find(|host| !self.bundle.known_hosts.contains(*host)) {
            bail!(
                "the bundle is from an old copy of the directory, which does not know {host} and would lock it out; run \
                 `ferrite bundle create {host}`"
            );
        }
        let added = self.bundle.hosts.iter().filter(|host| !previous.hosts.contains(host));
        for host in added.filter(|host| previous.known_hosts.contains(*host)) {
            ensure!(
                self.bundle.returns.get(host) > previous.returns.get(host),
                "the bundle is from an old copy of the directory, and would give the removed host {host} the rights of a node \
                 again; use the current copy, or run `ferrite bundle retire {host}` in this one"
            );
        }
        Ok(())
    }

    /// A CA that was removed may have leaked. It returns only if the operator has put it into the node's own file.
    fn track_removed_authorities(&mut self) -> Result<()> {
        let Some(previous) = &self.previous else { return Ok(()) };
        let local = merge::certificates(&self.local(CA)?.unwrap_or_default());
        let (new, mut removed) = (
            merge::certificates(self.bundle.file(CA)?),
            previous.removed_authorities.clone(),
        );
        ensure!(
            new.iter().all(|one| !removed.contains(one) || local.contains(one)),
            "the bundle is from an old copy of the directory, and would bring back a CA that was removed; use the current copy, \
             or replace its certificates/{CA} with {}",
            self.dir.join(CA).display()
        );
        removed.extend(merge::certificates(previous.file(CA)?));
        removed.retain(|one| !new.contains(one));
        self.bundle.removed_authorities = removed;
        Ok(())
    }

    /// The other nodes still have the old files, so the old and the new ones must accept each other.
    fn add_certificates(&mut self) -> Result<()> {
        let [certificate, key] = identity_files(&self.bundle.host);
        let (base, local) = (self.base(CA).unwrap_or_default(), self.local(CA)?.unwrap_or_default());
        let old = merge::authorities("", &local, base);
        let new = merge::authorities(base, &local, self.bundle.file(CA)?);
        ensure!(
            accepts(&old, self.bundle.file(&certificate)?) != Some(false),
            "the bundle is from another CA than {}; create it in this cluster's directory, or see \
             docs/operate/rotate-certificates.md",
            self.dir.join(CA).display()
        );
        let working = self
            .local(&certificate)?
            .filter(|working| accepts(&old, working) == Some(true));
        ensure!(
            working.is_none_or(|working| accepts(&new, &working) != Some(false)),
            "the bundle removes the CA of the certificates that are in use; first install bundles with both CAs"
        );
        if new != merge::authorities("", "", self.bundle.file(CA)?) {
            self.notes.push(format!("kept the CAs that were added to {CA} on this node"));
        }
        self.files.insert(CA.to_owned(), new);
        for name in [certificate, key] {
            self.files.insert(name.clone(), self.bundle.file(&name)?.to_owned());
        }
        Ok(())
    }

    fn add_settings(&mut self) -> Result<()> {
        for (name, packaged) in PACKAGED {
            let base = self.base(name).unwrap_or(packaged);
            // An empty file is the result of a failed write, not an edit.
            let local = self.local(name)?.filter(|text| !text.trim().is_empty());
            let (local, new) = (local.as_deref().unwrap_or(base), self.bundle.file(name)?);
            let merged = merge::settings(base, if local == packaged { new } else { local }, new);
            let merged = merged.with_context(|| self.dir.join(name).display().to_string())?;
            self.notes
                .extend(merged.kept.iter().map(|key| format!("kept your value of {key} in {name}")));
            self.files.insert(name.to_owned(), merged.text);
        }
        Ok(())
    }

    /// Adds only the keys that are missing and in use, so that a retired one does not come back.
    fn add_keys(&mut self) -> Result<()> {
        for name in KEYS {
            let (path, text) = (self.dir.join(name), self.bundle.file(name)?);
            if path.symlink_metadata().is_err() {
                if self.is_in_use(&path) {
                    self.files.insert(name.to_owned(), text.to_owned());
                }
            } else if path.is_file() && self.local(name)?.is_some_and(|local| local.trim() != text.trim()) {
                self.notes.push(format!(
                    "kept {name}, which differs from the bundle's; make sure that you have a copy"
                ));
            }
        }
        Ok(())
    }

    /// Writes the files to [`STAGING`], and checks them there.
    fn stage(mut self) -> Result<Installation> {
        let staging = self.dir.join(STAGING);
        fs::create_dir_all(&staging).with_context(|| format!("create {}", staging.display()))?;
        for name in self.files.keys() {
            self.write(name, &staging.join(name))?;
        }
        let checked = self.check_staged(&staging);
        let config = checked.map_err(|error| anyhow!(format!("{error:#}").replace(&format!("/{STAGING}"), "")))?;
        self.check_identity(&config.security.cert_path)?;
        Ok(self)
    }

    /// A certificate stays readable for those who could read it, such as an application on the same machine.
    fn write(&self, name: &str, path: &Path) -> Result<()> {
        let public = self.dir.join(name).metadata().ok().filter(|_| name.ends_with(".pem"));
        let readers = public.map_or(0, |old| old.permissions().mode() & 0o044);
        let mode = readers | if self.group.is_some() { 0o640 } else { 0o600 };
        private_file::write_with(path, &self.files[name], &|file| {
            fchown(file, None, self.group)?;
            file.set_permissions(Permissions::from_mode(mode))
        })
    }

    /// Compares the bundle's certificate with the node's. `configured` is the file that the staged settings name.
    fn check_identity(&mut self, configured: &Path) -> Result<()> {
        let (host, [name, _]) = (&self.bundle.host, identity_files(&self.bundle.host));
        let hosts = |path: &Path| tls::authority::hosts(path).unwrap_or_default();
        let (staged, names) = (self.dir.join(STAGING).join(&name), hosts(configured));
        if configured == staged {
            for lost in hosts(&self.dir.join(name)).iter().filter(|old| !names.contains(old)) {
                self.notes.push(format!(
                    "warning: the certificate no longer covers {lost}; if clients use it, run `ferrite bundle create {host}={lost}`"
                ));
            }
            return Ok(());
        }
        ensure!(
            self.previous.is_some() || names.contains(host),
            "the bundle is for {host}, but security.cert-path = {configured:?} names a certificate for {names:?}"
        );
        self.notes.push(format!(
            "warning: the node's certificate was not renewed, because security.cert-path is {configured:?} instead of {name}"
        ));
        Ok(())
    }

    fn check_staged(&self, staging: &Path) -> Result<Config> {
        let with_staged_paths = |config: &str| {
            let quoted = self.files.keys().flat_map(|name| [format!("{name}\""), format!("{name}'")]);
            quoted.fold(self.files[config].clone(), |text, name| {
                text.replace(
                    &*self.dir.join(&name).to_string_lossy(),
                    &staging.join(&name).to_string_lossy(),
                )
            })
        };
        let config = Config::parse(SERVER_CONFIG, &with_staged_paths(SERVER_CONFIG), None)?;
        // Encrypted data is this cluster's if the master key opens it.
        let is_plain = |part: &PathBuf| part.exists() && !part.join(crypto::KEYS_FILE).exists();
        ensure!(
            self.previous.is_some()
                || !["pd", "store"]
                    .map(|part| config.server.data_dir.join(part))
                    .iter()
                    .any(is_plain),
            "{} has the data of a node that was started without a bundle; stop that node, and move its data away",
            config.server.data_dir.display()
        );
        let errors = start_errors(&config);
        ensure!(errors.is_empty(), "the node would not start: {}", errors.join("; "));
        let agent = staging.join(STAGING).join(AGENT_CONFIG);
        fs::create_dir_all(staging.join(STAGING))?;
        private_file::write(&agent, &with_staged_paths(AGENT_CONFIG))?;
        crate::agent::check_config(&agent).context("the backup agent would not start")?;
        Ok(config)
    }

    /// Settings follow the files that they name, and the record comes last.
    fn commit(mut self) -> Result<()> {
        const REPEAT: &str = "the installation is unfinished; repeat the command";
        if self.group.is_some() && self.local(AGENT_CONFIG)?.as_ref() != self.files.get(AGENT_CONFIG) {
            File::create(self.dir.join(AGENT_CHANGED)).context(REPEAT)?;
        }
        let mut names = Vec::from_iter(self.files.keys());
        names.sort_by_key(|name| name.ends_with(".toml"));
        for name in names {
            let (staged, path) = (self.dir.join(STAGING).join(name), self.dir.join(name));
            // The operator edits linked settings at their target.
            match path
                .canonicalize()
                .ok()
                .filter(|_| name.ends_with(".toml") && path.is_symlink())
            {
                Some(_) if self.local(name)?.as_ref() == self.files.get(name) => {}
                Some(target) => self.write(name, &target).context(REPEAT)?,
                None => fs::rename(staged, &path).with_context(|| format!("{REPEAT}: replace {}", path.display()))?,
            }
        }
        if let Some(renamed) = self.previous.as_ref().filter(|previous| previous.host != self.bundle.host) {
            for path in identity_files(&renamed.host).map(|name| self.dir.join(name)) {
                if !self.is_in_use(&path) {
                    remove_if_exists(&path).context(REPEAT)?;
                }
            }
        }
        File::open(&self.dir).and_then(|dir| dir.sync_all()).context(REPEAT)?;
        self.bundle.files.retain(|name, _| !name.ends_with(".key"));
        private_file::write(&self.dir.join(RECORD), &self.bundle.to_text()).context(REPEAT)?;
        eprintln!("installed the bundle of {} in {}", self.bundle.host, self.dir.display());
        self.notes.iter().for_each(|note| eprintln!("{note}"));
        Ok(())
    }
}

/// Fails if this machine is evidently another of the cluster's hosts. Behind NAT, it has the address of none.
fn check_machine(Bundle { host, hosts, .. }: &Bundle) -> Result<()> {
    let is_local = |host: &String| TcpListener::bind((host.as_str(), 0)).is_ok();
    if !is_local(host)
        && let Some(own) = hosts.iter().find(|other| is_local(other))
    {
        bail!("the bundle is for {host}, but this machine has the address of {own}; install {own}.bundle");
    }
    Ok(())
}

fn read_bundle(file: Option<&Path>) -> Result<Bundle> {
    if let Some(file) = file.filter(|file| *file != Path::new("-")) {
        return Bundle::parse(&private_file::read(file)?);
    }
    ensure!(!io::stdin().is_terminal(), "pass its file, or send it to standard input");
    Bundle::parse(&private_file::read_from(io::stdin())?)
}

/// Changes the paths in the bundle's settings, and returns the directory for its files.
fn move_below(bundle: &mut Bundle, root: &Path) -> Result<PathBuf> {
    let root = std::path::absolute(root)?;
    let root = root.to_str().filter(|root| !root.contains(['"', '\\', '\n']));
    let root = root
        .context("--root must be UTF-8, without quotes and backslashes")?
        .trim_end_matches('/');
    for text in bundle.files.values_mut() {
        for path in [format!("{CONFIG_DIR}/"), format!("{DATA_DIR}\"")] {
            *text = text.replace(&format!("\"{path}"), &format!("\"{root}{path}"));
        }
    }
    Ok(format!("{root}{CONFIG_DIR}").into())
}

/// Returns `None` if either text is empty, damaged or expired.
fn accepts(authorities: &str, certificate: &str) -> Option<bool> {
    let [authorities, certificate] = [authorities, certificate].map(|text| Pem::Text(text.as_bytes().into()));
    Some(NodeCertificate::load(&certificate, &authorities).ok()?.rejection().is_none())
}
