//! Tests the wire format, the descriptors and the gRPC plumbing.

mod descriptors;
mod paged;
mod rpc;
mod wire;
