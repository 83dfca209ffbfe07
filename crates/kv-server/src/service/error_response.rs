//! Puts a failure into the field of each response that clients check.
//!
//! In some responses, TiKV's Go or Java client checks only `region_error`, and would take any other failure for an empty result.
//! Those responses repeat the failure as a region error of no kind, which these clients report after some retries.

use proto::errorpb;
use proto::ferrite_read::SafeTsResponse;
use proto::kvrpcpb::*;
use storage::error::WireError;

/// A response that can carry an error.
pub trait ErrorResponse: Default {
    /// Sets the field that clients check for this kind of error. Called at most once, on an empty response.
    fn set_error(&mut self, error: WireError);
}

/// Responses whose `error` field is a string.
macro_rules! with_text {
    ($($type_name:ty),*) => {$(
        impl ErrorResponse for $type_name {
            fn set_error(&mut self, error: WireError) {
                match error {
                    WireError::Region(error) => self.region_error = Some(error),
                    WireError::Text(text) => self.error = text,
                    WireError::Key(error) => self.error = text_of(*error),
                }
            }
        }
    )*};
}

with_text!(
    RawGetResponse,
    RawPutResponse,
    RawBatchPutResponse,
    RawDeleteResponse,
    RawBatchDeleteResponse,
    RawDeleteRangeResponse,
    RawGetKeyTtlResponse,
    RawCasResponse,
    DeleteRangeResponse,
    UnsafeDestroyRangeResponse,
    PrepareFlashbackToVersionResponse,
    FlashbackToVersionResponse,
    MvccGetByKeyResponse,
    MvccGetByStartTsResponse,
    GetLockWaitInfoResponse
);

/// Responses in which clients check only `region_error`, each with the way to set its own error field.
macro_rules! with_unchecked_error {
    ($($type_name:ty: |$this:ident, $error:ident| $set:expr;)*) => {$(
        impl ErrorResponse for $type_name {
            fn set_error(&mut self, error: WireError) {
                self.region_error = Some(match key_error(error) {
                    Err(error) => error,
                    Ok($error) => {
                        let ($this, message) = (&mut *self, text_of((*$error).clone()));
                        $set;
                        Box::new(errorpb::Error { message, ..Default::default() })
                    }
                });
            }
        }
    )*};
}

with_unchecked_error! {
    RawBatchGetResponse: |response, error| response.pairs = error_pair(error);
    RawScanResponse: |response, error| response.kvs = error_pair(error);
    RawBatchScanResponse: |response, error| response.kvs = error_pair(error);
    RawChecksumResponse: |response, error| response.error = text_of(*error);
    SplitRegionResponse: |response, error| response.errors = vec![*error];
    // client-go would conclude from the missing locks that the transaction was rolled back.
    CheckSecondaryLocksResponse: |response, error| response.error = Some(error);
}

fn error_pair(error: Box<KeyError>) -> Vec<KvPair> {
    vec![KvPair {
        error: Some(error),
        ..Default::default()
    }]
}

/// Formats a key error for a response whose error field is a string.
fn text_of(error: KeyError) -> String {
    if error.abort.is_empty() {
        format!("{error:?}")
    } else {
        error.abort
    }
}

fn key_error(error: WireError) -> Result<Box<KeyError>, Box<errorpb::Error>> {
    match error {
        WireError::Region(error) => Err(error),
        WireError::Key(error) => Ok(error),
        WireError::Text(abort) => Ok(Box::new(KeyError {
            abort,
            ..Default::default()
        })),
    }
}

/// Responses to transactional reads of several pairs. Older clients do not know the `error` field, so a pair without a key
/// repeats the error.
macro_rules! with_pairs {
    ($($type_name:ty),*) => {$(
        impl ErrorResponse for $type_name {
            fn set_error(&mut self, error: WireError) {
                match key_error(error) {
                    Err(error) => self.region_error = Some(error),
                    Ok(error) => (self.error, self.pairs) = (Some(error.clone()), error_pair(error)),
                }
            }
        }
    )*};
}

with_pairs!(BatchGetResponse, ScanResponse);

/// Transactional responses with a single key error.
macro_rules! with_error {
    ($($type_name:ty),*) => {$(
        impl ErrorResponse for $type_name {
            fn set_error(&mut self, error: WireError) {
                match key_error(error) {
                    Err(error) => self.region_error = Some(error),
                    Ok(error) => self.error = Some(error),
                }
            }
        }
    )*};
}

with_error!(
    GetResponse,
    BufferBatchGetResponse,
    CommitResponse,
    CleanupResponse,
    BatchRollbackResponse,
    TxnHeartBeatResponse,
    CheckTxnStatusResponse,
    ScanLockResponse,
    ResolveLockResponse
);

/// Responses to other stores, which retry after any error.
macro_rules! with_region_error {
    ($($type_name:ty),*) => {$(
        impl ErrorResponse for $type_name {
            fn set_error(&mut self, error: WireError) {
                self.region_error = Some(key_error(error).map_or_else(
                    |error| error,
                    |error| {
                        Box::new(errorpb::Error {
                            message: text_of(*error),
                            ..Default::default()
                        })
                    },
                ));
            }
        }
    )*};
}

with_region_error!(ReadIndexResponse, SafeTsResponse);

/// Responses with a list of key errors.
macro_rules! with_errors {
    ($($type_name:ty),*) => {$(
        impl ErrorResponse for $type_name {
            fn set_error(&mut self, error: WireError) {
                match key_error(error) {
                    Err(error) => self.region_error = Some(error),
                    Ok(error) => self.errors = vec![*error],
                }
            }
        }
    )*};
}

with_errors!(
    PrewriteResponse,
    FlushResponse,
    PessimisticLockResponse,
    PessimisticRollbackResponse
);

impl ErrorResponse for PhysicalScanLockResponse {
    fn set_error(&mut self, error: WireError) {
        self.error = match key_error(error) {
            // This request does not address a region, so the response has no region error field.
            Err(error) => error.message,
            Ok(error) => text_of(*error),
        };
    }
}
