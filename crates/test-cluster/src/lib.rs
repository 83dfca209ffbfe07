//! The launcher of real `ferrite` processes, for tests, the conformance suite and benchmarks.
//!
//! A [`Cluster`] is a list of [`Node`]s, which can be started, paused, killed, and restarted with another binary. Nodes keep their
//! addresses across restarts, as stores require. Errors and panics include the end of their logs, and no process outlives its
//! owner ([`testkit::Process`]).
//!
//! Tests use the constructors of [`Cluster`], which start the binary of the same build and panic on failure. Programs describe
//! their cluster with a [`Launch`], and use the methods that return a `Result`. A test that needs only a database can use a
//! [`Playground`].

mod agent;
mod cluster;
pub mod compat;
mod ctl;
mod http;
mod http_api;
mod launch;
mod node;
mod small_disk;

use std::time::Duration;

pub use agent::Agent;
pub use cluster::{Cluster, row, rows};
pub use ctl::Ctl;
pub use http::{Request, Response, get};
pub use http_api::{HttpApi, HttpResponse};
pub use launch::{Host, Launch, Part, binary, ferrite, free_ports, is_optimized, releases};
pub use node::Node;
pub use small_disk::SmallDisk;
pub use testkit::{Playground, Wait};

/// The default timeout. It is generous because the machine may be busy, and a passing test never waits this long.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Panics with the whole chain of an error.
#[track_caller]
fn must<T>(result: anyhow::Result<T>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("{error:#}"),
    }
}
