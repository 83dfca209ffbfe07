//! Reads what earlier releases have stored. No other module knows their formats.

pub mod format_1;
pub(crate) mod raft_log;
