//! Decides which of the source's keyspaces, grants and quotas the target takes, and under which names.

use std::collections::BTreeSet;

use backup::policy;
use base::Ts;
use base::level::gates;
use client::KeyRange;
use proto::ferrite_backup::Span;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Edit, Enforcement, Policy};
use proto::keyspacepb::KeyspaceState;

use super::{Copier, Moment, Session, changes};
use crate::Selection;
use crate::standby::{FollowOptions, Route};
use crate::tenants::Tenants;
use crate::transfer::{Dataset, Error, Notice, Result};

/// What the target lacks.
pub(super) struct Plan {
    pub edit: Edit,
    /// For less than a whole cluster, the grants and quotas from the source before and after the edit.
    pub carried: Option<(Policy, Policy)>,
    /// The keyspaces that the source had removed.
    pub removed: Vec<u32>,
}

impl Copier<'_> {
    /// Plans for the source's tenants at a `moment`. Without one, the target only loses the access that the source has taken away.
    pub(super) async fn plan(&mut self, moment: Option<&Moment>) -> Result<Plan> {
        let (Session { group, route, .. }, target) = (self.session, self.target.latest().clone());
        let (latest, then, begun) = {
            let (timeline, raw_ts) = (group.tenants.timeline.borrow(), group.tenants.raw_applied.get());
            let then = moment.map(|moment| timeline.at_with(moment.ts, moment.due()));
            (timeline.latest().clone(), then, (raw_ts > Ts(0)).then(|| timeline.at(raw_ts)))
        };
        let (mut wanted, mut removed, mut carried) = (target.clone(), BTreeSet::new(), None);
        if route.to.has_all_keyspaces {
            changes::check_keyspaces(&latest, &target)?;
            let [point, begun] = [&then, &begun].map(|tenants| tenants.as_ref().map_or(&[][..], |tenants| &tenants.keyspaces));
            wanted.keyspaces = changes::keyspaces(point, begun, &target.keyspaces);
            removed.extend(
                point
                    .iter()
                    .filter(|own| own.state() == KeyspaceState::Tombstone)
                    .map(|own| own.id),
            );
            removed.extend(moment.iter().flat_map(|moment| moment.removed_upstream()));
        }
        // The removal of a keyspace that has moved away drops its grants, which its new home still needs.
        let own = route.from.keyspace_id.and_then(|id| latest.keyspace(id));
        if !group.options.skip_grants && own.is_none_or(|keyspace| keyspace.state() != KeyspaceState::Tombstone) {
            let then = then.map(|then| then.policy);
            carried = self.plan_policy(&latest, then, &mut wanted).await?;
        }
        Ok(Plan {
            edit: target.edit_to(&wanted),
            carried,
            removed: removed.into_iter().collect(),
        })
    }

    /// Changes the policy of `target`, and returns [`Plan::carried`].
    async fn plan_policy(
        &mut self,
        source: &Tenants,
        then: Option<Policy>,
        target: &mut Tenants,
    ) -> Result<Option<(Policy, Policy)>> {
        let Session { route, group, state, .. } = self.session;
        let enforcement = match &then {
            _ if source.policy.enforces_grants() && !target.policy.enforces_grants() => Enforcement::On,
            Some(then) => then.enforcement(),
            None if source.policy.enforcement() == Enforcement::On => Enforcement::On,
            None => Enforcement::Unset,
        };
        let enforcement = self.plan_enforcement(enforcement, target).await?;
        target.policy.set_enforcement(enforcement);
        let mut current = target.policy.clone();
        let has_point = state.borrow().source_ts > 0;
        if has_point {
            // The source's PD may have been rebuilt since the first copy. What it has forgotten was not revoked.
            let known = BTreeSet::from_iter(source.keyspaces.iter().map(|keyspace| keyspace.id));
            if source.policy.is_untouched() || route.from.keyspace_id.is_some_and(|id| !known.contains(&id)) {
                return Ok(None);
            }
            if group.options.is_all() {
                policy::take_other_keyspaces(&mut current, &known);
            }
        }
        let mut carried = self.carried(current).await?;
        if source.policy.enforcement() == Enforcement::Unset {
            // The source has never had a grant, so it has revoked none.
            carried.grants.clear();
        }
        let mut wanted = then.map_or_else(|| carried.clone(), |then| self.translate(&then, target));
        policy::restrict(&mut wanted, &self.translate(&source.policy, target));
        if enforcement == Enforcement::Unset {
            // The first grant would start enforcement.
            wanted.grants.clear();
        }
        changes::replace(&mut target.policy, &carried, &wanted);
        Ok((!group.options.is_all()).then_some((carried, wanted)))
    }

    /// Returns the grants and quotas that the source decides, given the target's `current` ones.
    async fn carried(&self, current: Policy) -> Result<Policy> {
        let Session {
            route,
            group,
            state,
            origin,
            ..
        } = self.session;
        if group.options.is_all() {
            return Ok(current);
        }
        let (recorded, id) = (state.borrow().carried.clone(), route.to.pd().cluster_id());
        if let Some(carried) = recorded {
            return Ok(carried);
        }
        let is_failback = origin
            .survey()
            .await?
            .promotions()
            .any(|promoted| promoted.source_cluster_id == id);
        Ok(if is_failback {
            self.select(&current, &route.to)
        } else {
            Policy::default()
        })
    }

    /// Returns the enforcement that the target gets, if the source has the `wanted` one.
    async fn plan_enforcement(&mut self, wanted: Enforcement, target: &Tenants) -> Result<Enforcement> {
        let (Session { route, group, .. }, current) = (self.session, target.policy.enforcement());
        if wanted == current || wanted == Enforcement::Unset || self.is_open {
            return Ok(current);
        }
        if target.policy.enforces_grants() && !group.options.is_all() {
            // Only the source of the whole cluster can open it.
            return Ok(Enforcement::On);
        }
        match reason_to_stay_open(target, route, group.options).await? {
            None => Ok(wanted),
            Some(_) if wanted == Enforcement::Off => Ok(current),
            Some(reason) if route.to.pd().cluster_level().await?.has(gates::SECURITY_RECORD) => Err(Error::OpenTarget { reason }),
            // A schedule cannot skip the grants yet, and the standby must last through the upgrade.
            Some(reason) => {
                self.session.notify(Notice::GrantsNotEnforced { reason });
                self.is_open = true;
                Ok(current)
            }
        }
    }

    /// Returns the source's grants and quotas for the followed keys, as the target names them.
    fn translate(&self, source: &Policy, target: &Tenants) -> Policy {
        let route = self.session.route;
        let mut own = self.select(source, &route.from);
        match (route.from.keyspace_id, route.to.keyspace_id) {
            (None, None) => {}
            (Some(_), Some(id)) if target.keyspace(id).is_some() => {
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
}

/// Returns why a standby must not make its `target` enforce grants.
pub(in crate::standby::follow) async fn reason_to_stay_open(
    target: &Tenants,
    route: &Route,
    options: &FollowOptions,
) -> Result<Option<String>> {
    if target.policy.enforcement() == Enforcement::Off && !options.is_all() {
        return Ok(Some("its grants were turned off".to_owned()));
    }
    Ok(target
        .reason_to_stay_open(&route.to.connections, &spans(&route.to, &route.range))
        .await?)
}

/// A grant covers both kinds of data.
fn spans(cluster: &Dataset, range: &KeyRange) -> [Span; 2] {
    [true, false].map(|is_txn| Selection::client_span(cluster.keyspace_id, range, is_txn))
}
