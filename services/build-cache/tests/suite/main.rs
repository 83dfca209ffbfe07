//! Tests the build cache through its protocols.

mod common;
#[path = "../../../chassis/tests/purge_model/mod.rs"]
mod purge_model;
mod server;
mod tiers;
mod tls;
