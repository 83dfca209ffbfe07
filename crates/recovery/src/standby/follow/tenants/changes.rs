//! Computes the changes that make the target's keyspaces, grants and quotas match the source's. It is pure.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Grant, GrantList, PatchConfig, Policy, Quota, SetQuota};
use proto::keyspacepb::KeyspaceMeta;
use proto::keyspacepb::KeyspaceState::{self, Archived, Enabled};

use crate::transfer::{Error, Result, Unready};

/// PD accepts this many in one change.
const GRANTS_PER_CHANGE: usize = 256;

/// Returns the keyspaces to create. Keys contain their keyspace's id, so names and ids must agree. Both lists ascend by id.
pub fn missing_keyspaces<'a>(source: &'a [KeyspaceMeta], target: &[KeyspaceMeta]) -> Result<Vec<&'a KeyspaceMeta>> {
    let (by_name, mut missing) = (
        BTreeMap::from_iter(target.iter().map(|keyspace| (&keyspace.name, keyspace))),
        Vec::new(),
    );
    for own in source {
        let Some(other) = find(target, own.id).or(by_name.get(&own.name).copied()) else {
            missing.push(own);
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
    Ok(missing)
}

/// Returns the ids of the keyspaces that must be set to `state` on their way to the source's state.
pub fn passing_through(state: KeyspaceState, source: &[KeyspaceMeta], target: &[KeyspaceMeta]) -> Vec<u32> {
    let passes = |own: &&KeyspaceMeta| {
        let (current, wanted) = (find(target, own.id).map_or(Enabled, KeyspaceMeta::state), own.state());
        (current < state && state <= wanted) || (wanted == state && state < current)
    };
    source.iter().filter(passes).map(|own| own.id).collect()
}

pub fn of_configs(source: &[KeyspaceMeta], target: &[KeyspaceMeta]) -> Vec<Kind> {
    let patch = |own: &KeyspaceMeta| {
        let other = find(target, own.id).filter(|other| other.config != own.config && other.state() < Archived)?;
        Some(Kind::PatchConfig(PatchConfig {
            keyspace: own.id,
            puts: own.config.clone(),
            deletes: other.config.keys().cloned().collect(),
        }))
    };
    source.iter().filter_map(patch).collect()
}

/// Returns changes, in any order, after which `current` has all of `wanted`, and nothing else of `carried`.
pub fn of_policy(wanted: &Policy, carried: &Policy, current: &Policy) -> Vec<Kind> {
    let (stale, existing) = (
        &subjects(carried) - &subjects(wanted),
        HashSet::<_>::from_iter(&current.grants),
    );
    let revoked = current.grants.iter().filter(|grant| stale.contains(&subject(grant)));
    let granted = wanted.grants.iter().filter(|grant| !existing.contains(grant));
    let mut changes = Vec::from_iter(lists(revoked).into_iter().map(Kind::Revoke));
    changes.extend(lists(granted).into_iter().map(Kind::Grant));
    let [wanted, carried, current] = [wanted, carried, current].map(quotas);
    for &keyspace in BTreeSet::from_iter(wanted.keys().chain(carried.keys())) {
        if wanted.get(&keyspace) != current.get(&keyspace) {
            let quota = wanted.get(&keyspace).copied().unwrap_or_default();
            changes.push(Kind::SetQuota(SetQuota {
                keyspace,
                space_bytes: Some(quota.space_bytes),
                requests_per_second: Some(quota.requests_per_second),
                gc_life_time_ms: Some(quota.gc_life_time_ms),
                priority: Some(quota.priority),
            }));
        }
    }
    changes
}

/// Adds the entries of `wanted` to `carried`.
pub fn extend(carried: &mut Policy, wanted: &Policy) {
    let (granted, limited) = (subjects(wanted), quotas(wanted));
    carried.grants.retain(|grant| !granted.contains(&subject(grant)));
    carried.grants.extend_from_slice(&wanted.grants);
    carried.keyspaces.retain(|keyspace| !limited.contains_key(&keyspace.id));
    carried.keyspaces.extend_from_slice(&wanted.keyspaces);
}

fn find(keyspaces: &[KeyspaceMeta], id: u32) -> Option<&KeyspaceMeta> {
    keyspaces.get(keyspaces.binary_search_by_key(&id, |keyspace| keyspace.id).ok()?)
}

/// A policy has at most one grant for each of these.
fn subject(grant: &Grant) -> (&str, Option<&Scope>) {
    (&grant.name, grant.scope.as_ref())
}

fn subjects(policy: &Policy) -> HashSet<(&str, Option<&Scope>)> {
    policy.grants.iter().map(subject).collect()
}

fn quotas(policy: &Policy) -> BTreeMap<u32, Quota> {
    policy
        .keyspaces
        .iter()
        .filter_map(|limited| Some((limited.id, limited.quota?)))
        .collect()
}

fn lists<'a>(grants: impl Iterator<Item = &'a Grant>) -> Vec<GrantList> {
    let grants = Vec::from_iter(grants.cloned());
    grants
        .chunks(GRANTS_PER_CHANGE)
        .map(|chunk| GrantList { grants: chunk.to_vec() })
        .collect()
}

#[cfg(test)]
mod tests {
    use KeyspaceState::{Disabled, Tombstone};

    use super::*;

    fn keyspace((id, name, state): (u32, &str, KeyspaceState)) -> KeyspaceMeta {
        KeyspaceMeta {
            id,
            name: name.to_owned(),
            state: state.into(),
            ..KeyspaceMeta::default()
        }
    }

    #[test]
    fn the_target_loses_only_the_grants_that_came_from_the_source() {
        let grants = |names: &str| {
            Vec::from_iter(names.split(' ').map(|name| Grant {
                name: name.to_owned(),
                ..Grant::default()
            }))
        };
        let [wanted, carried, current] = ["kept new", "kept revoked unsent", "kept own revoked"].map(|names| Policy {
            grants: grants(names),
            ..Policy::default()
        });
        let [revoked, new] = ["revoked", "new"].map(|names| GrantList { grants: grants(names) });
        assert_eq!(
            of_policy(&wanted, &carried, &current),
            [Kind::Revoke(revoked), Kind::Grant(new)]
        );
    }

    #[test]
    fn keyspaces_follow_the_source_unless_they_conflict() {
        let source = [
            (1, "a", Enabled),
            (2, "b", Tombstone),
            (3, "c", Tombstone),
            (4, "d", Disabled),
        ]
        .map(keyspace);
        let target = [(1, "a", Disabled), (2, "b", Enabled), (3, "c", Tombstone)].map(keyspace);
        assert_eq!(missing_keyspaces(&source, &target).unwrap(), [&source[3]]);
        let steps = [Enabled, Disabled, Archived].map(|state| passing_through(state, &source, &target));
        assert_eq!(steps, [vec![1], vec![2, 4], vec![2]]);
        for other in [(1, "z", Enabled), (9, "a", Enabled), (1, "a", Archived)] {
            assert!(missing_keyspaces(&source, &[keyspace(other)]).is_err(), "{other:?}");
        }
    }
}
