//! Removes other tenants' regions from a region error. The column `keys` of [`net::rpcs::tikv`] names one of these functions.

use base::codec;
use net::tenants::Rights;
use proto::errorpb;
use proto::metapb::Region;

pub fn raw(rights: &Rights, error: &mut Option<Box<errorpb::Error>>) {
    error.iter_mut().for_each(|error| rights.regions().apply_to_error(error));
}

/// Transactional clients fail on a boundary that they cannot decode. Without regions in the error, they ask PD.
pub fn txn(rights: &Rights, error: &mut Option<Box<errorpb::Error>>) {
    raw(rights, error);
    let is_decodable = |region: &Region| {
        let bounds = [&region.start_key, &region.end_key];
        bounds.iter().all(|key| key.is_empty() || codec::is_encoded(key))
    };
    let mismatch = error.as_mut().and_then(|error| error.epoch_not_match.as_mut());
    if let Some(mismatch) = mismatch.filter(|mismatch| !mismatch.current_regions.iter().all(is_decodable)) {
        mismatch.current_regions.clear();
    }
}
