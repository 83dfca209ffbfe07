//! The small key-value store behind PD's etcd API, with revisions, leases and watches. It is part of the replicated state.
//!
//! [`Etcd`] changes only through log commands and reads no clock, so it is identical on all members. The leader tracks lease
//! expiry in [`Deadlines`] and proposes the revocations. A watcher, on any member, requests the changes from a revision on and
//! waits ([`Watchers`]). Unread changes stay in the store's history, so a slow watcher needs no buffer.
//!
//! Requests and responses are etcd's protobuf messages. A request fails in the same cases as in etcd, and then changes nothing.
//!
//! Invariants:
//!
//! - A revision belongs to one command, changes each key at most once, and becomes visible atomically.
//! - Live data and history are bounded ([`LIVE_BYTES_MAX`], [`PAST_BYTES_MAX`]). A write beyond the limit is rejected, and old
//!   history is compacted.

use proto::etcdserverpb::*;
use proto::ferrite_pd::etcd_command::Kind;
use proto::mvccpb::Event;

mod budget;
mod deadlines;
mod range;
mod state;
mod store;
#[cfg(test)]
mod tests;
mod txn;
mod watchers;

pub use budget::{Budgets, ORDINARY_BYTES_MAX, TENANT_BYTES_MAX, Tenant};
pub use deadlines::Deadlines;
pub use range::EtcdRange;
pub use state::{Etcd, Lease};
pub use txn::check;
pub use watchers::{Watch, Watchers};

/// The limit on live pairs and leases, each counted with [`OVERHEAD`]. A member keeps them in memory, writes them into each
/// snapshot, and can scan them in a few milliseconds. Together with the history, they fit into one snapshot message.
pub const LIVE_BYTES_MAX: usize = 16 << 20;
/// The limit on overwritten and deleted versions. Above it, the older half of the history is compacted.
pub const PAST_BYTES_MAX: usize = 16 << 20;
/// The size charged for a version in addition to its key and value.
pub const OVERHEAD: usize = 256;
/// The largest write request, which is etcd's default.
pub const REQUEST_BYTES_MAX: usize = 3 << 19;
/// The most operations in a transaction, which is etcd's default.
pub const OPS_MAX: usize = 128;
/// The shortest lease, in seconds. It is longer than a leader election.
pub const TTL_MIN: i64 = 2;
/// Longest lease, in seconds, as in etcd.
pub const TTL_MAX: i64 = 9_000_000_000;

/// A request to the store.
#[derive(Clone, Debug, PartialEq)]
pub enum EtcdRequest {
    Range(RangeRequest),
    Write(Kind),
    /// A write that counts against the budget of a tenant.
    TenantWrite(Kind, Tenant),
    KeepAlive(LeaseKeepAliveRequest),
    TimeToLive(LeaseTimeToLiveRequest),
    Leases,
    /// Waits until there are changes to report. Any member serves it.
    Watch(Watch),
    /// Makes the pending watch with this id return immediately.
    Flush(u64),
    /// Any member serves it.
    Status,
}

impl EtcdRequest {
    /// Returns true if a follower may serve the request from its local state.
    pub fn any_member_serves(&self) -> bool {
        match self {
            EtcdRequest::Range(request) => request.serializable,
            EtcdRequest::Watch(_) | EtcdRequest::Flush(_) | EtcdRequest::Status => true,
            EtcdRequest::Write(_) | EtcdRequest::TenantWrite(..) => false,
            EtcdRequest::KeepAlive(_) | EtcdRequest::TimeToLive(_) | EtcdRequest::Leases => false,
        }
    }
}

/// The response to an [`EtcdRequest`]. Its header has only the revision.
#[derive(Clone, Debug, PartialEq)]
pub enum EtcdResponse {
    Range(RangeResponse),
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    Grant(LeaseGrantResponse),
    Revoke(LeaseRevokeResponse),
    KeepAlive(LeaseKeepAliveResponse),
    TimeToLive(LeaseTimeToLiveResponse),
    Leases(LeaseLeasesResponse),
    Changes(Changes),
    Status(StatusResponse),
}

/// The changes in a watched range.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Changes {
    /// Complete revisions, in order.
    pub events: Vec<Event>,
    /// The revision at which to continue.
    pub next: i64,
    /// The store's current revision.
    pub revision: i64,
    /// The oldest available revision, if the requested one was compacted.
    pub compacted: Option<i64>,
}

/// Why the store rejected a request. `pd-server` converts it to etcd's error text, which clients match.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("the key is empty")]
    EmptyKey,
    #[error("ignore_value or ignore_lease requires an existing key")]
    KeyNotFound,
    #[error("a value was given with ignore_value")]
    ValueProvided,
    #[error("a lease was given with ignore_lease")]
    LeaseProvided,
    #[error("more than {OPS_MAX} operations in a transaction")]
    TooManyOps,
    #[error("a transaction changes a key twice")]
    DuplicateKey,
    #[error("nested transactions are not supported: send them separately")]
    NestedTxn,
    #[error("the revision was compacted")]
    Compacted,
    #[error("the revision is in the future")]
    FutureRevision,
    #[error("the etcd store is full: delete keys or leases")]
    NoSpace,
    #[error("the tenant's etcd keys and leases would exceed its budget of {TENANT_BYTES_MAX} bytes: delete some")]
    OverBudget,
    #[error("the request exceeds {REQUEST_BYTES_MAX} bytes")]
    TooLarge,
    #[error("too many watchers")]
    TooManyWatchers,
    #[error("lease not found")]
    LeaseNotFound,
    #[error("the lease already exists")]
    LeaseExists,
    #[error("the lease TTL is too large")]
    LeaseTooLong,
    #[error("this version does not support the request")]
    Unknown,
}

/// Returns a header that has only the revision.
pub(crate) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}
