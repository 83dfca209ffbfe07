//! Selects the grants and quotas that belong to some keys. It is pure.
//!
//! A keyspace's grants and quota belong to each of its keys. A grant of a prefix belongs only to a range that has the whole
//! prefix, so that a copy of a few keys opens no others. Grants of etcd keys belong to the whole cluster. Revoked
//! certificates belong to every key, and those of all records count, whatever their age.
//!
//! A PD that was rebuilt from the stores has lost the policy, which must not count as a revocation. Two facts reveal the loss:
//! enforcement never returns to `Unset`, and PD never forgets a keyspace, not even a removed one.

use std::collections::{BTreeSet, HashMap};

use base::KeyRange;
use proto::ferrite_backup::{LogTenants, Span};
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Edit, Enforcement, Grant, Policy};
use proto::revocation;

use crate::span;

/// The policy that a backup or a log has recorded for its keys.
pub struct Record {
    pub policy: Policy,
    pub spans: Vec<Span>,
    /// The record says nothing about other keyspaces. `None` for a log, which [inherits](inherit) those.
    pub keyspaces: Option<BTreeSet<u32>>,
}

/// Returns the part of `policy` that belongs to `spans`.
pub fn narrow(policy: &Policy, spans: &[Span]) -> Policy {
    let mut part = policy.clone();
    part.grants.retain(|grant| has_grant(spans, grant));
    part.keyspaces.retain(|keyspace| has_keyspace(spans, keyspace.id));
    part
}

/// Keeps the part of `edit` that belongs to `spans`.
pub fn narrow_edit(edit: &mut Edit, spans: &[Span]) {
    edit.keyspaces.retain(|keyspace| has_keyspace(spans, keyspace.id));
    edit.grants.retain(|grant| has_grant(spans, grant));
    edit.quotas.retain(|keyspace| has_keyspace(spans, keyspace.id));
}

/// Takes from an earlier `policy` all access that the `latest` one does not give. To start enforcement also takes access away.
pub fn restrict(policy: &mut Policy, latest: &Policy) {
    let allowed = HashMap::<_, _>::from_iter(latest.grants.iter().map(|grant| ((&grant.name, &grant.scope), grant.access)));
    let limits = Vec::from_iter(
        policy
            .grants
            .iter()
            .map(|grant| allowed.get(&(&grant.name, &grant.scope)).copied()),
    );
    let kept = std::mem::take(&mut policy.grants)
        .into_iter()
        .zip(limits)
        .filter_map(|(grant, limit)| {
            let access = grant.access.min(limit?);
            Some(Grant { access, ..grant })
        });
    policy.grants = kept.collect();
    revocation::merge(&mut policy.revocations, &latest.revocations);
    policy.security.clone_from(&latest.security);
    if latest.enforcement() == Enforcement::On {
        policy.set_enforcement(Enforcement::On);
    }
}

/// Removes the grants and quotas of the keyspaces that are not among `ids`, and returns them.
pub fn take_other_keyspaces(policy: &mut Policy, ids: &BTreeSet<u32>) -> Policy {
    let is_other = |grant: &mut Grant| matches!(grant.scope, Some(Scope::Keyspace(id)) if !ids.contains(&id));
    Policy {
        grants: policy.grants.extract_if(.., is_other).collect(),
        keyspaces: policy
            .keyspaces
            .extract_if(.., |limited| !ids.contains(&limited.id))
            .collect(),
        ..Policy::default()
    }
}

/// Updates `policy` from other records of the same cluster. The grants and quotas of older ones do not count.
pub fn update(policy: &mut Policy, mut records: Vec<Record>) {
    for record in &records {
        revocation::merge(&mut policy.revocations, &record.policy.revocations);
    }
    records.retain(|record| record.policy.version >= policy.version);
    records.sort_by_key(|record| record.policy.version);
    for mut record in records {
        policy.security = record.policy.security.take().or(policy.security.take());
        if is_lost(policy, &record.policy) {
            continue;
        }
        let forgotten = record.keyspaces.map(|known| take_other_keyspaces(policy, &known));
        policy.grants.retain(|grant| !has_grant(&record.spans, grant));
        policy.keyspaces.retain(|keyspace| !has_keyspace(&record.spans, keyspace.id));
        (policy.version, policy.enforcement) = (record.policy.version, record.policy.enforcement);
        extend(policy, record.policy);
        extend(policy, forgotten.unwrap_or_default());
    }
}

/// Returns what PD knows now, and what it has lost since the `previous` record.
pub fn inherit(mut current: LogTenants, mut previous: LogTenants) -> LogTenants {
    let (ids, names): (BTreeSet<_>, BTreeSet<_>) = current.keyspaces.iter().map(|known| (known.id, &known.name)).unzip();
    previous
        .keyspaces
        .retain(|old| !ids.contains(&old.id) && !names.contains(&old.name));
    current.keyspaces.extend(previous.keyspaces);
    current.keyspaces.sort_by_key(|keyspace| keyspace.id);
    let (policy, mut old) = (current.policy.get_or_insert_default(), previous.policy.unwrap_or_default());
    revocation::merge(&mut old.revocations, &policy.revocations);
    policy.revocations.clone_from(&old.revocations);
    if is_lost(&old, policy) {
        old.security = policy.security.take().or(old.security);
        *policy = old;
    } else {
        extend(policy, take_other_keyspaces(&mut old, &ids));
    }
    current
}

pub fn has_keyspace(spans: &[Span], id: u32) -> bool {
    span::overlap(&span::of_keyspace(id), spans)
}

/// Returns true if `newer` is not a change of `older`, but all that a rebuilt PD has so far.
fn is_lost(older: &Policy, newer: &Policy) -> bool {
    newer.is_untouched() || (older.enforcement(), newer.enforcement()) == (Enforcement::On, Enforcement::Unset)
}

fn extend(policy: &mut Policy, more: Policy) {
    policy.grants.extend(more.grants);
    policy.keyspaces.extend(more.keyspaces);
}

fn has_grant(spans: &[Span], grant: &Grant) -> bool {
    match &grant.scope {
        Some(Scope::Keyspace(id)) => has_keyspace(spans, *id),
        Some(Scope::Prefix(prefix)) => {
            let keys = [true, false].map(|is_txn| span::of_client(None, &KeyRange::prefix(prefix.clone()), is_txn));
            keys.iter().any(|keys| span::is_within(keys, spans))
        }
        Some(Scope::EtcdPrefix(_)) | None => spans.iter().any(span::is_unbounded),
    }
}

#[cfg(test)]
mod tests {
    use proto::ferrite_tenant::Revocation;
    use proto::keyspacepb::KeyspaceMeta;

    use super::*;

    fn policy(version: u64, scopes: &[Scope]) -> Policy {
        let grant = |scope: &Scope| Grant {
            scope: Some(scope.clone()),
            ..Grant::default()
        };
        Policy {
            version,
            enforcement: Enforcement::On.into(),
            grants: scopes.iter().map(grant).collect(),
            ..Policy::default()
        }
    }

    #[test]
    fn a_range_takes_no_grant_that_would_open_other_keys() {
        let scopes = [
            Scope::Prefix("ab".into()),
            Scope::Prefix("".into()),
            Scope::EtcdPrefix("a".into()),
        ];
        let of = |prefix: &'static str| narrow(&policy(1, &scopes), &[span::of_client(None, &KeyRange::prefix(prefix), true)]);
        assert_eq!(
            [of(""), of("a"), of("abc")],
            [3, 1, 0].map(|count| policy(1, &scopes[..count]))
        );
    }

    #[test]
    fn a_newer_record_revokes_only_within_its_keys() {
        let mut saved = policy(5, &[1, 2].map(Scope::Keyspace));
        let records = [(6, 1), (4, 2)].map(|(version, id)| Record {
            policy: policy(version, &[]),
            spans: span::of_keyspace(id).into(),
            keyspaces: None,
        });
        update(&mut saved, records.into());
        assert_eq!(saved, policy(6, &[Scope::Keyspace(2)]));
    }

    #[test]
    fn no_record_revives_a_certificate() {
        let revoking = |version, name| Policy {
            revocations: vec![Revocation::of_name(name, 9)],
            ..policy(version, &[])
        };
        let both = ["a", "b"].map(|name| Revocation::of_name(name, 9));
        for version in [0, 4, 6] {
            let (mut saved, other) = (revoking(5, "a"), narrow(&revoking(version, "b"), &[]));
            let logged = |policy: &Policy| LogTenants {
                policy: Some(policy.clone()),
                ..LogTenants::default()
            };
            assert_eq!(inherit(logged(&other), logged(&saved)).policy.unwrap().revocations, both);
            update(
                &mut saved,
                vec![Record {
                    policy: other,
                    spans: Vec::new(),
                    keyspaces: None,
                }],
            );
            assert_eq!(saved.revocations, both);
        }
    }

    #[test]
    fn a_rebuilt_pd_neither_ends_enforcement_nor_revokes_for_keyspaces_that_it_has_forgotten() {
        let keyspace = |id: &u32| KeyspaceMeta {
            id: *id,
            name: id.to_string(),
            ..KeyspaceMeta::default()
        };
        let logged = |policy: &Policy, ids: &[u32]| LogTenants {
            policy: Some(policy.clone()),
            keyspaces: ids.iter().map(keyspace).collect(),
        };
        let (before, unset) = (policy(5, &[1, 2].map(Scope::Keyspace)), |version| Policy {
            version,
            ..Policy::default()
        });
        for (rebuilt, known, expected) in [
            (unset(0), vec![], before.clone()),
            (unset(6), vec![1], before.clone()),
            (policy(6, &[]), vec![], policy(6, &[1, 2].map(Scope::Keyspace))),
            (policy(6, &[]), vec![1], policy(6, &[Scope::Keyspace(2)])),
        ] {
            assert_eq!(
                inherit(logged(&rebuilt, &known), logged(&before, &[1, 2])),
                logged(&expected, &[1, 2])
            );
            let (mut saved, keyspaces) = (before.clone(), Some(BTreeSet::from_iter(known)));
            update(
                &mut saved,
                vec![Record {
                    policy: rebuilt,
                    spans: vec![Span::default()],
                    keyspaces,
                }],
            );
            assert_eq!(saved, expected);
        }
    }
}
