//! Selects the grants and quotas that belong to some keys. It is pure.
//!
//! A keyspace's grants and quota belong to each of its keys. A grant of a prefix belongs only to a range that has the whole
//! prefix, so that a copy of a few keys opens no others. Grants of etcd keys belong to the whole cluster.

use base::KeyRange;
use proto::ferrite_backup::Span;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Grant, Policy};

use crate::span;

/// Returns the part of `policy` that belongs to `spans`.
pub fn narrow(policy: &Policy, spans: &[Span]) -> Policy {
    let mut part = policy.clone();
    part.grants.retain(|grant| has_grant(spans, grant));
    part.keyspaces.retain(|keyspace| has_keyspace(spans, keyspace.id));
    part
}

/// Updates `policy` from other records of the same cluster. Each comes with its keys, and only the newer ones count.
pub(crate) fn update(policy: &mut Policy, mut records: Vec<(Policy, Vec<Span>)>) {
    records.retain(|(record, _)| record.version > policy.version);
    records.sort_by_key(|(record, _)| record.version);
    for (newer, spans) in records {
        policy.grants.retain(|grant| !has_grant(&spans, grant));
        policy.grants.extend(newer.grants);
        policy.keyspaces.retain(|keyspace| !has_keyspace(&spans, keyspace.id));
        policy.keyspaces.extend(newer.keyspaces);
        (policy.version, policy.enforcement) = (newer.version, newer.enforcement);
    }
}

pub(crate) fn has_keyspace(spans: &[Span], id: u32) -> bool {
    span::overlap(&span::of_keyspace(id), spans)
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
    use super::*;

    fn policy(version: u64, scopes: &[Scope]) -> Policy {
        let grant = |scope: &Scope| Grant {
            scope: Some(scope.clone()),
            ..Grant::default()
        };
        Policy {
            version,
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
        let records = [(6, 1), (4, 2)].map(|(version, id)| (policy(version, &[]), span::of_keyspace(id).into()));
        update(&mut saved, records.into());
        assert_eq!(saved, policy(6, &[Scope::Keyspace(2)]));
    }
}
