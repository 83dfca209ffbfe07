//! Converts PD's errors for clients. The match is exhaustive, so that each new error needs a decision here.

use proto::pdpb::{self, ErrorType};
use tonic::Status;

/// Returns the error for a response header, or a gRPC status if a retry, possibly at another member, may succeed.
pub fn to_wire(error: pd::Error) -> Result<pdpb::Error, Status> {
    use pd::Error as E;
    let kind = match error {
        // Clients match "not leader" in the text, and then look up the leader.
        E::NotLeader | E::Stopped => return Err(Status::unavailable(error.to_string())),
        E::Busy => return Err(Status::resource_exhausted(error.to_string())),
        E::NotBootstrapped => ErrorType::NotBootstrapped,
        E::AlreadyBootstrapped => ErrorType::AlreadyBootstrapped,
        E::Invalid { .. }
        | E::MembershipRejected { .. }
        | E::MemberNotFound { .. }
        | E::SafePointBehind { .. }
        | E::TxnSafePointBehind { .. }
        | E::SafePointAhead { .. }
        | E::Etcd(_) => ErrorType::InvalidValue,
        E::StoreTombstone { .. } => ErrorType::StoreTombstone,
        E::AddressTaken { .. } => ErrorType::DuplicatedEntry,
        E::Gap => ErrorType::RegionsNotContainAllKeyRange,
        // Clients recognize these only by their text.
        E::StoreNotFound { .. } | E::StaleRegion { .. } => ErrorType::Unknown,
    };
    Ok(pdpb::Error {
        r#type: kind as i32,
        message: error.to_string(),
    })
}

/// Converts an error to a gRPC status, for responses that have no error field.
pub fn to_status(error: pd::Error) -> Status {
    match to_wire(error) {
        Ok(error) => Status::invalid_argument(error.message),
        Err(status) => status,
    }
}
