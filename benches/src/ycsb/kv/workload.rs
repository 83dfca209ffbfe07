//! Puts and gets of uniformly chosen keys.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use rand::Rng;
use rand::rngs::SmallRng;

use super::caller::Caller;
use crate::load::{Plan, Sample, Worker, measure_workers};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum)]
pub enum Op {
    Put,
    Get,
}

impl Op {
    pub fn name(self) -> &'static str {
        match self {
            Op::Put => "put",
            Op::Get => "get",
        }
    }
}

/// The keys `0..count` as text of `key_bytes` bytes, and their common value.
pub struct Keys {
    pub count: u64,
    pub key_bytes: usize,
    pub value: Bytes,
}

impl Keys {
    /// Returns `bench/00…0n`, which exceeds `key_bytes` if the number needs more digits.
    pub fn key(&self, n: u64) -> Bytes {
        let width = self.key_bytes.saturating_sub(PREFIX.len());
        Bytes::from(format!("{PREFIX}{n:0width$}"))
    }
}

const PREFIX: &str = "bench/";

/// Measures `op` with a closed-loop client for each caller. `cpu` returns the servers' CPU time.
pub async fn measure(callers: Vec<Caller>, op: Op, keys: &Arc<Keys>, plan: Plan, cpu: impl Fn() -> Duration) -> Result<Sample> {
    let worker = |caller| KvWorker {
        caller,
        op,
        keys: keys.clone(),
    };
    measure_workers(callers.into_iter().map(worker).collect(), plan, cpu).await
}

struct KvWorker {
    caller: Caller,
    op: Op,
    keys: Arc<Keys>,
}

impl Worker for KvWorker {
    async fn work(&mut self, rng: &mut SmallRng) -> Result<()> {
        let key = self.keys.key(rng.random_range(0..self.keys.count));
        self.caller.call(self.op, key, &self.keys.value).await
    }
}

/// Writes every key once, so that gets find them.
pub async fn fill(callers: Vec<Caller>, keys: &Arc<Keys>) -> Result<()> {
    let count = callers.len() as u64;
    let writers = callers.into_iter().zip(0..).map(|(mut caller, first)| {
        let keys = keys.clone();
        tokio::spawn(async move {
            for n in (first..keys.count).step_by(count as usize) {
                caller.call(Op::Put, keys.key(n), &keys.value).await?;
            }
            Ok::<_, anyhow::Error>(())
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await??;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_of_one_length() {
        let keys = Keys {
            count: 10,
            key_bytes: 16,
            value: Bytes::new(),
        };
        assert_eq!((&keys.key(7)[..], keys.key(1_000_000).len()), (&b"bench/0000000007"[..], 16));
    }
}
