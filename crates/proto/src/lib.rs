//! The wire protocol: the messages and services of TiKV and PD, the part of etcd that their clients use, and Ferrite's own.
//!
//! Each package of `proto/*.proto` is a module, with prost structs for its messages and `x_client` and `x_server` for each
//! service. Every `bytes` field is a [`bytes::Bytes`] that shares the receive buffer. This crate does not interpret messages.
//!
//! Names and field numbers are never changed or reused. An RPC that a server does not implement returns UNIMPLEMENTED.

pub mod batch;
mod cause;
pub mod error_code;
pub mod identity;
pub mod keyspace;
pub mod page;
pub mod revocation;
mod rpc;
mod schedules;
mod security;

pub use rpc::incoming;
pub use rpc::stream::Framed;

include!(concat!(env!("OUT_DIR"), "/modules.rs"));

/// All compiled files as a serialized `google.protobuf.FileDescriptorSet`, without comments.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The `metapb::Store` label that holds a Ferrite store's API version. TiKV's stores do not have it.
pub const API_LABEL: &str = "api-version";

/// The `keyspace_id` of the API V2 requests that a standby of all keyspaces sends.
pub const ALL_KEYSPACES: u32 = u32::MAX;

/// `RequestHeader.caller_component` of Ferrite's clients.
pub const CLIENT_COMPONENT: &str = "ferrite-client";

/// The `metapb::Peer.role` of the voters of a region whose boundaries PD has rounded for a transactional client. It is outside
/// the enum, so clients treat it as a voter's and copy it into their requests. `pd_server::service::txn_view` explains its
/// purpose.
pub const TXN_VIEW_ROLE: i32 = 100;

/// The keyspace ID that means "no keyspace" in PD's GC calls.
pub const NULL_KEYSPACE: u32 = u32::MAX;

/// A timestamp protocol without gRPC, for members that advertise it (RFC 12).
///
/// The client sends the preface, and the member echoes it. Each `TsoRequest` then gets a `TsoResponse`. Both have a four-byte
/// big-endian length prefix. A response with an error in its header is the last one.
pub mod tso_frames {
    /// No HTTP request starts with a lowercase letter, and the zero byte makes an HTTP server reject it immediately.
    pub const PREFACE: &[u8; 8] = b"fertso1\0";
    /// The maximum size of a frame, in bytes.
    pub const FRAME_MAX: usize = 1024;
}
