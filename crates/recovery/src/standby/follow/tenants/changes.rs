//! Computes the keyspaces, grants and quotas that the target should have. It is pure.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Edit, Grant, Policy};
use proto::keyspacepb::KeyspaceMeta;
use proto::keyspacepb::KeyspaceState::{Archived, Enabled};

use crate::tenants::Tenants;
use crate::transfer::{Error, Result, Unready};

/// Fails if the target cannot take the source's keyspaces. Keys contain their keyspace's id, so names and ids must agree.
pub fn check_keyspaces(source: &Tenants, target: &Tenants) -> Result<()> {
    let by_name = BTreeMap::from_iter(target.keyspaces.iter().map(|keyspace| (&keyspace.name, keyspace)));
    for own in &source.keyspaces {
        let Some(other) = target.keyspace(own.id).or(by_name.get(&own.name).copied()) else {
            continue;
        };
        if (other.id, &other.name) != (own.id, &own.name) || (other.state() >= Archived && other.state() > own.state()) {
            let [own, other] = [own, other].map(|keyspace| {
                format!(
                    "`{}` (id {}, {})",
                    keyspace.name,
                    keyspace.id,
                    keyspace.state().as_str_name().to_lowercase()
                )
            });
            return Err(Error::Unready(Unready(format!(
                "the source's keyspace {own} conflicts with the target's {other}; start the standby in an empty cluster"
            ))));
        }
    }
    Ok(())
}

/// Returns the target's keyspaces with the states of the source's at a `point`, and with all that have `begun`.
///
/// A removal would destroy history that the recovery point needs, so a removed keyspace is only archived.
pub fn keyspaces(point: &[KeyspaceMeta], begun: &[KeyspaceMeta], target: &[KeyspaceMeta]) -> Vec<KeyspaceMeta> {
    let mut all = BTreeMap::from_iter(target.iter().map(|keyspace| (keyspace.id, keyspace.clone())));
    for own in point.iter().chain(begun) {
        all.entry(own.id).or_insert_with(|| KeyspaceMeta {
            id: own.id,
            name: own.name.clone(),
            config: own.config.clone(),
            ..KeyspaceMeta::default()
        });
    }
    for own in point {
        if let Some(copy) = all.get_mut(&own.id).filter(|copy| copy.state() < Archived) {
            copy.set_state(own.state().min(Archived));
            copy.config.clone_from(&own.config);
        }
    }
    all.into_values().collect()
}

/// Returns the part of `edit` that disables or archives keyspaces, and leaves in it only their creation.
pub fn take_closings(edit: &mut Edit, target: &Tenants) -> Edit {
    let mut closings = Edit::default();
    for keyspace in &mut edit.keyspaces {
        let current = target.keyspace(keyspace.id).map_or(Enabled, KeyspaceMeta::state);
        if keyspace.state() > current {
            closings.keyspaces.push(keyspace.clone());
            keyspace.set_state(current);
        }
    }
    closings
}

/// Gives `policy` the grants and quotas of `wanted`, and no others of `carried`.
pub fn replace(policy: &mut Policy, carried: &Policy, wanted: &Policy) {
    let both = [carried, wanted];
    let granted = HashSet::<_>::from_iter(both.iter().flat_map(|other| &other.grants).map(subject));
    let limited = BTreeSet::from_iter(both.iter().flat_map(|other| &other.keyspaces).map(|keyspace| keyspace.id));
    policy.grants.retain(|grant| !granted.contains(&subject(grant)));
    policy.grants.extend_from_slice(&wanted.grants);
    policy.keyspaces.retain(|keyspace| !limited.contains(&keyspace.id));
    policy.keyspaces.extend_from_slice(&wanted.keyspaces);
}

/// A policy has at most one grant for each of these.
fn subject(grant: &Grant) -> (&str, Option<&Scope>) {
    (&grant.name, grant.scope.as_ref())
}

#[cfg(test)]
mod tests {
    use proto::keyspacepb::KeyspaceState::{self, Disabled, Tombstone};

    use super::*;

    fn tenants(keyspaces: &[(u32, &str, KeyspaceState)]) -> Tenants {
        let keyspace = |&(id, name, state): &(u32, &str, KeyspaceState)| KeyspaceMeta {
            id,
            name: name.to_owned(),
            state: state.into(),
            ..KeyspaceMeta::default()
        };
        Tenants::new(keyspaces.iter().map(keyspace).collect(), Policy::default())
    }

    #[test]
    fn the_target_loses_only_the_grants_that_came_from_the_source() {
        let policy = |names: &str| Policy {
            grants: Vec::from_iter(names.split(' ').map(|name| Grant {
                name: name.to_owned(),
                ..Grant::default()
            })),
            ..Policy::default()
        };
        let [wanted, carried, mut current] = ["kept new", "kept revoked unsent", "kept own revoked"].map(policy);
        replace(&mut current, &carried, &wanted);
        assert_eq!(current, policy("own kept new"));
    }

    #[test]
    fn keyspaces_follow_the_source_unless_they_conflict() {
        let source = tenants(&[
            (1, "a", Enabled),
            (2, "b", Tombstone),
            (3, "c", Tombstone),
            (4, "d", Disabled),
        ]);
        let target = tenants(&[(1, "a", Disabled), (2, "b", Enabled), (3, "c", Tombstone)]);
        check_keyspaces(&source, &target).unwrap();
        for other in [(1, "z", Enabled), (9, "a", Enabled), (1, "a", Archived)] {
            assert!(check_keyspaces(&source, &tenants(&[other])).is_err(), "{other:?}");
        }
        let begun = tenants(&[(5, "e", Disabled)]);
        let wanted = Tenants::new(
            keyspaces(&source.keyspaces, &begun.keyspaces, &target.keyspaces),
            Policy::default(),
        );
        let mut edit = target.edit_to(&wanted);
        let closings = take_closings(&mut edit, &target);
        assert_eq!(
            closings.keyspaces,
            tenants(&[(2, "b", Archived), (4, "d", Disabled)]).keyspaces
        );
        let opened = tenants(&[(1, "a", Enabled), (2, "b", Enabled), (4, "d", Enabled), (5, "e", Enabled)]);
        assert_eq!(edit.keyspaces, opened.keyspaces);
    }
}
