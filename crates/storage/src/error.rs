//! Converts errors to wire errors, which determine whether a client retries, looks up the region again or fails. Every `match` is
//! exhaustive. Internal details go only to the log.
//!
//! The Rust, Go and Java clients react as follows, unless noted:
//! - `NotLeader`: the client tries the named leader immediately. If none is named, it looks up the region and backs off.
//! - `StaleCommand`, `RegionNotFound`, `EpochNotMatch`, `StoreNotMatch`, `MismatchPeerId`, `ReadIndexNotReady` and
//!   `RegionNotInitialized`: the client looks up the region, backs off and retries.
//! - `ServerIsBusy`: the client retries on the same store after a long backoff, but the Rust client fails. After `StaleCommand`,
//!   the Go client cycles through all replicas without a pause. So a full queue, for which [`crate::raw`] has already waited, is
//!   `StaleCommand` for unary calls, which the Rust client makes, and `ServerIsBusy` for batched commands
//!   ([`WireError::for_unary`]). An exceeded deadline should not be retried. It is always `ServerIsBusy`, with the text that the
//!   Go client matches.
//! - `FlashbackInProgress`: the Go client ends the request, and TiDB loads its schema from before the flashback.
//! - A key error sets exactly one field, except that `TxnLockNotFound` also sets `retryable`, whose text TiKV's clients match.
//!
//! A region error promises that the write has not taken effect and never will. Most clients do not know TiKV's
//! `UndeterminedResult`, and read it as that promise too. An unknown outcome is therefore [`WireError::Undetermined`], which
//! clients cannot tell from a lost response. They repeat such a request, which is wrong for a compare-and-swap. Its unknown
//! outcome is reported as text, which ends the request in the Rust and Go clients.

use base::codec;
use engine::kv;
use limits::{LimitExceeded, RESPONSES_BUSY_REASON};
use proto::error_code::ErrorCode;
use proto::errorpb;
use proto::kvrpcpb::KeyError;
use proto::metapb::Region;

use crate::call::OpKind;
use crate::raw;
use crate::txn as transaction;
use crate::txn::wire::key_error;

/// An error as it is sent to the client.
#[derive(Clone, Debug, PartialEq)]
pub enum WireError {
    /// For the field `region_error`. Clients handle it automatically.
    Region(Box<errorpb::Error>),
    /// For the field `error`, or for `abort` in a key error. Clients pass it to the user unchanged. If a program can
    /// act on the error, create it with [`WireError::text`].
    Text(String),
    /// For the field `error` or `errors` of a transactional response. Clients resolve locks, restart the transaction or fail.
    Key(Box<KeyError>),
    /// The write may have taken effect, or may still do so. No field of a response can say that, so the call itself must fail.
    Undetermined,
}

impl WireError {
    /// Creates a [`WireError::Text`] that carries a code.
    pub fn text(code: ErrorCode, text: impl std::fmt::Display) -> WireError {
        WireError::Text(code.attach(text))
    }

    /// Adapts the error for a unary call, whose clients handle `ServerIsBusy` differently.
    pub fn for_unary(mut self) -> WireError {
        if let WireError::Region(error) = &mut self
            && error.server_is_busy.take_if(|busy| busy.reason != DEADLINE).is_some()
        {
            error.stale_command = Some(errorpb::StaleCommand {});
        }
        self
    }
}

impl From<raw::Error> for WireError {
    fn from(error: raw::Error) -> WireError {
        of_raw(error)
    }
}

impl From<transaction::Error> for WireError {
    fn from(error: transaction::Error) -> WireError {
        of_transaction(error)
    }
}

/// The text for an exceeded deadline. The Go client matches it.
const DEADLINE: &str = "deadline is exceeded";
/// The text for an unknown outcome. Programs that use TiKV's clients match its first words, as the manual advises.
pub const UNDETERMINED: &str = "result is undetermined: the write may or may not have taken place";

/// Converts the error of a raw request. Logs the errors that need an operator's attention.
pub fn of_raw(error: raw::Error) -> WireError {
    use raw::Error as E;
    match error {
        E::Region { kind, source } => of_region(source, kind),
        E::LimitExceeded(LimitExceeded::Answers) => response_budget_exhausted(),
        E::Engine(engine::Error::Corrupt { .. }) => corrupt_replica(),
        E::Engine(ref source) => {
            tracing::error!(error = %base::log::chain(source), "read storage engine");
            WireError::text(ErrorCode::StoreFailure, error)
        }
        E::Corrupt { what } => {
            tracing::error!(what, "stored data is corrupt or of another API version");
            WireError::Text(error.to_string())
        }
        E::ApiVersion { .. } => WireError::text(ErrorCode::ApiVersionMismatch, error),
        E::LimitExceeded(_) => WireError::text(ErrorCode::TooLarge, error),
        E::KeyMode
        | E::Cf
        | E::Panicked(_)
        | E::InvertedRange
        | E::TtlNotEnabled
        | E::TtlCount { .. }
        | E::ChecksumAlgorithm(_) => WireError::Text(error.to_string()),
    }
}

/// Converts the error of a transactional request.
pub fn of_transaction(error: transaction::Error) -> WireError {
    use transaction::Error as E;
    match error {
        E::Txn(txn::Error::Region { proposed, source }) => of_region_of_transaction(source, proposed),
        E::Txn(txn::Error::Engine(engine::Error::Corrupt { .. })) => corrupt_replica(),
        E::Txn(txn::Error::BrokenHistory { .. }) | E::BrokenIncrement { .. } => WireError::text(ErrorCode::BrokenHistory, error),
        E::Txn(error) => WireError::Key(Box::new(key_error(error))),
        E::LimitExceeded(LimitExceeded::Answers) => response_budget_exhausted(),
        // Clients match the first word.
        E::LimitExceeded(LimitExceeded::Key(_)) => WireError::text(ErrorCode::TooLarge, format!("KeyTooLarge: {error}")),
        E::LimitExceeded(_) => WireError::text(ErrorCode::TooLarge, error),
        E::ApiVersion { .. } => WireError::text(ErrorCode::ApiVersionMismatch, error),
        E::NoTransactions => WireError::text(ErrorCode::NoTransactions, error),
        E::KeyMode => WireError::text(ErrorCode::MissingKeyspace, error),
        E::Flashback(_) | E::Panicked(_) | E::InvertedRange => WireError::Text(error.to_string()),
    }
}

/// The region error of an import request, or `None` if repeating the request cannot help or its outcome is unknown.
pub fn of_import(error: crate::import::Error) -> Option<Box<errorpb::Error>> {
    use crate::import::Error as E;
    let wire = match error {
        E::Region { act: kind, source } => of_region(source, kind),
        // Import tools respond to `StaleCommand` by writing the files again.
        E::NotStaged | E::Replica { .. } => WireError::Region(Box::new(errorpb::Error {
            message: error.to_string(),
            stale_command: Some(errorpb::StaleCommand {}),
            ..Default::default()
        })),
        E::Raw(error) => of_raw(error),
        E::Txn(error) => of_transaction(error),
        E::Invalid(_) | E::InUse | E::File(_) | E::Engine(_) => return None,
    };
    match wire {
        WireError::Region(error) => Some(error),
        WireError::Text(_) | WireError::Key(_) | WireError::Undetermined => None,
    }
}

/// Makes the client retry, because a corrupt replica gives up its leadership. Nothing has been written: a request reads before it
/// proposes. The engine has logged the location.
fn corrupt_replica() -> WireError {
    let reason = "this replica's data is corrupt; see `ferrite ctl status` and the store's log";
    of_region(kv::Error::Busy { reason }, OpKind::Read)
}

/// Makes the client retry a read whose response has no memory.
pub fn response_budget_exhausted() -> WireError {
    of_region(
        kv::Error::Busy {
            reason: RESPONSES_BUSY_REASON,
        },
        OpKind::Read,
    )
}

/// Converts the region error of a transactional request, which is always idempotent. If the deadline passed before anything was
/// proposed, the client only has to look for another leader.
fn of_region_of_transaction(source: kv::Error, proposed: bool) -> WireError {
    // TiKV's clients fail on a boundary that they cannot decode. Without it they ask PD, which rounds raw boundaries.
    let is_decodable = |region: &Region| {
        [&region.start_key, &region.end_key]
            .into_iter()
            .all(|key| key.is_empty() || codec::is_encoded(key))
    };
    let source = match source {
        kv::Error::EpochNotMatch { current } if !current.iter().all(is_decodable) => {
            kv::Error::EpochNotMatch { current: Vec::new() }
        }
        kv::Error::KeyNotInRegion { region, .. } if !is_decodable(&region) => kv::Error::EpochNotMatch { current: Vec::new() },
        source => source,
    };
    match (source, proposed) {
        (kv::Error::Deadline, false) => of_region(kv::Error::StaleCommand, OpKind::Read),
        (source, false) => of_region(source, OpKind::Read),
        (source, true) => of_region(source, OpKind::Write),
    }
}

/// Converts a region error that occurred during `kind`.
pub fn of_region(error: kv::Error, kind: OpKind) -> WireError {
    use kv::Error as E;
    let mut wire = errorpb::Error {
        message: error.to_string(),
        ..Default::default()
    };
    match error {
        E::NotLeader { region, leader } => {
            wire.not_leader = Some(errorpb::NotLeader {
                region_id: region.0,
                leader,
            })
        }
        E::RegionNotFound { region } => wire.region_not_found = Some(errorpb::RegionNotFound { region_id: region.0 }),
        E::EpochNotMatch { current } => {
            wire.epoch_not_match = Some(errorpb::EpochNotMatch {
                current_regions: current,
            })
        }
        E::KeyNotInRegion { key, region } => {
            let (start_key, end_key) = (region.start_key, region.end_key);
            wire.key_not_in_region = Some(errorpb::KeyNotInRegion {
                key,
                region_id: region.id,
                start_key,
                end_key,
            });
        }
        E::StoreNotMatch { wanted, actual } => {
            wire.store_not_match = Some(errorpb::StoreNotMatch {
                request_store_id: wanted,
                actual_store_id: actual,
            });
        }
        E::MismatchPeer { wanted, actual } => {
            wire.mismatch_peer_id = Some(errorpb::MismatchPeerId {
                request_peer_id: wanted,
                store_peer_id: actual,
            });
        }
        E::EntryTooLarge { region, size, .. } => {
            wire.raft_entry_too_large = Some(errorpb::RaftEntryTooLarge {
                region_id: region.0,
                entry_size: size,
            });
        }
        E::NotInitialized { region } => {
            wire.region_not_initialized = Some(errorpb::RegionNotInitialized { region_id: region.0 });
        }
        E::ReadIndexNotReady { region } => {
            let reason = String::new();
            wire.read_index_not_ready = Some(errorpb::ReadIndexNotReady {
                reason,
                region_id: region.0,
            });
        }
        E::DataIsNotReady { region, peer, safe_ts } => {
            wire.data_is_not_ready = Some(errorpb::DataIsNotReady {
                region_id: region.0,
                peer_id: peer.0,
                safe_ts: safe_ts.0,
            });
        }
        E::Merging { region } => {
            wire.proposal_in_merging_mode = Some(errorpb::ProposalInMergingMode { region_id: region.0 });
        }
        E::FlashbackInProgress { region, start_ts } => {
            wire.flashback_in_progress = Some(errorpb::FlashbackInProgress {
                region_id: region.0,
                flashback_start_ts: start_ts.0,
            });
        }
        E::FlashbackNotPrepared { region } => {
            wire.flashback_not_prepared = Some(errorpb::FlashbackNotPrepared { region_id: region.0 });
        }
        // Every client would retry a region error.
        E::Closed(closure) => return WireError::text(closure.code(), wire.message),
        E::FenceLost => return WireError::text(ErrorCode::Fenced, wire.message),
        E::DiskFull { store } => {
            wire.disk_full = Some(errorpb::DiskFull {
                store_id: vec![store],
                reason: String::new(),
            });
        }
        E::Busy { reason } => wire.server_is_busy = Some(busy(reason)),
        E::StaleCommand => match kind {
            OpKind::Read | OpKind::Write => wire.stale_command = Some(errorpb::StaleCommand {}),
            OpKind::Swap => return WireError::text(ErrorCode::Undetermined, UNDETERMINED),
        },
        E::Deadline => match kind {
            OpKind::Read => wire.server_is_busy = Some(busy(DEADLINE)),
            OpKind::Write => return WireError::Undetermined,
            OpKind::Swap => return WireError::text(ErrorCode::Undetermined, UNDETERMINED),
        },
        // Another store will lead soon.
        E::Shutdown => match kind {
            OpKind::Read => wire.stale_command = Some(errorpb::StaleCommand {}),
            OpKind::Write => return WireError::Undetermined,
            OpKind::Swap => return WireError::text(ErrorCode::Undetermined, UNDETERMINED),
        },
    }
    WireError::Region(Box::new(wire))
}

fn busy(reason: &str) -> errorpb::ServerIsBusy {
    errorpb::ServerIsBusy {
        reason: reason.into(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use base::Ts;
    use engine::kv::claims::Closure;
    use proto::ferrite_raft::{Cause, Holder};

    use super::*;

    fn assert_code(error: impl Into<WireError>, code: ErrorCode) {
        let message = match error.into() {
            WireError::Text(text) => text,
            WireError::Key(error) => error.abort,
            other => panic!("expected an error text, got {other:?}"),
        };
        assert_eq!(ErrorCode::detach(&message).1, Some(code), "{message}");
    }

    #[test]
    fn errors_have_a_code() {
        use transaction::Error as E;
        let (ts, at, cause) = (Ts(1), Ts(2), Cause::Restore);
        let (store, request) = ("V1", 2);
        let disk_full = || engine::Error::DiskFull { dir: "data".into() };
        assert_code(E::ApiVersion { store, request }, ErrorCode::ApiVersionMismatch);
        assert_code(E::NoTransactions, ErrorCode::NoTransactions);
        assert_code(E::KeyMode, ErrorCode::MissingKeyspace);
        assert_code(E::Txn(txn::Error::BrokenHistory { ts, cause, at }), ErrorCode::BrokenHistory);
        assert_code(E::BrokenIncrement { base_ts: ts, cause, at }, ErrorCode::BrokenHistory);
        assert_code(raw::Error::ApiVersion { store, request }, ErrorCode::ApiVersionMismatch);
        assert_code(raw::Error::Engine(disk_full()), ErrorCode::StoreFailure);
        for (holder, code) in [(Holder::Standby, ErrorCode::Fenced), (Holder::Restore, ErrorCode::Closed)] {
            let job = "7".to_owned();
            assert_code(
                of_region(kv::Error::Closed(Box::new(Closure { holder, job })), OpKind::Read),
                code,
            );
        }
        assert_code(of_region(kv::Error::FenceLost, OpKind::Write), ErrorCode::Fenced);
        assert_code(of_region(kv::Error::Deadline, OpKind::Swap), ErrorCode::Undetermined);
        let (start_ts, key) = (ts, || txn::Key::from_user(b"k"));
        for (error, code) in [
            (
                txn::Error::PessimisticLockNotFound { start_ts, key: key() },
                ErrorCode::LockLost,
            ),
            (
                txn::Error::PessimisticLockRolledBack { start_ts, key: key() },
                ErrorCode::LockLost,
            ),
            (txn::Error::LockKindMismatch { start_ts, key: key() }, ErrorCode::LockLost),
            (txn::Error::BelowSafePoint { ts, safe_point: at }, ErrorCode::BelowSafePoint),
            (txn::Error::Corrupt { what: "lock" }, ErrorCode::StoreFailure),
            (txn::Error::Engine(disk_full()), ErrorCode::StoreFailure),
        ] {
            assert_code(E::Txn(error), code);
        }
    }

    #[test]
    fn errors_keep_the_words_that_users_of_tikv_clients_match() {
        let (start_ts, key) = (Ts(1), || txn::Key::from_user(b"k"));
        for (error, words) in [
            (
                txn::Error::PessimisticLockNotFound { start_ts, key: key() },
                "PessimisticLockNotFound",
            ),
            (
                txn::Error::PessimisticLockRolledBack { start_ts, key: key() },
                "PessimisticLockRolledBack",
            ),
            (txn::Error::LockKindMismatch { start_ts, key: key() }, "LockTypeNotMatch"),
        ] {
            let abort = key_error(error).abort;
            assert!(abort.starts_with(words), "{abort}");
        }
        let swap = of_region(kv::Error::Deadline, OpKind::Swap);
        assert!(
            matches!(&swap, WireError::Text(text) if text.starts_with("result is undetermined")),
            "{swap:?}"
        );
    }

    #[test]
    fn clients_retry_a_read_of_a_corrupt_block() {
        let corrupt = || engine::Error::Corrupt { what: "a block".into() };
        for error in [
            of_raw(raw::Error::Engine(corrupt())),
            of_transaction(transaction::Error::Txn(txn::Error::Engine(corrupt()))),
        ] {
            let WireError::Region(error) = error else {
                panic!("expected a region error, got {error:?}");
            };
            assert!(
                error.server_is_busy.is_some() && error.message.contains("corrupt"),
                "{error:?}"
            );
        }
    }
}
