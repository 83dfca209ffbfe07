//! The limits on a store's requests and responses, the memory budget of responses, and the [`Budget`] of other servers.
//!
//! The network layer and the request logic both enforce them. A test in `net` compares the constants with the table in
//! `docs/reference/limits.md`.

mod budget;
mod responses;

use std::time::Duration;

pub use self::budget::{Budget, Reservation};
pub use self::responses::{ResponseQuota, Share, Turn, counted, response_bytes_max, set_response_limits};

/// The maximum length of a key as the client sends it. Range bounds are limited only by the message size.
pub const KEY_BYTES_MAX: usize = 8 << 10;
/// Keys and values in one response: several times the default size of a region, and within protobuf's limit of 2 GiB. A larger
/// response fails, because clients would take a truncated one for the end of the region. A small store has a
/// [lower limit](response_bytes_max).
pub const RESPONSE_BYTES_MAX: usize = 1 << 30;
/// The largest and initial budget for responses that are being built or have not been sent. See [`set_response_limits`].
pub const RESPONSE_BUDGET_BYTES: usize = 1 << 30;
/// Reads that wait for that memory. More are rejected as busy, so that they cannot take all of [`REQUESTS_MAX`].
pub const RESPONSES_WAITING_MAX: usize = 4096;
pub const SMALL_RESPONSE_BYTES: usize = 64 << 10;
/// A `BatchCommands` response message is sent once it reaches this size. A larger one would leave the CPU cache before that.
pub const BATCH_RESPONSE_BYTES: usize = 256 << 10;
/// The maximum number of pending commands on one `BatchCommands` stream. At the limit, the server stops reading the stream.
pub const STREAM_COMMANDS_MAX: usize = 1024;
/// A separate limit for pessimistic lock requests, which may wait for the lock holder's later command on the same stream.
pub const STREAM_LOCKS_MAX: usize = 8192;
/// The maximum number of waiters for leases on a store. They count against no other limit on requests.
pub const LEASE_WAITERS_MAX: usize = 65_536;
/// The maximum number of requests in flight in the process. Further ones wait, and are then rejected.
pub const REQUESTS_MAX: usize = 16_384;
/// How long a request waits for admission before it is rejected.
pub const REQUEST_WAIT_MAX: Duration = Duration::from_millis(500);
/// The default and the maximum request timeout.
pub const DEADLINE_DEFAULT: Duration = Duration::from_secs(10);
pub const DEADLINE_MAX: Duration = Duration::from_secs(600);

/// The limit that a request exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitExceeded {
    #[error("key of {0} bytes exceeds the limit of {max}", max = KEY_BYTES_MAX)]
    Key(usize),
    #[error("response exceeds the limit of {max} bytes: request less data", max = response_bytes_max())]
    Answer,
    /// Unlike the others, this condition is transient. Clients receive `ServerIsBusy`.
    #[error("{RESPONSES_BUSY_REASON}")]
    Answers,
}

/// The reason in the `ServerIsBusy` error for [`LimitExceeded::Answers`].
pub const RESPONSES_BUSY_REASON: &str = "too many large responses are in flight";

/// Rejects a key that is too long.
pub fn check_key(key: &[u8]) -> Result<(), LimitExceeded> {
    if key.len() <= KEY_BYTES_MAX {
        Ok(())
    } else {
        Err(LimitExceeded::Key(key.len()))
    }
}
