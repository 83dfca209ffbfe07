//! Change feeds: turns a store's applied Raft entries into the events of `cdcpb.ChangeData`.
//!
//! # The algorithm
//!
//! A client subscribes to a range of one region, on its leader, with a *checkpoint*. It receives every change above the
//! checkpoint, from two sources that meet at one log index:
//!
//! 1. The [`Scan`] reads the changes up to that index from a snapshot, and ends with `INITIALIZED`.
//! 2. The [`Hub`] decodes each batch that the region applies after that index.
//!
//! Commits do not arrive in timestamp order, so the hub also sends *resolved timestamps*: promises that no change at or below a
//! timestamp will follow. A client sorts the changes up to the lowest resolved timestamp of its regions, and can resume from it.
//!
//! # Why a resolved timestamp is safe
//!
//! The shell takes `now` from the TSO, notes the writes that have a timestamp but are not applied yet, and confirms that the
//! region had no newer leader at `now`. It queues the result behind every batch that was applied by then. The hub lowers it below
//! the earliest possible commit of each lock that it tracks. Any other write takes its timestamp later, so it is above `now`.
//! Idle regions are confirmed together, and `hub::idle` has the argument for them.
//!
//! # Example
//!
//! ```text
//! applied                           sent to a subscription with checkpoint 5
//! (snapshot: a=1 at 3, a=2 at 8)    a=2 at 8, INITIALIZED
//! lock b, min_commit_ts 11
//! now = 20                          resolved 10
//! commit b=7 at 15                  b=7 at 15
//! now = 30                          resolved 30
//! ```
//!
//! The crate has no threads, sockets or clocks. `storage::feed` runs it, in the server and in the simulator.

mod breaks;
mod error;
mod hibernated;
mod hub;
mod in_flight;
mod index;
pub mod injected_bugs;
mod locks;
mod metrics;
mod outbox;
mod request;
mod rows;
mod scan;

pub use error::Error;
pub use hub::{Check, Effects, Event, Hub, Leadership, Parts, Pass, Passed, ScanJob, StreamId, SubscriptionId, Target};
pub use in_flight::{InFlight, Limits};
pub use outbox::{Charge, Outbox, Quota};
pub use request::{Dialect, Registration, check_bounds};
pub use rows::RawFormat;
pub use scan::{Chunk, Scan};

/// Marks the timestamp of a journaled range that has not opted in to feeds. A backup journals it only while it copies its keys.
pub const TEMPORARY_JOURNAL: u64 = 1 << 63;
