//! Test support: allocates ports, runs child processes, checks the order of modules, and reports tests that cannot run so that a
//! skip is never mistaken for a pass.
//!
//! Each skip is printed and appended to the file that [`SKIP_LOG`] names. `cargo xtask test` lists that file in its summary.

mod layers;
mod playground;
mod ports;
pub mod process;
mod wait;

use std::io::Write;

pub use layers::assert_layers;
pub use playground::Playground;
pub use ports::free_port;
pub use process::Process;
pub use wait::wait_until;

/// The environment variable that names the file in which skips are recorded, one per line.
pub const SKIP_LOG: &str = "FERRITE_SKIP_LOG";

/// Skips the calling test because `prerequisite` is not installed. The caller returns afterwards.
///
/// # Panics
/// In CI, which must install everything that can be installed.
pub fn skip_missing(prerequisite: &str) {
    let is_ci = std::env::var("CI").is_ok_and(|value| value == "true" || value == "1");
    assert!(
        !is_ci,
        "{prerequisite} is not installed; `cargo xtask test` must install it before this test runs"
    );
    record(&format!("{prerequisite} is not installed"));
}

/// Skips the calling test because this machine cannot provide something that no package installs, such as root privileges or
/// loop devices. The caller returns afterwards.
pub fn skip_unsupported(reason: &str) {
    record(reason);
}

fn record(reason: &str) {
    let thread = std::thread::current();
    let line = format!("{}: {}\n", thread.name().unwrap_or("unnamed test"), reason.replace('\n', " "));
    // Writing to the handle bypasses the test harness, which hides the output of tests that pass.
    let _ = write!(std::io::stderr(), "skipped {line}");
    if let Some(path) = std::env::var_os(SKIP_LOG) {
        let file = std::fs::OpenOptions::new().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .expect("the skip log is writable");
    }
}
