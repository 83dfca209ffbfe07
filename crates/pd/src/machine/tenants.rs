//! Serves the requests about grants and quotas. [`crate::state`] applies their changes.

use base::Ts;
use base::level::gates;
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::{Change, DescribeResponse, Enforcement, Policy, Priority, RevokeCertificates, SetSecurity};
use proto::keyspacepb::KeyspaceState;

use super::*;
use crate::request::TenantRequest;

/// From a second to ten years.
const GC_LIFE_TIMES_MS: std::ops::RangeInclusive<u64> = 1000..=3650 * 86_400_000;

impl<T> Machine<T> {
    pub(super) fn plan_keyspace(&self, wall: WallTime, mut keyspace: record::CreateKeyspace) -> Step {
        (keyspace.now_seconds, keyspace.ts) = (wall.seconds(), event_ts(self.state.level, wall, Ts(keyspace.ts)));
        Step::Propose(Command::CreateKeyspace(keyspace))
    }

    pub(super) fn on_tenants(
        &mut self,
        now: MonoTime,
        wall: WallTime,
        request: TenantRequest,
        effects: &mut Effects<T>,
    ) -> Result<Step, Error> {
        let level = self.state.level;
        let command = |kind, ts| {
            let (now_ms, kind, ts) = (wall.0, Some(kind), event_ts(level, wall, ts));
            Command::Tenants(Change { now_ms, kind, ts })
        };
        self.update_usage(now);
        Ok(match request {
            TenantRequest::Change(kind, ts) => {
                check_quotas(&kind)?;
                let allowed = match kind {
                    Kind::RemoveKeyspace(_) | Kind::EraseKeyspace(_) => level.require(gates::KEYSPACE_GRACE),
                    Kind::SetSecurity(_) => level.require(gates::SECURITY_RECORD),
                    _ => Ok(()),
                };
                allowed.map_err(|error| Error::Invalid {
                    reason: error.to_string(),
                })?;
                Step::Propose(command(kind, ts))
            }
            TenantRequest::Describe => Step::Reply(Reply::Tenants(Box::new(self.describe_tenants()))),
            TenantRequest::Events { after, has_state } => Step::Reply(Reply::Tenants(Box::new(self.events(after, has_state)))),
            TenantRequest::Full { limit } => {
                let full = self.usage.full().filter_map(|id| self.state.keyspaces.get(id).ok());
                let enabled = full.filter(|keyspace| keyspace.state() == KeyspaceState::Enabled);
                Step::Reply(Reply::Keyspaces(enabled.take(limit).cloned().collect()))
            }
            TenantRequest::Removed => {
                let all = self.state.keyspaces.tail(0).iter();
                let keyspaces = Vec::from_iter(all.filter(|keyspace| keyspace.erase_seconds().is_some()).cloned());
                Step::Reply(Reply::Tenants(Box::new(DescribeResponse {
                    usage: keyspaces.iter().map(|keyspace| self.usage.total(keyspace.id)).collect(),
                    keyspaces,
                    ..DescribeResponse::default()
                })))
            }
            TenantRequest::Erasable => {
                let all = self.state.keyspaces.tail(0).iter();
                let erasable = all.filter(|keyspace| self.state.is_erasable(keyspace, wall.0));
                Step::Reply(Reply::Keyspaces(erasable.cloned().collect()))
            }
            TenantRequest::FreeId { from } => {
                let keyspaces = &self.state.keyspaces;
                let id = keyspaces.free_id(from.max(keyspaces.id_next()));
                Step::Reply(Reply::FreeKeyspaceId(self.state.has_keyspaces().then_some(id)))
            }
            TenantRequest::Sync(report) => {
                let policy = self.state.tenants.clone();
                if report.starts_encryption
                    && policy.security().encryption() == Enforcement::Unset
                    && level.has(gates::SECURITY_RECORD)
                {
                    let kind = Some(Kind::SetSecurity(SetSecurity {
                        encryption: Some(Enforcement::On.into()),
                        ..SetSecurity::default()
                    }));
                    self.propose(
                        Command::Tenants(Change {
                            now_ms: wall.0,
                            kind,
                            ts: 0,
                        }),
                        None,
                        effects,
                    );
                }
                if report.was_enforced && policy.enforcement() == Enforcement::Unset && !policy.enforces_grants() {
                    // PD has lost its data. The cluster stays closed until an admin grants access again.
                    self.propose(command(Kind::Enforce(Enforcement::On.into()), Ts(0)), None, effects);
                }
                let mut revocations = proto::revocation::missing(&self.state.tenants.revocations, &report.lost_revocations);
                revocations.truncate(proto::revocation::PER_REQUEST_MAX);
                if !revocations.is_empty() {
                    let lost = RevokeCertificates {
                        revocations,
                        ..RevokeCertificates::default()
                    };
                    self.propose(command(Kind::RevokeCertificates(lost), Ts(0)), None, effects);
                }
                Step::Reply(Reply::TenantSync(Box::new(self.usage.sync(now, report))))
            }
        })
    }

    fn describe_tenants(&self) -> DescribeResponse {
        let mut described = self.current_tenants();
        described.usage = Vec::from_iter(described.keyspaces.iter().map(|keyspace| self.usage.total(keyspace.id)));
        described
    }

    /// Followers ask several times per second, so the cost of an unchanged state does not depend on the number of tenants.
    fn events(&self, after: Ts, has_state: bool) -> DescribeResponse {
        if !self.state.level.has(gates::TIMELINE) {
            return self.current_tenants();
        }
        let history = &self.state.tenant_history;
        let (head_ts, is_unchanged) = (Some(history.head().0), has_state && after == history.head());
        let rest = if is_unchanged {
            DescribeResponse::default()
        } else {
            DescribeResponse {
                history: Some(history.after(after)),
                ..self.current_tenants()
            }
        };
        DescribeResponse {
            head_ts,
            is_unchanged,
            ..rest
        }
    }

    /// The server adds what depends on its configuration.
    fn current_tenants(&self) -> DescribeResponse {
        let keyspaces = self.state.has_keyspaces().then(|| self.state.keyspaces.tail(0).to_vec());
        DescribeResponse {
            policy: Some(Policy::clone(&self.state.tenants)),
            keyspaces: keyspaces.unwrap_or_default(),
            ..DescribeResponse::default()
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

/// Returns the timestamp for a command, or zero if the cluster records no events yet. PD's own changes come without a timestamp.
/// They only follow a rebuild, and get the clock's time.
fn event_ts(level: ClusterLevel, wall: WallTime, ts: Ts) -> u64 {
    match ts {
        _ if !level.has(gates::TIMELINE) => 0,
        Ts(0) => Ts::compose(wall.0, 1).0,
        ts => ts.0,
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
