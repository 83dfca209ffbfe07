//! The ways to put a failure into the fields of a response that clients check. The column `errors` of [`net::rpcs::tikv`] names
//! one of these functions for each RPC.

use proto::error_code::ErrorCode;
use proto::errorpb;
use proto::kvrpcpb::{KeyError, KvPair, LockInfo};
use storage::error::{UNDETERMINED, WireError};

type RegionError = Option<Box<errorpb::Error>>;

/// A response's own field for errors, beside `region_error`.
pub trait ErrorField {
    fn set(&mut self, error: WireError);
}

impl ErrorField for String {
    fn set(&mut self, error: WireError) {
        *self = into_text(error);
    }
}

impl ErrorField for Option<Box<KeyError>> {
    fn set(&mut self, error: WireError) {
        *self = Some(into_key_error(error));
    }
}

impl ErrorField for Vec<KeyError> {
    fn set(&mut self, error: WireError) {
        *self = vec![*into_key_error(error)];
    }
}

/// The error becomes a pair without a key.
impl ErrorField for Vec<KvPair> {
    fn set(&mut self, error: WireError) {
        *self = vec![KvPair {
            error: Some(into_key_error(error)),
            ..Default::default()
        }];
    }
}

/// The usual way: a region error has its field, and any other error goes into the response's own.
pub fn either(error: WireError, region: &mut RegionError, own: &mut impl ErrorField) {
    match error {
        WireError::Region(error) => *region = Some(error),
        other => own.set(other),
    }
}

/// Like [`either`], and repeats any other error as a region error of no kind, which clients report after some retries.
///
/// In these responses, TiKV's Go or Java client checks only `region_error`, and would take the failure for an empty result. After
/// `KvCheckSecondaryLocks`, client-go would conclude from the missing locks that the transaction was rolled back.
pub fn both(error: WireError, region: &mut RegionError, own: &mut impl ErrorField) {
    if !matches!(error, WireError::Region(_)) {
        own.set(error.clone());
    }
    region_only(error, region);
}

/// Like [`either`], for transactional reads of several pairs. Older TiKV clients do not know the own field, so a pair repeats it.
pub fn with_pair(error: WireError, region: &mut RegionError, own: &mut impl ErrorField, pairs: &mut Vec<KvPair>) {
    if !matches!(error, WireError::Region(_)) {
        pairs.set(error.clone());
    }
    either(error, region, own);
}

/// For responses to other stores, which retry after any error.
pub fn region_only(error: WireError, region: &mut RegionError) {
    *region = Some(match error {
        WireError::Region(error) => error,
        other => Box::new(errorpb::Error {
            message: into_text(other),
            ..Default::default()
        }),
    });
}

/// For requests that address no region.
pub fn own_only(error: WireError, own: &mut impl ErrorField) {
    own.set(error);
}

/// For requests that neither the guard nor their handler rejects.
pub fn never(_: WireError) {}

pub fn coprocessor(error: WireError, region: &mut RegionError, locked: &mut Option<Box<LockInfo>>, other: &mut String) {
    match error {
        WireError::Region(error) => *region = Some(error),
        WireError::Text(_) | WireError::Undetermined => *other = into_text(error),
        WireError::Key(error) => match (error.locked, error.conflict) {
            (Some(lock), _) => *locked = Some(lock),
            // TiDB looks for the first two words, and then retries with a new timestamp.
            (None, Some(conflict)) => {
                let (ts, newer) = (conflict.start_ts, conflict.conflict_ts);
                *other = format!("write conflict: the read at {ts} met a newer write of transaction {newer}");
            }
            (None, None) if error.abort.is_empty() => *other = format!("read failed: {}", error.retryable),
            (None, None) => *other = error.abort,
        },
    }
}

pub fn is_set<T: Default + PartialEq>(field: &T) -> bool {
    *field != T::default()
}

fn into_text(error: WireError) -> String {
    match error {
        WireError::Region(error) => error.message,
        WireError::Text(text) => text,
        WireError::Undetermined => ErrorCode::Undetermined.attach(UNDETERMINED),
        WireError::Key(error) if error.abort.is_empty() => format!("{error:?}"),
        WireError::Key(error) => error.abort,
    }
}

fn into_key_error(error: WireError) -> Box<KeyError> {
    match error {
        WireError::Key(error) => error,
        other => Box::new(KeyError {
            abort: into_text(other),
            ..Default::default()
        }),
    }
}
