//! Converts errors to etcd's status codes and texts, both of which its clients match. The match on the store's errors is
//! exhaustive, so that each new one needs a decision on whether clients retry.

use pd::etcd::Error as E;
use tonic::{Code, Status};

pub const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
pub const TOO_MANY: &str = "etcdserver: too many requests";

pub fn to_status(error: pd::Error) -> Status {
    match error {
        pd::Error::Etcd(rejected) => of_store(rejected),
        // The request may still take effect.
        pd::Error::NotLeader | pd::Error::MembershipRejected { .. } => Status::unavailable("etcdserver: leader changed"),
        pd::Error::Stopped => Status::unavailable("etcdserver: server stopped"),
        pd::Error::Busy => Status::resource_exhausted(TOO_MANY),
        other => crate::service::error::to_status(other),
    }
}

fn of_store(rejected: E) -> Status {
    let (code, text) = match rejected {
        E::EmptyKey => (Code::InvalidArgument, "etcdserver: key is not provided"),
        E::KeyNotFound => (Code::InvalidArgument, "etcdserver: key not found"),
        E::ValueProvided => (Code::InvalidArgument, "etcdserver: value is provided"),
        E::LeaseProvided => (Code::InvalidArgument, "etcdserver: lease is provided"),
        E::TooManyOps => (Code::InvalidArgument, "etcdserver: too many operations in txn request"),
        E::DuplicateKey => (Code::InvalidArgument, "etcdserver: duplicate key given in txn request"),
        E::Compacted => (Code::OutOfRange, COMPACTED),
        E::FutureRevision => (Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision"),
        E::NoSpace => (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        E::TooLarge => (Code::InvalidArgument, "etcdserver: request is too large"),
        E::TooManyWatchers => (Code::ResourceExhausted, TOO_MANY),
        E::LeaseNotFound => (Code::NotFound, "etcdserver: requested lease not found"),
        E::LeaseExists => (Code::FailedPrecondition, "etcdserver: lease already exists"),
        E::LeaseTooLong => (Code::OutOfRange, "etcdserver: too large lease TTL"),
        E::OverBudget => return Status::resource_exhausted(rejected.to_string()),
        E::NestedTxn | E::Unknown => return Status::unimplemented(rejected.to_string()),
    };
    Status::new(code, text)
}

pub fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}
