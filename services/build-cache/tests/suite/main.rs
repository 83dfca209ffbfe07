//! Tests the build cache through its protocols.

mod common;
mod server;
mod tiers;
mod tls;
