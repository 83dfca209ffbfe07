//! Tests transactions with Ferrite's client and with single RPCs, on three stores and three regions, in API V1 and V2.

mod entry;
mod feed;
mod ferrite_client;
mod forward;
mod gc;
mod http;
mod ingest;
mod large;
mod replica;
mod secure;
mod throttle;
mod tidb;

use cluster_tests::{Setup, connect_ferrite, wait_until};
use test_cluster::TIMEOUT;
