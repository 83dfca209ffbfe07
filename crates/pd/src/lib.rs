//! The placement driver (PD). It issues timestamps and ids, tracks stores and regions, and decides where replicas go.
//!
//! # Algorithm
//!
//! PD is a replicated state machine. Its members form one Raft [`Group`](group::Group), and each member runs a [`Machine`] that
//! applies the committed commands to its [`State`]. The leader serves a [`Request`] in one of four ways:
//!
//! | Request | How it is served |
//! |---|---|
//! | A durable change, such as a rule or an etcd write | The leader proposes a command, and replies when it is applied |
//! | A read | From memory, while the leader's lease is valid. Without the lease, the request waits |
//! | Timestamps and ids | From a range that an earlier command reserved, so most requests do not wait for the disk ([`tso`]) |
//! | A heartbeat | It updates the region directory or the store statistics. Both are in memory only; a new leader rebuilds them |
//!
//! An [`Oracle`] beside the machine serves the timestamps, so that they wait for no other request.
//!
//! Region heartbeats drive scheduling. For each one, the leader matches the region's peers to the placement rules
//! ([`fit`](schedule::fit)) and picks at most one step: a repair ([`checker`](schedule::checker)), a split, a requested move, a
//! balancing move ([`hot`](schedule::hot), [`balance`](schedule::balance)) or a merge ([`merges`]), in that order. The reply
//! carries that [`Operator`]. The leader repeats it until a heartbeat shows that it is done. Regions that lack a replica also
//! wait in a [queue](schedule::repair), from which the leader pushes their first step as soon as a store can take it.
//!
//! # Example: timestamps across a leader change
//!
//! 1. Member A leads, and its clock reads 10,000 ms. It commits `ReserveTso { bound_ms: 12_000 }`.
//! 2. A client requests two timestamps. A issues `(10_000, 0)` and `(10_000, 1)` from memory, because both are below the bound.
//! 3. A is cut off from the other members. Its lease expires before they can elect a leader, so it stops issuing timestamps.
//! 4. Member B is elected at 11,500 ms. It does not know which timestamps A issued, but it has applied the bound. So it waits
//!    until 12,000 ms, and starts there.
//! 5. The next request waits until B has committed `ReserveTso { bound_ms: 14_000 }`. It then gets `(12_000, 0)`, which is
//!    greater than every timestamp that A could have issued.
//!
//! # Layout
//!
//! Each row uses only the rows above it, and a test enforces that.
//!
//! | Modules | Contents |
//! |---|---|
//! | [`etcd`], [`timeline`], [`tokens`], [`upgrade`], [`metrics`], [`injected_bugs`] | Self-contained parts, such as the etcd store |
//! | `error` | [`Error`] |
//! | [`cluster`], [`agreed_time`], [`tso`] | Regions, stores, links, labels, placement rules and keyspaces; the time; timestamps |
//! | [`gc`], [`schedule`], [`backups`], [`role`] | GC policy; operators and schedulers; backup schedules; primary or standby |
//! | [`request`], [`wire`] | Requests and replies; the wire form of heartbeats and operators |
//! | [`state`] | The replicated state |
//! | [`machine`] | The pure state machine |
//! | [`oracle`], [`raft`] | The state machine for timestamps; the members' Raft group, its log, and recovery |
//! | `migrate` | The readers of what older releases have stored |
//! | [`shell`] | Threads |
//!
//! # Invariants
//!
//! - Timestamps increase strictly and no id is issued twice, regardless of restarts, elections and the wall clock.
//! - The regions in the directory never overlap, and each has a leader.
//! - Safe points never decrease.
//!
//! `Machine`, `Oracle` and `Group` are pure: they use no threads, I/O or clocks. [`shell`] runs them on threads and files,
//! and the simulator runs them under virtual time. The `pd-server` crate provides the gRPC and HTTP APIs.

pub mod agreed_time;
pub mod backups;
pub mod cluster;
mod error;
pub mod etcd;
pub mod gc;
pub mod injected_bugs;
pub mod jobs;
pub mod machine;
pub mod metrics;
mod migrate;
pub mod oracle;
pub mod raft;
pub mod request;
pub mod role;
pub mod schedule;
pub mod shell;
pub mod state;
#[cfg(test)]
mod tests;
pub mod timeline;
pub mod tokens;
pub mod tso;
pub mod upgrade;
pub mod wire;

pub use self::cluster::leases::lease_label;
pub use self::cluster::regions::{DownPeer, Flow, KeyRange, Lookup, RegionInfo};
pub use self::cluster::stores::{Liveness, StoreView};
pub use self::cluster::{links, rules, stores};
pub use self::error::Error;
pub use self::gc::GcRequest;
pub use self::machine::{Effects, Event, HeartbeatRequest, Machine, Options, Status};
pub use self::oracle::Oracle;
pub use self::raft::recovery;
pub use self::raft::{group, log};
pub use self::request::{ClusterRequest, Fault, ManualRequest, Reply, Request, SplitKeys, StoreLimits, TenantRequest};
pub use self::schedule::manual::Scattered;
pub use self::schedule::operator::{Dispatch, Operator, OperatorKind, Progress};
pub use self::schedule::{merges, settings};
pub use self::shell::{Handle, Pd, Transport};
pub use self::state::State;

/// One member of the placement driver's group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberId(pub u64);
