//! A DPDK port as a device of the user-space TCP/IP stack.
//!
//! This crate holds all unsafe code of the cache proxy's DPDK support. It is empty without the feature `libdpdk`, so that the
//! workspace builds on machines without DPDK.

#[cfg(feature = "libdpdk")]
mod port;

#[cfg(feature = "libdpdk")]
pub use port::{Attachment, Error, Port};
