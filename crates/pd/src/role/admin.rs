//! Rejects the changes to keyspaces, grants and quotas that belong in the primary.
//!
//! A follower would undo them in a standby. In fenced keys they would miss the cluster that the applications use.

use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Grant, Policy};

use super::injected_bugs::{self, Bug};
use super::{Entry, Extent, Role, Roles};
use crate::Error;

impl Roles {
    /// Fails if `change` belongs in another cluster. `cluster_id` and `policy` are this cluster's.
    pub fn check_change(&self, change: &Kind, cluster_id: u64, policy: &Policy) -> Result<(), Error> {
        // A keyspace can follow another one of the same cluster. Revoking all grants of a name then reaches both.
        let is_unscoped = matches!(change, Kind::Revoke(list) if list.grants.iter().all(|grant| grant.scope.is_none()));
        let mut missed = self
            .entries
            .iter()
            .filter(|entry| !is_unscoped || entry.primary.cluster_id != cluster_id);
        reject(
            missed.find(|entry| self.governs(entry, change, policy)),
            "; if that cluster is lost, or the change is only for this one, pass --ignore-role to `ferrite ctl`",
        )
    }

    /// A new keyspace would take an id that the primary may give to another one, which stops the standby permanently.
    pub fn check_new_keyspace(&self) -> Result<(), Error> {
        reject(
            self.entries.iter().find(|entry| self.has_all_tenants(entry)),
            "; if that cluster is lost, see docs/operate/fail-over.md",
        )
    }

    /// Returns true if the primary of `entry` decides what `change` would set.
    fn governs(&self, entry: &Entry, change: &Kind, policy: &Policy) -> bool {
        let (is_whole, carried) = (self.has_all_tenants(entry), entry.state.carried.as_ref());
        let has_moved = |id| entry.role == Role::Fenced && entry.extent == Extent::Keyspace(id);
        let is_moved = |grant: &Grant| matches!(grant.scope, Some(Scope::Keyspace(id)) if has_moved(id));
        let is_governed = |changed: &Grant| {
            let is_selected =
                |grant: &Grant| grant.name == changed.name && (changed.scope.is_none() || grant.scope == changed.scope);
            is_moved(changed)
                || policy.grants.iter().any(|grant| is_moved(grant) && is_selected(grant))
                || carried.is_some_and(|carried| carried.grants.iter().any(is_selected))
        };
        match change {
            // A standby only adds revocations, so it undoes none.
            Kind::RevokeCertificates(_) => false,
            // Each cluster has its own record.
            Kind::SetSecurity(_) => false,
            Kind::SetState(_) | Kind::PatchConfig(_) | Kind::Adopt(_) | Kind::RemoveKeyspace(_) | Kind::EraseKeyspace(_) => {
                is_whole
            }
            _ if entry.state.link.as_ref().is_some_and(|link| link.skips_grants) => false,
            Kind::Enforce(_) => is_whole,
            Kind::Grant(list) | Kind::Revoke(list) => is_whole || list.grants.iter().any(is_governed),
            Kind::SetQuota(quota) => {
                let is_carried = |carried: &Policy| carried.keyspaces.iter().any(|keyspace| keyspace.id == quota.keyspace);
                is_whole || has_moved(quota.keyspace) || carried.is_some_and(is_carried)
            }
        }
    }

    /// Returns true if `entry` belongs to a standby of a whole cluster, or to its switchover.
    fn has_all_tenants(&self, entry: &Entry) -> bool {
        match &entry.state.link {
            Some(link) => link.is_whole_cluster,
            None => entry.is_of_old_whole_standby(&self.entries),
        }
    }
}

fn reject(obstacle: Option<&Entry>, alternative: &str) -> Result<(), Error> {
    match obstacle {
        Some(entry) if !injected_bugs::on(Bug::AdminChangesAllowed) => Err(Error::Invalid {
            reason: format!("{entry}: make this change there{alternative}"),
        }),
        _ => Ok(()),
    }
}
