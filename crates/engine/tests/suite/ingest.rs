//! The effect of ingestions on the on-disk engine's WAL and compactions.

use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use engine::{Batch, Cf, Engine, LsmEngine};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::common;

/// A KiB that does not compress.
fn pair(number: u32, rng: &mut SmallRng) -> (Bytes, Bytes) {
    let mut value = vec![0; 1024];
    rng.fill_bytes(&mut value);
    (number.to_be_bytes().to_vec().into(), value.into())
}

/// Ingests pairs that are spread over the whole key range.
fn ingest(engine: &LsmEngine, kib: u32, rng: &mut SmallRng) {
    let mut pairs = (0..kib).map(|at| pair(at * (u32::MAX / kib), rng));
    engine.ingest(Cf::Default, &mut pairs).expect("ingests");
}

fn write(engine: &LsmEngine, kib: u32, rng: &mut SmallRng) {
    let mut batch = Batch::new();
    for _ in 0..kib {
        let (key, value) = pair(rng.random(), rng);
        batch.put(Cf::Default, key, value);
    }
    engine.write(batch).expect("writes");
}

/// If nothing could be compacted into the large ingested run, writes would stall forever.
#[test]
fn writes_go_on_over_an_ingestion_far_larger_than_tables() {
    let (done, is_done) = mpsc::channel();
    base::thread::spawn("writer", move || {
        let (dir, rng) = (tempfile::tempdir().expect("a directory"), &mut SmallRng::seed_from_u64(1));
        let engine = LsmEngine::open(dir.path(), &common::small()).expect("opens");
        ingest(&engine, 4000, rng);
        (0..200).for_each(|_| write(&engine, 64, rng));
        drop(engine);
        done.send(()).expect("the test waits");
    });
    is_done.recv_timeout(Duration::from_secs(180)).expect("the writer is done");
}

/// Each ingestion empties the memtable, so WAL segments must be released even if it never fills.
#[test]
fn the_log_stays_short_between_ingestions() {
    let (dir, rng) = (tempfile::tempdir().expect("a directory"), &mut SmallRng::seed_from_u64(1));
    let engine = LsmEngine::open(dir.path(), &common::small()).expect("opens");
    for _ in 0..25 {
        write(&engine, 32, rng);
        ingest(&engine, 1024, rng);
    }
    drop(engine);
    let segments = std::fs::read_dir(dir.path().join("log")).expect("lists");
    let bytes: u64 = segments
        .map(|file| file.and_then(|file| file.metadata()).expect("is there").len())
        .sum();
    assert!(bytes < 400 << 10, "{bytes}");
}
