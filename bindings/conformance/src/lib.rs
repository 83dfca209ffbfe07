//! One conformance suite for the clients of all languages.
//!
//! Cases are data (`tests/conformance/*.toml`): operations, expected results and faults. [`run`] starts a cluster of real
//! processes and one runner per language. All runners execute each step together, on separate keys, so a fault is injected once
//! and every language sees it. A runner is a small program that translates [`protocol`] to its client, and contains no cases.
//!
//! Only this crate checks expectations, so all languages are held to the same standard. A runner that times out fails its case,
//! and the others continue. Every process is killed at the end.

pub mod atomicity;
pub mod booking;
mod case;
mod changes;
mod cluster;
pub mod examples;
mod link;
pub mod load;
pub mod protocol;
mod run;
mod runner;
pub mod rust;
pub mod soak;
mod table;
pub mod tuples;
pub mod victim;

pub use case::Api;
pub use run::{Setup, run};
