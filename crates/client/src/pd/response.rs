//! The header of PD's responses, and the errors that it reports.

use proto::{ferrite_clock, keyspacepb, pdpb};

use crate::Error;
use crate::error::PdError;

pub(super) fn check_header(header: Option<&pdpb::ResponseHeader>, address: &str, expected: u64) -> Result<(), Error> {
    let protocol = |what: &str| Error::Protocol {
        address: address.to_owned(),
        what: what.to_owned(),
    };
    let header = header.ok_or_else(|| protocol("no header"))?;
    let Some(error) = &header.error else {
        let actual = header.cluster_id;
        let wrong = Error::WrongCluster {
            address: address.to_owned(),
            expected,
            actual,
        };
        return if actual == expected && actual != 0 {
            Ok(())
        } else {
            Err(wrong)
        };
    };
    let kind = match error.r#type() {
        pdpb::ErrorType::Ok => return Ok(()),
        pdpb::ErrorType::NotBootstrapped => PdError::NotBootstrapped,
        pdpb::ErrorType::RegionNotFound => PdError::RegionNotFound,
        pdpb::ErrorType::EntryNotFound | pdpb::ErrorType::StoreTombstone => PdError::NotFound,
        // PD has no error type for an unknown store. Other clients match this text too.
        _ if error.message.contains("invalid store ID") => PdError::NotFound,
        _ => PdError::Other,
    };
    Err(Error::Pd {
        kind,
        message: error.message.clone(),
    })
}

/// A PD response, which always has a header.
pub(crate) trait PdResponse {
    fn header(&self) -> Option<&pdpb::ResponseHeader>;
}

macro_rules! responses {
    ($($type:ty),* $(,)?) => {
        $(impl PdResponse for $type {
            fn header(&self) -> Option<&pdpb::ResponseHeader> {
                self.header.as_ref()
            }
        })*
    };
}
responses!(
    pdpb::GetMembersResponse,
    pdpb::IsBootstrappedResponse,
    pdpb::GetAllStoresResponse,
    pdpb::UpdateServiceGcSafePointResponse,
    pdpb::UpdateServiceSafePointV2Response,
    pdpb::GetStoreResponse,
    pdpb::GetRegionResponse,
    pdpb::ScanRegionsResponse,
    pdpb::BatchScanRegionsResponse,
    pdpb::SplitRegionsResponse,
    pdpb::GetGcSafePointResponse,
    pdpb::GetGcSafePointV2Response,
    pdpb::UpdateGcSafePointResponse,
    pdpb::UpdateGcSafePointV2Response,
    pdpb::GetAllKeyspacesGcStatesResponse,
    keyspacepb::LoadKeyspaceResponse,
    ferrite_clock::GetJumpsResponse,
    ferrite_clock::GetRecoveryPointResponse,
);
