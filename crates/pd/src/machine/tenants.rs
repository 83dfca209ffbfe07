//! Serves the requests about grants and quotas. [`crate::state`] applies their changes.

use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::{Change, DescribeResponse, Enforcement, KeyspacePolicy, Policy, SyncRequest, SyncResponse};

use super::*;
use crate::cluster::usage::Layout;
use crate::request::TenantRequest;

impl<T> Machine<T> {
    pub(super) fn on_tenants(&mut self, now: MonoTime, wall: WallTime, request: TenantRequest, effects: &mut Effects<T>) -> Step {
        let command = |kind| {
            let (now_ms, kind) = (wall.0, Some(kind));
            Command::Tenants(Change { now_ms, kind })
        };
        match request {
            TenantRequest::Change(kind) => Step::Propose(command(kind)),
            TenantRequest::Describe => Step::Reply(Reply::Tenants(Box::new(self.describe_tenants(now)))),
            TenantRequest::Sync(report) => {
                if report.was_enforced && self.state.tenants.enforcement() == Enforcement::Unset {
                    // PD has lost its data. The cluster stays closed until an admin grants access again.
                    self.propose(command(Kind::Enforce(Enforcement::On.into())), None, effects);
                }
                Step::Reply(Reply::TenantSync(Box::new(self.sync_tenants(now, report))))
            }
        }
    }

    fn describe_tenants(&self, now: MonoTime) -> DescribeResponse {
        let keyspaces = if self.state.has_keyspaces() {
            self.state.keyspaces.tail(0)
        } else {
            &[]
        };
        let layout = self.layout();
        DescribeResponse {
            policy: Some(Policy::clone(&self.state.tenants)),
            usage: keyspaces
                .iter()
                .map(|keyspace| self.usage.total(now, keyspace.id, layout))
                .collect(),
            keyspaces: keyspaces.to_vec(),
            // The server knows its configuration.
            obstacle: String::new(),
        }
    }

    fn sync_tenants(&mut self, now: MonoTime, report: SyncRequest) -> SyncResponse {
        let (store, layout, state) = (StoreId(report.store_id), self.layout(), &self.state);
        self.usage.record(now, store, report.usage);
        self.usage.record_regions(report.regions);
        self.usage
            .retain_stores(|store| state.stores.get(&store).is_some_and(|store| !is_tombstone(store)));
        let allowance = |keyspace: &KeyspacePolicy| Some(self.usage.allowance(now, store, keyspace.id, keyspace.quota?, layout));
        SyncResponse {
            policy: (report.version != state.tenants.version).then(|| Policy::clone(&state.tenants)),
            allowances: state.tenants.keyspaces.iter().filter_map(allowance).collect(),
            measure: self.usage.take_measured(now, store, &state.keyspaces),
            ..SyncResponse::default()
        }
    }

    fn layout(&self) -> Layout {
        Layout {
            stores: self.state.serving_stores().count(),
            replicas: self.state.max_peer_count as usize,
            has_region_reports: self.state.cluster_level() >= ClusterLevel::V0_4,
        }
    }
}
