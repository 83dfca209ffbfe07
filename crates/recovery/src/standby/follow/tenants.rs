//! Copies the source's grants and quotas, and for a whole cluster its keyspaces, before any data and then continuously.
//!
//! A recovery point waits for a copy that is at least as new, so a promotion brings back no grant that was revoked by its time.
//!
//! A standby of a whole cluster, and an old primary that follows its successor, get exactly the source's grants. Any other target
//! also keeps its own. The job records which ones came from the source before it grants them, so no kill leaves one behind.
//!
//! Every standby adds the source's revoked certificates to its own, even if it skips the grants.

mod changes;

use std::collections::BTreeSet;
use std::time::Duration;

use backup::policy;
use base::{Ts, runtime};
use client::KeyRange;
use futures::{StreamExt, TryStreamExt, stream};
use proto::ferrite_backup::Span;
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Enforcement, Policy, SetState};
use proto::keyspacepb::KeyspaceState;

use super::{Group, Session};
use crate::injected_bugs::{self, Bug};
use crate::tenants::{self, Tenants};
use crate::transfer::{Context, Dataset, Error, Notice, Result};
use crate::{Connections, Selection};

/// The pause between two copies is this multiple of the time that it takes to read the tenants, within the following limits.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_millis(300);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Each change waits about a second for the stores.
const CHANGES_AT_ONCE: usize = 32;

pub(super) struct Copier<'a> {
    session: &'a Session<'a>,
    source: Connections,
    /// The operator has been warned that the target enforces no grants.
    is_open: bool,
    pause: Duration,
}

/// Fails if the target of a whole cluster cannot take the source's keyspaces, or if the command lacks the admin role.
pub(super) async fn check_keyspaces(group: &Group<'_>) -> Result<()> {
    let source = Tenants::read(&Connections::new(group.routes[0].from.pd())).await?;
    let target = Tenants::read(group.connections).await?;
    changes::missing_keyspaces(&source.keyspaces, &target.keyspaces).map(drop)
}

impl Session<'_> {
    /// Makes the first copy of an attempt. Returns `None` if this follower copies no tenants.
    pub(super) async fn copy_tenants(&self) -> Result<Option<Copier<'_>>> {
        let Group { options, tenants_ts, .. } = self.group;
        if !self.group.is_first(self.route) || tenants_ts.get() == Ts::MAX {
            return Ok(None);
        }
        if !self.route.from.pd().is_tikv() && !self.route.to.pd().is_tikv() {
            let source = Connections::new(self.route.from.pd());
            let mut copier = Copier {
                session: self,
                source,
                is_open: false,
                pause: PAUSE_MIN,
            };
            let Err(error) = copier.copy().await else {
                return Ok(Some(copier));
            };
            if options.is_all() || !error.is_denied() {
                return Err(error);
            }
            self.notify(Notice::GrantsSkipped);
        }
        tenants_ts.set(Ts::MAX);
        Ok(None)
    }

    /// Returns the source's timestamp up to which recovery points may be published.
    pub(super) fn point_limit(&self) -> Ts {
        if !self.group.is_first(self.route) {
            Ts::MAX
        } else if self.group.have_all_begun.get() {
            self.group.tenants_ts.get()
        } else {
            Ts(0)
        }
    }
}

impl Copier<'_> {
    /// Returns only if a new attempt is needed.
    pub async fn keep_copying(mut self) -> Error {
        loop {
            runtime::sleep(self.pause).await;
            if let Err(error) = self.copy().await {
                return error;
            }
        }
    }

    async fn copy(&mut self) -> Result<()> {
        let (
            Session {
                group,
                route,
                connections,
                ..
            },
            now,
        ) = (self.session, self.source.timestamp().await?);
        // In this order, the follower of the other kind of data cannot have made the target newer than what is read of the source.
        let started = runtime::now();
        let (target, source) = (Tenants::read(connections).await?, Tenants::read(&self.source).await?);
        self.pause = (runtime::now().since(started) * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        // These come first, because the source may have renewed a grant after it revoked a certificate of that name.
        let revocations = proto::revocation::missing(&target.policy.revocations, &source.policy.revocations);
        if !revocations.is_empty() && !injected_bugs::on(Bug::StandbyForgetsRevocations) {
            self.session.lease.check().await?;
            Box::pin(crate::access::copy(connections, &revocations)).await?;
        }
        if route.to.has_all_keyspaces {
            Box::pin(self.copy_keyspaces(&source, &target)).await?;
        }
        // The removal of a keyspace that has moved away drops its grants, which its new home still needs.
        let own = source
            .keyspaces
            .iter()
            .find(|keyspace| Some(keyspace.id) == route.from.keyspace_id);
        if !group.options.skip_grants && own.is_none_or(|keyspace| keyspace.state() != KeyspaceState::Tombstone) {
            let copied = Box::pin(self.copy_policy(&source, &target)).await;
            copied.context("cannot copy the grants and quotas, which --skip-grants leaves out")?;
        }
        group.tenants_ts.set(now);
        Ok(())
    }

    /// A removal would destroy history that the recovery point needs, so a removed keyspace is only archived. The feed deletes
    /// its keys, and the promotion removes it.
    async fn copy_keyspaces(&self, source: &Tenants, target: &Tenants) -> Result<()> {
        let session = self.session;
        let missing = changes::missing_keyspaces(&source.keyspaces, &target.keyspaces)?;
        let removed = source
            .keyspaces
            .iter()
            .filter(|keyspace| keyspace.state() == KeyspaceState::Tombstone);
        let removed = Vec::from_iter(removed.map(|keyspace| keyspace.id));
        let is_recorded = session.state.borrow().removed_keyspaces == removed;
        if !is_recorded {
            session.update(|state| state.removed_keyspaces = removed);
            session.lease.save().await?;
        }
        for keyspace in missing {
            session.lease.check().await?;
            tenants::create_keyspace(session.connections, keyspace).await?;
        }
        self.apply(changes::of_configs(&source.keyspaces, &target.keyspaces)).await?;
        for state in [KeyspaceState::Enabled, KeyspaceState::Disabled, KeyspaceState::Archived] {
            let ids = changes::passing_through(state, &source.keyspaces, &target.keyspaces);
            let change = |keyspace| {
                Kind::SetState(SetState {
                    keyspace,
                    state: state.into(),
                })
            };
            self.apply(ids.into_iter().map(change).collect()).await?;
        }
        Ok(())
    }

    async fn copy_policy(&mut self, source: &Tenants, target: &Tenants) -> Result<()> {
        let (
            Session {
                route,
                group,
                state,
                origin,
                ..
            },
            mut wanted,
        ) = (self.session, self.translate(&source.policy, target));
        if !self.copy_enforcement(source.policy.enforcement(), target).await? {
            wanted.grants.clear();
        }
        let mut current = target.policy.clone();
        if state.borrow().source_ts > 0 {
            // The source's PD may have been rebuilt since the first copy. What it has forgotten was not revoked.
            let known = BTreeSet::from_iter(source.keyspaces.iter().map(|keyspace| keyspace.id));
            if source.policy.is_untouched() || route.from.keyspace_id.is_some_and(|id| !known.contains(&id)) {
                return Ok(());
            }
            if group.options.is_all() {
                policy::take_other_keyspaces(&mut current, &known);
            }
        }
        if source.policy.enforcement() == Enforcement::Unset {
            // The source has never had a grant, so it has revoked none.
            current.grants.clear();
        }
        if group.options.is_all() {
            return self.apply(changes::of_policy(&wanted, &current, &current)).await;
        }
        let (recorded, id) = (state.borrow().carried.clone(), route.to.pd().cluster_id());
        let mut carried = match recorded {
            Some(carried) => carried,
            None if origin
                .survey()
                .await?
                .promotions()
                .any(|promoted| promoted.source_cluster_id == id) =>
            {
                self.select(&current, &route.to)
            }
            None => Policy::default(),
        };
        let changes = changes::of_policy(&wanted, &carried, &current);
        if !changes.is_empty() {
            changes::extend(&mut carried, &wanted);
            self.session.update(|state| state.carried = Some(carried));
            self.session.lease.save().await?;
            self.apply(changes).await?;
        }
        self.session.update(|state| state.carried = Some(wanted));
        Ok(())
    }

    /// Returns false if the target must get no grant, because the first one would start enforcement.
    async fn copy_enforcement(&mut self, wanted: Enforcement, target: &Tenants) -> Result<bool> {
        let (
            Session {
                route,
                group,
                connections,
                lease,
                ..
            },
            current,
        ) = (self.session, target.policy.enforcement());
        let may_change = current == Enforcement::Unset || group.options.is_all();
        if wanted == current || wanted == Enforcement::Unset || self.is_open {
            return Ok(current != Enforcement::Unset);
        }
        let reason = if may_change {
            target
                .reason_to_stay_open(connections, &spans(&route.to, &route.range))
                .await?
        } else {
            Some("its grants were turned off".to_owned())
        };
        let Some(reason) = reason else {
            lease.check().await?;
            tenants::enforce(connections, Kind::Enforce(wanted.into())).await?;
            return Ok(true);
        };
        if wanted == Enforcement::On {
            self.session.notify(Notice::GrantsNotEnforced {
                warning: tenants::open_warning(&reason),
            });
            self.is_open = true;
        }
        Ok(current != Enforcement::Unset)
    }

    /// Returns the source's grants and quotas for the followed keys, as the target names them.
    fn translate(&self, source: &Policy, target: &Tenants) -> Policy {
        let route = self.session.route;
        let mut own = self.select(source, &route.from);
        match (route.from.keyspace_id, route.to.keyspace_id) {
            (None, None) => {}
            (Some(_), Some(id)) if target.keyspaces.iter().any(|keyspace| keyspace.id == id) => {
                own.grants
                    .iter_mut()
                    .for_each(|grant| grant.scope = Some(Scope::Keyspace(id)));
                own.keyspaces.iter_mut().for_each(|limited| limited.id = id);
            }
            _ => own = Policy::default(),
        }
        own
    }

    /// Returns the entries that concern only followed keys of `cluster`.
    fn select(&self, all: &Policy, cluster: &Dataset) -> Policy {
        let (range, is_whole) = (&self.session.route.range, self.session.group.options.is_all());
        if cluster.keyspace_id.is_some() && *range != KeyRange::default() {
            return Policy::default();
        }
        let mut own = policy::narrow(all, &spans(cluster, range));
        own.grants
            .retain(|grant| is_whole || !matches!(grant.scope, Some(Scope::EtcdPrefix(_))));
        own.keyspaces.retain(|limited| limited.quota.is_some());
        own
    }

    async fn apply(&self, changes: Vec<Kind>) -> Result<()> {
        let Session { connections, lease, .. } = self.session;
        let applied = stream::iter(changes).map(async |change| {
            lease.check().await?;
            tenants::change(connections, change).await.map(drop)
        });
        Ok(applied.buffer_unordered(CHANGES_AT_ONCE).try_collect::<()>().await?)
    }
}

/// A grant covers both kinds of data.
fn spans(cluster: &Dataset, range: &KeyRange) -> [Span; 2] {
    [true, false].map(|is_txn| Selection::client_span(cluster.keyspace_id, range, is_txn))
}
