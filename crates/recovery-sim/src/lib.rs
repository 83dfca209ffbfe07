//! Runs the recovery jobs against whole clusters in one process, under virtual time.

pub mod store;
