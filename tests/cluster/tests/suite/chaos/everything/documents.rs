//! Writes enough JSON for compressed Raft entries, compressed WAL records and dictionaries, and observes each in the metrics.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use base::MonoTime;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use test_cluster::Cluster;

use super::table::{Table, if_available};
use super::{RECOVERY_TIMEOUT, Run, Workload};
use crate::chaos::model::Kind;
use crate::chaos::value;
use crate::compression::Compression;

const WRITES_PER_COMPACTION: usize = 8;

pub struct Documents {
    tables: [Table; 2],
    /// The status address of each store, and the dictionaries that it had written at the last look.
    stores: Vec<(SocketAddr, f64)>,
}

impl Documents {
    /// Writes until a store shows each kind of compression. The small writes of other clients would hide that of the logs.
    pub async fn create(prefix: &'static str, cluster: &Cluster, run: &Run, seed: u64) -> Result<Documents> {
        let mut tables = [Kind::Raw, Kind::Txn].map(|kind| Table::of_documents(kind, prefix));
        let statuses = Vec::from_iter(cluster.stores().into_iter().map(|node| cluster.nodes[node].status));
        let (mut random, deadline) = (StdRng::seed_from_u64(seed), MonoTime::now() + RECOVERY_TIMEOUT);
        loop {
            for table in &mut tables {
                for _ in 0..WRITES_PER_COMPACTION {
                    table.write(run, &mut random).await?;
                }
            }
            run.ctl_until_success(&["data", "compact"]).await?;
            let seen = observe_large_write(run, &format!("{prefix}large"), &statuses).await?;
            if seen.iter().any(Compression::is_everywhere) {
                let stores = statuses.into_iter().map(|status| (status, 0.0)).collect();
                return Ok(Documents { tables, stores });
            }
            ensure!(MonoTime::now() < deadline, "no store compresses everything: {seen:?}");
        }
    }

    async fn count_dictionaries(&mut self, run: &Run, store: usize) -> Result<()> {
        let (status, before) = self.stores[store];
        if let Some(seen) = tokio::task::spawn_blocking(move || Compression::of(status)).await? {
            self.stores[store].1 = seen.dictionaries;
            if seen.dictionaries > before {
                run.record("dictionary");
            }
        }
        Ok(())
    }
}

impl Workload for Documents {
    const PAUSE: Duration = Duration::from_secs(1);

    async fn step(&mut self, run: &Run, random: &mut StdRng) -> Result<()> {
        for table in &mut self.tables {
            table.write(run, random).await?;
            table.read(run, random).await?;
        }
        self.count_dictionaries(run, random.random_range(0..self.stores.len())).await
    }

    async fn verify(&mut self, run: &Run) -> Result<()> {
        super::workloads::verify_all(&mut self.tables, run).await
    }
}

/// Measures the logs during one write. Over a longer time, key rotations would write more than compression saves.
async fn observe_large_write(run: &Run, key: &str, statuses: &[SocketAddr]) -> Result<Vec<Compression>> {
    let observe = || statuses.iter().map(|status| Compression::of(*status));
    let (value, before) = (value::json(key, 1, 2 << 20), Vec::from_iter(observe()));
    if_available(run.raw.put(key.to_owned(), value).await)?;
    if_available(run.raw.delete(key.to_owned()).await)?;
    Ok(observe()
        .zip(before)
        .filter_map(|(after, before)| Some(after?.with_bytes_since(&before?)))
        .collect())
}
