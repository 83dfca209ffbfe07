//! Kills a writing process at random moments. The directory must then hold a prefix of its batches that includes the last
//! completed sync.
//!
//! The writer is this test binary, started with `FERRITE_CRASH_DIR` set. `FERRITE_CRASH_ROUNDS` sets the number of rounds.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::common::{keys, small};
use crate::parallel_writer;
use crate::writer;

/// Not a test: the process that is killed.
#[test]
#[ignore = "started by the tests below"]
fn child() {
    if let Some(dir) = std::env::var_os("FERRITE_CRASH_DIR") {
        writer::write_forever(Path::new(&dir));
    }
}

/// Not a test: the same for parallel compactions.
#[test]
#[ignore = "started by a test below"]
fn parallel_child() {
    if let Some(dir) = std::env::var_os("FERRITE_CRASH_DIR") {
        parallel_writer::write_forever(Path::new(&dir));
    }
}

fn rounds(default: u64) -> u64 {
    std::env::var("FERRITE_CRASH_ROUNDS")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(default)
}

#[test]
fn kill_leaves_a_prefix() {
    must_leave_a_prefix(false);
}

/// The writer also rotates master keys and data keys, and retires them.
#[test]
fn kill_during_key_rotations_leaves_a_prefix() {
    must_leave_a_prefix(true);
}

#[test]
#[ignore = "slow: further rounds of random faults"]
fn kill_during_parallel_compactions_leaves_a_prefix() {
    let dir = tempfile::tempdir().unwrap();
    parallel_writer::interrupt_and_check(dir.path(), rounds(6), || {}, || {});
    keys::encrypt(dir.path());
    parallel_writer::interrupt_and_check(dir.path(), rounds(3), || {}, || {});
}

fn must_leave_a_prefix(is_encrypted: bool) {
    let dir = tempfile::tempdir().unwrap();
    drop(engine::open(dir.path(), &small()).unwrap());
    if is_encrypted {
        keys::encrypt(dir.path());
    }
    let mut random = StdRng::seed_from_u64(7);
    let mut held = 0;
    for round in 0..rounds(12) {
        let mut child = writer::start("crash::child", dir.path());
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let acknowledged = writer::acknowledged(&mut lines, random.random_range(1..60));
        wait_a_little(Duration::from_micros(random.random_range(0..20_000)));
        child.kill().unwrap();
        child.wait().unwrap();
        let acknowledged = writer::last_of(lines).max(acknowledged);
        let engine = engine::open_on(&keys::disk(dir.path()), dir.path(), &small()).unwrap();
        let found = writer::check(&*engine, &format!("round {round}"));
        assert!(
            found >= acknowledged,
            "round {round}: {found} batches, but sync acknowledged {acknowledged}"
        );
        assert!(found >= held, "round {round}: {found} batches, {held} were there before");
        held = found;
    }
    assert!(held > 500, "only {held} batches: the test tests nothing");
}

#[allow(clippy::disallowed_methods)] // spreads the kill over the writer's work; nothing waits for it
fn wait_a_little(span: Duration) {
    std::thread::sleep(span);
}
