//! Listeners, connections, TLS and admission limits, shared by the store and PD servers.

pub mod access;
pub mod addr;
pub mod audit;
pub mod descriptors;
pub mod doorbell;
pub mod drain;
mod id;
pub mod inline_wake;
pub mod limits;
pub mod listen;
pub mod request_memory;
pub mod revoked;
pub mod rpcs;
pub mod security;
pub mod tenants;

pub use id::random_id;
