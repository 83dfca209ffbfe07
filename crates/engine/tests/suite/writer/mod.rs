//! The writer process of the crash tests, and the check of the state that it leaves.

use std::io::{BufRead, Lines, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use bytes::Bytes;
use engine::{Batch, Cf, Engine, Op};

use crate::common::{Model, assert_same, contents, keys, small};

/// Key in the local family that each batch sets to its number.
const NUMBER: &[u8] = b"number";

/// Derives a batch from its `number`, with several column families, some long values and some deletes.
pub fn changes(number: u64) -> Batch {
    let mut random = number;
    let mut next = |below: u64| {
        random = random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (random >> 33) % below
    };
    let mut batch = Batch::new();
    for _ in 0..1 + next(6) {
        let cf = Cf::DATA[next(3) as usize];
        let key = format!("key{:03}", next(400));
        if next(5) == 0 {
            batch.delete(cf, key);
        } else {
            let len = if next(10) == 0 { next(9000) } else { next(200) };
            batch.put(cf, key, format!("{number}:{}", "v".repeat(len as usize)));
        }
    }
    batch.put(Cf::Local, NUMBER, number.to_be_bytes().to_vec());
    batch
}

/// After this many batches, a range is deleted and ingested again, as for a Raft snapshot.
const LOAD_EVERY: u64 = 150;
const LOADED: Cf = Cf::Default;

/// Returns the pairs to ingest after batch `number`. The keys vary, and every second load is large enough for its own SSTs.
fn load(number: u64) -> impl Iterator<Item = (Bytes, Bytes)> {
    let turn = number / LOAD_EVERY;
    let (count, bytes) = if turn % 2 == 1 { (1500, 2000) } else { (40, 10) };
    let pair = move |key| {
        (
            format!("load{key:04}").into(),
            format!("{number}:{}", "l".repeat(bytes)).into(),
        )
    };
    (turn % 3..count).step_by(2).filter(move |_| turn > 0).map(pair)
}

fn reload(engine: &dyn Engine, number: u64) {
    engine.delete_range(LOADED, b"load", b"loae").unwrap();
    engine.ingest(LOADED, &mut load(number)).unwrap();
    engine.sync().unwrap();
}

pub fn number(engine: &dyn Engine) -> u64 {
    engine
        .get(Cf::Local, NUMBER)
        .unwrap()
        .map_or(0, |bytes| u64::from_be_bytes(bytes[..].try_into().unwrap()))
}

/// Continues writing after the last stored batch, and prints the batch number after each completed sync.
pub fn write_forever(dir: &Path) {
    let disk = keys::disk(dir);
    let engine = engine::open_on(&disk, dir, &small()).unwrap();
    keys::while_rotating(&*engine, disk.keyring(), || write_batches(&*engine));
}

fn write_batches(engine: &dyn Engine) {
    let mut at = number(engine);
    println!("synced {at}");
    loop {
        // Also after a restart, because the crash may have interrupted the load.
        if at.is_multiple_of(LOAD_EVERY) {
            reload(engine, at);
        }
        at += 1;
        engine.write(changes(at)).unwrap();
        if at.is_multiple_of(7) || at % 50 < 3 {
            engine.sync().unwrap();
            println!("synced {at}");
            std::io::stdout().flush().unwrap();
        }
    }
}

/// Starts the test `name` of this binary as the writer on `dir`. Its stderr is discarded, because it panics when its disk fails.
pub fn start(name: &str, dir: &Path) -> Child {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--ignored", "--exact", name, "--nocapture"])
        .env("FERRITE_CRASH_DIR", dir);
    command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap()
}

fn parse(line: &str) -> Option<u64> {
    line.rsplit_once("synced ")?.1.parse().ok()
}

/// Reads `count` acknowledgements; returns the last.
pub fn acknowledged(lines: &mut Lines<impl BufRead>, count: usize) -> u64 {
    let numbers = lines.by_ref().filter_map(|line| parse(&line.expect("the writer lives")));
    numbers.take(count).last().expect("the writer writes")
}

/// Returns the last acknowledgement in the remaining output of a killed writer.
pub fn last_of(lines: Lines<impl BufRead>) -> u64 {
    lines
        .map_while(Result::ok)
        .filter_map(|line| parse(&line))
        .last()
        .unwrap_or(0)
}

/// Checks that the engine holds exactly the batches up to its stored number, and the last load. Returns that number.
pub fn check(engine: &dyn Engine, what: &str) -> u64 {
    let last = number(engine);
    let mut model = Model::default();
    for number in 1..=last {
        for op in changes(number).into_ops() {
            match op {
                Op::Put { cf, key, value } => drop(model[cf as usize].insert(key.to_vec(), value.to_vec())),
                Op::Delete { cf, key } => drop(model[cf as usize].remove(&key[..])),
            }
        }
    }
    let loaded = last - last % LOAD_EVERY;
    let mut pairs: Vec<_> = load(loaded).map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
    if last == loaded {
        // Neither step is atomic, so any subset of the old and new pairs is valid.
        let found = contents(&*engine.snapshot(), LOADED);
        let before = load(loaded.saturating_sub(LOAD_EVERY));
        pairs.extend(before.map(|(key, value)| (key.to_vec(), value.to_vec())));
        pairs.retain(|(key, value)| found.get(key) == Some(value));
    }
    model[LOADED as usize].extend(pairs);
    assert_same(&*engine.snapshot(), &model, &format!("{what}, batches 1 to {last}"));
    last
}
