//! Applies changes of grants, quotas and the states of keyspaces (RFC 18), and records each as an event (RFC 48).

use std::collections::BTreeSet;
use std::sync::Arc;

use base::{Ts, WallTime};
use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::DeleteRangeRequest;
use proto::ferrite_pd::{CreateKeyspace, EtcdCommand, etcd_command};
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{
    Access, Adoption, Change, Enforcement, Grant, KeyspacePolicy, Policy, Quota, Revocation, SetQuota, SetSecurity,
};
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use proto::metapb::Store;

use super::{State, is_tombstone};
use crate::request::Reply;
use crate::{Error, timeline};

/// Every node holds all grants in memory, and receives them after each change.
const GRANTS_MAX: usize = 16_384;
const GRANTS_PER_NAME_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 128;
const PREFIX_BYTES_MAX: usize = 256;
/// About 45,000 names, or 23,000 single certificates.
const REVOCATIONS_BYTES_MAX: usize = 2 << 20;
/// X.509 allows a common name of 64 characters, of up to four bytes each.
const REVOCATION_BYTES_MAX: usize = 384;

impl State {
    pub(super) fn create_keyspace(&mut self, request: &CreateKeyspace) -> Result<Reply, Error> {
        let made = [self.keyspaces.create(request)?];
        if request.ts > 0 {
            let undo = timeline::difference((&made, &self.tenants), (&[], &self.tenants));
            self.tenant_history.push(Ts(request.ts), undo);
        }
        Ok(Reply::Keyspaces(made.into()))
    }

    pub(super) fn require_grants_from_the_start(&mut self) {
        let policy = Arc::make_mut(&mut self.tenants);
        policy.security.get_or_insert_default().requires_grants = true;
        (policy.version, policy.has_only_revocations) = (1, true);
    }

    pub(super) fn change_tenants(&mut self, change: &Change) -> Result<Reply, Error> {
        let ids = match &change.kind {
            Some(Kind::SetState(set)) => BTreeSet::from([set.keyspace]),
            Some(Kind::PatchConfig(patch)) => BTreeSet::from([patch.keyspace]),
            Some(Kind::RemoveKeyspace(removal)) => BTreeSet::from([removal.keyspace]),
            Some(Kind::EraseKeyspace(id)) => BTreeSet::from([*id]),
            Some(Kind::Adopt(adoption)) => adoption.keyspaces.iter().map(|keyspace| keyspace.id).collect(),
            _ => BTreeSet::new(),
        };
        let named = |state: &State| Vec::from_iter(ids.iter().filter_map(|id| state.keyspaces.get(*id).ok().cloned()));
        let (keyspaces, policy) = (named(self), self.tenants.clone());
        let reply = self.apply_change(change)?;
        if change.ts > 0 {
            let undo = timeline::difference((&named(self), &self.tenants), (&keyspaces, &policy));
            self.tenant_history.push(Ts(change.ts), undo);
        }
        Ok(reply)
    }

    fn apply_change(&mut self, change: &Change) -> Result<Reply, Error> {
        let kind = change
            .kind
            .as_ref()
            .ok_or_else(|| invalid("this version does not support that change"))?;
        if !matches!(kind, Kind::PatchConfig(_)) {
            self.check_stores_know_tenants()?;
        }
        let mut policy = Policy::clone(&self.tenants);
        let mut changed = None;
        match kind {
            Kind::Grant(list) => self.grant(&mut policy, &list.grants)?,
            Kind::Revoke(list) => list.grants.iter().try_for_each(|grant| revoke(&mut policy, grant))?,
            Kind::Enforce(code) => match Enforcement::try_from(*code) {
                Ok(enforcement @ (Enforcement::On | Enforcement::Off)) => policy.set_enforcement(enforcement),
                Ok(Enforcement::Unset) | Err(_) => return Err(invalid("enforcement must be on or off")),
            },
            Kind::SetSecurity(set) => set_security(&mut policy, set)?,
            Kind::SetQuota(quota) => self.set_quota(&mut policy, quota)?,
            Kind::SetState(set) => {
                let state = KeyspaceState::try_from(set.state).map_err(|_| invalid("unknown keyspace state"))?;
                changed = Some(self.set_state(&mut policy, set.keyspace, state, change.now_ms / 1000)?);
            }
            Kind::Adopt(adoption) => {
                let before = self.keyspaces.clone();
                let adopted = self.adopt(&mut policy, adoption, change.now_ms / 1000);
                adopted.inspect_err(|_| self.keyspaces = before)?;
            }
            Kind::RevokeCertificates(request) => revoke_certificates(&mut policy, &request.revocations)?,
            Kind::PatchConfig(patch) => {
                let patched = self.keyspaces.patch_config(patch, change.now_ms / 1000)?;
                return Ok(Reply::Keyspaces(vec![patched]));
            }
            Kind::RemoveKeyspace(removal) => {
                let now_seconds = change.now_ms / 1000;
                changed = Some(self.keyspaces.remove(removal.keyspace, removal.grace_seconds, now_seconds)?);
            }
            Kind::EraseKeyspace(id) => changed = Some(self.erase(&mut policy, *id, change.now_ms)?),
        }
        self.separate_gc_scopes(&policy);
        policy.has_only_revocations = policy.is_untouched() && matches!(kind, Kind::RevokeCertificates(_) | Kind::SetSecurity(_));
        // A PD that is rebuilt without its data must still continue above the version that the stores hold.
        policy.version = change.now_ms.max(policy.version + 1);
        self.tenants = Arc::new(policy);
        Ok(Reply::Keyspaces(changed.into_iter().collect()))
    }

    /// Gives a rebuilt PD the keyspaces that a store remembers, with their states and quotas.
    pub(crate) fn restore_keyspaces(&mut self, remembered: &[KeyspacePolicy], now: WallTime) {
        let mut policy = Policy::default();
        for KeyspacePolicy { id, name, state, quota } in remembered {
            let request = CreateKeyspace {
                name: name.clone(),
                id: *id,
                now_seconds: now.seconds(),
                ..CreateKeyspace::default()
            };
            let existing = self.keyspaces.get(*id).cloned();
            let mut keyspace = existing.or_else(|_| self.keyspaces.create(&request));
            let steps = [KeyspaceState::Disabled, KeyspaceState::Archived, KeyspaceState::Tombstone];
            for step in steps.into_iter().filter(|step| i32::from(*step) <= *state) {
                keyspace = keyspace.and_then(|_| self.keyspaces.set_state(*id, step, now.seconds()));
            }
            // The lost PD has accepted the same changes.
            if let Ok(keyspace) = keyspace {
                update_keyspace(&mut policy, &keyspace, |_| quota.unwrap_or_default());
            }
        }
        if !policy.keyspaces.is_empty() {
            self.separate_gc_scopes(&policy);
            // The policy still counts as untouched, so that a restore brings back the grants.
            (policy.version, policy.has_only_revocations) = (now.0, true);
            self.tenants = Arc::new(policy);
        }
    }

    /// From now on, the shared safe point must not pass a keyspace's own life time.
    fn separate_gc_scopes(&mut self, policy: &Policy) {
        for limited in &policy.keyspaces {
            if limited.quota.is_some_and(|quota| quota.gc_life_time_ms > 0) && !self.gc.keyspaces.contains_key(&limited.id) {
                self.gc.separate(limited.id);
            }
        }
    }

    pub(crate) fn serving_stores(&self) -> impl Iterator<Item = &Store> {
        self.stores.values().filter(|store| !is_tombstone(store))
    }

    /// After an error, the caller must put the keyspaces back.
    fn adopt(&mut self, policy: &mut Policy, adoption: &Adoption, now_seconds: u64) -> Result<(), Error> {
        let mut created = BTreeSet::new();
        for KeyspaceMeta {
            id, name, config, state, ..
        } in &adoption.keyspaces
        {
            if !self.keyspaces.get(*id).is_ok_and(|existing| existing.name == *name) {
                let request = CreateKeyspace {
                    name: name.clone(),
                    id: *id,
                    config: config.clone(),
                    now_seconds,
                    ..CreateKeyspace::default()
                };
                let id = self.keyspaces.create(&request)?.id;
                created.insert(id);
                // An archived keyspace could never be read again.
                if *state != i32::from(KeyspaceState::Enabled) {
                    self.set_state(policy, id, KeyspaceState::Disabled, now_seconds)?;
                }
            }
        }
        let Some(saved) = &adoption.policy else { return Ok(()) };
        let is_fresh = policy.enforcement() == Enforcement::Unset;
        if is_fresh {
            policy.set_enforcement(saved.enforcement());
        }
        for limited in saved
            .keyspaces
            .iter()
            .filter(|limited| is_fresh || created.contains(&limited.id))
        {
            update_keyspace(policy, self.live_keyspace(limited.id)?, |_| limited.quota.unwrap_or_default());
        }
        if policy.enforcement() == Enforcement::Unset {
            return Ok(());
        }
        let mut grants = saved.grants.clone();
        grants.retain(|grant| is_fresh || matches!(grant.scope, Some(Scope::Keyspace(id)) if created.contains(&id)));
        self.add_grants(policy, &grants)
    }

    fn grant(&mut self, policy: &mut Policy, grants: &[Grant]) -> Result<(), Error> {
        if grants.is_empty() || grants.len() > GRANTS_PER_NAME_MAX {
            return Err(invalid(format!("expected 1 to {GRANTS_PER_NAME_MAX} grants")));
        }
        self.add_grants(policy, grants)
    }

    fn add_grants(&mut self, policy: &mut Policy, grants: &[Grant]) -> Result<(), Error> {
        for grant in grants {
            self.check_grant(grant)?;
            match policy.grants.binary_search_by_key(&timeline::order(grant), timeline::order) {
                Ok(at) => policy.grants[at] = grant.clone(),
                Err(at) => policy.grants.insert(at, grant.clone()),
            }
            let first = policy.grants.partition_point(|other| other.name < grant.name);
            let of_name = policy.grants[first..].partition_point(|other| other.name == grant.name);
            if of_name > GRANTS_PER_NAME_MAX || policy.grants.len() > GRANTS_MAX {
                return Err(invalid(format!(
                    "the limit of {GRANTS_PER_NAME_MAX} grants per name or {GRANTS_MAX} in total is reached: revoke unused ones"
                )));
            }
        }
        if policy.enforcement() == Enforcement::Unset {
            policy.set_enforcement(Enforcement::On);
        }
        for grant in grants {
            if let Some(Scope::Keyspace(id)) = grant.scope {
                // In the shared scope, the tenant's old transactions would hold back the GC of all others.
                self.gc.separate(id);
            }
        }
        Ok(())
    }

    fn check_grant(&self, grant: &Grant) -> Result<(), Error> {
        if grant.name.is_empty() || grant.name.len() > NAME_BYTES_MAX || grant.name.contains(char::is_control) {
            return Err(invalid(format!(
                "a certificate name must have 1 to {NAME_BYTES_MAX} bytes and no control characters"
            )));
        }
        if grant.access() == Access::None {
            return Err(invalid("a grant must give read or write access"));
        }
        match &grant.scope {
            None => Err(invalid("a grant requires a keyspace or a prefix")),
            Some(Scope::Keyspace(id)) => self.live_keyspace(*id).map(drop),
            Some(Scope::Prefix(prefix) | Scope::EtcdPrefix(prefix)) if prefix.len() > PREFIX_BYTES_MAX => Err(invalid(format!(
                "a prefix of {} bytes exceeds the limit of {PREFIX_BYTES_MAX}",
                prefix.len()
            ))),
            Some(Scope::Prefix(prefix)) if self.has_keyspaces() && !matches!(prefix.first(), None | Some(b'm' | b't')) => Err(
                invalid("on API V2, a prefix can only name TiDB's keys, which start with `m` or `t`: grant a keyspace instead"),
            ),
            Some(Scope::Prefix(_) | Scope::EtcdPrefix(_)) => Ok(()),
        }
    }

    fn set_quota(&self, policy: &mut Policy, set: &SetQuota) -> Result<(), Error> {
        update_keyspace(policy, self.live_keyspace(set.keyspace)?, |quota| Quota {
            space_bytes: set.space_bytes.unwrap_or(quota.space_bytes),
            requests_per_second: set.requests_per_second.unwrap_or(quota.requests_per_second),
            gc_life_time_ms: set.gc_life_time_ms.unwrap_or(quota.gc_life_time_ms),
            priority: set.priority.unwrap_or(quota.priority),
        });
        Ok(())
    }

    fn set_state(&mut self, policy: &mut Policy, id: u32, state: KeyspaceState, now_seconds: u64) -> Result<KeyspaceMeta, Error> {
        self.check_has_keyspaces()?;
        let keyspace = self.keyspaces.set_state(id, state, now_seconds)?;
        let is_deleted = state == KeyspaceState::Tombstone;
        update_keyspace(policy, &keyspace, |quota| if is_deleted { Quota::default() } else { quota });
        if is_deleted {
            policy.grants.retain(|grant| grant.scope != Some(Scope::Keyspace(id)));
            Arc::make_mut(&mut self.gc.keyspaces).remove(&id);
            self.delete_etcd_prefix(&crate::gc::tidb_key(Some(id), "/"));
        }
        Ok(keyspace)
    }

    /// Returns true if the cluster has run for the whole grace period of a removed keyspace. Downtime and a jump of the clock do not
    /// count, because nobody could have undone the removal then.
    pub(crate) fn is_erasable(&self, keyspace: &KeyspaceMeta, now_ms: u64) -> bool {
        let since_seconds = u64::try_from(keyspace.state_changed_at).unwrap_or_default();
        keyspace.erase_seconds().is_some_and(|seconds| {
            let grace_ms = (seconds - since_seconds).saturating_mul(1000);
            self.gc.gaps.before(Ts::compose(now_ms, 0), grace_ms).physical_ms() / 1000 > since_seconds
        })
    }

    fn erase(&mut self, policy: &mut Policy, id: u32, now_ms: u64) -> Result<KeyspaceMeta, Error> {
        if !self.is_erasable(self.keyspaces.get(id)?, now_ms) {
            return Err(invalid(format!("keyspace {id} is not past a grace period")));
        }
        self.set_state(policy, id, KeyspaceState::Archived, now_ms / 1000)?;
        self.set_state(policy, id, KeyspaceState::Tombstone, now_ms / 1000)
    }

    fn delete_etcd_prefix(&mut self, prefix: &str) {
        let kind = Some(etcd_command::Kind::DeleteRange(DeleteRangeRequest {
            key: Bytes::copy_from_slice(prefix.as_bytes()),
            range_end: base::codec::prefix_end(prefix.as_bytes()).unwrap_or_default().into(),
            prev_kv: false,
        }));
        // The store accepts every deletion.
        let _deleted = self.etcd.apply(&EtcdCommand { kind });
    }

    fn live_keyspace(&self, id: u32) -> Result<&KeyspaceMeta, Error> {
        self.check_has_keyspaces()?;
        let keyspace = self.keyspaces.get(id)?;
        if keyspace.state() == KeyspaceState::Tombstone {
            return Err(invalid(format!("keyspace `{}` was deleted", keyspace.name)));
        }
        Ok(keyspace)
    }

    /// On API V1, the keys that would belong to a keyspace are ordinary keys.
    fn check_has_keyspaces(&self) -> Result<(), Error> {
        if self.has_keyspaces() {
            return Ok(());
        }
        Err(invalid(
            "keyspaces require stores that use API V2: on API V1, grant a key prefix",
        ))
    }

    pub(crate) fn has_keyspaces(&self) -> bool {
        let mut labels = self.serving_stores().flat_map(|store| &store.labels);
        labels.any(|label| label.key == proto::API_LABEL && label.value == "v2")
    }
}

fn set_security(policy: &mut Policy, set: &SetSecurity) -> Result<(), Error> {
    let security = policy.security.get_or_insert_default();
    security.requires_grants = set.requires_grants.unwrap_or(security.requires_grants);
    match set.encryption.map(Enforcement::try_from) {
        None => {}
        Some(Ok(encryption @ (Enforcement::On | Enforcement::Off))) => security.set_encryption(encryption),
        Some(Ok(Enforcement::Unset) | Err(_)) => return Err(invalid("encryption must be on or off")),
    }
    if let Some(roles) = &set.roles {
        (security.peers, security.admins) = (roles.peers.clone(), roles.admins.clone());
    }
    Ok(())
}

/// Fails if nothing is removed, so that a misspelled name does not look like a revocation.
fn revoke(policy: &mut Policy, revoked: &Grant) -> Result<(), Error> {
    let before = policy.grants.len();
    let is_revoked = |grant: &Grant| grant.name == revoked.name && (revoked.scope.is_none() || grant.scope == revoked.scope);
    policy.grants.retain(|grant| !is_revoked(grant));
    if policy.grants.len() == before {
        return Err(invalid(format!(
            "{:?} has no such grant: `ferrite ctl grants` lists them",
            revoked.name
        )));
    }
    Ok(())
}

fn revoke_certificates(policy: &mut Policy, revocations: &[Revocation]) -> Result<(), Error> {
    if let Some(bytes) = revocations
        .iter()
        .map(Message::encoded_len)
        .find(|bytes| *bytes > REVOCATION_BYTES_MAX)
    {
        return Err(invalid(format!(
            "a revocation of {bytes} bytes exceeds the limit of {REVOCATION_BYTES_MAX}: check its name"
        )));
    }
    proto::revocation::merge(&mut policy.revocations, revocations);
    if policy.revocations.iter().map(Message::encoded_len).sum::<usize>() > REVOCATIONS_BYTES_MAX {
        return Err(invalid(format!(
            "the list of revoked certificates would exceed {REVOCATIONS_BYTES_MAX} bytes: revoke by name, which replaces the \
             entries of that name, or change the CA"
        )));
    }
    Ok(())
}

/// Sets the keyspace's entry from its state and its new quota. An enabled keyspace without a quota has none.
fn update_keyspace(policy: &mut Policy, keyspace: &KeyspaceMeta, quota: impl FnOnce(Quota) -> Quota) {
    let found = policy.keyspaces.binary_search_by_key(&keyspace.id, |entry| entry.id);
    let old = found.ok().and_then(|at| policy.keyspaces.remove(at).quota);
    let quota = Some(quota(old.unwrap_or_default())).filter(|quota| *quota != Quota::default());
    if quota.is_some() || keyspace.state() != KeyspaceState::Enabled {
        let entry = KeyspacePolicy {
            id: keyspace.id,
            name: keyspace.name.clone(),
            state: keyspace.state,
            quota,
        };
        policy.keyspaces.insert(found.unwrap_or_else(|at| at), entry);
    }
}

fn invalid(reason: impl Into<String>) -> Error {
    Error::Invalid { reason: reason.into() }
}
