//! The simulated cuts expose each sync that an operation omits.

use std::collections::BTreeSet;
use std::fs::{self, File};

use super::*;

const BYTES: usize = 256 << 10;

/// Replaces a file, syncing only the names in `synced`. Returns the faults that the cuts cause.
fn faults_of_replacement(synced: &[&str]) -> Vec<&'static str> {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name);
    let maybe_sync = |name| {
        synced
            .contains(&name)
            .then(|| File::open(path(name)).unwrap().sync_all().unwrap())
    };
    fs::write(path("file"), "old").unwrap();
    let recording = record(dir.path(), |progress| {
        fs::write(path("new"), vec![1; BYTES]).unwrap();
        maybe_sync("new");
        fs::rename(path("new"), path("file")).unwrap();
        maybe_sync(".");
        progress.raise(1);
    });
    let mut faults = BTreeSet::new();
    recording.check(Effort::EverySync { recoveries: 1 }, |dir, progress| {
        faults.extend(match fs::read(dir.join("file")).unwrap() {
            bytes if bytes == b"old" => (progress.get() == 1).then_some("undone"),
            bytes if bytes.len() < BYTES => Some("short"),
            bytes => bytes.contains(&0).then_some("holes"),
        });
    });
    Vec::from_iter(faults)
}

#[test]
fn a_replacement_needs_both_of_its_syncs() {
    if has_or_skip(Capability::SyscallTraps) {
        assert_eq!(faults_of_replacement(&["new", "."]), [""; 0]);
        assert_eq!(faults_of_replacement(&["new"]), ["undone"]);
        assert_eq!(faults_of_replacement(&["."]), ["holes", "short"]);
    }
}
