//! A writer process for the crash tests that keeps several compactions running, in a tree of several levels whose manifest has a
//! base. It acknowledges a sync only if at least two compactions are running, so the crash that follows interrupts them.

use std::io::{BufRead, BufReader};
use std::path::Path;

use base::ByteSize;
use engine::{Batch, Cf, Engine, EngineConfig, LsmEngine, Op};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::common::{Model, assert_same, open_parallel, small, with_zstd};
use crate::writer;

/// Key in the local family that each batch sets to its number.
const NUMBER: &[u8] = b"number";
/// The batches before the first acknowledgement, which build the levels.
const WARM_UP: u64 = 300;

fn open(dir: &Path) -> LsmEngine {
    let config = EngineConfig {
        memtable_size: ByteSize::kib(32),
        ..with_zstd(small())
    };
    open_parallel(dir, &config)
}

/// Derives a batch of scattered changes from its `number`.
fn changes(number: u64) -> Batch {
    let (rng, mut batch) = (&mut SmallRng::seed_from_u64(number), Batch::new());
    for _ in 0..20 {
        let (cf, key) = (
            Cf::TXN[rng.random_range(0..2)],
            format!("key{:05}", rng.random_range(0..6_000)),
        );
        if rng.random_ratio(1, 8) {
            batch.delete(cf, key);
        } else {
            let mut value = vec![0; 400];
            rng.fill_bytes(&mut value);
            batch.put(cf, key, value);
        }
    }
    batch.put(Cf::Local, NUMBER, number.to_be_bytes().to_vec());
    batch
}

fn number(engine: &LsmEngine) -> u64 {
    let stored = engine.get(Cf::Local, NUMBER).unwrap();
    stored.map_or(0, |bytes| u64::from_be_bytes(bytes[..].try_into().unwrap()))
}

fn has_base(dir: &Path) -> bool {
    let mut names = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().file_name());
    names.any(|name| name.to_string_lossy().starts_with("MANIFEST.base"))
}

pub fn write_forever(dir: &Path) {
    let engine = open(dir);
    for at in number(&engine) + 1.. {
        engine.write(changes(at)).unwrap();
        if at > WARM_UP && has_base(dir) && engine.running_compactions() >= 2 {
            engine.sync().unwrap();
            println!("synced {at}");
        }
    }
}

/// In each round, starts the writer, calls `before_kill` and `after_kill`, and checks that the engine holds a prefix of the
/// batches that includes the acknowledged ones.
pub fn interrupt_and_check(dir: &Path, rounds: u64, before_kill: impl Fn(), after_kill: impl Fn()) {
    let (rng, mut model, mut held) = (&mut SmallRng::seed_from_u64(1), Model::default(), 0);
    for round in 0..rounds {
        let mut child = writer::start("crash::parallel_child", dir);
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let acknowledged = writer::acknowledged(&mut lines, rng.random_range(1..30));
        before_kill();
        child.kill().unwrap();
        child.wait().unwrap();
        after_kill();
        let engine = open(dir);
        let found = number(&engine);
        assert!(
            found >= acknowledged.max(held),
            "round {round}: {found} of {acknowledged} batches"
        );
        for op in (held + 1..=found).flat_map(|number| changes(number).into_ops()) {
            match op {
                Op::Put { cf, key, value } => drop(model[cf as usize].insert(key.to_vec(), value.to_vec())),
                Op::Delete { cf, key } => drop(model[cf as usize].remove(&key[..])),
            }
        }
        assert_same(&*engine.snapshot(), &model, &format!("round {round}, batches 1 to {found}"));
        held = found;
    }
}
