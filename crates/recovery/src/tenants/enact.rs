//! Applies an [`Edit`] to a cluster. It compares the edit with the cluster's state first, so it can be repeated.

use backup::Result;
use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Access, Edit, Grant, GrantList, PatchConfig, SetQuota, SetState};
use proto::keyspacepb::KeyspaceMeta;
use proto::keyspacepb::KeyspaceState::{self, Archived, Disabled, Enabled, Tombstone};

use super::Tenants;
use crate::Connections;

/// PD accepts this many in one change.
const GRANTS_PER_CHANGE: usize = 256;
/// Each change waits about a second for the stores.
const CHANGES_AT_ONCE: usize = 32;

/// Calls `check` before each change. An archived keyspace cannot be opened again, and stays as it is.
pub async fn enact(cluster: &Connections, edit: &Edit, check: impl AsyncFn() -> Result<()>) -> Result<()> {
    if *edit == Edit::default() {
        return Ok(());
    }
    let current = Tenants::read(cluster).await?;
    let wanted = current.with([edit]);
    let edit = current.edit_to(&wanted);
    if let Some(enforcement) = edit.enforcement {
        check().await?;
        super::enforce(cluster, Kind::Enforce(enforcement)).await?;
    }
    for keyspace in edit.keyspaces.iter().filter(|own| current.keyspace(own.id).is_none()) {
        check().await?;
        super::create_keyspace(cluster, keyspace).await?;
    }
    for changes in steps(&edit, &current, &wanted) {
        let applied = stream::iter(changes).map(async |change| {
            check().await?;
            super::change(cluster, change).await.map(drop)
        });
        applied.buffer_unordered(CHANGES_AT_ONCE).try_collect::<()>().await?;
    }
    Ok(())
}

/// Returns the changes that remain once the keyspaces exist. Those of one step can be applied in any order.
fn steps(edit: &Edit, current: &Tenants, wanted: &Tenants) -> Vec<Vec<Kind>> {
    let is_live = |id| wanted.keyspace(id).is_some() && current.keyspace(id).is_none_or(|old| old.state() != Tombstone);
    let is_revoked = |grant: &&Grant| grant.access() == Access::None;
    let is_granted = |grant: &&Grant| !is_revoked(grant) && !matches!(grant.scope, Some(Scope::Keyspace(id)) if !is_live(id));
    let revocations = lists(edit.grants.iter().filter(is_revoked)).into_iter().map(Kind::Revoke);
    let mut others = Vec::from_iter(lists(edit.grants.iter().filter(is_granted)).into_iter().map(Kind::Grant));
    others.extend(edit.keyspaces.iter().filter_map(|own| patch(own, current.keyspace(own.id)?)));
    others.extend(edit.quotas.iter().filter(|limited| is_live(limited.id)).map(|limited| {
        let quota = limited.quota.unwrap_or_default();
        Kind::SetQuota(SetQuota {
            keyspace: limited.id,
            space_bytes: Some(quota.space_bytes),
            requests_per_second: Some(quota.requests_per_second),
            gc_life_time_ms: Some(quota.gc_life_time_ms),
            priority: Some(quota.priority),
        })
    }));
    let states = [Enabled, Disabled, Archived, Tombstone].map(|state| {
        let passing = edit.keyspaces.iter().filter(|own| passes(state, own, current));
        Vec::from_iter(passing.map(|own| {
            let (keyspace, state) = (own.id, state.into());
            Kind::SetState(SetState { keyspace, state })
        }))
    });
    [revocations.collect(), others].into_iter().chain(states).collect()
}

/// Returns true if a keyspace must be set to `state` on its way to `wanted`.
fn passes(state: KeyspaceState, wanted: &KeyspaceMeta, current: &Tenants) -> bool {
    let (from, to) = (
        current.keyspace(wanted.id).map_or(Enabled, KeyspaceMeta::state),
        wanted.state(),
    );
    (from < state && state <= to) || (from, to, state) == (Disabled, Enabled, Enabled)
}

fn patch(wanted: &KeyspaceMeta, current: &KeyspaceMeta) -> Option<Kind> {
    (wanted.config != current.config && current.state() < Archived).then(|| {
        Kind::PatchConfig(PatchConfig {
            keyspace: wanted.id,
            puts: wanted.config.clone(),
            deletes: current.config.keys().cloned().collect(),
        })
    })
}

fn lists<'a>(grants: impl Iterator<Item = &'a Grant>) -> Vec<GrantList> {
    let grants = Vec::from_iter(grants.cloned());
    let chunks = grants.chunks(GRANTS_PER_CHANGE);
    chunks.map(|chunk| GrantList { grants: chunk.to_vec() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyspaces_pass_through_each_state_and_never_leave_the_archive() {
        let list = |states: &[KeyspaceState]| {
            Vec::from_iter((1..).zip(states).map(|(id, state)| KeyspaceMeta {
                id,
                name: format!("k{id}"),
                state: (*state).into(),
                ..KeyspaceMeta::default()
            }))
        };
        let [current, wanted] = [
            list(&[Disabled, Enabled, Archived]),
            list(&[Enabled, Tombstone, Enabled, Disabled]),
        ]
        .map(|keyspaces| Tenants::new(keyspaces, Default::default()));
        let id_of = |change: &Kind| match change {
            Kind::SetState(set) => set.keyspace,
            other => panic!("unexpected {other:?}"),
        };
        let steps = steps(&current.edit_to(&wanted), &current, &wanted);
        let ids = Vec::from_iter(steps.iter().map(|step| Vec::from_iter(step.iter().map(id_of))));
        assert_eq!(ids, [vec![], vec![], vec![1], vec![2, 4], vec![2], vec![2]]);
    }
}
