//! Writers that share keys, with a history of all that they did and saw.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::{Context, Result, ensure};
use client::RawClient;
use futures::{StreamExt, TryStreamExt};
use history::Recorder;
use tokio::task::JoinSet;

use crate::value;

const WRITERS: usize = 16;
/// Each is written many times, so that old values could come back.
const KEYS: u64 = 1000;
/// So many writes, one after the other, are of one key.
const RIVALS: u64 = 3;
/// Sizes in turn: small ones, and one that spans blocks.
const VALUE_BYTES: [usize; 4] = [64, 128, 512, 9000];
/// Values loaded ahead of the faults.
const PRELOAD_BYTES: usize = 64 << 10;
const PRELOAD_BATCH: u64 = 8;
/// Somebody may wait for it.
const PROGRESS_MIB: u64 = 128;
/// Of the preloaded keys, one in so many is read after each fault, other ones each time.
const PRELOAD_CHECKED: u64 = 16;

/// Writers, each with one call under way at a time, and what was loaded ahead of them.
#[derive(Default)]
pub struct Load {
    recorder: Arc<Recorder>,
    /// Numbers the writes of all writers.
    turns: Arc<AtomicU64>,
    writers: JoinSet<()>,
    preloaded: u64,
}

impl Load {
    /// Puts so many values in place that no writer touches.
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

    /// Starts every writer; they go on until a write fails.
    pub fn begin(&mut self, client: &RawClient) {
        for _ in 0..WRITERS {
            let (recorder, turns) = (self.recorder.clone(), self.turns.clone());
            self.writers.spawn(write(client.clone(), recorder, turns));
        }
    }

    /// Waits for the writers: their store is gone, so each fails soon.
    pub async fn end(&mut self) {
        while let Some(ended) = self.writers.join_next().await {
            ended.expect("a writer panicked");
        }
    }

    pub fn acknowledged(&self) -> usize {
        self.recorder.acknowledged()
    }

    /// One of each region, as those are larger than 32 MiB, and the writers'.
    pub fn some_keys(&self) -> Vec<String> {
        let numbers = (0..self.preloaded).step_by(preloaded(32) as usize);
        numbers.map(preload_key).chain([key(0)]).collect()
    }

    /// Reads all keys of the writers into the history, and checks some of the preloaded ones. Returns how many.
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

    /// Judges the history, and checks all that was preloaded. Returns how many values those are.
    pub async fn check(&self, client: &RawClient) -> Result<u64> {
        self.recorder.judge()?;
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

/// Writes key after key and reads some, until a call fails; its outcome is then unknown.
async fn write(client: RawClient, recorder: Arc<Recorder>, turns: Arc<AtomicU64>) {
    loop {
        let turn = turns.fetch_add(1, Relaxed);
        let key = key(turn / RIVALS % KEYS);
        let value = value::of(&key, turn, VALUE_BYTES[turn as usize % VALUE_BYTES.len()]);
        let call = recorder.put(&key, value::name(&key, turn));
        let Ok(()) = client.put(key.clone(), value).await else {
            return;
        };
        call.acknowledge();
        if turn.is_multiple_of(RIVALS) {
            let call = recorder.get(&key);
            let Ok(found) = client.get(key.clone()).await else { return };
            call.found(value::name_of(&key, found.as_ref()));
        }
    }
}

fn key(number: u64) -> String {
    format!("written/{number}")
}

/// How many values make so many MiB.
pub fn preloaded(mib: u64) -> u64 {
    (mib << 20) / PRELOAD_BYTES as u64
}

pub fn preload_key(number: u64) -> String {
    format!("preload/{number:08}")
}
