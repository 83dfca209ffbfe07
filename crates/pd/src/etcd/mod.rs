//! The small key-value store that etcd's clients use: pairs with revisions, leases, watches; part of the replicated state.
//!
//! [`Etcd`] changes by commands of the log alone, the same on every member, and asks no clock: that a lease is over is a command of the
//! leader, which counts its time in [`Deadlines`]. Who watches asks for the changes from a revision on and waits ([`Watchers`]), on any
//! member; what it has not read yet is the store's own history, so that slow readers cost nothing.
//! Requests and answers are the wire's messages; what fails, fails as in etcd and changes nothing.
//! Invariants: a revision is one command's; a key changes at most once in it; nobody sees half a revision. Pairs, leases and history are
//! bounded ([`LIVE_BYTES_MAX`], [`PAST_BYTES_MAX`]): a write that is too much is refused, old history is compacted.

use proto::etcdserverpb::*;
use proto::ferrite_pd::etcd_command::Kind;
use proto::mvccpb::Event;

mod deadlines;
mod range;
mod state;
mod store;
#[cfg(test)]
mod tests;
mod txn;
mod watchers;

pub use deadlines::Deadlines;
pub use range::KeyRange;
pub use state::{Etcd, Lease};
pub use txn::check;
pub use watchers::{Watch, Watchers};

/// What pairs and leases may weigh, each with [`OVERHEAD`]. A member holds them in memory, writes them whole now and then, and reads all
/// of them in a few milliseconds; with the history they fit into one message to a member that lags.
pub const LIVE_BYTES_MAX: usize = 16 << 20;
/// What replaced and deleted versions may weigh. Beyond it the older half of the history is compacted.
pub const PAST_BYTES_MAX: usize = 16 << 20;
/// What a version weighs besides its key and value.
pub const OVERHEAD: usize = 256;
/// Largest request that changes something, as by default in etcd.
pub const REQUEST_BYTES_MAX: usize = 3 << 19;
/// Operations of a transaction, as by default in etcd.
pub const OPS_MAX: usize = 128;
/// Shortest lease, in seconds: longer than it takes until the next member leads.
pub const TTL_MIN: i64 = 2;
/// Longest lease, in seconds, as in etcd.
pub const TTL_MAX: i64 = 9_000_000_000;

/// What is asked of the store.
#[derive(Clone, Debug, PartialEq)]
pub enum Ask {
    Range(RangeRequest),
    Write(Kind),
    KeepAlive(LeaseKeepAliveRequest),
    TimeToLive(LeaseTimeToLiveRequest),
    Leases,
    /// Answered once there is something to tell. By any member.
    Watch(Watch),
    /// Who waits under this id is answered at once.
    Rouse(u64),
    /// By any member.
    Status,
}

impl Ask {
    /// Whether members answer it that do not lead, by what they know.
    pub fn is_for_anyone(&self) -> bool {
        match self {
            Ask::Range(request) => request.serializable,
            Ask::Watch(_) | Ask::Rouse(_) | Ask::Status => true,
            Ask::Write(_) | Ask::KeepAlive(_) | Ask::TimeToLive(_) | Ask::Leases => false,
        }
    }
}

/// The answer to an [`Ask`]. Headers hold the revision alone.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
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

/// What happened in a watched range.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Changes {
    /// In their order; whole revisions.
    pub events: Vec<Event>,
    /// Where to go on.
    pub next: i64,
    /// Revision of the store.
    pub revision: i64,
    /// The wanted revisions are gone: the oldest that is there.
    pub compacted: Option<i64>,
}

/// Why the store refused something. `server` has etcd's words for it, by which clients tell them apart.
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

/// A header with the revision alone.
pub(crate) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}
