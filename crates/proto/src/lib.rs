//! The wire: messages and services of TiKV, PD and the part of etcd that their clients call, and Ferrite's own between stores.
//!
//! One module per package of `proto/*.proto`: messages as prost structs, `x_client` and `x_server` for each service. Every
//! `bytes` field is [`bytes::Bytes`], sliced out of the received buffer without copying. Not here: any meaning of a message.
//! Invariants: names and numbers are those of the wire and are never changed or reused; an RPC that a server does not
//! implement answers UNIMPLEMENTED; a server's streaming answers are `tonic::codegen::BoxStream`.

pub mod jobs;
mod rpc;

include!(concat!(env!("OUT_DIR"), "/modules.rs"));

/// All compiled files as a serialized `google.protobuf.FileDescriptorSet`, without comments.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Label by which Ferrite's stores tell the API version of their data, as `metapb::Store` has it. TiKV's have none of that name.
pub const API_LABEL: &str = "api-version";

/// `RequestHeader.caller_component` of Ferrite's clients.
pub const CLIENT_COMPONENT: &str = "ferrite-client";

/// The `metapb::Peer.role` of the voters of a region whose boundaries PD has rounded for a transactional client. It is outside
/// the enum, so clients treat it as a voter's and copy it into their requests. `pd_server::service::txn_view` explains its
/// purpose.
pub const TXN_VIEW_ROLE: i32 = 100;

/// The keyspace id that stands for "no keyspace" in PD's GC calls.
pub const NULL_KEYSPACE: u32 = u32::MAX;

/// Timestamps beside gRPC, for members that tell of it (RFC 12). A client sends the preface and the member sends it back. Then each
/// `TsoRequest` gets a `TsoResponse`, both behind four bytes of length (big-endian); one whose header has an error is the last.
pub mod tso_frames {
    /// No request of HTTP begins with a small letter, and the zero makes what reads only HTTP refuse it at once.
    pub const PREFACE: &[u8; 8] = b"fertso1\0";
    /// Bytes of a frame at most.
    pub const FRAME_MAX: usize = 1024;
}
