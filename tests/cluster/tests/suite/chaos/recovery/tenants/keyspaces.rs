//! Creates, disables and removes keyspaces, and changes their grants and quotas.

use anyhow::Result;
use tls::authority::Files;

use super::World;
use super::tenant::{AUDITOR, Tenant, keyspace_id};
use crate::chaos::recovery::retry;
use crate::chaos::recovery::site::{ADMIN, split};

/// No writer reaches a quota of this size.
const QUOTA_UNIT: u64 = 5000;

impl World {
    pub(super) fn create_keyspace(&mut self, name: &str) -> Result<u32> {
        self.must(&format!("keyspace create {name}"), Some("already exists"))?;
        keyspace_id(&self.primary, name)
    }

    pub(super) fn add_tenant(&mut self) -> Result<()> {
        let name = self.new_name("shop");
        Files::new(&self.dir, &name).write(&[&self.authority], &self.authority.issue(&name))?;
        let id = self.create_keyspace(&name)?;
        self.must(&format!("grant {name} write --keyspace {name}"), None)?;
        retry("the regions are split", || split(&self.primary.connect_as(ADMIN, id)?.txn))?;
        self.tenants.push(Tenant::start(&self.primary, name, id, self.names_used)?);
        Ok(())
    }

    pub(super) fn remove_tenant(&mut self, index: usize) -> Result<()> {
        self.finish_move_of(index)?;
        let mut tenant = self.tenants.remove(index);
        tenant.term.pause_writer();
        tenant.writer.stop();
        self.disable(&tenant.name)?;
        let before = self.now()?;
        self.must(&format!("keyspace remove {} --yes", tenant.name), None)?;
        self.removed.push((tenant, before));
        Ok(())
    }

    /// The log and the standby must go on meanwhile.
    pub(super) fn disable_for_a_while(&mut self, index: usize) -> Result<()> {
        let name = self.tenants[index].name.clone();
        self.tenants[index].term.pause_writer();
        self.disable(&name)?;
        self.catch_up_log()?;
        if self.standby.is_some() {
            self.catch_up_standby()?;
        }
        self.must(&format!("keyspace enable {name}"), None)
    }

    pub(super) fn toggle_grant(&mut self, index: usize) -> Result<()> {
        let Tenant { name, is_audited, .. } = &mut self.tenants[index];
        *is_audited = !*is_audited;
        let line = if *is_audited {
            format!("grant {AUDITOR} read --keyspace {name}")
        } else {
            format!("revoke {AUDITOR} --keyspace {name}")
        };
        self.must(&line, Some("has no such grant"))?;
        // An interrupted revocation has not waited for the store.
        self.must("grants on", None)
    }

    pub(super) fn set_quota(&mut self, index: usize, units: u64) -> Result<()> {
        let Tenant { name, quota, .. } = &mut self.tenants[index];
        *quota = units % 3 * QUOTA_UNIT;
        let line = format!("keyspace quota {name} --rate {quota} --space {quota}MiB");
        self.must(&line, None)
    }

    fn disable(&mut self, name: &str) -> Result<()> {
        self.once_disabled.push(name.to_owned());
        self.must(&format!("keyspace disable {name}"), None)
    }
}
