//! A deterministic simulator. It runs a whole cluster (stores, PD and clients) on one thread under virtual time, and injects
//! network, disk and clock faults.
//!
//! [`world::World`] drives the production state machines (`raftstore`'s peers and appliers, `pd`'s machine), the `storage`
//! crate and the Rust client from one event queue. [`run`] takes a seed through fault injection, healing and checking, and
//! [`campaign`] runs many seeds. The checkers in [`history::check`] see only the history of the clients' operations.
//!
//! Invariants:
//!
//! - A seed produces the same run on every machine. All randomness comes from [`rng`], all iteration is ordered, and time comes
//!   from [`queue`].
//! - An outcome that a client cannot know is recorded as unknown.
//! - Production code uses nothing from this crate.

pub mod app_client;
pub mod campaign;
pub mod client;
mod clock;
pub mod counts;
pub mod disk;
pub mod fail;
pub mod injected_bugs;
pub mod members;
pub mod message;
pub mod network;
pub mod observer;
pub mod options;
pub mod placement;
pub mod queue;
pub mod rate;
pub mod rng;
pub mod routes;
pub mod run;
pub mod store;
pub mod table_client;
pub mod trace;
pub mod txn_client;
pub mod workload;
pub mod world;
