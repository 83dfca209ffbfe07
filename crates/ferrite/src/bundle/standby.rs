//! `bundle create --standby-of`: lets the agents of two clusters read each other, so that either can be the standby.
//!
//! Both have one CA, so that a tenant's certificate works in either. Each agent uses its node's certificate, which the primary
//! lists as an admin. So the hosts share no private key, and the access of one can be revoked alone.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use issuer::private_file;

use super::directory::{CERTIFICATES, Directory};
use super::plan::{PD_PORT, Plan, Source};
use super::{CA, KEYS};

const CA_KEY: &str = "ca.key";
const BACKUP_KEY: &str = KEYS[1];

pub struct Primary {
    dir: Directory,
    pub plan: Plan,
}

impl Primary {
    pub fn open(path: &Path) -> Result<Primary> {
        let (dir, plan) = Directory::open(path).context("--standby-of must be the directory of another cluster")?;
        Ok(Primary { dir, plan })
    }

    /// Changes both plans, and writes nothing.
    pub fn admit(&mut self, dir: &Directory, standby: &mut Plan) -> Result<()> {
        ensure!(
            standby.api_version == self.plan.api_version,
            "the primary has API {}, and its standby needs the same",
            self.plan.api_version.name()
        );
        for host in &standby.hosts {
            let is_known = self.plan.known_hosts.contains(host) || dir.certificate_path(host).exists();
            let is_client = self.dir.has_tenant(host) || (self.dir.certificate_path(host).exists() && !is_known);
            ensure!(
                !is_client && !self.plan.hosts.contains(host),
                "the primary has a host or a client named {host}; use the host's full name or its IP address"
            );
        }
        for host in &self.plan.hosts {
            ensure!(
                !dir.has_tenant(host),
                "the standby has a client named {host}, which would get the rights of the primary's node; revoke it, and delete its profile"
            );
        }
        self.plan.standby_hosts.retain(|host| !standby.known_hosts.contains(host));
        self.plan.standby_hosts.extend(standby.hosts.clone());
        standby.primary = Some(Source {
            pd_addr: self.plan.members(PD_PORT),
            agents: standby.hosts.clone(),
        });
        // A primary with several standbys, or with a source of its own, keeps the one that it has.
        if self.plan.primary.as_ref().is_none_or(|source| source.is_of(standby)) {
            standby.standby_hosts.retain(|host| !self.plan.known_hosts.contains(host));
            standby.standby_hosts.extend(self.plan.hosts.clone());
            self.plan.primary = Some(Source {
                pd_addr: standby.members(PD_PORT),
                agents: self.plan.hosts.clone(),
            });
        }
        standby.backup_to = standby.backup_to.take().or(self.plan.backup_to.clone());
        Ok(())
    }

    /// Returns true if the schedules of the primary cannot continue in the same place after a switchover.
    pub fn has_other_backup_key(&self, dir: &Directory) -> Result<bool> {
        Ok(private_file::read(&self.dir.join(BACKUP_KEY))? != private_file::read(&dir.join(BACKUP_KEY))?)
    }

    /// Gives a new cluster the primary's CA and backup key. Any other must already have the CA.
    pub fn share_authority(&self, dir: &Directory, is_new: bool) -> Result<()> {
        let (from, to) = (self.dir.join(CERTIFICATES), dir.join(CERTIFICATES));
        if is_new && !to.join(CA_KEY).exists() {
            fs::create_dir_all(&to).with_context(|| format!("create {}", to.display()))?;
            for name in [CA, CA_KEY] {
                private_file::write(&to.join(name), &private_file::read(&from.join(name))?)?;
            }
        }
        if is_new && !dir.join(BACKUP_KEY).exists() {
            private_file::write(&dir.join(BACKUP_KEY), &private_file::read(&self.dir.join(BACKUP_KEY))?)?;
        }
        ensure!(
            private_file::read(&from.join(CA_KEY))? == private_file::read(&to.join(CA_KEY))?,
            "{} has another CA than the primary; create the standby in an empty directory, or see docs/operate/rotate-certificates.md",
            to.display()
        );
        Ok(())
    }

    /// Returns the commands that install the primary's new bundles.
    pub fn write(&self) -> Result<String> {
        self.dir.write_plan(&self.plan)?;
        self.dir.write_bundles(&self.plan)
    }
}
