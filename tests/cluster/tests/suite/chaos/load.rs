//! Writers that share keys and record a history of their operations.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::{Context, Result, ensure};
use client::RawClient;
use futures::{StreamExt, TryStreamExt};
use history::Recorder;
use tokio::task::JoinSet;

use crate::chaos::value;

const WRITERS: usize = 16;
/// The number of keys. Each is overwritten many times, so that a resurrected old value would be noticed.
const KEYS: u64 = 1000;
/// The number of consecutive writes that go to the same key.
const WRITES_PER_KEY: u64 = 3;
/// The value sizes, used in turn. The last one spans several blocks.
const VALUE_BYTES: [usize; 4] = [64, 128, 512, 9000];
/// The size of the values that are loaded before the faults.
const PRELOAD_BYTES: usize = 64 << 10;
const PRELOAD_BATCH: u64 = 8;
/// Preloading prints its progress after each this many MiB.
const PROGRESS_MIB: u64 = 128;
/// After each fault, one in this many preloaded keys is read, a different subset each time.
const PRELOAD_CHECKED: u64 = 16;

/// The writers, each with one call in flight, and the preloaded data.
#[derive(Default)]
pub struct Load {
    recorder: Arc<Recorder>,
    /// The counter that numbers the writes of all writers.
    turns: Arc<AtomicU64>,
    writers: JoinSet<()>,
    preloaded: u64,
}

impl Load {
    /// Writes `values` values that no writer touches.
    pub async fn preload(&mut self, client: &RawClient, values: u64) -> Result<()> {
        let batches = futures::stream::iter((0..values).step_by(PRELOAD_BATCH as usize)).map(|first| {
            let numbers = first..values.min(first + PRELOAD_BATCH);
            client.batch_put(numbers.map(|number| {
                let key = preload_key(number);
                let value = value::of(&key, number, PRELOAD_BYTES);
                (key, value)
            }))
        });
        let (mut answers, mut done) = (batches.buffer_unordered(4), 0);
        while let Some(answer) = answers.next().await {
            answer?;
            done += PRELOAD_BATCH;
            if done % preloaded(PROGRESS_MIB) < PRELOAD_BATCH {
                println!("loaded {} of {} values", done.min(values), values);
            }
        }
        self.preloaded = values;
        Ok(())
    }

    /// Starts the writers. Each runs until a call fails.
    pub fn begin(&mut self, client: &RawClient) {
        for _ in 0..WRITERS {
            let (recorder, turns) = (self.recorder.clone(), self.turns.clone());
            self.writers.spawn(write(client.clone(), recorder, turns));
        }
    }

    /// Waits for the writers to end, which they do soon after their store goes down.
    pub async fn end(&mut self) {
        while let Some(ended) = self.writers.join_next().await {
            ended.expect("a writer panicked");
        }
    }

    pub fn acknowledged(&self) -> usize {
        self.recorder.acknowledged()
    }

    /// Returns one key of the writers, and one preloaded key per 32 MiB, which covers every region.
    pub fn some_keys(&self) -> Vec<String> {
        let numbers = (0..self.preloaded).step_by(preloaded(32) as usize);
        numbers.map(preload_key).chain([key(0)]).collect()
    }

    /// Reads all keys of the writers into the history, and checks some preloaded values. Returns the number of keys read.
    pub async fn read_back(&self, client: &RawClient, round: u64) -> Result<u64> {
        let keys: Vec<String> = (0..KEYS).map(key).collect();
        for keys in keys.chunks(64) {
            let calls: Vec<_> = keys.iter().map(|key| self.recorder.get(key)).collect();
            let pairs = client.batch_get(keys.to_vec()).await.context("read the keys back")?;
            for (key, call) in keys.iter().zip(calls) {
                let found = pairs.iter().find(|pair| pair.0 == key);
                call.found(value::name_of(key, found.map(|pair| &pair.1)));
            }
        }
        let numbers = (round % PRELOAD_CHECKED..self.preloaded).step_by(PRELOAD_CHECKED as usize);
        Ok(KEYS + check_preloaded(client, numbers).await?)
    }

    /// Checks the history and all preloaded values. Returns the number of preloaded values.
    pub async fn check(&self, client: &RawClient) -> Result<u64> {
        self.recorder.check()?;
        check_preloaded(client, 0..self.preloaded).await
    }
}

async fn check_preloaded(client: &RawClient, numbers: impl Iterator<Item = u64>) -> Result<u64> {
    let check = async |number| {
        let key = preload_key(number);
        let found = client.get(key.clone()).await?;
        let is_right = found.is_some_and(|found| found == value::of(&key, number, PRELOAD_BYTES));
        ensure!(is_right, "preloaded value {number} is not what was written");
        Ok(())
    };
    let checked = futures::stream::iter(numbers).map(check).buffer_unordered(4);
    checked.try_fold(0, async |count, ()| Ok(count + 1)).await
}

/// Writes keys and reads some of them back, until a call fails. The outcome of that call is unknown.
async fn write(client: RawClient, recorder: Arc<Recorder>, turns: Arc<AtomicU64>) {
    loop {
        let turn = turns.fetch_add(1, Relaxed);
        let key = key(turn / WRITES_PER_KEY % KEYS);
        let value = value::of(&key, turn, VALUE_BYTES[turn as usize % VALUE_BYTES.len()]);
        let call = recorder.put(&key, value::name(&key, turn));
        let Ok(()) = client.put(key.clone(), value).await else {
            return;
        };
        call.acknowledge();
        if turn.is_multiple_of(WRITES_PER_KEY) {
            let call = recorder.get(&key);
            let Ok(found) = client.get(key.clone()).await else { return };
            call.found(value::name_of(&key, found.as_ref()));
        }
    }
}

pub fn key(number: u64) -> String {
    format!("written/{number}")
}

/// Returns the number of preloaded values that add up to `mib` MiB.
pub fn preloaded(mib: u64) -> u64 {
    (mib << 20) / PRELOAD_BYTES as u64
}

pub fn preload_key(number: u64) -> String {
    format!("preload/{number:08}")
}
