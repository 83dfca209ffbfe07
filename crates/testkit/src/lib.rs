//! Test support: allocates ports, runs child processes, simulates power cuts, checks the order of modules, and reports tests that
//! cannot run so that a skip is never mistaken for a pass.

mod alone;
mod capability;
mod cores;
#[cfg(feature = "layers")]
mod layers;
mod playground;
mod ports;
pub mod power;
pub mod process;
mod skip;
mod wait;

pub use alone::{passed_alone, rerun_alone};
pub use capability::Capability;
pub use cores::reserve_core;
#[cfg(feature = "layers")]
pub use layers::assert_layers;
pub use playground::Playground;
pub use ports::free_port;
pub use process::Process;
pub use skip::{EXPECTED_SKIPS, ExpectedSkips, SKIP_LOG, has_or_skip, skip_missing};
pub use wait::{Wait, wait_until};
