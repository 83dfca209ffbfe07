//! A store's requests to other stores. Raft's messages use [`crate::transport`] instead.

pub mod leaders;
pub mod lock_resolver;
