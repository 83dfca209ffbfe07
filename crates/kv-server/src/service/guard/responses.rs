//! Builds the response to a rejected request, and removes other tenants' keys from a response.

use base::codec;
use bytes::Bytes;
use net::tenants::Rights;
use proto::ferrite_tenant::Access;
use proto::kvrpcpb::*;
use proto::metapb::Region;
use proto::{coprocessor, errorpb};
use storage::error::WireError;

use crate::service::error_response::ErrorResponse;

pub(in crate::service) trait GuardedResponse: Default + Send {
    fn rejected(error: WireError) -> Self;

    fn redact(&mut self, rights: &Rights);
}

/// Implements [`GuardedResponse`]. `$mask` redacts the region error, and the optional closure the rest.
macro_rules! responses {
    ($($mask:ident { $($type:ty $(: |$response:ident, $rights:ident| $redact:expr)?;)* })*) => {
        $($(impl GuardedResponse for $type {
            fn rejected(error: WireError) -> Self {
                let mut response = Self::default();
                response.set_error(error);
                response
            }

            fn redact(&mut self, rights: &Rights) {
                $mask(rights, &mut self.region_error);
                $(let ($response, $rights) = (self, rights); $redact;)?
            }
        })*)*
    };
}

responses! {
    mask_raw {
        RawGetResponse; RawGetKeyTtlResponse; RawBatchGetResponse; RawPutResponse; RawBatchPutResponse; RawCasResponse;
        RawDeleteResponse; RawBatchDeleteResponse; RawDeleteRangeResponse; RawScanResponse; RawBatchScanResponse;
        RawChecksumResponse;
    }
    mask_txn {
        GetResponse; BatchGetResponse; BufferBatchGetResponse; ScanResponse; MvccGetByKeyResponse; PrewriteResponse;
        FlushResponse; DeleteRangeResponse; UnsafeDestroyRangeResponse; CommitResponse; BatchRollbackResponse;
        TxnHeartBeatResponse; PessimisticRollbackResponse; CleanupResponse; CheckTxnStatusResponse; CheckSecondaryLocksResponse;
        ResolveLockResponse; ScanLockResponse; ReadIndexResponse;
        coprocessor::Response: |response, rights| {
            response.batch_responses.iter_mut().for_each(|task| mask_txn(rights, &mut task.region_error))
        };
        MvccGetByStartTsResponse: |response, rights| if !may_read(rights, &response.key) {
            (response.key, response.info) = (Bytes::new(), None);
        };
        GetLockWaitInfoResponse: |response, rights| response.entries.retain(|wait| may_read(rights, &wait.key));
        // A tenant can join another's cycle by using one of its start timestamps.
        PessimisticLockResponse: |response, rights| {
            for deadlock in response.errors.iter_mut().filter_map(|error| error.deadlock.as_mut()) {
                deadlock.wait_chain.retain(|wait| may_read(rights, &wait.key));
                if !may_read(rights, &deadlock.deadlock_key) {
                    (deadlock.deadlock_key, deadlock.deadlock_key_hash) = Default::default();
                }
            }
        };
        SplitRegionResponse: |response, rights| {
            response.regions.retain_mut(|region| rights.regions().apply(region));
            for half in [&mut response.left, &mut response.right] {
                half.take_if(|region| !rights.regions().apply(region));
            }
        };
    }
}

/// Implements [`GuardedResponse`] for responses that show a tenant no keys, each with the way to report an error.
macro_rules! without_keys {
    ($($type:ty: |$error:pat_param| $rejected:expr;)*) => {
        $(impl GuardedResponse for $type {
            fn rejected($error: WireError) -> Self {
                $rejected
            }

            fn redact(&mut self, _: &Rights) {}
        })*
    };
}

without_keys! {
    // These are never rejected.
    BroadcastTxnStatusResponse: |_| Self::default();
    GetHealthFeedbackResponse: |_| Self::default();
    StoreSafeTsResponse: |_| Self::default();
    // These are always denied to tenants.
    PhysicalScanLockResponse: |error| Self { error: text(error), ..Self::default() };
    PrepareFlashbackToVersionResponse: |error| Self { error: text(error), ..Self::default() };
    FlashbackToVersionResponse: |error| Self { error: text(error), ..Self::default() };
}

pub(in crate::service) fn mask_raw(rights: &Rights, error: &mut Option<Box<errorpb::Error>>) {
    error.iter_mut().for_each(|error| rights.regions().apply_to_error(error));
}

/// Transactional clients fail on a boundary that they cannot decode. Without regions in the error, they ask PD.
fn mask_txn(rights: &Rights, error: &mut Option<Box<errorpb::Error>>) {
    mask_raw(rights, error);
    let is_decodable = |region: &Region| {
        let bounds = [&region.start_key, &region.end_key];
        bounds.iter().all(|key| key.is_empty() || codec::is_encoded(key))
    };
    let mismatch = error.as_mut().and_then(|error| error.epoch_not_match.as_mut());
    if let Some(mismatch) = mismatch.filter(|mismatch| !mismatch.current_regions.iter().all(is_decodable)) {
        mismatch.current_regions.clear();
    }
}

fn may_read(rights: &Rights, key: &[u8]) -> bool {
    rights.keys(Access::Read).contains(key)
}

fn text(error: WireError) -> String {
    match error {
        WireError::Text(text) => text,
        WireError::Region(error) => error.message,
        WireError::Key(error) => error.abort,
    }
}
