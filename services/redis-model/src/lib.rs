//! Redis's data types, transactions and scripts, stored in a Ferrite cluster.

mod reply;

pub use reply::{Protocol, Reply, format_double};
