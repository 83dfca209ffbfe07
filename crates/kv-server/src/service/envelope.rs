//! [`Envelope`]: the fields of a request's context that a store uses.

use base::priority::Priority;
use base::{ClusterId, PeerId, RegionId};
use engine::kv;
use net::limits;
use proto::kvrpcpb::{CommandPri, Context, DiskFullOpt};
use storage::call::Call;

use super::Arrival;

/// Requests with equal envelopes address the same region with the same options, even if other fields of their contexts differ.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Envelope {
    pub ctx: kv::Context,
    /// The target store id. Zero matches any store.
    pub store: u64,
    /// Whether the store must take the timestamp of a read.
    pub takes_ts: bool,
    version: i32,
    stale: bool,
    max_execution_ms: u64,
}

impl Envelope {
    pub fn of(context: Option<&Context>) -> Envelope {
        let Some(context) = context else { return Envelope::default() };
        let peer = context.peer.unwrap_or_default();
        Envelope {
            ctx: kv::Context {
                region: RegionId(context.region_id),
                epoch: context.region_epoch.unwrap_or_default(),
                peer: PeerId(peer.id),
                term: context.term,
                replica_read: context.replica_read,
                allow_almost_full: context.disk_full_opt() != DiskFullOpt::NotAllowedOnFull,
                cluster: ClusterId(context.cluster_id),
                priority: priority_of(context),
                fence_token: context.ferrite_fence_token,
                reads_recovery_point: context.ferrite_reads_recovery_point,
                ..kv::Context::default()
            },
            store: peer.store_id,
            takes_ts: context.ferrite_takes_ts,
            version: context.api_version,
            stale: context.stale_read,
            max_execution_ms: context.max_execution_duration_ms,
        }
    }

    /// Applies the priority of the request's keyspace. A request can still ask for a low one.
    pub(super) fn in_keyspace(mut self, priority: Option<Priority>) -> Envelope {
        if self.ctx.priority != Priority::Low {
            self.ctx.priority = priority.unwrap_or(self.ctx.priority);
        }
        self
    }

    /// Converts the envelope to the storage layer's call context. `wall` is the time by which raw keys expire.
    pub(super) fn into_call(self, arrival: Arrival, wall: base::WallTime) -> Call {
        Call {
            ctx: self.ctx,
            version: self.version,
            stale: self.stale,
            now: arrival.now,
            wall,
            deadline: arrival.now + limits::time_allowed(arrival.timeout, self.max_execution_ms),
        }
    }
}

/// Returns the priority of the request's resource group, which TiDB sends as 1, 8 or 16. A low statement priority, as background
/// jobs have, lowers only a medium group. A high one is ignored, because TiDB gives it to every autocommit point read.
fn priority_of(context: &Context) -> Priority {
    let group = context.resource_control_context.as_ref();
    match group.map_or(0, |group| group.override_priority) {
        1..=5 => Priority::Low,
        11.. => Priority::High,
        _ if context.priority() == CommandPri::Low => Priority::Low,
        _ => Priority::Medium,
    }
}
