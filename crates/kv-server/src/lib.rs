//! The network side of a store: its gRPC services, the Raft transport, the PD client and the background tasks that use them.
//!
//! The modules form layers. Each uses only those above it, which `tests.rs` enforces.
//!
//! | Modules | Job |
//! |---|---|
//! | [`disk`], [`stats`] | What a store knows without the network: its data directory, its load and its slow requests |
//! | [`pd_client`] | Calls to PD |
//! | [`store_client`], [`transport`] | Calls to other stores, and Raft's messages and snapshots |
//! | [`tasks`] | Work that runs in the background |
//! | [`adapters`] | The traits through which `storage` reaches Raft and the cluster |
//! | [`service`] | The gRPC services that clients and tools call |

pub mod adapters;
pub mod disk;
pub mod pd_client;
pub mod service;
pub mod stats;
pub mod store_client;
pub mod tasks;
#[cfg(test)]
mod tests;
pub mod transport;
