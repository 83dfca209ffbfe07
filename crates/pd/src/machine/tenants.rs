//! Serves the requests about grants and quotas. [`crate::state`] applies their changes.

use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::{Change, DescribeResponse, Enforcement, Policy, Priority, RevokeCertificates};
use proto::keyspacepb::KeyspaceState;

use super::*;
use crate::request::TenantRequest;

/// From a second to ten years.
const GC_LIFE_TIMES_MS: std::ops::RangeInclusive<u64> = 1000..=3650 * 86_400_000;

impl<T> Machine<T> {
    pub(super) fn on_tenants(
        &mut self,
        now: MonoTime,
        wall: WallTime,
        request: TenantRequest,
        effects: &mut Effects<T>,
    ) -> Result<Step, Error> {
        let command = |kind| {
            let (now_ms, kind) = (wall.0, Some(kind));
            Command::Tenants(Change { now_ms, kind })
        };
        self.update_usage(now);
        Ok(match request {
            TenantRequest::Change(kind) => {
                check_quotas(&kind)?;
                Step::Propose(command(kind))
            }
            TenantRequest::Describe => Step::Reply(Reply::Tenants(Box::new(self.describe_tenants()))),
            TenantRequest::Full { limit } => {
                let full = self.usage.full().filter_map(|id| self.state.keyspaces.get(id).ok());
                let enabled = full.filter(|keyspace| keyspace.state() == KeyspaceState::Enabled);
                Step::Reply(Reply::Keyspaces(enabled.take(limit).cloned().collect()))
            }
            TenantRequest::Sync(report) => {
                if report.was_enforced && self.state.tenants.enforcement() == Enforcement::Unset {
                    // PD has lost its data. The cluster stays closed until an admin grants access again.
                    self.propose(command(Kind::Enforce(Enforcement::On.into())), None, effects);
                }
                let mut revocations = proto::revocation::missing(&self.state.tenants.revocations, &report.lost_revocations);
                revocations.truncate(proto::revocation::PER_REQUEST_MAX);
                if !revocations.is_empty() {
                    let lost = RevokeCertificates {
                        revocations,
                        ..RevokeCertificates::default()
                    };
                    self.propose(command(Kind::RevokeCertificates(lost)), None, effects);
                }
                Step::Reply(Reply::TenantSync(Box::new(self.usage.sync(now, report))))
            }
        })
    }

    fn describe_tenants(&self) -> DescribeResponse {
        let keyspaces = if self.state.has_keyspaces() {
            self.state.keyspaces.tail(0)
        } else {
            &[]
        };
        DescribeResponse {
            policy: Some(Policy::clone(&self.state.tenants)),
            usage: keyspaces.iter().map(|keyspace| self.usage.total(keyspace.id)).collect(),
            keyspaces: keyspaces.to_vec(),
            // The server knows its configuration.
            obstacle: String::new(),
            requires_grants: false,
        }
    }

    fn update_usage(&mut self, now: MonoTime) {
        let state = &self.state;
        let stores = state.serving_stores().count();
        self.usage.follow(&state.tenants, state.keyspaces.tail(0), stores);
        let is_serving = |store| state.stores.get(&store).is_some_and(|store| !is_tombstone(store));
        self.usage.retain_stores(now, is_serving);
    }
}

/// Checks the GC life times and the priorities that a change sets.
fn check_quotas(change: &Kind) -> Result<(), Error> {
    let check = |life_ms: u64, priority: i32| {
        let reason = if life_ms > 0 && !GC_LIFE_TIMES_MS.contains(&life_ms) {
            format!("invalid GC life time {life_ms}ms: expected 0, or 1s to 3650d")
        } else if Priority::try_from(priority).is_err() {
            format!("unknown priority {priority}")
        } else {
            return Ok(());
        };
        Err(Error::Invalid { reason })
    };
    match change {
        Kind::SetQuota(set) => check(set.gc_life_time_ms(), set.priority.unwrap_or_default()),
        Kind::Adopt(adoption) => {
            let keyspaces = adoption.policy.iter().flat_map(|policy| &policy.keyspaces);
            keyspaces
                .filter_map(|limited| limited.quota)
                .try_for_each(|quota| check(quota.gc_life_time_ms, quota.priority))
        }
        _ => Ok(()),
    }
}
