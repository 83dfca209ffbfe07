//! Reads random rows, checks them against the last acknowledged write, and overwrites them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use base::MonoTime;
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::MissedTickBehavior;

use super::rows::Rows;

/// Each has its own rows.
const WORKERS: u32 = 16;
/// Half of the requests go to this many rows of each worker, so that many reads find a recent write.
const HOT_ROWS: u64 = 256;

pub struct Load<'a> {
    rows: &'a Rows,
    /// The rows that were overwritten.
    versions: RefCell<BTreeMap<u64, u64>>,
    /// The duration of each put since the last report.
    puts: RefCell<Vec<Duration>>,
    is_stopped: Cell<bool>,
}

impl Load<'_> {
    pub fn new(rows: &Rows) -> Load<'_> {
        Load {
            rows,
            versions: RefCell::default(),
            puts: RefCell::default(),
            is_stopped: Cell::new(false),
        }
    }

    /// Sends `rate` gets and puts per second until [`Load::stop`].
    pub async fn run(&self, rate: u32) -> Result<()> {
        let workers = (0..WORKERS).map(|worker| self.work(worker, Duration::from_secs(1) / rate));
        try_join_all(workers).await.map(drop).context("the load")
    }

    pub fn stop(&self) {
        self.is_stopped.set(true);
    }

    pub fn version(&self, row: u64) -> u64 {
        self.versions.borrow().get(&row).copied().unwrap_or(0)
    }

    /// Describes the puts since the last call.
    pub fn take_report(&self) -> String {
        let mut puts = self.puts.take();
        puts.sort();
        let percentile = |percent| {
            puts.get(puts.len().saturating_sub(1) * percent / 100)
                .copied()
                .unwrap_or_default()
        };
        let [median, p99, slowest] = [50, 99, 100].map(percentile);
        format!(
            "{} puts, median {median:.1?}, p99 {p99:.1?}, slowest {slowest:.1?}",
            puts.len()
        )
    }

    async fn work(&self, worker: u32, spacing: Duration) -> Result<()> {
        let (mut random, own_rows) = (
            StdRng::seed_from_u64(worker.into()),
            self.rows.per_half() / u64::from(WORKERS),
        );
        tokio::time::sleep(spacing * worker).await;
        let mut ticks = tokio::time::interval(spacing * WORKERS);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while !self.is_stopped.get() {
            ticks.tick().await;
            let stride = if random.random() { own_rows / HOT_ROWS } else { 1 };
            let row = random.random_range(0..own_rows / stride) * stride * u64::from(WORKERS) + u64::from(worker);
            let version = self.version(row);
            self.rows.check(row, version).await?;
            let began = MonoTime::now();
            self.rows.put(row, version + 1).await?;
            self.puts.borrow_mut().push(MonoTime::now().since(began));
            self.versions.borrow_mut().insert(row, version + 1);
        }
        Ok(())
    }
}
