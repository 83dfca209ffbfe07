//! The network side of PD: its gRPC services, HTTP API and etcd API, the transport between members, and the leader's background
//! tasks.

mod access;
pub mod backups;
pub mod clock;
pub mod distribute;
pub mod drain;
pub mod etcd;
pub mod gc_driver;
pub mod health;
pub mod http_api;
pub mod jobs;
pub mod keyspace_ids;
pub mod leader_priority;
mod migrate;
pub mod offload;
pub mod peers;
pub mod restore;
pub mod service;
pub mod tenants;
pub mod tidb;
pub mod tikv_version;
mod walk;
