//! Many regions with one key each. A region gets a request only now and then, so faults find most of them idle or hibernated.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use bytes::Bytes;
use client::{Error, Hint, TxnOptions};
use futures::future::try_join_all;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::json;
use test_cluster::Cluster;

use super::table::if_available;
use super::{RECOVERY_TIMEOUT, RETRY_INTERVAL, Run, Workload};
use crate::chaos::model::Model;
use crate::chaos::{count, value};
use crate::pd_members::tikv_commands::http;

const REGIONS: &str = "FERRITE_CHAOS_EVERYTHING_REGIONS";
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const VALUE_BYTES: usize = 100;
const VISITS_AT_ONCE: u64 = 16;

#[derive(Default)]
pub struct ManyRegions {
    regions: u64,
    model: Mutex<Model>,
    values_written: AtomicU64,
}

impl ManyRegions {
    /// Creates the regions, if the run has any. PD splits at the boundaries of a label rule, and never merges across them.
    pub async fn create(cluster: &Cluster, run: &Run) -> Result<Option<ManyRegions>> {
        let regions = count(REGIONS, 0);
        if regions == 0 {
            return Ok(None);
        }
        let boundary = |number| hex::encode(run.txn.border(key(number)));
        let ranges = (0..regions).map(|number| json!({ "start_key": boundary(number), "end_key": boundary(number + 1) }));
        let labels = json!([{ "key": "workload", "value": "many-regions" }]);
        let rule = json!({ "id": "many-regions", "rule_type": "key-range", "labels": labels, "data": Vec::from_iter(ranges) });
        http(cluster, "POST", "config/region-label/rule", &rule).context("PD rejected the label rule")?;
        let created = ManyRegions {
            regions,
            ..ManyRegions::default()
        };
        created.wait_for_regions(run).await?;
        run.wait_until_healthy(&[]).await?;
        Ok(Some(created))
    }

    async fn wait_for_regions(&self, run: &Run) -> Result<()> {
        let deadline = MonoTime::now() + RECOVERY_TIMEOUT;
        loop {
            let [start, end] = [0, self.regions].map(|number| run.txn.border(key(number)));
            let found = if_available(run.raw.pd().scan_regions(start, end, 0).await)?.map_or(0, |regions| regions.len());
            if found as u64 >= self.regions {
                return Ok(());
            }
            ensure!(MonoTime::now() < deadline, "{found} of {} regions exist", self.regions);
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Reads a key, after a write if `should_write`. Fails if its region is unavailable for too long.
    async fn visit(&self, run: &Run, number: u64, should_write: bool) -> Result<()> {
        let (key, since) = (&key(number), MonoTime::now());
        loop {
            let result = self.attempt(run, key, should_write).await;
            let checked = run.availability.lock().check(since, MonoTime::now());
            checked.with_context(|| format!("key {key}, whose last attempt returned {result:?}"))?;
            if let Some(found) = if_available(result)? {
                run.record("visit to one of many regions");
                return self.model.lock().on_read(key, value::name_of(key, found.as_ref()));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn attempt(&self, run: &Run, key: &str, should_write: bool) -> Result<Option<Bytes>, Error> {
        let client = run.txn.with_deadline(ATTEMPT_TIMEOUT);
        if should_write {
            let number = self.values_written.fetch_add(1, Relaxed);
            let name = Some(value::name(key, number));
            let put = (key.to_owned().into(), Some(value::of(key, number, VALUE_BYTES).into()));
            if let Err(error) = client.write(vec![put], TxnOptions::default()).await {
                if error.hint() == Hint::Undetermined {
                    self.model.lock().on_undetermined_write(key, name);
                }
                return Err(error);
            }
            self.model.lock().on_write(key, name);
        }
        let snapshot = client.snapshot(client.timestamp().await?);
        snapshot.get(key.to_owned()).await
    }
}

impl Workload for ManyRegions {
    const PAUSE: Duration = Duration::from_millis(300);

    async fn step(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        // The model allows one client per key.
        let draws = (0..VISITS_AT_ONCE).map(|_| (random.random_range(0..self.regions), random.random::<bool>()));
        let mut visits = Vec::new();
        for (number, should_write) in BTreeMap::from_iter(draws) {
            visits.push(self.visit(run, number, should_write));
        }
        try_join_all(visits).await.map(drop)
    }

    async fn verify(&mut self, run: &Run) -> Result<()> {
        for first in (0..self.regions).step_by(VISITS_AT_ONCE as usize) {
            let numbers = first..self.regions.min(first + VISITS_AT_ONCE);
            let visits = Vec::from_iter(numbers.map(|number| self.visit(run, number, false)));
            try_join_all(visits).await?;
        }
        self.wait_for_regions(run).await
    }
}

fn key(number: u64) -> String {
    format!("many-{number:05}")
}
