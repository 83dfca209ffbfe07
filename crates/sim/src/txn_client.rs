//! The simulator's transactional client. It implements the client side of Percolator as TiKV's clients do: two-phase, async and
//! one-phase commit, both optimistic and pessimistic. It can crash at any step.
//!
//! A transaction is a [`program`]: an async block that only the simulator polls. Its code reads sequentially, but can be
//! interrupted between any two steps.
//!
//! - [`session`] routes and retries requests.
//! - [`resolve`] resolves other transactions' locks.
//! - [`transaction`] runs one [`script`].
//! - [`gc`] drives GC.
//! - [`client`] is the interface to the rest of the simulator.

pub mod client;
pub mod gc;
pub mod program;
pub mod resolve;
pub mod script;
pub mod session;
pub mod transaction;
