//! The table of gates: everything that a cluster does not use until its upgrade to this release is finished.
//!
//! A row is a documented constant that names the feature:
//!
//! ```text
//! /// Transactions can append to ordered logs.
//! pub const ORDERED_LOGS: Gate = Gate { level: ClusterLevel(7), feature: "an ordered log" };
//! ```
//!
//! `cargo xtask tidy` rejects a row at or below [`ClusterLevel::OLDEST`](super::ClusterLevel::OLDEST). A release that raises the
//! floor therefore deletes the rows of the previous one, with the code that ran while they were closed.
