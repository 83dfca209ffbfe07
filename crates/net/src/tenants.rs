//! What a node knows about tenants: their grants, and the states and quotas of keyspaces (RFC 18).
//!
//! PD replicates one [`Policy`]. Each process holds the latest version that it has seen in a [`Registry`]. While the policy
//! enforces grants, every caller that is neither an admin nor a peer is a [`Tenant`], and is checked in two steps:
//!
//! 1. The listener rejects the RPCs and routes that are not for tenants ([`TenantRule`](crate::access::TenantRule)).
//! 2. The handler takes the [`Caller`] from the request, and compares the request's keys with the tenant's [`Rights`].
//!
//! Rights are looked up for each request or message, so a change applies to open connections. A stream that outlives its check,
//! such as a watch, is ended when its caller loses a right (`revocation`).

mod caller;
mod confirm;
mod key_set;
mod regions;
pub(crate) mod revocation;
mod rights;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Access, Certificate, Enforcement, Grant, KeyspacePolicy, Policy, Security};
use proto::keyspacepb::KeyspaceState;
use tokio::sync::watch;

pub(crate) use self::caller::Identity;
pub use self::caller::{Caller, FORWARDED, Tenant};
pub use self::confirm::confirm_server;
pub use self::key_set::{KeySet, keyspace_of, keyspace_ranges};
pub use self::regions::{Owner, RegionMask};
pub use self::rights::{Rights, tidb_etcd_prefix};
use self::settings::Settings;
use crate::revoked::Revoked;

/// An empty file in the data directory, which a node creates before the first grant.
const ANNOUNCED_FILE: &str = "grants-announced";

/// The policy in effect in one process. Clones share it. The default has no grants, states or quotas.
#[derive(Clone, Debug, Default)]
pub struct Registry(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    rules: watch::Sender<Arc<Rules>>,
    /// Copies of the fields of `rules` that every request reads. They are written after the rules, under their lock.
    generation: AtomicU64,
    is_enforced: AtomicBool,
    is_pending: AtomicBool,
    limits_roles: AtomicBool,
    limits_keyspaces: AtomicBool,
    settings: Mutex<Settings>,
    data_dir: OnceLock<PathBuf>,
    revoked: Revoked,
    /// Has the node's own certificate.
    acceptor: OnceLock<tls::Acceptor>,
    /// The CAs of clients, as of the last [`Registry::trust_only`].
    authorities: watch::Sender<Vec<String>>,
}

/// One version of the policy, prepared for lookups.
#[derive(Debug, Default)]
pub struct Rules {
    policy: Policy,
    /// Counts the changes in this process.
    generation: u64,
    is_enforced: bool,
    /// The process has not received the policy yet.
    is_pending: bool,
    /// Nothing shows yet that the cluster is open.
    may_be_closed: bool,
    /// The keys of the keyspaces that are not enabled.
    closed: KeySet,
    /// The latest generations at which enforcement began, a keyspace was closed, and each name lost a right.
    enforced_at: u64,
    closed_at: u64,
    revoked_at: BTreeMap<String, u64>,
}

impl Registry {
    /// Returns a registry that serves no data to possible tenants until the first [`install`](Registry::install), and gives roles
    /// as in a closed cluster.
    pub fn pending() -> Registry {
        let registry = Registry::default();
        registry.replace(|old| {
            Some(Rules {
                generation: old.generation + 1,
                is_pending: true,
                may_be_closed: true,
                ..Rules::default()
            })
        });
        registry
    }

    /// Applies `policy`, unless a later version is in effect.
    pub fn install(&self, policy: &Policy) {
        self.replace(|old| {
            (old.is_pending || policy.version > old.policy.version).then(|| {
                self.0.revoked.extend(&policy.revocations);
                let mut new = old.followed_by(policy);
                if self.is_closed_by(policy) {
                    new.enforce_after(old);
                }
                new
            })
        });
    }

    /// Gives roles as `policy` does until the first [`install`](Registry::install). A PD member takes it from its log, because it
    /// needs its peers to learn a newer one.
    pub fn assume(&self, policy: &Policy) {
        self.replace(|old| {
            let assumed = Policy {
                security: policy.security.clone(),
                ..Policy::default()
            };
            old.is_pending.then(|| Rules {
                is_pending: true,
                ..old.followed_by(&assumed)
            })
        });
        if self.is_closed_by(policy) {
            self.assume_enforced();
        }
    }

    /// Returns true if `policy` makes this node enforce grants. A cluster without TLS is open until its first grant.
    pub fn is_closed_by(&self, policy: &Policy) -> bool {
        policy.enforcement() == Enforcement::On || (policy.enforces_grants() && self.has_tls())
    }

    /// The revocations of all policies so far.
    pub fn revoked(&self) -> &Revoked {
        &self.0.revoked
    }

    pub(crate) fn set_acceptor(&self, acceptor: &tls::Acceptor) {
        self.0.acceptor.get_or_init(|| acceptor.clone());
    }

    /// Returns the certificate of this node, or `None` without TLS. It looks for changed files.
    pub fn own_certificate(&self) -> Option<Certificate> {
        self.0.acceptor.get()?.credential().map(crate::revoked::certificate_of)
    }

    /// Closes the connections of every CA but these, because its key may have leaked.
    pub fn trust_only(&self, authorities: Vec<String>) {
        self.0.authorities.send_replace(authorities);
    }

    /// Completes when a later [`Registry::trust_only`] omits this CA.
    pub(crate) async fn authority_removed(self, authority: String) {
        let mut trusted = self.0.authorities.subscribe();
        while trusted.changed().await.is_ok() && trusted.borrow().contains(&authority) {}
    }

    /// Enforces grants until a policy turns them off. A node calls this if its disk shows that it has enforced them before, so
    /// that a PD which has lost its data does not open the cluster.
    pub fn assume_enforced(&self) {
        self.replace(|old| {
            (old.policy.enforcement() == Enforcement::Unset && !old.is_enforced).then(|| Rules {
                is_enforced: true,
                is_pending: old.is_pending,
                enforced_at: old.generation + 1,
                ..old.followed_by(&old.policy)
            })
        });
    }

    /// Sets where the node records that enforcement may start. Only the first call counts.
    pub fn set_data_dir(&self, dir: &Path) {
        self.0.data_dir.get_or_init(|| dir.to_owned());
    }

    /// Serves all callers without waiting for the policy, unless grants are enforced or were announced. A node calls this if it
    /// has run before, so that its disk would show either.
    pub fn assume_unchanged(&self) {
        let is_pending = self.0.data_dir.get().is_some_and(|dir| dir.join(ANNOUNCED_FILE).exists());
        self.replace(|old| {
            (old.is_pending && !old.is_enforced).then(|| Rules {
                is_pending,
                ..old.followed_by(&old.policy)
            })
        });
    }

    pub fn rules(&self) -> Arc<Rules> {
        self.0.rules.borrow().clone()
    }

    pub fn is_enforced(&self) -> bool {
        self.0.is_enforced.load(Ordering::Acquire)
    }

    /// Returns true if an empty list of peers or admins names only this node and those that the policy has recorded.
    pub(crate) fn limits_roles(&self) -> bool {
        self.0.limits_roles.load(Ordering::Acquire)
    }

    /// Returns the names for which an empty list of peers or admins stands, if [roles are limited](Registry::limits_roles).
    pub(crate) fn implied_roles(&self) -> Security {
        let mut implied = self.rules().policy.security().clone();
        implied
            .peers
            .extend(self.own_certificate().into_iter().flat_map(|own| own.names));
        implied
    }

    fn has_tls(&self) -> bool {
        self.0.acceptor.get().is_some()
    }

    /// Returns true if any keyspace has a quota or is not enabled.
    pub fn limits_keyspaces(&self) -> bool {
        self.0.limits_keyspaces.load(Ordering::Acquire)
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.0.is_pending.load(Ordering::Acquire)
    }

    fn generation(&self) -> u64 {
        self.0.generation.load(Ordering::Acquire)
    }

    /// Completes when the rules satisfy `condition`.
    pub(crate) async fn wait_for(&self, mut condition: impl FnMut(&Rules) -> bool) {
        // This cannot fail while the sender exists.
        drop(self.0.rules.subscribe().wait_for(|rules| condition(rules)).await);
    }

    fn replace(&self, successor: impl FnOnce(&Rules) -> Option<Rules>) {
        let shared = &*self.0;
        shared.rules.send_if_modified(|rules| {
            let Some(new) = successor(rules) else { return false };
            new.check_invariants(rules);
            if new.is_enforced != rules.is_enforced {
                tracing::info!(enforced = new.is_enforced, "the enforcement of grants has changed");
            }
            *rules = Arc::new(new);
            shared.generation.store(rules.generation, Ordering::Release);
            shared.is_enforced.store(rules.is_enforced, Ordering::Release);
            shared.is_pending.store(rules.is_pending, Ordering::Release);
            shared.limits_roles.store(rules.limits_roles(), Ordering::Release);
            let limits_keyspaces = !rules.policy.keyspaces.is_empty();
            shared.limits_keyspaces.store(limits_keyspaces, Ordering::Release);
            true
        });
    }
}

impl Rules {
    pub fn policy(&self) -> &Policy {
        &self.policy
    }

    pub fn is_enforced(&self) -> bool {
        self.is_enforced
    }

    pub(crate) fn limits_roles(&self) -> bool {
        self.is_enforced || self.may_be_closed
    }

    /// Returns an error for clients if the range `[start, end)` has keys of a keyspace that is not enabled.
    pub fn check_open(&self, start: &[u8], end: &[u8]) -> Result<(), String> {
        if !self.closed.overlaps(start, end) {
            return Ok(());
        }
        let overlaps = |keyspace: &&KeyspacePolicy| KeySet::from_iter(keyspace_ranges(keyspace.id)).overlaps(start, end);
        let closed = self.policy.keyspaces.iter().filter(is_closed).find(overlaps);
        Err(closed_message(closed.expect("`closed` consists of these keyspaces")))
    }

    /// Like [`Rules::check_open`], for one keyspace.
    pub fn check_keyspace_open(&self, id: u32) -> Result<(), String> {
        self.keyspace(id).filter(is_closed).map(closed_message).map_or(Ok(()), Err)
    }

    /// Returns true if every tenant that may write any of the `others` may also write `key`.
    pub fn may_writers_write(&self, others: &[&[u8]], key: &[u8]) -> bool {
        let may_write = |grants: &[Grant], key: &[u8]| grants.iter().any(|grant| allows_write(grant, key));
        let mut by_name = self.policy.grants.chunk_by(|a, b| a.name == b.name);
        !self.is_enforced || by_name.all(|grants| may_write(grants, key) || !others.iter().any(|other| may_write(grants, other)))
    }

    /// Returns the state and quota of a keyspace, unless it is enabled and unlimited.
    pub fn keyspace(&self, id: u32) -> Option<&KeyspacePolicy> {
        let all = &self.policy.keyspaces;
        all.binary_search_by_key(&id, |keyspace| keyspace.id).ok().map(|at| &all[at])
    }

    /// Panics if these rules must not replace `old`, whatever policy PD has sent.
    fn check_invariants(&self, old: &Rules) {
        // Cached rights and open streams detect a change by its generation.
        assert_eq!(self.generation, old.generation + 1, "each change has the next generation");
        let is_in_order = |old_mark, mark| (old_mark..=self.generation).contains(&mark);
        assert!(
            is_in_order(old.enforced_at, self.enforced_at) && is_in_order(old.closed_at, self.closed_at),
            "a stream would miss the start of enforcement or a closed keyspace"
        );
        assert!(
            old.is_pending || self.policy.version >= old.policy.version,
            "policy version {} replaces the later version {}",
            self.policy.version,
            old.policy.version
        );
        assert!(
            self.is_enforced || !old.is_enforced || self.policy.enforcement() == Enforcement::Off,
            "enforcement ends although the policy does not turn it off"
        );
        assert!(
            !self.is_pending || old.is_pending || old.generation == 0,
            "a process waits for the policy again"
        );
    }

    fn enforce_after(&mut self, old: &Rules) {
        self.is_enforced = true;
        if !old.is_enforced {
            self.enforced_at = self.generation;
        }
    }

    fn followed_by(&self, policy: &Policy) -> Rules {
        let generation = self.generation + 1;
        let is_enforced = match policy.enforcement() {
            Enforcement::Unset => self.is_enforced,
            Enforcement::On => true,
            Enforcement::Off => false,
        };
        let closed = || policy.keyspaces.iter().filter(is_closed);
        let closes_more = closed().any(|keyspace| self.check_keyspace_open(keyspace.id).is_ok());
        let is_lost = |old: &&Grant| !grants_of(policy, &old.name).any(|new| new.scope == old.scope && new.access >= old.access);
        let mut revoked_at = self.revoked_at.clone();
        revoked_at.extend(
            self.policy
                .grants
                .iter()
                .filter(is_lost)
                .map(|lost| (lost.name.clone(), generation)),
        );
        Rules {
            policy: policy.clone(),
            generation,
            is_enforced,
            is_pending: false,
            may_be_closed: false,
            closed: closed().flat_map(|keyspace| keyspace_ranges(keyspace.id)).collect(),
            enforced_at: if is_enforced && !self.is_enforced {
                generation
            } else {
                self.enforced_at
            },
            closed_at: if closes_more { generation } else { self.closed_at },
            revoked_at,
        }
    }
}

fn grants_of<'a>(policy: &'a Policy, name: &'a str) -> impl Iterator<Item = &'a Grant> {
    let first = policy.grants.partition_point(|grant| grant.name.as_str() < name);
    policy.grants[first..].iter().take_while(move |grant| grant.name == name)
}

fn allows_write(grant: &Grant, key: &[u8]) -> bool {
    let has_key = match &grant.scope {
        Some(Scope::Keyspace(id)) => keyspace_of(key) == Some(*id),
        Some(Scope::Prefix(prefix)) => key.starts_with(prefix),
        Some(Scope::EtcdPrefix(_)) | None => false,
    };
    has_key && grant.access() == Access::Write
}

fn is_closed(keyspace: &&KeyspacePolicy) -> bool {
    keyspace.state() != KeyspaceState::Enabled
}

fn closed_message(keyspace: &KeyspacePolicy) -> String {
    let state = match keyspace.state() {
        KeyspaceState::Enabled | KeyspaceState::Disabled => "is disabled",
        KeyspaceState::Archived => "is archived",
        KeyspaceState::Tombstone => "was deleted",
    };
    format!("keyspace `{}` {state}", keyspace.name)
}
