//! Calls the regions of a cluster from outside. Jobs do that, and so does a store that checks a flashback of TiDB.

pub mod breaks;
mod connections;
pub mod history;
mod routing;

pub use connections::Connections;
pub use routing::Route;

pub use crate::retry::retry;
