//! The rules that depended on the levels of releases 0.1.0 to 0.3.0.
//!
//! PD counted levels 0 to 2 then, and stores counted 0 and 1. Both numbers are in the fields that now hold cluster levels.

use proto::ferrite_tenant::Enforcement;
use proto::metapb::Store;

use crate::Error;
use crate::state::State;
use crate::upgrade::store_level;

impl State {
    /// Release 0.1.0 rejected every scheduling change for a removed store.
    pub(crate) fn allows_cleanup_of_tombstones(&self) -> bool {
        u32::from(self.level) >= 1
    }

    /// Up to release 0.3.0, a store of any release could register.
    pub(crate) fn compares_store_levels(&self) -> bool {
        u32::from(self.level) > 3
    }

    /// Rejects a change of the policy while a store of 0.1.0 or 0.2.0 is registered, because that would ignore it.
    pub(crate) fn check_stores_know_tenants(&self) -> Result<(), Error> {
        self.serving_stores().try_for_each(check_knows_tenants)
    }

    /// Rejects the registration of such a store while the policy restricts anything.
    pub(crate) fn check_enforces_tenants(&self, store: &Store) -> Result<(), Error> {
        let is_restrictive = self.tenants.enforcement() == Enforcement::On || !self.tenants.keyspaces.is_empty();
        if is_restrictive { check_knows_tenants(store) } else { Ok(()) }
    }
}

fn check_knows_tenants(store: &Store) -> Result<(), Error> {
    if store_level(store) >= 1 {
        return Ok(());
    }
    let reason = format!(
        "store {} at {} runs a release that does not enforce grants, quotas and the states of keyspaces: upgrade it",
        store.id, store.address
    );
    Err(Error::Invalid { reason })
}
