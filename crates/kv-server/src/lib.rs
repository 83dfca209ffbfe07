//! The network side of a store: its gRPC services, the Raft transport, the PD client and the background tasks that use them.

pub mod addresses;
pub mod data_dir;
pub mod debug;
pub mod disk_space;
pub mod drain;
pub mod feed;
pub mod flashback;
pub mod forward;
pub mod heartbeat;
pub mod leaders;
pub mod load;
pub mod lock_resolver;
pub mod migrate;
pub mod operators;
pub mod pd_client;
pub mod private_dir;
mod region_tasks;
pub mod resolved_ts;
pub mod service;
pub mod slow_log;
pub mod split;
pub mod stale_peers;
pub mod tenants;
pub mod transport;
pub mod unsafe_recovery;
pub mod write_limits;
