//! Operation numbers, each with its arguments in order. A number never changes its meaning.

/// `endpoints: text, options: text`. Takes no handle, and returns one.
pub const RAW_CONNECT: u8 = 1;
/// `milliseconds: u64`, on either client. Returns a handle.
pub const WITH_DEADLINE: u8 = 3;
/// `key`, on either client, a snapshot or a transaction.
pub const GET: u8 = 4;
/// `key, value, ttl_ms: u64`, on a raw client, where 0 means no expiry.
pub const PUT: u8 = 5;
/// `key`.
pub const DELETE: u8 = 6;
/// `keys`.
pub const BATCH_GET: u8 = 7;
/// `pairs`. On a raw client also `ttl_ms: u64`.
pub const BATCH_PUT: u8 = 8;
/// `keys`.
pub const BATCH_DELETE: u8 = 9;
/// `start, end`, on a raw client or transaction. A transaction returns the number of keys.
pub const DELETE_RANGE: u8 = 10;
/// `key, expected: optional, new: optional`.
pub const COMPARE_AND_SWAP: u8 = 11;
/// `key`.
pub const TTL: u8 = 12;
/// `start, end`.
pub const CHECKSUM: u8 = 13;
/// `start, end, limit: u64, reverse: u8, keys_only: u8`, on a client, snapshot or transaction. Returns a handle as a number.
pub const SCAN: u8 = 14;
/// `pairs_max: u32`, on a scan. 0 means one page.
pub const NEXT: u8 = 15;
/// `options: text`. Returns a handle. This and the next two apply to a database.
pub const BEGIN: u8 = 16;
/// No arguments.
pub const TIMESTAMP: u8 = 17;
/// `ts: u64, read_from: text`. With 0, the first read gets the timestamp. Returns a handle as a number.
pub const SNAPSHOT: u8 = 18;
/// `key`. This and the next seven apply to a transaction.
pub const GET_FOR_UPDATE: u8 = 21;
/// `keys`.
pub const BATCH_GET_FOR_UPDATE: u8 = 22;
/// `key, value`.
pub const INSERT: u8 = 23;
/// `keys`.
pub const LOCK_KEYS: u8 = 24;
/// No arguments.
pub const SAVEPOINT: u8 = 25;
/// `savepoint: u64`.
pub const ROLLBACK_TO: u8 = 26;
/// No arguments.
pub const COMMIT: u8 = 27;
/// No arguments.
pub const ROLLBACK: u8 = 28;
/// No arguments, on either client. Returns the text as a value.
pub const METRICS: u8 = 29;
/// No arguments, on a raw client. Returns a handle.
pub const WITH_REPLICA_READS: u8 = 30;
/// No arguments, on a transaction.
pub const START_TS: u8 = 31;
/// `start, end, options: text`, on either client. Returns a watch.
pub const WATCH: u8 = 32;
/// `received: u64`, the number of batches that the caller has, on a watch.
pub const NEXT_BATCH: u8 = 33;
/// No arguments, on either client. Ends its watches; the handle must still be freed.
pub const CLOSE: u8 = 34;
/// `options: text, is_nested: u8`, on a database. Returns the handle of a run's first attempt, which is a transaction.
pub const RUN: u8 = 37;
/// No arguments, on an attempt. Returns what [`COMMIT`] does, or the handle of the next attempt.
pub const COMMIT_ATTEMPT: u8 = 38;
/// No arguments, on an attempt. Returns the handle of the next attempt, or no result if the run has ended.
pub const ABORT_ATTEMPT: u8 = 39;
/// `token: text`, on a database.
pub const OUTCOME: u8 = 40;
/// `checks, mutations`, on a database.
pub const APPLY: u8 = 41;
/// `key, value, expiry`, on a database or a transaction.
pub const PUT_EXPIRING: u8 = 42;
/// `key`, on a database, snapshot or transaction. Returns at most one entry.
pub const GET_ENTRY: u8 = 43;
/// `keys`, on a database or a snapshot.
pub const BATCH_GET_ENTRIES: u8 = 44;
/// Like [`SCAN`], on a database or a snapshot. Its pages are entries.
pub const SCAN_ENTRIES: u8 = 45;
/// `key, value, options: text`, on a database. Returns a lease.
pub const LOCK: u8 = 48;
/// `key`, on a database.
pub const HOLDER: u8 = 49;
/// A lease's `key, record`, on a transaction.
pub const GUARD: u8 = 50;
/// No arguments. This and the next two apply to a lease, and return a flag.
pub const IS_HELD: u8 = 51;
/// No arguments.
pub const LOST: u8 = 52;
/// No arguments.
pub const RELEASE: u8 = 53;
/// Like [`RAW_CONNECT`], for a database.
pub const OPEN: u8 = 54;
/// `message: text`, on a transaction; see [`crate::Txn::fail_write`].
pub const FAIL_WRITE: u8 = 55;
/// No arguments, on a transaction; see [`crate::Txn::fail_in_flight`].
pub const FAIL_IN_FLIGHT: u8 = 56;
/// `start, end`, on a database. Returns the handle of a snapshot as a number.
pub const STALE_SNAPSHOT: u8 = 57;
/// No arguments, on a snapshot. Returns a number, or none on a primary.
pub const STALE_TIME: u8 = 58;
/// Like [`APPLY`], but a failed check is a reply.
pub const TRY_APPLY: u8 = 59;
