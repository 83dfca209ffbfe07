//! What a store records about its requests, for PD, the dashboard and the log.

pub mod load;
pub mod slow_log;
