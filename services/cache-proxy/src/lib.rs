//! A proxy between many application clients and many Redis or memcached servers.
//!
//! Each thread ([`worker`]) owns its clients ([`session`]) and its server connections ([`conn`]). A request takes this path:
//!
//! 1. A parser ([`resp`], [`memcached`]) finds it in the input, and the command table ([`command`]) finds its keys.
//! 2. The keys select a server ([`topology`], [`ring`], [`hash`]), and the request is appended to that connection's buffer
//!    ([`out`]).
//! 3. The reply goes to the client's [`mailbox`], which restores request order.
//!
//! The control plane ([`control`]) probes servers, follows clusters and the configuration file, and publishes immutable plans,
//! which the threads apply.
//!
//! Invariants:
//!
//! - Every request gets one reply, in order.
//! - A connection that clients share carries no request that leaves state on the server.
//! - An ordinary request takes no lock.
//! - Untrusted input causes errors but never panics, and its memory use is bounded.

pub mod backend_info;
pub mod buffer_pool;
#[cfg(feature = "dpdk")]
pub mod bypass;
pub mod cli;
pub mod clock;
pub mod command;
pub mod config;
pub mod conn;
pub mod control;
pub mod convert;
pub mod ferrite;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod hash;
pub mod health;
pub mod hot;
pub mod import;
pub mod join;
pub mod link;
pub mod listener;
pub mod mailbox;
pub mod memcached;
pub mod meter;
pub mod metrics;
mod migrate;
pub mod net;
pub mod out;
pub mod pool;
pub mod prefetch;
pub mod redis;
pub mod registry;
pub mod resp;
pub mod ring;
pub mod session;
pub mod subscriber;
pub mod tls;
pub mod topology;
pub mod tracker;
pub mod users;
pub mod worker;
